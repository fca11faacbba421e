"""Failover, restart in place, scheduled moves and cancelling by the core alone: what is accepted, told, left behind."""

import msgspec
import pytest
from msgspec.structs import replace

from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.base import Evidence
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.model.reason import Reason
from hamail.core.model.state import ClusterState, FailureRecord, GroupState, Move, Phase, Trigger
from hamail.core.orders import scheduled_moves
from hamail.core.state import transaction
from hamail.core.state.apply import apply
from hamail.core.state.transaction import Transaction
from hamail.core.wording import render_reason
from simulator.spec import cluster
from tests.unit.core.bench import up
from tests.unit.core.facts import T
from tests.unit.core.facts import facts_with_fencing as facts
from tests.unit.core.orders_kit import EPOCH, MOVE, SICK, failover, restart
from tests.unit.core.states import active, began, grant, run
from tests.unit.reasons import because


def refusal(state, command, index=20):
    after, told = apply(state, index, command)
    assert not told.accepted
    assert after.group("mail") == state.group("mail") and after.scheduled == state.scheduled
    return told.reasons[0]


# --- failover ---------------------------------------------------------------------------------------------------------


def test_failover_weakens_no_proof():
    state = run(active(), failover(), start=20)
    g = state.group("mail")
    assert (g.phase, g.owner, g.target, g.trigger) == (Phase.FENCING, "n1", "n2", Trigger.FAILOVER)
    for evidence in Evidence:
        code = "refused.expiry_no_proof" if evidence is Evidence.EXPIRED else "refused.still_held"
        assert refusal(state, grant("n2", EPOCH, evidence, ("n2", "n3")), 21) == because(code, owner="n1")
    assert refusal(state, c.OwnerBack(at_ms=0, group="mail", node="n1", epoch=EPOCH), 21) == because(
        "refused.owner_not_trusted"
    )


def test_failover_without_a_fence_device_waits_or_is_refused():
    lease = active(cluster(levels=0, requires=RequiredProof.LEASE))
    assert run(lease, failover(), start=20).group("mail").phase is Phase.WAITING
    assert refusal(active(cluster(levels=0)), failover()) == because("refused.unprovable", owner="n1")


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        (failover("n1"), because("refused.already_owner")),
        (failover("n3"), because("refused.not_listed")),
        (failover("n9"), because("refused.unknown_node", node="n9")),
        (failover(epoch=9), because("refused.moved_meanwhile")),
        (
            c.RequestFailover(at_ms=0, group="news", target="n2", expected_epoch=0),
            because("refused.unknown_group", group="news"),
        ),
    ],
)
def test_failover_is_refused(command, expected):
    assert refusal(active(), command) == expected


def test_failover_of_what_nobody_holds_is_refused():
    assert refusal(began(), failover(epoch=0)) == because("refused.no_owner", group="mail")
    assert refusal(run(active(), c.SetMaintenance(at_ms=0, on=True), start=20), failover(), 21) == because(
        "hands_off.cluster"
    )
    assert refusal(run(active(), c.SetStandby(at_ms=0, node="n2", standby=True), start=20), failover(), 21) == because(
        "refused.standby"
    )


def test_failover_tries_a_failed_fence_again_at_once():
    lost = c.OwnerLost(at_ms=0, group="mail", node="n1", epoch=EPOCH, silent_ms=1000, voters=("n2", "n3"))
    order = c.OrderFence(at_ms=0, target="n1", device="pdu", by="n2")
    state = run(active(), lost, order, c.FenceDone(at_ms=0, target="n1", order=21, ok=False, detail="x"), start=20)
    assert state.node("n1").fence_attempts == 1
    assert run(state, failover(), start=30).node("n1").fence_attempts == 0
    assert state.moves[-1].trigger is Trigger.NODE_LOST
    assert run(state, failover(), start=30).moves[-2].detail == because("move.overtaken")


# --- restart ----------------------------------------------------------------------------------------------------------


