"""Derives all of the cluster's durations from one setting, `detection`.

If a voter's promise ended before the lease that rests on it, a second node could start while the first still runs. So a
promise must outlast the lease. The owner counts its lease L from before it sends a request, and a voter counts its
promise W from when it receives that request. Each clock may run fast or slow by RATE_ERROR_PERCENT, so the promise is
certain to end later if

    W >= L * (1 + rate) / (1 - rate) + margins

`setting_problems` refuses settings that break this rule, so a mistake in `derive` cannot reach a cluster.

A `detection` above STRETCH_ABOVE_MS stands for machines that can be very slow. So the times that are otherwise fixed
grow in proportion to it: with `stretched_ms` in the core, and with `hamail.system.patience.stretched_s` elsewhere.

`detection` is how long a node may be silent before it counts as lost. A lease is the time for which the owner may run a
group, and it rests on the voters' promises to support no other owner.
"""

from msgspec.structs import replace

from hamail.core.model.cluster_spec import ClusterSpec, RequiredProof, Timings
from hamail.core.model.reason import Reason, reason

RATE_ERROR_PERCENT = 5  # How much faster or slower than real time a node's clock may run.
MARGIN_MS = 100  # The fixed safety margin by which a promise outlasts a lease.
# The longest time from a watchdog's expiry until the machine has certainly stopped.
RESET_LATENCY_MS = 1000
DETECTION_MS_MIN = 200
DETECTION_MS_MAX = 30_000
# Up to this value of `detection`, times that protect no safety rule are fixed. Above it, they grow in proportion.
STRETCH_ABOVE_MS = 5000
WATCHDOG_S_MIN = 2
WATCHDOG_S_MAX = 60
LEASE_MS_MIN = 4000  # The shortest lease. It must outlast a restart of hamaild on a busy machine.
# The length of a lease, in tenths of `detection`. A long lease costs nothing where a fence ends the wait for it. The
# short one keeps a failover without a fence below three times `detection`. Its owner survives a loss of the majority
# for one and a half times `detection`, which is longer than a fence would wait.
LONG_LEASE_TENTHS, SHORT_LEASE_TENTHS = 50, 25
STOP_BUDGET_MS_MIN = 1000  # The least time that is reserved for an emergency stop before a lease ends.
# The time to remove the floating addresses, which an emergency stop does first. The lease of `quick_failover` covers
# only this part of a stop.
ADDRESS_BUDGET_MS = 250
QUICK_RENEWALS = 25  # With `quick_failover`, a lease is renewed up to this often within `detection`.
# The longest heartbeat interval before stretching. It is short, because up to one interval adds to a pause's gap.
HEARTBEAT_MS_MAX = 250
SETTLE_MS_MIN = 5000  # The shortest time that a cluster waits for missing nodes after a cold start.
# The usual upper limit on how long a cluster waits for missing nodes after a cold start. Mail is down during this wait.
SETTLE_MS_USUAL = 10_000
# The failure detection time that is proposed for virtual machines. It is long enough that a pause of 4 s causes no
# failover (docs/05-storage-and-fencing.md).
GUEST_DETECTION_MS = 5000
# The failure detection time that is proposed at hosting providers which pause virtual machines for longer than usual.
GUEST_DETECTION_MS_BY_PROVIDER = {"azure": 10_000}
# The number of seconds by which a virtual machine's watchdog timeout should exceed the failure detection time. The
# watchdog may keep counting while the machine is paused.
GUEST_WATCHDOG_EXTRA_S = 5


