"""The drill site-loss: who is cut off, that nobody is fenced, when it is refused, and how it watches the DNS."""

import pytest
from msgspec.structs import replace

from hamail.admin.drills import names, plan
from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.base import Evidence
from hamail.core.model.cluster_spec import ClusterSpec, RequiredProof, ResourceSpec
from hamail.core.model.drills import ORDER_MAX_AGE_MS, Fault
from hamail.core.model.status import CopyView
from hamail.core.timing import derive
from hamail.services.dns import servers
from simulator.checked_world import CheckedWorld
from simulator.spec import cluster, with_resource
from tests.unit.admin.drills.report_kit import GOOD
from tests.unit.api.fake import FakeBackend
from tests.unit.core.bench import Bench, n2_joins
from tests.unit.core.drills_kit import order, refused
from tests.unit.reasons import because

PUBLIC = {"n1": "192.0.2.1", "n2": "192.0.2.2"}


def in_sites(spec: ClusterSpec, sites: str) -> ClusterSpec:
    """Each letter is the site of one node."""
    placed = zip(spec.nodes.items(), sites, strict=False)
    nodes = {name: replace(node, site=site, public_address=PUBLIC.get(name, "")) for (name, node), site in placed}
    return replace(spec, nodes=spec.nodes | nodes)


def n2_is_active(sites: str) -> Bench:
    """The bench's own node is n1."""
    b = Bench().joined()
    n2_joins(b)
    assert b.commit(c.Grant(at_ms=0, group="mail", node="n2", expected_epoch=0, evidence=Evidence.NEVER_OWNED)).accepted
    b.epoch = b.index
    assert b.commit(c.GroupStarted(at_ms=0, group="mail", node="n2", epoch=b.epoch)).accepted
    b.e.state = replace(b.e.state, spec=in_sites(b.spec, sites))
    return b


@pytest.mark.parametrize(
    ("sites", "given", "is_cut_off"),
    [
        ("aab", {}, True),
        ("abc", {}, False),
        ("aab", {"rehearse": True}, False),
        ("aab", {"at_ms": -2 * ORDER_MAX_AGE_MS}, False),
        ("aab", {"fault": Fault.NETWORK_LOSS}, False),
    ],
)
def test_a_neighbour_of_the_active_node_is_cut_off_once(sites: str, given: dict, is_cut_off: bool) -> None:
    b = n2_is_active(sites)
    assert b.commit(order(b, **{"fault": Fault.SITE_LOSS, "node": "n2", **given})).accepted
    b.tick()
    b.tick()
    asked = [(one.fault, one.group, one.rehearse) for one in b.take(a.InjectFault)]
    assert asked == [(Fault.NETWORK_LOSS, "", False)] * is_cut_off


def test_a_neighbour_rehearses_but_cannot_begin_the_drill() -> None:
    b = n2_is_active("aab")
    assert refused(b, order(b, Fault.SITE_LOSS, target="n2")) == because("refused.not_running_there")
    assert b.commit(order(b, Fault.SITE_LOSS, target="n2", rehearse=True)).accepted
    b.tick()
    assert [one.rehearse for one in b.take(a.InjectFault)] == [True]


def test_it_needs_a_site() -> None:
    b = n2_is_active("")
    assert refused(b, order(b, Fault.SITE_LOSS, node="n2")) == because("refused.drill_other_site")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "requires", "evidence"),
    [
        (Fault.SITE_LOSS, RequiredProof.LEASE, Evidence.EXPIRED),
        (Fault.NETWORK_LOSS, RequiredProof.LEASE, Evidence.FENCED),
        (Fault.SITE_LOSS, RequiredProof.FENCING, Evidence.FENCED),  # The device returns when the drill's time is up.
    ],
)
def test_the_fence_device_is_out_while_the_site_is(fault: Fault, requires: RequiredProof, evidence: Evidence) -> None:
    world = CheckedWorld(in_sites(cluster(requires=requires), "abc"))
    world.start_all()
    assert world.run_until(lambda: world.active_on("mail") == "n1", 20_000)
    world.run_ms(5000)
    world.isolate("n1")
    drill = {"group": "mail", "epoch": world.state.group("mail").epoch, "node": "n1", "duration_ms": 15_000}
    assert world.order(c.OrderDrill(at_ms=world.wall_ms, fault=fault, **drill)).accepted
    assert world.run_until(lambda: world.active_on("mail") == "n2", 30_000)
    assert world.state.moves[-1].evidence == evidence


OLD_COPY = (CopyView(resource="disk", node="n2", role="copy", current=False, since_ms=0, state=""),)


@pytest.mark.parametrize(
    ("case", "objections"),
    [
        ({}, 0),
        ({"sites": ""}, 1),
        ({"sites": "aab"}, 2),  # Neither a majority nor a spare would be left.
        ({"sites": "aba", "node": "n2"}, 2),  # There would be no majority, and the witness cannot be cut off.
        ({"node": "n1"}, 1),
        ({"requires": RequiredProof.FENCING}, 1),
        ({"copies": OLD_COPY}, 1),
        ({"duration_ms": 5000}, 1),
    ],
)
def test_it_is_refused_unless_the_other_sites_could_take_over(case: dict, objections: int) -> None:
    backend, t = FakeBackend(), derive(1000, 5)
    spec = in_sites(cluster(requires=case.get("requires", RequiredProof.LEASE)), case.get("sites", "abc"))
    state, status = backend.state(), backend.status()
    state = replace(state, spec=spec)
    group = replace(status.groups[0], successors=("n2",), no_failover="", copies=case.get("copies", ()))
    status = replace(status, node=case.get("node", "n3"), groups=(group,))
    made = plan.plan_drill(state, t, plan.SITE_LOSS, "mail", case.get("duration_ms", 30_000), "", None)
    assert sum(not check.ok for check in plan.site_checks(state, status, made, t)) == objections


@pytest.mark.parametrize(("secondary", "verdict"), [("n2", "passed"), ("n1", "failed")])
def test_every_name_server_must_follow(monkeypatch: pytest.MonkeyPatch, secondary: str, verdict: str) -> None:
    says = {"ns1": "n1", "ns2": "n2"}
    answers = lambda *_: [servers.Answer(s, {"m.test": frozenset([PUBLIC[n]])}) for s, n in says.items()]  # noqa: E731
    monkeypatch.setattr(servers, "survey", answers)
    monkeypatch.setattr(names, "AGREEMENT_S", 60 if verdict == "passed" else 0.5)
    name = ResourceSpec(name="name", agent="hamail:dns", parameters={"name": "m.test", "name_servers": "::1"})
    watch = names.NameWatch(with_resource(in_sites(cluster(), "abc"), "mail", name), "mail", "n1", lambda: 900.0)
    assert [check.ok for check in watch.check()] == [False]
    says["ns2"] = "n1"
    assert [check.ok for check in watch.check()] == [True]
    says.update(ns1="n2", ns2=secondary)
    watch.start()
    report = replace(GOOD, dns=watch.result("n2", 100.0, wait=True))
    assert (report.verdict, report.dns.agreed_ms) == (verdict, 800.0 if verdict == "passed" else None)
    assert ("ns2" in report.dns.problem) == (verdict == "failed")


def test_a_site_that_was_not_lost_fails_the_drill() -> None:
    assert replace(GOOD, reachable=("n4",)).verdict == "failed"