def test_a_restart_is_open_until_its_owner_has_told_and_one_at_a_time():
    state = run(active(), restart(), start=20)
    assert state.group("mail").restart.id == 20
    assert refusal(state, restart("dovecot"), 21) == because("refused.already_restarting", order=20)
    ended = c.RestartEnded(at_ms=0, group="mail", node="n1", order=20, ok=True)
    assert refusal(state, replace(ended, order=19), 21) == because("refused.restart_not_open")
    assert refusal(state, replace(ended, node="n2"), 21) == because("refused.restart_not_open")
    state = run(state, ended, start=22)
    assert state.group("mail").restart is None
    assert state.events[-1].sentence == because("event.restart_done", node="n1", resource="postfix", group="mail")
    state = run(state, restart(), replace(ended, order=23, ok=False, detail="it exited with 1"), start=23)
    assert state.events[-1].kind == "restart failed"


def test_an_order_that_nobody_answers_does_not_stay_for_ever():
    state = run(active(), restart(), start=20)
    assert run(state, restart("dovecot", at_ms=16 * 60_000), start=21).group("mail").restart.id == 21


def test_a_restart_is_void_when_the_group_leaves():
    state = run(
        active(), restart(), c.RequestSwitchover(at_ms=0, group="mail", target="n2", expected_epoch=EPOCH), start=20
    )
    assert state.group("mail").restart is None
    assert any(e.kind == "restart void" for e in state.events)


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        (restart("nosuch"), because("refused.unknown_resource", resource="nosuch")),
        (restart(epoch=9), because("refused.moved_meanwhile")),
        (
            c.RequestRestart(at_ms=0, group="news", resource="", expected_epoch=0),
            because("refused.unknown_group", group="news"),
        ),
    ],
)
def test_restart_is_refused(command, expected):
    assert refusal(active(), command) == expected


def ordered(b, resource="postfix"):
    command = c.RequestRestart(at_ms=0, group="mail", resource=resource, expected_epoch=b.epoch)
    assert b.commit(command).accepted
    b.order = b.index
    return b


def asked(b):
    found = [r.resource for r in b.take(a.RestartResource)]
    b.forget()
    return found


def restarted(b, resource, ok=True, detail=""):
    b.notice(a.ResourceRestarted(group="mail", epoch=b.epoch, resource=resource, ok=ok, detail=detail))


def test_the_owner_restarts_and_tells():
    b = ordered(up())
    assert asked(b) == ["postfix"]
    b.tick()
    assert asked(b) == []
    restarted(b, "postfix")
    (told,) = b.take(c.RestartEnded)
    assert told.ok and told.order == b.order and not b.take(c.RestartedInPlace)
    assert b.commit(told).accepted
    b.forget()
    b.tick()
    assert not b.take(c.RestartEnded)


def test_every_resource_once_also_when_a_storage_has_taken_the_rest_along():
    b = ordered(up(), "")
    assert asked(b) == ["store"]
    for name in ("postfix", "dovecot", "address"):
        b.notice(a.ResourceUp(group="mail", epoch=b.epoch, resource=name, agent="x", at_ms=0, took_ms=1))
    restarted(b, "store")
    (told,) = b.take(c.RestartEnded)
    assert told.ok and asked(b) == []


def test_every_resource_one_after_the_other():
    b = ordered(up(), "")
    for name in ("store", "postfix", "dovecot", "address"):
        assert asked(b) == [name]
        restarted(b, name)
    assert b.take(c.RestartEnded)[0].ok


def test_maintenance_that_begins_meanwhile_leaves_the_rest_alone():
    b = ordered(up(), "")
    assert asked(b) == ["store"]
    on = c.SetScopedMaintenance(at_ms=0, on=True, group="mail", reason="hands off")
    assert b.commit(on).accepted
    restarted(b, "store")
    (told,) = b.take(c.RestartEnded)
    assert asked(b) == [] and not told.ok and told.detail == because("hands_off.group", group="mail")


def test_what_cannot_start_again_is_told_and_is_then_a_failure():
    b = ordered(up())
    b.forget()
    restarted(b, "postfix", ok=False, detail="it exited with code 1")
    (told,) = b.take(c.RestartEnded)
    assert not told.ok and told.detail == "it exited with code 1"
    b.tick()
    assert asked(b) == ["postfix"], "nobody else could take the group, so it is repaired here"


def test_a_refused_restart_leaves_things_as_they_were():
    b = ordered(up())
    (request,) = b.take(a.RestartResource)
    b.forget()
    b.notice(a.Refused(id=request.id, why="maintenance is on"))
    (told,) = b.take(c.RestartEnded)
    assert not told.ok and told.detail == "maintenance is on"
    b.tick()
    assert asked(b) == [] and not b.take(c.GroupFailed)


