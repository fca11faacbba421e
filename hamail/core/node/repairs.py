"""Handles the failed resources of this node's groups: it restarts them in place, moves the group, or gives up.

This runs on the active node. A `notice` is a message from the executor about one resource, and its `epoch` is the
number of the group's assignment to this node. A failure is "fatal" if a restart on this node is not expected to cure
it.
"""

from dataclasses import dataclass

from msgspec.structs import replace

from hamail.core.decide import placement, resource_failover_rules
from hamail.core.decide.resource_failover_rules import StayReason
from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.base import Epoch, GroupName, LogIndex, NodeName, ResourceName
from hamail.core.model.reason import Reason, Text, reason
from hamail.core.model.resource_reports import Trouble
from hamail.core.model.state import Phase
from hamail.core.node import group_actions
from hamail.core.node.engine_interfaces import EngineContext, LocalMachine
from hamail.core.node.last_served import LastServedTracker
from hamail.core.node.log_reports import PendingReports
from hamail.core.node.resource_reports import ResourceProblems
from hamail.core.quorum.lease import MS
from hamail.core.state import failure_policy, placement_vetoes, replica_eligibility
from hamail.core.state.failure_policy import gave_up_reason
from hamail.core.wording import render_reason

TRIES_MIN = 2  # The minimum number of local restarts before hamail gives up on a resource.


@dataclass
class ResourceOutage:
    """The outage of a resource that has not run since `since_ns`, either here or on the group's previous nodes."""

    epoch: Epoch
    since_ns: int
    tries: int = 0  # The number of failed restarts.
    # The other nodes that were able to start the group when hamail gave up on the resource, as (node, log index of its
    # join). It is None until hamail gives up.
    able_nodes: set[tuple[NodeName, LogIndex]] | None = None
    resumed: bool = False  # True if repairs have just resumed after hamail had given up.


