"""Generate a commented cluster.toml for a pair of mail servers from the answers to `hamailctl init`.

The constants are the sections of that file. `cluster_toml` fills them in and joins them.
"""

import json
import re
from collections.abc import Callable, Sequence
from ipaddress import ip_interface
from itertools import chain, count
from pathlib import PurePath

from msgspec.structs import replace

from hamail.admin.setup.answers import Answers, FenceAnswers
from hamail.admin.setup.probe_account import ProbeAccount
from hamail.config.toml_reader import parse_ip
from hamail.core.model.base import NodeName
from hamail.core.timing import STRETCH_ABOVE_MS, guest_detection_ms, guest_watchdog_s
from hamail.core.wording.render import format_exact_duration
from hamail.services.companions.model import Companion
from hamail.services.docker import engine

CLUSTER = """\
# {title}: a pair of mail servers and a witness. Written by `hamailctl init`; the same on every node.
#
# To change it: hamailctl config check FILE, then hamailctl config apply FILE
# Durations are strings with a unit: "300ms", "1s", "10m". Every key: man 5 cluster.toml

[cluster]
name = {cluster}
"""
DEFAULT_DETECTION = """\
# detection = "1s"          # a node silent for this long counts as lost. Derived timings: hamailctl timing
"""
GUEST_REMARK = """\
# A snapshot or a migration pauses a virtual machine for seconds. With a lower value, a healthy one counts as lost.
# This value is a guess. After two weeks, hamailctl doctor shows whether a lower one would have been safe.
"""
DETECTION = """\
{setting:<27} # a node silent for this long counts as lost. Derived timings: hamailctl timing
"""
QUICK_FAILOVER = """\
quick_failover = true       # a failover without a fence begins soon after `detection`
"""
WATCHDOG_TIMEOUT = """\
watchdog_timeout = "{timeout_s}s"
"""
SITE_DETECTION = """\
detection = "3s"            # a node silent for this long counts as lost. Less is too little between data centres
"""
MAIL_NODE = """
[nodes.{name}]
address = {address}
"""
WITNESS = """
[nodes.{name}]
address = {address}
witness = true              # votes, and never runs anything
"""
FENCE = """
[fencing.{name}]
agent = {agent}
targets = {{ {targets} }}   # node = plug on this device; list all plugs that feed the node
"""
NO_FENCE = """
# No fence device. When a node is lost, hamail waits until you have made sure that it is off and run:
#   hamailctl fence confirm NODE
# A fence device makes failover automatic:
# [fencing.pdu]
# agent = "fence_apc_snmp"
# targets = {{ {targets} }}
# parameters = {{ ip = "10.0.0.250", username = "hamail", snmp_version = "3", snmp_sec_level = "authNoPriv" }}
# secret_files = {{ password = "/etc/hamail/secrets/pdu" }}
"""
GROUP = """
# A group runs on one node and moves as a whole. A resource starts as soon as those in its `after` are up.

[groups.mail]
nodes = [{nodes}]           # in order of preference; a group moves back only if you set failback
# restarts = "3 in 10m"     # a failed service is restarted in place this often before the group moves
"""
COPIES = """\
requires = "copies"         # a failover needs no fence, because the lost node acknowledges nothing without the copy
"""
DRBD = """
[groups.mail.resources.disk]
agent = "hamail:drbd"
parameters = {{ resource = {resource}, device = {device} }}   # each server's own disk: /etc/drbd.d
"""
DATABASE = """
[groups.mail.resources.{name}]
agent = "hamail:{kind}"
"""
STORAGE = """
[groups.mail.resources.storage]
agent = "hamail:filesystem"
parameters = {{ device = {device}, directory = {mount}, fstype = {fstype}{more} }}
{on_disk}{companions}"""
STACK = """
[groups.mail.resources.containers]
agent = "hamail:containers" # the mail server in Docker
parameters = {{ ports = [{ports}]{probe} }}
after = [{needs}]
"""
MAIL_SERVERS = """
[groups.mail.resources.dovecot]
agent = "hamail:dovecot"
{probe}after = [{dovecot_needs}]

[groups.mail.resources.postfix]
agent = "hamail:postfix"
after = [{needs}]
{instances}"""
COMPANION = """
[groups.mail.resources.{name}]
agent = "hamail:systemd"
parameters = {{ unit = {unit}, folders = [{folders}] }}
after = [{needs}]
"""
NOT_CRITICAL = """\
critical = false            # its failure never stops or moves mail
"""
VIP = """
[groups.mail.resources.vip]
agent = "hamail:vip"
parameters = {{ address = {vips}, hold_s = 120{more} }}
after = ["storage"]         # clients wait for each service to listen, and none is refused meanwhile
"""
DRAIN = """
[groups.mail.resources.drain]
agent = "hamail:drain"      # lets mail under way finish before a planned move
after = [{last}]
"""
INSTANCE = """
[groups.mail.resources.{name}]
agent = "hamail:postfix"
parameters = {{ config_dir = {folder} }}
after = [{needs}]
"""


