"""Take hamail out of service on this machine (`hamailctl dissolve` and `node erase`). Every step can be repeated.

After a dissolve, one server keeps running mail without hamail, and mounts the mail disk from /etc/fstab. If hamail
could still mount that disk on any node, the two mounts could destroy the file system. Two rules prevent this:

1. The other mail servers permanently stop their executor, the daemon that mounts disks, before the remaining server
   leaves the cluster.
2. Each machine first saves its remaining steps to a file, then renames node.toml, and only then carries out the steps.
   Neither hamaild nor the executor starts without node.toml, so hamail and fstab are never both in charge of the disk.
"""

import json
from collections.abc import Iterable
from dataclasses import dataclass

import msgspec
from msgspec import Struct

from hamail import registry
from hamail.admin.setup.databases import Database, database_from_resource, preparation_for
from hamail.admin.sync import peers as sync_peers
from hamail.config.node_settings import load_node
from hamail.config.problem import ConfigError
from hamail.core.model import manual_takeover
from hamail.core.model.cluster_spec import ClusterSpec, GroupSpec, ResourceSpec
from hamail.core.model.state import ClusterState, Phase
from hamail.core.model.status import Status
from hamail.core.resource_order import all_dependencies
from hamail.ocf.codes import Failure
from hamail.pki.enrolment.messages import MAIL_FOLDERS_FILE
from hamail.services.backup import snapshot_folder
from hamail.services.base.file_transaction import remove, write_config
from hamail.services.base.setup_host import Machine
from hamail.services.drbd import setup as drbd_setup
from hamail.services.drbd.setup import RetiringResource
from hamail.services.filesystem import claim_file
from hamail.services.filesystem.mount_validation import mount_options
from hamail.services.filesystem.settings import fstab_text
from hamail.services.filesystem.setup import add_to_fstab, group_storages
from hamail.services.postfix import settings, units_and_chroot
from hamail.services.vip.setup import boot_commands
from hamail.system.disk import RealDisk
from hamail.system.errors import SetupError
from hamail.system.text.names import did_you_mean
from hamail.system.watchdog_nowayout import has_nowayout

# The functions below end replication. Afterwards, the server that keeps running mail no longer waits for a replica, and
# mounts its own disk without DRBD. The functions can be repeated, and raise SetupError or OSError.


class ReplicatedData(Struct, frozen=True, kw_only=True):
    mirrors: tuple[RetiringResource, ...] = ()
    databases: tuple[Database, ...] = ()

    def backing_disk(self, machine: Machine, device: str) -> str:
        """Return the disk to mount instead of `device` once DRBD is gone."""
        return next(
            (one.disk for one in self.mirrors if machine.real_path(one.device) == machine.real_path(device)), device
        )


def find_replicated_data(groups: Iterable[GroupSpec], node: str, machine: Machine) -> ReplicatedData:
    """Return the DRBD mirrors and replicated databases of `node`, without changing anything."""
    own = [(group, resource) for group in groups if node in group.nodes for resource in group.resources]
    mirrors = (drbd_setup.plan_retirement(machine, group, r) for group, r in own if r.agent == drbd_setup.AGENT)
    return ReplicatedData(
        mirrors=tuple(mirrors), databases=tuple(filter(None, (database_from_resource(r) for _, r in own)))
    )


def end_replication_on_remaining_server(machine: Machine, copies: ReplicatedData) -> None:
    for mirror in copies.mirrors:
        drbd_setup.retire(machine, mirror, mounted=True)
    for database in copies.databases:
        database.undo()


def stop_replication_on_leaving_server(machine: Machine, copies: ReplicatedData) -> None:
    """Stop replication on a server that leaves the cluster. Its replicas keep their data but never start again."""
    for mirror in copies.mirrors:
        drbd_setup.retire(machine, mirror, mounted=False)
    for database in copies.databases:
        machine.run_checked("systemctl", "stop", database.unit)
        preparation_for(database.kind).remove_key(database.parameters)


# The functions below write fstab lines and plain systemd units, which start the resources at boot once hamail is gone.

