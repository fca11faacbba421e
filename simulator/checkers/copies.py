"""Replication must never lose an acknowledged write, unless an administrator has accepted the loss.

- S18: A copy has every acknowledged write if the log calls it current, or if it is promoted.
- S19: Writes that a forced promotion leaves behind stay on their node until an administrator seeds that copy.
"""

from hamail.core.model import log_commands as c
from hamail.core.model.base import NodeName
from hamail.core.model.state import ClusterState
from hamail.core.state import replica_eligibility
from hamail.core.timing import with_drift_margin
from simulator.checkers.findings import Findings
from simulator.checkers.former_owners import FormerOwnerChecker
from simulator.infrastructure.replicated_storage import STEP_MS, WRITE_BYTES, Store, Write
from simulator.spec import longest_timings

UNSEEN_MS = 3000  # All nodes learn of a write beyond the loss limit within one lease plus this time.


class CopyChecker:
    def __init__(self, findings: Findings, former: FormerOwnerChecker) -> None:
        self._findings = findings
        self._former = former
        # These acknowledged writes were missing after a forced promotion.
        self._lost_writes: dict[Store, list[Write]] = {}

    def acknowledges(self, store: Store, node: NodeName, write: Write) -> None:
        if not write.includes(store.acknowledged):
            self._findings.found("S18", store.group, f"{node} acknowledges a write, but lacks an earlier one")
        self._check_current_copies(store, write)

    def committed(self, before: ClusterState, command: c.AnyCommand) -> None:
        if not isinstance(command, c.Grant | c.MarkCopyCurrent | c.StartFailed):
            return
        for store in self._findings.world.stores_of(command.group):
            if isinstance(command, c.Grant):
                self._granted(store, before, command.node)
            self._check_current_copies(store, store.acknowledged)

    def _check_current_copies(self, store: Store, write: Write) -> None:
        """Check that every current copy has the write.

        A copy whose server has restarted or stopped is exempt, because the log may not know that yet.
        """
        for node, copy in self._findings.world.state.group(store.group).copies.get(store.resource, {}).items():
            replica = store.replicas[node]
            ended = bool(replica.run) and (replica.run != copy.run or replica.role == "stopped")
            excused = copy.forced or ended or replica.restored
            if copy.current and not excused and not replica.head.includes(write):
                self._findings.found(
                    "S18", store.group, f"the log calls the copy on {node} current, but it lacks a write"
                )

    def _granted(self, store: Store, before: ClusterState, node: NodeName) -> None:
        """Check that the copy lacks no more than `loss` allows, unless an administrator has accepted it."""
        copy, head = before.group(store.group).copies[store.resource][node], store.replicas[node].head
        if copy.current or copy.accepted:
            return
        limit = replica_eligibility.replicated_resources(before.spec.groups[store.group])[store.resource]
        slack_ms = with_drift_margin(longest_timings(before).lease_ms) + UNSEEN_MS
        allowed_ms = limit.loss_ms + limit.loss_bytes // WRITE_BYTES * 2 * STEP_MS + slack_ms
        missing = store.acknowledged.number - head.number
        if not limit.has_loss_limit or missing * 2 * STEP_MS > allowed_ms:
            self._findings.found(
                "S18", store.group, f"{node} is granted the group, but its copy lacks {missing} writes"
            )

    def promoted(self, store: Store, node: NodeName, forced: bool) -> None:
        world, head = self._findings.world, store.replicas[node].head
        if head.includes(store.acknowledged):
            return
        instance = world.machines[node].host_state.of(store.group).get(store.resource)
        if instance is not None and self._former.has_lost(node, store.group, instance.epoch):
            return  # A former owner may finish its start. It must acknowledge nothing, which `acknowledges` checks.
        if forced and store.flavour == "disk" and store.group in world.clients:
            world.clients[store.group].accept_loss(head.common_with(store.acknowledged).number)
        if not forced:
            self._findings.found("S18", store.group, f"{node} is promoted, but lacks an acknowledged write")
        self._lost_writes[store] = [*self._lost_writes.get(store, ())[-3:], store.acknowledged]
        store.acknowledged = head

    def resumes_restored_disk(self, store: Store, node: NodeName) -> None:
        self._findings.found("S18", store.group, f"the restored disk of {node} is connected without a full copy")

    def overwrites(self, store: Store, node: NodeName, by: Write) -> None:
        head = store.replicas[node].head
        if any(head.includes(lost) and not by.includes(lost) for lost in self._lost_writes.get(store, ())):
            self._findings.found("S19", store.group, f"acknowledged writes that only {node} has left are overwritten")
