"""Reads the commands and hidden steps of a page, and writes output back into it."""

import re
from dataclasses import dataclass, field
from pathlib import Path

from tests import ROOT

DOCS = ROOT / "docs"
CUT = "..."
CONTINUED = "(continued)"  # in place of a command: more of the one that still runs on this node
PROMPT = re.compile(r"(n[1-4])# (.*)")
COMMENT = re.compile(r"<!--\s*test:(.*?)-->", re.DOTALL)
HERE_DOCUMENT = re.compile(r"<<-?\s*['\"]?(\w+)")
NODE, TEXT = r"(n[1-4])", r'"([^"]*)"'
# Each step, and the form of its arguments.
STEPS = {
    "lab": r"(\w+) ?(.*)",
    "run": rf"{NODE} (.+)",
    "until": rf"{NODE} {TEXT} (.+)",
    "cut": NODE,
    "on": NODE,
    "isolate": NODE,
    "heal": "",
    "pdu": r"(\S+)",
    "sleep": r"([\d.]+)",
    "healthy": "",
    "active": NODE,
    "file": rf"{NODE} (/\S+)",
    "append": rf"{NODE} (/\S+)",
    "config": "",
    "editor": r"(.+)",
    "replace": rf"{TEXT} {TEXT}",
    "lookup": rf"{TEXT} {NODE} (.+)",
    "varies": r"(.+)",
    "call": r"(\w+)\.(\w+) ?(.*)",
    "finish": "",
    "exit": r"((?:(?:any|[\d|]+) ?)+)",
    "answer": r"(.*)",
    "quiet": "",
    "background": TEXT,
    "pause": TEXT,
    "interrupt": r"([\d.]+)",
    "skip": r"(\S+ \S+ .+)",
}
FOR_NEXT_BLOCK = {"exit", "answer", "quiet", "background", "pause", "interrupt", "skip"}


class PageError(Exception):
    """The page breaks a rule of docs/dev/manual.md."""


@dataclass
class Step:
    line: int
    name: str
    arguments: tuple[str, ...]
    block: str  # the closest code block above it that is not a console block


@dataclass
class Command:
    line: int
    node: str
    text: str
    indent: str
    output_at: int  # index of the page's line at which the output begins
    shown: list[str] = field(default_factory=list)
    options: dict[str, str] = field(default_factory=dict)  # the steps of FOR_NEXT_BLOCK
    answers: list[str] = field(default_factory=list)
    occurrence: int = 0

    @property
    def key(self) -> tuple[str, str, int]:
        """Finds the command again after the page was edited."""
        return self.node, self.text, self.occurrence

    def accepts(self, code: int) -> bool:
        expected = self.options.get("exit", "0")
        return expected == "any" or str(code) in expected.split("|")


@dataclass
class Part:
    """The stretch of a chapter that runs on one lab."""

    page: Path
    section: str = ""  # the anchor of the heading under which its `lab` step stands
    lab: str = "pair"
    arguments: tuple[str, ...] = ()
    items: list[Step | Command] = field(default_factory=list)

    @property
    def name(self) -> str:
        return name_of(self.page) + (f":{self.section}" if self.section else "")

    @property
    def commands(self) -> list[Command]:
        return [item for item in self.items if isinstance(item, Command) and "skip" not in item.options]


def name_of(page: Path) -> str:
    return str(page.relative_to(DOCS).with_suffix("")) if page.is_relative_to(DOCS) else page.stem


def all_pages() -> list[Path]:
    """The chapters, in the order of reading."""
    return sorted(DOCS.glob("[0-9][0-9]-*.md"))


def find(name: str) -> list[Part]:
    """Accepts the number or the name of a chapter, and `:` with the anchor of a heading for one of its parts."""
    chapter, colon, section = name.partition(":")
    named = [page for page in all_pages() if chapter in (page.stem, page.stem[:2])]
    if found := [part for page in named for part in read(page) if not colon or part.section == section]:
        return found
    raise PageError(f"there is no chapter or part {name} with commands")


def anchor_of(heading: str) -> str:
    return re.sub(r"[^a-z0-9 -]", "", heading.lower()).replace(" ", "-")


