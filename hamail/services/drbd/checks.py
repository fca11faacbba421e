"""Checks DRBD for `hamailctl doctor`: its configuration, its kernel module, its state, and what is stored on it.

The checks never open a DRBD device. They run in the executor's sandbox, so they cannot read /lib/modules. They cannot
use drbdadm either, because it needs internet sockets, which the sandbox forbids.
"""

import os
import re
import stat
from collections.abc import Iterable, Iterator, Mapping
from ipaddress import ip_interface
from pathlib import Path

from msgspec.structs import replace

from hamail.config.toml_reader import parse_ip
from hamail.core.model.group_parts import is_file_system, is_mirror
from hamail.core.model.machine_facts import STATE_FOLDER, DrbdFacts, underlying_drbd_devices
from hamail.ocf.replica import Mistake
from hamail.services.base import conflicting_software
from hamail.services.base.checks import CheckResults, Findings, fail, format_by_node, ok, unknown, values_differ, warn
from hamail.services.drbd import settings
from hamail.services.drbd import state as drbd_state
from hamail.services.drbd.settings import ConfigSection
from hamail.system.host import Host
from hamail.system.packages import package_manager
from hamail.system.programs import ProgramError, read_head
from hamail.system.text.shell import shell_words

DEVICE = re.compile(r"drbd\d+")
# The line in an interface's uevent file that shows an encrypting link.
ENCRYPTING_LINK = re.compile(r"(?m)^DEVTYPE=(wireguard|macsec|ovpn)")
SLOW_KIB = 1024  # A resync rate below this many KiB per second is reported as too slow. DRBD's default is 250.
UNITS_KIB = {"": 1, "k": 1, "m": 1 << 10, "g": 1 << 20}


def inspect_resource(host: Host, name: str, device: str) -> tuple[str, DrbdFacts, list[Mistake]]:
    """Return the module's version, the resource's state, and the mistakes in its set-up. Raises ProgramError."""
    version = settings.loaded_version(host.root)
    major = settings.loaded_major_version(host.root) or 8
    dump = _read_with_includes(host, host.path(str(settings.MAIN_FILE)), set())
    mistakes = [*settings.mistakes(dump, name, device, major), *_module_mistakes(host, version)]
    resource = settings.find_resource(dump, name)
    if resource is None:
        return version, DrbdFacts(), mistakes
    mistakes += [*_host_mistakes(host, name, resource), *_option_mistakes(name, resource)]
    state = drbd_state.parse(host.ask("drbdsetup", "events2", "--now", name, codes=range(256)) if version else "")
    facts = DrbdFacts(addresses=tuple(sorted(resource.endpoints()))[:4])
    if state.role:
        mistakes += settings.kernel_mistakes(host.ask("drbdsetup", "show", name), name, major)
        facts = replace(
            facts, connection=state.connection, disk=state.disk, peer_disk=state.peer_disk, frozen=state.frozen
        )
    return version, facts, mistakes


def _read_with_includes(host: Host, file: Path, visited: set[Path]) -> str:
    """Return the text of a configuration file, followed by that of all the files that it includes."""
    visited.add(file.resolve())
    text = read_head(file)
    parts = [text]
    for pattern in settings.parse(text).values("include"):
        base_folder = host.root if pattern.startswith("/") else file.parent
        included_files = sorted(base_folder.glob(pattern.lstrip("/")))
        parts += [_read_with_includes(host, path, visited) for path in included_files if path.resolve() not in visited]
    return "\n".join(parts)


