"""Read-only checks of this node: for people, and to know whether a group could be started here."""

from collections.abc import Callable, Iterable

from hamail.core.executor.group import Group
from hamail.executor.agents import Context
from hamail.executor.gather import Gatherer
from hamail.executor.policy import Policy
from hamail.executor.resource import Tools
from hamail.executor.spare import SpareChecks
from hamail.model.actions import AnyNotice, AnyRequest, GatherFacts
from hamail.model.spare import CheckSpare
from hamail.model.spec import GroupSpec


class Looks:
    def __init__(
        self,
        policy: Policy,
        tools: Tools,
        context: Callable[[str, int, str], Context],
        tell: Callable[[AnyNotice], None],
    ) -> None:
        self._gatherer = Gatherer(policy, tell)
        self._spare = SpareChecks(tools, context, tell)

    def begin(self, request: GatherFacts | CheckSpare, configured: Iterable[GroupSpec], held: Iterable[Group]) -> str:
        """Returns why not; "" when an answer will follow."""
        if isinstance(request, GatherFacts):
            return self._gatherer.begin(configured)
        return self._spare.begin(request, held)

    def give_way(self, request: AnyRequest) -> None:
        """Before this is begun."""
        self._spare.give_way(request)

    def close(self) -> None:
        self._gatherer.close()
        self._spare.close()
