"""Simulated administrators repair what is broken, and do what the cluster asks for."""

from hamail.core.decide import placement
from hamail.core.model import log_commands as c
from hamail.core.model.base import GroupName, NodeName
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.model.state import Phase
from hamail.core.state import placement_vetoes, proof_of_stop
from simulator.checked_world import CheckedWorld
from simulator.faults.clocks import RATE_PPM_MAX
from simulator.faults.disks import repair_or_replace_disk, reset_disk_speed
from simulator.faults.groups import start_if_stopped
from simulator.faults.unfenced import require
from simulator.infrastructure.fence_device import DeviceMode
from simulator.node.machine import Machine
from simulator.node.watchdog import WatchdogMode
from simulator.trial.copies import repair_copies


def repair_machine(world: CheckedWorld, machine: Machine) -> None:
    """Undo every fault of the machine, and restart any process that has failed."""
    machine.start_fails.clear()
    machine.spare_faults.clear()
    machine.set_disk_nearly_full(False)
    if machine.shutting_down:  # A shutdown that has begun is completed.
        machine.power_off()
    machine.stop_fails = False
    machine.agents.heal()
    machine.start_ms = min(machine.start_ms, 300.0)
    machine.watchdog.mode = WatchdogMode.WORKS
    reset_disk_speed(world, machine)
    machine.set_rate(max(-RATE_PPM_MAX, min(RATE_PPM_MAX, machine.clock.rate_ppm)))
    machine.resume()
    given_up = machine.journal_problem or (machine.daemon is not None and machine.daemon.engine.fatal_problem)
    machine.repair_disk()
    if machine.daemon is not None and machine.daemon.hung:
        machine.daemon.wake()
    if not machine.powered:
        machine.power_on()
    if not machine.witness:
        machine.start_executor()
    machine.start_daemon()
    if given_up or (machine.daemon is not None and machine.daemon.engine.fatal_problem):
        repair_or_replace_disk(world, machine)
    for lun in world.luns.values():
        for affected_nodes in (lun.cut_off, lun.hung, lun.mounted_read_only):
            affected_nodes.discard(machine.name)
    world.switch.cut_off.discard(machine.name)
    world.switch.drops_announcements = False


def repair_links(world: CheckedWorld, nodes: set[NodeName]) -> None:
    """Repair the links between these nodes, and leave all other links as they are."""
    for a in nodes:
        for b in nodes:
            world.network.slow_ms.pop((a, b), None)
            if a != b:
                world.network.reconnect(a, b)


def repair_devices(world: CheckedWorld) -> None:
    for device in world.devices.values():
        device.mode, device.takes_ms = DeviceMode.WORKS, 200
        device.unreachable_from.clear()


def break_permanently(world: CheckedWorld, name: NodeName, how: str) -> None:
    machine = world.machines[name]
    machine.returns_ms = machine.reboot_ms = None
    world.remark(f"{name} stays broken: {how}")
    match how:
        case "off":
            world.power_off(name)
        case "isolated":
            world.isolate(name)
        case "disk":
            machine.hang_disk(True)


