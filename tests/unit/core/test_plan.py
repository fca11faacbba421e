"""`plan` foretells what the simulated cluster then does: target, evidence, result, and whether service continues."""

import cProfile

import msgspec
import pytest
from msgspec.structs import replace

from hamail.core.decide import failover_check, placement
from hamail.core.decide.cluster_facts import Facts
from hamail.core.decide.failover_blockers import RISKY_FAILOVER_DELAY_MS
from hamail.core.forecast import hypotheses, plan
from hamail.core.model import log_commands as c
from hamail.core.model.base import Evidence
from hamail.core.model.plan import ServiceImpact, Situation
from hamail.core.model.reason import reason, reason_code
from hamail.core.model.resource_reports import CAUSE_ADDRESS_CONFLICT, Trouble
from hamail.core.model.state import Trigger
from hamail.core.node.spare_readiness import TEST_INTERVAL_MS
from hamail.core.wording import render_reason
from hamail.monitoring.status_summary import Level, headline
from simulator.checked_world import CheckedWorld
from simulator.checkers.forecast import backend
from simulator.infrastructure.fence_device import DeviceMode
from simulator.scenario.script import Script
from simulator.spec import cluster
from tests import ROOT
from tests.many_groups import multiplied
from tests.unit.core.forecasts import (
    CHECKED_MS,
    FENCING,
    HEALTHY_MS,
    LEASE,
    TWO,
    WATCHDOG,
    foretold,
    running,
    situation,
)
from tests.unit.reasons import because

STORIES_AT = ROOT / "tests" / "scenario"
SETTLED_MS = 25_000


STRIKES = {
    "node-down": lambda world, n: world.power_off(n),
    "node-cut-off": lambda world, n: world.isolate(n),
    "link-down": lambda world, link: world.network.cut(*link.split("-")),
    "fence-fails": lambda world, device: setattr(world.devices[device], "mode", DeviceMode.FAILS),
}


def strike(world: CheckedWorld, text: str) -> None:
    """Make the supposition true."""
    kind, _, value = text.partition("=")
    if kind in STRIKES:
        STRIKES[kind](world, value)
    elif kind == "resource-failed":
        group, resource = value.partition("@")[0].split("/")
        for name in ("n1", "n2"):
            if value.endswith("@*") or name == (value.partition("@")[2] or "n1"):
                world.machines[name].start_fails.add(resource)
        if world.machines["n1"].start_fails:
            world.machines["n1"].executor.crash_resource(group, resource)
    elif kind == "stop-fails":
        world.machines["n1"].stop_fails = True
    else:
        epoch = world.state.group("mail").epoch
        order = (
            c.SetStandby(at_ms=world.wall_ms, node=value, standby=True, request="order-1")
            if kind == "standby"
            else c.RequestSwitchover(at_ms=world.wall_ms, group="mail", target=value[-2:], expected_epoch=epoch)
        )
        world.order(order)


STORIES = [
    (spec, *supposed)
    for spec in (FENCING, LEASE, WATCHDOG)
    for supposed in (
        ["node-down=n1"], ["node-down=n2"], ["node-down=n3"], ["node-cut-off=n1"], ["node-cut-off=n2"],
        ["link-down=n1-n2"], ["link-down=n1-n3"], ["node-down=n2", "node-down=n3"], ["standby=n1"],
        ["switchover=mail@n2"], ["resource-failed=mail/postfix"], ["resource-failed=mail/postfix@*"],
        ["resource-failed=mail/postfix@n2", "switchover=mail@n2"], ["stop-fails=mail", "switchover=mail@n2"],
    )
] + [
    (FENCING, "fence-fails=pdu", "node-down=n1"),
    (TWO, "fence-fails=pdu", "node-down=n1"),
    (TWO, "fence-fails=pdu", "fence-fails=ipmi", "node-cut-off=n1"),
    (FENCING, "node-down=n1", "node-down=n3"),
    (FENCING, "node-down=n3", "node-down=n1"),
    (FENCING, "link-down=n1-n2", "resource-failed=mail/postfix"),
]  # fmt: skip


