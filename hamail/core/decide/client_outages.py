"""Decides whether a running group fails to serve its clients, and what hamail does about that (ADR 79).

A service that serves nobody is restarted once, unless its error shows that to be useless. If the outage goes on, the
group moves once, to a spare that has just rehearsed. It moves without either if a test proves that only this node has
the fault. Neither remedy ends the outage: only passed checks do.

An outage means that all users are shut out of something, such as logins. A spare is a node that could take over, and it
rehearses by making a trial run of the group's services.
"""

from msgspec import Struct
from msgspec.structs import replace

from hamail.core.decide import connectivity, outage_history, placement, resource_failover_rules
from hamail.core.decide.cluster_facts import Facts
from hamail.core.decide.outage_history import PATIENT, PROMPT, Pace, last_cleared_ms, recorded_outages
from hamail.core.model import resource_reports as reports
from hamail.core.model.base import GroupName, NodeName, ResourceName
from hamail.core.model.client_access import (
    BUSY_CAUSES,
    LASTING_MS,
    ClientAccess,
    ClientOutage,
    ClientView,
    OutageRestart,
    describe_outages,
    describe_ports,
    outages_of,
)
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.reason import Reason, reason, reason_code
from hamail.core.model.rehearsals import SpareProof
from hamail.core.model.state import ClusterState, Move, Phase, Trigger
from hamail.core.state import failure_policy, placement_vetoes
from hamail.core.timing import stretched_ms

MOVE_AFTER_MS = 40_000  # A proven fault moves the group only after this time, in which a slow restart can end.
CONFIRM_AHEAD_MS = 10_000  # The checks that confirm an outage may begin this long before the move.
CONFIRMED_FOR_MS = 60_000  # Their result counts for this long after they began.
DISTURBED_MS = 10_000  # A restart or a change of packages that is more recent than this may still be going on.
AFTER_SWITCHOVER_MS = 60_000  # An outage that begins this soon after a switchover is blamed on that switchover.
SHARED_AFTER_SWITCHOVER_MS = 20_000  # The same, for a fault that the test of a spare would not show.
# After these moves, the former node was well when the group left it.
PLANNED_TRIGGERS = (Trigger.SWITCHOVER, Trigger.FAILBACK, Trigger.LEFT, Trigger.STANDBY, Trigger.BAN)
FOLLOWED_MS = 600_000  # An outage that begins this soon after a move for an outage has followed the group.
# With one of these problems, the stop could end in a fence, or the group could not start or would lose mail elsewhere.
RISKY_CAUSES = frozenset(
    {
        reports.CAUSE_STORAGE_HELD,
        reports.CAUSE_UNWATCHED,
        reports.CAUSE_STORAGE_CLAIM,
        reports.CAUSE_ADDRESS_CONFLICT,
        reports.CAUSE_MAIL_OUTSIDE,
        "storage-slow",
        "storage-full",
        "address-elsewhere",
        "provider",
    }
)
# For each of these causes of an agent's outage, why hamail only reports it.
ONLY_REPORTED = {
    reports.CAUSE_OVERLOADED: reason("clients.busy"),
    reports.CAUSE_REFUSING: reason("clients.only_senders"),
}


class OutageVerdict(Struct, frozen=True):
    """What hamail does about an outage of the clients, and why: a move, a restart, or nothing."""

    why: Reason
    target: NodeName | None = None  # The node to move the group to, or None if the group stays.
    due_ms: int = 0  # The time of the move.
    is_confirmed: bool = False  # True if the evidence is fresh enough for the move.
    restart: OutageRestart | None = None


