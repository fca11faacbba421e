"""Collect the facts about this machine that the doctor checks. A failure is listed in the result, not raised."""

import grp
import pwd
import re
import socket
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from hamail import registry, services
from hamail.admin.inspection.units import resource_units
from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.core.model.group_parts import (
    GroupParts,
    agent_type,
    is_replicated_by_hamail,
    own_service_of,
)
from hamail.core.model.machine_facts import (
    LINES_MAX,
    STATE_FOLDER,
    TEXT_CHARS_MAX,
    UNIT_UNKNOWN,
    Account,
    CopyFacts,
    MachineFacts,
    ProgramFacts,
    SetupProblem,
    UpgradeFacts,
)
from hamail.ocf.codes import Failure
from hamail.ocf.replica import Mistake
from hamail.services.backup import checks as backup_checks
from hamail.services.base import conflicting_software
from hamail.services.base import network_settings as vip_settings
from hamail.services.companions import checks as companion_checks
from hamail.services.containers import facts as container_facts
from hamail.services.containers import inner_settings
from hamail.services.dns import checks as dns_checks
from hamail.services.drbd import checks
from hamail.services.filesystem import settings as filesystem_settings
from hamail.services.job import checks as job_checks
from hamail.services.mail import facts as mail_facts
from hamail.services.postfix import commands as postfix_commands
from hamail.system.host import Host
from hamail.system.mounts import Mount, mounts
from hamail.system.packages import apt
from hamail.system.programs import TIMEOUT_S, NotInstalled, ProgramError, is_installed, output, read_head, run
from hamail.system.systemd.systemctl import Systemctl

TRUE_VALUES = ("1", "yes", "y", "true", "t", "on")  # The ways to write "yes" in systemd's settings.
# Maps each key of sleep.conf to the systemctl command that it allows.
SLEEP_COMMANDS = {
    "AllowSuspend": "suspend",
    "AllowHibernation": "hibernate",
    "AllowSuspendThenHibernate": "suspend-then-hibernate",
    "AllowHybridSleep": "hybrid-sleep",
}


def allowed_sleep_commands() -> tuple[str, ...]:
    """Return the systemctl commands that are allowed to put this machine to sleep. Raises ProgramError.

    Sleeping is unsafe, because the machine would wake up with the storage still mounted while another node is active.
    """
    return _parse_sleep_conf(output("systemd-analyze", "cat-config", "systemd/sleep.conf"))


def _parse_sleep_conf(configuration: str) -> tuple[str, ...]:
    """Return the sleep commands that sleep.conf allows. The last line for a key wins, and an empty value means yes."""
    pairs = (line.partition("=") for line in configuration.splitlines() if line.strip()[:1] not in ("#", ";"))
    settings = {key.strip(): value.strip().lower() for key, _, value in pairs}
    return tuple(command for key, command in SLEEP_COMMANDS.items() if (settings.get(key) or "yes") in TRUE_VALUES)


# With the exit codes 1 and 4, systemctl only reports a disabled or unknown unit.
_SYSTEMD = Systemctl(lambda words: run(words, TIMEOUT_S).check(codes=(0, 1, 4)))
UPGRADE_TIMER = "apt-daily-upgrade.timer"
# The apt settings for automatic upgrades, for the automatic reboot after them, and for the time of that reboot.
AUTOMATIC_UPGRADE = "APT::Periodic::Unattended-Upgrade"
AUTOMATIC_REBOOT = "Unattended-Upgrade::Automatic-Reboot"
REBOOT_TIME = "Unattended-Upgrade::Automatic-Reboot-Time"