UNITS = "/etc/systemd/system"
# The unit that adds the floating address at boot after hamail is gone. Its name must not begin with "hamail", because
# purging the hamail package disables all units with that prefix.
ADDRESS_UNIT = "floating-address.service"
HEADER = "# Written by hamailctl dissolve. It does not need hamail; change it as you like.\n"
STOCK_UNITS = {service.agent: service.units[0] for service in registry.MAIL_SERVERS.values() if service.units}
WITHOUT_UNIT = ("hamail:filesystem", "hamail:vip", "hamail:drbd", *registry.AUXILIARY_AGENTS)
DOVECOT_CONFIG = "/etc/dovecot/dovecot.conf"


class BootDisk(Struct, frozen=True):
    device: str
    directory: str
    fstab: str


class BootPlan(Struct):
    disks: list[BootDisk] = []
    files: dict[str, str] = {}
    units: list[str] = []
    jobs: list[str] = []  # These jobs and backups no longer run without hamail.


def plan_boot(groups: Iterable[GroupSpec], machine: Machine, copies: ReplicatedData | None = None) -> BootPlan:
    """Plan the fstab lines and systemd units that start the resources at boot without hamail.

    Raises SetupError if a resource could not be started that way.
    """
    boot = BootPlan()
    commands = []
    for group in groups:
        units = {r.name: _systemd_unit(r) for r in group.resources if _agent_name(r) not in WITHOUT_UNIT}
        for resource in group.resources:
            needs = _prerequisites(group, resource)
            after = [units[r.name] for r in needs if r.name in units]
            if _agent_name(resource) == "hamail:vip":
                commands += boot_commands(resource, machine)
            elif _agent_name(resource) == "hamail:filesystem":
                boot.disks.append(_fstab_entry(resource, after, machine, copies or ReplicatedData()))
            elif _agent_name(resource) in registry.JOB_AGENTS:
                boot.jobs.append(resource.name)
            elif _agent_name(resource) not in (*registry.REPLICATED_AGENTS, *registry.AUXILIARY_AGENTS):
                boot.units.append(unit := units[resource.name])
                boot.files[f"{UNITS}/{unit}.d/one-server.conf"] = _drop_in_text(unit, needs, after)
    if units_and_chroot.INSTANCE_UNIT in boot.units:
        boot.units.append(units_and_chroot.UNIT)
    if commands:
        boot.files[f"{UNITS}/{ADDRESS_UNIT}"] = _address_unit_text(commands, boot.units)
        boot.units.insert(0, ADDRESS_UNIT)
    return boot


def check_spare(groups: Iterable[GroupSpec], machine: Machine) -> None:
    """Check that a spare node can leave the cluster.

    Raises SetupError if a group's disk is mounted on the spare or listed in its fstab, or if the systemd unit of a
    resource is unknown.
    """
    for resource in (r for group in groups for r in group.resources):
        if _agent_name(resource) == "hamail:filesystem":
            device = resource.parameters["device"]
            _require_not_in_fstab(device, resource.parameters["directory"], machine)
            if point := machine.mount_point_of(device):
                raise SetupError(f"{device} is mounted at {point} on this server", "Unmount it at once")
        elif _agent_name(resource) not in WITHOUT_UNIT:
            _systemd_unit(resource)


def _require_not_in_fstab(device: str, directory: str, machine: Machine) -> None:
    if line := machine.fstab_line(device, directory):
        raise SetupError(f"/etc/fstab line {line} mounts {device} or {directory} at boot", "Remove that line first")


def _agent_name(resource: ResourceSpec) -> str:
    return resource.agent.removeprefix("ocf:")


def _prerequisites(group: GroupSpec, resource: ResourceSpec) -> list[ResourceSpec]:
    names = all_dependencies(group.resources, resource.name)
    return [r for r in group.resources if r.name in names]


