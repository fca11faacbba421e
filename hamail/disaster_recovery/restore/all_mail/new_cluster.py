"""Builds the `hamailctl init` command with which a restored machine becomes the first node of its old cluster."""

import os
from collections.abc import Sequence

from msgspec.structs import replace

from hamail.admin.local_databases import database_from_resource
from hamail.core.model.cluster_spec import ClusterSpec, GroupSpec
from hamail.core.model.group_parts import GroupParts, has_own_agent
from hamail.core.timing import STRETCH_ABOVE_MS
from hamail.core.wording.render import format_exact_duration
from hamail.pki.enrolment.tunnel_peers import Tunnel, with_real_addresses
from hamail.services.base.companion_table import KINDS
from hamail.services.base.setup_host import KERNEL_DEVICE_NAMES, STABLE_FOLDERS, Machine
from hamail.services.companions.model import companions_in
from hamail.services.drbd.setup import HARDWARE_BASED_NAMES
from hamail.services.filesystem.setup import Storage, group_storages
from hamail.system.systemd import systemctl
from hamail.system.text.shell import shell_words


def old_and_new_disk(machine: Machine, group: GroupSpec, mount: str) -> tuple[Storage, Storage]:
    """Return the disk that the old cluster had at a mount point, and the one that is mounted there now."""
    placeholder = Storage(device="DEVICE", mount=mount, fstype="")
    old_disk = next((disk for disk in group_storages(group) if disk.mount == mount), placeholder)
    device = machine.mounts()[os.path.realpath(mount)]
    # Keep the old name if it leads to the mounted disk. Otherwise replace a name such as /dev/sdb, which may change at
    # a boot, with a stable one. A disk for DRBD needs a name that does not depend on its content.
    if machine.mount_point_of(old_disk.device) == mount:
        device = old_disk.device
    elif KERNEL_DEVICE_NAMES.fullmatch(device):
        folders = HARDWARE_BASED_NAMES if old_disk.device.startswith("/dev/drbd") else STABLE_FOLDERS
        device = next(iter(machine.stable_names(device, folders)), device)
    return old_disk, replace(old_disk, device=device)


def init_command(spec: ClusterSpec, group_name: str, disk: Storage, tunnel: Tunnel | None = None) -> str:
    """Return the `init` for the old cluster's nodes and addresses. The old cluster.toml later brings the rest."""
    group = spec.groups[group_name]
    words = ["hamailctl", "init", "--cluster", spec.name, *_node_options(with_real_addresses(spec, tunnel), group)]
    if tunnel:
        words += ["--tunnel-network", tunnel.network]
    words += _address_options(group)
    words += ["--device", disk.device, "--mount", disk.mount]
    if spec.detection_ms > STRETCH_ABOVE_MS:  # The watchdog's timeout follows it, and each node keeps that itself.
        words += ["--detection", format_exact_duration(spec.detection_ms).replace(" ", "")]
    if GroupParts(group).mirrors:
        words += ["--drbd", "--shrink"]
    databases = [database.option for database in map(database_from_resource, group.resources) if database]
    for option in databases or ["none"]:
        words += ["--database", option]
    services = [companion.option for companion in companions_in([group]) if companion.kind in KINDS]
    for option in services or ["none"]:
        words += ["--service", option]
    return shell_words(*words, "--no-fencing", "until the old configuration is applied", "--apply-mail-settings")


def single_commands(spec: ClusterSpec, units: Sequence[str]) -> list[str]:
    """Return the commands that start a restored single server's mail, and set hamail up on it."""
    init = shell_words("hamailctl", "init", "--single", "--cluster", spec.name, "--node", next(iter(spec.nodes)))
    return [shell_words(*systemctl.command("enable", "--now", *units)), init] if units else [init]


def _node_options(spec: ClusterSpec, group: GroupSpec) -> list[str]:
    servers = [spec.nodes[name] for name in group.nodes[:2]]
    witness = next((node for node in spec.nodes.values() if node.witness), None)
    words = []
    for server in servers:
        words += ["--node", f"{server.name}={server.address}"]
    if witness:
        words += ["--witness", f"{witness.name}={witness.address}"]
    for server in servers:
        if server.site:
            words += ["--site", f"{server.name}={server.site}"]
        if server.public_address:
            words += ["--public-address", f"{server.name}={server.public_address}"]
    return words


def _address_options(group: GroupSpec) -> list[str]:
    words = []
    for floating in GroupParts(group).address_resources:
        parameters = floating.resource.parameters
        if has_own_agent(floating.resource):
            addresses = parameters["address"].split()
            interface = parameters.get("interface")
        else:
            prefix = parameters.get("cidr_netmask")
            addresses = [f"{address}/{prefix}" if prefix else address for address in floating.addresses]
            interface = parameters.get("nic")
        for address in addresses:
            words += ["--vip", address]
        if interface:
            words += ["--interface", interface]
    return words