def upgrade_facts() -> UpgradeFacts | None:
    """Return this machine's settings for automatic upgrades and reboots, or None without apt. Raises ProgramError."""
    settings = apt.settings()
    if settings is None:
        return None
    installed = is_installed("unattended-upgrade") and settings.get(AUTOMATIC_UPGRADE, "0") not in ("", "0")
    enabled = _SYSTEMD.boot_state(UPGRADE_TIMER) == "enabled"
    if not (installed and enabled):
        return UpgradeFacts()
    calendar = _SYSTEMD.values(UPGRADE_TIMER, "TimersCalendar")
    reboots = settings.get(AUTOMATIC_REBOOT, "false").lower() in ("1", "true", "yes", "on")
    # The value looks like "{ OnCalendar=*-*-* 06:00:00 ; next_elapse=... }".
    _, _, after_key = calendar.partition("OnCalendar=")
    schedule, _, _ = after_key.partition(";")
    reboot_time = settings.get(REBOOT_TIME) or "now"
    return UpgradeFacts(
        automatic=True,
        timer=schedule.strip()[:TEXT_CHARS_MAX],
        reboots=reboot_time[:TEXT_CHARS_MAX] if reboots else "",
    )


HAMAIL_UNITS = ("hamaild.service", "hamail-executor.service")


def group_units(groups: tuple[GroupSpec, ...]) -> tuple[str, ...]:
    """Return the systemd units that the groups' resources run. The doctor checks whether they start at boot."""
    resources = (resource for group in groups for resource in group.resources)
    return tuple(dict.fromkeys(unit for resource in resources for unit in resource_units(resource)))


def unit_boot_states(groups: tuple[GroupSpec, ...]) -> dict[str, str]:
    """Return whether each unit of the groups and of hamail is enabled. Raises ProgramError without systemd."""
    states = {}
    for name in (*group_units(groups), *HAMAIL_UNITS):
        try:
            state = _SYSTEMD.boot_state(name)
        except NotInstalled:
            raise
        except ProgramError as error:
            state = f"{UNIT_UNKNOWN}{error}"
        if state == "enabled-runtime" and name.startswith(postfix_commands.INSTANCE_UNIT_PREFIX):
            # Skip this Postfix instance. On Debian 12 it starts at boot only if postfix.service does, and
            # postfix.service is checked separately.
            continue
        if state and state not in ("not-found", "static", "indirect", "generated", "transient"):
            states[name] = state[:100]
    return states


_DRBD_RESOURCE_NAME = re.compile(r"\w[\w.-]*")


def replication_facts(groups: tuple[GroupSpec, ...], host: Host | None = None) -> dict[str, CopyFacts]:
    """Return how each replicated resource is set up on this machine. A key is "GROUP/RESOURCE"."""
    facts_by_resource = {}
    for group in groups:
        for resource in filter(is_replicated_by_hamail, group.resources):
            try:
                facts = _inspect_replica(host or Host(), resource)
            except (ProgramError, Failure, OSError, ValueError) as error:
                facts = CopyFacts(problem=(error.reason if isinstance(error, Failure) else str(error))[:TEXT_CHARS_MAX])
            facts_by_resource[f"{group.name}/{resource.name}"] = facts
    return facts_by_resource


def _inspect_replica(host: Host, resource: ResourceSpec) -> CopyFacts:
    kind = agent_type(resource)
    parameters = resource.parameters
    program = "/sbin/drbdadm" if kind == "drbd" else services.part(kind, "settings").server_program(parameters)
    if not (host.path(program).exists() or host.path(f"/usr{program}").exists()):
        return CopyFacts(
            mistakes=_to_setup_problems([Mistake("installed", f"{program} is missing", "install it", True)])
        )
    if kind == "drbd":
        name = parameters.get("resource", "")
        if not _DRBD_RESOURCE_NAME.fullmatch(name):
            raise ValueError("the parameter `resource` is not the name of a DRBD resource")
        version, state, mistakes = checks.inspect_resource(host, name, parameters.get("device", ""))
        return CopyFacts(version=version, mistakes=_to_setup_problems(mistakes), drbd=state)
    mistakes = services.part(kind, "checks").mistakes(parameters)
    number = re.search(r"\d+(\.\d+)+", host.ask(program, "--version"))
    return CopyFacts(version=number[0] if number else "", mistakes=_to_setup_problems(mistakes))


