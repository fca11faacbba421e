"""Connects all checkers to the signals of a world, so that they see each change as it happens.

A finding is only raised after the event, because some signals come from code that would catch the exception.
"""

from functools import partial

from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.base import GroupName, NodeName, ResourceName
from hamail.core.model.state import ClusterState
from simulator.checkers.client_moves import ClientMoveChecker
from simulator.checkers.commands import CommandChecker
from simulator.checkers.configuration import ConfigurationChecker
from simulator.checkers.copies import CopyChecker
from simulator.checkers.expiry import ExpiryChecker
from simulator.checkers.feature_coverage import FeatureCoverage
from simulator.checkers.fences import FenceChecker
from simulator.checkers.findings import Findings
from simulator.checkers.former_owners import FormerOwnerChecker
from simulator.checkers.gateway import GatewayChecker
from simulator.checkers.grants import GrantChecker
from simulator.checkers.healthy_services import HealthyServiceChecker
from simulator.checkers.heartbeats import Heartbeats
from simulator.checkers.history import HistoryChecker
from simulator.checkers.log import LogChecker
from simulator.checkers.maintenance import MaintenanceChecker
from simulator.checkers.membership import MembershipChecker
from simulator.checkers.outages import OutageChecker
from simulator.checkers.shutdowns import ShutdownChecker
from simulator.checkers.single_active import SingleActiveChecker
from simulator.checkers.status import StatusChecker
from simulator.checkers.stop_reports import StopReportChecker
from simulator.checkers.storage import StorageChecker
from simulator.logs.raft import RaftLog
from simulator.node.host_state import ResourceInstance
from simulator.node.machine import Machine
from simulator.world import World


