"""Prepares this node for a failover: tests whether it could take over, and looks up what the start will need."""

from hamail.core.node import next_steps
from hamail.core.node.cleaning import Cleaning
from hamail.core.node.context import Context, Host
from hamail.core.node.spare_duty import SpareDuty
from hamail.model import actions as a
from hamail.model.ids import Epoch, GroupName


class Preparation:
    def __init__(self, ctx: Context, host: Host, cleaning: Cleaning) -> None:
        self.ctx = ctx
        self.host = host
        self.cleaning = cleaning
        self.spare = SpareDuty(ctx, host, cleaning)
        self._done: dict[GroupName, Epoch] = {}  # once for each epoch that is about to end

    def step(self) -> None:
        self._ask_ahead()
        self.spare.step()

    def _ask_ahead(self) -> None:
        """While the proof that a former owner is out is awaited."""
        state = self.ctx.state
        for name in next_steps.expected(state, self.ctx.me):
            epoch = state.group(name).epoch
            if self._done.get(name) != epoch and name not in self.host.held and self.cleaning.done and self.host.joined:
                self._done[name] = epoch
                self.host.ask(a.Prepare(id=self.host.next_id(), group=state.spec.groups[name]))