def _systemd_unit(resource: ResourceSpec) -> str:
    if database := database_from_resource(resource):
        return database.unit
    agent = _agent_name(resource)
    given = resource.parameters
    unit = given.get("unit") or "auto"
    if unit == "auto" and agent == "hamail:postfix":
        try:
            unit = units_and_chroot.unit_for(given.get("config_dir") or settings.CONFIG)
        except Failure as failure:
            raise SetupError(f"resource {resource.name}: {failure.reason}") from None
    elif unit == "auto" and agent in STOCK_UNITS and given.get("config_file", DOVECOT_CONFIG) == DOVECOT_CONFIG:
        unit = STOCK_UNITS[agent]
    if (
        not agent.startswith("hamail:")
        or unit in {"", "auto", "none"}
        or unit.startswith(units_and_chroot.TRANSIENT_UNIT_PREFIX)
    ):
        raise SetupError(
            f"resource {resource.name} ({resource.agent}) has no systemd unit, so nothing would start it at boot",
            "Run it through a unit (hamail:systemd, or the parameter `unit`), or remove it: hamailctl config edit",
        )
    return unit if unit.endswith((".service", ".socket", ".timer", ".target", ".path", ".mount")) else f"{unit}.service"


def _drop_in_text(unit: str, needs: list[ResourceSpec], after: list[str]) -> str:
    points = [r.parameters["directory"].replace("%", "%%") for r in needs if _agent_name(r) == "hamail:filesystem"]
    lines = [*(f'RequiresMountsFor="{point}"\n' for point in points), *(f"After={other}\n" for other in after)]
    if any(_agent_name(r) == "hamail:vip" for r in needs):
        lines.append(f"After={ADDRESS_UNIT}\n")
    # By default, systemd starts socket and path units before all services. Turn that default off, because together with
    # the After= lines above it would create a dependency cycle.
    if unit.endswith((".socket", ".path")):
        lines.append("DefaultDependencies=no\nAfter=basic.target\nConflicts=shutdown.target\nBefore=shutdown.target\n")
    return f"{HEADER}[Unit]\n{''.join(lines)}"


def _fstab_entry(resource: ResourceSpec, after: list[str], machine: Machine, copies: ReplicatedData) -> BootDisk:
    """Return the fstab entry for a file system resource. The entry gets two extra options:

    - nofail: if the disk is missing, the server still boots, so that you can log in. Mail does not start in that case.
    - _netdev: the disk is unmounted before the network stops, as iSCSI requires. The option also allows the mount to
      wait for an ordinary service.
    """
    given = resource.parameters
    device = given["device"]
    directory = given["directory"].rstrip("/")
    fstype = given.get("fstype") or "ext4"
    if not machine.mount_point_of(device):
        raise SetupError(f"{device} is not mounted on this server", "See hamailctl status")
    _require_not_in_fstab(device, directory, machine)
    device = copies.backing_disk(machine, device)
    options = mount_options(given.get("options") or "noatime", fstype, "nofail", "_netdev")
    options += [f"x-systemd.requires={unit}" for unit in after]
    return BootDisk(device, directory, fstab_text(device, directory, fstype, options))


def _address_unit_text(commands: list[str], services: list[str]) -> str:
    before = " ".join(unit for unit in services if unit.startswith(tuple(registry.MAIL_SERVERS)))
    starts = "".join(f"ExecStart={command}\n" for command in commands)
    return (
        f"{HEADER}[Unit]\nDescription=Address of the mail service\n"
        f"Wants=network-online.target\nAfter=network-online.target\nBefore={before}\n\n"
        f"[Service]\nType=oneshot\nRemainAfterExit=yes\nRestart=on-failure\nRestartSec=5\n{starts}\n"
        "[Install]\nWantedBy=multi-user.target\n"
    )


NODE_CONFIG = "/etc/hamail/node.toml"
RECORD_FILE = "/etc/hamail/dissolved.json"
METRICS = "/var/lib/prometheus/node-exporter/hamail.prom"
EXECUTOR = "hamail-executor.service"
SOCKETS = ("hamail-issuer.socket", "hamail-page.socket")
ENABLED_UNITS = (
    "hamaild.service",
    EXECUTOR,
    "hamail-renew.timer",
    "hamail-metrics.timer",
    "hamail-verify.timer",
    *SOCKETS,
)
# The units that `hamailctl dissolve` stops. hamail-system-mail is not listed, because it works without the cluster.
UNITS_TO_STOP = tuple(
    f"hamail-{name}.*"
    for name in (
        *("executor", "agents", "renew", "metrics", "issuer", "mailtest"),
        *("notify*", "page", "ping", "sync*", "verify"),
    )
)
WATCHDOG_FEEDER = "feed-watchdog.service"
FEEDER_UNIT = """\
[Unit]
Description=Feed a watchdog that cannot be switched off, until the next boot
DefaultDependencies=no
IgnoreOnIsolate=yes
StartLimitIntervalSec=0

[Service]
ExecStart=/bin/sh -c 'while printf .; do sleep 1; done >"{device}"'
Restart=always
RestartSec=1
OOMScoreAdjust=-1000
"""