def client_view(state: ClusterState, facts: Facts, group: GroupName) -> ClientView | None:
    """Return whether the group's clients are served, or None if the group is not active on a reachable node."""
    group_state = state.group(group)
    if group_state.phase is not Phase.ACTIVE or group_state.owner is None:
        return None
    owner = facts.node(group_state.owner)
    if not owner.alive:
        return None
    access = owner.clients.get(group, ClientAccess(checked=True))
    faults = faults_inside(state, facts, group)
    # `unended` is an outage whose start is in the history, but not its end. While there is one, every fault counts as
    # an outage at once. Otherwise a fault must first last for `LASTING_MS`.
    unended = outage_history.unended_outage(state.events, group)
    outages = tuple(fault for fault in faults if unended or abs(facts.at_ms - fault.since_ms) >= LASTING_MS)
    # An outage is `missing` if nothing listens on its ports any more. With `hamailctl clear`, an administrator accepts
    # that. So such an outage is ignored if the port check is older than the last `clear`.
    given_up = access.outage is not None and access.outage.missing and last_cleared_ms(state, group) > access.cleared_ms
    if access.outage and not given_up:
        outages += (access.outage,)
    # Neither a restart nor a move ends an outage, and nor does the mere absence of a report.
    is_unchecked = unended is not None and not given_up and access.passed_since_ms != unended.since_ms
    if unended and is_unchecked and all(outage.partial for outage in outages):
        service_state = "doubt" if faults or access.doubt else "checking"
        return ClientView(
            state=service_state, outages=(unended,), why_not_moved=reason("clients.rechecking"), access=access
        )
    if outages:
        verdict = outage_verdict(state, facts, group, outages)
        return ClientView(
            state="not served",
            outages=outages,
            target=verdict.target,
            due_ms=verdict.due_ms,
            why_not_moved=None if verdict.target else verdict.why,
            restart=verdict.restart,
            access=access,
        )
    is_in_doubt = bool(faults or access.doubt or given_up)
    if access.checked and not is_in_doubt:
        return ClientView(state="served", access=access)
    return ClientView(state="doubt" if is_in_doubt else "checking", access=access)


def faults_inside(state: ClusterState, facts: Facts, group: GroupName) -> tuple[ClientOutage, ...]:
    """Return the faults that shut out all users according to the active node's agents, however new they are."""
    troubles = facts.node(state.group(group).owner or "").troubles.get(group, {})
    optional = {resource.name for resource in state.spec.groups[group].resources if not resource.critical}
    failing = (name for name in sorted(troubles) if troubles[name].outage and name not in optional)
    return tuple(outage for name in failing for outage in outages_of(name, troubles[name]))


def serves_nobody(state: ClusterState, facts: Facts, group: GroupName) -> bool:
    """True if a critical resource is down on the active node, or if a fault other than overload shuts out all users."""
    view = client_view(state, facts, group)
    outages = view.outages if view else ()
    is_shut_out = any(not outage.partial and not outage.busy for outage in outages)
    return is_shut_out or _critical_resource_down(state, facts, group) is not None


def why_unserved(state: ClusterState, facts: Facts, group: GroupName) -> Reason | None:
    """Return what keeps a group from serving its users, although it is active on a reachable node, or None."""
    view = client_view(state, facts, group)
    if view is None:
        return None
    if resource := _critical_resource_down(state, facts, group):
        return reason("plan.resource_down", resource=resource)
    outages = tuple(outage for outage in view.outages if not outage.partial)
    return reason("plan.shut_out", what=describe_outages(outages)) if outages else None


def _critical_resource_down(state: ClusterState, facts: Facts, group: GroupName) -> ResourceName | None:
    troubles = facts.node(state.group(group).owner or "").troubles.get(group, {})
    critical = (resource.name for resource in state.spec.groups[group].resources if resource.critical)
    return next((name for name in critical if name in troubles and troubles[name].down), None)


def outage_verdict(
    state: ClusterState, facts: Facts, group: GroupName, outages: tuple[ClientOutage, ...]
) -> OutageVerdict:
    """Return what is restarted because of these outages, and where and when the group moves or why it stays."""
    if why := _why_left_alone(state, facts, group, outages):
        return OutageVerdict(why)
    outage = _Outage(state, facts, group, outages)
    back = outage.node_before_planned_move()
    way_back = outage.go_back(back) if back else None
    # While the former node is not well, as during its reboot, the usual remedies apply.
    return way_back if way_back and way_back.target else outage.remedy()