@pytest.mark.parametrize(
    ("spec", "supposed"),
    [(s[0], s[1:]) for s in STORIES],
    ids=[f"{s[0].groups['mail'].requires}-{len(s[0].fencing)}-{'+'.join(s[1:])}" for s in STORIES],
)
def test_what_is_foretold_then_happens(spec, supposed):
    world = running(spec)
    seen = situation(world)
    told = foretold(seen, *supposed).groups[0]
    before = len(world.state.moves)
    for text in supposed:
        strike(world, text)
        world.run_ms(SETTLED_MS)
    moves = [m for m in world.state.moves[before:] if m.trigger is not Trigger.TRIED_AGAIN]  # for ever
    assert world.active_on("mail") == told.after, world.recent()
    assert world.state.group("mail").phase == told.phase
    assert (moves[-1].trigger if moves else "") == told.trigger
    if moves and told.after:
        assert (moves[-1].target, moves[-1].evidence, moves[-1].result) == (told.after, told.evidence, told.result)


def test_nothing_supposed_nothing_happens():
    told = foretold(situation(running()))
    assert told.continues and not told.steps
    assert told.groups[0].service is ServiceImpact.UNINTERRUPTED


def test_plan_changes_nothing_and_says_the_same_twice():
    seen = situation(running())
    before = msgspec.json.encode(seen)
    assert foretold(seen, "node-down=n1") == foretold(seen, "node-down=n1")
    assert msgspec.json.encode(seen) == before


def test_a_saved_situation_gives_the_same_plan():
    seen = situation(running())
    again = msgspec.json.decode(msgspec.json.encode(seen), type=Situation)
    assert foretold(again, "node-down=n1") == foretold(seen, "node-down=n1")


def test_it_goes_on_from_the_middle_of_a_failover():
    world = running()
    world.power_off("n1")
    assert world.run_until(lambda: world.state.group("mail").phase == "fencing", 5000)
    told = foretold(situation(world)).groups[0]
    assert (told.after, told.evidence, told.service) == ("n2", Evidence.FENCED, ServiceImpact.INTERRUPTED)


def test_every_step_says_why():
    told = foretold(situation(running()), "node-down=n1")
    order = next(s.event for s in told.steps if s.event.kind == "fence")
    assert order.decision.rule == "order_fence"
    assert order.decision.facts_causes["pdu by n2"] == because("fact.fence_ready")
    assert order.decision.rejected_causes[render_reason(reason("option.wait"))] == because("proof.needs_fence")
    grant = next(s.event for s in told.steps if s.event.cause == because("group.granted", node="n2"))
    assert grant.decision.rule == "idle + granted -> starting"
    assert grant.decision.rejected_causes["n1"] == because("veto.not_joined")


def test_one_failure_away():
    risks = {r.supposed: r for r in plan.assess_risks(situation(running()))}
    assert all(r.continues for r in risks.values())
    assert risks["fence-fails=pdu",].causes == because("plan.device_needed", owner="n1")
    world = running()
    world.power_off("n2")
    world.run_ms(3000)
    risks = {r.supposed: r for r in plan.assess_risks(situation(world))}
    assert not risks["node-down=n1",].continues and not risks["node-down=n3",].continues
    assert ("node-down=n2",) not in risks
    assert not next(iter(risks.values())).continues, "the worst first"


@pytest.mark.slow
def test_a_link_between_two_others_that_is_down_now_is_down_in_the_plan():
    world = running()
    world.network.cut("n1", "n2")
    world.run_ms(3000)
    seen = situation(world)
    assert not foretold(seen).steps, "n3 hears both: nothing moves"
    told = foretold(seen, "node-down=n3").groups[0]
    assert told.service is ServiceImpact.DOWN, "neither of the others hears a majority then"
    worst = plan.assess_risks(seen)[0]
    assert (worst.supposed, worst.continues) == (("node-down=n3",), False)
    strike(world, "node-down=n3")
    world.run_ms(SETTLED_MS)
    assert world.active_on("mail") is None


def test_a_link_that_is_silent_in_one_direction_is_down_in_the_plan_of_both_its_ends():
    world = running()
    world.network.block("n3", "n2")
    world.run_ms(3000)
    for me in ("n1", "n2", "n3"):
        assert foretold(situation(world, me), "node-down=n1").groups[0].service is ServiceImpact.DOWN, me
    world.network.heal()
    world.run_ms(3000)
    for me in ("n1", "n2", "n3"):
        assert foretold(situation(world, me), "node-down=n1").groups[0].after == "n2", me


def risk(world: CheckedWorld, text: str):
    return next(r for r in plan.assess_risks(situation(world)) if r.supposed[0] == text)


