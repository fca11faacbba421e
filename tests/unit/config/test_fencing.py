"""Fence devices in the configuration: several plugs, several devices that cut together, and what proves nothing."""

import pytest
from msgspec.structs import replace

from hamail.config.change_list import diff
from hamail.config.cluster import load_cluster, parse_cluster
from hamail.config.lint import warnings
from hamail.core.orders.config_effects import predict_effects
from hamail.core.state.apply import empty_state
from tests.screens import mentions
from tests.unit.config.samples import DEVICE, GOOD, changed, refused
from tests.unit.reasons import because

STRIP_B = """\
[fencing.pdu-b]
agent = "fence_apc_snmp"
targets = { n1 = "1", n2 = "2" }
timeout = "20s"
together = "strips"
"""
TOGETHER = f'{DEVICE}\ntogether = "strips"'


REFUSED = {
    "only executor is the target": (
        [(DEVICE, DEVICE + '\nexecutors = ["n1"]')],
        "fencing.pdu.executors",
        ("n1",),
    ),
    "nobody to fence the only mail node": (
        [('[nodes.n2]\naddress = "10.0.0.12"', '[nodes.n2]\nwitness = true\naddress = "10.0.0.12"')],
        "fencing.pdu.targets.n1",
        ("n1",),
    ),
    "unknown executor": (
        [(DEVICE, DEVICE + '\nexecutors = ["n9"]')],
        "fencing.pdu.executors",
        ("'n9'",),
    ),
    "witness as executor": ([(DEVICE, DEVICE + '\nexecutors = ["n3"]')], "fencing.pdu.executors", ("n3",)),
    "executor twice": (
        [(DEVICE, DEVICE + '\nexecutors = ["n1", "n1"]')],
        "fencing.pdu.executors",
        ("'n1'",),
    ),
    "one plug of two twice": (
        [('n2 = "2"', 'n2 = ["2", "1"]')],
        "fencing.pdu.targets.n2",
        ("'1'", "n1"),
    ),
    "the same plug twice": ([('n2 = "2"', 'n2 = ["2", "2"]')], "fencing.pdu.targets.n2", ("'2'",)),
    "an empty list of plugs": ([('n2 = "2"', "n2 = []")], "fencing.pdu.targets.n2", ()),
    "a number among plugs": (
        [('n2 = "2"', 'n2 = ["2", 3]')],
        "fencing.pdu.targets.n2",
        (),
    ),
    "together alone": (
        [(DEVICE, DEVICE + '\ntogether = "strips"')],
        "fencing.pdu.together",
        ("'strips'",),
    ),
    "together with different levels": (
        [(DEVICE, STRIP_B + "level = 2\n" + TOGETHER)],
        "fencing.pdu-b.level",
        ("2", "pdu", "1"),
    ),
    "together with different time limits": (
        [(DEVICE, STRIP_B.replace("20s", "30s") + TOGETHER)],
        "fencing.pdu-b.timeout",
        ("30s", "pdu", "20s"),
    ),
    **{
        f"what does not exist counts as off, {value}": (  # not wording: a label
            [("verbose = false", f"missing_as_off = {value}")],
            "fencing.pdu.parameters.missing_as_off",
            (),
        )
        for value in ("true", "false", '"0"')
    },
    **{
        f"privlvl {level}": ([("verbose = false", f'privlvl = "{level}"')], "fencing.pdu.parameters.privlvl", ())
        for level in ("user", "CALLBACK")
    },
    "only the network is blocked": (
        [("fence_apc_snmp", "fence_azure_arm"), ("verbose = false", "network-fencing = true")],
        "fencing.pdu.parameters.network-fencing",
        (),
    ),
    "a ping instead of a cut": ([("fence_apc_snmp", "fence_crosslink")], "fencing.pdu.agent", ()),
    "a message instead of a cut": ([("fence_apc_snmp", "fence_sbd")], "fencing.pdu.agent", ()),
}


@pytest.mark.parametrize(("changes", "key", "data"), REFUSED.values(), ids=REFUSED.keys())
def test_refused(changes, key, data, expect_message):
    found = refused(changed(*changes))
    expect_message([why for place, why in found if place.endswith(f": {key}")], *data)


