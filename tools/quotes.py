"""Finds tests that quote hamail's wording, prints each place, and fails if there are more than allowed.

    quotes.py [PATH...]      the files and folders to check; the default is tests

A quotation is a string in a test that shares four consecutive words with a sentence in the product. Such a test breaks
when the sentence is reworded. It should assert codes, exit statuses, JSON and data instead, or use the fixture in
tests/screens.py.

Only expectations count: assertions, `match=` patterns, arguments of helpers that check or wait, and the constants,
tables and parameters that feed them. Commands to type do not count, nor does text that the same file supplies as input.
For other text that only looks like wording, such as the output of another program, end the line with the comment "# not
wording: REASON".
"""

import ast
import re
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

from ratchet import sources

ROOT = Path(__file__).resolve().parents[1]
LENGTH = 4
PRODUCT = ("hamail", "agents")
EXEMPTION = "# not wording: "
# A command runs to the next punctuation mark. Its words are an interface, which does not change with the wording.
PROGRAMS = "hamailctl|systemctl|journalctl|drbdadm|postconf|postmulti|doveadm|apt|apt-get|pip|pipx|pcs|crm|ip"
COMMAND = re.compile(rf"\b({PROGRAMS})( [\w./=@-]+)+")
WORD = re.compile(r"[a-z]+(['-][a-z]+)*")
CHECKING_CALL = re.compile(r"(^|_)(assert|expect|refus|wait|until|says|said|fails|raises)")
SEARCHING_CALLS = {"search", "match", "fullmatch", "findall", "startswith", "endswith", "index", "count", "partition"}

Phrase = tuple[str, ...]


def phrases(text: str) -> set[Phrase]:
    """Returns every run of four words. Names, numbers, paths and options are data, and interrupt a run."""
    plain = COMMAND.sub(" 0 ", text).lower().replace("\\", "")
    words = [word.strip(".,:;!?()\"'`^$*") for word in plain.split()]
    runs = (tuple(words[start : start + LENGTH]) for start in range(len(words) - LENGTH + 1))
    return {run for run in runs if all(WORD.fullmatch(word) for word in run)}


def strings(node: ast.AST) -> Iterator[ast.Constant]:
    """Yields the string literals below a node, except docstrings and the messages of assertions."""
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node
    elif isinstance(node, ast.Assert):
        yield from strings(node.test)
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        for child in ast.iter_child_nodes(node):
            yield from strings(child)


def phrases_of(literals: Iterable[ast.Constant]) -> set[Phrase]:
    return {phrase for literal in literals for phrase in phrases(str(literal.value))}


def product_phrases(root: Path) -> set[Phrase]:
    files = [path for path in sources(root) if path.relative_to(root).parts[0] in PRODUCT]
    return phrases_of(literal for path in files for literal in strings(ast.parse(path.read_text())))


def checks(node: ast.AST) -> Iterator[ast.AST]:
    """Yields the expressions below a node that hold an expectation."""
    for child in ast.walk(node):
        if isinstance(child, ast.Assert):
            yield child.test
        elif isinstance(child, ast.Compare):
            yield child
        elif isinstance(child, ast.keyword) and child.arg == "match":
            yield child.value
        elif isinstance(child, ast.Call):
            name = getattr(child.func, "attr", getattr(child.func, "id", ""))
            if name in SEARCHING_CALLS or CHECKING_CALL.search(name):
                yield from child.args


def names(nodes: Iterable[ast.AST]) -> set[str]:
    return {child.id for node in nodes for child in ast.walk(node) if isinstance(child, ast.Name)}


def bindings(node: ast.AST) -> Iterator[tuple[set[str], ast.AST]]:
    """Yields the names and the value of each assignment, loop and parametrisation below a node."""
    for child in ast.walk(node):
        if isinstance(child, ast.Assign) and not isinstance(child.value, ast.Call | ast.Await):
            yield names(target for target in child.targets if not isinstance(target, ast.Attribute)), child.value
        elif isinstance(child, ast.For | ast.comprehension):
            yield names([child.target]), child.iter
        elif isinstance(child, ast.Call) and getattr(child.func, "attr", "") == "parametrize" and len(child.args) > 1:
            yield set(re.findall(r"\w+", ast.unparse(child.args[0]))), child.args[1]


def expectations(module: ast.Module) -> Iterator[tuple[str, ast.Constant]]:
    """Yields each string that a function expects, directly or through a name, with the name of the function."""
    constants = [pair for node in module.body if isinstance(node, ast.Assign) for pair in bindings(node)]
    for function in ast.walk(module):
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            found = list(checks(function))
            for scope in (list(bindings(function)), constants):
                used = names(found)
                found += [value for bound, value in scope if bound & used]
            yield from ((function.name, literal) for node in found for literal in strings(node))


def quotations(path: Path, product: set[Phrase]) -> dict[int, tuple[str, Phrase]]:
    """Maps each line with a quotation to the function that expects it and to the quoted words."""
    text = path.read_text()
    module, lines = ast.parse(text), text.split("\n")
    expected = list(expectations(module))
    supplied = phrases_of(set(strings(module)) - {literal for _, literal in expected})
    found = {}
    for function, literal in expected:
        quoted = (phrases(str(literal.value)) & product) - supplied
        if quoted and not any(EXEMPTION in line for line in lines[literal.lineno - 1 : literal.end_lineno]):
            found[literal.lineno] = (function, min(quoted))
    return found


def main(arguments: list[str]) -> int:
    product = product_phrases(ROOT)
    places, functions = 0, set()
    for given in [Path(argument) for argument in arguments] or [ROOT / "tests"]:
        if not given.exists():
            sys.exit(f"quotes: {given} does not exist")
        for path in sorted(given.rglob("*.py")) if given.is_dir() else [given]:
            name = str(path).removeprefix(f"{ROOT}/")
            for line, (function, phrase) in sorted(quotations(path, product).items()):
                sys.stdout.write(f'{name}:{line}: {function}: "{" ".join(phrase)}"\n')
                places += 1
                functions.add((path, function))
    sys.stdout.write(f"quotes: {places} quotations of hamail's wording in {len(functions)} tests\n")
    return places > 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
