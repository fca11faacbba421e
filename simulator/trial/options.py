"""Turns the command's options into a plan for each seed. It refuses options that cannot be combined."""

import random

from msgspec import Struct
from msgspec.structs import replace

from hamail.core.model.cluster_spec import RequiredProof
from simulator.checkers import feature_coverage
from simulator.faults import EVERY_KIND, uplinks
from simulator.faults.clients import clients
from simulator.faults.copies import copies
from simulator.faults.nodes import nodes
from simulator.faults.unfenced import unfenced
from simulator.faults.versions import versions
from simulator.logs.factory import LogKind
from simulator.trial import features
from simulator.trial.copies import with_copies
from simulator.trial.draw import needs_devices
from simulator.trial.features import with_node_changes, with_uplinks, with_versions
from simulator.trial.pace import Pace, pace_of, plan
from simulator.trial.plan import Plan

# This limits node changes on the real log, which is slow. Many short trials find more than a few long ones.
NODE_FAULTS = 40
AFTER_THE_LAST_MS = 5000
PROBES = 3
CROSSED_RAFT_EVERY = 10  # With --crossed, one in this many seeds uses the real log.
CROSSED_FAULTS = 200  # Each seed has one combination of features, so more seeds reach more than longer ones.


class Options(Struct, frozen=True, kw_only=True):
    """These options override what a seed would draw. Raises ValueError for a combination that cannot work."""

    only: tuple[str, ...] = ()
    log: LogKind | None = None
    requires: RequiredProof | None = None
    pace: Pace | None = None
    faults: int | None = None
    copies: bool = False
    nodes: bool = False
    gateway: bool = False
    second_addresses: bool = False
    clients: bool = False
    versions: bool = False
    crossed: bool = False
    probes: int = PROBES
    nights: int = 0

    def __post_init__(self) -> None:
        if unknown := [name for name in self.only if name not in EVERY_KIND]:
            raise ValueError(f"--only {unknown[0]}: there is no such fault. The kinds are {', '.join(EVERY_KIND)}")
        for option, given, topic in (
            ("--copies", self.copies or self._unfenced, copies),
            ("--requires copies", self._unfenced, unfenced),
            ("--nodes", self.nodes, nodes),
            ("--versions", self.versions, versions),
            ("--clients", self.clients, clients),
            ("--gateway", self.gateway, uplinks.gateway),
            ("--second-addresses", self.second_addresses, uplinks.second_addresses),
        ):
            if not given and (named := [kind.name for kind in topic.kinds if kind.name in self.only]):
                raise ValueError(f"--only {named[0]} needs {option}")
        if (of_devices := self._faults_of_devices()) and self.requires not in (None, RequiredProof.FENCING):
            raise ValueError(
                f"--only {of_devices[0]} needs fence devices, and --requires {self.requires} may have none"
            )
        for name in ("nodes", "versions", "crossed") if self._unfenced else ():
            if getattr(self, name):
                raise ValueError(
                    f"--{name} cannot be combined with --requires copies, which fixes the nodes and version"
                )
        if self._unfenced and self.log == "malicious":
            raise ValueError("--requires copies cannot be combined with --log malicious, because it relies on the log")
        for name in ("copies", "nodes", "versions", "crossed") if self.log == "malicious" else ():
            if getattr(self, name):
                raise ValueError(f"--{name} cannot be combined with --log malicious, because it relies on the log")

    @property
    def _unfenced(self) -> bool:
        return self.requires is RequiredProof.COPIES

    def plan(self, seed: int) -> Plan:
        pace = self.pace or pace_of(seed)
        requires = RequiredProof.FENCING if self._faults_of_devices() else self.requires
        also = features.draw_features(seed) if self.crossed else frozenset[str]()
        with_nodes, second = (
            self.nodes or feature_coverage.NODES in also,
            self.second_addresses or feature_coverage.SECOND in also,
        )
        drawn = plan(seed, pace, self._log(seed, pace), requires, self.only)
        usual = NODE_FAULTS if with_nodes and drawn.settings.log == "raft" else CROSSED_FAULTS if self.crossed else None
        if most := self.faults or usual:
            drawn = _shortened(drawn, most)
        count = len(drawn.faults)
        if self.crossed:
            drawn = features.with_groups(drawn, ("lists", "mail") if feature_coverage.GROUPS in also else ("mail",))
        if with_nodes:
            drawn = with_node_changes(drawn)
        if feature_coverage.STOPS in also:
            drawn = features.with_stops(drawn)
        if self.copies or self._unfenced or feature_coverage.COPIES in also:
            drawn = with_copies(drawn)
        if self.gateway or second:
            drawn = with_uplinks(drawn, gateway=self.gateway, second_addresses=second)
        if self.clients:
            drawn = features.with_client_faults(drawn)
        if self.crossed and pace == "rapid":
            drawn = features.thinned(drawn, count)
        if self.versions or feature_coverage.VERSIONS in also:
            drawn = with_versions(drawn)
        rng = random.Random(f"probes {seed}")  # noqa: S311 - reproducible on purpose
        probes, nights = (tuple(rng.randrange(1 << 30) for _ in range(count)) for count in (self.probes, self.nights))
        return replace(drawn, probes=probes, nights=nights)

    def _faults_of_devices(self) -> list[str]:
        return [name for name in self.only if needs_devices(EVERY_KIND[name])]

    def _log(self, seed: int, pace: Pace) -> LogKind | None:
        """Choose the log. Node changes matter most on the real one, but that is too slow for the sparse pace."""
        if self.crossed and not self.log:
            return "raft" if pace != "sparse" and seed % CROSSED_RAFT_EVERY == 0 else "perfect"
        if self.log or not self.nodes or pace == "sparse":
            return self.log
        logs: tuple[LogKind, ...] = ("raft", "raft", "perfect")
        return random.Random(f"log {seed}").choice(logs)  # noqa: S311 - reproducible on purpose


def _shortened(drawn: Plan, most: int) -> Plan:
    faults = drawn.faults[:most]
    if faults == drawn.faults:
        return drawn
    return replace(drawn, faults=faults, chaos_ms=min(drawn.chaos_ms, faults[-1].at_ms + AFTER_THE_LAST_MS))
