"""What hamaild tells the address agent about the other node of a group with `requires = "copies"`."""

import pytest

from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.model.peer_messages import Heartbeat, LeaseRequest
from hamail.daemon.watch.network import own_macs
from tests.unit.core.bench import Bench

MACS = ("020000000002",)


@pytest.mark.parametrize(
    ("ready", "resources", "absent"), [(True, {}, False), (False, {}, True), (True, {"mail": {}}, True)]
)
def test_the_other_node_is_absent_until_it_is_ready_and_runs_nothing(ready, resources, absent):
    b = Bench(RequiredProof.COPIES).joined()
    assert b.commit(c.ReportMacs(at_ms=0, node="n2", macs=MACS)).accepted
    b.granted().leased().up()
    b.tick(b.e.timings.renew_ms)
    b.hear("n2", Heartbeat(sequence=2, incarnation=None, silent_ms={}, applied=0, ready=ready, resources=resources))
    b.tick(1)
    terms = b.leased().take(a.ExtendDeadlines)[-1].lease
    assert terms.absent == ({"n2": MACS} if absent else {})
    assert (terms.epoch, terms.requested_ns) == (b.epoch, b.take(LeaseRequest)[-1].nonce)


def test_a_silent_node_is_absent():
    b = Bench(RequiredProof.COPIES).joined()
    for _ in range(b.e.timings.detection_ms // 25):
        b.tick()
    assert list(b.granted().leased().take(a.StartGroup)[-1].lease.absent) == ["n2"]


def test_other_groups_get_no_terms():
    assert Bench().joined().granted().leased().take(a.StartGroup)[-1].lease is None


def test_a_node_reports_its_mac_addresses_when_they_change(tmp_path):
    interfaces = (("lo", "00:00:00:00:00:00"), ("wg0", ""), ("eth0", "02:00:00:00:00:02"), ("v", "02:00:00:00:00:0a"))
    for name, mac in interfaces:
        (tmp_path / name).mkdir()
        (tmp_path / name / "address").write_text(f"{mac}\n")
    (tmp_path / "v/brport").mkdir()
    b = Bench(RequiredProof.COPIES).joined()
    b.e.local.macs = own_macs(tmp_path)
    b.tick()
    assert b.commit(b.take(c.ReportMacs)[-1]).accepted and b.e.state.node("n1").macs == MACS
