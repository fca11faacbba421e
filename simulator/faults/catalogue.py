"""A fault is plain data: a time, a kind and parameters. A list of faults can be replayed, shrunk and saved."""

import random
from collections.abc import Callable, Iterable
from typing import Any, TypeAlias, TypeVar

from msgspec import Struct

from hamail.core.model.base import NodeName
from hamail.core.model.cluster_spec import FAILOVER_PROOFS, ClusterSpec, RequiredProof
from hamail.core.timing import timings_of

# This module draws the random parameters of faults.
#
# Durations scale with the cluster's timings, so they always matter.

T = TypeVar("T")
ROLES = ("owner", "standby", "leader")


class FaultRandom:
    def __init__(self, rng: random.Random, spec: ClusterSpec) -> None:
        self.rng = rng
        self.spec = spec
        self.timings = timings_of(spec)
        self.nodes = spec.voters()
        self.mail = tuple(n for n in self.nodes if not spec.nodes[n].witness)
        self.devices = tuple(sorted(spec.fencing))
        self.groups = tuple(sorted(spec.groups))
        # Only this node's disk may lose data, because the log cannot survive more.
        self.lossy_node: NodeName = rng.choice(self.nodes)

    def choice(self, *values: T) -> T:
        return self.rng.choice(values)

    def chance(self, probability: float) -> bool:
        return self.rng.random() < probability

    def between(self, low: float, high: float) -> float:
        return round(self.rng.uniform(low, high), 3)

    def node(self) -> NodeName:
        """Return a node's name, or a role that is resolved when the fault is injected."""
        return self.choice(*self.nodes, *ROLES)

    def mail_node(self) -> NodeName:
        return self.choice(*self.mail, "owner", "owner", "standby")

    def two_nodes(self) -> tuple[NodeName, NodeName]:
        a, b = self.rng.sample(self.nodes, 2)
        return a, b

    def short_ms(self) -> int:
        """Return a duration between almost nothing and about the detection time."""
        return int(self.choice(0.05, 0.3, 0.8, 1.2) * self.timings.detection_ms) + self.rng.randrange(50)

    def duration_ms(self) -> int:
        """Return a duration between well below the detection time and well above a lease."""
        detection, lease = self.timings.detection_ms, self.timings.lease_ms
        return int(self.choice(0.4 * detection, 1.5 * detection, 3 * detection, 1.0 * lease, 1.6 * lease, 3 * lease))

    def downtime_ms(self) -> int:
        """Return the time until a dead process or machine comes back."""
        return int(
            self.choice(
                50, 300, 0.8 * self.timings.detection_ms, 1.2 * self.timings.lease_ms, 2.5 * self.timings.lease_ms
            )
        )


Parameters: TypeAlias = dict[str, Any]
Draw: TypeAlias = Callable[[FaultRandom], Parameters]
Inject: TypeAlias = Callable[..., None]
ALL = frozenset(FAILOVER_PROOFS)
# The copies are a fence too: they need no clock, and no stop.
FENCE_ONLY = frozenset({RequiredProof.FENCING, RequiredProof.COPIES})
# With these, a node does no harm even if its executor cannot stop it.
FENCE_OR_WATCHDOG = FENCE_ONLY | {RequiredProof.WATCHDOG}


class Fault(Struct, frozen=True):
    at_ms: int  # This counts from the beginning of the fault phase.
    kind: str
    parameters: Parameters = {}

    def describe(self) -> str:
        given = " ".join(f"{k}={v}" for k, v in self.parameters.items())
        return f"{self.at_ms / 1000:9.3f} s  {self.kind} {given}".rstrip()


class Kind(Struct, frozen=True):
    """This defines one kind of fault. `draw` chooses its parameters, and `inject(world, **parameters)` causes it."""

    name: str
    rows: tuple[int, ...]  # These are its rows in the fault table.
    draw: Draw
    inject: Inject
    survived: frozenset[RequiredProof] = ALL  # With these values of `requires`, hamail claims to survive it.
    planned: bool = False  # It is an administrator's deliberate action, not a failure.


class Catalogue:
    """A catalogue collects the kinds of faults of one topic."""

    def __init__(self) -> None:
        self.kinds: list[Kind] = []

    def kind(
        self, *rows: int, draw: Draw, survived: Iterable[RequiredProof] = ALL, planned: bool = False
    ) -> Callable[[Inject], Inject]:
        def register(inject: Inject) -> Inject:
            name = getattr(inject, "__name__", "")
            self.kinds.append(Kind(name, rows, draw, inject, frozenset(survived), planned))
            return inject

        return register
