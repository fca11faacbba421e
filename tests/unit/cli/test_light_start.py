"""The help and the shell's completion are quick, because they load none of the code that carries a command out."""

import subprocess
import sys

import click
import pytest

from tests import ROOT
from tests.unit.api.fake import serving
from tests.unit.cli.command_lines import all_commands

# The declarations of the commands, and the constants that their options need.
DECLARATIONS = (
    "hamail.cli.main",
    "hamail.cli.option_values",
    "hamail.cli.usage",
    "hamail.admin.drills.kinds",
    "hamail.api.address",
    "hamail.core.model.channel_choices",
    "hamail.core.model.protection_steps",
    "hamail.moved_programs",
    "hamail.registry",
    "hamail.services.backup.names",
    "hamail.services.base.companion_table",
    "hamail.services.base.doctor_areas",
    "hamail.system.errors",
    "hamail.system.text.durations",
    "hamail.system.text.names",
    "click",
)
# What completion needs in addition, above all to ask hamaild for names.
COMPLETION = (
    "hamail.cli.cluster_names",
    "hamail.cli.completion",
    "hamail.api.http_exchange",
    "hamail.system.disk",
    "hamail.system.libc",
    "hamail.system.patience",
    "hamail.system.processes",
)
# Runs `hamailctl` for each line of its input, and prints the modules that this has loaded from outside Python's own.
PROGRAM = """
import os, sys
before = set(sys.modules)
from hamail.cli.main import main
for line in sys.stdin.read().splitlines():
    words = line.split(" ")
    sys.argv = ["hamailctl"] if "_HAMAILCTL_COMPLETE" in os.environ else ["hamailctl", *words]
    os.environ.update(COMP_WORDS=f"hamailctl {line}", COMP_CWORD=str(len(words)))
    try:
        main()
    except SystemExit as end:
        assert end.code == 0, line
loaded = set(sys.modules) - before
print(*(name for name in loaded if name.split(".")[0] not in sys.stdlib_module_names), file=sys.stderr)
"""


def run_all(lines, **environment):
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM],
        input="\n".join(lines),
        env=environment,
        capture_output=True,
        text=True,
        cwd=ROOT,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout, done.stderr.split()


def outside(allowed, loaded):
    """Return the loaded modules that are not allowed. A module's parts and its packages are allowed with it."""
    allowed = [f"{name}." for name in allowed]
    return sorted(
        name for name in loaded if not any(f"{name}.".startswith(one) or one.startswith(f"{name}.") for one in allowed)
    )


@pytest.mark.parametrize("form", ["{} --help", "help {}"])
def test_the_help_of_every_command_loads_only_declarations(form):
    lines = [form.format(line) for line, _ in all_commands()]
    shown, loaded = run_all(lines)
    assert shown.count("Usage: hamailctl ") == len(lines)
    assert outside(DECLARATIONS, loaded) == []


def test_the_completion_of_every_command_loads_only_declarations_and_asks_for_names(backend, path):
    lines = []
    for line, command in all_commands():
        options = [option for option in command.params if isinstance(option, click.Option)]
        lines += [f"{line} ", f"{line} --", *(f"{line} {option.opts[0]} " for option in options)]
    with serving(backend, path):
        offered, loaded = run_all(lines, _HAMAILCTL_COMPLETE="bash_complete", HAMAIL_SOCKET=str(path))
    assert {"plain,n1", "plain,--json"} <= set(offered.split())
    assert outside((*DECLARATIONS, *COMPLETION), loaded) == []
