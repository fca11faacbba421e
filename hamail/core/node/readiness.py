"""Could this node take a group now, and would its watchdog reset it in time?"""

from hamail.core.node.cleaning import Cleaning
from hamail.core.node.context import Context, Host
from hamail.core.quorum import membership
from hamail.model.actions import WatchdogStatus
from hamail.model.reason import Reason, reason
from hamail.wording import say

FULL = reason("unready.disk_full")


def why_passive(ctx: Context, host: Host, cleaning: Cleaning) -> Reason | None:
    """Why this node could not take a group now."""
    if ctx.problem:
        return reason("unready.fault", detail=ctx.problem)
    if ctx.hindrance:
        return reason("unready.log_stalled", detail=ctx.hindrance)
    if not ctx.caught_up:
        return reason("unready.behind")
    if not membership.hears_majority(ctx.members, ctx.missed()):
        return reason("unready.no_majority")
    if host.witness:
        return None
    if not host.connected:
        return reason("unready.no_executor")
    if not host.knows_copies and any(r.replication for g in ctx.spec.groups.values() for r in g.resources):
        return reason("unready.executor_too_old")
    if not cleaning.done:
        return cleaning.why
    for name, status in sorted(host.held.items()):
        if status.state == "stop_failed":
            return reason("unready.stop_failed", group=name)
        g = ctx.state.group(name)
        if (g.owner, g.epoch) != (ctx.me, status.epoch):  # nothing can be started on what has yet to go
            return reason("unready.old_epoch", group=name, epoch=status.epoch)
    return None if host.joined else reason("unready.not_joined")


def watchdog_told(ctx: Context, host: Host, watchdog: WatchdogStatus) -> None:
    """The executor has said how its watchdog is."""
    host.watchdog = watchdog
    if wrong := (not watchdog.armed and watchdog.detail) or watchdog_too_slow(ctx, host):
        ctx.note("warning", say(wrong))


def watchdog_armed(ctx: Context, host: Host) -> bool:
    """Does it reset this machine within the time that the others wait for? Drivers round to what they can.

    It does as well, and all the more, when it is not fed any more.
    """
    return (host.watchdog.armed or host.watchdog.starved) and not watchdog_too_slow(ctx, host)


def watchdog_too_slow(ctx: Context, host: Host) -> Reason | None:
    """Is the watchdog armed with a longer timeout than the others wait for?"""
    waited_s = max(ctx.state.watchdog_timeout_s_max, ctx.spec.watchdog_timeout_s)
    if not (host.watchdog.armed or host.watchdog.starved) or host.watchdog.timeout_s <= waited_s:
        return None
    return reason("unready.watchdog_slow", timeout_s=host.watchdog.timeout_s, waited_s=waited_s)