def _section_at(text: str, line: int) -> str:
    above = re.sub(r"(?ms)^ *```.*?^ *```$", "", "\n".join(text.splitlines()[:line]))
    return anchor_of(["", *re.findall(r"(?m)^##+ (.*)$", above)][-1])


def read(page: Path) -> list[Part]:
    text = page.read_text()
    parts = [Part(page)]
    try:
        for item in parse(text):
            if isinstance(item, Step) and item.name == "lab":
                lab, arguments = item.arguments
                parts.append(Part(page, _section_at(text, item.line), lab, tuple(arguments.split())))
            else:
                parts[-1].items.append(item)
    except PageError as error:
        raise PageError(f"{page}:{error}") from None
    parts = [part for part in parts if part.commands or any(isinstance(item, Step) for item in part.items)]
    if len({part.section for part in parts}) < len(parts):
        raise PageError(f"{page}: each `lab` step needs a heading of its own, which names its test")
    return parts


def parse(text: str) -> list[Step | Command]:
    items: list[Step | Command] = []
    pending: list[Step] = []
    block = ""
    for match in re.finditer(rf"(?ms)^( *)```(\w*)\n(.*?)^ *```$|{COMMENT.pattern}", text):
        line = text.count("\n", 0, match.start()) + 1
        indent, language, body, comment = match.groups()
        if comment is not None:
            for step in (_step(line, words.strip(), block) for words in comment.strip().splitlines()):
                (pending if step.name in FOR_NEXT_BLOCK else items).append(step)
            continue
        lines = [row.removeprefix(indent) for row in body.splitlines()]
        if language == "console":
            items += _with_options(_commands(line, lines, indent), pending)
            pending = []
        else:
            block = "\n".join(lines) + "\n"
    if pending:
        raise PageError(f"{pending[0].line}: no console block follows `{pending[0].name}`")
    seen = []
    for command in (item for item in items if isinstance(item, Command)):
        command.occurrence = seen.count((command.node, command.text))
        seen.append((command.node, command.text))
    return items


def _step(line: int, words: str, block: str) -> Step:
    name, _, rest = words.partition(" ")
    if name not in STEPS:
        raise PageError(f"{line}: there is no step `{name}`")
    if not (match := re.fullmatch(STEPS[name], rest.strip())):
        raise PageError(f"{line}: the arguments of `{words}` do not match {STEPS[name]}")
    return Step(line, name, match.groups(), block)


def _commands(fence: int, lines: list[str], indent: str) -> list[Command]:
    commands: list[Command] = []
    for at, row in enumerate(lines, fence):
        if commands and _continues(commands[-1].text):
            commands[-1].text += f"\n{row}"
            commands[-1].output_at = at + 1
        elif match := PROMPT.fullmatch(row):
            commands.append(Command(at + 1, match[1], match[2], indent, at + 1))
        elif commands:
            commands[-1].shown.append(row)
        else:
            raise PageError(f"{at + 1}: a console block starts with a prompt such as `n1# `")
    if not commands:
        raise PageError(f"{fence}: the block is empty")
    return commands


def _continues(text: str) -> bool:
    here = HERE_DOCUMENT.search(text)
    return text.rpartition("\n")[2] != here[1] if here else text.endswith("\\")


def _with_options(commands: list[Command], steps: list[Step]) -> list[Command]:
    answers = [step.arguments[0] for step in steps if step.name == "answer"]
    for command in commands:
        command.answers = answers  # shared: each is used once
        command.options = {step.name: "".join(step.arguments) for step in steps}
    codes = commands[0].options.get("exit", "").split()
    if len(codes) > len(commands):
        raise PageError(f"{commands[0].line}: more exit codes than commands")
    for command, code in zip(commands, codes + ["0"] * len(commands), strict=False):
        command.options["exit"] = code
    return commands


def with_output(text: str, outputs: dict[tuple[str, str, int], list[str]]) -> str:
    lines = text.split("\n")
    for item in reversed(parse(text)):
        if isinstance(item, Command) and item.key in outputs:
            new = [(item.indent + row).rstrip() for row in outputs[item.key]]
            lines[item.output_at : item.output_at + len(item.shown)] = new
    return "\n".join(lines)
