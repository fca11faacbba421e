"""Plans and writes the lines of /etc/fstab and the plain systemd units that start mail at boot without hamail."""

from collections.abc import Iterable

from msgspec import Struct

from hamail import registry
from hamail.admin.leaving.replication import ReplicatedData
from hamail.admin.local_databases import database_from_resource
from hamail.core.model import group_parts
from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.core.model.group_parts import FileSystem, GroupParts
from hamail.core.resource_order import all_dependencies
from hamail.ocf.codes import Failure
from hamail.ocf.parameters import TRUE_WORDS
from hamail.services.base.file_transaction import write_config
from hamail.services.base.setup_host import Machine
from hamail.services.companions import stored
from hamail.services.companions.model import all_folders, companions_in
from hamail.services.containers import network
from hamail.services.docker import engine
from hamail.services.filesystem.mount_validation import mount_options
from hamail.services.filesystem.settings import fstab_text
from hamail.services.filesystem.setup import add_to_fstab, bind_line, mounted_mail_folders
from hamail.services.postfix import units_and_chroot
from hamail.services.vip.setup import boot_commands
from hamail.system.errors import SetupError

UNITS = "/etc/systemd/system"
# The unit that adds the floating address at boot. Its name must not begin with "hamail", because purging the hamail
# package disables all units with that prefix.
ADDRESS_UNIT = "floating-address.service"
ADDRESS_RULES = "/etc/floating-address.nft"  # With these, containers send from the floating address.
HEADER = "# Written by hamailctl dissolve. It does not need hamail; change it as you like.\n"
UNIT_SUFFIXES = (".service", ".socket", ".timer", ".target", ".path", ".mount")


class BootDisk(Struct, frozen=True):
    """A disk to mount at boot, with its line for /etc/fstab."""

    device: str
    directory: str
    fstab: str


class BootPlan(Struct):
    """What has to be written and enabled so that mail starts at boot without hamail."""

    disks: list[BootDisk] = []
    folders: list[str] = []  # The lines of /etc/fstab that mount the folders of mail and services from these disks.
    files: dict[str, str] = {}  # The unit files and drop-ins to write, by path.
    units: list[str] = []  # The units to enable and start.
    jobs: list[str] = []  # These jobs and backups no longer run without hamail.


def plan_boot(groups: Iterable[GroupSpec], machine: Machine, copies: ReplicatedData) -> BootPlan:
    """Plan how the resources start at boot. Raises SetupError if one of them could not be started without hamail."""
    boot = BootPlan()
    address_commands: list[str] = []
    for group in groups:
        _plan_group(boot, group, machine, copies)
        for address in GroupParts(group).address_resources:
            address_commands += boot_commands(address.resource, machine)
        address_commands += _plan_docker(boot, group, machine)
    # Where Postfix runs as postfix@-.service, its wrapper postfix.service must be enabled too.
    if units_and_chroot.INSTANCE_UNIT in boot.units:
        boot.units.append(units_and_chroot.UNIT)
    if address_commands:
        boot.files[f"{UNITS}/{ADDRESS_UNIT}"] = _address_unit_text(address_commands, boot.units)
        boot.units.insert(0, ADDRESS_UNIT)
    return boot


def _plan_docker(boot: BootPlan, group: GroupSpec, machine: Machine) -> list[str]:
    """Add what a stack needs besides Docker's unit, and return the commands that belong to its floating address."""
    parts = GroupParts(group)
    if parts.stack is None:
        return []
    # The drop-in of `init` has left restarts to hamail.
    boot.files[f"{UNITS}/{engine.SERVICE}.d/one-server.conf"] += "[Service]\nRestart=always\n"
    if engine.driver_of_pair(machine) == engine.CONTAINERD_DRIVER:
        needs_storage = f"{HEADER}[Unit]\nRequiresMountsFor={machine.real_path(engine.containerd_root(machine))}\n"
        boot.files[f"{UNITS}/{engine.CONTAINERD}.d/one-server.conf"] = needs_storage
    if not parts.floating_addresses:
        return []
    is_source = (parts.stack.parameters.get("send_from_floating") or "true").lower() in TRUE_WORDS
    try:
        rules = network.rules_script(group.name, parts.floating_addresses, send_from_floating=is_source)
    except Failure as failure:
        raise SetupError(failure.reason) from None
    boot.files[ADDRESS_RULES] = HEADER + rules
    return [f"/usr/sbin/nft -f {ADDRESS_RULES}"]