def test_in_maintenance_of_a_group_nothing_is_said_to_be_restarted():
    world = running()
    world.order(c.SetScopedMaintenance(at_ms=world.wall_ms, group="mail", on=True, actor="anna", request="r-1"))
    causes = risk(world, "resource-failed=mail/postfix").causes
    assert causes != because("plan.restarting") and causes == because("remedy.end_group_maintenance", group="mail")
    assert causes == because("list.item", "plan.not_serving", name="n1") and causes == because("plan.down", phase="")
    told = foretold(situation(world), "resource-failed=mail/postfix")
    assert not told.steps and not told.continues and told.groups[0].phase == "active"
    assert told.groups[0].node_causes["n2"] == because("plan.able_after_maintenance")


def test_nobody_takes_over_during_maintenance_however_short_it_is():
    world = running()
    until_ms = world.wall_ms + 8000
    world.order(c.SetMaintenance(at_ms=world.wall_ms, on=True, until_ms=until_ms, actor="anna", request="r-1"))
    found = risk(world, "node-down=n1")
    assert not found.continues and found.outage_ms is None
    assert found.causes == because("plan.cluster_maintenance")


def test_a_plan_goes_on_when_maintenance_ends():
    world = running()
    seen = situation(world)
    ends = replace(seen.state.maintenance, on=True, since=5, until_ms=seen.at_ms + 60_000)
    seen = replace(seen, state=replace(seen.state, maintenance=ends))
    told = foretold(seen, "node-down=n1")
    assert told.groups[0].after == "n2" and told.steps[1].at_ms == 60_000
    ends = replace(ends, until_ms=seen.at_ms + 5 * 3_600_000)
    told = foretold(replace(seen, state=replace(seen.state, maintenance=ends)), "node-down=n1")
    assert told.groups[0].service is ServiceImpact.DOWN and told.at_rest


@pytest.mark.slow
def test_a_node_that_has_just_failed_the_group_is_no_standby():
    world = running()
    world.machines["n2"].start_fails.add("postfix")
    strike(world, "switchover=mail@n2")
    world.run_ms(10_000)
    assert world.state.moves[-1].result == "rolled back"
    found = risk(world, "node-down=n1")
    assert not found.continues
    assert found.supposed == ("node-down=n1", "resource-failed=mail/postfix@n2")
    assert found.causes == because("plan.fails_again", group="mail", resource="postfix", node="n2")
    assert risk(world, "node-down=n3").continues and risk(world, "node-down=n2").continues
    world.machines["n2"].start_fails.clear()
    for target in ("n2", "n1"):
        strike(world, f"switchover=mail@{target}")
        world.run_ms(10_000)
    assert world.active_on("mail") == "n1"
    assert risk(world, "node-down=n1").continues, "it has run there since"


@pytest.mark.slow
def test_a_node_that_failed_its_test_is_no_standby_but_is_tried():
    world = running()
    world.machines["n2"].spare_faults["postfix"] = "bad value: ipv8"
    world.run_ms(TEST_INTERVAL_MS)
    told = foretold(situation(world), "node-down=n1").groups[0]
    assert told.service is ServiceImpact.DOWN and told.node_causes["n2"] == because(
        "plan.test_failed", why="postfix: bad value: ipv8"
    )
    found = risk(world, "node-down=n1")
    assert not found.continues and "bad value: ipv8" in found.why
    strike(world, "node-down=n1")  # the test is wrong
    assert world.run_until(lambda: world.active_on("mail") == "n2", RISKY_FAILOVER_DELAY_MS + HEALTHY_MS)


def test_a_change_of_the_configuration_is_no_outage():
    """Its owner verifies that nothing is left of a group that has changed only once it has let go of it."""
    world = running()
    spec = world.state.spec
    mail = spec.groups["mail"]
    changed = replace(mail.resources[1], parameters={"unit": "other"})
    groups = {**spec.groups, "mail": replace(mail, resources=(mail.resources[0], changed, *mail.resources[2:]))}
    order = c.ApplyConfig(at_ms=0, spec=replace(spec, groups=groups), source="new", expected_revision=1, actor="root")
    world.order(replace(order, at_ms=world.wall_ms))
    assert world.run_until(lambda: world.state.config.revision == 2, HEALTHY_MS)
    engine = world.machines["n3"].daemon.engine
    found = {x.node: x for x in placement.candidates(engine.state, engine.facts(), "mail")}
    assert found["n2"].can_take_over and found["n2"].soon and not found["n2"].eligible, (
        "it looks for leftovers just now"
    )
    world.run_ms(CHECKED_MS)
    text = f"resource-failed=mail/{changed.name}"
    assert risk(world, text).continues and foretold(situation(world), text).groups[0].after == "n2"
    strike(world, text)
    assert world.run_until(lambda: world.active_on("mail") == "n2", SETTLED_MS)