class DissolveRecord(msgspec.Struct, frozen=True, kw_only=True):
    cluster: str
    node: str
    keep: str
    boot: BootPlan
    # The path of this machine's watchdog device if the watchdog cannot be disarmed (nowayout), otherwise "".
    watchdog: str = ""
    copies: ReplicatedData = ReplicatedData()
    finished: bool = False


def unstoppable_watchdog(machine: Machine) -> str:
    """Return the path of this node's watchdog device if the watchdog cannot be disarmed (nowayout), otherwise "".

    Such a watchdog resets the machine once the executor daemon stops feeding it. Raises SetupError.
    """
    try:
        device = load_node(machine.path(NODE_CONFIG)).watchdog_device
    except ConfigError as error:
        raise SetupError(str(error)) from None
    return device if device and machine.path(device).exists() and has_nowayout(device, machine.path("/")) else ""


def start_watchdog_feeder(machine: Machine, device: str) -> None:
    """Start a unit that feeds the watchdog once the executor daemon exits. Call this before stopping the executor."""
    if device:
        write_config(machine.path(f"/run/systemd/system/{WATCHDOG_FEEDER}"), FEEDER_UNIT.format(device=device))
        machine.run_checked("systemctl", "start", WATCHDOG_FEEDER)


def load_record(machine: Machine) -> DissolveRecord | None:
    """Return the saved steps of a dissolve, or None if this machine is still a node. Raises SetupError, OSError."""
    if machine.path(NODE_CONFIG).exists():
        return None
    try:
        return msgspec.json.decode(machine.path(RECORD_FILE).read_bytes(), type=DissolveRecord)
    except FileNotFoundError:
        raise SetupError(f"this machine is not a node of a cluster: there is no {NODE_CONFIG}") from None
    except msgspec.DecodeError as error:
        raise SetupError(f"{RECORD_FILE} is damaged: {error}") from None


def disable_executor(machine: Machine, record: DissolveRecord) -> None:
    """Stop and mask the executor daemon, so that this server cannot mount or fence, even after a reboot.

    hamaild keeps running, so the server still votes in the cluster.
    """
    machine.run_checked("systemctl", "mask", EXECUTOR)
    RealDisk().sync_directory(machine.path("/etc/systemd/system"))
    start_watchdog_feeder(machine, record.watchdog)
    machine.run_checked("systemctl", "stop", EXECUTOR)


def leave_cluster(machine: Machine, record: DissolveRecord) -> None:
    """Make this machine leave its cluster irreversibly, and run the steps in `record`. Raises SetupError, OSError."""
    node = machine.path(NODE_CONFIG)
    if node.exists():
        write_config(machine.path(RECORD_FILE), msgspec.json.encode(record).decode())
        node.replace(f"{node}.dissolved")
        RealDisk().sync_directory(node.parent)
    sync_peers.disable(machine)
    machine.run_checked("systemctl", "unmask", EXECUTOR)
    machine.run_checked("systemctl", "disable", *ENABLED_UNITS)
    start_watchdog_feeder(machine, record.watchdog)
    # Stop hamail-leave.service before hamaild, because stopping hamail-leave.service needs an answer from hamaild.
    machine.run_checked("systemctl", "stop", "hamail-leave.service")
    machine.run_checked("systemctl", "stop", "hamaild.service", *UNITS_TO_STOP)
    machine.path(METRICS).unlink(missing_ok=True)
    if record.node == record.keep:
        end_replication_on_remaining_server(machine, record.copies)
        _apply_boot_plan(machine, record)
    else:
        stop_replication_on_leaving_server(machine, record.copies)
    write_config(
        machine.path(RECORD_FILE), msgspec.json.encode(msgspec.structs.replace(record, finished=True)).decode()
    )