class GiveUpPolicy:
    """Stops repairing a resource once it has kept failing to start for the configured `give_up_after` time.

    This is the last step after restarts and failovers.
    """

    def __init__(self, ctx: EngineContext, troubles: ResourceProblems) -> None:
        self.ctx = ctx
        self.troubles = troubles
        self._outages: dict[tuple[GroupName, ResourceName], ResourceOutage] = {}

    def _outage(self, notice: a.ResourceFailed) -> ResourceOutage | None:
        outage = self._outages.get((notice.group, notice.resource))
        return outage if outage is not None and outage.epoch == notice.epoch else None

    def record_failure(self, n: a.ResourceFailed, *, restarting: bool, ran: bool) -> None:
        """Record a failure of a resource.

        `restarting` is true if the failure is a failed restart. `ran` is true if the resource was up until this
        failure.
        """
        outage = self._outage(n)
        if outage is None or (ran and not restarting):
            before_ms = 0 if ran or not n.fatal else self._down_before_ms(n)
            outage = self._outages[n.group, n.resource] = ResourceOutage(n.epoch, self.ctx.now_ns - before_ms * MS)
        outage.tries += restarting

    def down_ms(self, notice: a.ResourceFailed) -> int:
        """Return how long the resource has been down.

        The time includes the outage on previous nodes, so that moving the group cannot postpone giving up forever.
        """
        outage = self._outage(notice)
        return (self.ctx.now_ns - outage.since_ns) // MS if outage else 0

    def _down_before_ms(self, n: a.ResourceFailed) -> int:
        """Return how long the resource was down before its failure moved the group here, or 0 without such a move."""
        move = next((m for m in reversed(self.ctx.state.moves) if (m.group, m.epoch) == (n.group, n.epoch)), None)
        # The reason of such a move names the failed resource, and its nested `detail` says how long that was down.
        match move and move.reason:
            case Reason(values={"resource": n.resource, "detail": Reason(values={"down_ms": int(down_ms)})}):
                return down_ms
        return 0

    def resume(self, group: GroupName) -> None:
        """Restart the give-up timers of the group's resources, because an administrator may have fixed the cause."""
        for key, outage in self._outages.items():
            if key[0] == group:
                self._outages[key] = ResourceOutage(
                    outage.epoch, self.ctx.now_ns, resumed=outage.able_nodes is not None
                )

    def is_due(self, notice: a.ResourceFailed) -> bool:
        """True if it is time to give up: the resource is still down after `give_up_after` and enough restarts."""
        spec = self.ctx.state.spec.groups.get(notice.group)
        outage = self._outage(notice)
        if spec is None or not spec.give_up_ms or outage is None or outage.tries < TRIES_MIN:
            return False
        return (
            self.down_ms(notice) >= spec.give_up_ms
            and self.troubles.get_problem(notice.group, notice.epoch, notice.resource) is not None
        )

    def blocks_repair(self, n: a.ResourceFailed) -> bool:
        """True if the resource must not be repaired now, because hamail has given up on it or is waiting for the shared
        disk.

        After giving up, hamail resumes the repairs when another node comes back or becomes able to start the group.
        """
        if self.troubles.host.waits_for_disk(n.group):
            # Keep resetting the timer for giving up, so that the wait for the shared disk does not count towards it.
            self.resume(n.group)
            return True
        outage = self._outage(n)
        if outage is not None and self.is_due(n):
            # It is time to give up, or hamail already has. But a newly able node makes another try worthwhile.
            previously_able = outage.able_nodes
            outage.able_nodes = self._able_nodes(n.group)
            if previously_able is not None and outage.able_nodes - previously_able:
                self.resume(n.group)
        elif outage is not None and outage.able_nodes is not None:
            # hamail had given up on the resource, but `give_up_after` has been raised since. So resume the repairs.
            outage.able_nodes = None
            outage.resumed = True
        self._publish(n, given_up=self.is_due(n))
        return self.is_due(n)

    def take_resumed_flag(self, notice: a.ResourceFailed) -> bool:
        """Return True, only once, if repairs have just resumed after hamail had given up on the resource.

        The last failure is then old, so the caller should try a restart before it moves the group.
        """
        if (outage := self._outage(notice)) is None:
            return False
        resumed = outage.resumed
        outage.resumed = False
        return resumed

    def _able_nodes(self, group: GroupName) -> set[tuple[NodeName, LogIndex]]:
        state = self.ctx.state
        facts = self.ctx.facts()
        others = (node for node in state.spec.groups[group].nodes if node != self.ctx.me)
        return {
            (node, state.node(node).incarnation_index)
            for node in others
            if placement.can_start(state, facts, group, node)
        }

    def _publish(self, notice: a.ResourceFailed, *, given_up: bool) -> None:
        """Show in the status whether hamail has given up, and record giving up once in the history."""
        trouble = self.troubles.get_problem(notice.group, notice.epoch, notice.resource)
        if trouble is None or trouble.given_up == given_up:
            return
        self.troubles.set_problem(notice.group, notice.epoch, notice.resource, replace(trouble, given_up=given_up))
        if given_up:
            why = gave_up_reason(self.ctx.state.spec.groups[notice.group], notice.resource, self.ctx.me)
            self.troubles.annotate(notice.group, notice.resource, reason("chain.gave_up_event", why=why), warning=True)


# The pause between restarts of a resource that is past its restart limit while its group cannot move.
RESTART_PAUSE_MS = 5000
LONG_OUTAGE_MS = 60_000  # A resource that has been down this long is restarted less often.
LONG_OUTAGE_PAUSE_MS = 30_000
# The failure cause of a resource that another program stopped. It does not count towards the restart limit.
STOPPED_BY_OTHERS_CAUSE = "restarting"


class RestartFailed(a.ResourceFailed, frozen=True, kw_only=True):
    """A failure that a restart did not cure. `detail` is the restart's error."""

    first: Text  # The failure that caused the restart.


def _why_failed(notice: a.ResourceFailed) -> Text:
    return (
        reason("repair.restart_failed", first=notice.first, detail=notice.detail)
        if isinstance(notice, RestartFailed)
        else notice.detail
    )


