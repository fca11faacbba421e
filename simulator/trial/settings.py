"""The settings describe the cluster on which a trial runs."""

from msgspec import UNSET, Struct
from msgspec.structs import replace

from hamail.core.model.base import EDITION, GroupName, NodeName
from hamail.core.model.cluster_spec import (
    DEFAULT_FAILOVERS,
    DEFAULT_QUARANTINE,
    ClusterSpec,
    Replication,
    RequiredProof,
    Timings,
    relies_on_deadline,
)
from hamail.core.model.thresholds import GatewaySpec
from hamail.core.timing import timings_of, watchdog_reset_delay_ms, with_drift_margin
from simulator.checked_world import CheckedWorld
from simulator.infrastructure.fence_device import DeviceMode
from simulator.infrastructure.replicated_storage import Mixture
from simulator.logs.factory import LogKind
from simulator.spec import cluster, replicated

FENCE_MS = 10_000  # This is the timeout of the simulated fence devices.
SLACK_MS = 12_000  # This allows for elections, cleanup, starts and late messages.


class Settings(Struct, frozen=True, kw_only=True):
    seed: int
    requires: RequiredProof = RequiredProof.FENCING
    detection_ms: int = 1000
    mail: tuple[NodeName, ...] = ("n1", "n2")
    witnesses: tuple[NodeName, ...] = ("n3",)
    outside: tuple[NodeName, ...] = ()  # These machines are not nodes at first.
    groups: tuple[GroupName, ...] = ("mail",)
    levels: int = 2  # This is the number of fence devices, each on its own level.
    log: LogKind = "perfect"
    late_share: float = 0.0  # This share of the proposals is committed after the proposer has given up.
    rates_ppm: dict[NodeName, int] = {}
    returns_ms: dict[NodeName, int] = {}  # Someone switches each node on again this long after it loses its power.
    start_ms: dict[NodeName, int] = {}
    stop_ms: dict[NodeName, int] = {}
    # Each mail server has two power supplies, on two further devices that can only fence together.
    strips: bool = False
    power_on: bool = True  # hamail switches a fenced node on again.
    edition: int = EDITION  # The edition of the log's first entries.
    release: str = ""  # All machines begin with this release; "" stands for this version.
    limited: bool = True  # The default limits on failovers and on returns of nodes apply.
    mail_every_ms: int = 0  # This is the pause between two steps of a mail client. With 0, there are no clients.
    copies: Mixture | None = None  # Each group gets these replicated stores.
    replication: Replication = Replication()
    gateway: GatewaySpec | None = None
    pings_ignored: bool = False  # The gateway never answers a ping.
    second: tuple[NodeName, ...] = ()  # These nodes have a second address.
    watchdogs: bool = False  # The mail servers have watchdogs, even if `requires` does not ask for them.
    devices_fail: bool = False  # No fence device works until the faults are over.
    quick_failover: bool = False

    @property
    def has_devices(self) -> bool:
        return not relies_on_deadline(self.requires) and (self.levels > 0 or self.strips)

    def spec(self) -> ClusterSpec:
        spec = cluster(
            self.mail,
            self.witnesses,
            requires=self.requires,
            levels=self.levels if self.has_devices else 0,
            detection_ms=self.detection_ms,
            groups=self.groups,
            failovers=DEFAULT_FAILOVERS if self.limited else (),
            quarantine=DEFAULT_QUARANTINE if self.limited else None,
            strips=self.strips and self.has_devices,
            power_on=self.power_on,
        )
        nodes = {
            name: replace(node, second_address=f"198.51.100.{number}") if name in self.second else node
            for number, (name, node) in enumerate(spec.nodes.items(), start=1)
        }
        spec = replace(spec, nodes=nodes, gateway=self.gateway, quick_failover=self.quick_failover or UNSET)
        copies = self.copies or ("disk" if self.requires is RequiredProof.COPIES else None)
        return replicated(spec, copies, self.replication) if copies else spec

    def world(self) -> CheckedWorld:
        watchdogs = frozenset(self.mail if self.watchdogs or self.requires is RequiredProof.WATCHDOG else ())
        outside = frozenset(self.outside)
        world = CheckedWorld(
            self.spec(),
            seed=self.seed,
            watchdogs=watchdogs,
            rates_ppm=self.rates_ppm,
            log=self.log,
            outside=outside,
            edition=self.edition,
            release=self.release,
        )
        world.log.late_share = self.late_share
        world.uplinks.never_answers = self.pings_ignored
        for device in world.devices.values() if self.devices_fail else ():
            device.mode = DeviceMode.FAILS
        for name, machine in world.machines.items():
            machine.returns_ms = self.returns_ms.get(name, 3000)
            machine.start_ms = self.start_ms.get(name, 100)
            machine.stop_ms = self.stop_ms.get(name, 100)
        return world

    def timings(self) -> Timings:
        return timings_of(self.spec())


def takeover_ms(requires: RequiredProof, t: Timings) -> int:
    """Estimate how long a failover takes if everything that it needs works."""
    if requires is RequiredProof.FENCING:
        return t.detection_ms + 3000
    watchdog_ms = watchdog_reset_delay_ms(t.watchdog_ms // 1000) if requires is RequiredProof.WATCHDOG else 0
    return t.detection_ms + t.wait_ms + watchdog_ms + 2000


def recovery_ms(requires: RequiredProof, t: Timings) -> int:
    """Return the time within which a healthy majority must serve again, whatever else is broken.

    In the worst case, an unanswered fence times out before the next device works, or the promises of freshly restarted
    voters must expire on a slow clock. Before that, the owner may be heard again for a moment.
    """
    proof_ms = 2 * FENCE_MS + 5000 + FENCE_MS
    if requires is not RequiredProof.FENCING:
        proof_ms = 2 * t.wait_ms + (
            watchdog_reset_delay_ms(t.watchdog_ms // 1000) if requires is RequiredProof.WATCHDOG else 0
        )
    return with_drift_margin(2 * t.detection_ms + t.settle_ms + 2 * t.lease_ms + proof_ms) + SLACK_MS