def cluster_toml(answers: Answers) -> str:
    if answers.drbd and not answers.drbd_resource:  # The answers are validated before the disks are inspected.
        answers = replace(answers, drbd_resource="mail", drbd_device="/dev/drbd0")
    parts = [CLUSTER.format(title=answers.cluster, cluster=toml_string(answers.cluster))]
    parts.append(_time_settings(answers))
    parts.append(QUICK_FAILOVER if answers.relies_on_copies else "")
    for name, address in answers.nodes.items():
        parts.append(MAIL_NODE.format(name=name, address=toml_string(address)) + _location(answers, name))
        if answers.watchdog:
            device = toml_string(answers.watchdog)
            parts.append(f"watchdog_device = {device}   # resets the machine when a stop hangs\n")
        if answers.virtual:
            parts.append(
                "virtual = true              # a virtual machine, which can be paused with its clock and watchdog\n"
            )
    for name, address in answers.witness.items():
        parts.append(WITNESS.format(name=name, address=toml_string(address)) + _location(answers, name))
    parts += [_fence_section(fence) for fence in answers.fences]
    if not (answers.fences or answers.relies_on_copies):
        targets = ", ".join(f'{name} = "{number}"' for number, name in enumerate(answers.nodes, 1))
        parts.append(NO_FENCE.format(targets=targets))
    parts.append(GROUP.format(nodes=", ".join(toml_string(name) for name in answers.nodes)))
    if answers.unsafe_reason:
        parts.append(f"unsafe_reason = {toml_string(answers.unsafe_reason)}\n")
    if answers.relies_on_copies:
        parts.append(COPIES)
    if answers.drbd_resource:
        parts.append(DRBD.format(resource=toml_string(answers.drbd_resource), device=toml_string(answers.drbd_device)))
    for database in answers.databases:
        parts.append(DATABASE.format(name=database.name, kind=database.kind))
        if database.parameters:
            parts.append(f"parameters = {{ {_format_pairs(database.parameters)} }}\n")
    parts.append(_storage_section(answers))
    if answers.stack_ports:
        parts += [_vip_section(answers), _stack_section(answers)]
        return "".join([*parts, DRAIN.format(last='"containers"')])
    instance_folders = name_instances(answers.instances)
    parts += [_mail_servers_section(answers, instance_folders), _vip_section(answers)]
    servers = ", ".join(map(toml_string, ("dovecot", "postfix", *instance_folders)))
    return "".join([*parts, DRAIN.format(last=f'"vip", {servers}' if answers.vips else servers)])


def _storage_section(answers: Answers) -> str:
    return STORAGE.format(
        device=toml_string(answers.drbd_device or answers.device),
        mount=toml_string(answers.mount),
        fstype=toml_string(answers.fstype),
        more=f', options = "noatime,{engine.MOUNT_OPTION}"' if answers.stack_ports else "",
        on_disk='after = ["disk"]\n' if answers.drbd_resource else "",
        companions="".join(_companion_section(answers, companion) for companion in answers.companions),
    )


def _mail_servers_section(answers: Answers, instance_folders: dict[str, str]) -> str:
    needs = _needs(answers, lambda companion: "postfix" in companion.starts_before)
    return MAIL_SERVERS.format(
        dovecot_needs=_needs(answers, lambda companion: "dovecot" in companion.starts_before),
        needs=needs,
        probe=f"parameters = {{ {_format_pairs(answers.probe.parameters)} }}\n" if answers.probe else "",
        instances="".join(
            INSTANCE.format(name=name, folder=toml_string(folder), needs=needs)
            for name, folder in instance_folders.items()
        ),
    )


def _stack_section(answers: Answers) -> str:
    """Return the resource for Docker. It starts after the address, from which its containers send at once."""
    needs = _needs(answers, lambda companion: bool(companion.starts_before))
    return stack_resource(answers.stack_ports, answers.probe, f'{needs}, "vip"' if answers.vips else needs)


def stack_resource(ports: Sequence[int], probe: ProbeAccount | None, needs: str) -> str:
    return STACK.format(
        ports=", ".join(toml_string(str(port)) for port in ports),
        probe=f", {_format_pairs(probe.parameters)}" if probe else "",
        needs=needs,
    )


def _vip_section(answers: Answers) -> str:
    if not answers.vips:
        return ""
    text = VIP.format(vips=toml_string(" ".join(answers.vips)), more=_extra_vip_parameters(answers))
    if _vip_is_in_another_network(answers):
        text += 'network_check = "off"       # the nodes talk to each other over another network\n'
    return text


def _needs(answers: Answers, is_needed: Callable[[Companion], bool]) -> str:
    """Return the entries of a service's `after`."""
    names = ["storage", *(database.name for database in answers.databases)]
    names += [companion.resource_name for companion in answers.companions if is_needed(companion)]
    return ", ".join(map(toml_string, names))


