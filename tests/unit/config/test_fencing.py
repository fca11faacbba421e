"""Fence devices in the configuration: several plugs, several devices that cut together, and what proves nothing."""

import pytest
from msgspec.structs import replace

from hamail.config import load_cluster, parse_cluster, warnings
from hamail.config.difference import diff
from hamail.core.orders.config_effects import effects
from hamail.core.state.apply import empty_state
from hamail.wording import say
from tests.unit.config.samples import DEVICE, GOOD, changed, refused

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
        "nobody can fence n1 with it: a node does not fence itself",
    ),
    "nobody to fence the only mail node": (
        [('[nodes.n2]\naddress = "10.0.0.12"', '[nodes.n2]\nwitness = true\naddress = "10.0.0.12"')],
        "fencing.pdu.targets.n1",
        "nobody can fence n1 with it",
    ),
    "unknown executor": (
        [(DEVICE, DEVICE + '\nexecutors = ["n9"]')],
        "fencing.pdu.executors",
        "no node is called 'n9'",
    ),
    "witness as executor": ([(DEVICE, DEVICE + '\nexecutors = ["n3"]')], "fencing.pdu.executors", "n3 is a witness"),
    "executor twice": (
        [(DEVICE, DEVICE + '\nexecutors = ["n1", "n1"]')],
        "fencing.pdu.executors",
        "names 'n1' twice",
    ),
    "one plug of two twice": (
        [('n2 = "2"', 'n2 = ["2", "1"]')],
        "fencing.pdu.targets.n2",
        "plug '1' also belongs to n1",
    ),
    "the same plug twice": ([('n2 = "2"', 'n2 = ["2", "2"]')], "fencing.pdu.targets.n2", "names '2' twice"),
    "an empty list of plugs": ([('n2 = "2"', "n2 = []")], "fencing.pdu.targets.n2", "is an empty list"),
    "a number among plugs": (
        [('n2 = "2"', 'n2 = ["2", 3]')],
        "fencing.pdu.targets.n2",
        "is a number; expected a string",
    ),
    "together alone": (
        [(DEVICE, DEVICE + '\ntogether = "strips"')],
        "fencing.pdu.together",
        "no other device has the name 'strips'",
    ),
    "together with different levels": (
        [(DEVICE, STRIP_B + "level = 2\n" + TOGETHER)],
        "fencing.pdu-b.level",
        "is 2, but pdu, which must act together with it, has level 1",
    ),
    "together with different time limits": (
        [(DEVICE, STRIP_B.replace("20s", "30s") + TOGETHER)],
        "fencing.pdu-b.timeout",
        "is 30s, but that of pdu, which must act together with it, is 20s",
    ),
    **{
        f"what does not exist counts as off, {value}": (
            [("verbose = false", f"missing_as_off = {value}")],
            "fencing.pdu.parameters.missing_as_off",
            "a machine that does not exist counts as off",
        )
        for value in ("true", "false", '"0"')
    },
    "only the network is blocked": (
        [("fence_apc_snmp", "fence_azure_arm"), ("verbose = false", "network-fencing = true")],
        "fencing.pdu.parameters.network-fencing",
        "as soon as its network is blocked, while it still runs",
    ),
    "a ping instead of a cut": ([("fence_apc_snmp", "fence_crosslink")], "fencing.pdu.agent", "cuts nothing"),
    "a message instead of a cut": ([("fence_apc_snmp", "fence_sbd")], "fencing.pdu.agent", "only leaves a message"),
}


@pytest.mark.parametrize(("changes", "key", "reason"), REFUSED.values(), ids=REFUSED.keys())
def test_refused(changes, key, reason):
    found = refused(changed(*changes))
    assert len([why for place, why in found if place.endswith(f": {key}") and reason in why]) == 1, found