def test_a_failure_that_was_known_is_not_lost_by_a_refusal():
    b = up()
    b.e.local.repairs._broken["mail", "postfix"] = a.ResourceFailed(
        group="mail", epoch=b.epoch, resource="postfix", detail="it ended by signal 9"
    )
    b.e.local.repairs._restarts["mail", "postfix"] = [b.now * 10**6] * 9  # it is in its pause
    ordered(b)
    (request,) = b.take(a.RestartResource)
    b.notice(a.Refused(id=request.id, why="busy"))
    assert ("mail", "postfix") in b.e.local.repairs._broken


def test_orders_of_an_earlier_life_are_not_carried_out_again():
    b = ordered(up())
    b.e.local.restarts._running.clear()
    b.e.local.restarts._caught_up_index = None  # as in a hamaild that has just started
    b.forget()
    b.tick()
    (told,) = b.take(c.RestartEnded)
    assert not told.ok and told.detail == because("duty.restart_forgotten") and asked(b) == []


def test_an_executor_that_was_away_has_forgotten():
    b = ordered(up())
    b.forget()
    held = a.GroupStatus(epoch=b.epoch, state="up", resources={"postfix": "up"})
    b.welcome(groups={"mail": held})
    assert b.take(c.RestartEnded)[0].detail == because("duty.restart_disconnected")


def test_what_is_being_repaired_is_not_restarted_beside_that():
    b = up()
    b.notice(a.ResourceFailed(group="mail", epoch=b.epoch, resource="postfix", detail="x"))
    assert asked(b) == ["postfix"]
    ordered(b)
    assert b.take(c.RestartEnded)[0].detail == because("duty.restart_under_way") and asked(b) == []


# --- for later --------------------------------------------------------------------------------------------------------


def later(due_ms=60_000, target="n2", **more):
    return c.ScheduleSwitchover(at_ms=0, group="mail", target=target, due_ms=due_ms, actor="anna", **more)


def test_due_when_the_coordinators_clock_says_so():
    state = run(active(), later(), start=20)
    assert scheduled_moves.due_scheduled_moves(state, facts(at_ms=59_999), T) == ()
    (go,) = scheduled_moves.due_scheduled_moves(state, facts(at_ms=60_000), T)
    assert (go.order, go.target, render_reason(go.refusal)) == (20, "n2", "")
    assert refusal(state, replace(go, at_ms=59_999), 21) == because("refused.not_due")
    state = run(state, go, start=21)
    g = state.group("mail")
    assert state.scheduled == () and (g.phase, g.target, g.actor) == (Phase.STOPPING, "n2", "anna")
    assert refusal(state, go, 22) == because("refused.not_scheduled")


def test_a_coordinator_that_has_just_begun_to_listen_waits_but_not_beyond_the_window():
    state = run(active(), later(), start=20)
    assert scheduled_moves.due_scheduled_moves(state, facts(at_ms=61_000, settled=False), T) == ()
    (gone,) = scheduled_moves.due_scheduled_moves(
        state, facts(at_ms=60_001 + scheduled_moves.LATE_LIMIT_MS, settled=False), T
    )
    assert gone.refusal == because("schedule.too_late", window_ms=900000)
    state = run(state, gone, start=21)
    assert state.scheduled == () and state.group("mail").phase is Phase.ACTIVE
    assert state.events[-1].sentence == because("event.scheduled_not_made", "schedule.too_late")


def test_what_has_changed_meanwhile_is_looked_at_when_it_is_time():
    state = run(active(), later(), start=20)
    (run_,) = scheduled_moves.due_scheduled_moves(state, facts(at_ms=60_000, n2=SICK), T)
    assert run_.refusal == because("veto.not_ready")
    warned = replace(
        state,
        groups={"mail": replace(state.group("mail"), failures=(FailureRecord(at_ms=0, node="n2", resource="store"),))},
    )
    assert scheduled_moves.due_scheduled_moves(warned, facts(at_ms=60_000), T)[0].refusal == because(
        "candidate.recent_failure", node="n2"
    )
    forced = replace(warned, scheduled=(replace(state.scheduled[0], force=True),))
    assert render_reason(scheduled_moves.due_scheduled_moves(forced, facts(at_ms=60_000), T)[0].refusal) == ""
    gone = replace(state, scheduled=(replace(state.scheduled[0], group="news"),))
    assert scheduled_moves.due_scheduled_moves(gone, facts(at_ms=60_000), T)[0].refusal == because(
        "schedule.group_removed", group="news"
    )


