"""The cluster's configuration, after it was read, checked and normalised.

Durations are integers that carry their unit in the name. `hamail.config` builds these types from TOML; all other code
only reads them.
"""

from collections.abc import Iterable
from enum import StrEnum
from typing import TypeAlias

from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from hamail.core.model.base import DeviceName, GroupName, NodeName, ResourceName
from hamail.core.model.thresholds import GatewaySpec, Threshold

DAYS = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")
DAY_MINUTES = 24 * 60
# By default, a preferred node must have been ready for this long before its group moves back to it.
FAILBACK_AFTER_MS = 600_000


class FailbackWindow(Struct, frozen=True, kw_only=True):
    """A period of the day on some days of the week, in the time zone `zone`. It may run past midnight."""

    days: tuple[int, ...]  # The days on which the period begins; 0 is Monday.
    begin_minute: int  # Both times are minutes since midnight.
    end_minute: int
    zone: str

    def __str__(self) -> str:
        days = "" if len(self.days) == len(DAYS) else ",".join(DAYS[day] for day in self.days) + " "
        begin, end = (f"{minute // 60:02}:{minute % 60:02}" for minute in (self.begin_minute, self.end_minute))
        return f"{days}{begin}-{end} {self.zone}"

    def is_open(self, at_ms: int, utc_offset_s: int) -> bool:
        day, minute = divmod((at_ms // 1000 + utc_offset_s) // 60, DAY_MINUTES)
        weekday = (day + 3) % 7  # Day 0 (1 January 1970) was a Thursday, so adding 3 makes Monday weekday 0.
        if self.begin_minute < self.end_minute:
            return weekday in self.days and self.begin_minute <= minute < self.end_minute
        if minute >= self.begin_minute:
            return weekday in self.days
        return minute < self.end_minute and (weekday - 1) % 7 in self.days


class Placement(Struct, frozen=True, kw_only=True):
    """The settings for where a group prefers to run.

    They are kept apart from `GroupSpec`, because the executor does not need them.
    """

    spread: bool = False  # If True, prefer the node that runs the fewest other groups.
    avoid: tuple[GroupName, ...] = ()  # The groups with which this one should not share a node.
    never_with: tuple[GroupName, ...] = ()  # The groups with which it must not share a node.
    failback: bool = False  # If True, the group moves back to a preferred node once that is ready.
    windows: tuple[FailbackWindow, ...] = ()  # When the group may move back to a preferred node; empty for any time.
    failback_after_ms: int = FAILBACK_AFTER_MS


class PlacementCause(StrEnum):
    CHOSEN = "chosen"  # An administrator moved the group to the node.
    FAILBACK = "failback"
    FAILED = "failed"  # A failback to the node failed, or the group failed there soon afterwards.


class LastPlacement(Struct, frozen=True, kw_only=True):
    """How a group came to its current node. This decides whether the group may fail back to a preferred node."""

    how: PlacementCause
    node: NodeName
    at_ms: int
    actor: str = ""


# The path of every secret file for notifications must start with this prefix. cluster.toml can come from another node,
# so it may only name files that root has installed for this purpose.
SECRET_PREFIX = "/etc/hamail/secrets/notify-"  # noqa: S105 - This is only the beginning of a path.
COMMAND_FOLDER = "/etc/hamail/notify.d"

NO_CHANNEL_WARNING = "no notifications are set up: nobody is notified of a failure"
ADD_CHANNEL_HINT = "to add a channel, run hamailctl notify add"

ChannelName: TypeAlias = str


class _Channel(Struct, frozen=True, kw_only=True, tag_field="kind"):
    """A way to notify administrators: by mail, by a webhook, or through a program."""

    name: ChannelName
    severity: str = "warning"  # The lowest severity that the channel receives: warning or critical.


class MailChannel(_Channel, frozen=True, kw_only=True, tag="mail"):
    relay: str  # The SMTP server that takes the notifications.
    sender: str
    to: tuple[str, ...]
    port: int = 587
    tls: str = "starttls"
    username: str = ""
    password_file: str = ""
    ca_file: str = ""


class WebhookChannel(_Channel, frozen=True, kw_only=True, tag="webhook"):
    url_file: str
    format: str = "json"
    token_file: str = ""
    chat_id: str = ""
    ca_file: str = ""


class CommandChannel(_Channel, frozen=True, kw_only=True, tag="command"):
    program: str
    secret_file: str = ""


Channel: TypeAlias = MailChannel | WebhookChannel | CommandChannel


class NotifySpec(Struct, frozen=True, kw_only=True):
    """The table `[notify]` of cluster.toml."""

    channels: dict[ChannelName, Channel] = {}
    critical_after_ms: int = 6000  # How long a critical alert must last before it is sent.
    warning_after_ms: int = 60_000  # The same for a warning.
    repeat_ms: int = 3_600_000


class ChannelView(Struct, frozen=True, kw_only=True):
    name: ChannelName
    kind: str  # mail | webhook | command
    waiting: int = 0  # The number of notifications that the channel has not accepted yet.
    # The last error of this channel on each node that has tried it; "" if the channel works on that node.
    nodes: dict[NodeName, str] = {}


class NotifyView(Struct, frozen=True, kw_only=True):
    channels: tuple[ChannelView, ...] = ()


def channel_kind(channel: Channel) -> str:
    return str(channel.__struct_config__.tag)


def secret_files(channel: Channel) -> dict[str, str]:
    """Return the channel's secret files by their configuration key. Every node needs them, even the witness."""
    keys = ("password_file", "url_file", "token_file", "secret_file")
    return {key: file for key in keys if (file := getattr(channel, key, ""))}


def secret_file_problem(file: str) -> str:
    name = file.removeprefix(SECRET_PREFIX)
    if name != file and name and "/" not in name:
        return ""
    return f"must be the path of a file with the secret, and its name must begin like this: {SECRET_PREFIX}NAME"


def program_problem(program: str) -> str:
    folder, _, name = program.rpartition("/")
    if folder == COMMAND_FOLDER and name not in ("", ".", "..") and " " not in name:
        return ""
    return f"must be a program in {COMMAND_FOLDER}, without arguments; put a script or a link there on every node"


def mail_address_dot_problem(address: str) -> str:
    """Return an error if this mail address has a misplaced dot, or else ""."""
    if all(address.replace("@", ".").split(".")):
        return ""
    return f"{address!r} is not a valid mail address: a dot must stand between two other characters of a name"


class RequiredProof(StrEnum):
    """What must prove that a group's former owner has stopped, before the group may start on another node."""

    FENCING = "fencing"  # The former owner must have been fenced, or must have reported a verified stop.
    # Accept a fence, a verified stop, or that the former owner's lease has expired and its armed watchdog has then
    # timed out.
    WATCHDOG = "watchdog"
    LEASE = "lease"  # Accept a fence, a verified stop, or merely that the former owner's lease has expired.
    # Accept the same as LEASE, but only for a successor whose synchronous copies are all up to date. The former owner
    # may still run, but it can acknowledge nothing without these copies.
    COPIES = "copies"
    # The group of a single server. No other node can start it, so hamail stops it only on an administrator's order.
    NOTHING = "nothing"


# What `requires` may be in a cluster of several nodes.
FAILOVER_PROOFS = (RequiredProof.FENCING, RequiredProof.WATCHDOG, RequiredProof.LEASE, RequiredProof.COPIES)


def accepts_lease_expiry(requires: RequiredProof) -> bool:
    """True if the group may start on another node once the owner's lease has expired."""
    return requires in (RequiredProof.WATCHDOG, RequiredProof.LEASE, RequiredProof.COPIES)


def relies_on_deadline(requires: RequiredProof) -> bool:
    """True if the group's data is safe only because its owner stops the group before the lease ends."""
    return requires in (RequiredProof.LEASE, RequiredProof.WATCHDOG)


class RateLimit(Struct, frozen=True, kw_only=True):
    """A limit on the number of events within any period of `window_ms`."""

    limit: int
    window_ms: int

    def __str__(self) -> str:
        for unit, size_ms in (("h", 3_600_000), ("m", 60_000), ("s", 1000)):
            if self.window_ms % size_ms == 0:
                return f"{self.limit} in {self.window_ms // size_ms}{unit}"
        return f"{self.limit} in {self.window_ms}ms"


DEFAULT_FAILOVERS = (RateLimit(limit=3, window_ms=3_600_000),)
DEFAULT_QUARANTINE = RateLimit(limit=3, window_ms=600_000)
DEFAULT_GIVE_UP_MS = 86_400_000


TUNNEL_INTERFACE = (
    "hamail0"  # The WireGuard tunnel that `init` may set up, in which the nodes then have their addresses.
)


class NodeSpec(Struct, frozen=True, kw_only=True):
    """A machine that runs hamaild. A witness votes and may never own a group."""

    name: NodeName
    address: str
    port: int = 7461
    witness: bool = False
    virtual: bool = False  # True for a virtual machine. Pausing such a machine stops its clocks and also its watchdog.
    watchdog_device: str | None = None
    # The node's address in an optional second network. An UNSET value is left out of messages.
    second_address: str | UnsetType = UNSET
    site: str | UnsetType = UNSET  # The name of its data centre. It is only a label, which placement does not read.
    # The addresses at which the Internet reaches the node, separated by spaces: at most one for each IP version.
    public_address: str | UnsetType = UNSET

    @property
    def public_addresses(self) -> tuple[str, ...]:
        return tuple((self.public_address or "").split())

    def without_location(self) -> "NodeSpec":
        """Return the node without its site and public address, which `config apply` may change at any time."""
        return replace(self, site=UNSET, public_address=UNSET)

    @property
    def optional_second_address(self) -> str | None:
        """Return the node's address in the second network, or None if it has none."""
        return self.second_address or None


class Replication(Struct, frozen=True, kw_only=True):
    """How much data a replica may lack and still be promoted automatically. By default it may lack nothing."""

    loss_bytes: int = 0
    loss_ms: int = 0
    # True if any running replica may be promoted, however much data it lacks. Replication is then asynchronous, and the
    # log does not track which replicas are up to date.
    any_loss: bool = False
    delays_ms: dict[NodeName, int] = {}  # The deliberate delay with which each node's replica applies writes.

    @property
    def has_loss_limit(self) -> bool:
        return bool(self.loss_bytes or self.loss_ms)


class ResourceSpec(Struct, frozen=True, kw_only=True):
    """A mount, service or address that an OCF resource agent starts and stops."""

    name: ResourceName
    agent: str  # "provider:type", such as "hamail:postfix" or "heartbeat:IPaddr2".
    parameters: dict[str, str] = {}
    after: tuple[ResourceName, ...] = ()  # These resources start before this one, and stop after it.
    monitor_interval_ms: int = 10_000
    monitor_timeout_ms: int | None = None  # The time limit of a health check; None uses the agent's own default.
    start_timeout_ms: int | None = None
    stop_timeout_ms: int | None = None
    critical: bool = True  # If False, a failure of the resource is reported but does not move the group.
    network_check: bool = True  # If False, a floating address may lie outside the nodes' networks.
    # The replication settings, if the resource is replicated. An UNSET value is left out of messages.
    replicated: Replication | UnsetType = UNSET
    # True if the administrator declares that the resource keeps no data outside the group's replicated storage. It is
    # never False, but UNSET, as in stored configurations.
    stateless: bool | UnsetType = UNSET

    @property
    def replication(self) -> Replication | None:
        """Return the replication settings, or None if the resource is not replicated.

        A replicated resource runs on all of the group's nodes, as the primary or as a replica.
        """
        return None if self.replicated is UNSET else self.replicated


class GroupSpec(Struct, frozen=True, kw_only=True):
    """Resources that run on one node and fail over together."""

    name: GroupName
    nodes: tuple[NodeName, ...]  # The nodes that may run the group, in order of preference.
    resources: tuple[ResourceSpec, ...]
    requires: RequiredProof = RequiredProof.FENCING
    shared_storage: bool = True
    # The administrator's explanation of why this group may fail over without fencing, although it has shared storage.
    unsafe_reason: str | None = None
    restarts: int = 3  # How often a failed resource is restarted within the restart window before the group moves.
    restarts_window_ms: int = 600_000
    # The limits on how often the group may fail over, shortest time window first.
    failovers: tuple[RateLimit, ...] = DEFAULT_FAILOVERS
    # How long hamail retries a failed start. An UNSET value is left out of messages.
    give_up_after_ms: int | UnsetType = UNSET

    @property
    def is_single(self) -> bool:
        """True for a group of a single server, whose services systemd starts at boot."""
        return self.requires is RequiredProof.NOTHING

    @property
    def give_up_ms(self) -> int:
        """Return how long hamail keeps trying to start a resource, or 0 if there is no limit."""
        return DEFAULT_GIVE_UP_MS if self.give_up_after_ms is UNSET else self.give_up_after_ms


class FenceDeviceSpec(Struct, frozen=True, kw_only=True):
    """A device that can cut a node off. A fence agent with the standard stdin protocol operates it."""

    name: DeviceName
    agent: str  # A name such as "fence_ipmilan", or an absolute path.
    targets: dict[NodeName, str | tuple[str, ...]]  # The plug or plugs of this device that feed each node.
    parameters: dict[str, str] = {}
    secret_files: dict[str, str] = {}  # For each secret parameter, the file on every node that holds its value.
    level: int = 1  # The device's priority. Devices with a lower level are tried first.
    timeout_ms: int = 60_000
    executors: tuple[NodeName, ...] = ()  # The nodes that may operate the device; if empty, all other mail servers.
    # A label shared by the devices that feed a node's redundant power supplies. A fence succeeds only if all devices
    # with this label switch off.
    together: str = ""
    # True if the administrator guarantees that "off" from this device never means a suspended machine.
    never_suspended: bool = False
    # The kind of device as configured (power strip, management board or hypervisor), or "".
    kind: str = ""

    def plugs(self, target: NodeName) -> tuple[str, ...]:
        """Return all plugs of this device that feed `target`."""
        plugs = self.targets[target]
        return (plugs,) if isinstance(plugs, str) else plugs


class Objectives(Struct, frozen=True, kw_only=True):
    """The service-level objectives. They decide whether a drill passes; the cluster does not act on them."""

    rto_ms: int | None = None  # The longest outage that one failure may cause.
    rpo: int = 0  # The number of acknowledged mails that may be lost.
    availability: str = ""  # A percentage as it was written, such as "99.999".
    # The greatest acceptable age of a group's last good backup, and the longest acceptable time for a full restore. An
    # UNSET value is left out of messages.
    backup_age_ms: int | UnsetType = UNSET
    restore_time_ms: int | UnsetType = UNSET
    rpo_ms: int | UnsetType = UNSET  # How far behind a far copy may be, if `rpo` was written as a duration.


class ClusterSpec(Struct, frozen=True, kw_only=True):
    """The whole configuration from cluster.toml."""

    name: str
    nodes: dict[NodeName, NodeSpec]
    groups: dict[GroupName, GroupSpec]
    fencing: dict[DeviceName, FenceDeviceSpec] = {}
    # How long a node may send no heartbeats before it counts as unreachable. `hamail.core.timing` derives the other
    # timings from this setting.
    detection_ms: int = 1000
    watchdog_timeout_s: int = 5
    # How often a node may be lost and come back before it is put into quarantine, where it gets a group only as a last
    # resort. None disables quarantine.
    quarantine: RateLimit | None = DEFAULT_QUARANTINE
    quarantine_for_ms: int = 3_600_000
    objectives: Objectives = Objectives()
    thresholds: dict[str, Threshold] = {}  # The thresholds that cluster.toml sets. The others have their defaults.
    gateway: GatewaySpec | None = None  # The settings for pinging the gateway; None if it is not checked.
    contacts: dict[str, str] = {}  # The contact details of each person, to be printed in the runbook.
    power_on_after_fence: bool = True  # If True, hamail switches a fenced server on again after the failover.
    # If True, a lease only covers the removal of the addresses. That needs `requires = "copies"` in all groups.
    quick_failover: bool | UnsetType = UNSET
    notify: NotifySpec | UnsetType = UNSET
    placement: dict[GroupName, Placement] = {}  # Where each group prefers to run, if that is configured.

    # The nodes that do not vote yet. Log entries set this field, never cluster.toml.
    non_voters: tuple[NodeName, ...] | UnsetType = UNSET

    @property
    def is_single(self) -> bool:
        """True for a single server, which is a cluster of one node."""
        return len(self.nodes) == 1

    @property
    def joining(self) -> tuple[NodeName, ...]:
        """Return the newly added nodes, which do not vote until they have caught up with the log."""
        return self.non_voters or ()

    def with_non_voters(self, nodes: Iterable[NodeName]) -> "ClusterSpec":
        return replace(self, non_voters=tuple(sorted(nodes)) or UNSET)

    def voters(self) -> tuple[NodeName, ...]:
        """Return the voters sorted by name, so that the order is the same on every node."""
        return tuple(sorted(self.nodes.keys() - self.joining))

    def majority(self) -> int:
        return len(self.voters()) // 2 + 1

    def nodes_without_location(self) -> dict[NodeName, NodeSpec]:
        return {name: node.without_location() for name, node in self.nodes.items()}

    def sites(self) -> dict[str, tuple[NodeName, ...]]:
        """Return the nodes in each site. A node without `site` is in none of them."""
        names = sorted({node.site for node in self.nodes.values() if node.site})
        return {site: tuple(name for name in sorted(self.nodes) if self.nodes[name].site == site) for site in names}

    def site_of(self, node: NodeName) -> tuple[NodeName, ...]:
        """Return all nodes in the site of this node, or () if it names no site."""
        return next((nodes for nodes in self.sites().values() if node in nodes), ())

    def fence_devices_for(self, target: NodeName) -> tuple[FenceDeviceSpec, ...]:
        """Return the fence devices for `target`, sorted by level and then by name.

        If several devices must switch off together, only the first of them is listed. `paired_devices` returns the
        whole set.
        """
        devices = (
            candidate
            for candidate in self.fencing.values()
            if target in candidate.targets and self.paired_devices(candidate, target)[0] is candidate
        )
        return tuple(sorted(devices, key=lambda candidate: (candidate.level, candidate.name)))

    def paired_devices(self, device: FenceDeviceSpec, target: NodeName) -> tuple[FenceDeviceSpec, ...]:
        """Return `device` and any others that must switch `target` off together with it, sorted by name."""
        if not device.together:
            return (device,)
        others = (
            candidate
            for candidate in self.fencing.values()
            if candidate.together == device.together and target in candidate.targets
        )
        return tuple(sorted(others, key=lambda candidate: candidate.name)) or (device,)

    def fence_executors(self, device: FenceDeviceSpec, target: NodeName) -> tuple[NodeName, ...]:
        """Return the nodes that may fence `target` with this device and with those paired with it.

        The target itself is never among them, and neither is a witness, which has no executor.
        """
        allowed = device.executors or tuple(sorted(self.nodes))
        others = [set(candidate.executors) for candidate in self.paired_devices(device, target) if candidate.executors]
        return tuple(
            node
            for node in allowed
            if node != target
            and node in self.nodes
            and not self.nodes[node].witness
            and all(node in allowed_nodes for allowed_nodes in others)
        )

    def count_fence_options(self, target: NodeName) -> int:
        """Return the number of ways to fence `target` (a device and a node that operates it), but at least 1."""
        return max(1, sum(len(self.fence_executors(candidate, target)) for candidate in self.fence_devices_for(target)))


# The maximum number of groups. Both the configuration reader and the executor enforce it.
GROUPS_MAX = 64
RESOURCES_MAX = 64  # The maximum number of resources in one group.


class Timings(Struct, frozen=True, kw_only=True):
    """The durations, in milliseconds, that `hamail.core.timing.derive` computes from `detection`."""

    detection_ms: int  # A node that sends no heartbeats for this long counts as unreachable.
    heartbeat_ms: int
    tick_ms: int
    # The length of a lease. A group's owner may stay active for this long after it sent a lease request that a majority
    # confirmed.
    lease_ms: int
    renew_ms: int  # The interval at which an owner renews its lease.
    # If a lease is not renewed, the owner begins to stop the group this long before the lease ends.
    stop_budget_ms: int
    # After a voter has confirmed an owner's lease, it supports no other owner for this long. A voter also waits this
    # long after its own restart.
    wait_ms: int
    watchdog_ms: int  # The timeout of the hardware watchdog.
    watchdog_wait_ms: int  # `wait_ms` plus the time that a watchdog needs to reset the former owner.
    restart_grace_ms: int  # A node that has announced a restart of hamaild may send no heartbeats for this long.
    settle_ms: int  # A new coordinator waits this long before it counts a node without heartbeats as lost.
    raft_append_ms: int
    election_min_ms: int
    election_max_ms: int
    leader_fallback_ms: int
    fence_check_ms: int  # The interval at which each fence device is tested.
    # If a command proposed to the Raft log has no result after this long, its outcome counts as unknown.
    propose_ms: int
    overrun_ms: int = 0  # With `quick_failover`, services and storage may stop this long after the lease has ended.
