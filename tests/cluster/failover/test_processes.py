"""hamail's own processes die or hang: the dead-man's switch and the watchdog, seen from outside."""

import time

import pytest

from tests.cluster.reasons import mentions
from tests.cluster.world import World
from tests.lab.cluster import MAIL_NODES, WITNESS
from tests.lab.instruments import other
from tests.lab.pdu import Mode
from tests.lab.recorder import BEAT_NS

LEASE_S = 5.0  # with detection = 1s: see hamailctl timing
WATCHDOG_S = 5.0
SLACK_S = 1.5


@pytest.mark.races_watchdog
def test_kill_of_hamaild(world: World) -> None:
    """Its machine refuses connections, so it lives: nobody is fenced while systemd starts it again."""
    active, epoch = world.active, world.epoch()
    before = world.main_pid(active, "hamaild")
    world.nodes[active].run(f"kill -9 {before}")
    started_s = time.monotonic()
    world.until(lambda: world.main_pid(active, "hamaild") not in (0, before), 5, "restarted by systemd")
    world.until(lambda: time.monotonic() - started_s > LEASE_S + SLACK_S, 10, "a lease that was not renewed is over")
    world.until(lambda: world.view(active, WITNESS).get("alive"), 5, "heard again")
    assert (world.active, world.epoch()) == (active, epoch), f"it has not kept its group\n{world.story()}"
    assert world.nodes[active].powered
    assert world.holds(active)


@pytest.mark.races_watchdog
def test_kill_of_the_executor(world: World) -> None:
    """Nobody watches the services any more: a new executor is a new life, which first stops what it finds."""
    active = world.active
    epoch, node = world.epoch(), world.nodes[active]
    before = world.main_pid(active, "hamail-executor")
    node.run(f"kill -9 {before}")
    world.until(lambda: world.main_pid(active, "hamail-executor") not in (0, before), 5, "restarted by systemd")
    world.until(lambda: world.active and world.epoch() > epoch, 15, "the group is granted anew")
    assert node.powered, "the new executor fed the watchdog in time"
    assert world.logged(active, "hamail-executor", "warning", "mail"), "it reports what it has found"


def test_stop_of_the_executor(world: World) -> None:
    active = world.active
    standby = other(active)
    node = world.nodes[active]
    node.run("systemctl stop hamail-executor")
    assert not world.holds(active), "a stop of the executor stops what it holds, and verifies that"
    world.until_active(standby, 15)
    assert node.powered
    time.sleep(WATCHDOG_S / 5)
    node.run("systemctl start hamail-executor")
    world.wait_healthy(15)
    assert world.active == standby


@pytest.mark.races_watchdog
def test_hung_hamaild_is_stopped_by_the_dead_man_s_switch(world: World) -> None:
    """With a PDU that refuses, nothing but the switch can take the group away in time."""
    active = world.active
    node = world.nodes[active]
    world.lab.pdu_mode = Mode.FAIL
    hung = world.main_pid(active, "hamaild")
    node.run(f"kill -STOP {hung}")
    stopped_s = world.until(lambda: not world.holds(active), LEASE_S + SLACK_S, "stopped inside the lease")
    print(f"everything was stopped {stopped_s:.1f} s after the hang")
    assert world.dead_man_acted(active)
    assert node.powered
    world.never(lambda: world.holds(other(active)), 0.5, "started elsewhere without a fence")
    world.until(lambda: world.active, 20, "systemd ends the hung hamaild, and the group starts again")


