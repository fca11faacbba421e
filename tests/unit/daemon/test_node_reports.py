"""`hamailctl doctor` asks every node of itself: whole hamailds over real links, only the executors are played."""

import asyncio
import time
from collections.abc import Callable
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from hamail.api.client import ControlClient
from hamail.core.model import executor_messages as a
from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.core.model.machine_facts import MachineFacts, StorageFacts
from hamail.core.model.node_report import NodeReport
from hamail.core.model.peer_messages import AnyMessage, Ping, Pong, ReportAnswer, ReportRequest
from hamail.core.model.resource_reports import SpareFault, SpareFlaw
from hamail.daemon import node_reports as reports_module
from hamail.daemon import peer_rpc
from hamail.daemon.executor_link import ExecutorRpc
from hamail.daemon.node_reports import PEER_REQUESTS_MAX, ReportCollector
from hamail.executor import message_encoding
from tests.unit.daemon.world import World
from tests.unit.reasons import because


def teach(world: World, name: str, answer: Callable[[a.GatherFacts], list[a.AnyNotice]]) -> None:
    """What the played executor says when it is asked for facts."""
    executor = world.executors[name]
    before = executor.answer
    executor.answer = lambda r: answer(r) if isinstance(r, a.GatherFacts) else before(r)  # type: ignore[method-assign]


def tells(name: str) -> Callable[[a.GatherFacts], list[a.AnyNotice]]:
    return lambda r: [a.Accepted(id=r.id), a.FactsGathered(facts=MachineFacts(hostname=f"host-{name}"))]


@pytest.mark.slow
async def test_every_node_tells_of_itself_and_of_its_links(world: World, expect_message) -> None:
    await world.until_whole()
    teach(world, "n1", tells("n1"))
    teach(world, "n2", tells("n2"))
    client = ControlClient(world.root / "n3" / "control.sock")
    found = await asyncio.to_thread(client.reports)
    assert found.node == "n3" and not found.silent
    machines = {name: r.machine.hostname for name, r in found.reports.items() if r.machine}
    assert machines == {"n1": "host-n1", "n2": "host-n2"}
    expect_message(found.reports["n3"].machine_problem)
    for name, report in found.reports.items():
        assert set(report.links) == {"n1", "n2", "n3"} - {name}
        assert all(link.rtt_us and abs(link.offset_us or 0) <= link.rtt_us for link in report.links.values())
        assert (report.watchdog is None) == (name == "n3")
        assert report.fence_ready == ({} if name == "n3" else {"pdu": ""})


@pytest.mark.slow
async def test_a_refusal_and_a_silent_node_are_told_not_guessed(world: World, monkeypatch, expect_message) -> None:
    await world.until_whole()
    monkeypatch.setattr(reports_module, "GATHER_TIMEOUT_S", 0.2)
    teach(world, "n1", lambda r: [a.Refused(id=r.id, why="the executor is being stopped")])
    teach(world, "n2", lambda r: [])  # a frozen executor
    found, silent = await world.daemons["n3"].reports.collect()
    assert found["n1"].machine_problem == "the executor is being stopped"
    assert not silent
    expect_message(found["n2"].machine_problem)
    monkeypatch.setattr(reports_module, "COLLECT_TIMEOUT_S", 0.5)
    world.daemons["n2"].rpc.listen(ReportRequest, lambda *_: None)  # n2 hears the question and says nothing
    found, silent = await world.daemons["n3"].reports.collect()
    assert "n2" not in found
    expect_message(silent["n2"])


async def begin_slow_inspection(world: World, monkeypatch) -> asyncio.Task[NodeReport]:
    """Return the wait for n2, whose executor has accepted the request and is still at work."""
    await world.until_whole()
    monkeypatch.setattr(reports_module, "GATHER_TIMEOUT_S", 0.2)
    teach(world, "n2", lambda r: [a.Accepted(id=r.id)])
    asking = asyncio.create_task(world.daemons["n3"].reports.node_report("n2"))
    await asyncio.wait([asking], timeout=1.5)
    assert not asking.done()
    return asking


@pytest.mark.slow
async def test_a_slow_inspection_is_waited_for(world: World, monkeypatch) -> None:
    asking = await begin_slow_inspection(world, monkeypatch)
    world.daemons["n2"].reports.on_notice(a.FactsGathered(facts=MachineFacts(hostname="slow")))
    assert (await asking).machine == MachineFacts(hostname="slow")


@pytest.mark.slow
async def test_a_report_does_not_rest_on_an_inspection_that_began_before_it(world: World) -> None:
    await world.until_whole()
    reports = world.daemons["n2"].reports
    requests = []
    teach(world, "n2", lambda r: requests.append(r) or [a.Accepted(id=r.id)])
    earlier = asyncio.create_task(reports.gather_facts())
    await world.until(lambda: bool(requests))
    teach(world, "n2", tells("changed"))
    asking = asyncio.create_task(reports.own_report())
    await asyncio.wait([asking], timeout=0.5)
    reports.on_notice(a.FactsGathered(facts=MachineFacts(hostname="unchanged")))
    assert (await earlier).facts.hostname == "unchanged"
    assert (await asking).machine.hostname == "host-changed"