def test_the_log_has_the_last_word_about_a_scheduled_move():
    state = run(active(), later(), start=20)
    (go,) = scheduled_moves.due_scheduled_moves(state, facts(at_ms=60_000), T)
    state = run(state, c.SetStandby(at_ms=0, node="n2", standby=True), go, start=21)
    assert state.scheduled == () and state.group("mail").phase is Phase.ACTIVE
    assert state.events[-1].sentence == because("event.scheduled_not_made", "refused.standby")


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        (later(0), because("refused.time_out_of_range")),
        (later(91 * 86_400_000), because("refused.time_out_of_range", days=90)),
        (later(target="n3"), because("refused.may_not_own")),
        (later(target="n9"), because("refused.may_not_own")),
        (
            c.ScheduleSwitchover(at_ms=0, group="news", target=None, due_ms=9),
            because("refused.unknown_group", group="news"),
        ),
        (c.CancelMove(at_ms=0, order=7), because("refused.unknown_order")),
    ],
)
def test_scheduling_is_refused(command, expected):
    assert refusal(active(), command) == expected


def test_not_more_than_a_few_wait():
    state = run(active(), *(later(60_000 + n) for n in range(20)), start=20)
    assert refusal(state, later(), 50) == because("refused.too_many_scheduled", count=20)
    assert len(run(state, c.CancelMove(at_ms=0, order=25), start=50).scheduled) == 19


# --- cancelling, and how a move ended ---------------------------------------------------------------------------------

CANCEL = c.CancelMove(at_ms=0, order=20, actor="anna", reason="wrong night")
RELEASED = c.GroupReleased(at_ms=0, group="mail", node="n1", epoch=EPOCH)


def test_cancel_before_the_stop_has_ended_and_after():
    stopping = run(active(), MOVE, CANCEL, start=20)
    assert stopping.group("mail").target == "n1"
    idle = run(active(), MOVE, RELEASED, CANCEL, start=20)
    assert idle.group("mail").target == "n1"
    starting = run(active(), MOVE, RELEASED, grant("n2", EPOCH, Evidence.RELEASED), CANCEL, start=20)
    g = starting.group("mail")
    assert (g.phase, g.owner, g.target) == (Phase.STOPPING, "n2", "n1")


def test_a_cancelled_move_says_so_and_leaves_nothing_behind():
    back = grant("n1", EPOCH, Evidence.RELEASED)
    state = run(
        active(), MOVE, CANCEL, RELEASED, back, c.GroupStarted(at_ms=0, group="mail", node="n1", epoch=23), start=20
    )
    move, g = state.moves[-1], state.group("mail")
    assert move.result == "cancelled"
    assert move.detail == because("move.turned_back", "move.cancelled_by", node="n1", actor="anna", note="wrong night")
    assert (g.target, g.failed_on, g.move) == (None, (), 0)


def test_what_cannot_be_cancelled():
    assert refusal(run(active(), MOVE, CANCEL, start=20), CANCEL, 30) == because("refused.already_cancelled")
    away = c.SetStandby(at_ms=0, node="n1", standby=True)
    assert refusal(run(active(), away, start=20), CANCEL, 30) == because("refused.standby")
    assert refusal(run(active(), failover(), start=20), CANCEL, 30) == because("refused.takeover_irrevocable")
    assert refusal(run(active(), restart(), start=20), CANCEL, 30) == because("refused.restart_irrevocable")
    lost = c.OwnerLost(at_ms=0, group="mail", node="n1", epoch=EPOCH, silent_ms=1000, voters=("n2", "n3"))
    assert refusal(run(active(), lost, start=20), CANCEL, 30) == because("refused.move_not_ordered")
    back = (MOVE, RELEASED, grant("n1", EPOCH, Evidence.RELEASED))
    assert refusal(run(active(), *back, start=20), CANCEL, 30) == because("refused.already_returning", node="n1")