def _to_setup_problems(mistakes: list[Mistake]) -> tuple[SetupProblem, ...]:
    """Return at most LINES_MAX `SetupProblem`s. Unsafe mistakes come first, so that harmless ones are cut off."""
    return tuple(
        SetupProblem(
            text=mistake.text.rstrip(".")[:TEXT_CHARS_MAX],
            remedy=mistake.remedy[:TEXT_CHARS_MAX],
            unsafe=mistake.unsafe,
        )
        for mistake in sorted(mistakes, key=lambda mistake: not mistake.unsafe)[:LINES_MAX]
    )


def underlying_drbd_devices(groups: tuple[GroupSpec, ...], host: Host | None = None) -> dict[str, tuple[str, ...]]:
    """Return the DRBD devices, if any, beneath each group's file system and beneath hamail's state folder."""
    paths = {
        name: filesystem_settings.resolve_device(device)[0] or device
        for name, (device, _) in filesystem_settings.file_systems(groups).items()
    }
    paths[STATE_FOLDER] = STATE_FOLDER
    devices_by_name = {
        name: checks.drbd_devices_beneath(host or Host(), path) for name, path in paths.items() if path.startswith("/")
    }
    return {name: devices for name, devices in devices_by_name.items() if devices}


T = TypeVar("T")
ACCOUNTS = (*registry.ACCOUNTS, "vmail", "mail", "opendkim", "_rspamd")
HYPERVISORS_BY_FIRMWARE = (
    ("VMware", "vmware"),
    ("Virtual Machine", "microsoft"),
    ("QEMU", "kvm"),
    ("KVM", "kvm"),
    ("Xen", "xen"),
)
USER_SETTINGS = ("mail_owner", "mail_uid", "default_internal_user", "default_login_user")
GROUP_SETTINGS = ("setgid_group", "mail_gid")


def collect_facts(groups: tuple[GroupSpec, ...]) -> MachineFacts:
    problems: list[str] = []

    def collect_or(what: str, collect: Callable[[], T], default: T) -> T:
        try:
            return collect()
        except (OSError, ValueError, ProgramError) as error:
            problems.append(f"{what}: {error}")
            return default

    postfix = collect_or("Postfix", lambda: mail_facts.read_postfix(groups), None)
    dovecot = collect_or("Dovecot", lambda: mail_facts.read_dovecot(groups), None)
    settings = {**(postfix.settings if postfix else {}), **(dovecot.settings if dovecot else {})}
    postfix, dovecot = collect_or(
        "mail folders", lambda: mail_facts.with_ports_and_surveys(groups, postfix, dovecot), (postfix, dovecot)
    )
    program_facts: dict[str, ProgramFacts] = collect_or("mail servers", lambda: other_mail_servers(groups), {})
    program_facts[backup_checks.FACTS] = collect_or(
        "backups", lambda: backup_checks.collect_facts(groups), ProgramFacts()
    )
    program_facts[job_checks.FACTS] = collect_or(
        "jobs", lambda: job_checks.collect_facts(groups), ProgramFacts(problem="unknown")
    )
    program_facts[companion_checks.FACTS] = collect_or(
        "other services", lambda: companion_checks.collect_facts(groups), ProgramFacts(problem="unknown")
    )
    program_facts[companion_checks.MEMBERS] = collect_or(
        "groups of users", lambda: companion_checks.collect_members(groups), ProgramFacts(problem="unknown")
    )
    program_facts[dns_checks.FACTS] = collect_or("names", lambda: dns_checks.collect_facts(groups), ProgramFacts())
    if any(GroupParts(group).stack for group in groups):
        program_facts[container_facts.FACTS] = container_facts.collect_facts(Host())
        program_facts[inner_settings.FACTS] = collect_or("containers", inner_settings.noted, ProgramFacts())
    no_digests: tuple[dict[str, str], int] = ({}, 0)
    digests, left_out = collect_or("configuration files", lambda: mail_facts.config_digests(groups), no_digests)
    return MachineFacts(
        hostname=socket.gethostname(),
        virtual=collect_or("virtual machine", detect_hypervisor, ""),
        networks=collect_or("networks", conflicting_software.addresses_by_interface, {}),
        users=accounts(ACCOUNTS + tuple(settings.get(key, "") for key in USER_SETTINGS)),
        groups=group_ids(ACCOUNTS + tuple(settings.get(key, "") for key in GROUP_SETTINGS)),
        postfix=postfix,
        dovecot=dovecot,
        programs=program_facts,
        certificates=collect_or("certificates", lambda: mail_facts.configured_certificates(postfix, dovecot), {}),
        files=digests,
        files_left_out=left_out,
        storage=collect_or("storage", lambda: filesystem_settings.storage_facts(groups), {}),
        unprotected=collect_or("mount points", lambda: filesystem_settings.unprotected_mount_points(groups), ()),
        units=collect_or("units", lambda: unit_boot_states(groups), {}),
        rivals=collect_or("rivals", lambda: conflicting_software.find_conflicts(groups), ()),
        upgrades=collect_or("automatic upgrades", upgrade_facts, None),
        fstab=collect_or("/etc/fstab", lambda: filesystem_settings.conflicting_fstab_lines(groups), ()),
        dkim=collect_or("DKIM keys", mail_facts.dkim_keys, ()),
        dropping=collect_or("systemd-networkd", lambda: conflicting_software.interfaces_dropping_addresses(groups), ()),
        hoster=collect_or("firmware", vip_settings.detect_hosting_provider, ""),
        boot_modules=collect_or("modules", conflicting_software.watchdog_modules_at_boot, ()),
        lacks_nft=not is_installed("nft"),
        sleeps=collect_or("sleep", allowed_sleep_commands, None),
        hides_processes=hides_processes(mounts("1")),
        copies=collect_or("copies", lambda: replication_facts(groups), {}),
        on_drbd=collect_or("DRBD devices", lambda: underlying_drbd_devices(groups), {}),
        problems=tuple(problems[:LINES_MAX]),
    )


