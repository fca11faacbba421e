"""Compiles the daemons' code without docstrings and annotations of functions, which only cost them memory (ADR 34).

    slim_bytecode.py FOLDER INSTALLED

FOLDER has the package hamail or its libraries, and INSTALLED is its path on the servers.
Unlike Python's -OO, this keeps assertions.
"""

import ast
import marshal
import sys
from importlib.util import MAGIC_NUMBER, cache_from_source, source_hash
from pathlib import Path

PACKAGES = ("api", "config", "core", "daemon", "executor", "monitoring", "services", "system")
LIBRARIES = ("h11", "jeepney", "msgspec", "psutil", "pyroute2/netlink", "pysyncobj", "structlog")
WITH_DOCSTRING = (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)
CHECKED_HASH = (0b11).to_bytes(4, "little")  # Python then ignores the bytecode if its source has changed (PEP 552).
PLACEHOLDER = "See the source."  # A dataclass without a docstring would compose one.


def slim(tree: ast.Module) -> None:
    """The annotations in a class's body stay, because they define the fields of records."""
    for node in ast.walk(tree):
        if isinstance(node, ast.arg):
            node.annotation = None
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            node.returns = None
        if isinstance(node, WITH_DOCSTRING) and ast.get_docstring(node):
            node.body[0] = ast.copy_location(ast.Expr(ast.Constant(PLACEHOLDER)), node.body[0])
            ast.fix_missing_locations(node.body[0])


def compile_packages(folder: Path, installed: Path) -> None:
    own = [f"hamail/{package}" for package in PACKAGES]
    for package in (*own, *LIBRARIES):
        for path in sorted(Path(folder, package).rglob("*.py")):
            source = path.read_bytes()
            if b"import click" in source:
                continue  # click prints docstrings as help.
            tree = ast.parse(source)
            slim(tree)
            code = compile(tree, str(installed / path.relative_to(folder)), "exec", optimize=0)
            target = Path(cache_from_source(str(path)))
            target.parent.mkdir(exist_ok=True)
            target.write_bytes(MAGIC_NUMBER + CHECKED_HASH + source_hash(source) + marshal.dumps(code))


if __name__ == "__main__":
    compile_packages(*map(Path, sys.argv[1:]))