class _Outage:
    """The present outages of one group's clients, and the choice of their remedy."""

    def __init__(self, state: ClusterState, facts: Facts, group: GroupName, outages: tuple[ClientOutage, ...]) -> None:
        self._state = state
        self._facts = facts
        self._group = group
        self._outages = outages
        self._owner = state.group(group).owner or ""
        self._access = facts.node(self._owner).clients.get(group, ClientAccess())
        self._troubles = facts.node(self._owner).troubles.get(group, {})
        self._last_move = next((move for move in reversed(state.moves) if move.group == group), None)
        # The outages that call for a remedy. Partial outages are left out. So are missing listeners, because an
        # administrator may have removed them on purpose.
        self._unwanted = tuple(
            outage for outage in outages if not (outage.partial or outage.missing or self._why_only_reported(outage))
        )
        # These outages are proven to be faults of this node alone.
        self._proven = tuple(
            outage for outage in self._unwanted if not (outage.shared or outage.queued or self._is_busy(outage))
        )
        # These outages would show in a spare's rehearsal too, if the spare had the same fault.
        self._rehearsable = tuple(filter(self._is_rehearsable, self._unwanted))
        most_telling = self._proven or self._rehearsable or self._unwanted or outages
        self._earliest = min(most_telling, key=lambda outage: outage.since_ms)
        self._began_ms = outage_history.open_outage_began_ms(state.events, group) or self._earliest.since_ms

    def _cause_of(self, outage: ClientOutage) -> str:
        trouble = self._troubles.get(outage.resource)
        return trouble.cause if trouble else ""

    def _why_only_reported(self, outage: ClientOutage) -> Reason | None:
        return None if outage.ports else ONLY_REPORTED.get(self._cause_of(outage))

    def _is_rehearsable(self, outage: ClientOutage) -> bool:
        """A rehearsal has no load, sends no mail out, and is not reached through the network."""
        if any(trouble.cause in BUSY_CAUSES for trouble in self._troubles.values()):
            return False
        return outage.connects if outage.ports else not (outage.kind == "sending" and outage.queued)

    def _pace(self) -> Pace:
        """Return PROMPT if a rehearsal can blame this node, and a spare is likely to pass it."""
        if self._proven or not self._rehearsable:
            return PATIENT
        for spare in placement.candidates(self._state, self._facts, self._group):
            has_passed = spare.proof and spare.proof.good_for_outage_ms
            if spare.node != self._owner and has_passed and spare.can_take_over and not spare.flaws:
                return PROMPT
        return PATIENT

    def _is_busy(self, outage: ClientOutage) -> bool:
        """True if the outage may be caused by overload."""
        if outage.busy:
            return True
        return bool(outage.ports) and any(trouble.cause in BUSY_CAUSES for trouble in self._troubles.values())

    def _wait_ends_ms(self, wait_ms: int, *times_ms: int) -> int:
        """Return the end of a wait that begins with the outage, or at the latest of `times_ms`.

        A restart or an upgrade during the outage may be its real cause, so the wait begins again after it.
        """
        since_ms = max(self._earliest.since_ms, self._access.disturbed_ms, *times_ms)
        return since_ms + stretched_ms(wait_ms, self._state.spec.detection_ms)

    def node_before_planned_move(self) -> NodeName | None:
        """Return the node that served the clients until a planned move caused this outage, or None.

        Overload is not blamed on the move, because all clients reconnect after one.
        """
        move = self._last_move
        window_ms = AFTER_SWITCHOVER_MS if self._proven else SHARED_AFTER_SWITCHOVER_MS
        is_soon = self._began_ms < self._state.group(self._group).since_ms + window_ms
        if move is None or not is_soon:
            return None
        if all(self._is_busy(outage) or self._why_only_reported(outage) for outage in self._outages):
            return None
        return move.source if _is_caused_by_planned_move(self._state, move, self._began_ms) else None

    def go_back(self, node: NodeName) -> OutageVerdict:
        """Return the move back to `node`. It has just served the clients, so no other evidence is needed."""
        move = self._move(self._wait_ends_ms(MOVE_AFTER_MS), back=node)
        is_undisturbed = self._access.disturbed_ms <= max(self._began_ms, self._state.group(self._group).since_ms)
        return replace(move, due_ms=0, is_confirmed=True) if move.target and is_undisturbed else move

    def remedy(self) -> OutageVerdict:
        """Return the next restart or the move, or why the group is left as it is."""
        state = self._state
        group = self._group
        move = self._last_move
        if move is not None and _has_followed_group(state, move, self._began_ms):
            return OutageVerdict(reason("clients.followed", group=group, source=move.source))
        if not self._unwanted:
            if why := next(filter(None, map(self._why_only_reported, self._outages)), None):
                return OutageVerdict(why)
            is_partial = all(outage.partial for outage in self._outages)
            return OutageVerdict(reason("clients.partial" if is_partial else "clients.removed"))
        restarted = outage_history.restarts_for_outage(state, group, self._began_ms)
        pace = self._pace()
        restart = self._next_restart(restarted, pace)
        if self._proven:
            quick = self._move_unless_barred(self._wait_ends_ms(MOVE_AFTER_MS))
            return quick if quick.target else replace(quick, restart=restart)
        if restart:
            return OutageVerdict(reason("clients.restart_first", resource=restart.resource), restart=restart)
        if why := self._why_no_move_on_trial():
            return OutageVerdict(why)
        due_ms = (
            self._wait_ends_ms(pace.after_restart_ms, *restarted.values())
            if restarted
            else self._wait_ends_ms(pace.move_ms)
        )
        rehearsed_ms = outage_history.fresh_rehearsal_from_ms(state, group, self._began_ms, pace)
        return self._move_unless_barred(due_ms, rehearsed_ms)

    def _why_no_move_on_trial(self) -> Reason | None:
        """Return why the group must not move without a proof that the move helps, or None.

        Such a move must neither undo what an administrator did nor risk a greater outage.
        """
        # The agent of a stack knows whether an administrator has stopped the container of a port.
        is_told_by_agent = GroupParts(self._state.spec.groups[self._group]).stack is not None
        if not is_told_by_agent and any(outage.missing and not outage.partial for outage in self._outages):
            return reason("clients.removed")
        why = connectivity.why_every_fence_ends_majority(self._state.spec, self._facts, self._owner)
        return why and reason("clients.unfenceable", why=why)

    def _next_restart(self, restarted: dict[ResourceName, int], pace: Pace) -> OutageRestart | None:
        """Return the restart of the next service that reports an outage, or None.

        A service that might not start again is left running. Nothing is restarted if an error blames something
        else, such as the database, because the errors of the other services are then its effects.
        """
        if any(self._cause_of(outage) in reports.CAUSES_OUTSIDE_THE_SERVICE for outage in self._unwanted):
            return None
        reporting = {outage.resource for outage in self._unwanted}
        for name, trouble in self._troubles.items():
            if trouble.cause in reports.CAUSES_THAT_PREVENT_A_START:
                reporting.discard(name)
        resources = self._state.spec.groups[self._group].resources
        waiting = [outage.name for outage in resources if outage.name in reporting and outage.name not in restarted]
        if not waiting:
            return None
        due_ms = max(restarted.values()) if restarted else self._wait_ends_ms(pace.restart_ms)
        # An administrator may just have repaired the fault, so the checks get time to notice that.
        released_ms = outage_history.last_release_ms(self._state, self._group)
        due_ms = max(due_ms, self._wait_ends_ms(pace.after_restart_ms, released_ms))
        why = reason(outage_history.RESTART, what=describe_outages(self._unwanted), detail=self._earliest.text)
        return OutageRestart(resource=waiting[0], due_ms=due_ms, why=why)

    def _move_unless_barred(self, due_ms: int, rehearsed_ms: int = 0) -> OutageVerdict:
        """Return the move, unless a restart may still be going on or the group has reached its failover limit."""
        state = self._state
        group = self._group
        at_ms = self._facts.at_ms
        disturbed_ms = self._access.disturbed_ms
        if disturbed_ms and at_ms - disturbed_ms < DISTURBED_MS:
            return OutageVerdict(reason("clients.restarting"))
        if reached_limit := failure_policy.exhausted_limit(state.spec.groups[group], state.group(group), at_ms):
            return OutageVerdict(failure_policy.limit_reached_reason(group, reached_limit))
        return self._move(due_ms, rehearsed_ms=rehearsed_ms)

    def _move(self, due_ms: int, *, back: NodeName | None = None, rehearsed_ms: int = 0) -> OutageVerdict:
        """Choose the target. It needs a rehearsal that has passed since `rehearsed_ms`, unless that is 0."""
        state = self._state
        facts = self._facts
        group = self._group
        nodes = (back,) if back else state.spec.groups[group].nodes
        objections = {
            spare.node: _why_not_target(state, facts, group, spare, self._outages)
            or _why_unrehearsed(spare, rehearsed_ms)
            for spare in placement.candidates(state, facts, group)
            if spare.node != self._owner and spare.node in nodes
        }
        target = next((node for node, why in objections.items() if why is None), None)
        if target is None:
            whys = tuple(filter(None, objections.values()))
            return OutageVerdict(reason("gateway.no_target", whys=whys) if whys else reason("stay.no_other_node"))
        why = reason(
            "clients.move",
            node=self._owner,
            what=describe_outages(self._outages),
            detail=self._earliest.text,
            resource=self._earliest.resource,
            unit=self._earliest.unit,
            since_ms=min(self._began_ms, *(outage.since_ms for outage in self._outages)),
            back=back is not None,
        )
        confirmed = is_confirmed(self._access, due_ms, facts.at_ms, state.spec.detection_ms)
        return OutageVerdict(why, target, due_ms, confirmed)


