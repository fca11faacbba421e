"""Tests and trials start here: this module builds a simulated cluster and connects all checkers to it."""

from hamail.core.model.base import EDITION, NodeName
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.state.apply import apply, empty_state
from simulator import world
from simulator.checkers.checker import Checker
from simulator.logs.factory import LogKind


class CheckedWorld(world.World):
    """This world raises Violation after any event that breaks a safety rule."""

    def __init__(
        self,
        spec: ClusterSpec,
        *,
        seed: int = 1,
        watchdogs: frozenset[NodeName] = frozenset(),
        rates_ppm: dict[NodeName, int] | None = None,
        log: LogKind = "perfect",
        traced: bool = False,
        outside: frozenset[NodeName] = frozenset(),
        edition: int = EDITION,
        release: str = "",
    ) -> None:
        super().__init__(
            spec,
            empty_state(edition),
            apply,
            seed=seed,
            watchdogs=watchdogs,
            rates_ppm=rates_ppm or {},
            log=log,
            traced=traced,
            outside=outside,
            edition=edition,
            release=release,
        )
        self.checker = Checker(self)