def check_spare(groups: Iterable[GroupSpec], machine: Machine) -> None:
    """Raise SetupError if this spare mounts a group's disk, now or at boot, or if no boot could be planned later."""
    for group in groups:
        for disk in GroupParts(group).file_systems:
            _require_not_in_fstab(disk, machine)
            point = machine.mount_point_of(disk.device)
            if point:
                raise SetupError(f"{disk.device} is mounted at {point} on this server", "Unmount it at once")
        _units_by_resource(group)  # This is called only to raise its errors now.


def write_boot_files(machine: Machine, boot: BootPlan) -> None:
    add_to_fstab(machine, [*(disk.fstab for disk in boot.disks), *boot.folders])
    for path, text in boot.files.items():
        write_config(machine.path(path), text)
    machine.systemd.reload_unit_files()


def enable_and_start_units(machine: Machine, boot: BootPlan) -> None:
    # `systemctl enable` ignores static units, which have no [Install] section.
    static = [unit for unit in boot.units if machine.systemd.boot_state(unit) == "static"]
    if static:
        machine.systemd.enable_static(*static)
    if boot.units:
        machine.systemd.enable(*boot.units)
        machine.systemd.start(*boot.units)  # `enable --now` would not start an init script.
    machine.run(["sync", "--file-system", UNITS])


def reconnect_mail_servers(machine: Machine, boot: BootPlan) -> None:
    """Reload Dovecot and Postfix after a restart of their database.

    Their lookups would otherwise wait for the old connections, or avoid the database for up to a minute.
    """
    for unit in boot.units:
        if unit.startswith(tuple(registry.MAIL_SERVERS)) and unit.endswith(".service"):
            machine.systemd.reload_if_running(unit, check=False)  # The test mail shows whether they work.


def _plan_group(boot: BootPlan, group: GroupSpec, machine: Machine, copies: ReplicatedData) -> None:
    """Add the group's disks, units and folders to `boot`. Each unit waits for what its resource depends on."""
    parts = GroupParts(group)
    units = _units_by_resource(group)
    mail_folders: dict[str, str] = {}
    for disk in parts.file_systems:
        mail_folders |= mounted_mail_folders(machine, disk.directory)
    boot.folders += [bind_line(place, folder) for folder, place in mail_folders.items()]
    for resource in group.resources:
        dependency_names = all_dependencies(group.resources, resource.name)
        dependencies = [other for other in group.resources if other.name in dependency_names]
        units_before = [units[other.name] for other in dependencies if other.name in units]
        own_disk = group_parts.file_system_of(resource)
        if own_disk:
            boot.disks.append(_fstab_entry(own_disk, units_before, machine, copies))
        elif resource in (*parts.jobs, *parts.backups, parts.far_copy):  # Only hamail can schedule these.
            boot.jobs.append(resource.name)
        elif resource.name in units and resource not in parts.databases:
            unit = units[resource.name]
            boot.units.append(unit)
            folders = list(mail_folders) if group_parts.mail_server_of(resource) else []
            text = _drop_in_text(unit, resource, dependencies, units_before, folders)
            boot.files[f"{UNITS}/{unit}.d/one-server.conf"] = text
    # "Companions" are the other services that move with the mail. Their folders are bind mounts from the storage.
    for folder in all_folders(companions_in([group])):
        stored_folder = stored.find([machine.path(disk.directory) for disk in parts.file_systems], folder)
        if stored_folder is None:
            raise SetupError(f"the storage lacks {folder}", "Restore it, or remove its resource: hamailctl config edit")
        boot.folders.append(bind_line(machine.name(stored_folder.data), folder))


def _units_by_resource(group: GroupSpec) -> dict[str, str]:
    """Return the systemd unit of each service. Raises SetupError if one has none, or has a third party's agent."""
    parts = GroupParts(group)
    without_unit = [disk.resource for disk in parts.file_systems]
    without_unit += [address.resource for address in parts.address_resources]
    without_unit += [*parts.mirrors, *parts.jobs, *parts.backups, *parts.drains, *parts.dns_names]
    if parts.far_copy:
        without_unit.append(parts.far_copy)
    units = {}
    for resource in group.resources:
        if not group_parts.has_own_agent(resource):
            raise _nothing_would_start(resource)
        if resource not in without_unit:
            units[resource.name] = _systemd_unit(resource)
    return units


