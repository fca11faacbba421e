"""Once the faults are over, the cluster must serve mail again within a time limit, and then stay quiet (L1 to L9).

The caller decides when to run each check. A check raises Violation if it fails. The limits are in true milliseconds,
and they hold for any clock drift that the timings allow for.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from hamail.core.model import log_commands as c
from hamail.core.model.base import GroupName, NodeName
from hamail.core.model.cluster_spec import ClusterSpec, RequiredProof
from hamail.core.model.state import Phase
from hamail.core.timing import timings_of, watchdog_reset_delay_ms, with_drift_margin
from simulator.checkers.findings import Violation
from simulator.spec import longest_timings
from simulator.world import World

START_BUDGET_MS = 5_000  # A whole group starts within this time.
ELECTION_BUDGET_MS = 3_000
ANSWER_MS = 5_000
JITTER_MS = 1_000
QUIET_TAKEOVERS = 10


def _spec(world: World) -> ClusterSpec:
    """Return the configuration in force, or the initial one if the log has none yet."""
    return world.state.spec if world.state.config.revision else world.spec


def detect_ms(world: World) -> int:
    return 2 * _spec(world).detection_ms + ELECTION_BUDGET_MS


def takeover_ms(world: World, group: GroupName) -> int:
    """Return the longest time from the loss of the owner until the group runs elsewhere."""
    spec = _spec(world)
    t = longest_timings(world.state) if world.state.config.revision else timings_of(spec)
    requires = spec.groups[group].requires
    # Each device may be in the middle of an attempt that fails.
    proof = sum(2 * d.timeout_ms for d in spec.fencing.values())
    if requires is not RequiredProof.FENCING:
        watchdog_ms = watchdog_reset_delay_ms(spec.watchdog_timeout_s) if requires is RequiredProof.WATCHDOG else 0
        proof = max(proof, with_drift_margin(t.wait_ms + watchdog_ms))
    return detect_ms(world) + t.settle_ms + proof + START_BUDGET_MS


def _violation(world: World, code: str, what: str) -> Violation:
    return Violation(f"at {world.now_ns / 1e9:.3f} s: {code}: {what}\n{world.recent()}")


def served(world: World, group: GroupName) -> bool:
    """Return True if the group really runs on the node that the log names."""
    g = world.state.group(group)
    return g.phase is Phase.ACTIVE and g.owner is not None and world.active_on(group) == g.owner


def expect_served(world: World, group: GroupName, limit_ms: float | None = None, code: str = "L1") -> float:
    """Check that a healthy majority serves the group in time (L1, or L6 after a cold start). Return the time taken."""
    limit_ms = takeover_ms(world, group) if limit_ms is None else limit_ms
    began_ns = world.now_ns
    if not world.run_until(lambda: served(world, group), limit_ms):
        phase = world.state.group(group).phase
        raise _violation(world, code, f"{group} is not served {limit_ms / 1000:g} s after the heal: it is {phase}")
    return (world.now_ns - began_ns) / 1e6


def expect_stable(world: World, group: GroupName, for_ms: float | None = None) -> None:
    """Check that the group does not move (L2). By default, this waits for as long as ten failovers take."""
    place = (world.active_on(group), world.state.group(group).epoch)
    for_ms = QUIET_TAKEOVERS * takeover_ms(world, group) if for_ms is None else for_ms
    world.run_ms(for_ms)
    now = (world.active_on(group), world.state.group(group).epoch)
    if now != place:
        raise _violation(world, "L2", f"{group} went from {place} to {now} although nothing was wrong")


def expect_no_outage(world: World, group: GroupName, for_ms: float) -> None:
    """Check that the group keeps running after the loss of a node that it does not need (L3)."""
    if world.run_until(lambda: world.active_on(group) is None, for_ms):
        raise _violation(world, "L3", f"{group} was interrupted")


@contextmanager
def expect_no_move(world: World, group: GroupName) -> Iterator[None]:
    """Check that the group does not move during the `with` block, for example when the log's leader changes (L4)."""
    before = (world.active_on(group), world.state.group(group).epoch)
    yield
    now = (world.active_on(group), world.state.group(group).epoch)
    if now != before:
        raise _violation(world, "L4", f"{group} went from {before} to {now}")


def expect_released(world: World, node: NodeName, group: GroupName) -> float:
    """Check that a node that was just cut off stops the group in time, or is reset (L5). Return the time taken."""
    spec, machine, began_ns = world.state.spec, world.machines[node], world.now_ns
    limit_ms = with_drift_margin(timings_of(spec).lease_ms)
    if machine.watchdog.armed:
        limit_ms += watchdog_reset_delay_ms(spec.watchdog_timeout_s)
    if not world.run_until(lambda: not machine.host_state.of(group), limit_ms):
        left = ", ".join(machine.host_state.of(group))
        raise _violation(world, "L5", f"{node} was cut off {limit_ms / 1000:g} s ago and still has {left} of {group}")
    return (world.now_ns - began_ns) / 1e6


def expect_no_delay(world: World, group: GroupName, callback: Callable[[], None], usual_ms: float) -> None:
    """Check that a faulty agent of another group delays this group's move by at most a second (L7).

    `callback` begins the move.
    """
    callback()
    world.run_until(lambda: not served(world, group), usual_ms)
    began_ns = world.now_ns
    if not world.run_until(lambda: served(world, group), usual_ms + JITTER_MS):
        raise _violation(world, "L7", f"{group} is not up {(world.now_ns - began_ns) / 1e6:g} ms after its move began")


def expect_answer(world: World, node: NodeName, command: c.AnyCommand) -> None:
    """Check that a command gets its outcome, or an explicit "unknown", within five seconds (L8)."""
    answers_received: list[c.Outcome | c.UnknownOutcome] = []
    world.log.propose(node, command, answers_received.append)
    if not world.run_until(lambda: bool(answers_received), ANSWER_MS):
        raise _violation(
            world, "L8", f"{type(command).__name__} through {node} got no answer in {ANSWER_MS / 1000:g} s"
        )


def sizes(world: World) -> dict[str, int]:
    """Return the sizes of all containers that must not keep growing (L9)."""
    found = {
        "event queue": world.event_queue.pending,
        "events": len(world.state.events),
        "moves": len(world.state.moves),
        "requests": len(world.state.requests),
    }
    for name, machine in world.machines.items():
        daemon, executor = machine.daemon, machine.executor
        if daemon is not None:
            found |= {f"{name} {k}": n for k, n in _containers(daemon.engine).items()}
            found |= {f"{name} local {k}": n for k, n in _containers(daemon.engine.local).items()}
            for part in ("groups", "cleaning", "reports", "repairs", "fences", "maintenance"):
                inner = _containers(getattr(daemon.engine.local, part))
                found |= {f"{name} {part} {k}": n for k, n in inner.items()}
            found |= {f"{name} lead {k}": n for k, n in _containers(daemon.engine.lead).items()}
        if executor is not None:
            found |= {f"{name} executor {k}": n for k, n in _containers(executor).items()}
    return found


def _containers(owner: object) -> dict[str, int]:
    return {k: len(v) for k, v in vars(owner).items() if isinstance(v, dict | list | set | tuple | frozenset)}


def grown(before: dict[str, int], after: dict[str, int], slack: int = 8) -> dict[str, tuple[int, int]]:
    """Return the containers that have grown too much. Histories with a size limit are exempt."""
    bounded = ("events", "moves", "requests")
    return {k: (before.get(k, 0), n) for k, n in after.items() if n > before.get(k, 0) + slack and k not in bounded}
