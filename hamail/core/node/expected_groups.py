"""Lets this node hold senders while a group without a floating address may be on its way here (ADR 58).

The hold expires, and the start of the group's drain ends it too. So it does no harm if a release is never sent.
"""

from hamail.core.model.base import GroupName
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.executor_messages import HoldSenders
from hamail.core.model.resource_kinds import ResourceKind, resource_kind
from hamail.core.model.state import Phase, Trigger
from hamail.core.node.engine_interfaces import EngineContext, LocalMachine
from hamail.core.node.group_runner import DRAINED_TRIGGERS
from hamail.registry import BY_NAME, DRAIN_AGENT


class ExpectedGroups:
    def __init__(self, ctx: EngineContext, host: LocalMachine) -> None:
        self.ctx = ctx
        self.host = host
        self.supported = False  # True if the executor knows the request.
        self._holding: dict[GroupName, GroupSpec] = {}

    def step(self) -> None:
        state = self.ctx.state
        for name, spec in list(self._holding.items()):
            if state.group(name).phase not in (Phase.STOPPING, Phase.IDLE, Phase.STARTING):
                del self._holding[name]
                self._ask(spec, on=False)
        for name, group in state.groups.items():
            if group.phase is Phase.STOPPING and name not in self._holding and self._is_expected(name):
                self._holding[name] = state.spec.groups[name]
                self._ask(self._holding[name], on=True)

    def _is_expected(self, name: GroupName) -> bool:
        me, group, spec = self.ctx.me, self.ctx.state.group(name), self.ctx.state.spec.groups.get(name)
        if spec is None or me not in spec.nodes or group.owner == me or group.target not in (None, me):
            return False
        return (
            group.trigger in DRAINED_TRIGGERS
            and group.trigger is not Trigger.STOP
            and {DRAIN_AGENT, BY_NAME["postfix"].agent} <= {resource.agent for resource in spec.resources}
            and ResourceKind.ADDRESS not in map(resource_kind, spec.resources)
        )

    def _ask(self, spec: GroupSpec, *, on: bool) -> None:
        if self.supported:
            self.host.ask_executor(HoldSenders(id=self.host.next_id(), group=spec, on=on))
