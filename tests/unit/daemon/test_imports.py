"""What each long-running process loads (ADR 34), and that it starts tasks in one way only (ADR 32)."""

import ast
import functools
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests import ROOT

STARTS = {
    "hamaild": "import hamail.daemon.__main__",
    "executor": "import hamail.executor.__main__",
    "agents": "import pathlib, hamail.executor.agent_server as s; s.trusted_executable = pathlib.Path.stat\n"
    "for path in pathlib.Path('agents').glob('[a-z]*'): s._import_agent(path)",
}
HEAVY = {"ssl", "_hashlib", "sqlite3", "email", "http.client", "unittest.case", "pyroute2.ndb", "lzma", "difflib"}
LOADS = {
    "hamaild": {"msgspec", "pysyncobj", "structlog", "h11", "ssl", "_hashlib"},
    "executor": {"msgspec", "psutil", "jeepney"},
    "agents": {"msgspec", "pyroute2", "jeepney"},
}


def python(code: str) -> str:
    return subprocess.check_output([sys.executable, "-c", code], cwd=ROOT, text=True)


@functools.cache
def loaded(process: str) -> dict[str, str]:
    """Module -> file."""
    show = "print({n: vars(m).get('__file__') or '' for n, m in sys.modules.items() if n not in before})"
    return ast.literal_eval(python(f"import sys; before = set(sys.modules)\n{STARTS[process]}\n{show}"))


@pytest.mark.slow
@pytest.mark.parametrize("process", STARTS)
def test_a_process_loads_only_its_own_libraries(process: str) -> None:
    modules = loaded(process)
    libraries = {name.partition(".")[0] for name, file in modules.items() if "site-packages" in file}
    libraries.discard("typing_extensions")  # msgspec takes it if it is there; the package does not have it
    assert libraries | (HEAVY & modules.keys()) == LOADS[process]


def test_the_executor_loads_only_the_reader_of_node_toml() -> None:
    found = {name.removeprefix("hamail.config.") for name in loaded("executor") if name.startswith("hamail.config.")}
    assert found == {"node_settings", "problem", "toml_reader", "value_forms"}


def daemon_sources() -> dict[str, str]:
    files = loaded("hamaild") | loaded("executor")
    return {name: Path(file).read_text() for name, file in files.items() if name.startswith("hamail.")}


@pytest.mark.slow
def test_only_the_supervisor_creates_tasks() -> None:
    found = [name for name, text in daemon_sources().items() if re.search(r"\.(create_task|run_in_executor)\(", text)]
    # `connect_to_any` has collected all of its own tasks when it returns.
    assert sorted(found) == ["hamail.monitoring.probe.connection", "hamail.system.tasks"]


def test_a_running_daemon_imports_nothing_that_an_upgrade_replaces() -> None:
    late = set()
    for name, text in daemon_sources().items():
        if not re.search(r"^ +(from \S+ )?import ", text, re.MULTILINE):
            continue
        functions = (f for f in ast.walk(ast.parse(text)) if isinstance(f, ast.FunctionDef | ast.AsyncFunctionDef))
        for node in (n for f in functions for n in ast.walk(f) if isinstance(n, ast.Import | ast.ImportFrom)):
            if getattr(node, "module", node.names[0].name).partition(".")[0] not in sys.stdlib_module_names:
                late.add(name)
    # The first two before the daemon runs, the third in a child process.
    assert late == {"hamail.daemon.__main__", "hamail.executor.__main__", "hamail.config.machine_checks"}


def test_what_was_hidden_or_deferred_still_works() -> None:
    code = """
import sys
from hamail.system import memory_footprint
with memory_footprint.hidden_modules("csv"), memory_footprint.lazy_imports("colorsys"):
    import colorsys
memory_footprint.defer_package_init("json")
from json import scanner
print("colorsys" in sys.modules, "json.encoder" in sys.modules)
import csv, json
print(json.dumps(colorsys.hsv_to_rgb(0, 0, 1)))
"""
    assert python(code) == "False False\n[1, 1, 1]\n"


def test_hamaild_learns_the_interfaces_from_a_child_process() -> None:
    from hamail.config import machine_checks
    from hamail.daemon import interfaces

    assert interfaces.local_interfaces()["lo"][0] == machine_checks.local_interfaces()["lo"][0]
