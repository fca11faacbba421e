"""Computes the pending alerts from one node's status, without I/O.

The status display, the metrics and the alerting rules all use these alerts. They follow three rules:
- One cause gives one alert. If a group's alert names a node's problem, the node gets no separate alert.
- A state that an administrator set (standby, a ban, maintenance) raises an alert only when it has lasted so long that
  it seems forgotten. The consequences of such a state still raise alerts.
- Each alert has exactly one command in its next step, and that command must work as it is printed.
"""

import re
from collections.abc import Iterator

from msgspec.structs import replace

from hamail.core.model.alerts import Alert, with_next_step
from hamail.core.model.base import NodeName
from hamail.core.model.state import Severity
from hamail.core.model.status import Status
from hamail.core.state.proof_of_stop import DOUBTFUL_PHASES
from hamail.core.wording.render import format_time, quote
from hamail.monitoring import unfinished_work
from hamail.monitoring.alerts import jobs, missing_spares, single_server, thresholds
from hamail.monitoring.alerts.copies import replica_alerts
from hamail.monitoring.alerts.groups import group_alerts, is_down_in_maintenance, without_shared_disk_side_effects
from hamail.monitoring.alerts.kinds import KINDS, make_alert
from hamail.monitoring.alerts.maintenance import maintenance_alerts
from hamail.monitoring.alerts.majority import ELECTION_MS, quorum_alerts, reaches_majority
from hamail.monitoring.alerts.nodes import (
    certificate_alerts,
    fence_device_alerts,
    manual_takeover_alerts,
    no_failover_alert,
    node_alerts,
)

# The names of the alerts that explain why a node cannot take over.
NODE_UNAVAILABLE_ALERTS = (
    "node-not-heard",
    "node-not-ready",
    "quarantined",
)
_DISPLAY_POSITION = {name: number for number, name in enumerate(KINDS)}
# Matches the hamailctl commands that a witness refuses to run. The pattern duplicates hamailctl's table of commands,
# which is slow to import. A test checks that the two agree.
NOT_ON_A_WITNESS = re.compile(
    r"hamailctl (fence (confirm|trust)|config (apply|edit|rollback)|copies [a-z]|node (add|remove|renumber|replace))"
)


def pending_alerts(status: Status, leaderless_ms: int = ELECTION_MS) -> tuple[Alert, ...]:
    """Return the pending alerts, the worst first. Their `since_ms` is filled in later, by tracker.py.

    A node that cannot reach a majority of the voters returns only alerts about itself. `leaderless_ms` is how long
    the node has known of no coordinator, if it knows of none. By default, that counts as too long.
    """
    alerts = list(unfinished_work.work_alerts(status))
    status = unfinished_work.without_held_resources(status)
    alerts += [*quorum_alerts(status, leaderless_ms), *manual_takeover_alerts(status), *certificate_alerts(status)]
    if reaches_majority(status) and not status.fault:
        alerts += thresholds.merge_reading_alerts(list(_node_and_group_alerts(status)), status)
        alerts += jobs.job_alerts(status)
        alerts += network_path_alerts(status)
        alerts += maintenance_alerts(status)
        alerts += _channel_alerts(status)
        for incident in status.incidents:
            why = f"{quote(incident.title)} has been open since {format_time(incident.opened_ms)}"
            alerts.append(make_alert("incident-open", str(incident.id), why))
    alerts = list(single_server.adapted(alerts, status))
    alerts = [adapt_advice_for_witness(alert, status) for alert in without_shared_disk_side_effects(alerts, status)]
    alerts = [
        with_next_step(alert, unfinished_work.redirected(alert.next_step, alert.subject, status)) for alert in alerts
    ]
    return tuple(
        sorted(alerts, key=lambda alert: (alert.severity != "critical", _DISPLAY_POSITION[alert.name], alert.subject))
    )