def _version_numbers(kernel: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", kernel)]


def _is_signed(host: Host, module: Path) -> bool:
    return bool(host.ask("modinfo", "-F", "signer", str(module)).strip())


def _ip_of(endpoint: str) -> str:
    """Return the IP address in an endpoint such as "10.0.0.1:7789" or "[fd00::1]:7789"."""
    return endpoint.rpartition(":")[0].strip("[]")


def _module_mistakes(host: Host, loaded: str) -> Iterator[Mistake]:
    """Yield the problems with the DRBD module of the newest kernel, which the next boot will use."""
    kernels = [path.name.removeprefix("vmlinuz-") for path in host.path("/boot").glob("vmlinuz-*")]
    kernel = max(kernels, key=_version_numbers, default="")
    options = read_head(host.path(f"/boot/config-{kernel}"))
    if not options:
        return  # Without the kernel's build options, nothing is known about its modules.
    dkms_module = next(host.path("/var/lib/dkms/drbd").glob(f"*/{kernel}/*/module/drbd.ko*"), None)
    # The kernel itself contains only DRBD 8.4. Version 9 is built by DKMS, or comes in a package of its own.
    has_drbd_9 = dkms_module is not None or any(
        host.path(package_manager.FILE_LISTS).glob(f"drbd-module-{kernel}*.list")
    )
    # This file shows the active mode in brackets, as in "[none] integrity confidentiality".
    lockdown = read_head(host.path("/sys/kernel/security/lockdown"))
    requires_signature = bool(lockdown) and "[none]" not in lockdown
    is_drbd_8_loaded = loaded.startswith("8.")
    if not has_drbd_9 and not re.search(r"(?m)^CONFIG_BLK_DEV_DRBD=[my]", options):
        yield Mistake(
            "module",
            f"kernel {kernel} has no module drbd, so this node has no copy after its next boot",
            "install a kernel that has it (linux-image-amd64), or build it for that one (dkms autoinstall)",
        )
    elif dkms_module and requires_signature and not _is_signed(host, dkms_module):
        what = f"the module drbd of kernel {kernel} is not signed, and Secure Boot will refuse it"
        yield Mistake("module", what, "sign it with a key that you have enrolled (mokutil)")
    elif loaded and has_drbd_9 == is_drbd_8_loaded:  # The next boot would switch from 8 to 9, or from 9 to 8.
        yield Mistake(
            "module",
            f"DRBD {loaded} is loaded, but kernel {kernel} seems to have DRBD {9 if has_drbd_9 else 8.4}, "
            "whose settings and meta-data differ",
            "install the same DRBD for every kernel on both nodes, and check: modinfo drbd",
        )


def _host_mistakes(host: Host, name: str, resource: ConfigSection) -> Iterator[Mistake]:
    """Yield the mistakes in the resource's hosts: equal or public addresses, no entry for this node, or LVM."""
    hostname = os.uname().nodename
    endpoints = resource.endpoints()
    if len(set(endpoints)) < len(endpoints):
        what = f"both hosts of DRBD resource {name} have the address {endpoints[0]}"
        yield Mistake("address", what, "give each host its own address in the resource file", True)
    interfaces = conflicting_software.addresses_by_interface()
    local_addresses = {address.partition("/")[0] for known in interfaces.values() for address in known}
    if public := unencrypted_path(host, map(_ip_of, endpoints), interfaces):
        yield public
    # A host's section begins either with "on HOSTNAME" or with "floating ADDRESS:PORT".
    sections_by_name = [section for section in resource.find("on") if hostname in section.words[1:]]
    sections_by_address = [
        section for section in resource.find("floating") if _ip_of(section.words[-1]) in local_addresses
    ]
    own_section = next(iter(sections_by_name or sections_by_address), None)
    if own_section is None:
        what = f"DRBD resource {name} cannot start: no host in it has this machine's name ({hostname}) or address"
        yield Mistake("host", what, "correct the line `on` or `floating` in its resource file", True)
        return
    disk_values = (*own_section.values("disk"), *resource.values("disk"))
    disk_paths = [value for value in disk_values if value.startswith("/")]
    for disk in disk_paths[:1]:
        if _lvm_can_activate(host, disk):
            yield Mistake(
                "lvm",
                f"LVM can activate the volumes in {disk} behind DRBD's back, and write to one copy only",
                f'add "r|^{host.real_path(disk)}$|" to global_filter in /etc/lvm/lvm.conf, and run update-initramfs -u',
                True,
            )


def unencrypted_path(host: Host, ends: Iterable[str], interfaces: Mapping[str, Iterable[object]]) -> Mistake | None:
    """Return a mistake if one of DRBD's two addresses is public, and this machine's own is not on an encrypted link."""
    addresses = [ip for end in ends if (ip := parse_ip(end)) is not None]
    public = [str(ip) for ip in addresses if ip.is_global]
    # `own` are the names of this machine's interfaces that have one of the two addresses.
    own = [name for name, known in interfaces.items() if any(ip_interface(str(one)).ip in addresses for one in known)]
    if not public or (own and all(_is_encrypted(host.path(f"/sys/class/net/{name}")) for name in own)):
        return None
    return Mistake(
        "public",
        f"DRBD sends ALL MAIL UNENCRYPTED over a public network ({' and '.join(public)})",
        "give the nodes addresses in a WireGuard tunnel: /usr/share/doc/hamail/docs/05-storage-and-fencing.md",
    )


def _is_encrypted(interface: Path) -> bool:
    """True for the kernel's encrypting links, and for a TUN device, which VPN programs such as OpenVPN use."""
    return bool(ENCRYPTING_LINK.search(read_head(interface / "uevent"))) or (interface / "tun_flags").exists()


def _lvm_can_activate(host: Host, disk: str) -> bool:
    if not host.path("/etc/lvm/lvm.conf").exists():
        return False
    if "LVM2_member" not in host.ask("wipefs", "--no-act", "--noheadings", "--output", "TYPE", disk, codes=(0, 1)):
        return False
    options = host.ask("lvmconfig", "--typeconfig", "full", "devices")
    if re.search(r"use_devicesfile=1", options):
        return False
    filters = (re.findall(r'"(.*?)"', line) for line in re.findall(r"(?m)^\s*(?:global_)?filter=(.*)", options))
    return not any(_lvm_filter_rejects(patterns, {disk, host.real_path(disk)}) for patterns in filters)


def _lvm_filter_rejects(patterns: list[str], names: set[str]) -> bool:
    """True if LVM's filter rejects the device that has these `names`.

    For each name, the first matching pattern decides. LVM accepts the device if a pattern accepts any of its names.
    """
    try:
        verdicts = {next((pattern[0] for pattern in patterns if re.search(pattern[2:-1], name)), "") for name in names}
    except re.error as error:
        raise ProgramError(f"LVM's filter cannot be evaluated: {error}") from error
    return "r" in verdicts and "a" not in verdicts


def _option_mistakes(name: str, resource: ConfigSection) -> Iterator[Mistake]:
    def value(option: str, default: str) -> str:
        return (resource.option_values(option) or [default])[0]

    if value("quorum", "off") != "off":
        yield Mistake(
            "quorum",
            f"DRBD resource {name} has its own quorum: with two votes, the loss of one node stops the other",
            f"set quorum to off on both nodes and run drbdadm adjust {shell_words(name)}; hamail's witness decides",
            True,
        )
    if value("rr-conflict", "disconnect") == "violently":
        yield Mistake(
            "rr-conflict",
            f"rr-conflict of DRBD resource {name} is violently, so a former primary can write to its successor's disk",
            f"set rr-conflict to disconnect on both nodes and run drbdadm adjust {shell_words(name)}",
            True,
        )
    option = "resync-rate" if value("c-plan-ahead", "20") == "0" else "c-min-rate"
    rate = re.fullmatch(r"(\d+)([kmg]?)", value(option, "250").lower())
    kib = int(rate[1]) * UNITS_KIB[rate[2]] if rate else SLOW_KIB
    if kib < SLOW_KIB:
        effect = f"may catch up at only {kib} KiB/s" if kib else "catches up at full speed, at the cost of mail"
        enough = f"{settings.RESYNC_RATE} or more"
        remedy = (
            f"set {option} to {enough} in the section `disk` on both nodes, and run drbdadm adjust {shell_words(name)}"
        )
        yield Mistake("resync", f"{option} of DRBD resource {name} is {rate and rate[0]}: a copy {effect}", remedy)


def drbd_devices_beneath(host: Host, path: str) -> tuple[str, ...]:
    """Return the DRBD devices below a block device or a folder, including through LVM, encryption or a partition."""
    real = host.path(host.real_path(path))
    if DEVICE.fullmatch(real.name) and real.parent.name == "dev":
        return (f"/dev/{real.name}",)
    try:
        status = real.stat()
    except OSError:
        return ()
    number = status.st_rdev if stat.S_ISBLK(status.st_mode) else status.st_dev
    return tuple(sorted(set(_walk_lower_devices(host.path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}")))))


def _walk_lower_devices(link: Path) -> Iterator[str]:
    folder = link.resolve()
    if DEVICE.fullmatch(folder.name):
        yield f"/dev/{folder.name}"
    elif (folder / "partition").exists():
        yield from _walk_lower_devices(folder.parent)
    else:
        for lower in folder.glob("slaves/*"):
            yield from _walk_lower_devices(lower)


def check_connections(findings: Findings) -> CheckResults:
    for group, name, copies in findings.replica_facts(is_mirror):
        known = {node: facts.drbd for node, facts in copies.items() if facts.drbd}
        ends = {node: " and ".join(facts.addresses) for node, facts in known.items() if facts.addresses}
        if values_differ(ends):
            text = (
                f"the resource files name different addresses ({format_by_node(ends)}), "
                "so the nodes do not find each other"
            )
            yield fail(f"{group}/{name}", text, "write the same two addresses and ports into both files")
        for node, facts in known.items():
            yield from _check_connection(findings, group, name, node, facts)


def _check_connection(findings: Findings, group: str, name: str, node: str, facts: DrbdFacts) -> CheckResults:
    subject = f"{group}/{name} on {node}"
    if facts.frozen:
        text = "DRBD holds back all writes until the other copy is back, or is recorded as old"
        yield fail(subject, text, "check whether the cluster has a majority: hamailctl status")
    elif not facts.connection:
        yield unknown(subject, "DRBD is not up there", "see why: hamailctl copies")
    elif facts.connection == "StandAlone":
        text = "DRBD is StandAlone: it does not try to reach the other node, so nothing is mirrored"
        yield fail(subject, text, f"see why: hamailctl copies, and on {node}: journalctl -k -g drbd")
    elif facts.connection != "Connected":
        remedy = f"is the other node up, and can they reach each other at {' and '.join(facts.addresses)}?"
        yield warn(subject, "DRBD does not reach the other node, so there is only one current copy", remedy)
    elif facts.disk == "Outdated":
        text = "its copy is still marked Outdated although DRBD is connected, so it cannot take over"
        yield warn(subject, text, f"if this persists: hamailctl copies seed {group} {node} {name}")
    elif (facts.disk, facts.peer_disk) != ("UpToDate", "UpToDate"):
        text = f"its disk is {facts.disk} and the other one {facts.peer_disk}, so there is only one current copy"
        yield warn(subject, text, "to follow its progress: hamailctl copies")
    elif _is_recorded_as_outdated(findings, group, name, node):
        text = "DRBD reports that its copy is up to date, but hamail still has it marked as old, so it cannot take over"
        yield warn(subject, text, f"if this persists, see why: hamailctl copies; hamailctl why {group}")
    else:
        yield ok(subject, "DRBD is connected, and both disks are up to date")


def _is_recorded_as_outdated(findings: Findings, group: str, name: str, node: str) -> bool:
    views = (
        copy
        for view in (findings.status.groups if findings.status else ())
        if view.name == group
        for copy in view.copies
    )
    return any((copy.resource, copy.node, copy.current) == (name, node, False) for copy in views)


def check_devices_managed(findings: Findings) -> CheckResults:
    """Report each file system on a DRBD device that has no hamail:drbd resource.

    Without that resource, a failover could mount an outdated replica.
    """
    for group, resource in findings.resources_where(is_file_system):
        key = f"{group}/{resource.name}"
        path = resource.parameters.get("device", "")
        managed_devices = underlying_drbd_devices(findings.spec.groups[group], resource.name)
        devices = {device for machine in findings.machines().values() for device in machine.on_drbd.get(key, ())}
        if not devices and not managed_devices and path.startswith("/dev/drbd"):
            devices = {path}
        for device in sorted(devices - managed_devices):
            what = f"{path} is" if path.startswith("/dev/drbd") else f"{path} is on {device},"
            text = f"{what} a DRBD device that hamail does not manage: an old copy could be mounted, and mail be lost"
            yield fail(key, text, f"add a resource with the agent hamail:drbd for {device}, and name it in `after`")
        if devices and devices <= managed_devices:
            yield ok(key, f"hamail manages the DRBD beneath it ({', '.join(sorted(devices))})")


def check_state_folder(findings: Findings) -> CheckResults:
    for node, machine in findings.machines().items():
        if devices := machine.on_drbd.get(STATE_FOLDER):
            text = f"{STATE_FOLDER} is on {devices[0]}: DRBD would wait for hamail's log, and the log for DRBD"
            yield fail(node, text, f"on {node}: move {STATE_FOLDER} to a disk that is not mirrored")
        elif findings.resources_where(is_mirror):
            yield ok(node, f"{STATE_FOLDER} is not on DRBD")