@pytest.mark.parametrize(
    ("text", "data"),
    [
        ("nonsense", ("'nonsense'",)),
        ("node-down", ("node-down=NODE",)),
        ("node-down=n9", ("'n9'", "n1, n2, n3")),
        ("standby=n3", ("'n3'",)),
        ("link-down=n1", ("link-down=NODE-NODE",)),
        ("link-down=n1-n1", ("link-down=NODE-NODE",)),
        ("resource-failed=mail", ("mail", "''")),
        ("resource-failed=list/x", ("'list'",)),
        ("resource-failed=mail/postfix@n3", ("'n3'",)),
        ("fence-fails=ups", ("'ups'", "pdu")),
        ("switchover=mail", ("switchover=GROUP@NODE",)),
        ("stop-fails=mail/store", ("stop-fails=GROUP",)),
    ],
)
def test_what_cannot_be_supposed_is_said(text, data, expect_message):
    with pytest.raises(ValueError) as raised:
        hypotheses.parse(text, cluster())
    expect_message(raised.value, *data)


@pytest.mark.parametrize("text", [t for s in STORIES for t in s[1:]])
def test_suppositions_are_written_as_they_are_read(text):
    h = hypotheses.parse(text, cluster(levels=2))
    assert str(h) == text
    assert hypotheses.describe(h)


@pytest.mark.slow
@pytest.mark.parametrize("story", ["power_cut", "stop_fails", "both_lost", "target_fails", "lease_only"])
def test_at_any_moment_of_a_story_plans_come_to_rest(story):
    script = Script()
    for line in (STORIES_AT / f"{story}.txt").read_text().splitlines():
        if not line.strip() or line.startswith(("  | ", "#")):
            continue
        script.perform(line.strip())
        if script.built_world is None:
            continue
        for name, machine in script.world.machines.items():
            if machine.daemon is not None and machine.daemon.engine.state.config.revision:
                seen = situation(script.world, name)
                assert plan.make_plan(seen).at_rest, line
                assert plan.assess_risks(seen)


def test_whether_only_a_person_could_prove_that_the_owner_is_out():
    world = running()
    seen = situation(world)

    def unprovable(**fence_ready: str) -> str:
        heard = {n: replace(h, fence_ready=fence_ready) for n, h in seen.heard.items()}
        facts = Facts(now_ns=0, at_ms=seen.at_ms, me="n3", nodes=heard, settled=True)
        return failover_check.why_off_is_unprovable(seen.state, facts, "mail", "n1")

    assert unprovable(pdu="") is None and unprovable() is None, "also when nobody has asked it yet"
    assert unprovable(pdu="login denied") == because("list.item", name="pdu", why="login denied")


def calls(function, *arguments) -> int:
    profile = cProfile.Profile(builtins=False)
    profile.runcall(function, *arguments)
    return sum(entry.callcount for entry in profile.getstats())


@pytest.mark.slow
@pytest.mark.parametrize("supposed", ["node-down=n1", "standby=n1", "node-cut-off=n1 fence-fails=pdu"])
def test_the_work_of_a_plan_grows_linearly_with_the_groups(supposed):
    seen = situation(running())
    few, many = (calls(foretold, multiplied(seen, count), *supposed.split()) for count in (8, 64))
    assert many < 9 * few


@pytest.mark.slow
def test_the_work_of_the_risks_grows_linearly_with_the_groups():
    seen = situation(running())
    two, twelve = (
        calls(plan.assess_risks, multiplied(seen, count)) for count in (2, 12)
    )  # all their resources are tried
    assert twelve < 6.5 * two


def test_a_failure_is_tried_in_every_group_however_many_there_are():
    seen = multiplied(situation(running()), 64)
    assert {h.group for h in plan.single_failures(seen)} >= set(seen.state.spec.groups)


def test_groups_that_move_together_fare_as_each_would_alone():
    seen = situation(running())
    alone = foretold(multiplied(seen, 1), "node-down=n1").groups[0].outage_ms
    together = foretold(multiplied(seen, 5), "node-down=n1").groups
    assert [(f.after, f.outage_ms) for f in together] == [("n2", alone + slower_ms) for slower_ms in range(5)]