@pytest.mark.slow
async def test_the_wait_ends_when_the_node_dies(world: World, monkeypatch) -> None:
    asking = await begin_slow_inspection(world, monkeypatch)
    monkeypatch.setattr(peer_rpc.PeerRpc, "_is_heard_by", lambda *_: True)
    world.power_off("n2")
    await world.until(asking.done)
    assert asking.result().machine_problem and not asking.result().version


@pytest.mark.slow
async def test_the_wait_ends_when_the_executor_goes(world: World, monkeypatch) -> None:
    asking = await begin_slow_inspection(world, monkeypatch)
    world.executors["n2"].writer.close()
    await world.until(asking.done)
    assert asking.result().machine_problem and asking.result().version


@pytest.mark.slow
async def test_a_fence_device_that_has_just_died_is_waited_for(world: World, monkeypatch) -> None:
    await world.until_whole()
    teach(world, "n2", tells("n2"))
    daemon = world.daemons["n2"]
    await world.until(lambda: "pdu" in daemon.engine.local.fences.ready)
    daemon.engine.local.fences.ready = {"pdu": ""}
    monkeypatch.setattr(reports_module, "FENCE_TIMEOUT_S", 0)
    monkeypatch.setattr(daemon.engine.local.fences, "request_checks", lambda: {"pdu"})
    waiting = asyncio.Event()
    wait = daemon.reports._wait_for_slow_fences

    async def note_and_wait(left_s: float) -> None:
        waiting.set()
        await wait(left_s)

    monkeypatch.setattr(daemon.reports, "_wait_for_slow_fences", note_and_wait)
    for ok, errors, durations in ((True, {"pdu": ""}, {"pdu": 11_500}), (False, {"pdu": "silence"}, {})):
        waiting.clear()
        asking = asyncio.create_task(daemon.reports.own_report())
        await world.until(waiting.is_set)
        assert not asking.done()
        result = a.FenceChecked(device="pdu", ok=ok, detail=errors["pdu"], took_ms=11_500)
        world.executors["n2"].writer.write(message_encoding.encode(result))
        report = await asking
        assert (report.fence_ready, report.fence_check_ms) == (errors, durations)


@pytest.mark.slow
async def test_a_link_is_not_called_slow_because_of_the_inspection(world: World, monkeypatch) -> None:
    reports = world.daemons["n2"].reports
    round_trip = AsyncMock(return_value=(300_000, 0))
    monkeypatch.setattr(reports, "_ping", round_trip)
    asking = await begin_slow_inspection(world, monkeypatch)
    round_trip.return_value = (400, 0)
    reports.on_notice(a.FactsGathered(facts=MachineFacts()))
    assert {link.rtt_us for link in (await asking).links.values()} == {400}


@pytest.mark.slow
async def test_a_lost_request_is_sent_again(world: World, monkeypatch) -> None:
    await world.until_whole()
    monkeypatch.setattr(peer_rpc, "REPEAT_S", 0.1)
    rpc, requests = world.daemons["n2"].rpc, []

    def answer_the_second(sender: str, request: ReportRequest) -> None:
        requests.append(request)
        if len(requests) == 2:
            rpc.send(sender, ReportAnswer(nonce=request.nonce, report=NodeReport(at_ms=7)))

    rpc.listen(ReportRequest, answer_the_second)
    asking = asyncio.create_task(world.daemons["n3"].reports.node_report("n2"))
    await world.until(asking.done)
    assert asking.result().at_ms == 7


@pytest.mark.slow
async def test_an_interrupted_test_is_repeated_and_finds_a_new_fault(world: World) -> None:
    await world.until_whole()
    await world.until(lambda: world.daemons["n3"].engine.facts().node("n2").spare == {"mail": ""})
    teach(world, "n2", tells("n2"))
    executor = world.executors["n2"]
    executor.unfit = lambda _group: (SpareFault(detail="broken"),)
    usual_answer = executor.answer

    def interrupt_once(request):
        if not isinstance(request, a.CheckSpare):
            return usual_answer(request)
        executor.answer = usual_answer
        return [a.SpareChecked(id=request.id, faults={}, unfinished="another check was requested")]

    executor.answer = interrupt_once
    report = await world.daemons["n3"].reports.node_report("n2", incoming="mail")
    assert report.spare == {"mail": "broken"}


