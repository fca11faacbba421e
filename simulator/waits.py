"""`python -m simulator.waits [DETECTION_MS ...]` prints how long a failover waits after a power cut.

The cuts are spread evenly over the time between two heartbeats or renewals. Only the simulated network and disks take
time, so these figures show the protocol's own waits.
"""

import sys
from collections.abc import Callable
from statistics import mean

from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.model.state import Phase
from simulator.checked_world import CheckedWorld
from simulator.event_queue import MS
from simulator.trial.settings import Settings

CUTS = 20
LIMIT_MS = 120_000
SETTLE_MS = 20_000  # After its start, a voter confirms no expiry for as long as the longest lease.


def _run_until(world: CheckedWorld, condition: Callable[[], bool]) -> None:
    if not world.run_until(condition, LIMIT_MS):
        raise TimeoutError(world.recent())


def waits_ms(settings: Settings, share: float) -> tuple[float, float, float]:
    """Cut the owner's power after this share of a renewal interval.

    Return the times until the spare has the loss, the grant and its lease.
    """
    world = settings.world()
    world.start_all()
    _run_until(world, lambda: world.active_on("mail") == "n1")
    timings = settings.timings()
    world.run_ms(max(SETTLE_MS, 4 * timings.detection_ms) + share * timings.renew_ms)
    world.power_off("n1")
    cut_ns = world.now_ns
    daemon = world.machines["n2"].daemon
    assert daemon is not None
    spare = daemon.engine

    def until_ms(condition: Callable[[], bool]) -> float:
        _run_until(world, condition)
        return (world.now_ns - cut_ns) / MS

    return (
        until_ms(lambda: spare.state.group("mail").phase is not Phase.ACTIVE),
        until_ms(lambda: spare.state.group("mail").owner == "n2"),
        until_ms(lambda: bool(spare.local.lease_ms("mail"))),
    )


def all_waits_ms(detection_ms: int, requires: RequiredProof) -> list[tuple[float, float, float]]:
    is_rented = requires is RequiredProof.COPIES
    runs = []
    for number in range(CUTS):
        settings = Settings(
            seed=number + 1,
            requires=requires,
            detection_ms=detection_ms,
            levels=0 if is_rented else 1,
            quick_failover=is_rented,
            log="raft",
            returns_ms={"n1": LIMIT_MS},
        )
        runs.append(waits_ms(settings, number / CUTS))
    return runs


def _print_waits(title: str, detection_ms: int, requires: RequiredProof) -> None:
    runs = all_waits_ms(detection_ms, requires)
    columns = zip(("lost", "grant", "lease"), zip(*runs, strict=True), strict=True)
    figures = ", ".join(f"{name} {mean(times):.0f} ({min(times):.0f} to {max(times):.0f})" for name, times in columns)
    sys.stdout.write(f"detection {detection_ms} ms, {title}: {figures}\n")


def main(arguments: list[str]) -> None:
    for detection_ms in map(int, arguments or ["5000"]):
        _print_waits("a fence of 200 ms", detection_ms, RequiredProof.FENCING)
        _print_waits("rented servers", detection_ms, RequiredProof.COPIES)


if __name__ == "__main__":
    main(sys.argv[1:])
