"""The last step of the chain of remedies: after `give_up_after`, a resource that does not start is left alone."""

from msgspec.structs import replace

from hamail.core.node.context import Context
from hamail.core.node.troubles import Troubles
from hamail.core.quorum.lease import MS
from hamail.model import actions as a
from hamail.model.ids import Epoch, GroupName, NodeName, ResourceName
from hamail.model.reason import reason

AT_ONCE_MS = 300_000  # a resource that fails this soon after a move has not been cured by it
ONE_CASE_MS = 2 * 3_600_000  # its failures on other nodes count if they are closer together than this


class GivingUp:
    def __init__(self, ctx: Context, troubles: Troubles) -> None:
        self.ctx = ctx
        self.troubles = troubles
        self._since_ns: dict[tuple[GroupName, ResourceName], tuple[Epoch, int]] = {}  # it has not run since then
        self._resumed: set[tuple[GroupName, ResourceName]] = set()

    def failed(self, n: a.ResourceFailed) -> None:
        """A restart has not helped."""
        key = (n.group, n.resource)
        if key not in self._since_ns or self._since_ns[key][0] != n.epoch:
            self._since_ns[key] = (n.epoch, self.ctx.now_ns - self._elsewhere_ms(n) * MS)

    def runs(self, group: GroupName, resource: ResourceName) -> None:
        self._since_ns.pop((group, resource), None)
        self._resumed.discard((group, resource))

    def resume(self, group: GroupName) -> None:
        """Somebody may have fixed the cause: the time counts from now."""
        for key, (epoch, _) in self._since_ns.items():
            if key[0] == group:
                self._since_ns[key] = (epoch, self.ctx.now_ns)

    def due(self, n: a.ResourceFailed) -> bool:
        spec, known = self.ctx.state.spec.groups.get(n.group), self._since_ns.get((n.group, n.resource))
        if spec is None or not spec.give_up_ms or known is None or known[0] != n.epoch:
            return False
        return self.ctx.now_ns - known[1] >= spec.give_up_ms * MS

    def tried(self, n: a.ResourceFailed) -> set[NodeName]:
        """Once it is due: the nodes that this resource has failed on meanwhile. They get no further chance."""
        if not self.due(n):
            return set()
        lasted_ms = (self.ctx.now_ns - self._since_ns[n.group, n.resource][1]) // MS + AT_ONCE_MS
        failures = self.ctx.state.group(n.group).failures
        return {f.node for f in failures if f.resource == n.resource and self.ctx.at_ms - f.at_ms <= lasted_ms}

    def show(self, n: a.ResourceFailed, *, given_up: bool) -> None:
        """In the status, and once in the history."""
        trouble = self.troubles.of(n.group, n.epoch, n.resource)
        if trouble is None or trouble.given_up == given_up:
            return
        self.troubles.set(n.group, n.epoch, n.resource, replace(trouble, given_up=given_up))
        if not given_up:
            self._resumed.add((n.group, n.resource))
        else:
            after_ms = self.ctx.state.spec.groups[n.group].give_up_ms
            resume = reason("chain.resume", group=n.group)
            why = reason(
                "chain.gave_up", resource=n.resource, group=n.group, node=self.ctx.me, after_ms=after_ms, remedy=resume
            )
            self.troubles.annotate(n.group, n.resource, reason("chain.gave_up_event", why=why), warning=True)

    def just_resumed(self, n: a.ResourceFailed) -> bool:
        """True once. Its last failure is old by now, so it gets a restart before the group may move for it."""
        resumed = (n.group, n.resource) in self._resumed
        self._resumed.discard((n.group, n.resource))
        return resumed

    def _elsewhere_ms(self, n: a.ResourceFailed) -> int:
        """How long it has been failing on other nodes. Otherwise each move would begin the chain again."""
        g, at_ms = self.ctx.state.group(n.group), self.ctx.at_ms
        since_ms, gap_ms = at_ms, AT_ONCE_MS
        for failure in reversed(g.failures):
            if failure.resource != n.resource or not 0 <= since_ms - failure.at_ms < gap_ms:
                break
            since_ms, gap_ms = failure.at_ms, ONE_CASE_MS
        return at_ms - since_ms
