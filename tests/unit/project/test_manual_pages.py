"""What can be checked of the manual's commands without a lab (docs/dev/manual.md)."""

import re
from pathlib import Path

import click
import pytest

from hamail.cli.main import cli
from tests import ROOT
from tests.manual import output, pages
from tests.manual.reader import Reader
from tests.manual.terminal import screen

PAGES = [ROOT / "README.md", *pages.all_pages()]
each_page = pytest.mark.parametrize("page", PAGES, ids=pages.name_of)


def named(text: str) -> set[str]:
    """The subcommands of hamailctl in a text, without their arguments."""
    found = set()
    for words in re.findall(r"\bhamailctl((?: [\w-]+)+)", text):
        command: click.Command = cli
        path = []
        for word in words.split():
            if word not in getattr(command, "commands", ()):
                break
            command = command.commands[word]
            path.append(word)
        if path and (not isinstance(command, click.Group) or len(words.split()) > len(path)):
            found.add(" ".join(path))
    return found


def defines(module: str, function: str) -> bool:
    return f"def {function}(" in (ROOT / f"tests/manual_labs/{module}.py").read_text()


@pytest.fixture(scope="module")
def tested() -> set[str]:
    parts = [part for page in pages.all_pages() for part in pages.read(page)]
    return named("\n".join(command.text for part in parts for command in part.commands))


@each_page
def test_every_command_that_a_page_names_is_tested(page: Path, tested: set[str]):
    text = pages.COMMENT.sub("", page.read_text())
    commands = [item.text for item in pages.parse(page.read_text()) if isinstance(item, pages.Command)]
    prose = re.sub(r"(?s)```console\n.*?```", "", text)
    assert named("\n".join([prose, *commands])) - tested == set()


def test_the_commands_of_the_readme_are_those_of_the_installation():
    parts = [part for page in pages.all_pages() for part in pages.read(page)]
    typed = [command.text for part in parts for command in part.commands]
    shown = re.findall(r"(?m)^((?:hamailctl|apt) .*?) +#", PAGES[0].read_text())
    assert shown
    for command in shown:
        assert any(set(command.split()) - {"TOKEN"} <= set(text.split()) for text in typed), command


def test_the_output_in_the_readme_is_that_of_the_tutorial():
    (tutorial,) = pages.read(pages.DOCS / "04-pair.md")
    (readme,) = pages.read(PAGES[0])
    for command in readme.commands:
        tested = [other.shown for other in tutorial.commands if (other.node, other.text) == command.key[:2]]
        assert command.shown and any(output.matches(command.shown, shown) for shown in tested), command.text


def test_the_figures_in_the_readme_are_those_of_their_page():
    section = PAGES[0].read_text().partition("## Figures")[2].partition("\n## ")[0]
    rows = {line for line in section.splitlines() if line.startswith("|")}
    assert rows and rows <= set((pages.DOCS / "dev/figures.md").read_text().splitlines())


def test_the_tutorial_protects_a_server_with_ten_commands_and_no_hidden_help():
    (part,) = pages.read(pages.DOCS / "04-pair.md")
    steps = [item for item in part.items if isinstance(item, pages.Step) and item.name != "varies"]
    assert [step.arguments[:2] for step in steps[:2]] == [("tutorial", "translate"), ("tutorial", "no_step_is_open")]
    set_up = part.items[: part.items.index(steps[1])]
    typed = [item.text for item in set_up if isinstance(item, pages.Command) and item.text != pages.CONTINUED]
    assert len(typed) <= 10
    assert {"make deb", "hamailctl init"} <= set(typed) and typed.count("apt install ./hamail_*.deb") == 3
    # Apart from the loop that sends the package, no line may hide a second command, or edit or copy a file.
    simple = re.compile(r"(make|apt|mkfs\.ext4|hamailctl (init|join|protect))[\w ./*-]*")
    (loop,) = (text for text in typed if not simple.fullmatch(text))
    assert re.fullmatch(r"for host in [\d. ]+; do scp dist/hamail_\*\.deb \S+; done", loop)


@pytest.mark.parametrize("page", PAGES[1:], ids=pages.name_of)
def test_commands_stand_in_console_blocks(page: Path):
    for _, language, body in re.findall(r"(?ms)^( *)```(\w*)\n(.*?)^ *```$", page.read_text()):
        assert language == "console" or not re.search(r"(?m)^ *(n\d# |hamailctl )", body), body


@each_page
def test_the_labs_and_functions_of_a_page_exist(page: Path):
    for part in pages.read(page):
        if part.lab not in ("pair", "bare", "own"):
            assert defines(part.lab, "up")
        for step in part.items:
            if isinstance(step, pages.Step) and step.name == "call":
                assert defines(*step.arguments[:2])


def test_every_step_is_implemented_and_described():
    rules = (pages.DOCS / "dev/manual.md").read_text()
    for name in pages.STEPS:
        assert name in {"lab", *pages.FOR_NEXT_BLOCK} or hasattr(Reader, f"step_{name}")
        assert re.search(rf"`{name}\b", rules), name


@pytest.mark.parametrize(
    "text",
    [
        "```console\nhamailctl status\n```",
        "<!-- test: skip -->\n```console\nn1# true\n```",
        "<!-- test: exit 0 1 -->\n```console\nn1# true\n```",
        "<!-- test: exit 1 -->",
        "<!-- test: cut n9 -->",
        "<!-- test: dance -->",
    ],
)
def test_a_broken_rule_is_reported(text):
    with pytest.raises(pages.PageError):
        pages.parse(text)


def test_output_is_written_below_its_command():
    text = "1. Type:\n   ```console\n   n1# a \\\n     b\n   old\n   n2# cat <<EOF\n   n1# c\n   EOF\n   ```\n"
    first, second = pages.parse(text)
    written = pages.with_output(text, {first.key: ["new"], second.key: ["more"]})
    assert written == text.replace("old", "new").replace("   EOF\n", "   EOF\n   more\n")


@pytest.mark.parametrize(
    ("real", "same"),
    [
        (["move 7: active on", "n1 (10.0.0.11) after 1 min 3 s", "more", "done"], True),
        (["move 41: active on n1 (10.0.0.11) after 0.4 s", "done"], True),
        (["move 41: active on n2 (10.0.0.11) after 0.4 s", "done"], False),
        (["move 41: active on n1 (10.0.0.12) after 0.4 s", "done"], False),
        (["move 41: active on n1 (10.0.0.11) after 0.4 s", "done", "failed"], False),
    ],
)
def test_only_numbers_wrapping_and_cuts_may_differ(real, same):
    assert output.matches(["move 41: active on n1 (10.0.0.11) after 0.4 s", "...", "done"], real) == same


def test_cuts_survive_a_new_wording():
    real = ["checking", "mail is now active on n2", "details", "end"]
    shown = ["...", "mail is active on n2", "..."]  # not wording: input
    assert output.cut_like(shown, real) == ["...", real[1], "..."]
    assert output.cut_like(["...", "something else", "..."], real) == real


def test_a_redrawn_line_counts_once():
    assert screen("\x1b[1mone\x1b[0m\r\n10 %\r\x1b[2Ktwo\r\nthree") == ["one", "two", "three"]


def test_the_steps_of_a_move_may_swap():
    shown = ["  +7 ms  services running", "  +9 ms  address taken over"]
    assert output.matches(shown, ["  +5 ms  address taken over", "  +8 ms  services running"])
    assert not output.matches(shown, ["  +8 ms  services running"])
