"""Could this node take a group now, and would its watchdog reset it in time?"""

from hamail.core import membership
from hamail.core.cleaning import Cleaning
from hamail.core.context import Context, Host
from hamail.model.actions import WatchdogStatus

FULL = "the disk with hamail's state is full: soon it can take no part any more"


def why_passive(ctx: Context, host: Host, cleaning: Cleaning) -> str:
    """Why this node could not take a group now; empty when it could."""
    if ctx.problem or ctx.hindrance:
        return ctx.problem or ctx.hindrance
    if not ctx.caught_up:
        return "it has not caught up with the log since it started"
    if not membership.hears_majority(ctx.members, ctx.missed()):
        return "it does not hear a majority of the nodes"
    if host.witness:
        return ""
    if not host.connected:
        return "its executor is not running (systemctl status hamail-executor)"
    if not cleaning.done:
        return cleaning.detail
    for name, status in sorted(host.held.items()):
        if status.state == "stop_failed":
            return f"it could not stop {name}"
        g = ctx.state.group(name)
        if (g.owner, g.epoch) != (ctx.me, status.epoch):  # nothing can be started on what has yet to go
            return f"it still has {name} from epoch {status.epoch}, which is over"
    return "" if host.joined else "it has not joined the cluster yet"


def watchdog_told(ctx: Context, host: Host, watchdog: WatchdogStatus) -> None:
    """The executor has said how its watchdog is."""
    host.watchdog = watchdog
    if wrong := (not watchdog.armed and watchdog.detail) or watchdog_too_slow(ctx, host):
        ctx.note("warning", wrong)


def watchdog_armed(ctx: Context, host: Host) -> bool:
    """Does it reset this machine within the time that the others wait for? Drivers round to what they can.

    It does as well, and all the more, when it is not fed any more.
    """
    return (host.watchdog.armed or host.watchdog.starved) and not watchdog_too_slow(ctx, host)


def watchdog_too_slow(ctx: Context, host: Host) -> str:
    """A sentence when the watchdog takes longer than the others wait; empty when it does not, or is not armed."""
    waited_s = max(ctx.state.watchdog_timeout_s_max, ctx.spec.watchdog_timeout_s)
    if not (host.watchdog.armed or host.watchdog.starved) or host.watchdog.timeout_s <= waited_s:
        return ""
    return (
        f"the watchdog takes {host.watchdog.timeout_s} s, but the others wait for {waited_s} s: it does not count as "
        "armed. Make watchdog_timeout what the driver takes"
    )
