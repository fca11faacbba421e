"""Bans and maintenance with an end, on real nodes: the group moves in order, and is looked after again by itself."""

import json
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager

from tests.cluster.reasons import find
from tests.cluster.world import MASTER_PID, World
from tests.lab.cluster import WITNESS
from tests.lab.instruments import other


def test_a_ban_moves_the_group_and_ends_by_itself(world: World) -> None:
    active = world.active
    standby = other(active)
    refused = world.ctl(active, f"ban mail {active}", code=2)
    assert "--for" in refused.stderr
    world.ctl(standby, f"ban mail {active} --for 8s --reason 'its disk is slow' --yes")
    assert world.active == standby
    assert find(world.refusal(standby, f"switchover mail --to {active} --yes"), "veto.banned", group="mail")
    group = (world.status(WITNESS) or {})["groups"][0]
    assert group["policy"]["bans"][active]["reason"] == "its disk is slow"

    def free() -> bool:
        return not (world.status(standby) or {})["groups"][0]["policy"]["bans"]

    world.until(free, 20, "the ban expires")
    assert world.active == standby, "nothing moves back by itself"


def test_maintenance_of_a_group_leaves_a_dead_service_alone(world: World) -> None:
    active, epoch = world.active, world.epoch()

    def postfix() -> str:
        return str((world.status(active) or {})["groups"][0]["resources"]["postfix"])

    world.ctl(active, "maintenance on --group mail --for 10m --reason 'new version'")
    world.nodes[active].run("pkill -9 -x master")
    world.until(lambda: postfix() == "failed", 20, "the failure is seen")
    world.never(lambda: postfix() != "failed", 3.0, "repaired in spite of maintenance")
    preview = world.ctl_json(active, "maintenance off --group mail --dry-run")
    assert find(preview, "preview.restart", resource="postfix", state="failed", owner=active)
    world.ctl(active, "maintenance off --group mail --yes")
    world.until(lambda: postfix() == "up", 20, "repaired after maintenance")
    assert (world.active, world.epoch()) == (active, epoch)


ONE_RETURN_S = 5.0  # what comes closer together counts as one return


@contextmanager
def policy(world: World, **lines: str) -> Iterator[None]:
    """With these lines of the failure policy; afterwards with those of the lab, and nothing is left of what counted."""
    source = world.source()
    changed = source
    for key, value in lines.items():
        section = "cluster" if key == "quarantine" else "groups.mail"
        without = re.sub(rf"(?m)^{key} = .*\n", "", changed)
        changed = without.replace(f"[{section}]\n", f'[{section}]\n{key} = "{value}"\n', 1)
    world.apply(changed)
    try:
        yield
    finally:
        world.lab.restore()
        world.ctl(WITNESS, "clear mail")
        world.wait_healthy(30)
        world.apply(source)
        for node in world.nodes:
            world.ctl(WITNESS, f"quarantine --clear {node}", code=None)


def die_and_return(world: World, node: str) -> float:
    """The power of a mail node goes, the others miss it, it comes back. When it had joined again."""
    world.lab.cut(node)
    world.until(lambda: world.view(node, WITNESS).get("suspected"), 5, f"{node} is missed")
    world.until_active(other(node))
    world.lab.on(node)

    def back() -> bool:
        view = world.view(node, WITNESS)
        return bool(view) and view["joined"] and view["ready"] and not view["suspected"]

    world.until(back, 15, f"{node} is back")
    return time.monotonic()


def quarantined(world: World, node: str) -> dict:
    listed = json.loads(world.ctl(WITNESS, "quarantine --json").stdout)
    return next(n["quarantine"] for n in listed["nodes"] if n["node"] == node) or {}


def kill_postfix(world: World, node: str) -> None:
    world.nodes[node].run(f"kill -9 $(cat {MASTER_PID})")


def test_a_node_that_flaps_is_given_nothing_until_it_is_trusted_again(world: World) -> None:
    flapping = world.active
    steady = other(flapping)
    with policy(world, quarantine="2 in 10m", restarts="0 in 10m"):
        returned_s = die_and_return(world, flapping)
        assert not quarantined(world, flapping), "once is what nodes are for"
        time.sleep(max(0.0, returned_s + ONE_RETURN_S - time.monotonic()))
        die_and_return(world, flapping)
        why = world.until_recorded("event.quarantined", node=flapping)["why"]
        assert find(why, "term.flapping", count=2, window_ms=600_000)
        assert quarantined(world, flapping)["reason_cause"] == why
        limits = world.ctl_json(steady, "status", code=None)["limits"]
        assert ("quarantine", flapping) in [(limit["what"], limit["node"]) for limit in limits]
        (candidate,) = world.explains("why.candidate", node=flapping, could=False)
        assert find(candidate, "veto.quarantined")
        refused = world.refusal(steady, f"switchover mail --to {flapping} --yes")
        assert find(refused, "remedy.clear_quarantine", node=flapping)
        epoch = world.epoch()
        kill_postfix(world, steady)
        world.until_recorded("event.restarted", resource="postfix", node=steady)
        assert (world.active, world.epoch()) == (steady, epoch), (
            "a failed service moves nothing to a node in quarantine"
        )
        world.ctl(WITNESS, f"quarantine --clear {flapping} --reason 'new cable'")
        assert world.explains("why.candidate", node=flapping, could=True)
        world.ctl(steady, f"switchover mail --to {flapping} --yes")
        assert world.active == flapping


def test_used_up_failovers_keep_a_failed_service_and_no_lost_node_s_group(world: World) -> None:
    first = world.active
    second = other(first)
    with policy(world, failovers="1 in 15m", restarts="0 in 10m"):
        kill_postfix(world, first)
        world.until_active(second)
        spent = world.until_recorded("event.failovers_used_up")
        assert find(spent, "policy.used_up", group="mail", limit=1, window_ms=900_000)
        assert find(world.explains("why.failovers_used_up"), "policy.used_up", limit=1, window_ms=900_000)
        budget = world.group(WITNESS)["policy"]["failovers"][0]
        assert (budget["allowed"], budget["used"]) == ("1 in 15m", 1)
        epoch = world.epoch()
        kill_postfix(world, second)
        world.until_recorded("repair.held", resource="postfix", node=second)
        world.until_recorded("event.restarted", resource="postfix", node=second)
        assert (world.active, world.epoch()) == (second, epoch), "it does not bounce"
        # A lost node is failed over at once: that Postfix has failed on the other one is another cause.
        die_and_return(world, second)
        # Now that one is lost as well. The only node left waits for no limit.
        world.lab.cut(first)
        world.until_active(second)