def other_mail_servers(groups: tuple[GroupSpec, ...]) -> dict[str, ProgramFacts]:
    """Read the settings of each configured mail server program other than Postfix and Dovecot.

    Postfix and Dovecot are read together elsewhere, because they share sockets.
    """
    used = {own_service_of(resource) for group in groups for resource in group.resources}
    others = (
        service
        for name, service in registry.MAIL_SERVERS.items()
        if service in used and name not in ("postfix", "dovecot")
    )
    return {service.name: services.part(service.name, "settings").facts(groups) for service in others}


def hides_processes(table: list[Mount]) -> bool | None:
    """Return whether /proc hides a process's arguments from other users, or None if `table` has no /proc.

    `table` must be that of process 1, because a unit's sandbox can have a /proc with other options.
    """
    visible = next((mount for mount in reversed(table) if mount.point == "/proc"), None)
    if visible is None:
        return None
    return any(option.startswith("hidepid=") for option in visible.super_options)


def accounts(names: tuple[str, ...]) -> dict[str, Account]:
    accounts_by_name = {}
    for name in names:
        try:
            entry = pwd.getpwnam(name)
        except (KeyError, ValueError):
            continue
        accounts_by_name[name] = Account(uid=entry.pw_uid, gid=entry.pw_gid)
    return accounts_by_name


def group_ids(names: tuple[str, ...]) -> dict[str, int]:
    ids = {}
    for name in names:
        try:
            ids[name] = grp.getgrnam(name).gr_gid
        except (KeyError, ValueError):
            continue
    return ids


def detect_hypervisor(root: Path = Path("/")) -> str:
    """Return the name of the hypervisor or container type that this machine runs in, or "none" on real hardware.

    Containers are reported because they can be paused like virtual machines. Raises ProgramError if detection fails.
    """
    try:
        hypervisor = output("systemd-detect-virt", "--vm", codes=(0, 1)).strip()
        return (
            hypervisor if hypervisor != "none" else output("systemd-detect-virt", "--container", codes=(0, 1)).strip()
        )
    except ProgramError:
        if kind := read_head(root / "sys/hypervisor/type").strip():
            return kind
        firmware = " ".join(read_head(root / "sys/class/dmi/id" / name) for name in ("sys_vendor", "product_name"))
        for marker, name in HYPERVISORS_BY_FIRMWARE:
            if marker in firmware:
                return name
        raise
