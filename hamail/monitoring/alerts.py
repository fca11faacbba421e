"""Which alerts are pending, from what one node's status says. Pure: status, metrics and rules all have them from here.

One cause is one alert: what ails a node is not told beside the group that waits for it, or has no standby for it.
What somebody has ordered (standby, a ban, maintenance) is none, until it looks forgotten; what follows from it is one.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from hamail.core.state.evidence_rules import DOUBTFUL
from hamail.core.state.shutdown_reasons import gone
from hamail.model import dissolving
from hamail.model.alert import AFTER_REFUTED_FENCE, KINDS, Alert, alert
from hamail.model.reason import Text, cause_of
from hamail.model.state import Maintenance, Phase, Term
from hamail.model.status import GroupView, NodeView, Status
from hamail.monitoring import copies, devices, paths, standbys, troubles
from hamail.wording import say, statement
from hamail.wording.times import about, clock

MINUTE_MS = 60_000
DAY_MS = 86_400_000
CERTIFICATE_MS = 60 * DAY_MS  # a certificate that renews itself does so months earlier
MAINTENANCE_LONG_MS = 4 * 3_600_000
CLOCK_WRONG_MS = 2000
BROKEN = ("failed", "down")  # a state of a resource of an active group
DOWN = {
    Phase.IDLE: "no node runs it",
    Phase.STARTING: "it is starting on {owner}",
    Phase.STOPPING: "it is stopping on {owner}",
    Phase.FENCING: "{owner} may still hold it and is being fenced",
    Phase.WAITING: "{owner} may still hold it until its time has run out",
}
OUT = ("node-not-heard", "node-not-ready", "quarantined")  # why a node cannot take over
_ORDER = {name: number for number, name in enumerate(KINDS)}


def pending(status: Status) -> tuple[Alert, ...]:
    """The worst first. Without `since_ms`: see `board`. A node without a majority tells of itself only."""
    found = [*_own(status), *_certificates(status)]
    if hears_majority(status) and not status.fault:
        found += _of_nodes_and_groups(status)
        for one, other in status.broken_links:
            text = f"the link between {one} and {other} is broken: both live, but they do not hear each other"
            found.append(alert("link-broken", f"{one}-{other}", text, one=one, other=other))
        found += paths.of_all(status)
        found += _forgotten(status)
        for incident in status.incidents:
            text = f"incident {incident.id} is open since {clock(incident.opened_ms)}: {incident.title}"
            found.append(alert("incident-open", str(incident.id), text))
    return tuple(sorted(found, key=lambda a: (_ORDER[a.name], a.subject)))


def _of_nodes_and_groups(status: Status) -> Iterator[Alert]:
    of_nodes = [a for node in status.nodes for a in _of_node(node, status)]
    ailing = {a.subject: a for a in reversed(of_nodes) if a.name in OUT}
    awaited = frozenset(g.owner for g in status.groups if g.owner is not None and g.phase in DOUBTFUL)
    told = {(name, owner) for owner in awaited for name in ("fence-failed", *OUT)}
    for group in status.groups:
        yield from _of_group(group, status)
        yield from _of_resources(group, status)
        yield from copies.of_group(group, status)
        for found in standbys.of_group(group, status, ailing):
            yield found
            if found.name == "no-standby":
                told |= {(name, node) for node in standbys.told_with(group, status) for name in OUT}
        if (group.left_alone or neglected(group, status)) and group.owner is not None:
            told |= {(name, group.owner) for name in OUT}
    yield from (a for a in of_nodes if (a.name, a.subject) not in told)
    yield from devices.of_all(status, awaited)


def hears_majority(status: Status) -> bool:
    return sum(node.alive for node in status.nodes) * 2 > len(status.nodes)


def _own(status: Status) -> Iterator[Alert]:
    """At most one: what comes first hides the others."""
    me, why = status.node, status.passive
    if status.fault:
        yield alert("fail-stop", me, f"{me} takes no part: {status.fault}")
    elif not hears_majority(status):
        text = f"{me} decides nothing, and what it shows may be out of date: it does not hear a majority of the nodes"
        yield alert("no-majority", me, text)
    elif not status.quorum:
        yield alert("no-coordinator", me, f"nothing is decided: {me} knows of no coordinator{why and f' ({why})'}")


def _certificates(status: Status) -> Iterator[Alert]:
    for node in status.nodes:
        if node.certificate_revoked:
            text = f"the certificate of {node.name} was revoked: no other node talks to it"
            yield alert("certificate-revoked", node.name, text)
        ends_ms = node.certificate_expires_ms
        left_ms = ends_ms - status.at_ms
        if not ends_ms or left_ms >= CERTIFICATE_MS:
            continue
        day = clock(ends_ms)[:10]
        if left_ms < 0:
            yield alert("certificate-expired", node.name, f"the certificate of {node.name} EXPIRED on {day}")
        else:
            days = f"expires in {left_ms // DAY_MS} days, on {day}"
            yield alert("certificate-expires", node.name, f"the certificate of {node.name} {days}")


def _of_node(node: NodeView, status: Status) -> Iterator[Alert]:
    name, here = node.name, node.name == status.node
    if tuple(sorted((name, status.node))) in status.broken_links:
        pass  # others hear it: what is broken is the link
    elif node.left is not None:
        if status.at_ms - node.left.since_ms > standbys.FORGOTTEN_MS:
            yield alert("witness-lost" if node.witness else "node-not-heard", name, f"{name} {say(gone(node.left))}")
    elif not node.alive and not node.restarting:
        lasted = f"{node.silent_ms / 1000:.1f} s" if node.silent_ms < MINUTE_MS else about(node.silent_ms)
        role, kind = ("witness ", "witness-lost") if node.witness else ("", "node-not-heard")
        yield alert(kind, name, f"{role}{name} has not been heard for {lasted}")
    elif node.alive and not node.ready:
        yield alert("node-not-ready", name, f"{name} is not ready: {node.detail or 'no reason given'}", node.cause)
    if node.fence_failure:
        text = f"{name} could not be fenced, and is tried again: {node.fence_failure}"
        yield alert("fence-failed", name, text, node.fence_failure_cause)
    if node.ran_on:
        refuted = alert("fence-refuted", name, node.ran_on, node.ran_on_cause)
        yield _with_step(refuted, AFTER_REFUTED_FENCE.format(subject=name)) if _holds_nothing(node) else refuted
    if node.alive and node.ready and node.watchdog == "not armed":
        whose = "this node's watchdog" if here else f"the watchdog of {name}"
        yield alert("watchdog-not-armed", name, f"{whose} is not armed: it would not reset {name} in time")
    if abs(node.clock_ms) >= CLOCK_WRONG_MS:
        where = "ahead of" if node.clock_ms > 0 else "behind"
        off = f"{node.clock_ms / 1000:.1f} s" if abs(node.clock_ms) < MINUTE_MS else about(node.clock_ms)
        yield alert("clock-wrong", name, f"the clock of {name} is {off.lstrip('-')} {where} that of the other nodes")
    if node.quarantine is not None:
        text = f"{name} is in quarantine until {clock(node.quarantine.until_ms)}: {say(node.quarantine.reason)}"
        yield alert("quarantined", name, text, node.quarantine.reason_cause or cause_of(node.quarantine.reason))


def _holds_nothing(node: NodeView) -> bool:
    """Has a node that outlived its fence joined again, or been truly cut off since?"""
    cut, refuted = node.cut, node.refuted
    return node.joined or (cut is not None and refuted is not None and cut.since > refuted.since)


def _of_group(group: GroupView, status: Status) -> Iterator[Alert]:
    name, owner = group.name, group.owner or "nobody"
    if group.phase is Phase.BLOCKED:
        yield alert("group-blocked", name, f"{name} is blocked: only you can say whether {owner} is off", node=owner)
    elif why := neglected(group, status):
        keep = dissolving.survivor(status)
        step = dissolving.command(keep) if keep else f"hamailctl maintenance off {_scope(group, status)}"
        yield _with_step(alert("group-not-active", name, why, cause_of(_hands_off(group))), step)
    elif stale := copies.only_old(group, status):
        yield stale
    elif group.left_alone:
        ways = [order.step for order in standbys.orders(group, status)]
        if any(c.doubt for c in group.candidates):
            ways += ["correct what the text names", f"try it all the same: hamailctl failover {name} --force"]
        ways = ways or [f"hamailctl why {name}"]
        text = f"{name} is probably down: {group.left_alone}"
        yield _with_step(
            alert("group-not-active", name, text, group.left_alone_cause),
            f"bring {owner} back, or: {'; or: '.join(ways)}",
        )
    elif failure := unfenced(group, status):
        text = f"{name} is down: {owner} could not be fenced, and is tried again ({failure.rstrip('.')})"
        causes = (node.fence_failure_cause for node in status.nodes if node.name == owner)
        found = alert("group-not-active", name, text, group.cause, *causes)
        yield _with_step(found, KINDS["fence-failed"].step.format(subject=owner))
    elif group.phase is not Phase.ACTIVE:
        yield alert(
            "group-not-active",
            name,
            group.retry or f"{name} is down: {DOWN[group.phase].format(owner=owner)}",
            group.retry_cause or group.cause,
        )
    elif group.denied:
        text = f"{name} does not run on {owner} any more, which cannot report its stop yet"
        yield alert("group-gone", name, text)
    policy = group.policy
    if policy is not None and policy.used_up and all(b.limit for b in policy.failovers):
        yield alert(
            "failovers-used-up", name, f"{policy.used_up}: it moves for no failed service", policy.used_up_cause
        )


def neglected(group: GroupView, status: Status) -> str:
    """That a group is down, or its owner lost, and nothing is done about it: maintenance. Empty otherwise."""
    hands_off = _hands_off(group)
    lost = any(node.name == group.owner and node.suspected and not node.alive for node in status.nodes)
    if not hands_off or (group.phase is Phase.ACTIVE and not lost):
        return ""
    if keep := dissolving.survivor(status):
        return f"{group.name} is no longer watched: {keep} has left the cluster to run it alone"
    what = f"probably down: {group.owner} is not heard" if group.phase is Phase.ACTIVE else "down"
    return f"{group.name} is {what}, and nothing is done about it: {statement(hands_off)}"


def _hands_off(group: GroupView) -> Text:
    """Why nothing is done about it. hamaild 0.1.0 sends only the sentence."""
    return (group.policy.hands_off_cause or group.policy.hands_off) if group.policy is not None else ""


def _scope(group: GroupView, status: Status) -> str:
    """What `hamailctl maintenance off` takes to end what keeps hands off the group."""
    in_group = group.policy is not None and group.policy.maintenance is not None
    return "" if status.maintenance.on else f"--group {group.name}" if in_group else f"--node {group.owner}"


def unfenced(group: GroupView, status: Status) -> str:
    """Why the last try to fence the owner has failed, while the group waits for that; empty otherwise."""
    if group.phase is not Phase.FENCING:
        return ""
    return next((node.fence_failure for node in status.nodes if node.name == group.owner), "")


def _with_step(found: Alert, step: str) -> Alert:
    return replace(found, next_step=step.strip())


def _of_resources(group: GroupView, status: Status) -> Iterator[Alert]:
    """Of an active group, by the word of an owner that is heard."""
    name, owner = group.name, group.owner
    heard = any(node.name == owner and node.alive for node in status.nodes)
    if group.phase is not Phase.ACTIVE or owner is None or not heard or group.denied:
        return
    hands_off = _hands_off(group)
    yield from troubles.of_group(group, owner)
    told = () if hands_off else troubles.missing(group)
    broken = [resource for resource, state in group.resources.items() if state in BROKEN and resource not in told]
    if not broken:
        return
    text = f"{', '.join(broken)} of {name} {'has' if len(broken) == 1 else 'have'} failed on {owner}"
    if not hands_off:
        yield alert("service-failed", name, f"{text}, and hamail is at it", node=owner)
        return
    text = f"{text}, and nothing is done about it: {statement(hands_off)}"
    if set(broken) <= set(group.optional):
        yield alert("service-failed", name, text, node=owner)
        return
    yield alert("service-down", name, text, cause_of(hands_off), node=owner, scope=_scope(group, status))


def _forgotten(status: Status) -> Iterator[Alert]:
    held: list[tuple[str, str, Term | Maintenance]] = []
    if status.maintenance.on:
        held.append((status.cluster, "", status.maintenance))
    for group in status.groups:
        if group.policy is not None and group.policy.maintenance is not None:
            held.append((group.name, f"--group {group.name}", group.policy.maintenance))
    for node in status.nodes:
        if node.maintenance is not None:
            held.append((node.name, f"--node {node.name}", node.maintenance))
    for subject, scope, term in held:
        if status.at_ms - term.since_ms >= MAINTENANCE_LONG_MS:
            because = f" ({say(term.reason)})" if term.reason else ""
            text = f"{subject} is in maintenance since {clock(term.since_ms)} by {term.actor or 'somebody'}{because}"
            yield alert("maintenance-on-long", subject, text, scope=scope)
    if not status.maintenance.on:
        for node_name in status.maintenance.suspended:
            text = f"maintenance is off, but the dead-man's switch of {node_name} may still be suspended"
            yield alert("deadman-suspended", node_name, text)
