"""The site and the public address of a node: which values count, and how they change in a running cluster."""

import pytest
from msgspec.structs import replace

from hamail.config.cluster import parse_cluster
from hamail.core.model import log_commands as c
from hamail.core.orders.config_effects import node_change_hints
from tests.unit.config.node_edits_kit import after
from tests.unit.config.samples import GOOD, changed, refused
from tests.unit.core import roster_kit


def with_public(first: str, second: str = "198.51.100.10") -> str:
    return changed(
        ("[nodes.n1]", f'[nodes.n1]\nsite = "berlin"\npublic_address = "{first}"'),
        ("[nodes.n2]", f'[nodes.n2]\nsite = "munich"\npublic_address = "{second}"'),
    )


@pytest.mark.parametrize(
    ("written", "read"),
    [
        ("192.0.2.10", ("192.0.2.10",)),
        ("10.0.0.11", ("10.0.0.11",)),
        (" 192.0.2.10, 2001:DB8:0::10", ("192.0.2.10", "2001:db8::10")),
    ],
)
def test_a_public_address_may_be_the_own_one_or_behind_nat(written: str, read: tuple[str, ...]) -> None:
    spec = parse_cluster(with_public(written), "c.toml")
    assert spec.nodes["n1"].public_addresses == read
    assert spec.sites() == {"berlin": ("n1",), "munich": ("n2",)}


@pytest.mark.parametrize(
    "wrong",
    [
        *("mx.example.org", "192.0.2.10/24", "192.0.2.10:25", "192.0.2.010", "[2001:db8::1]", "2001:db8::1%eth0"),
        *("0.0.0.0", "127.0.0.1", "fe80::1", "224.0.0.1", "255.255.255.255", "::ffff:192.0.2.10"),
        *("192.0.2.10 192.0.2.11", "2001:db8::1 2001:db8::2", "10.0.0.11", "10.0.0.13", "10.0.0.100", "203.0.113.1"),
    ],
)
def test_a_public_address_is_one_machine_and_belongs_to_one_node(wrong: str) -> None:
    ((place, _),) = refused(with_public("203.0.113.1", wrong))
    assert "nodes.n2.public_address" in place


def test_config_apply_changes_both_but_nothing_else_of_a_node() -> None:
    state = roster_kit.running("n1", "n2", "n3")

    def with_n2(**changes: object) -> c.ApplyConfig:
        spec = replace(state.spec, nodes={**state.spec.nodes, "n2": replace(state.spec.nodes["n2"], **changes)})
        return c.ApplyConfig(at_ms=0, spec=spec, source="", expected_revision=state.config.revision)

    located = with_n2(site="munich", public_address="198.51.100.10")
    assert not node_change_hints(state.spec, located.spec)
    assert roster_kit.run(state, located).spec.nodes == located.spec.nodes
    assert (
        roster_kit.run(state, roster_kit.change(state, "renumber", "n2", spec=located.spec)).spec.nodes
        == located.spec.nodes
    )
    assert roster_kit.refused(state, with_n2(site="munich", port=1)) == "refused.nodes_are_fixed"


def test_the_node_commands_keep_take_and_remove_both() -> None:
    text = after(GOOD, what="renumber", node="n2", site="munich", public_address="198.51.100.10")
    text = after(after(text, what="replace", node="n2", port=7500), what="renumber", node="n2", address="10.0.0.22")
    text = after(text, what="add", node="n4", address="10.0.0.14", witness=True, site="rome")
    spec = parse_cluster(text, "c.toml")
    assert (spec.sites(), spec.nodes["n2"].public_address) == ({"munich": ("n2",), "rome": ("n4",)}, "198.51.100.10")
    bare = parse_cluster(after(text, what="renumber", node="n2", site="", public_address=""), "c.toml").nodes["n2"]
    assert bare == bare.without_location()
