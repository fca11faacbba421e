"""Compare an answer file with an existing cluster. Settings that only the cluster has are ignored.

An answer file has the answers for an unattended `init` or `join`. When such a command is repeated on a node that is set
up already, it succeeds only if there is no difference.
"""

from collections.abc import Iterator

from hamail.admin import local_databases
from hamail.admin.node_provisioning import FileLayout
from hamail.admin.setup import probe_account
from hamail.admin.setup.answer_file import NO_WATCHDOG, AnswerFile
from hamail.admin.setup.answers import FenceAnswers
from hamail.admin.setup.companion_choice import ALL, NONE
from hamail.config.problem import KeyPath
from hamail.config.rules.addresses import parse_floating_addresses, vip_resources
from hamail.config.toml_reader import parse_ip
from hamail.core.model.cluster_spec import ClusterSpec, FenceDeviceSpec, ResourceSpec
from hamail.core.model.group_parts import GroupParts, folders_of
from hamail.core.wording.render import format_exact_duration
from hamail.pki.enrolment.messages import MAIL_FOLDERS_FILE
from hamail.pki.enrolment.tunnel_peers import Tunnel
from hamail.services.base.companion_table import kind_of
from hamail.services.base.setup_host import Machine
from hamail.services.companions.model import companion_of
from hamail.services.drbd import settings
from hamail.services.filesystem.setup import group_storages
from hamail.system.text.files import TextError, read_secret
from hamail.system.text.shell import shell_words

Differences = Iterator[tuple[KeyPath, str]]  # Each is a key of the answer file, and a message.


def cluster_differences(answers: AnswerFile, spec: ClusterSpec, tunnel: Tunnel | None = None) -> Differences:
    """Yield each setting of the answer file that the cluster's configuration lacks or contradicts."""
    yield from _compare(("cluster",), answers.cluster, spec.name)
    yield from _tunnel_differences(answers, tunnel)
    for name, node in answers.nodes.items():
        configured = spec.nodes.get(name)
        if configured is None:
            yield ("nodes", name), f"the cluster has no such node, only {', '.join(spec.nodes)}"
            continue
        # In hamail's tunnel, the file has the real addresses, which may change without the cluster's knowledge.
        if not (tunnel and tunnel.contains(configured.address)):
            yield from _compare(("nodes", name, "address"), node.address, str(parse_ip(configured.address)))
        yield from _compare(("nodes", name, "witness"), node.witness, configured.witness)
        for key in ("site", "public_address"):
            if getattr(node, key):
                yield from _compare(("nodes", name, key), getattr(node, key), getattr(configured, key) or "")
        if answers.watchdog and not configured.witness:
            yield from _compare(("watchdog",), answers.watchdog, configured.watchdog_device or NO_WATCHDOG)
    if answers.detection:
        answered = format_exact_duration(answers.detection)
        yield from _compare(("detection",), answered, format_exact_duration(spec.detection_ms))
    yield from _address_differences(answers, spec)
    yield from _storage_differences(answers, spec)
    for key in ("probe_user", "probe_address"):
        if getattr(answers, key):
            yield from _compare((key,), getattr(answers, key), probe_account.parameter_in(spec, key))
    for fence in answers.fencing:
        if fence.name in spec.fencing:
            yield from _fence_differences(fence, spec.fencing[fence.name])
        else:
            yield ("fencing", fence.name), "the cluster has no such fence device"
    if answers.no_fencing and spec.fencing:
        yield ("no_fencing",), f"the cluster has a fence device: {', '.join(spec.fencing)}"


def machine_differences(
    answers: AnswerFile, spec: ClusterSpec, me: str, machine: Machine, layout: FileLayout
) -> Differences:
    """Yield the differences between the answer file and the local files of a mail server that is already set up."""
    if answers.apply_mail_settings and not (layout.etc / MAIL_FOLDERS_FILE).exists():
        yield ("apply_mail_settings",), "this server was set up without it; hamailctl doctor lists what is missing"
    for fence in (fence for fence in answers.fencing if fence.name in spec.fencing):
        for key, stored_file in spec.fencing[fence.name].secret_files.items():
            # The secret in the file that the answer file names, or "" if that file was deleted after `hamailctl init`.
            answered_secret = _secret_or_empty(fence.secrets.get(key, ""))
            if answered_secret and _secret_or_empty(stored_file) not in (answered_secret, ""):
                yield (
                    ("fencing", fence.name, "secret_files"),
                    f"{fence.secrets[key]} has a different {key} from {stored_file}",
                )
    answered_secret = _secret_or_empty(answers.probe_password_file)
    stored_file = probe_account.parameter_in(spec, "probe_password_file")
    if answered_secret and _secret_or_empty(stored_file) not in (answered_secret, ""):
        yield ("probe_password_file",), f"{answers.probe_password_file} has a different password from {stored_file}"
    mirrors = _mirrors(spec)
    files = [machine.path(f"{settings.FOLDER}/{mirror.parameters['resource']}.res") for mirror in mirrors]
    drbd_words: set[str] = set()  # All words in DRBD's resource files, among which are the names of its disks.
    for file in files:
        if file.exists():
            drbd_words.update(word.strip('";') for word in file.read_text(errors="replace").split())
    for key, disk in zip(("device", "meta_device"), answers.node_disks(me), strict=True):
        if answers.drbd and drbd_words and disk and disk not in drbd_words:
            place = ("nodes", me, key) if getattr(answers.nodes[me], key) else (key,)
            yield place, f"DRBD does not use {disk} on this server; see {settings.FOLDER}"


