"""Makes a spare hold back incoming mail connections while a group may be moving to it (ADR 58).

This applies to planned moves of a group that has Postfix and a drain resource, but no floating address. The hold
expires, and the start of the group's drain resource ends it too. So it does no harm if a release is never sent.

A "drain resource" is the part of a group that waits, in a planned move, for mail that is still being transferred.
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
    """Asks the executor to hold senders for each group that may move here, and to release them afterwards."""

    def __init__(self, ctx: EngineContext, host: LocalMachine) -> None:
        self.ctx = ctx
        self.host = host
        self._holding: dict[GroupName, GroupSpec] = {}  # The groups for which senders are held now.

    def step(self) -> None:
        """Release the senders of groups whose move has ended, and hold those of groups that have begun to move."""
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
        """True if a planned move may bring the group here, and the group is of the kind that needs a hold."""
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
        """Ask the executor to hold (`on`) or to release the group's senders."""
        self.host.ask_executor(HoldSenders(id=self.host.next_id(), group=spec, on=on))
