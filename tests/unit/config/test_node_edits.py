"""A change of the nodes rewrites the operator's text: only what is meant, however the text is laid out."""

import tomllib

import pytest

from hamail.config.cluster import load_cluster, parse_cluster
from hamail.config.edits import apply_node_request
from hamail.config.in_child import edit_in_child
from hamail.config.problem import ConfigError
from hamail.config.toml_editor import TomlEditError, TomlEditor
from hamail.core.model.api_requests import NodeRequest
from tests import ROOT
from tests.unit.config.node_edits_kit import after

EXAMPLE = (ROOT / "etc" / "cluster.toml").read_text()
REST = """
[groups.mail.resources.postfix]
agent = "hamail:postfix"
"""
INLINE = f"""
cluster.name = "mail"
nodes = {{ n1.address = "10.0.0.11", n2 = {{address="10.0.0.12"}}, n3 = {{ address = "10.0.0.13", witness = true }} }}
fencing.pdu = {{ agent = "fence_apc", targets = {{ n1 = "1", n2 = "2" }}, executors = ["n1", "n2"] }} # the rack's
[groups.mail]
nodes = ['n1', 'n2',]
{REST}"""
DOTTED = f'''
[cluster]
name = "mail"
[contacts]
jo = """[nodes.n1] # not a table"""
[nodes]
n1.address = "10.0.0.11"  # the old one
"n2".address = "10.0.0.12"
n3 = {{ address = "10.0.0.13", witness = true }}
[fencing.pdu]
agent = "fence_apc"
[fencing.pdu.targets]
n1 = ["1", "5"]
n2 = "2"
[groups.mail]
nodes = [
  "n1",  # first
  "n2",  # second
]
{REST}'''.rstrip()
LAYOUTS = {"example": EXAMPLE, "inline": INLINE, "dotted": DOTTED, "windows": EXAMPLE.replace("\n", "\r\n")}
ADD = {"what": "add", "node": "n4", "address": "10.0.0.14", "plugs": {"pdu": ("4",)}}


def comments(text: str) -> set[str]:
    return {line.partition("#")[2].strip() for line in text.splitlines()}


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_server_is_added_renumbered_and_another_removed(layout: str) -> None:
    text = after(LAYOUTS[layout], **ADD)
    assert comments(text) >= comments(LAYOUTS[layout])
    text = after(text, what="renumber", node="n2", address="10.0.0.22", port=7500, second_address="10.9.0.12")
    text = after(text, what="remove", node="n1")
    spec = parse_cluster(text, "after")
    assert spec.voters() == ("n2", "n3", "n4") and spec.groups["mail"].nodes == ("n2", "n4")
    assert spec.fencing["pdu"].targets == {"n2": "2", "n4": "4"}
    assert (spec.nodes["n2"].address, spec.nodes["n2"].port, spec.nodes["n2"].optional_second_address) == (
        "10.0.0.22",
        7500,
        "10.9.0.12",
    )
    assert spec.nodes["n4"].watchdog_device == spec.nodes["n2"].watchdog_device
    assert (
        parse_cluster(after(text, what="renumber", node="n2", second_address=""), "after")
        .nodes["n2"]
        .optional_second_address
        is None
    )


@pytest.mark.parametrize("layout", ["example", "dotted", "windows"])
def test_a_cancelled_node_leaves_the_text_as_it_was(layout: str) -> None:
    assert after(after(LAYOUTS[layout], **ADD), what="remove", node="n4") == LAYOUTS[layout]


def test_a_device_of_the_removed_node_alone_goes_with_it() -> None:
    own = '\n[fencing.ipmi-n1]\nagent = "fence_ipmilan"\ntargets = { n1 = "n1" }\nlevel = 2\n'
    assert set(tomllib.loads(after(after(EXAMPLE + own, **ADD), what="remove", node="n1"))["fencing"]) == {"pdu"}


def test_the_last_executor_of_a_device_is_not_removed(expect_message) -> None:
    own = '\n[fencing.ipmi-n2]\nagent = "fence_ipmilan"\ntargets = { n2 = "n2" }\nexecutors = ["n1"]\n'
    with pytest.raises(ConfigError) as raised:
        after(after(EXAMPLE + own, **ADD), what="remove", node="n1")
    expect_message(raised.value, "n1")


def test_one_of_two_power_supplies_is_not_enough(expect_message) -> None:
    strips = "".join(
        f'\n[fencing.{name}]\nagent = "fence_apc"\ntargets = {{ n1 = "1", n2 = "2" }}\ntogether = "both"\n'
        for name in "ab"
    )
    with pytest.raises(ConfigError) as raised:
        after(EXAMPLE + strips, **{**ADD, "plugs": {"a": ("4",)}})
    expect_message(raised.value)


def test_what_a_user_types_stays_a_value() -> None:
    odd = 'x" }\n[cluster]\nname = "\\'
    for text in LAYOUTS.values():
        editor = TomlEditor(text)
        editor.put(("nodes", odd, "address"), odd)
        assert tomllib.loads(editor.text())["nodes"][odd] == {"address": odd}


def test_the_comments_between_two_tables_stay_where_they_are() -> None:
    heading = EXAMPLE.index("# --- Fencing")
    added = after(EXAMPLE, what="add", node="n4", address="10.0.0.14", witness=True)
    assert added == f'{EXAMPLE[:heading]}[nodes.n4]\naddress = "10.0.0.14"\nwitness = true\n\n{EXAMPLE[heading:]}'
    assert (
        after(EXAMPLE, what="renumber", node="n3", port=9) == f"{EXAMPLE[: heading - 1]}port = 9\n\n{EXAMPLE[heading:]}"
    )
    assert after(EXAMPLE, what="remove", node="n3") == EXAMPLE[: EXAMPLE.index("[nodes.n3]")] + EXAMPLE[heading:]


def test_windows_line_endings_are_kept() -> None:
    assert after(LAYOUTS["windows"], **ADD) == after(EXAMPLE, **ADD).replace("\n", "\r\n")


def test_a_file_with_a_byte_order_mark_is_edited_as_it_was_read(tmp_path) -> None:
    (tmp_path / "cluster.toml").write_text(LAYOUTS["windows"], encoding="utf-8-sig")
    spec, text = load_cluster(tmp_path / "cluster.toml")
    assert apply_node_request(text, spec, NodeRequest(**ADD)) == after(EXAMPLE, **ADD)
    with pytest.raises(ConfigError):
        apply_node_request(f"\ufeff{text}", spec, NodeRequest(**ADD))


def test_an_edit_that_would_change_other_values_is_refused() -> None:
    editor = TomlEditor("[nodes.n1]\n[nodes.n2]\n")
    editor._document["other"] = 1
    with pytest.raises(TomlEditError):
        editor.text()


@pytest.mark.slow
def test_a_child_process_gives_the_same_text_and_the_same_problems() -> None:
    spec = parse_cluster(EXAMPLE, "before")
    assert edit_in_child(EXAMPLE, spec, NodeRequest(**ADD)) == after(EXAMPLE, **ADD)
    with pytest.raises(ConfigError) as raised:
        edit_in_child(EXAMPLE, spec, NodeRequest(**ADD, groups=("other",)))
    assert [problem.place for problem in raised.value.problems] == ["--group"]
