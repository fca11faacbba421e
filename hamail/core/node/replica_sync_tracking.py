"""Decides which replicas ("copies") a primary's writes wait for. See ADR 36.

The primary records each replica in the Raft log as "current" (up to date) or "old" (outdated). A failover promotes a
current replica, so a current replica must have every acknowledged write. Writes therefore wait for each replica until
the primary "releases" it, by listing it in `CopyInstructions.alone`. A replica is released only once the log records it
as old and no delayed "current" report can follow. Conversely, writes must be waiting for a replica again before the
primary reports it as current.

While the group starts, an unreachable replica stays current until a write is blocked by it. If the start fails before
that, the group can go back to that replica (ADR 46). The same holds for a replica whose node is shutting down, for as
long as that node waits for the others (ADR 64).

A record's `mark` is the log index of the last report on that replica. A new report must quote it, so the log refuses
reports that are based on an older record.
"""

from typing import Any

from msgspec.structs import replace

from hamail.core.decide import leaving_copies, network_loss_moves, placement
from hamail.core.decide.cluster_facts import Facts
from hamail.core.model.base import Epoch, GroupName, LogIndex, NodeName, ResourceName
from hamail.core.model.log_commands import MarkCopyCurrent, MarkCopyOld
from hamail.core.model.reason import Reason, reason
from hamail.core.model.resource_kinds import ResourceKind, resource_kind
from hamail.core.model.resource_reports import CopyReport, Data, Link, Peer, Role
from hamail.core.model.state import CopyRecord, Phase
from hamail.core.node.engine_interfaces import EngineContext
from hamail.core.quorum.lease import MS
from hamail.core.state import replica_eligibility

# The pause before the primary tries again to replicate synchronously to a replica that failed to catch up.
RETRY_MS = 5000
# How long a replica may be out of sync during a move before it is marked as outdated, in `detection` periods. This is
# longer than usual, because a former primary waits one period before it starts replicating.
MOVE_DETECTION_PERIODS = 3
UNKNOWN_PEER = Peer(link=Link.AWAY)


