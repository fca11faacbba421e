"""Planted bugs in the rules around the lease: fences, joins, orders, configuration. Short plans find them."""

from msgspec.structs import replace

from hamail.core.decide import coordinator
from hamail.core.engine.engine import Engine
from hamail.core.engine.local_node import LocalNode
from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.base import Evidence
from hamail.core.model.cluster_spec import ClusterSpec, RequiredProof
from hamail.core.model.state import Maintenance, Phase
from hamail.core.node.boot_cleanup import BootCleanup
from hamail.core.node.group_runner import GroupRunner
from hamail.core.quorum import failure_detector
from hamail.core.state import apply as apply_module
from hamail.core.state.changes import admin_commands, joins_and_fences
from hamail.core.state.group_transitions import GroupEvent
from hamail.core.state.transaction import Rejected
from simulator.checkers.findings import Violation
from simulator.faults import Fault
from simulator.trial.plan import Plan
from simulator.trial.run import Run
from simulator.trial.settings import Settings
from tests.simulation.mutants.hunts import hunted
from tests.simulation.mutants.mutant import Mutant

L, F = RequiredProof.LEASE, RequiredProof.FENCING


def start_before_fence_confirmed(monkeypatch):
    """An ordered fence counts as a fence that was confirmed."""
    right = joins_and_fences.order_fence

    def order_fence(d, command):
        right(d, command)
        for name, g in d.groups():
            if g.owner == command.target and g.phase is Phase.FENCING:
                d.transition(name, GroupEvent.FENCED, node=command.target)
                joins_and_fences.clear_group_owner(d, name, Evidence.FENCED)

    monkeypatch.setitem(apply_module.HANDLERS, c.OrderFence, order_fence)


def one_is_a_majority(monkeypatch):
    """A single voter counts as a majority."""
    monkeypatch.setattr(ClusterSpec, "majority", lambda self: 1)
    monkeypatch.setattr(Engine, "majority", lambda self: 1)


def wrong_plug(monkeypatch):
    """The order to fence one node is carried out against another."""
    right = LocalNode.ask_executor

    def ask(self, request):
        if isinstance(request, a.RunFence):
            other = next(n for n, spec in self.ctx.state.spec.nodes.items() if n != request.target and not spec.witness)
            request = replace(request, target=other)
        right(self, request)

    monkeypatch.setattr(LocalNode, "ask_executor", ask)


def stop_reported_at_once(monkeypatch):
    """A stop that was only asked for is reported as done."""
    right = GroupRunner.stop

    def stop(self, step):
        right(self, step)
        self.on_group_down(a.GroupDown(group=step.group, epoch=step.epoch, took_ms=0))

    monkeypatch.setattr(GroupRunner, "stop", stop)


def joins_without_cleaning(monkeypatch):
    """A new life of a node joins although something of an earlier one may still run there."""
    right = BootCleanup.on_cleaned

    def notice(self, n):
        right(self, replace(n, ok=True, groups=tuple(self.ctx.state.spec.groups)))

    monkeypatch.setattr(BootCleanup, "on_cleaned", notice)


def maintenance_forgotten(monkeypatch):
    """The cluster takes groups over while it is in maintenance."""
    right = coordinator.decide

    def decide(state, facts, t):
        return right(replace(state, maintenance=Maintenance()), facts, t)

    monkeypatch.setattr(coordinator, "decide", decide)
    right_apply = apply_module.apply

    def apply(state, index, command):
        if not isinstance(command, c.OwnerLost | c.OrderFence | c.FenceDone | c.Grant | c.SetMaintenance):
            return right_apply(state, index, command)
        if isinstance(command, c.SetMaintenance):
            return right_apply(state, index, command)
        after, outcome = right_apply(replace(state, maintenance=Maintenance()), index, command)
        return replace(after, maintenance=state.maintenance), outcome

    monkeypatch.setattr("hamail.core.engine.engine.apply", apply)
    monkeypatch.setattr("simulator.checked_world.apply", apply)


def half_a_configuration(monkeypatch):
    """Of a configuration that must be refused, the part that could be used is put in force."""
    right = admin_commands.apply_config

    def apply_config(d, command):
        try:
            right(d, command)
        except Rejected:
            d.spec = replace(d.spec, groups=command.spec.groups, detection_ms=command.spec.detection_ms)

    monkeypatch.setitem(apply_module.HANDLERS, c.ApplyConfig, apply_config)


def executor_keeps_the_old_configuration(monkeypatch):
    """A new configuration reaches hamaild, but not its executor."""

    right = BootCleanup._send_configuration

    def configure(self):
        if not self.done:
            right(self)

    monkeypatch.setattr(BootCleanup, "_send_configuration", configure)


def one_accuser_is_enough(monkeypatch):
    """A node is taken for lost when the coordinator alone does not hear it."""

    right = failure_detector.accusers

    def accusers(m, node, now_ns, t):
        found = right(m, node, now_ns, t)
        return (
            tuple(sorted({*found, m.me, *list(m.peers)[:1]}))
            if failure_detector.has_heartbeat_timed_out(m, node, now_ns, t)
            else found
        )

    monkeypatch.setattr(failure_detector, "accusers", accusers)


# ---- hunts ----------------------------------------------------------------------------------------------------------


def bad_link(seed):
    """One link between two nodes breaks, both hear the third: nothing may move."""
    pair = [["n1", "n2"], ["n1", "n3"], ["n2", "n3"]][seed % 3]
    faults = tuple(Fault(i * 9000, "break_link", {"pair": pair, "for_ms": 6000}) for i in range(4))
    run = Run(Plan(settings=Settings(seed=seed), faults=faults, chaos_ms=40_000))
    run.go()
    if run.tally.failovers or run.tally.returns:
        raise Violation(f"one bad link between {' and '.join(pair)} has moved the group (L3)")


def _mutant(plant, hunt, first_seed=0):
    return Mutant(plant.__name__, plant.__doc__.strip(), plant, hunt, quick=tuple(range(first_seed, first_seed + 10)))


MUTANTS = [
    _mutant(start_before_fence_confirmed, hunted(F, "isolate", "power_cut", levels=1)),
    _mutant(one_is_a_majority, hunted(L, "isolate", "mail_nodes_apart")),
    _mutant(wrong_plug, hunted(F, "isolate", "power_cut", levels=1)),
    _mutant(stop_reported_at_once, hunted(F, "switchover", "standby", levels=1)),
    _mutant(joins_without_cleaning, hunted(F, "kill_executor", "failing_stop", levels=1), first_seed=2),
    _mutant(maintenance_forgotten, hunted(F, "maintenance", "isolate", "power_cut", levels=1), first_seed=8),
    _mutant(half_a_configuration, hunted(F, "bad_configuration", levels=1)),
    _mutant(executor_keeps_the_old_configuration, hunted(F, "change_device", levels=1)),
    _mutant(one_accuser_is_enough, bad_link, first_seed=1),
]