async def test_a_corrected_flaw_no_longer_counts_once_the_target_has_been_tested(world: World) -> None:
    engine, spare = world.daemons["n3"].engine, world.daemons["n2"].engine
    await world.until(lambda: engine.facts().node("n2").spare == {"mail": ""})
    teach(world, "n2", tells("n2"))
    spare.local.preparation.spare.flaws = {"mail": (SpareFlaw(resource="smtp", text="its port is taken"),)}
    spare.request_tick()
    await world.until(lambda: engine.facts().node("n2").flaws)
    await world.daemons["n3"].reports.node_report("n2", incoming="mail")
    assert not engine.facts().node("n2").flaws


async def verdict_of_the_spares_test(world: World) -> str:
    client = ControlClient(world.root / "n3" / "control.sock")
    preflight = await asyncio.to_thread(client.preflight, "switchover", "mail", "n2")
    return next(check.verdict for check in preflight.checks if check.name == "tested")


@pytest.mark.slow
@pytest.mark.parametrize(("time_outs", "verdict"), [(1, "good"), (99, "warning")])
async def test_a_time_out_before_a_switchover_is_settled_by_a_second_test(world: World, time_outs, verdict) -> None:
    await world.until_whole()
    await world.until(lambda: world.daemons["n3"].engine.facts().node("n2").spare == {"mail": ""})
    teach(world, "n2", tells("n2"))
    results = iter([(SpareFault(detail="the storage hangs", late=True),)] * time_outs)
    world.executors["n2"].unfit = lambda _group: next(results, ())
    assert await verdict_of_the_spares_test(world) == verdict


@pytest.mark.slow
async def test_an_old_pass_is_not_shown_as_a_fresh_one(world: World, monkeypatch) -> None:
    await world.until_whole()
    await world.until(lambda: world.daemons["n3"].engine.facts().node("n2").spare == {"mail": ""})
    teach(world, "n2", tells("n2"))
    monkeypatch.setattr(world.daemons["n2"].engine.local.preparation.spare, "request_test", lambda: None)
    assert await verdict_of_the_spares_test(world) == "unknown"


@pytest.mark.slow
async def test_a_test_that_is_always_interrupted_does_not_count(world: World, monkeypatch) -> None:
    monkeypatch.setattr(reports_module, "SPARE_REPEAT_S", 1)
    await world.until_whole()
    reports, executor = world.daemons["n2"].reports, world.executors["n2"]
    await world.until(lambda: world.daemons["n3"].engine.facts().node("n2").spare == {"mail": ""})
    assert await reports.test_spare()
    executor.answer = lambda r: [a.SpareChecked(id=r.id, faults={}, unfinished="busy")]
    testing = asyncio.create_task(reports.test_spare())
    await world.until(testing.done)
    assert not testing.result()


@pytest.mark.slow
async def test_a_node_of_another_version_is_not_asked(world: World, monkeypatch, expect_message) -> None:
    """An older hamaild drops its link at a message that it does not know: that would look like a lost node."""
    await world.until_whole()
    for module in (reports_module, peer_rpc):
        monkeypatch.setattr(module, "__version__", "9.9")
    monkeypatch.setattr(peer_rpc, "upgrade_compatibility", SimpleNamespace(is_too_old=lambda _: True))
    asked: list[AnyMessage] = []
    engine = world.daemons["n3"].engine
    rpc = peer_rpc.PeerRpc(engine, lambda _peer, m: bool(asked.append(m)) or True)
    reports = ReportCollector(engine, rpc, None, world.daemons["n3"].differences)
    found, silent = await reports.collect()
    assert set(found) == {"n3"}
    expect_message(silent["n1"])
    assert not asked


class Desk:
    """Reports with nothing around them."""

    def __init__(self) -> None:
        self.sent: list[tuple[str, AnyMessage]] = []
        self.asked: list[a.AnyRequest] = []
        members = type("M", (), {"peers": {}})()
        fences = type("F", (), {"ready": {"pdu": ""}, "request_checks": lambda _: frozenset()})()
        findings = {"results": {}, "unlinked": {}, "all_flaws": {}, "all_proofs": {}}
        spare = SimpleNamespace(**findings, request_test=lambda: None)
        preparation = type("P", (), {"spare": spare})()
        known = {"connected": False, "watchdog": None, "fences": fences, "preparation": preparation}
        known |= {"held": {}, "troubles": type("T", (), {"by_group": lambda _: {}})()}
        local = type("L", (), known)()
        engine = type(
            "E",
            (),
            {
                "state": SimpleNamespace(config=SimpleNamespace(revision=0)),
                "me": "n1",
                "members": members,
                "local": local,
            },
        )()
        self.rpc = peer_rpc.PeerRpc(engine, lambda peer, m: bool(self.sent.append((peer, m))) or True)
        executor = ExecutorRpc(lambda r: bool(self.asked.append(r)) or True)
        self.reports = ReportCollector(engine, self.rpc, executor, SimpleNamespace(compare=AsyncMock(return_value={})))