class Checker(Findings):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.former_owners = FormerOwnerChecker(self)
        self.active = SingleActiveChecker(self, self.former_owners)
        self.grants = GrantChecker(self, self.former_owners)
        self.storage = StorageChecker(self)
        self.stop_reports = StopReportChecker(self)
        self.heartbeats = Heartbeats(world)
        self.fences = FenceChecker(self, self.heartbeats)
        self.maintenance = MaintenanceChecker(self)
        self.audit = HistoryChecker(self, self.fences)
        self.members = MembershipChecker(self)
        self.configuration = ConfigurationChecker(self)
        self.status = StatusChecker(self, self.heartbeats)
        self.crossings = FeatureCoverage(world)
        self.shutdowns = ShutdownChecker(self)
        self.harm = HealthyServiceChecker(self)
        self.gateway = GatewayChecker(self)
        self.client_moves = ClientMoveChecker(self)
        self.expiry = ExpiryChecker(self)
        self.outages = OutageChecker(self, self.expiry)
        self.copies = CopyChecker(self, self.former_owners)
        self.orders = CommandChecker(self)
        if isinstance(world.log, RaftLog):
            self.log = world.log.observer = LogChecker(world, world.log.entries)
        world.after_event = self.check
        world.entry_committed.connect(self.committed)
        world.heartbeat_arrived.connect(self.heartbeats.heartbeat_arrived)
        world.uplinks.round_ended.connect(self.gateway.round_ended)
        world.grid.cutting.connect(self.fences.cut)
        world.grid.lied.connect(self.fences.lied)
        world.luns.events.stale_write.connect(self.storage.late_write)
        world.luns.events.claimed.connect(self.storage.claimed)
        world.stores.events.acknowledging.connect(self.copies.acknowledges)
        world.stores.events.acknowledging.connect(self.former_owners.acknowledges)
        world.stores.events.overwriting.connect(self.copies.overwrites)
        world.stores.events.promoting.connect(self.copies.promoted)
        world.stores.events.resuming_restored_disk.connect(self.copies.resumes_restored_disk)
        for machine in world.machines.values():
            self._connect(machine)

    def _connect(self, machine: Machine) -> None:
        events = machine.events
        machine.host_state.added.connect(partial(self.resource_added, machine))
        machine.host_state.removing.connect(partial(self.outages.resource_removing, machine))
        machine.host_state.removed.connect(partial(self.active.resource_removed, machine))
        events.booting.connect(partial(self.fences.powered_on, machine.name))
        events.paused.connect(partial(self.outages.paused, machine))
        events.resumed.connect(partial(self.outages.resumed, machine))
        events.wall_clock_set.connect(partial(self.expiry.clock_set, machine))
        events.shutdown_ending.connect(partial(self.shutdowns.shutdown_ending, machine))
        events.proposing.connect(partial(self.proposed, machine))
        events.start_requested.connect(partial(self.active.start_requested, machine))
        events.restart_requested.connect(partial(self.harm.restart_requested, machine))
        events.agent_called.connect(partial(self.agent_called, machine))
        events.notifying.connect(partial(self.notice_sent, machine))
        events.redefining.connect(partial(self.orders.redefined, machine))
        events.redefined.connect(
            partial(self.outages.resource_added, machine)
        )  # Removing a resource can complete a group.

    def check(self) -> None:
        """Raise the first Violation that was found since the last call. The world calls this after every event."""
        if self.world.event_queue.now_ns >= self.status.due_ns:
            self.status.sample()
        if self._finding is not None:
            finding, self._finding = self._finding, None
            raise finding

    @property
    def intervals(self) -> list[tuple[GroupName, NodeName, int, int | None]]:
        return self.active.intervals

    # ---- signals that concern several checkers --------------------------------------------------------------------

    def resource_added(
        self, machine: Machine, group: GroupName, name: ResourceName, instance: ResourceInstance
    ) -> None:
        self.active.resource_added(machine, group, name, instance)
        self.grants.resource_added(machine, group, name, instance)
        self.audit.resource_added(machine, group, name, instance)
        self.members.resource_added(machine, group)
        self.outages.resource_added(machine, group)
        self.orders.resource_added(machine, group, name, instance)

    def agent_called(self, machine: Machine, group: GroupName, name: ResourceName, action: str) -> None:
        self.maintenance.agent_called(machine, group, name, action)
        self.orders.agent_called(machine, group, name, action)

    def notice_sent(self, machine: Machine, notice: a.AnyNotice) -> None:
        self.harm.notice_sent(machine, notice)
        if isinstance(notice, a.GroupUp):
            self.audit.group_up(machine, notice)
        elif isinstance(notice, a.FenceResult):
            self.fences.result_reported(notice)
        else:
            self.stop_reports.notice_sent(machine, notice)
            if isinstance(notice, a.GroupDown) or (isinstance(notice, a.GroupStartFailed) and notice.clean):
                self.grants.ended(machine, notice.group, notice.epoch)

    def proposed(self, machine: Machine, command: c.AnyCommand) -> None:
        self.stop_reports.proposed(machine, command)
        self.gateway.proposed(machine, command)
        self.client_moves.proposed(machine, command)
        if isinstance(command, c.FenceDone) and command.ok:
            self.fences.proposed(machine.name, command)
        if isinstance(command, c.OwnerLost):
            self.fences.declared_lost(machine.name, command)

    def committed(self, before: ClusterState, command: c.AnyCommand, outcome: c.Outcome) -> None:
        self.configuration.committed(before, command, outcome, self.world.state)
        if not outcome.accepted:
            return
        state, index = self.world.state, outcome.index
        self.maintenance.committed(before, command)
        self.members.committed(command, state)
        self.crossings.committed(before, command)
        self.audit.committed(before, command, index, state)
        self.shutdowns.committed(before, command, index, state)
        self.harm.committed(command)
        self.client_moves.committed(command)
        self.expiry.committed(before, command)
        self.outages.committed(command, state)
        self.copies.committed(before, command)
        self.orders.committed(before, command, state)
        match command:
            case c.Grant():
                self.former_owners.granted(before, command)
                self.grants.granted(before, command, index)
            case c.OrderFence():
                self.fences.ordered(command, index, state)
            case c.FenceDone():
                self.fences.done(command, index, state)
            case c.RequestPowerOn() | c.OrderPowerOn():
                self.fences.power_back(command, state)
            case c.AckMaintenance(on=True, node=node):
                self.maintenance.acknowledged(node)
            case c.ApplyConfig():
                self.active.reconfigured()
            case _:
                pass
