"""Measures the help and the completion of commands, as multiples of the processor time of `hamailctl --version`.

The bench's part `commands` measures a few commands on a node. `python -m tests.lab.bench_start [COMMAND]...` needs no
lab: it measures the named commands, or all, against a scripted hamaild, and prints the slowest last.
"""

import argparse
import compileall
import os
import shlex
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from tests import ROOT

VERSION = "hamailctl --version"


def _tab(line: str) -> str:
    """Return the command that Bash runs for a Tab at the end of this line."""
    typed = f"hamailctl {line}"
    return f"_HAMAILCTL_COMPLETE=bash_complete COMP_WORDS={shlex.quote(typed)} COMP_CWORD={typed.count(' ')} hamailctl"


def ratios(command: str, runs: int, bash: Callable[[str], str]) -> dict[str, float]:
    """Return the median ratio of each form. `bash` runs a script, and returns its standard error.

    Each run begins with `--version`, because the speed of a busy machine drifts.
    """
    forms = {
        "--help": f"hamailctl {command} --help",
        "Tab": _tab(f"{command} "),
        "Tab for an option": _tab(f"{command} --"),
    }
    lines = [VERSION, *forms.values()]
    one_run = "; ".join(f"time {line} &>/dev/null || exit" for line in lines)
    printed = bash(f"TIMEFORMAT='%U %S'; for _ in $(seq {runs}); do {one_run}; done")
    times_s = [sum(map(float, line.split())) for line in printed.splitlines()]
    version_s, *forms_s = (times_s[place :: len(lines)] for place in range(len(lines)))
    return {
        form: median(own / version for own, version in zip(own_s, version_s, strict=True))
        for form, own_s in zip(forms, forms_s, strict=True)
    }


def main() -> None:
    from tests.unit.api.fake import FakeBackend, serving
    from tests.unit.cli.command_lines import all_commands

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commands", nargs="*", default=[line for line, _ in all_commands()])
    parser.add_argument("--runs", type=int, default=5)
    options = parser.parse_args()
    compileall.compile_dir(ROOT / "hamail", quiet=1)
    with TemporaryDirectory() as folder, serving(FakeBackend(), Path(folder, "socket")):
        environment = {"HAMAIL_SOCKET": f"{folder}/socket", "PATH": f"{Path(sys.executable).parent}:{os.defpath}"}

        def bash(script: str) -> str:
            done = subprocess.run(["bash", "-c", script], env=environment, capture_output=True, text=True, check=True)
            return done.stderr

        measured = [
            (ratio, command, form)
            for command in options.commands
            for form, ratio in ratios(command, options.runs, bash).items()
        ]
    for ratio, command, form in sorted(measured):
        print(f"{ratio:.2f}  {command}: {form}")


if __name__ == "__main__":
    main()
