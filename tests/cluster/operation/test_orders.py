"""What an operator orders about the group, on the live cluster: failover, restart, cancel, and for later."""

import time

import pytest

from hamail.api.client import RequestRefused
from hamail.core.model.api_requests import CancelRequest, SwitchoverRequest
from tests.cluster.reasons import find
from tests.cluster.world import HEALTHY_S, MASTER_PID, PATIENT_DETECTION, World
from tests.lab.cluster import WITNESS
from tests.lab.instruments import other
from tests.lab.pdu import Mode

pytestmark = pytest.mark.xdist_group("short patient files")

DETECTION = PATIENT_DETECTION


def constraints(world: World) -> dict:
    """What could steer later decisions; all of it is empty after an order that is over."""
    group = world.ask("state")["state"]["groups"]["mail"]
    names = ("target", "failed_on", "bans", "restart", "move")
    return {name: group[name] for name in names if group.get(name)} | (
        {"scheduled": True} if world.ask("scheduled")["scheduled"] else {}
    )


def test_failover_is_for_an_owner_that_cannot_give_mail_up(world: World) -> None:
    """A healthy one is left alone. One that is lost is fenced at the operator's word, and not before that is done."""
    active, epoch = world.active, world.epoch()
    standby = other(active)
    refused = world.refusal(standby, "failover mail --yes --force")
    assert find(refused, "check.owner_healthy", owner=active) and find(refused, "advice.switchover", group="mail")
    assert (world.active, world.epoch()) == (active, epoch)
    world.lab.pdu_mode = Mode.FAIL
    world.lab.cut(active)
    world.until_recorded("fence.failed", 20, node=active, devices=["pdu"])
    assert find(world.refusal(WITNESS, "switchover mail --yes"), "advice.failover", group="mail")
    dry = world.ctl_json(WITNESS, "failover mail --dry-run", code=None)
    assert find(dry, "risk.proof_fence", owner=active) and find(dry, "risk.mail_kept")
    assert world.group()["phase"] == "fencing" and not world.holds(standby), "nothing starts without proof"
    # The command comes before the repair. Otherwise hamail's own next attempt might fence the node first.
    world.ctl(WITNESS, "failover mail --yes --force --no-wait --reason 'the switch is being repaired'")
    assert not world.holds(standby), "a command is no proof"
    world.lab.pdu_mode = Mode.OK
    world.until_active(standby, HEALTHY_S)
    move = world.moves()[-1]
    assert (move["trigger"], move["target"], move["evidence"]) == ("failover", standby, "fenced")
    assert constraints(world) == {}


def test_restart_in_place(world: World) -> None:
    active, epoch = world.active, world.epoch()
    before = world.nodes[active].run(f"cat {MASTER_PID}").stdout.strip()
    done = world.ctl_json(other(active), "restart mail postfix --yes --reason 'new certificate'")
    assert done["result"] == "done"
    world.until_recorded("event.restart_done", node=active, resource="postfix")
    assert world.nodes[active].run(f"cat {MASTER_PID}").stdout.strip() != before
    world.ctl(active, "restart mail --yes")
    assert (world.active, world.epoch()) == (active, epoch)
    assert not world.failures(), "an ordered restart is no failure"
    assert constraints(world) == {}
    assert find(world.refusal(active, "restart mail nosuch --yes"), "check.unknown_resource", resource="nosuch")
    world.ctl(active, "maintenance on")
    assert find(world.refusal(active, "restart mail postfix --yes"), "hands_off.cluster")
    world.ctl(active, "maintenance off --yes")


def test_a_move_under_way_is_turned_back(world: World) -> None:
    active = world.active
    control = world.client(active)
    move = control.send_order(SwitchoverRequest(group="mail", to=other(active), reason="a mistake")).move
    control.send_order(CancelRequest(order=move, reason="called off"))
    world.until(lambda: control.move(move).move.result != "running", 30, "the move is over")
    ended = control.move(move).move
    assert (ended.result, world.active) == ("cancelled", active)
    assert "called off" in ended.detail
    assert constraints(world) == {}
    try:
        control.send_order(CancelRequest(order=move))
        raise AssertionError("a move that is over was cancelled")
    except RequestRefused as error:
        assert [cause.code for cause in error.causes] == ["refused.unknown_order"]


def test_a_move_for_later_and_one_that_is_called_off(world: World) -> None:
    active = world.active
    standby = other(active)
    world.ctl(standby, "switchover mail --in 1h --yes")
    (later,) = world.ctl_json(WITNESS, "scheduled")["scheduled"]
    assert not later["target"], "the node is chosen when the move is due"
    world.ctl(WITNESS, f"cancel {later['id']}")
    world.until_recorded("event.scheduled_cancelled", group="mail")
    world.ctl(standby, f"switchover mail --to {standby} --in 2s --yes")
    began = time.monotonic()
    world.until_active(standby, 30)
    assert time.monotonic() - began > 1, "too early"
    assert constraints(world) == {}
    assert world.moves()[-1]["trigger"] == "switchover"