def test_devices_that_cut_together_need_somebody_who_may_run_all_of_them():
    text = changed((DEVICE, STRIP_B + 'executors = ["n1"]\n' + TOGETHER + '\nexecutors = ["n2"]'))
    reasons = {reason for _place, reason in refused(text)}
    assert reasons >= {
        f"nobody can fence n1 with it: no node may run both it and {other}, which must fence n1 together"
        for other in ("pdu", "pdu-b")
    }


def test_one_way_of_several_plugs_and_devices():
    text = changed((DEVICE, STRIP_B.replace('n1 = "1"', 'n1 = ["1", "3"]') + TOGETHER))
    spec = parse_cluster(text, "c.toml")
    (way,) = spec.devices_for("n1")
    assert [(d.name, d.plugs("n1")) for d in spec.cutting(way, "n1")] == [("pdu", ("1",)), ("pdu-b", ("1", "3"))]
    assert parse_cluster(changed(('n1 = "1"', 'n1 = ["1"]')), "c.toml").fencing["pdu"].targets["n1"] == "1"
    assert diff(parse_cluster(GOOD, "c.toml"), parse_cluster(changed(('n1 = "1"', 'n1 = ["1", "3"]')), "c.toml")) == [
        "fencing.pdu.targets.n1: '1' -> '1 and 3'"
    ]


WARNINGS = {
    "comma": ([('n1 = "1"', 'n1 = "1,3"')], 'if n1 has several plugs: n1 = ["1", "3"]'),
    "user without SNMP version 3": ([("snmp_version = 3, ", "")], "only with SNMP version 3"),
    "machines of one host": (
        [("fence_apc_snmp", "fence_virsh")],
        "reports as off may be suspended, or running on another host",
    ),
    "a promise that is not enough": (
        [("fence_apc_snmp", "fence_virsh"), (DEVICE, DEVICE + "\nnever_suspended = true")],
        "waits for an administrator, and never_suspended = true does not change that",
    ),
    "unknown agents": ([("fence_apc_snmp", "fence_mine")], "waits for an administrator"),
    "agents that only wait": ([("fence_apc_snmp", "fence_pve")], "each fence switches it off, on and off again"),
}


@pytest.mark.parametrize(("changes", "warning"), WARNINGS.values(), ids=WARNINGS.keys())
def test_warnings(changes, warning):
    assert not any(warning in found for found in warnings(parse_cluster(GOOD, "c.toml")))
    assert any(warning in found for found in warnings(parse_cluster(changed(*changes), "c.toml")))


def test_a_change_of_what_feeds_a_server_says_what_it_means():
    one, two = (parse_cluster(text, "c.toml") for text in (GOOD, changed(('n1 = "1"', 'n1 = ["1", "3"]'))))
    at = empty_state()
    more = tuple(map(say, effects(replace(at, spec=one), two)))
    assert "n1 counts as off only when plug 3 of pdu is cut as well" in more
    less = tuple(map(say, effects(replace(at, spec=two), one)))
    assert "! n1 would count as off without plug 3 of pdu being cut: is that right?" in less


def test_a_device_that_versions_before_took_for_proof_does_not_keep_a_cluster_from_starting(tmp_path):
    path, doubts = tmp_path / "cluster.toml", []
    path.write_text(changed(("fence_apc_snmp", "fence_sbd")))
    assert load_cluster(path, doubts)[0].fencing["pdu"].agent == "fence_sbd"
    assert "only leaves a message" in doubts[0].reason


def test_what_versions_before_accepted_does_not_keep_a_cluster_from_starting(tmp_path):
    path, doubts = tmp_path / "cluster.toml", []
    path.write_text(changed(("verbose = false", "missing_as_off = true")))
    spec, _ = load_cluster(path, doubts)
    assert "missing_as_off" in spec.fencing["pdu"].parameters
    [doubt] = doubts
    assert doubt.place.endswith("fencing.pdu.parameters.missing_as_off") and "leave it out" in doubt.reason
    assert load_cluster(path)[0] == spec
