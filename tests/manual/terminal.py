"""One command in a node, on a terminal of 80 columns."""

import os
import pty
import re
import select
import subprocess
import termios
import time
from collections.abc import Callable

from tests.lab.node import ENVIRONMENT, Node

ROWS, COLUMNS = 50, 80
QUIET_S = 0.15
QUESTION = re.compile(r".*(?:[:?]|/[Nn]\]) $")
CONTROL = re.compile(r"\x1b\[([\d;?]*)([A-Za-z])|\x1b\][^\x07\x1b]*(?:\x07|\x1b\\)|\x1b[78=>]|\x1b\(B|([^\x1b])")


class Stuck(Exception):
    """The page cannot go on."""


def screen(raw: str) -> list[str]:
    """What remains visible after colors, progress lines and redrawing. Long lines are not wrapped."""
    rows: list[list[str]] = [[]]
    row = column = 0
    for count, action, character in CONTROL.findall(raw):
        if character == "\n":
            row, column = row + 1, 0
            rows += [[]] * (row == len(rows))
        elif character == "\r":
            column = 0
        elif character >= " " or character == "\t":
            rows[row][column : column + 1] = character
            column += 1
        elif action == "A":
            row = max(0, row - int(count or 1))
        elif action == "H":
            rows, row, column = [[]], 0, 0
        elif action in ("K", "J"):
            del rows[row][0 if count == "2" else column :]
            if action == "J":
                del rows[row + 1 :]
    return ["".join(cells) for cells in rows]


def _unwrapped(lines: list[str]) -> str:
    return " ".join(" ".join(lines).split())


class Terminal:
    def __init__(self, node: Node, command: str, variables: dict[str, str]) -> None:
        self._fd, inside = pty.openpty()
        termios.tcsetwinsize(inside, (ROWS, COLUMNS))
        words = ["setsid", "-w", "-c", *node.enter(["bash", "-o", "pipefail", "-c", f"cd; {command}"])]
        environment = ENVIRONMENT | {"PAGER": "cat", "SYSTEMD_PAGER": "", "USER": "root"} | variables
        self._process = subprocess.Popen(words, stdin=inside, stdout=inside, stderr=inside, env=environment)
        os.close(inside)
        self._raw = b""
        self._answered = 0
        self._taken = 0

    @property
    def lines(self) -> list[str]:
        return screen(self._raw.decode(errors="replace"))

    def has_printed(self, text: str) -> bool:
        return bool(text) and text in _unwrapped(self.lines)

    def take_lines(self, before: str = "") -> list[str]:
        """The lines that no earlier call has returned, up to the one at which the text `before` begins."""
        lines = self.lines[self._taken :]
        starts = (at for at, line in enumerate(lines) if line and _unwrapped(lines[at:]).startswith(before))
        end = next(starts, len(lines)) if before else len(lines)
        self._taken += min(end, len(lines) - 1)  # The last line may still grow.
        return lines[:end]

    def type(self, keys: str) -> None:
        os.write(self._fd, keys.encode())

    def follow(self, answer: Callable[[str], str], seconds: float, until: str = "") -> int | None:
        """The exit code. None if the command still runs after `seconds`, or has printed `until`."""
        deadline_s = time.monotonic() + seconds
        while time.monotonic() < deadline_s:
            if select.select([self._fd], [], [], QUIET_S)[0]:
                try:
                    self._raw += os.read(self._fd, 65536)
                except OSError:  # the other side is closed
                    return self._process.wait(seconds)
                if self.has_printed(until):
                    return None
            elif self._process.poll() is not None:
                return self._process.returncode
            elif len(self._raw) > self._answered and QUESTION.match(last := self.lines[-1]):
                self._answered = len(self._raw)
                self.type(answer(last) + "\n")
        return None

    def close(self) -> None:
        """Hangs up, which ends a command that still runs."""
        os.close(self._fd)
        self._process.kill()
        self._process.wait()