async def test_many_questions_are_one_look_and_a_flood_is_bounded(steady_clock) -> None:
    desk = Desk()
    for nonce in range(PEER_REQUESTS_MAX * 3):
        desk.rpc.receive("n2", ReportRequest(nonce=nonce))
    await asyncio.sleep(0.01)
    assert len(desk.asked) == 1, "every question became work for root"
    desk.reports.on_notice(a.FactsGathered(facts=MachineFacts()))
    await asyncio.sleep(0.01)
    answers = [m for _, m in desk.sent if isinstance(m, ReportAnswer)]
    assert len(answers) == PEER_REQUESTS_MAX
    desk.rpc.receive("n2", ReportRequest(nonce=99))
    await asyncio.sleep(0.01)
    assert len(desk.asked) == 2, "who has been answered may ask again"
    desk.rpc.close()
    desk.reports.close()


async def test_what_nobody_asked_for_changes_nothing() -> None:
    desk = Desk()
    desk.rpc.receive("n2", Pong(nonce=5, at_us=1))
    desk.rpc.receive("n2", ReportAnswer(nonce=5, report=NodeReport(at_ms=0)))
    desk.reports.on_notice(a.FactsGathered(facts=None))
    desk.reports.on_notice(a.Refused(id=7, why="something else"))
    assert not desk.sent and not desk.asked
    before_us = time.time_ns() // 1000
    desk.rpc.receive("n2", Ping(nonce=5))
    (peer, pong) = desk.sent[0]
    assert peer == "n2" and isinstance(pong, Pong) and before_us <= pong.at_us <= time.time_ns() // 1000


@pytest.mark.slow
async def test_who_is_about_to_order_something_hears_of_a_fault_that_has_just_come_up(world: World) -> None:
    await world.until_whole()
    await world.until(lambda: world.daemons["n3"].engine.facts().node("n2").spare == {"mail": ""})
    world.executors["n2"].unfit = lambda group: (SpareFault(resource="smtp", detail="bad value: ipv8"),)
    teach(world, "n2", tells("n2"))
    report = await world.daemons["n3"].reports.node_report("n2")
    assert isinstance(report, NodeReport) and report.spare == {"mail": "smtp: bad value: ipv8"}
    client = ControlClient(world.root / "n3" / "control.sock")
    found = await asyncio.to_thread(client.preflight, "switchover", "mail")
    assert found.target == "n2"
    assert because("check.test_failed", group="mail", target="n2", detail="smtp: bad value: ipv8") in found.causes()
    await world.until(lambda: bool(world.daemons["n3"].engine.facts().node("n2").spare.get("mail")))
    candidates = {c.node: c for c in (await asyncio.to_thread(client.status)).groups[0].candidates}
    assert candidates["n2"].doubt == "smtp: bad value: ipv8" and not candidates["n2"].can_take_over


@pytest.mark.slow
async def test_before_a_move_only_a_passed_test_replaces_the_inspection(world: World, monkeypatch) -> None:
    monkeypatch.setattr(reports_module, "PROMPT_TEST_S", 60)
    await world.until_whole()
    await world.until(lambda: world.daemons["n3"].engine.facts().node("n2").spare == {"mail": ""})
    teach(world, "n2", tells("n2"))
    reports = world.daemons["n3"].reports
    limited, whole = await asyncio.gather(reports.node_report("n2", "mail"), reports.node_report("n2"))
    assert limited.spare == {"mail": ""}
    assert not limited.machine.hostname
    assert whole.machine.hostname == "host-n2"
    for late in (True, False):
        world.executors["n2"].unfit = lambda _, late=late: (SpareFault(resource="smtp", detail="broken", late=late),)
        assert (await reports.node_report("n2", "mail")).machine.hostname == "host-n2"


@pytest.mark.parametrize(
    ("agent", "beneath", "is_known"),
    [
        ("hamail:filesystem", "", True),
        ("hamail:filesystem", "hamail:drbd", True),
        ("hamail:filesystem", "heartbeat:LVM-activate", False),
        ("heartbeat:Filesystem", "", False),
    ],
)
def test_a_passed_test_vouches_only_for_the_devices_that_it_reads(agent, beneath, is_known) -> None:
    lower = [ResourceSpec(name="lower", agent=beneath)] if beneath else []
    parameters = {"device": "/dev/mail", "directory": "/srv/mail", "fstype": "ext4"}
    disk = ResourceSpec(name="disk", agent=agent, parameters=parameters, after=tuple(one.name for one in lower))
    found = reports_module._storage_after_passed_test(GroupSpec(name="mail", nodes=("n1",), resources=(*lower, disk)))
    present = StorageFacts(directory="/srv/mail", device="/dev/mail", present=True)
    assert found == ({"mail/disk": present} if is_known else None)