@pytest.mark.slow
@pytest.mark.parametrize("since_the_cut_ms", [0, 1150, 10_000])
def test_the_risk_of_a_resource_agrees_with_the_plan_for_all_groups(since_the_cut_ms):
    world = running(cluster(groups=("mail", "lists")))
    world.power_off("n1")
    world.run_ms(since_the_cut_ms)
    seen = situation(world)
    risks = [r for r in plan.assess_risks(seen) if r.supposed[0].startswith("resource-failed")]
    assert risks
    for risk in risks:
        outages = [f.outage_ms for f in foretold(seen, *risk.supposed).groups]
        assert (risk.continues, risk.outage_ms) == ((False, None) if None in outages else (True, max(outages)))


def test_a_management_board_proves_nothing_once_the_mains_are_lost():
    spec = cluster()
    world = running(replace(spec, fencing={"pdu": replace(spec.fencing["pdu"], agent="fence_ipmilan")}))
    seen, (view,) = situation(world), backend(world, "n2").status().groups
    assert (view.successors, view.no_failover, view.needs_mains) == (("n2",), "", True)
    assert foretold(seen, "node-cut-off=n1").groups[0].after == "n2"
    told = foretold(seen, "node-down=n1")
    assert not told.continues
    assert any(step.event.cause == because("proof.board_without_power") for step in told.steps)


def test_status_promises_no_failover_if_an_earlier_off_would_prove_nothing():
    spec = cluster()
    world = running(replace(spec, fencing={"pdu": replace(spec.fencing["pdu"], agent="fence_virsh")}))
    status = backend(world, "n2").status()
    assert status.groups[0].no_failover_cause == because("takeover.unprovable", "proof.may_be_suspended")
    assert headline(status.groups[0], status).level is Level.WARNING
    assert not foretold(situation(world), "node-down=n1").continues


@pytest.mark.parametrize("cause", [failover_check.CAUSE_STORAGE_CLAIM, CAUSE_ADDRESS_CONFLICT])
def test_no_failover_is_promised_while_the_group_could_start_nowhere(cause):
    seen = situation(running())
    troubles = {"mail": {"store": Trouble(cause=cause, text="it is taken")}}
    seen = replace(seen, heard={**seen.heard, "n1": replace(seen.heard["n1"], troubles=troubles)})
    facts = Facts(now_ns=0, at_ms=seen.at_ms, me="n3", nodes=seen.heard, settled=True)
    assert failover_check.failover_obstacle(seen.state, facts, "mail", "n1") == because("check.foreign_claim")
    assert not foretold(seen, "node-down=n1").continues


def mirrored(story: str) -> CheckedWorld:
    script = Script()
    script.run(f"cluster copies=disk\nstart\nrun until mail active on n1\nwait 6s\n{story}")
    return script.world


@pytest.mark.slow
def test_after_a_failed_promotion_the_spare_is_not_promised_until_somebody_has_looked():
    """No test can try a promotion, so only a person or a successful move can show that it works again."""
    world = mirrored("promotion of data of mail fails at once on n2\nswitchover mail to n2\nwait 5s")
    for later_ms in (0, 2 * 3_600_000, 30 * 86_400_000):
        world.machines["n3"].wall_jump(later_ms)
        world.run_ms(100)
        status = backend(world, "n3").status()
        (group,) = status.groups
        assert (group.spares, group.reliable_spares) == (("n2",), ()), "it would still be tried"
        assert headline(group, status).level is not Level.GOOD
        assert risk(world, "node-down=n1").causes == because("plan.fails_again", resource="data", node="n2")
        steps = foretold(situation(world), "node-down=n1").steps
        assert "plan.assumed_fixed" in [reason_code(step.event.cause) for step in steps]
    world.order(c.ClearFailures(at_ms=world.wall_ms, group="mail"))
    world.run_ms(100)
    assert backend(world, "n3").status().groups[0].reliable_spares == ("n2",)


DISKLESS = "ban mail n2 for 60s\ndisk under data of mail fails on n1\nwait 3s"


@pytest.mark.slow
@pytest.mark.parametrize("supposed", ["node-down=n2", "node-cut-off=n2", "link-down=n1-n2", "node-down=n3"])
def test_a_primary_without_its_disk_depends_on_the_other_node(supposed):
    world = mirrored(DISKLESS)
    continues = risk(world, supposed).continues
    strike(world, supposed)
    world.run_ms(5000)
    store = world.stores["mail", "data"]
    acknowledged = store.count
    world.run_ms(1000)
    assert continues == (store.count > acknowledged) == (supposed == "node-down=n3")
    status = backend(world, "n1").status()
    assert headline(status.groups[0], status).level is Level.CRITICAL


def test_a_primary_without_its_disk_moves_when_the_spare_is_able():
    assert foretold(situation(mirrored(DISKLESS))).groups[0].after == "n2"