def _node_and_group_alerts(status: Status) -> Iterator[Alert]:
    """Yield the alerts about groups, and those alerts about nodes that no group's alert already covers."""
    all_node_alerts = [alert for node in status.nodes for alert in node_alerts(node, status)]
    # The list is reversed, so that the first alert of each node wins.
    node_problems = {
        alert.subject: alert for alert in reversed(all_node_alerts) if alert.name in NODE_UNAVAILABLE_ALERTS
    }
    nodes_awaiting_fence = frozenset(
        group.owner for group in status.groups if group.owner is not None and group.phase in DOUBTFUL_PHASES
    )
    # The (name, subject) of each alert about a node that is left out.
    covered = {(name, owner) for owner in nodes_awaiting_fence for name in ("fence-failed", *NODE_UNAVAILABLE_ALERTS)}
    for group in status.groups:
        yield from group_alerts(group, status)
        yield from replica_alerts(group, status)
        spare_alerts = list(missing_spares.spare_alerts(group, status, node_problems))
        yield from spare_alerts
        if any(group_alert.name == "no-standby" for group_alert in spare_alerts):
            named_nodes = missing_spares.nodes_named_in_no_spare_alert(group, status)
            covered |= {(name, node) for node in named_nodes for name in NODE_UNAVAILABLE_ALERTS}
        elif group_alert := no_failover_alert(group, status):
            yield group_alert
        if (group.left_alone or is_down_in_maintenance(group, status)) and group.owner is not None:
            covered |= {(name, group.owner) for name in NODE_UNAVAILABLE_ALERTS}
    yield from (alert for alert in all_node_alerts if (alert.name, alert.subject) not in covered)
    yield from fence_device_alerts(status, nodes_awaiting_fence)


def adapt_advice_for_witness(alert: Alert, status: Status) -> Alert:
    """If this node is a witness and would refuse the command that the alert advises, add where to run the command."""
    is_witness = status.own_node is not None and status.own_node.witness
    if not is_witness or not NOT_ON_A_WITNESS.search(alert.next_step):
        return alert
    nodes = " or ".join(node.name for node in status.nodes if node.alive and not node.witness)
    return with_next_step(alert, f"{alert.next_step} (on {nodes or 'a mail server'}, not on the witness)")


def network_path_alerts(status: Status) -> Iterator[Alert]:
    """Yield one alert for each broken network, even if the fault separates several pairs of nodes.

    Nodes can be connected by a first and a second network. A "dead path" is a pair of nodes that one of these no
    longer connects. A "broken link" is a pair of running nodes with no connection at all.
    """
    broken = list(status.broken_links)
    # The nodes that are really down. A node behind a broken link only seems to be down from here.
    lost = {node.name for node in status.nodes if not node.alive}.difference(*broken)
    for network, other in (("first", "second"), ("second", "first")):
        pairs = [path.nodes for path in status.dead_paths if path.network == network and lost.isdisjoint(path.nodes)]
        if not pairs:
            continue
        # Nodes without a second address have only the main ("first") network, so its failure shows as a broken link.
        # If one node is part of every dead path and every broken link, all of them are reported as one fault.
        if network == "first" and _nodes_in_all_pairs(pairs + broken):
            pairs = sorted({*pairs, *broken})
            broken = []
        # The fault is probably at a node that all pairs have in common. Without one, every node in them is suspect.
        suspects = _nodes_in_all_pairs(pairs) or {node for pair in pairs for node in pair}
        between = ", and between ".join(" and ".join(pair) for pair in pairs)
        cut_off = []  # The groups whose active node has lost the network that clients use.
        if network == "first":
            cut_off = [group.name for group in status.groups if suspects == {group.owner}]
        alert = make_alert(
            "path-down",
            f"{network}-network",
            f"the {network} network is down between {between}",
            impact=f"clients may not reach {' and '.join(cut_off)}" if cut_off else "",
            network=network,
            other=other,
            nodes=" and ".join(sorted(suspects)),
        )
        yield replace(alert, severity=Severity.CRITICAL) if cut_off else alert
    for one, other in broken:
        why = f"{one} and {other} are running, but cannot reach each other"
        yield make_alert("link-broken", f"{one}-{other}", why, one=one, other=other)


def _nodes_in_all_pairs(pairs: list[tuple[NodeName, NodeName]]) -> set[str]:
    return set(pairs[0]).intersection(*pairs)


def _channel_alerts(status: Status) -> Iterator[Alert]:
    view = status.notify
    if view is None:
        return
    for channel in view.channels:
        nodes_by_error: dict[str, list[str]] = {}
        for node, why in channel.nodes.items():
            if why and status.is_alive(node):
                nodes_by_error.setdefault(why, []).append(node)
        if nodes_by_error:
            whys = [
                f"sending from {' and '.join(names)} fails with {quote(why)}" for why, names in nodes_by_error.items()
            ]
            waiting = f" ({channel.waiting} waiting)" if channel.waiting else ""
            yield make_alert("notify-failed", channel.name, "; ".join(whys) + waiting)
