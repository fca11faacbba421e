"""The sample configurations pass the configuration check, and the TOML in the manual uses only keys that exist."""

import re
import textwrap
import tomllib
from collections.abc import Callable
from pathlib import Path

import pytest

from hamail.admin.setup.answer_file import _read_answers as read_answers
from hamail.config.cluster import parse_cluster, read_cluster
from hamail.config.lint import check_own_agents, warnings
from hamail.config.node_settings import read_node
from hamail.config.problem import KeyLineIndex, ProblemCollector
from hamail.config.toml_reader import TomlSection
from tests import ROOT

EXAMPLES = sorted((ROOT / "etc/examples").iterdir())
EXPECTED_WARNINGS = {
    "no-fence-device.toml": ("n1, n2", "no fence device yet"),
    "virtual-machines.toml": ("never_suspended",),
}
PAGES = sorted((ROOT / "README.md", *ROOT.glob("docs/*.md"), *ROOT.glob("docs/reference/*.md")))
BLOCKS = [
    pytest.param(textwrap.dedent(block), id=f"{page.stem}-{number}")
    for page in PAGES
    for number, block in enumerate(re.findall(r"```toml\n(.*?)^ *```", page.read_text(), re.DOTALL | re.MULTILINE), 1)
]


@pytest.mark.parametrize("file", EXAMPLES, ids=lambda file: file.name)
def test_an_example_passes_the_check(file: Path) -> None:
    text = file.read_text()
    spec = parse_cluster(text, file.name)
    assert not check_own_agents(spec, text, file.name)
    found, expected = warnings(spec), EXPECTED_WARNINGS.get(file.name, ())
    assert len(found) == len(expected), found
    assert all(words in warning for words, warning in zip(expected, found, strict=True)), found


def test_the_manual_lists_every_example() -> None:
    listed = re.findall(r"^\| `(\S+\.toml)`", (ROOT / "docs/07-what-moves.md").read_text(), re.MULTILINE)
    assert sorted(listed) == [file.name for file in EXAMPLES]


def rejected_keys(text: str, read: Callable[[TomlSection], object]) -> list[str]:
    """An excerpt may lack required keys, so only keys that it has and that the reader rejects count."""
    data, problems = tomllib.loads(text), ProblemCollector("block", KeyLineIndex(text))
    result = read(TomlSection(data, (), problems))
    found = [*problems.in_line_order(), *(check_own_agents(result, text, "block") if read is read_cluster else ())]
    return [str(problem) for problem in found if has_value(data, problem.place.rpartition(": ")[2])]


def has_value(data: object, dotted: str) -> bool:
    for key in dotted.split("."):
        if not isinstance(data, dict) or key not in data:
            return False
        data = data[key]
    return True


def mistakes(text: str) -> list[str]:
    """For the kind of file that the text fits best: cluster.toml, node.toml or an answer file."""
    return min((rejected_keys(text, read) for read in (read_cluster, read_node, read_answers)), key=len)


@pytest.mark.parametrize("block", BLOCKS)
def test_a_block_in_the_manual_has_only_known_keys(block: str) -> None:
    assert not mistakes(block)


@pytest.mark.parametrize(
    "block",
    [
        '[cluster]\ndetecton = "5s"',
        '[cluster]\ndetection = "soon"',
        "[alow]\ndrills = true",
        '[groups.mail.resources.smtp]\nagent = "hamail:postfix"\nparameters = { config = "/etc/postfix" }',
    ],
)
def test_a_mistake_in_a_block_is_found(block: str) -> None:
    assert mistakes(block)
