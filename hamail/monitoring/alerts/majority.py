"""Builds the alerts and explanations of a node that cannot reach a majority of the voters, or has no coordinator.

The coordinator is the Raft leader, which makes all decisions. Without a majority, a node cannot renew its leases, the
time-limited permissions to run its groups. A node is "rejoining" if it has lost its state file, and may not vote until
it has caught up.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from hamail.core.model.alerts import Alert
from hamail.core.model.base import NodeName
from hamail.core.model.node_reset import adopters, is_rejoining
from hamail.core.model.reason import Reason, reason, reason_code
from hamail.core.model.state import Phase, Severity
from hamail.core.model.status import GroupView, NodeView, Status
from hamail.core.state.proof_of_stop import DOUBTFUL_PHASES
from hamail.core.wording import render_remedy, render_statement
from hamail.core.wording.render import quote
from hamail.monitoring.alerts.kinds import make_alert

NO_COORDINATOR = "no-coordinator"
OLD_LOG_CODE = "unready.old_log"
NOT_CAUGHT_UP_CODES = ("unready.behind", OLD_LOG_CODE)
ELECTION_MS = 15_000  # An election may take this long on a machine that is short of processor time.


def quorum_alerts(status: Status, leaderless_ms: int = ELECTION_MS) -> Iterator[Alert]:
    """Yield at most one alert: that this node has left Raft after an error, has no majority, or knows no leader."""
    own_name = status.node
    if status.fault:
        yield make_alert("fail-stop", own_name, f"hamaild reports {quote(status.fault)}")
    elif not reaches_majority(status):
        missing = _missing_voters_reason(status)
        plan = "hamail waits for your command" if missing.code == "minority.rejoining" else ""
        impact = _impact_on_own_groups(status)
        yield make_alert(
            "no-majority",
            own_name,
            render_statement(missing),
            missing,
            impact=impact,
            plan=plan,
            step=render_remedy(missing),
        )
    elif not status.quorum:
        detail = f", and reports {quote(status.why_not_ready)}" if status.why_not_ready else ""
        what = "has not been able to write its log" if status.is_single else "knows of no coordinator"
        alert = make_alert(NO_COORDINATOR, own_name, f"{own_name} {what}{detail}")
        is_harmless = leaderless_ms < ELECTION_MS and _runs_without_coordinator(status)
        yield replace(alert, severity=Severity.WARNING) if is_harmless else alert


def _impact_on_own_groups(status: Status) -> str:
    """Return a sentence that names the groups which this node has to stop, or "".

    In maintenance, a group runs without a lease, and so need not stop.
    """
    own = [group for group in status.groups if group.owner == status.node and group.phase is Phase.ACTIVE]
    # `held` means that the executor on this node still runs some part of the group.
    running = [group.name for group in own if group.lease_ms or group.held]
    if not running or status.maintenance.on:
        return ""
    return f"{' and '.join(running)} will stop on {status.node} within seconds"


def _runs_without_coordinator(status: Status) -> bool:
    """True if no group waits for a decision. A node that has not caught up with the log cannot know that."""
    if status.own_node is None or reason_code(status.own_node.cause) in NOT_CAUGHT_UP_CODES:
        return False
    return bool(status.groups) and all(_needs_no_decision(group, status) for group in status.groups)


def _needs_no_decision(group: GroupView, status: Status) -> bool:
    if group.phase is Phase.IDLE:
        return group.stopped is not None
    has_lease = group.owner != status.node or bool(group.lease_ms)
    is_active_on_live_node = group.phase is Phase.ACTIVE and status.is_alive(group.owner or "")
    # `denied` means that the active node reports that it does not run the group after all.
    return is_active_on_live_node and has_lease and not group.denied


def is_in_short_election(status: Status) -> bool:
    """True if the groups run as before, and the coordinator has only just gone missing."""
    return any(alert.name == NO_COORDINATOR and alert.severity is Severity.WARNING for alert in status.alerts)


def reaches_majority(status: Status) -> bool:
    return len(_voting_nodes(status)) * 2 > len(status.voters)


def _voting_nodes(status: Status) -> list[NodeName]:
    """Return the voters that are alive and can vote.

    A node that has lost its state file answers, but cannot vote.
    """
    return [node.name for node in status.voters if node.alive and not is_rejoining(node.cause)]


def _missing_voters_reason(status: Status) -> Reason:
    """Return a Reason that lists the voters whose votes are missing, and advises what to do about them."""
    silent = [node for node in status.voters if not node.alive]
    silent.sort(key=lambda node: _switch_on_sort_key(node, status))
    names = tuple(node.name for node in silent)
    votes_needed = len(status.voters) // 2 + 1 - len(_voting_nodes(status))
    # Even all silent voters together would not make a majority, so live voters must have lost their state files.
    if votes_needed > len(silent):
        return _lost_state_files_reason(status, names)
    # This node has no configuration, so either the cluster is new or the node has lost its state.
    if not status.config_revision:
        join = reason("minority.join", nodes=names)
        return reason("minority.waiting", node=status.node, nodes=names, remedy=join)
    step = reason("minority.switch_on", nodes=names, count="one is" if votes_needed == 1 else f"{votes_needed} are")
    silences = tuple(reason("minority.silent", node=node.name, silent_ms=node.silent_ms) for node in silent)
    return reason("minority.missing", node=status.node, nodes=silences, remedy=step)


def _lost_state_files_reason(status: Status, silent: tuple[NodeName, ...]) -> Reason:
    """Return the Reason for when so many nodes have lost their state files that the others are no majority."""
    rejoining = tuple(node.name for node in status.voters if node.alive and is_rejoining(node.cause))
    survivors = tuple(node.name for node in status.voters if node.name not in rejoining)
    if survivors:
        step = reason("minority.adopt", silent=silent, nodes=tuple(adopters(status.voters)), survivors=survivors)
    else:
        step = reason("minority.no_log")
    return reason("minority.rejoining", node=status.node, nodes=rejoining, remedy=step)


def _switch_on_sort_key(node: NodeView, status: Status) -> tuple[bool, bool]:
    """Return a sort key for the order in which to switch unreachable nodes on.

    The former active node comes first, because it has the newest data and need not be fenced once it is back.
    """
    was_active = any(group.owner == node.name for group in status.groups)
    return not was_active, node.witness


def last_known_state(group: GroupView, status: Status) -> Reason:
    """Describe the group's state as far as this node knows it while the node has no majority.

    Without a majority, a node is certain only about the groups that it runs itself.
    """
    name = group.name
    me = status.node
    if status.is_single:
        return reason("minority.unwatched", group=name, node=me)
    why_unsure = reason("minority.passive", node=me) if status.fault else reason("minority.alone", node=me)
    if group.owner is None:
        return reason("minority.was_idle", group=name, why=why_unsure)
    if group.owner == me and group.phase is Phase.ACTIVE:
        if group.held or group.lease_ms:
            return _still_running_reason(group, status)
        # A server that answers without a vote has no majority either, so the group cannot be running there.
        rejoining = {node.name for node in status.nodes if node.alive and is_rejoining(node.cause)}
        others = tuple(node for node in group.nodes if node != me and node not in rejoining)
        if status.own_node is not None and reason_code(status.own_node.cause) in NOT_CAUGHT_UP_CODES:
            return reason("minority.restarted", group=name, node=me, others=others)
        if not status.fault:
            return reason("minority.stopped", group=name, node=me, others=others)
    if group.phase in DOUBTFUL_PHASES:
        return reason("minority.was_in_doubt", group=name, owner=group.owner, why=why_unsure)
    return reason("minority.was", group=name, phase=group.phase.value, owner=group.owner, why=why_unsure)


def _still_running_reason(group: GroupView, status: Status) -> Reason:
    if status.maintenance.on:  # In maintenance, the group keeps running even without a lease.
        return reason("minority.in_maintenance", group=group.name, node=status.node)
    if group.lease_ms:
        return reason("minority.must_stop", group=group.name, node=status.node, lease_ms=group.lease_ms)
    return reason("minority.not_stopped", group=group.name, node=status.node)


def why_without_majority(group: GroupView, status: Status, known: tuple[Reason, ...]) -> tuple[Reason, ...]:
    """Return the lines that `hamailctl why` prints on a node that has no majority.

    `known` holds the explanations derived from this node's Raft log, which may be outdated.
    """
    lines = [reason("why.minority", why=last_known_state(group, status))]
    if status.fault:
        lines.append(reason("why.minority", why=status.fault.rstrip(".")))
    elif not reaches_majority(status):
        missing = _missing_voters_reason(status)
        lines += [
            reason("why.minority", why=Reason(missing.code, missing.values)),
            reason("why.next", step=missing.remedy),
        ]
    past = [line for line in known if line.code in ("why.last_step", "why.last_move", "why.last_start")]
    if past:
        lines += [reason("why.last_known"), *past]
    return tuple(lines)