def _apply_boot_plan(machine: Machine, record: DissolveRecord) -> None:
    boot = record.boot
    add_to_fstab(machine, [disk.fstab for disk in boot.disks])
    for path, text in boot.files.items():
        write_config(machine.path(path), text)
    machine.run_checked("systemctl", "daemon-reload")
    # Mount each disk, and mark the cluster as dissolved in the disk's claim file, which records who last mounted the
    # disk. A node that is later restored from a backup then refuses to use the disk.
    for disk in boot.disks:
        machine.run_checked("systemctl", "start", disk.directory)
        ours = claim_file.Claim(cluster=f"{record.cluster} (dissolved)", group="", epoch=0, node=record.node)
        claim_file.store(str(machine.path(disk.directory)), ours)
    static = [unit for unit in boot.units if machine.run(["systemctl", "is-enabled", unit]).stdout.strip() == "static"]
    # Use add-wants to start static units (those without [Install]) at boot, because `systemctl enable` ignores them.
    if static:
        machine.run_checked("systemctl", "add-wants", "multi-user.target", *static)
    if boot.units:
        machine.run_checked("systemctl", "enable", "--now", *boot.units)
    machine.run(["sync", "--file-system", "/etc/systemd/system"])
    for mount in (machine.path(disk.directory) for disk in boot.disks):
        if (mount / snapshot_folder.FOLDER).is_dir():  # Its hard links would keep deleted mail on the disk.
            snapshot_folder.discard(mount)


# In a dissolve, the nodes leave in this order: first the mail servers that give up mail, then the server that keeps
# running mail, then the witnesses.
#
# A mail server announces that it has left by putting itself into maintenance, with the dissolve command as the reason.
# A server that gives up mail does so only after it has permanently stopped its executor, the only process that can
# mount and fence.


@dataclass(frozen=True)
class LeavingOrder:
    """Decides whether it is this node's turn to leave a cluster that is being dissolved.

    `keep` is the server that keeps running mail. `gone` lists the nodes on which, according to the administrator,
    hamail will never run again.
    """

    status: Status
    state: ClusterState
    keep: str
    gone: frozenset[str] = frozenset()

    @property
    def command(self) -> str:
        return manual_takeover.dissolve_command(self.keep)

    @property
    def servers(self) -> list[str]:
        return [name for name, node in self.state.spec.nodes.items() if not node.witness]

    def is_alive(self, name: str) -> bool:
        return any(node.name == name and node.alive for node in self.status.nodes)

    @property
    def is_majority_alive(self) -> bool:
        return sum(map(self.is_alive, self.state.spec.nodes)) >= self.state.spec.majority()

    def has_left(self, name: str) -> bool:
        """True if the node has recorded that it left, and has not rejoined since."""
        node = self.state.node(name)
        term = node.maintenance
        return term is not None and term.reason == self.command and term.since > node.joined_at

    @property
    def is_dissolved(self) -> bool:
        """True if the server that keeps running mail no longer depends on the cluster."""
        recorded = self.has_left(self.keep) and self.state.maintenance.on
        return (recorded or self.keep in self.gone) and not self.is_alive(self.keep)

    @property
    def is_vote_needed(self) -> bool:
        """True if mail would stop if this node stopped voting now."""
        others = [name for name in self.state.spec.nodes if name != self.status.node]
        voting = [name for name in others if self.is_alive(name) and not self.has_left(name)]
        return not self.is_dissolved and len(voting) < self.state.spec.majority()

    def require_turn_to_leave(self) -> None:
        self._check_names()
        me = self.status.node
        if me != self.keep and any(group.held for group in self.status.groups):
            raise SetupError(f"mail is running on {me}", f"Move it first: hamailctl switchover GROUP --to {self.keep}")
        if self.is_dissolved:
            return
        if me not in self.servers:
            raise SetupError(
                f"the witness leaves last: {self.keep} may still need its vote",
                f"Run this on the other mail server, then on {self.keep}. If that is done, add --gone {self.keep}",
            )
        self._check_mail_is_active()
        waiting = [name for name in self.servers if name != me and not self.has_left(name) and name not in self.gone]
        if me == self.keep and waiting:
            raise SetupError(
                f"{' and '.join(waiting)} could still mount the disk or fence {me}",
                f"Run this there first: {self.command}. For a server that will never run again: --gone {waiting[0]}",
            )

    def _check_names(self) -> None:
        if self.keep not in self.servers:
            typed = self.keep + did_you_mean(self.keep, self.servers)
            raise SetupError(f"--keep {typed}: not a mail server of this cluster ({', '.join(self.servers)})")
        for name in sorted(self.gone):
            if name not in self.state.spec.nodes:
                typed = name + did_you_mean(name, self.state.spec.nodes)
                raise SetupError(f"--gone {typed}: there is no such node ({', '.join(self.state.spec.nodes)})")
            if self.is_alive(name):
                raise SetupError(f"--gone {name}: hamail is still running there", f"Run on {name}: {self.command}")

    def _check_mail_is_active(self) -> None:
        if not self.status.quorum:
            left = "" if self.is_alive(self.keep) else f". If {self.keep} has left already, add --gone {self.keep}"
            raise SetupError(
                "this node has no majority, so it does not know which node has the disk", f"Start the others{left}"
            )
        for group in self.status.groups:
            if group.owner != self.keep or group.phase is not Phase.ACTIVE or not self.is_alive(self.keep):
                raise SetupError(
                    f"{group.name} is not active on {self.keep}",
                    f"Move it there first: hamailctl switchover {group.name} --to {self.keep}",
                )