def test_hung_node_is_reset_by_its_watchdog(world: World) -> None:
    """hamaild and the executor hang together, and no fence works: the last line of defence."""
    active = world.active
    node = world.nodes[active]
    generation, epoch = node.generation, world.epoch()
    world.lab.pdu_mode = Mode.FAIL
    pids = [world.main_pid(active, unit) for unit in ("hamaild", "hamail-executor")]
    # systemd would end the hung ones itself; here it hangs as well.
    node.run(f"kill -STOP {' '.join(map(str, pids))}")
    node.freeze()

    def has_lost_power() -> bool:
        """On a busy host, the lab needs seconds to switch the node on again. That is not the watchdog's time."""
        return not node.powered or node.generation > generation

    reset_s = world.until(has_lost_power, WATCHDOG_S + SLACK_S, "reset by the watchdog")
    print(f"reset {reset_s:.1f} s after the hang")
    assert "watchdog expired" in node.log.read_text()
    world.until(lambda: world.active and world.epoch() > epoch, 30, "the group is started under a new epoch")


def test_frozen_node_is_fenced(world: World) -> None:
    active = world.active
    world.lab.freeze(active)
    world.until_active(other(active))
    assert not world.nodes[active].powered
    world.lab.thaw(active)


def test_loss_soon_after_a_fence_that_failed_is_fenced_at_once(world: World) -> None:
    """The pause between attempts belongs to the case that failed: the node said that it stopped, which ended that."""
    active = world.active
    world.lab.pdu_mode = Mode.FAIL
    world.lab.isolate(active)
    world.until_recorded("fence.failed", node=active, devices=["pdu"])
    world.until(lambda: not world.holds(active), LEASE_S + SLACK_S, "the dead-man's switch has stopped the group")
    world.lab.heal()
    world.lab.pdu_mode = Mode.OK
    world.until(lambda: world.active, 10, "active again")
    again = world.active
    world.lab.cut(again)
    world.until_active(other(again), 5)


def test_node_that_was_paused_beyond_its_lease_and_could_not_be_fenced(world: World) -> None:
    """As when a hypervisor pauses a guest: its clock of processes and its watchdog stop together."""
    active = world.active
    node, epoch = world.nodes[active], world.epoch()
    generation = node.generation
    world.lab.pdu_mode = Mode.FAIL
    world.lab.freeze(active, pause_watchdog=True)
    world.never(lambda: world.holds(other(active)), LEASE_S + SLACK_S, "started elsewhere without a fence")
    woken_ns = time.monotonic_ns()
    world.lab.thaw(active)

    def has_let_go() -> bool:
        """The recorder is asked, because the node may get the group again before the next look."""
        evidence = world.evidence()
        return any(start < woken_ns < end < evidence.until - 2 * BEAT_NS for start, end in evidence.spans(active))

    # The first thing that it does is to stop; where systemd ends the stalled executor, the next one does it at once.
    world.until(has_let_go, WATCHDOG_S + SLACK_S, "stopped, or else reset by the watchdog")
    world.until(lambda: world.active and world.epoch() > epoch, 20, "and only then the group is granted anew")
    assert world.dead_man_acted(active) or node.generation > generation


# By the name of a unit that hamail may move
SLEEPER = "[Service]\nExecStart=/bin/sleep infinity\n"
RESOURCE = """
[groups.mail.resources.sleeper]
agent = "hamail:systemd"
parameters = { unit = "rspamd.service" }
critical = false
"""


def test_a_service_of_the_group_that_somebody_starts_on_the_spare_node_is_stopped(world: World) -> None:
    """It would serve nobody, and go on with old settings when the group comes."""
    active, source = world.active, world.source()
    spare = world.nodes[other(active)]
    for name in MAIL_NODES:
        unit = "cat >/run/systemd/system/rspamd.service; systemctl daemon-reload"
        world.nodes[name].run(["sh", "-c", unit], input=SLEEPER)
    try:
        world.apply(source + RESOURCE)
        spare.run("systemctl start rspamd")
        took_s = world.until(lambda: spare.run("systemctl is-active rspamd", check=False).returncode, 50, "stopped")
        print(f"stopped after {took_s:.0f} s")
        world.until_recorded("trouble.stray", what=mentions("sleeper"), node=spare.name, removed=True)
        assert world.active == active
    finally:
        world.apply(source, interrupt=True)
        for name in MAIL_NODES:
            world.nodes[name].run("systemctl stop rspamd; rm /run/systemd/system/rspamd.service", check=False)
