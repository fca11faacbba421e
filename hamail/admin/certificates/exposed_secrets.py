"""Lists the secrets that a revoked, replaced or removed machine knew, and that only the administrator can change."""

from collections.abc import Iterator

from hamail.admin.tunnel import wireguard
from hamail.core.model.base import NodeName
from hamail.core.model.cluster_spec import ClusterSpec, GroupSpec, secret_files
from hamail.core.model.group_parts import GroupParts, has_own_agent, is_dns_name
from hamail.pki.enrolment.messages import drbd_secret_file
from hamail.services.backup.settings import setup_command
from hamail.system.host import Host
from hamail.system.programs import read_head


def secrets_to_change(host: Host, spec: ClusterSpec, node: NodeName) -> tuple[str, ...]:
    """Return one line of advice for each secret that `node` knew. `spec` must still contain the node."""
    lines = list(_node_secrets(host, spec, node))
    for group in spec.groups.values():
        if node in group.nodes:
            lines += _group_secrets(group)
    if not spec.nodes[node].witness:
        lines.append("the mail services' TLS and DKIM keys, and the passwords in their settings")
    lines.append("its SSH host keys if it returns, and any SSH key of yours that was on it")
    return tuple(dict.fromkeys(lines))


def _node_secrets(host: Host, spec: ClusterSpec, node: NodeName) -> Iterator[str]:
    """Yield the secrets that belong to no group: those of fence devices, notification channels and WireGuard."""
    for name, device in spec.fencing.items():
        if not device.secret_files:
            continue
        node_uses_device = any(node in spec.fence_executors(device, target) for target in device.targets)
        if node_uses_device:
            yield f"the password of the fence device {name}: {', '.join(sorted(device.secret_files.values()))}"
    channels = spec.notify.channels if spec.notify else {}
    for name, channel in channels.items():
        if files := secret_files(channel):
            yield f"the secret of the notification channel {name}: {', '.join(sorted(files.values()))}"
    if _uses_own_wireguard(host):
        yield "its WireGuard key: remove its peer on every other machine"


def _uses_own_wireguard(host: Host) -> bool:
    """True if the administrator has set up a tunnel. hamail's tunnel drops a removed or replaced machine itself."""
    interfaces = host.path("/sys/class/net").glob("*/uevent")
    names = {file.parent.name for file in interfaces if "DEVTYPE=wireguard" in read_head(file)}
    names |= {file.stem for file in host.path("/etc/wireguard").glob("*.conf")}
    return bool(names - {wireguard.INTERFACE})


def _group_secrets(group: GroupSpec) -> Iterator[str]:
    parts = GroupParts(group)
    for resource in filter(has_own_agent, group.resources):
        if file := resource.parameters.get("credentials_file"):
            yield f"the key for {'the DNS' if is_dns_name(resource) else 'the hosting provider'}: {file}"
        if file := resource.parameters.get("probe_password_file"):
            yield f"the password of the test account: {file}"
    for mirror in parts.mirrors:
        name = mirror.parameters.get("resource", "")
        yield f"DRBD's shared secret: in its resource file for {name}, and in {drbd_secret_file(name)}"
    if parts.file_systems and not parts.mirrors:
        yield "its access to the shared disk: withdraw that on the storage"
    if parts.databases:
        yield "its certificate for the replicated databases, which they accept until: hamailctl pki rotate --ca"
    for backup in parts.backups:
        yield (
            "the backup repository's password and access key: withdraw the key on its server, "
            f"and move to a new repository with {setup_command(backup.name)} REPOSITORY --replace"
        )