def _mirrors(spec: ClusterSpec) -> list[ResourceSpec]:
    return [mirror for group in spec.groups.values() for mirror in GroupParts(group).mirrors]


def _compare(path: KeyPath, answered: object, actual: object) -> Differences:
    if answered != actual:
        yield path, f"is {_format_value(answered)}, but the cluster has {_format_value(actual)}"


def _format_value(value: object) -> str:
    if isinstance(value, tuple):
        return ", ".join(map(repr, value))
    if isinstance(value, bool):
        return str(value).lower()
    return repr(value) if value else "none"


def _tunnel_differences(answers: AnswerFile, tunnel: Tunnel | None) -> Differences:
    if answers.tunnel:
        yield from _compare(("tunnel",), True, tunnel is not None)
    if answers.tunnel_network:
        yield from _compare(("tunnel_network",), answers.tunnel_network, tunnel.network if tunnel else "")


def _address_differences(answers: AnswerFile, spec: ClusterSpec) -> Differences:
    vip_parameters = (resource.parameters for _, resource, _ in vip_resources(spec))
    parameters_by_address = {
        address: parameters
        for parameters in vip_parameters
        for address in parse_floating_addresses(parameters.get("address", ""))
    }
    for address in parse_floating_addresses(" ".join(answers.vip)):
        if address not in parameters_by_address:
            yield from _compare(("vip",), str(address), tuple(map(str, parameters_by_address)) or "")
            continue
        if answers.interface:
            yield from _compare(("interface",), answers.interface, parameters_by_address[address].get("interface", ""))
        for key, value in answers.provider.items():
            yield from _compare(
                ("provider", "name" if key == "provider" else key), value, parameters_by_address[address].get(key, "")
            )


def _storage_differences(answers: AnswerFile, spec: ClusterSpec) -> Differences:
    resources = [resource for group in spec.groups.values() for resource in group.resources]
    mirrored = {mirror.parameters.get("device") for mirror in _mirrors(spec)}
    disks = [disk for group in spec.groups.values() for disk in group_storages(group)]
    devices = mirrored if answers.drbd else {answers.device}
    matching_disks = [disk for disk in disks if disk.device in devices]
    if answers.drbd and not matching_disks:
        yield from _compare(("drbd",), True, False)
    elif answers.device and not matching_disks:
        yield from _compare(("device",), answers.device, tuple(disk.device for disk in disks) or "")
    for key in ("mount", "fstype"):
        actual = tuple(getattr(disk, key) for disk in matching_disks or disks)
        answered = getattr(answers, key)
        if answered and answered not in actual:
            yield from _compare((key,), answered, actual or "")
    replicated = [database for database in map(local_databases.database_from_resource, resources) if database]
    for option in answers.database:
        if not any(option in (database.kind, database.option) for database in replicated):
            yield ("database",), f"the cluster does not replicate {option}"
    moving_services = {companion_of(resource).kind.name for resource in resources if folders_of(resource)}
    for option in answers.service:
        name = option.partition("=")[0]
        if name not in (ALL, NONE) and moving_services.isdisjoint([name.lower(), kind_of(name).name]):
            yield (
                ("service",),
                f"{name} does not move with the mail; run: hamailctl storage adopt --service {shell_words(option)}",
            )


def _fence_differences(fence: FenceAnswers, device: FenceDeviceSpec) -> Differences:
    path = ("fencing", fence.name)
    yield from _compare((*path, "agent"), fence.agent, device.agent)
    for node, plugs in fence.targets.items():
        yield from _compare((*path, "targets", node), plugs, device.plugs(node) if node in device.targets else "")
    for key, value in fence.parameters.items():
        yield from _compare((*path, "parameters", key), value, device.parameters.get(key, ""))
    for key in sorted(fence.secrets.keys() - device.secret_files.keys()):
        yield (*path, "secret_files"), f"the cluster has no {key} for this device"
    for key in ("together", "never_suspended", "kind"):
        if getattr(fence, key):
            yield from _compare((*path, key), getattr(fence, key), getattr(device, key))


def _secret_or_empty(file: str) -> str:
    try:
        return read_secret(file).strip() if file else ""
    except TextError:
        return ""