def is_confirmed(access: ClientAccess, due_ms: int, at_ms: int, detection_ms: int) -> bool:
    """True if the checks and the spares' tests have been repeated for a move that is due at that time."""
    earliest_ms = due_ms - CONFIRM_AHEAD_MS
    oldest_valid_ms = at_ms - stretched_ms(CONFIRMED_FOR_MS, detection_ms)
    return access.confirmed_ms >= max(earliest_ms, oldest_valid_ms)


def _is_caused_by_planned_move(state: ClusterState, move: Move, began_ms: int) -> bool:
    """True if this is a planned move before which clients were served."""
    group_state = state.group(move.group)
    planned = move.trigger in PLANNED_TRIGGERS and move.source not in (None, group_state.owner)
    recorded = recorded_outages(state.events, move.group)
    down_before = any(begin < move.started_at_ms < (end or began_ms) for begin, end in recorded)
    return planned and not down_before and move.started_at_ms <= began_ms


def _has_followed_group(state: ClusterState, move: Move, began_ms: int) -> bool:
    """True if the outage began before the move, or soon after a move for an outage. Moving did not help then."""
    if move.source is None or last_cleared_ms(state, move.group) > move.started_at_ms:
        return False
    window_ms = FOLLOWED_MS if reason_code(move.reason) == "clients.move" else 0
    return began_ms < move.started_at_ms + window_ms