class RepairManager:
    """Decides for each failed resource whether to restart it here or to move its group, and does so."""

    def __init__(
        self,
        ctx: EngineContext,
        host: LocalMachine,
        reports: PendingReports,
        troubles: ResourceProblems,
        served: LastServedTracker,
    ) -> None:
        self.ctx = ctx
        self.host = host
        self.reports = reports
        self.troubles = troubles
        self.served = served
        self.giving_up = GiveUpPolicy(ctx, troubles)
        self._broken: dict[tuple[GroupName, ResourceName], a.ResourceFailed] = {}  # Failures that still await a repair.
        self._restarts: dict[tuple[GroupName, ResourceName], list[int]] = {}  # The times of recent restarts.
        self._restart_reasons: dict[tuple[GroupName, ResourceName], Text] = {}
        # For each resource that cannot run here, when hamail began to postpone moving its group.
        self._stay_since_ns: dict[tuple[GroupName, ResourceName], int] = {}
        # When each resource went down. The entry is removed once the resource is repaired.
        self._down_ns: dict[tuple[GroupName, ResourceName], int] = {}
        # For each failed resource, the last reason in the history why its group stays here, to avoid duplicates.
        self._recorded_stay_reasons: dict[tuple[GroupName, ResourceName], str] = {}
        # Resources being restarted after another program stopped them. These restarts do not count as failures.
        self._uncounted: set[tuple[GroupName, ResourceName]] = set()

    def adopt_failures(self, groups: dict[GroupName, a.GroupStatus]) -> None:
        """Copy the executor's list of failed resources, which may have been reported only to a previous hamaild."""
        self._broken.clear()
        for group, status in groups.items():
            for resource, state in status.resources.items():
                if state == "failed":
                    detail = "it had failed before hamaild was restarted"
                    self.on_resource_failed(
                        a.ResourceFailed(group=group, epoch=status.epoch, resource=resource, detail=detail)
                    )

    def on_resource_failed(self, notice: a.ResourceFailed) -> None:
        status = self.host.held.get(notice.group)
        if status is None or status.epoch != notice.epoch or status.state not in ("starting", "up"):
            return
        if status.state == "up" and status.resources.get(notice.resource) == "starting":
            # Ignore the failure, because the resource is being restarted and the executor will report the restart's
            # result.
            return
        ran = status.resources.get(notice.resource) in ("up", "degraded")
        self.giving_up.record_failure(notice, restarting=isinstance(notice, RestartFailed), ran=ran)
        self._broken.setdefault((notice.group, notice.resource), notice)
        self.host.set_resource_state(notice.group, notice.epoch, notice.resource, "failed")
        is_missing_from_start = status.state == "starting" and not ran  # The restart may take as long to fail.
        if (notice.fatal or is_missing_from_start) and self._why_stay(notice) is not None:
            if self.troubles.get_problem(notice.group, notice.epoch, notice.resource) is None:
                self._down_ns[notice.group, notice.resource] = self.ctx.now_ns
            trouble = Trouble(
                text=notice.detail or render_reason(_why_failed(notice)),
                cause=notice.cause,
                shared=notice.shared,
                down=True,
                since_ms=self.ctx.at_ms,
            )
            self.troubles.set_problem(notice.group, notice.epoch, notice.resource, trouble)
        else:
            self._down_ns.pop((notice.group, notice.resource), None)
            self.troubles.clear_problem(notice.group, notice.epoch, notice.resource)

    def take_failure(self, group: GroupName, resource: ResourceName) -> a.ResourceFailed | None:
        """Remove and return the resource's pending failure, because an administrator's command will repair it."""
        self.giving_up.resume(group)
        return self._broken.pop((group, resource), None)

    def on_resource_up(self, notice: a.ResourceUp) -> None:
        """Drop the pending failure of a resource that works again, for example because an administrator fixed it."""
        broken = self._broken.get((notice.group, notice.resource))
        if broken is not None and broken.epoch == notice.epoch:
            del self._broken[notice.group, notice.resource]

    @property
    def busy(self) -> bool:
        """True if a failure awaits a repair."""
        return any(not self.giving_up.is_due(notice) for notice in self._broken.values())

    def step(self) -> None:
        """Act on the failures of each group that is up and not in maintenance."""
        self.troubles.step()
        for key, notice in list(self._broken.items()):
            if placement_vetoes.maintenance_reason(self.ctx.state, notice.group):
                continue
            status = self.host.held.get(notice.group)
            if status is None or status.epoch != notice.epoch:
                del self._broken[key]
            elif status.state == "up" and not self.giving_up.blocks_repair(notice) and self._is_pause_over(key, notice):
                del self._broken[key]
                self._repair(notice)
        for group, status in self.host.held.items():
            self._move_group_off_failed_disk(group, status.epoch)

    def _move_group_off_failed_disk(self, group: GroupName, epoch: Epoch) -> None:
        """If the primary's own disk has failed and it runs from another node's disk, move the group as soon as that is
        allowed. No local restart is tried.
        """
        ctx = self.ctx
        group_state = self.ctx.state.group(group)
        if (group_state.epoch, group_state.phase) != (epoch, Phase.ACTIVE) or self.reports.has_pending(group, epoch):
            return
        for resource, copy in replica_eligibility.copies_on(group_state, ctx.me).items():
            if copy.current:
                continue  # Wait until the log marks the failed disk's replica as outdated.
            own = placement.copy_report(ctx.facts(), group, resource, ctx.me)
            if own is not None and own.diskless:
                failure = a.ResourceFailed(group=group, epoch=epoch, resource=resource, detail=own.detail)
                if not placement_vetoes.maintenance_reason(ctx.state, group) and self._why_stay(failure) is None:
                    self._request_failover(failure, reason("repair.fatal"))

    def _recent_restarts(self, key: tuple[GroupName, ResourceName]) -> list[int]:
        spec = self.ctx.state.spec.groups.get(key[0])
        window_ns = (spec.restarts_window_ms if spec else 0) * MS
        return [at for at in self._restarts.get(key, []) if at > self.ctx.now_ns - window_ns]

    def _restart_count(self, key: tuple[GroupName, ResourceName]) -> int:
        """Return the resource's restarts within the configured time window, including those by an earlier hamaild."""
        ctx = self.ctx
        spec = ctx.state.spec.groups[key[0]]
        group_state = ctx.state.group(key[0])
        return max(
            len(self._recent_restarts(key)),
            failure_policy.restart_counts(spec, group_state, ctx.me, ctx.at_ms).get(key[1], 0),
        )

    def _failed_resource(self, notice: a.ResourceFailed) -> resource_failover_rules.FailedResource:
        status = self.host.held.get(notice.group)
        states = status.resources if status is not None else {}
        working = frozenset(name for name, state in states.items() if state in ("up", "degraded"))
        return resource_failover_rules.FailedResource(
            group=notice.group, resource=notice.resource, fatal=notice.fatal, shared=notice.shared, working=working
        )

    def _why_stay(self, notice: a.ResourceFailed) -> StayReason | None:
        """Return why this failure does not move the group, or None if the group may move.

        If the move is only delayed, the first call starts the timer for that delay.
        """
        ctx = self.ctx
        stay = resource_failover_rules.why_group_stays(ctx.state, ctx.facts(), self._failed_resource(notice))
        if stay is None or not stay.patient:
            return stay
        since_ns = self._stay_since_ns.setdefault((notice.group, notice.resource), ctx.now_ns)
        return stay if ctx.now_ns - since_ns < self._move_delay_ms(notice) * MS else None

    def _move_delay_ms(self, notice: a.ResourceFailed) -> int:
        return resource_failover_rules.move_delay_ms(self.ctx.state, self._failed_resource(notice), self.ctx.at_ms)

    def _record_why_group_stays(self, notice: a.ResourceFailed, stay: StayReason) -> None:
        """Record once in the history that the failure policy keeps the group from moving."""
        ctx = self.ctx
        key = (notice.group, notice.resource)
        if not stay.kind or self._recorded_stay_reasons.get(key) == stay.kind:
            return
        self._recorded_stay_reasons[key] = stay.kind
        patience_ms = self._move_delay_ms(notice)
        give_up_ms = ctx.state.spec.groups[notice.group].give_up_ms
        sentence = reason(
            "repair.held",
            group=notice.group,
            node=ctx.me,
            resource=notice.resource,
            why=stay.why,
            pause_ms=RESTART_PAUSE_MS,
            patience_ms=patience_ms if stay.patient and not 0 < give_up_ms <= patience_ms else 0,
        )
        ctx.propose(
            f"held {notice.group} {notice.resource}",
            c.Annotate(at_ms=ctx.at_ms, group=notice.group, node=ctx.me, event="policy", sentence=sentence),
        )

    def on_group_cleared(self, group: GroupName) -> None:
        """Reset the group's failure counts on an administrator's command."""
        self.giving_up.resume(group)
        self._restarts = {key: at for key, at in self._restarts.items() if key[0] != group}
        self._recorded_stay_reasons = {key: why for key, why in self._recorded_stay_reasons.items() if key[0] != group}
        self._stay_since_ns = {key: at for key, at in self._stay_since_ns.items() if key[0] != group}

    def _is_pause_over(self, key: tuple[GroupName, ResourceName], notice: a.ResourceFailed) -> bool:
        """True if the failure may be repaired now.

        A pause applies only if the group cannot move, and the failure is fatal or the restart limit is reached.
        """
        spec = self.ctx.state.spec.groups.get(notice.group)
        recent = self._recent_restarts(key)
        is_below_limit = spec is not None and self._restart_count(key) < spec.restarts and not notice.fatal
        if spec is None or not recent or is_below_limit or _was_stopped_by_others(notice) or not self._why_stay(notice):
            return True
        now_ns = self.ctx.now_ns
        is_long_outage = now_ns - self._down_ns.get(key, now_ns) > LONG_OUTAGE_MS * MS
        return now_ns - recent[-1] >= (LONG_OUTAGE_PAUSE_MS if is_long_outage else RESTART_PAUSE_MS) * MS

    def _repair(self, n: a.ResourceFailed) -> None:
        """Restart the failed resource, or request a failover if the failure policy calls for one."""
        ctx = self.ctx
        key = (n.group, n.resource)
        spec = ctx.state.spec.groups.get(n.group)
        if spec is None:
            return
        # Another program stopped the resource. Restart it without counting a failure, because this node is not at
        # fault.
        if _was_stopped_by_others(n):
            ctx.note("warning", f"{n.resource} of {n.group} is started by hamail: {n.detail}")
            self._restart_reasons[key] = n.detail
            self._uncounted.add(key)
            self._restart(n)
            return
        recent = self._recent_restarts(key)
        count = self._restart_count(key)
        stay_reason = self._why_stay(n)
        resumed = self.giving_up.take_resumed_flag(n)
        decision = group_actions.decide_repair(spec, count, n.fatal, stay_reason is None and not resumed)
        if stay_reason is not None and (n.fatal or count >= spec.restarts):
            self._record_why_group_stays(n, stay_reason)
        else:
            self._recorded_stay_reasons.pop(key, None)
        ctx.note(
            "warning",
            f"{n.resource} of {n.group} failed: {render_reason(_why_failed(n))}; {render_reason(decision.why)}",
        )
        self._restart_reasons[key] = _why_failed(n)
        if decision.move:
            self._request_failover(n, decision.why)
            return
        self._restarts[key] = [*recent, ctx.now_ns]
        self._restart(n)

    def _restart(self, notice: a.ResourceFailed) -> None:
        self.host.set_resource_state(notice.group, notice.epoch, notice.resource, "starting")
        self.host.ask_executor(
            a.RestartResource(id=self.host.next_id(), group=notice.group, epoch=notice.epoch, resource=notice.resource)
        )

    def _request_failover(self, notice: a.ResourceFailed, why: Reason) -> None:
        ctx = self.ctx
        down_ms = self.giving_up.down_ms(notice)
        detail = reason("repair.given_up", failure=_why_failed(notice), why=why, down_ms=down_ms)
        failed = c.GroupFailed(
            at_ms=ctx.at_ms,
            group=notice.group,
            node=ctx.me,
            epoch=notice.epoch,
            resource=notice.resource,
            detail=detail,
            served_ms=self.served.until_ms(notice.group, notice.epoch),
        )
        self.reports.submit(f"failed {notice.group} {notice.epoch}", failed)
        self._stay_since_ns.pop((notice.group, notice.resource), None)

    def _on_auto_restarted(self, notice: a.ResourceRestarted) -> None:
        """Count a restart by systemd towards the restart limit, so that repeated crashes move the group."""
        ctx = self.ctx
        key = (notice.group, notice.resource)
        status = self.host.held.get(notice.group)
        spec = ctx.state.spec.groups.get(notice.group)
        if spec is None or status is None or (status.epoch, status.state) != (notice.epoch, "up"):
            return
        failure = a.ResourceFailed(
            group=notice.group, epoch=notice.epoch, resource=notice.resource, detail=notice.detail, shared=notice.shared
        )
        decision = group_actions.decide_repair(
            spec, self._restart_count(key), fatal=False, elsewhere=self._why_stay(failure) is None
        )
        if decision.move and not placement_vetoes.maintenance_reason(ctx.state, notice.group):
            ctx.note(
                "warning", f"{notice.resource} of {notice.group} failed: {notice.detail}; {render_reason(decision.why)}"
            )
            self._request_failover(failure, decision.why)
            return
        self._restart_reasons[key] = notice.detail
        self._restarts[key] = [*self._recent_restarts(key), ctx.now_ns]
        self._report_restart(notice)

    def on_restarted(self, notice: a.ResourceRestarted, *, ordered: bool = False) -> None:
        """Handle the result of a restart. `ordered` is true for a failed restart that an administrator requested."""
        if notice.ok and notice.detail:
            self._on_auto_restarted(notice)
            return
        key = (notice.group, notice.resource)
        if ordered:
            self._restart_reasons[key] = reason("repair.ordered")
        if not notice.ok:
            first = self._restart_reasons.get(key, "")
            match first:
                case Reason("repair.restart_failed", {"first": Reason() | str() as earlier}):
                    # After several failed restarts, keep reporting the failure that caused the first restart.
                    first = earlier
            # Mark the resource as up first, because `on_resource_failed` ignores failures of a resource that is still
            # "starting".
            self.host.set_resource_state(notice.group, notice.epoch, notice.resource, "up")
            self._uncounted.discard(key)
            self.on_resource_failed(
                RestartFailed(
                    group=notice.group,
                    epoch=notice.epoch,
                    resource=notice.resource,
                    first=first,
                    detail=notice.detail,
                    fatal=True,
                    cause=notice.cause,
                    shared=notice.shared,
                )
            )
            return
        self._broken.pop(key, None)
        self._stay_since_ns.pop(key, None)
        self._down_ns.pop(key, None)
        self.host.set_resource_state(notice.group, notice.epoch, notice.resource, "up")
        self.troubles.clear_problem(notice.group, notice.epoch, notice.resource)
        if key in self._uncounted:
            self._uncounted.discard(key)
            why = reason("repair.started_again", resource=notice.resource, why=self._restart_reasons.get(key, ""))
            self.troubles.annotate(notice.group, notice.resource, why, warning=True)
            return
        self._report_restart(notice)

    def _report_restart(self, notice: a.ResourceRestarted) -> None:
        ctx = self.ctx
        key = (notice.group, notice.resource)
        done = c.RestartedInPlace(
            at_ms=ctx.at_ms,
            group=notice.group,
            node=ctx.me,
            epoch=notice.epoch,
            resource=notice.resource,
            detail=self._restart_reasons.get(key, ""),
            count=len(self._restarts.get(key, [])),
        )
        ctx.propose(f"restarted {notice.group} {notice.resource} {ctx.now_ns}", done)


def _was_stopped_by_others(notice: a.ResourceFailed) -> bool:
    return notice.cause == STOPPED_BY_OTHERS_CAUSE and not notice.fatal
