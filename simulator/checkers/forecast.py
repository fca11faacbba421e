"""What `status`, `plan` and the checks before a switchover predict must be what then happens (O4).

This also applies if they predict an outage. The predictions come from the real backend of hamaild, and the outcome is
read from the machines.
"""

from dataclasses import dataclass
from typing import Any, cast

from hamail.core.forecast import plan
from hamail.core.forecast.hypotheses import Hypothesis, HypothesisKind
from hamail.core.model.base import GroupName, NodeName
from hamail.core.model.plan import GroupForecast, ServiceImpact
from hamail.core.model.preflight import PreflightRequest
from hamail.core.model.status import GroupView
from hamail.daemon.api_backend import DaemonBackend
from hamail.daemon.consensus.interface import ConsensusHealth
from hamail.monitoring import status_summary
from hamail.monitoring.status_summary import Level
from simulator.checkers.liveness import served
from simulator.world import World


class _Shell:
    """This stands in for the part of hamaild's shell that the backend needs for a status."""

    def __init__(self, world: World, node: NodeName) -> None:
        daemon = world.machines[node].daemon
        assert daemon is not None
        self.engine, self._world = daemon.engine, world

    def time_ms(self) -> int:
        return self.engine.facts().at_ms

    def health(self) -> ConsensusHealth:
        return ConsensusHealth(leader=self._world.log.leader)


def backend(world: World, node: NodeName) -> DaemonBackend:
    """Return the backend that answers hamailctl on this node."""
    unused = cast(Any, None)
    api = DaemonBackend(cast(Any, _Shell(world, node)), unused, unused)
    api.dead_paths = lambda: world.uplinks.dead_paths(node)
    return api


def reached_on(world: World, group: GroupName) -> NodeName | None:
    """Return the node on which the whole group runs, unless that node is cut off from the network."""
    node = world.active_on(group) if served(world, group) else None
    return None if node in world.network.first_cut else node


@dataclass
class Prediction:
    """What one node predicts for one group, before a fault happens."""

    fault: Hypothesis
    forecast: GroupForecast
    view: GroupView
    no_warning: bool  # The headline of the status has no warning.
    cleared: bool  # The fault is a switchover, and its checks have found no problem.

    def broken(self, world: World) -> str:
        """Describe how the outcome differs from the prediction, or return "" if it does not."""
        name, predicted, view = self.view.name, self.forecast, self.view
        now = reached_on(world, name)
        happened = f"{name} is on {now}" if now else f"{name} is down"
        returns = name in world.state.spec.placement  # A failback may have moved the group once more.
        if (predicted.after is None) != (now is None) or (predicted.after != now and not returns):
            return f"plan has forecast {predicted.after or 'an outage'}, but {happened}"
        if (
            predicted.service is ServiceImpact.UNINTERRUPTED
            and world.state.group(name).epoch != view.epoch
            and not returns
        ):
            return "plan has forecast no interruption, but there was one"
        if self.cleared and now != self.fault.node:
            return f"the checks have allowed the switchover, but {happened}"
        if self.fault.suppose is not HypothesisKind.NODE_DOWN or self.fault.node != view.owner:
            return ""
        promised = () if view.no_failover else view.spares
        if now not in (promised or (None,)):
            return f"status has promised {' or '.join(promised) or 'no failover'}, but {happened}"
        return f"the headline had no warning, but {happened}" if self.no_warning and now is None else ""


def predictions(world: World, node: NodeName, fault: Hypothesis) -> list[Prediction]:
    """Ask `node` about every group that is served now and that the fault may concern."""
    api = backend(world, node)
    situation = api.situation()
    status, predicted = api.status(), plan.make_plan(situation, [fault], ends=False)
    cleared = False
    if fault.suppose is HypothesisKind.SWITCHOVER:
        checks = api.preflight(PreflightRequest(order="switchover", group=fault.group, to=fault.node))
        cleared = not checks.refusals and not checks.warnings
    return [
        Prediction(fault, forecast, view, status_summary.headline(view, status).level is Level.GOOD, cleared)
        for view, forecast in zip(status.groups, predicted.groups, strict=True)
        if reached_on(world, view.name) and view.name not in situation.unserved and fault.group in ("", view.name)
    ]