def with_drift_margin(duration_ms: int) -> int:
    """Lengthen a duration, so that when the result has passed on a fast clock, the input has passed on a slow one."""
    return -(-duration_ms * (100 + RATE_ERROR_PERCENT) // (100 - RATE_ERROR_PERCENT))


def stretched_ms(duration_ms: int, detection_ms: int) -> int:
    """Lengthen a time for the slow machines that a long `detection` stands for. At 30 s, it is six times as long."""
    return duration_ms * max(detection_ms, STRETCH_ABOVE_MS) // STRETCH_ABOVE_MS


def stretch_factor(detection_ms: int) -> float:
    return max(detection_ms, STRETCH_ABOVE_MS) / STRETCH_ABOVE_MS


def round_up_to_ticks(duration_ms: int, t: Timings) -> int:
    """Round a duration up to a whole number of timer ticks.

    A wait then ends at the same time whether the engine wakes at every tick or sleeps until the deadline.
    """
    return -(-duration_ms // t.tick_ms) * t.tick_ms


def watchdog_reset_delay_ms(watchdog_timeout_s: int) -> int:
    """Return how long a machine may keep running after its lease has ended, if only its watchdog can stop it."""
    return with_drift_margin(watchdog_timeout_s * 1000) + RESET_LATENCY_MS


def has_short_lease(spec: ClusterSpec) -> bool:
    """True if any group requires copies. All groups have the same lease, as they share their nodes."""
    return any(group.requires is RequiredProof.COPIES for group in spec.groups.values())


def allows_quick_failover(spec: ClusterSpec) -> bool:
    """True if all groups have `requires = "copies"`. Any other group needs a lease for its whole stop."""
    return {group.requires for group in spec.groups.values()} == {RequiredProof.COPIES}


def timings_of(spec: ClusterSpec) -> Timings:
    timings = derive(spec.detection_ms, spec.watchdog_timeout_s, short_lease=has_short_lease(spec))
    return with_quick_lease(timings) if spec.quick_failover and allows_quick_failover(spec) else timings


def with_quick_lease(t: Timings) -> Timings:
    """Return the timings for `quick_failover`, which have a shorter lease (ADR 80).

    An owner without a majority then gives up its groups at about the time when the others count it as lost.
    """
    renew_ms = round_up_to_ticks(max(t.detection_ms, LEASE_MS_MIN) // QUICK_RENEWALS, t)
    lease_ms = max(t.detection_ms + renew_ms + ADDRESS_BUDGET_MS, LEASE_MS_MIN)
    wait_ms = with_drift_margin(lease_ms) + MARGIN_MS + t.tick_ms
    return replace(
        t,
        lease_ms=lease_ms,
        renew_ms=renew_ms,
        stop_budget_ms=ADDRESS_BUDGET_MS,
        overrun_ms=t.stop_budget_ms - ADDRESS_BUDGET_MS,
        wait_ms=wait_ms,
        watchdog_wait_ms=t.watchdog_wait_ms - t.wait_ms + wait_ms,
        restart_grace_ms=lease_ms - renew_ms - ADDRESS_BUDGET_MS,
    )


def derive(detection_ms: int, watchdog_timeout_s: int, *, short_lease: bool = False) -> Timings:
    """Compute all durations from the failure detection time and the watchdog timeout.

    If a user supplied these values, check them with `setting_problems` first.
    """
    tick_ms = min(stretched_ms(50, detection_ms), max(15, detection_ms // 20))
    lease_ms = max(detection_ms * (SHORT_LEASE_TENTHS if short_lease else LONG_LEASE_TENTHS) // 10, LEASE_MS_MIN)
    stop_budget_ms = max(STOP_BUDGET_MS_MIN, lease_ms // 4)
    wait_ms = with_drift_margin(lease_ms) + MARGIN_MS + tick_ms
    watchdog_ms = watchdog_timeout_s * 1000
    settle_ms = max(min(10 * detection_ms, SETTLE_MS_USUAL), 2 * detection_ms)
    return Timings(
        detection_ms=detection_ms,
        heartbeat_ms=min(detection_ms // 6, stretched_ms(HEARTBEAT_MS_MAX, detection_ms)),
        tick_ms=tick_ms,
        lease_ms=lease_ms,
        renew_ms=lease_ms // 8,
        stop_budget_ms=stop_budget_ms,
        wait_ms=wait_ms,
        watchdog_ms=watchdog_ms,
        watchdog_wait_ms=wait_ms + watchdog_reset_delay_ms(watchdog_timeout_s),
        restart_grace_ms=lease_ms - lease_ms // 8 - stop_budget_ms,
        settle_ms=max(settle_ms, SETTLE_MS_MIN),
        raft_append_ms=stretched_ms(75, detection_ms),
        election_min_ms=stretched_ms(300, detection_ms),
        election_max_ms=stretched_ms(600, detection_ms),
        leader_fallback_ms=stretched_ms(600, detection_ms),
        fence_check_ms=60_000,
        propose_ms=stretched_ms(5000, detection_ms),
    )


def guest_detection_ms(hoster: str = "") -> int:
    """Return the failure detection time to propose if a node is a virtual machine."""
    return GUEST_DETECTION_MS_BY_PROVIDER.get(hoster, GUEST_DETECTION_MS)


def guest_watchdog_s(detection_ms: int) -> int:
    """Return the shortest safe watchdog timeout for a machine that may stand still, such as a virtual one.

    A shorter timeout could reset the machine during a pause that is too brief to cause a failover.
    """
    return -(-detection_ms // 1000) + GUEST_WATCHDOG_EXTRA_S


def setting_problems(detection_ms: int, watchdog_timeout_s: int) -> dict[str, Reason]:
    """Return the reason why each unusable setting is refused, by its key in cluster.toml."""
    problems = {}
    if not DETECTION_MS_MIN <= detection_ms <= DETECTION_MS_MAX:
        problems["detection"] = reason(
            "refused.detection", detection_ms=detection_ms, min_ms=DETECTION_MS_MIN, max_ms=DETECTION_MS_MAX
        )
    if not WATCHDOG_S_MIN <= watchdog_timeout_s <= WATCHDOG_S_MAX:
        problems["watchdog_timeout"] = reason(
            "refused.watchdog_timeout", timeout_s=watchdog_timeout_s, min_s=WATCHDOG_S_MIN, max_s=WATCHDOG_S_MAX
        )
    if problems:
        return problems
    short = derive(detection_ms, watchdog_timeout_s, short_lease=True)
    for timings in (derive(detection_ms, watchdog_timeout_s), short, with_quick_lease(short)):
        if broken := broken_constraints(timings):
            return {"detection": reason("refused.timings", problems=broken)}
    return {}


def broken_constraints(t: Timings) -> tuple[str, ...]:
    """Return a message for each required inequality that these timings break."""
    rules = (
        (t.wait_ms >= with_drift_margin(t.lease_ms) + MARGIN_MS, "a promise must outlive every lease that it carried"),
        (
            t.watchdog_wait_ms >= t.wait_ms + with_drift_margin(t.watchdog_ms) + RESET_LATENCY_MS,
            "the wait for a watchdog must cover its timeout on a slow clock and the reset itself",
        ),
        (t.renew_ms * 4 <= t.lease_ms - t.stop_budget_ms, "at least three renewals must fit before the owner gives up"),
        (t.stop_budget_ms < t.lease_ms, "the dead-man's switch must have time to stop the group inside the lease"),
        (t.heartbeat_ms * 4 <= t.detection_ms, "a node must miss several heartbeats before it is missed"),
        (t.tick_ms * 4 <= t.detection_ms, "the clock must tick several times within the detection time"),
        (t.raft_append_ms * 3 < t.election_min_ms, "a follower must not stand for election while a leader is heard"),
        (t.restart_grace_ms < t.lease_ms - t.stop_budget_ms, "a restart of hamaild must fit inside the lease"),
    )
    return tuple(f"inconsistent timings: {why}" for holds, why in rules if not holds)
