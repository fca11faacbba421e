"""Types the commands for two rented servers, which it reads from chapter 5 of the manual."""

import re
from collections.abc import Iterator
from contextlib import contextmanager

from tests.machines.machine import Failure
from tests.machines.rack import Rack
from tests.manual import output, pages
from tests.manual.pages import Command
from tests.manual.terminal import Terminal

COMMAND_S = 1800
PID_FILE = "/run/typed-command.pid"


class Guide:
    def __init__(self, rack: Rack) -> None:
        self.lab = rack
        (part,) = pages.find("05:set-up-the-pair")
        self._items = part.items

    def command(self, node: str, beginning: str) -> Command:
        commands = (item for item in self._items if isinstance(item, Command))
        return next(command for command in commands if command.node == node and command.text.startswith(beginning))

    def type(self, command: Command, token: str = "") -> list[str]:
        with self.typing(command, re.sub(r"hamail1\.\S+", token, command.text)) as terminal:
            self.follow(command, terminal)
            return terminal.lines

    @contextmanager
    def typing(self, command: Command, text: str) -> Iterator[Terminal]:
        """Start a command on a terminal, and add the dialogue to the transcript when it has ended."""
        terminal = Terminal(self.lab.nodes[command.node], text, {})
        try:
            yield terminal
        finally:
            terminal.close()
            with (self.lab.logs / "transcript").open("a") as transcript:
                print(f"{command.node}# {text}", *terminal.lines, sep="\n", file=transcript)

    def follow(self, command: Command, terminal: Terminal, until: str = "") -> None:
        """Answer the command's questions until it has succeeded, or has printed `until`."""
        code = terminal.follow(lambda question: answer(question, command.shown), COMMAND_S, until)
        has_printed = until and until in " ".join(terminal.lines)
        if code != 0 and not has_printed:
            how = "has not ended" if code is None else f"ended with {code}"
            raise Failure("\n".join([f"`{command.text}` {how} on {command.node}:", *terminal.lines[-40:]]))


def answer(question: str, shown: list[str]) -> str:
    """Answer as the page does. Where the page leaves the question out, agree or take the default."""
    for line in shown:
        if line.startswith(question.strip()):
            return line.removeprefix(question.strip()).strip()
    return "y" if question.endswith("[y/N]: ") else ""


def last_token(lines: list[str]) -> str:
    return [match[0] for match in output.TOKEN.finditer("\n".join(lines))][-1]