def _why_left_alone(
    state: ClusterState, facts: Facts, group: GroupName, outages: tuple[ClientOutage, ...]
) -> Reason | None:
    """Return why hamail neither restarts nor moves the group, however good its spares are."""
    group_state = state.group(group)
    troubles = facts.node(group_state.owner or "").troubles.get(group, {}).values()
    if maintenance := placement_vetoes.maintenance_reason(state, group):
        return maintenance
    needed = resource_failover_rules.troubles_of_needed(state, facts, group)
    if order := resource_failover_rules.why_move_undoes_order(needed):
        return order
    if group_state.restart is not None or any(trouble.cause == "restarting" for trouble in needed.values()):
        return reason("clients.restarting")
    # Nothing is known about how long such a server needs to start, so not even a switchover is undone.
    if not any(outage.resource for outage in outages):
        return reason("clients.other_server")
    if risks := tuple(trouble.text for trouble in troubles if trouble.cause in RISKY_CAUSES):
        return reason("clients.risky", details=risks)
    return None


def _why_unrehearsed(spare: placement.NodeRating, since_ms: int) -> Reason | None:
    proof = spare.proof or SpareProof()
    if proof.good_for_outage_ms >= since_ms:
        return None
    return reason("clients.unrehearsed", node=spare.node, why="" if proof.is_due else proof.untested)


def _why_not_target(
    state: ClusterState, facts: Facts, group: GroupName, rating: placement.NodeRating, outages: tuple[ClientOutage, ...]
) -> Reason | None:
    node = rating.node
    spare = facts.node(node)
    access = facts.node(state.group(group).owner or "").clients.get(group, ClientAccess())
    if not rating.eligible:
        return reason("gateway.unable", node=node, why=rating.cause)
    fatal = reports.describe_flaws(tuple(flaw for flaw in spare.flaws.get(group, ()) if flaw.outage))
    doubt = placement.blocking_test_error(state, facts, group, node) or rating.unlinked or fatal
    if doubt:
        return reason("stay.test_failed", node=node, detail=doubt)
    failing = {port for outage in outages if outage.kind == "connect" for port in outage.ports}
    closed = access.closed.get(node, ())
    filtered = failing.intersection(access.filtered.get(node, ()))
    if ports := {*closed, *filtered}:
        return reason("clients.closed", node=node, ports=describe_ports(tuple(sorted(ports))))
    if spare.gateway.counts_as_lost:
        return reason("check.target_no_gateway", target=node, group=group)
    # A spare that this node cannot reach cannot be asked for a new test. Its last regular one must do.
    if group not in spare.spare or not (node in access.retested or spare.is_relayed):
        return reason("clients.untested", node=node)
    return placement.recent_failure_reason(state, facts, group, node)
