"""Services that the groups held here have in use.

Another group may name the very same one: two pairs of one cluster that both run the distribution's Postfix, or two
groups of a pair. Nobody stops it for that other group.
"""

import contextlib
from collections.abc import Iterator

from msgspec import Struct

from hamail.executor.agents import ActionResult
from hamail.model.spec import ResourceSpec


class _Service(Struct):
    spec: ResourceSpec
    processes: frozenset[tuple[int, int]] = frozenset()
    units: frozenset[str] = frozenset()

    def is_it(self, spec: ResourceSpec, seen: ActionResult) -> bool:
        if seen.watched or seen.cgroups:
            return not self.processes.isdisjoint(seen.watched) or not self.units.isdisjoint(seen.cgroups)
        return (self.spec.agent, self.spec.parameters) == (spec.agent, spec.parameters)  # nothing else identifies it


class InUse:
    def __init__(self) -> None:
        self._services: dict[tuple[str, str], _Service] = {}  # by the names of group and resource
        self._begun: list[str] = []  # agents that are starting one

    @contextlib.contextmanager
    def starting(self, agent: str) -> Iterator[None]:
        """Until its start has ended nobody knows which processes are its own."""
        self._begun.append(agent)
        try:
            yield
        finally:
            self._begun.remove(agent)

    def seen(self, group: str, spec: ResourceSpec, result: ActionResult) -> None:
        """An action of a held group has told what its service is. A restart does not end that."""
        known = self._services.setdefault((group, spec.name), _Service(spec))
        known.processes = frozenset(result.watched) or known.processes
        known.units = frozenset(result.cgroups) or known.units

    def over(self, group: str, name: str) -> None:
        self._services.pop((group, name), None)

    def by_another(self, group: str, spec: ResourceSpec, result: ActionResult) -> str:
        """The other group whose service this is; "": none."""
        return next((g for (g, _), s in self._services.items() if g != group and s.is_it(spec, result)), "")

    def unclear(self, spec: ResourceSpec) -> bool:
        """May what is found of it belong to a start that is under way?"""
        return spec.agent in self._begun