def test_devices_that_cut_together_need_somebody_who_may_run_all_of_them(expect_message):
    text = changed((DEVICE, STRIP_B + 'executors = ["n1"]\n' + TOGETHER + '\nexecutors = ["n2"]'))

    for device, other in (("pdu", "pdu-b"), ("pdu-b", "pdu")):
        told = [why for place, why in refused(text) if f"fencing.{device}." in f"{place}." and mentions(why, "n1")]
        expect_message(told, other)


def test_one_way_of_several_plugs_and_devices(expect_message):
    text = changed((DEVICE, STRIP_B.replace('n1 = "1"', 'n1 = ["1", "3"]') + TOGETHER))
    spec = parse_cluster(text, "c.toml")
    (way,) = spec.fence_devices_for("n1")
    assert [(d.name, d.plugs("n1")) for d in spec.paired_devices(way, "n1")] == [("pdu", ("1",)), ("pdu-b", ("1", "3"))]
    assert parse_cluster(changed(('n1 = "1"', 'n1 = ["1"]')), "c.toml").fencing["pdu"].targets["n1"] == "1"
    (line,) = diff(parse_cluster(GOOD, "c.toml"), parse_cluster(changed(('n1 = "1"', 'n1 = ["1", "3"]')), "c.toml"))
    expect_message(line, "fencing.pdu.targets.n1", "'1' -> '1", "3'")


WARNINGS = {
    "comma": ([('n1 = "1"', 'n1 = "1,3"')], ("n1", 'n1 = ["1", "3"]')),
    "user without SNMP version 3": ([("snmp_version = 3, ", "")], ("3",)),
    "machines of one host": (
        [("fence_apc_snmp", "fence_virsh")],
        (),
    ),
    "an insufficient promise": (
        [("fence_apc_snmp", "fence_virsh"), (DEVICE, DEVICE + "\nnever_suspended = true")],
        ("never_suspended =",),
    ),
    "unknown agents": ([("fence_apc_snmp", "fence_mine")], ()),
    "agents that only wait": ([("fence_apc_snmp", "fence_pve")], ()),
}


@pytest.mark.parametrize(("changes", "data"), WARNINGS.values(), ids=WARNINGS.keys())
def test_warnings(changes, data, expect_message):
    usual = warnings(parse_cluster(GOOD, "c.toml"))
    expect_message([w for w in warnings(parse_cluster(changed(*changes), "c.toml")) if w not in usual], *data)


def test_a_change_of_what_feeds_a_server_says_what_it_means():
    one, two = (parse_cluster(text, "c.toml") for text in (GOOD, changed(('n1 = "1"', 'n1 = ["1", "3"]'))))
    at = empty_state()
    more = predict_effects(replace(at, spec=one), two)
    assert because("effect.more_plugs", "effect.plug", node="n1", plug="3", device="pdu") in more
    less = predict_effects(replace(at, spec=two), one)
    assert because("effect.fewer_plugs", "effect.plug", node="n1", plug="3", device="pdu", less_safe=True) in less


def test_a_device_that_versions_before_took_for_proof_does_not_keep_a_cluster_from_starting(tmp_path, expect_message):
    path, doubts = tmp_path / "cluster.toml", []
    path.write_text(changed(("fence_apc_snmp", "fence_sbd")))
    assert load_cluster(path, doubts)[0].fencing["pdu"].agent == "fence_sbd"
    expect_message(doubts[0].reason)


def test_a_stored_privilege_that_cannot_switch_still_loads(tmp_path):
    path = tmp_path / "cluster.toml"
    path.write_text(changed(("verbose = false", 'privlvl = "user"')))
    assert load_cluster(path)[0].fencing["pdu"].parameters["privlvl"] == "user"


def test_what_versions_before_accepted_does_not_keep_a_cluster_from_starting(tmp_path, expect_message):
    path, doubts = tmp_path / "cluster.toml", []
    path.write_text(changed(("verbose = false", "missing_as_off = true")))
    spec, _ = load_cluster(path, doubts)
    assert "missing_as_off" in spec.fencing["pdu"].parameters
    [doubt] = doubts
    assert doubt.place.endswith("fencing.pdu.parameters.missing_as_off")
    expect_message(doubt.reason)
    assert load_cluster(path)[0] == spec