# The files that `hamailctl node erase` removes from a machine that has left its cluster: hamail's configuration, keys
# and passwords, but no mail. An interrupted erase can be repeated, because RECORD_FILE, which holds its plan, is
# removed last.

ERASED_PATTERNS = (
    *("etc/hamail/secrets/*", "etc/hamail/pki/*", "var/lib/hamail-issuer/*", "var/lib/hamail/*"),
    *("var/lib/hamail-agents/*", "run/hamail-executor/executor.held", f"etc/hamail/{MAIL_FOLDERS_FILE}"),
    *("etc/hamail/cluster.toml*", "etc/hamail/node.toml.dissolved"),
)


def is_removed_in_local_state(machine: Machine, node: str) -> bool:
    """True if `node` is missing from the list of cluster nodes that hamaild has saved on this machine.

    If this machine was off when the node was removed from the cluster, its list is outdated and the result is False.
    """
    try:
        return node not in json.loads(machine.path("/var/lib/hamail/nodes.json").read_bytes())["nodes"]
    except (OSError, ValueError, KeyError, TypeError):
        return False


def plan_erase(machine: Machine, spec: ClusterSpec, node: str) -> DissolveRecord:
    """Plan `hamailctl node erase`.

    The plan is the same as for a spare node in `hamailctl dissolve`, except that `keep` (the server that keeps running
    mail) is empty.
    """
    for disk in (disk for group in spec.groups.values() for disk in group_storages(group)):
        if point := machine.mount_point_of(disk.device):
            raise SetupError(f"{disk.device} is mounted at {point}, so mail may be running here", "Nothing was changed")
    replicated = find_replicated_data(spec.groups.values(), node, machine)
    watchdog = unstoppable_watchdog(machine)
    return DissolveRecord(cluster=spec.name, node=node, keep="", boot=BootPlan(), copies=replicated, watchdog=watchdog)


def erase(machine: Machine, record: DissolveRecord, *, before_init: bool) -> None:
    """Remove hamail's configuration and secrets from this machine.

    If this server has kept running mail after `hamailctl dissolve`, the systemd files that the dissolve wrote to start
    mail at boot are kept. With `before_init`, those files are removed too.
    """
    if not record.finished:
        leave_cluster(machine, record)
    # Delete the DRBD resource files that were renamed when replication ended, because they contain DRBD's shared
    # secret.
    for mirror in record.copies.mirrors:
        remove(machine.path(f"{mirror.file}{drbd_setup.RETIRED_SUFFIX}"))
    for pattern in ERASED_PATTERNS:
        for path in list(machine.root.glob(pattern)):
            remove(path)
    if before_init:
        machine.run(["systemctl", "disable", ADDRESS_UNIT])
        for name in (*record.boot.files, *(f"{disk.directory}/{claim_file.CLAIM_FILE}" for disk in record.boot.disks)):
            remove(machine.path(name))
        machine.run(["systemctl", "daemon-reload"])
    if before_init or record.keep != record.node:
        remove(machine.path(RECORD_FILE))