class Administrators:
    """These administrators do what `hamailctl status` asks for.

    They switch a node off before they confirm it as off.
    """

    def __init__(self, world: CheckedWorld, interval_ms: int) -> None:
        self._world = world
        self._interval_ms = interval_ms
        self._had_leader = True  # The log had a leader in the previous round.
        self._active = True
        self.permanently_lost: set[NodeName] = set()
        self._round()

    def stop(self) -> None:
        self._active = False

    def _round(self) -> None:
        if not self._active:
            return
        self._world.event_queue.after_ms(self._interval_ms, self._round)
        if self._world.faults_ended:
            self._restart_failed_daemons()
            self._switch_off_suspended()
        state = self._world.state
        at_ms = self._world.wall_ms
        if state.maintenance.on:
            self._send(c.SetMaintenance(at_ms=at_ms, on=False))
        for name, node in state.nodes.items():
            if node.standby:
                self._send(c.SetStandby(at_ms=at_ms, node=name, standby=False))
        if self._world.faults_ended:
            self._lift_policies()
            self._trust_devices()
            if self._world.mirrored:
                require(self._world, RequiredProof.COPIES)
        for name in state.spec.groups:
            start_if_stopped(self._world, name)
            self._unblock(name)
            if self._world.stores_of(name):
                repair_copies(self._world, name, self.permanently_lost)
                self._make_room_for(name)
        self._had_leader = self._world.log.leader is not None

    def _trust_devices(self) -> None:
        """Declare the fence devices trustworthy again, because hamail cannot find out that they were repaired."""
        for name, node in self._world.state.nodes.items():
            spec = self._world.state.spec
            if node.refuted is not None or any(
                proof_of_stop.needs_manual_trust(spec, node, spec.fencing[d], name) for d in node.said
            ):
                self._send(c.TrustFence(at_ms=self._world.wall_ms, target=name))

    def _lift_policies(self) -> None:
        """End timed settings and scheduled moves. A wall clock that was years ahead may have set their times."""
        state, at_ms = self._world.state, self._world.wall_ms
        for order in state.scheduled:
            self._send(c.CancelMove(at_ms=at_ms, order=order.id))
        for name, node in state.nodes.items():
            if node.maintenance is not None:
                self._send(c.SetScopedMaintenance(at_ms=at_ms, on=False, node=name))
        for name in state.spec.groups:
            g = state.group(name)
            if g.maintenance is not None:
                self._send(c.SetScopedMaintenance(at_ms=at_ms, on=False, group=name))
            for node_name in g.bans:
                self._send(c.Unban(at_ms=at_ms, group=name, node=node_name))

    def _restart_failed_daemons(self) -> None:
        """Restart every hamaild that has given up on its disk, if that disk no longer hangs."""
        for machine in self._world.machines.values():
            daemon = machine.daemon
            if machine.powered and not machine.disk_hangs and daemon is not None and daemon.engine.fatal_problem:
                repair_or_replace_disk(self._world, machine)

    def _switch_off_suspended(self) -> None:
        """Switch off nodes that cannot learn that the maintenance is over.

        They could hold their groups forever, and the status warns about them by name.
        """
        maintenance = self._world.state.maintenance
        for name in maintenance.suspended if not maintenance.on else ():
            if self._world.machines[name].disk_hangs:
                self._world.power_off(name)

    def _unblock(self, name: GroupName) -> None:
        g, at_ms = self._world.state.group(name), self._world.wall_ms
        if g.phase is Phase.BLOCKED and g.owner is not None:
            if self._world.faults_ended and not (self._had_leader and self._world.log.leader):
                return  # The status asks for a majority first, and that may need the owner.
            self._world.power_off(g.owner)
            life = self._world.state.node(g.owner).incarnation_index
            self._send(c.FenceConfirmed(at_ms=at_ms, target=g.owner, life=life))
        elif g.phase is not Phase.ACTIVE and (g.failed_on or g.phase in (Phase.FENCING, Phase.IDLE)):
            self._send(c.ClearFailures(at_ms=at_ms, group=name))
        elif (
            self._world.faults_ended and g.phase is Phase.ACTIVE and g.failovers and self._world.active_on(name) is None
        ):
            # A service keeps failing, and the group may have used up its failovers.
            self._send(c.ClearFailures(at_ms=at_ms, group=name))

    def _make_room_for(self, name: GroupName) -> None:
        """If `never_with` keeps this group off the node with its current copy, move the other group away."""
        world = self._world
        daemon = world.machines[world.log.leader].daemon if world.log.leader is not None else None
        if daemon is None or not world.faults_ended or world.state.group(name).phase is not Phase.IDLE:
            return
        state = daemon.engine.state
        facts = daemon.engine.facts()
        for other in sorted(placement_vetoes.incompatible_groups(state.spec, name)):
            occupant = state.group(other)
            if occupant.owner is None or placement.copy_veto(state, facts, name, occupant.owner):
                continue
            ratings = placement.candidates(state, facts, other)
            targets = [rating.node for rating in ratings if rating.eligible and rating.node != occupant.owner]
            if targets:
                move = c.RequestSwitchover(
                    at_ms=world.wall_ms, group=other, target=targets[0], expected_epoch=occupant.epoch, actor="anna"
                )
                self._send(move)

    def _send(self, command: c.AnyCommand) -> None:
        leader = self._world.log.leader
        if leader is not None:
            self._world.remark(f"operator: {type(command).__name__}")
            self._world.log.propose(leader, command, _ignore)


def _ignore(_result: c.Outcome | c.UnknownOutcome) -> None:
    pass