def _systemd_unit(resource: ResourceSpec) -> str:
    database = database_from_resource(resource)
    if database:
        return database.unit
    unit = resource.parameters.get("unit") or "auto"
    if unit == "auto":
        unit = _stock_unit(resource)
    if unit in ("", "none") or unit.startswith(units_and_chroot.TRANSIENT_UNIT_PREFIX):
        raise _nothing_would_start(resource)
    return unit if unit.endswith(UNIT_SUFFIXES) else f"{unit}.service"


def _stock_unit(resource: ResourceSpec) -> str:
    """Return the unit that the distribution has for a mail server with this configuration, or ""."""
    if group_parts.is_stack(resource):
        return engine.SERVICE
    server = group_parts.mail_server_of(resource)
    if server is None:
        return ""
    if server.program == "postfix":
        try:
            return units_and_chroot.unit_for(server.config)
        except Failure as failure:
            raise SetupError(f"resource {resource.name}: {failure.reason}") from None
    return registry.BY_NAME["dovecot"].units[0] if server.config == group_parts.DOVECOT_FILE else ""


def _nothing_would_start(resource: ResourceSpec) -> SetupError:
    return SetupError(
        f"resource {resource.name} ({resource.agent}) has no systemd unit, so nothing would start it at boot",
        "Run it through a unit (hamail:systemd, or the parameter `unit`), or remove it: hamailctl config edit",
    )


def _require_not_in_fstab(disk: FileSystem, machine: Machine) -> None:
    line = machine.fstab_line(disk.device, disk.directory)
    if line:
        problem = f"/etc/fstab line {line} mounts {disk.device} or {disk.directory} at boot"
        raise SetupError(problem, "Remove that line first")


def _drop_in_text(
    unit: str, resource: ResourceSpec, needed: list[ResourceSpec], after: list[str], mail_folders: list[str]
) -> str:
    lines = ["[Unit]"]
    disks = filter(None, map(group_parts.file_system_of, needed))
    for path in (*(disk.directory for disk in disks), *mail_folders):
        escaped = path.replace("%", "%%")
        lines.append(f'RequiresMountsFor="{escaped}"')
    lines += [f"RequiresMountsFor={folder}" for folder in group_parts.folders_of(resource)]
    lines += [f"After={other}" for other in after]
    if any(map(group_parts.addresses_of, needed)):
        lines.append(f"After={ADDRESS_UNIT}")
    # By default, systemd starts socket and path units before all services. Together with the After= lines above, that
    # would be a dependency cycle.
    if unit.endswith((".socket", ".path")):
        lines += ["DefaultDependencies=no", "After=basic.target", "Conflicts=shutdown.target", "Before=shutdown.target"]
    return HEADER + "".join(f"{line}\n" for line in lines)


def _fstab_entry(disk: FileSystem, after: list[str], machine: Machine, copies: ReplicatedData) -> BootDisk:
    """Return the fstab entry for a file system. The entry gets two extra options:

    - nofail: if the disk is missing, the server still boots, so that you can log in. Mail does not start in that case.
    - _netdev: the disk is unmounted before the network stops, as iSCSI requires. The option also allows the mount to
      wait for an ordinary service.
    """
    if not machine.mount_point_of(disk.device):
        raise SetupError(f"{disk.device} is not mounted on this server", "See hamailctl status")
    _require_not_in_fstab(disk, machine)
    parameters = disk.resource.parameters
    fstype = parameters.get("fstype") or "ext4"
    options = mount_options(parameters.get("options") or "noatime", fstype, "nofail", "_netdev")
    options += [f"x-systemd.requires={unit}" for unit in after]
    device = copies.backing_disk(machine, disk.device)
    return BootDisk(device, disk.directory, fstab_text(device, disk.directory, fstype, options))


def _address_unit_text(commands: list[str], services: list[str]) -> str:
    before = " ".join(unit for unit in services if unit.startswith(tuple(registry.MAIL_SERVERS)))
    starts = "".join(f"ExecStart={command}\n" for command in commands)
    return (
        f"{HEADER}[Unit]\nDescription=Address of the mail service\n"
        f"Wants=network-online.target\nAfter=network-online.target\nBefore={before}\n\n"
        f"[Service]\nType=oneshot\nRemainAfterExit=yes\nRestart=on-failure\nRestartSec=5\n{starts}\n"
        "[Install]\nWantedBy=multi-user.target\n"
    )