def test_after_every_way_a_switchover_may_end_nothing_would_steer_later_placement():
    """The state differs from one where nobody ever ordered anything only by its history."""
    fails = c.StartFailed(at_ms=0, group="mail", node="n2", epoch=22, resource="postfix", clean=True, detail="x")
    for ways in (
        (MOVE, RELEASED, grant("n2", EPOCH, Evidence.RELEASED), started("n2", 22)),
        (
            MOVE,
            RELEASED,
            grant("n2", EPOCH, Evidence.RELEASED),
            fails,
            grant("n1", 22, Evidence.RELEASED),
            started("n1", 24),
        ),
        (MOVE, CANCEL, RELEASED, grant("n1", EPOCH, Evidence.RELEASED), started("n1", 23)),
    ):
        state = run(active(), *ways, start=20)
        g, fresh = state.group("mail"), GroupState()
        steering = ("target", "failed_on", "bans", "restart", "move", "stuck", "maintenance", "pardoned")
        assert [getattr(g, name) for name in steering] == [getattr(fresh, name) for name in steering]
        assert state.scheduled == () and not any(n.standby or n.quarantine for n in state.nodes.values())


def started(node, epoch):
    return c.GroupStarted(at_ms=0, group="mail", node=node, epoch=epoch)


def move(**changes):
    base = Move(
        id=1, group="mail", source="n1", target="n2", trigger=Trigger.SWITCHOVER, actor="", reason="",
        started_at_ms=0, asked="n2",
    )  # fmt: skip
    return replace(base, **changes)


FAILED = {"n2": "could not start it (postfix: x)"}  # not wording: input


@pytest.mark.parametrize(
    ("changes", "node", "result", "expected"),
    [
        ({}, "n2", "done", ""),
        (
            {"failures": FAILED},
            "n1",
            "rolled back",
            because("move.rolled_back", "move.failure", group="mail", node="n1", why=FAILED["n2"]),
        ),
        (
            {"failures": FAILED},
            "n4",
            "done",
            because("move.ended_elsewhere", "move.failure", group="mail", node="n4", asked="n2", why=FAILED["n2"]),
        ),
        (
            {"cancelled": "anna cancelled the move."},
            "n1",
            "cancelled",
            because("move.turned_back", node="n1", why="anna cancelled the move."),
        ),
        ({"cancelled": "anna cancelled the move."}, "n2", "done", ""),
        ({"trigger": Trigger.STANDBY, "asked": None}, "n1", "done", because("move.no_other_node", group="mail")),
        (
            {"trigger": Trigger.STANDBY, "asked": None, "failures": FAILED},
            "n1",
            "rolled back",
            because("move.rolled_back", "move.failure", node="n2"),
        ),
        ({"trigger": Trigger.NODE_LOST, "failures": FAILED}, "n1", "done", ""),
    ],
)
def test_how_a_move_ended(changes, node, result, expected):
    found, detail = transaction.move_outcome(move(**changes), "mail", node)
    assert found == result and detail == expected


def test_status_does_not_say_that_a_group_is_where_it_is_since_it_was_ordered_away():
    state = replace(active(), moves=(move(id=7, source="n1", target="n2", failures=FAILED),))
    d = Transaction(state, 9, c.Barrier(at_ms=0, node="n1"))
    d.set_group("mail", move=7, reason="kernel")
    d.close_move("mail", "n1")
    assert d.group("mail").reason == because(
        "move.rolled_back", "move.failure", group="mail", node="n1", why=FAILED["n2"]
    )


@pytest.mark.parametrize("why", ["Why: it ran out.", Reason("move.released_because", {"why": "it ran out"})])
def test_the_reason_of_a_move_stands_by_itself(why):
    state = run(active(), c.GroupReleased(at_ms=0, group="mail", node="n1", epoch=10, reason=why), start=20)
    assert state.group("mail").reason == state.moves[-1].reason
    assert render_reason(state.moves[-1].reason) == "it ran out."


def test_a_state_of_before_can_be_read():
    raw = msgspec.msgpack.decode(msgspec.msgpack.encode(active()))
    del raw["scheduled"]
    for g in raw["groups"].values():
        del g["restart"]
    for m in raw["moves"]:
        for name in ("detail", "asked", "failures", "cancelled"):
            del m[name]
    assert msgspec.convert(raw, ClusterState, strict=False).scheduled == ()