class PrimaryCopyTracker:
    """Tracks, on the primary, which replicas of one resource are up to date. A new tracker is used each time the group
    is assigned to this node.

    `born` is the log index at which this hamaild process caught up. Replica records from before that index are not
    trusted, because a delayed report from the previous hamaild may still change them.
    """

    def __init__(
        self, ctx: EngineContext, group: GroupName, resource: ResourceName, epoch: Epoch, born: LogIndex
    ) -> None:
        self.ctx = ctx
        self.group = group
        self.resource = resource
        self.epoch = epoch
        # The replicas that the primary's writes currently do not wait for, as last applied by the resource agent. None
        # means unknown.
        self.applied_released: tuple[NodeName, ...] | None = None
        # The replica nodes that were configured when the resource agent last set up replication (its `replicate` job).
        # If a node has been removed since, the job must run again, or writes may keep waiting for that node.
        self._replicated_peers: set[NodeName] = set()
        # A record whose `mark` is at or below this log index is not trusted. If the group was assigned after this
        # hamaild had caught up, no earlier hamaild can have reported in this epoch, so the index is 0.
        self._untrusted_until = born if born >= epoch else 0
        # The outdated replicas that are catching up and that writes wait for again. Each maps to the log index that its
        # record had when writes began to wait.
        self._awaited: dict[NodeName, LogIndex] = {}
        # For each replica that is catching up: the log index of its record, and an id that changes when the replica
        # restarts. Both were read just before the resource agent's last `replicate` job.
        self._runs: dict[NodeName, tuple[LogIndex, str]] = {}
        # Each outdated replica that has been found in sync again, with its record's log index and its run id.
        self._proven: dict[NodeName, tuple[LogIndex, str]] = {}
        # When each replica that the primary's writes wait for fell out of sync.
        self._out_of_sync_ns: dict[NodeName, int] = {}
        self._retry_ns: dict[NodeName, int] = {}  # When writes may next be made to wait for each replica.
        # The replicas that are left marked as up to date until a write is blocked by them: unreachable ones while the
        # group starts, so that the group can go back to them if the start fails, and those that are shutting down.
        self._kept_current: set[NodeName] = set()

    @property
    def peers(self) -> dict[NodeName, CopyRecord]:
        copies = self.ctx.state.group(self.group).copies.get(self.resource, {})
        return {node: copy for node, copy in copies.items() if node != self.ctx.me}

    def released_copies(self) -> tuple[NodeName, ...]:
        """Return the nodes whose replicas the primary's writes need not wait for."""
        return tuple(node for node, copy in self.peers.items() if self._is_released(node, copy))

    def _is_released(self, node: NodeName, copy: CopyRecord) -> bool:
        return not copy.current and copy.mark > self._untrusted_until and not self._is_awaited(node, copy)

    def _is_awaited(self, node: NodeName, copy: CopyRecord) -> bool:
        """True if the replica is outdated, but is catching up, so that writes wait for it again."""
        return not copy.current and self._awaited.get(node) == copy.mark

    @property
    def has_pending_change(self) -> bool:
        """True if a replica is about to be marked outdated or up to date."""
        return bool(self._out_of_sync_ns) or any(
            self._is_awaited(node, copy) or (copy.current and node in self._kept_current)
            for node, copy in self.peers.items()
        )

    def must_replicate(self, *, again: bool) -> bool:
        """True if the resource agent's `replicate` job must run, to update which replicas the primary's writes wait
        for.

        With `again`, the job also runs to reconnect an outdated replica. The job is postponed while it is undecided
        whether writes should wait for an outdated replica, because the job would make writes wait for that replica.
        """
        unreleased = {
            node: copy for node, copy in self.peers.items() if not copy.current and not self._is_released(node, copy)
        }
        if not all(self._is_awaited(node, copy) for node, copy in unreleased.items()):
            return False
        # The job is needed if a replica that is catching up has not been found in sync yet (`unproven`), or if the
        # agent still works with an old list of replicas (`outdated`).
        unproven = any(self._proven.get(node, (0, ""))[0] != copy.mark for node, copy in unreleased.items())
        outdated = self.applied_released != self.released_copies() or not self._replicated_peers <= self.peers.keys()
        return unproven or outdated or (again and bool(self.released_copies()))

    def prepare_promotion(self, own: CopyReport | None, facts: Facts) -> bool:
        """Before this node is promoted, mark as outdated the replicas that its writes cannot wait for.

        Return True if the promotion may begin. A mirrored disk cannot be promoted while it waits for a dead peer, so a
        dead peer is marked even if the disk's last status report is from before the failure.
        """
        spec = next(r for r in self.ctx.spec.groups[self.group].resources if r.name == self.resource)
        mirrored = resource_kind(spec) is ResourceKind.STORAGE or (own is not None and bool(own.apart or own.peers))
        ready = True
        for node, copy in self.peers.items():
            apart = reason("copy.away") if own is not None and node in own.apart else None
            in_step = own is not None and own.peers.get(node, UNKNOWN_PEER).link is Link.IN_STEP
            at_once = mirrored and not (in_step and self._is_kept_during_shutdown(node, copy, facts))
            why = self._why_stop_waiting(node, copy, facts, at_once=at_once) or apart
            if not self._is_released(node, copy) and (why or not copy.current):
                self._report_old(node, copy, why or reason("copy.away"), own)
                ready = False
        return ready

    def generations(self) -> tuple[str, ...]:
        """Return the ids of the other replicas' data generations, collected from the log and from heartbeats.

        Return () unless the group is starting, because only a start needs them.
        """
        if self.ctx.state.group(self.group).phase is not Phase.STARTING:
            return ()
        facts = self.ctx.facts()
        reports = (placement.copy_report(facts, self.group, self.resource, node) for node in self.peers)
        generation_ids = {copy.generation for copy in self.peers.values()} | {
            report.generation for report in reports if report
        }
        return tuple(sorted(generation_ids - {""}))

    def on_replicate_requested(self, facts: Facts) -> None:
        """Remember each replica's run id before the agent's `replicate` job, so that a later restart can be noticed."""
        self.applied_released, self._runs, self._replicated_peers = None, {}, set(self.peers)
        for node, copy in self.peers.items():
            report = placement.copy_report(facts, self.group, self.resource, node)
            if self._is_awaited(node, copy) and report is not None:
                self._runs[node] = (copy.mark, report.run)

    def on_replicate_done(self, alone: tuple[NodeName, ...], own: CopyReport) -> None:
        self.applied_released = alone
        self._proven |= {n: run for n, run in self._runs.items() if own.peers.get(n, UNKNOWN_PEER).link is Link.IN_STEP}

    def step(self, own: CopyReport, facts: Facts) -> None:
        """Report each replica that has become outdated or up to date. `own` is the primary's latest status report."""
        own_record = self.ctx.state.group(self.group).copies.get(self.resource, {}).get(self.ctx.me)
        # True if the primary's own disk has failed. The primary then uses a replica's disk, so writes must keep waiting
        # for that replica.
        diskless = own.data is Data.PARTIAL
        if own_record is not None and not own_record.primary and not diskless:
            self._report_current(self.ctx.me, own_record, "", own)
        replaced = diskless and any(copy.current for copy in self.peers.values())
        if own_record is not None and own_record.current and replaced:
            self._report_old(self.ctx.me, own_record, reason("copy.disk_failed"), own)
        for node, copy in self.peers.items():
            peer = self.peer_with_lag(own, node, copy)
            if self._is_released(node, copy):
                self._out_of_sync_ns.pop(node, None)
                self._step_released_copy(node, copy, peer, own, facts)
            elif not diskless and (why := self._why_give_up(node, copy, peer, own, facts)):
                self._report_old(node, copy, why, own)
            elif not copy.current and not self._is_awaited(node, copy):
                self._report_old(node, copy, reason("copy.away"), own)
            elif (proof := self._proven.get(node)) is not None and proof[0] == copy.mark:
                self._report_current_unless_restarted(node, copy, proof[1], own, facts)

    def _report_current_unless_restarted(
        self, node: NodeName, copy: CopyRecord, run: str, own: CopyReport, facts: Facts
    ) -> None:
        """Report the replica as up to date, unless it has restarted since it was found in sync under the run id `run`.

        A restarted replica must be found in sync again first.
        """
        report = placement.copy_report(facts, self.group, self.resource, node)
        self._retry_ns.pop(node, None)
        if report is not None and report.run != run:
            del self._proven[node]
        else:
            self._report_current(node, copy, run, own)

    def peer_with_lag(self, own: CopyReport, node: NodeName, copy: CopyRecord) -> Peer:
        """Return the replica's link state and lag.

        An outdated replica's unknown lag counts from when it became outdated.
        """
        peer = own.peers.get(node, UNKNOWN_PEER)
        if copy.current or not copy.since_ms or (peer.lag_ms is not None and peer.link is not Link.AWAY):
            return peer
        # The lag is rounded up to whole seconds.
        return replace(peer, lag_ms=-(-max(0, self.ctx.at_ms - copy.since_ms) // 1000) * 1000)

    def _step_released_copy(self, node: NodeName, copy: CopyRecord, peer: Peer, own: CopyReport, facts: Facts) -> None:
        """Let writes wait for a released replica again once it is healthy and has nearly caught up.

        Otherwise, report to the log if its lag now exceeds the tolerated loss.
        """
        report = placement.copy_report(facts, self.group, self.resource, node)
        healthy = report is not None and report.role is Role.COPY and report.data is Data.WHOLE
        near = peer.link in (Link.CLOSE, Link.IN_STEP) and self.ctx.now_ns >= self._retry_ns.get(node, 0)
        if (
            healthy
            and near
            and not self._why_waiting_is_pointless(node, copy, facts)
            and self.applied_released == self.released_copies()
        ):
            self._awaited[node] = copy.mark
            self._retry_ns[node] = self.ctx.now_ns + RETRY_MS * MS
        elif copy.tolerable and not self._is_within_loss_limit(node, copy, own):
            self._report_old(node, copy, reason("copy.away"), own)

    def _why_give_up(
        self, node: NodeName, copy: CopyRecord, peer: Peer, own: CopyReport, facts: Facts
    ) -> Reason | None:
        """Return why a replica that writes wait for should be marked as outdated, or None.

        A database on a node that is shutting down cannot start as a replica. It stays current until a write needs it.
        """
        if not self._is_kept_during_shutdown(node, copy, facts):
            why = self._why_stop_waiting(node, copy, facts, at_once=own.waiting)
            return why or self._why_out_of_sync(node, copy, peer, own, facts)
        self._kept_current.add(node)
        if peer.link is Link.AWAY:
            return reason("copy.node_lost", node=node) if own.waiting else None
        return self._why_out_of_sync(node, copy, peer, own, facts)

    def _is_kept_during_shutdown(self, node: NodeName, copy: CopyRecord, facts: Facts) -> bool:
        usable = copy.current and not copy.primary and not replica_eligibility.must_stay_out_of_date(copy)
        return usable and leaving_copies.stays_connected(self.ctx.state, facts, self.group, node)

    def _why_stop_waiting(self, node: NodeName, copy: CopyRecord, facts: Facts, *, at_once: bool) -> Reason | None:
        """Return why the primary's writes should stop waiting for a lost replica, or None.

        While the group is starting, an up-to-date replica is given up only if `at_once` is true. This lets the group go
        back to that replica if the start fails.
        """
        why = self._why_waiting_is_pointless(node, copy, facts)
        starting = self.ctx.state.group(self.group).phase is Phase.STARTING
        if why and starting and copy.current and not at_once and not replica_eligibility.must_stay_out_of_date(copy):
            self._kept_current.add(node)
            return None
        self._kept_current.discard(node)
        return why

    def _why_waiting_is_pointless(self, node: NodeName, copy: CopyRecord, facts: Facts) -> Reason | None:
        """Return why writes should not wait for the replica on `node` at all, for example because the node is lost."""
        node_state = self.ctx.state.node(node)
        if replica_eligibility.must_stay_out_of_date(copy):
            return reason("copy.ordered")
        if copy.primary:
            return reason("copy.took_over", node=self.ctx.me)
        if node_state.left is not None or node_state.incarnation is None or facts.node(node).suspected:
            return reason("copy.node_lost", node=node)
        return None

    def _why_out_of_sync(
        self, node: NodeName, copy: CopyRecord, peer: Peer, own: CopyReport, facts: Facts
    ) -> Reason | None:
        """Return why the primary's writes should stop waiting for a replica that is out of sync, or None.

        During a move, the replica may be the move's target. So it is then marked as outdated only if it is blocking
        writes.
        """
        ctx, report = self.ctx, placement.copy_report(facts, self.group, self.resource, node)
        if peer.link is Link.LEFT_BEHIND and copy.current:
            return reason("copy.left_behind")
        why = placement.copy_report_veto(self.resource, copy, report) if copy.current and report is not None else None
        why = why or (None if peer.link is Link.IN_STEP else reason("copy.away"))
        active = ctx.state.group(self.group).phase is Phase.ACTIVE
        if why is None or not (own.waiting or active):
            self._out_of_sync_ns.pop(node, None)
            return None
        if active and why.code == placement.COPY_RESTARTED:
            # The replica has restarted, so stop waiting for it at once. More time would not bring it up to date.
            return why
        since_ns = self._out_of_sync_ns.setdefault(node, ctx.now_ns)
        away_ms = (ctx.now_ns - since_ns) // MS
        if (
            copy.current
            and why.code == "copy.away"
            and network_loss_moves.should_keep_waiting_for_copy(ctx.state, facts, node, away_ms)
        ):
            return None
        patience_ms = ctx.timings.detection_ms * (1 if active else MOVE_DETECTION_PERIODS)
        return why if ctx.now_ns - since_ns >= patience_ms * MS else None

    def _is_within_loss_limit(self, node: NodeName, copy: CopyRecord, own: CopyReport | None) -> bool:
        limit = replica_eligibility.replicated_resources(self.ctx.spec.groups[self.group])[self.resource]
        if copy.current or own is None or own.role is not Role.PRIMARY:
            return limit.has_loss_limit
        return replica_eligibility.is_loss_tolerable(limit, self.peer_with_lag(own, node, copy))

    def _report_old(self, node: NodeName, copy: CopyRecord, why: Reason, own: CopyReport | None) -> None:
        self._proven.pop(node, None)
        command = MarkCopyOld(
            **self._report_fields(node, copy, own), reason=why, tolerable=self._is_within_loss_limit(node, copy, own)
        )
        self.ctx.propose(f"copy old {self.group} {self.resource} {node} {copy.mark}", command)

    def _report_current(self, node: NodeName, copy: CopyRecord, run: str, own: CopyReport) -> None:
        command = MarkCopyCurrent(**self._report_fields(node, copy, own), run=run)
        self.ctx.propose(f"copy current {self.group} {self.resource} {node} {copy.mark}", command)

    def _report_fields(self, node: NodeName, copy: CopyRecord, own: CopyReport | None) -> dict[str, Any]:
        return {
            "at_ms": self.ctx.at_ms,
            "group": self.group,
            "node": self.ctx.me,
            "epoch": self.epoch,
            "resource": self.resource,
            "copy": node,
            "mark": copy.mark,
            "generation": own.generation if own is not None else "",
        }