def _companion_section(answers: Answers, companion: Companion) -> str:
    servers = [program for program in ("dovecot", "postfix") if program in companion.after]
    text = COMPANION.format(
        name=companion.resource_name,
        unit=toml_string(companion.unit),
        folders=", ".join(map(toml_string, companion.folders)),
        needs=", ".join([_needs(answers, companion.needs), *map(toml_string, servers)]),
    )
    return text if companion.kind.needed_by else text + NOT_CRITICAL


def _location(answers: Answers, node: NodeName) -> str:
    keys = {"site": answers.sites.get(node), "public_address": answers.public.get(node)}
    return "".join(f"{key} = {toml_string(value)}\n" for key, value in keys.items() if value)


def _extra_vip_parameters(answers: Answers) -> str:
    parameters = {"interface": answers.interface} if answers.interface else {}
    parameters |= answers.provider.parameters if answers.provider else {}
    if answers.interface and not answers.provider and _vip_is_in_another_network(answers):
        # Turn off the check whether another machine already has the floating address. If a hosting provider routes the
        # address, the provider's router may answer for it, which would look like a conflict.
        parameters["conflict_wait_ms"] = "0"
    return f", {_format_pairs(parameters)}" if parameters else ""


def _vip_is_in_another_network(answers: Answers) -> bool:
    """True if a floating address is outside the network of the nodes' addresses.

    cluster.toml must then turn off network_check. Unless `interface` is set, each node still checks that it has an
    interface in the floating address's network.
    """
    nodes = [ip for address in answers.nodes.values() if (ip := parse_ip(address)) is not None]
    networks = [ip_interface(vip).network for vip in answers.vips]
    # With an explicit interface, consider only the floating addresses that a hosting provider may route to this server,
    # which have the prefix /32 or /128.
    if answers.interface:
        networks = [network for network in networks if network.num_addresses == 1]
    for network in networks:
        comparable_nodes = [ip for ip in nodes if ip.version == network.version]
        if comparable_nodes and not any(ip in network for ip in comparable_nodes):
            return True
    return False


def name_instances(folders: tuple[str, ...]) -> dict[str, str]:
    """Return the configuration folder of each additional Postfix instance, by a resource name that is made from it."""
    folders_by_name: dict[str, str] = {}
    for folder in folders:
        suffix = re.sub(r"[^a-z0-9]+", "-", PurePath(folder).name.lower().removeprefix("postfix"))[:20].strip("-")
        first = f"postfix-{suffix}".rstrip("-")
        names = chain([first], (f"{first}-{number}" for number in count(2)))
        folders_by_name[next(name for name in names if name != "postfix" and name not in folders_by_name)] = folder
    return folders_by_name


def _time_settings(answers: Answers) -> str:
    """Return the lines for `detection`, and for a watchdog timeout that outlasts the pauses which it allows."""
    if not answers.detection_ms and not answers.virtual:
        return SITE_DETECTION if answers.spans_sites else DEFAULT_DETECTION
    detection_ms = answers.detection_ms or guest_detection_ms(answers.hoster)
    duration = format_exact_duration(detection_ms).replace(" ", "")
    text = "" if answers.detection_ms else GUEST_REMARK
    text += DETECTION.format(setting=f'detection = "{duration}"')
    if answers.virtual or detection_ms > STRETCH_ABOVE_MS:
        text += WATCHDOG_TIMEOUT.format(timeout_s=guest_watchdog_s(detection_ms))
    return text


def _fence_section(fence: FenceAnswers) -> str:
    text = FENCE.format(name=fence.name, agent=toml_string(fence.agent), targets=_format_plugs(fence.targets))
    if fence.parameters:
        text += f"parameters = {{ {_format_pairs(fence.parameters)} }}\n"
    if fence.secrets or fence.typed:
        files = {parameter: fence.secret_file(parameter) for parameter in (*fence.secrets, *fence.typed)}
        text += f"secret_files = {{ {_format_pairs(files)} }}   # owner root, mode 0600\n"
    if fence.kind:
        text += f"kind = {toml_string(fence.kind)}\n"
    if fence.never_suspended:
        text += "never_suspended = true   # nobody suspends, hibernates or saves these machines\n"
    if fence.together:
        text += (
            f"together = {toml_string(fence.together)}   # a node is off when all devices of this name have cut it\n"
        )
    return text


def _format_plugs(targets: dict[NodeName, tuple[str, ...]]) -> str:
    plugs_by_node = {
        node: toml_string(plugs[0]) if len(plugs) == 1 else f"[{', '.join(map(toml_string, plugs))}]"
        for node, plugs in targets.items()
    }
    return ", ".join(f"{node} = {plugs}" for node, plugs in plugs_by_node.items())


def _format_pairs(values: dict[str, str]) -> str:
    return ", ".join(
        f"{key if _is_bare_key(key) else toml_string(key)} = {toml_string(value)}" for key, value in values.items()
    )


def _is_bare_key(key: str) -> bool:
    return key.isascii() and all(character.isalnum() or character in "-_" for character in key)


def toml_string(text: str) -> str:
    """Quote `text` as a TOML basic string. Every JSON escape is also valid in TOML."""
    return json.dumps(text, ensure_ascii=False)
