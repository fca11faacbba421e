"""Extra checks of a configuration, which hamailctl runs in addition to the rules in `config.rules`.

`warnings` lists settings that are allowed but give less protection than they could. A warning never causes a refusal.
`check_own_agents` checks the parameters of hamail's own agents. hamaild does not load this module.
"""

import ipaddress
import runpy
import sys
from collections.abc import Iterator
from pathlib import Path

from hamail import registry
from hamail.config import sites
from hamail.config.problem import KeyLineIndex, Problem, ProblemCollector, dotted
from hamail.config.rules import copies
from hamail.config.rules.cluster import agent_values, formerly_accepted_secrets
from hamail.config.rules.fencing import eligible_nodes
from hamail.config.toml_reader import did_you_mean_hint, find_values_with_characters
from hamail.config.value_forms import SINGLE, forms_of
from hamail.core.model.cluster_spec import (
    ADD_CHANNEL_HINT,
    NO_CHANNEL_WARNING,
    ClusterSpec,
    FenceDeviceSpec,
    GroupSpec,
    RequiredProof,
    ResourceSpec,
)
from hamail.core.model.counterparts import counterpart_of
from hamail.core.model.fence_kinds import (
    KINDS,
    OLD_SNMP_AGENTS,
    agent_basename,
    detects_refused_power_off,
    device_kind,
    finds_vm_on_any_host,
    is_unknown_agent,
    unresolved_state_when_off,
)
from hamail.core.model.group_parts import GroupParts, has_own_agent, is_drain, is_file_system
from hamail.core.model.machine_facts import underlying_drbd_devices
from hamail.core.model.own_relays import own_relays
from hamail.core.resource_order import all_dependencies
from hamail.ocf.agent import Agent
from hamail.ocf.parameters import PREFIX, BadParameter, Value, parse

KIND_EXAMPLE = 'kind = "{}", "{}" or "{}"'.format(*KINDS)
# Matches a typographic dash, minus sign, apostrophe or guillemet, or a leading or trailing space.
_SUSPICIOUS_CHARACTERS = "[\u2010-\u2015\u2212\u2018-\u201b«»]|^ | $"


def fencing_warnings(spec: ClusterSpec) -> Iterator[str]:
    """Yield warnings about fence device settings that work with some agents, but not as intended with others."""
    for name, device in sorted(spec.fencing.items()):
        for target in sorted(device.targets):
            for plug in device.plugs(target):
                if "," in plug:
                    parts = ", ".join(f'"{part.strip()}"' for part in plug.split(","))
                    yield (
                        f"fencing.{name}: {plug!r} is one plug, and some agents then cut only the first of its parts; "
                        f"if {target} has several plugs: {target} = [{parts}]"
                    )
        only_fences = all(group.requires is RequiredProof.FENCING for group in spec.groups.values())
        kinds = sorted({device_kind(device, spec.nodes[target]) for target in device.targets})
        # For each kind of device: what else a machine may be if it is reported as off (such as suspended), or "".
        possible_states = (
            unresolved_state_when_off(device.agent, kind, vouched=device.never_suspended, only_fences=only_fences)
            for kind in kinds
        )
        if is_unknown_agent(device.agent) and not device.kind:
            yield (
                f"fencing.{name}: hamail does not know {agent_basename(device.agent)}, and takes the device for a "
                f'{" or ".join(kinds).replace("-", " ")}. To be sure what its "off" means, add {KIND_EXAMPLE}'
            )
        # Any text sorts after "", so `max` picks such a state if there is one.
        state = max(possible_states, default="")
        if state and not all(copies.need_no_fence(spec, node) for node in device.targets):
            hint = ". If nobody ever suspends, hibernates or saves these machines: never_suspended = true"
            if not finds_vm_on_any_host(device.agent):
                hint = ", and never_suspended = true does not change that" if device.never_suspended else ""
            yield (
                f"fencing.{name}: a machine that {agent_basename(device.agent)} reports as off may be {state}, so if a "
                f"lost server is already off, the failover waits for an administrator{hint}"
            )
        elif not detects_refused_power_off(device.agent) and not device.never_suspended:
            yield (
                f"fencing.{name}: "
                f"{agent_basename(device.agent)} cannot tell a server that it switched off from one that is "
                "being suspended, so each fence switches it off, on and off again, which takes a few seconds longer. "
                "If nobody ever suspends, hibernates or saves these machines: never_suspended = true"
            )
        if _ignores_snmp_login(device):
            yield (
                f"fencing.{name}: {device.agent} uses a user and a password only with SNMP version 3: "
                'add snmp_version = "3" and whatever else the device needs (snmp_sec_level, snmp_auth_prot)'
            )


def _ignores_snmp_login(device: FenceDeviceSpec) -> bool:
    """True if the device has a user name or a password that its agent ignores, because SNMP version 3 is not set."""
    login_keys = {"username", "login", "password", "passwd"} & {*device.parameters, *device.secret_files}
    return (
        bool(login_keys)
        and bool(OLD_SNMP_AGENTS.match(agent_basename(device.agent)))
        and device.parameters.get("snmp_version") != "3"
    )


def warnings(spec: ClusterSpec) -> tuple[str, ...]:
    """Return all warnings about a valid configuration, as sentences for the administrator."""
    messages = _character_warnings(spec)
    if not spec.is_single:
        messages += _voter_warnings(spec)
    if not spec.groups:
        messages.append("there is no group yet: nothing will be kept running")
    if not spec.is_single:
        messages += _failover_warnings(spec)
    messages += _other_agent_warnings(spec)
    messages += _duplicate_service_warnings(spec)
    messages += _stack_warnings(spec)
    messages += _second_address_warnings(spec)
    messages += (f"{what}; {remedy}" for what, remedy in sites.layout_problems(spec))
    messages += fencing_warnings(spec)
    messages += _secret_warnings(spec)
    messages += _objective_warnings(spec)
    messages += _channel_warnings(spec)
    for node in sorted(spec.nodes):
        devices = spec.fence_devices_for(node)
        levels = {device.level for device in devices}
        if len(devices) > len(levels):
            messages.append(
                f"{node}: some of its fence devices share a level; they are tried one after the other, by name, and "
                "one is enough. If each feeds one of its power supplies, give them the same `together`"
            )
    return tuple(messages)


def _voter_warnings(spec: ClusterSpec) -> list[str]:
    messages = []
    if not any(node.witness for node in spec.nodes.values()):
        messages.append("no node is a witness: that is fine with three or more mail servers, but a pair needs one")
    if len(spec.nodes) % 2 == 0:
        messages.append(
            f"{len(spec.nodes)} nodes: an even number can split into halves with no majority; add or remove one"
        )
    return messages


def _failover_warnings(spec: ClusterSpec) -> list[str]:
    messages = []
    for name, group in sorted(spec.groups.items()):
        if len(group.nodes) == 1:
            messages.append(f"group {name} may run on {group.nodes[0]} only: it cannot fail over")
        mounts = (resource.name for resource in group.resources if is_file_system(resource))
        if not group.shared_storage and not all(underlying_drbd_devices(group, mount) for mount in mounts):
            messages.append(f"group {name} mounts a file system but has shared_storage = false: is that device local?")
        if group.shared_storage and group.requires == RequiredProof.FENCING:
            unfenced = [node for node in eligible_nodes(spec, group) if not spec.fence_devices_for(node)]
            if unfenced and len(group.nodes) > 1:
                alternative = ', which requires = "copies" would avoid' if copies.qualifies(group) else ""
                names = ", ".join(unfenced)
                messages.append(
                    f"group {name}: no fence device for {names}; a failover waits for an administrator{alternative}"
                )
        if group.unsafe_reason is not None:
            messages.append(f"group {name} accepts a risk: {group.unsafe_reason}")
    return messages


def _second_address_warnings(spec: ClusterSpec) -> list[str]:
    second_addresses = {
        name: ipaddress.ip_address(node.optional_second_address)
        for name, node in sorted(spec.nodes.items())
        if node.optional_second_address
    }
    messages = []
    if len(second_addresses) == 1:
        (name,) = second_addresses
        messages.append(f"only {name} has a second address: it is only used if another node has one too")
    for name, second in second_addresses.items():
        likely_subnet = ipaddress.ip_network((second, 24 if second.version == 4 else 64), strict=False)
        if second.is_loopback or (second.version == 6 and second.is_link_local):
            messages.append(f"the second address of {name} cannot be reached from another machine")
        elif ipaddress.ip_address(spec.nodes[name].address) in likely_subnet:
            messages.append(
                f"both addresses of {name} seem to be in one subnet: Linux would then use one cable for both"
            )
    return messages


def _other_agent_warnings(spec: ClusterSpec) -> Iterator[str]:
    """Name what hamail cannot do for a mail server or a file system that another provider's agent runs."""
    for name, group in sorted(spec.groups.items()):
        parts = GroupParts(group)
        for resource, program, _config in parts.mail_servers:
            if not has_own_agent(resource):
                yield (
                    f"group {name}: with {resource.agent}, {resource.name} runs in hamail's sandbox, where it cannot "
                    f"call sendmail, and hamail reads its log only from a file; prefer hamail:{program}"
                )
        for resource, _device, directory in parts.file_systems:
            if not has_own_agent(resource) and counterpart_of(resource) is None:
                yield (
                    f"group {name}: hamail does not check whether {directory} works or is full, or whether a spare "
                    "could mount it; it can do that only for a writable ext4 or XFS on a /dev/ path or a UUID="
                )


def _stack_warnings(spec: ClusterSpec) -> Iterator[str]:
    """Warn if Docker could start before its data is mounted, and so stop after that is unmounted."""
    for name, group in sorted(spec.groups.items()):
        parts = GroupParts(group)
        if parts.stack is None:
            continue
        stack = parts.stack.name
        if not parts.file_systems:
            yield f"group {name} has no file system, so the data of {stack} would not move with it"
        for disk, _device, directory in parts.file_systems:
            if disk.name not in all_dependencies(group.resources, stack):
                yield f'group {name}: {stack} may start before {directory} is mounted; add "{disk.name}" to its `after`'


def _duplicate_service_warnings(spec: ClusterSpec) -> list[str]:
    """Warn if two groups contain the same service.

    On a node that runs both groups, starting or stopping one group would affect the other group's processes.
    """
    messages = []
    seen: dict[tuple[str, frozenset[tuple[str, str]]], tuple[GroupSpec, str]] = {}
    for name, group in sorted(spec.groups.items()):
        for resource in group.resources:
            if is_drain(resource):
                continue
            service = (resource.agent, frozenset(resource.parameters.items()))
            other, same = seen.setdefault(service, (group, resource.name))
            if other is not group and set(other.nodes) & set(group.nodes):
                messages.append(
                    f"{resource.name} of group {name} is the same service as {same} of group {other.name}: where both "
                    "groups run, one would stop the other's. Give it to one group, or give each different parameters"
                )
    return messages


def _character_warnings(spec: ClusterSpec) -> list[str]:
    """Warn of agent parameters that have typographic dashes or apostrophes, or a leading or trailing space.

    These characters are not refused, because they can be intended, as in a machine's name.
    """
    return [
        f"{dotted(path)}: {what}; check that this is intended"
        for path, what in find_values_with_characters(agent_values(spec), _SUSPICIOUS_CHARACTERS)
    ]


def _secret_warnings(spec: ClusterSpec) -> list[str]:
    """Warn of resource parameters that look like secrets.

    Such parameters are not refused, because a third-party agent may have no other way to get its secret.
    """
    return [
        f"{key} of resource {resource.name} seems to be a secret, and every user of every node can read it here"
        for group in spec.groups.values()
        for resource in group.resources
        for key in formerly_accepted_secrets(resource.parameters)
    ]


def _objective_warnings(spec: ClusterSpec) -> Iterator[str]:
    """Warn if `rpo` is a plain number, which looks like seconds but counts mails.

    It is not refused, because released versions read it as mails.
    """
    if mails := spec.objectives.rpo:
        yield (
            f'objectives.rpo: "{mails}" has no unit, so it is not a time: a drill passes even if it loses that many '
            'mails. To limit how far behind a far copy may be, write a duration such as "5m"'
        )


def _channel_warnings(spec: ClusterSpec) -> list[str]:
    if not spec.notify or not spec.notify.channels:
        return [f"{NO_CHANNEL_WARNING}; {ADD_CHANNEL_HINT}"]
    messages = []
    if all(channel.severity == "critical" for channel in spec.notify.channels.values()):
        missed = "a failed backup or a disk that is filling up" if spec.is_single else "a failover or a lost spare"
        messages.append(f'every channel has severity = "critical": nobody is notified of {missed}')
    return messages + [
        f"channel {name} uses the relay {relay}, which is this cluster: it cannot report that mail is down"
        for name, relay in own_relays(spec).items()
    ]


# The code below checks resource parameters against the declarations in hamail's own agents, without a cluster.
#
# A running cluster does more: every mail server tries the changed resources (`daemon/config_checks.py`).

# The folders with hamail's agents: in a source tree, in an installed wheel, and in the Debian package.
AGENT_FOLDERS = (
    Path(__file__).resolve().parents[2] / "agents",
    Path(sys.prefix) / "share/hamail/agents",
    Path("/usr/lib/ocf/resource.d/hamail"),
)
_AGENTS = tuple(sorted(registry.BY_NAME))


def check_own_agents(spec: ClusterSpec, text: str, place: str) -> tuple[Problem, ...]:
    """Check the parameters of the resources that use hamail's own agents. Return () if the agents are not installed.

    `text` is the content of the configuration file, and `place` is the file's name for messages.
    """
    folder = next((folder for folder in AGENT_FOLDERS if (folder / "filesystem").is_file()), None)
    if folder is None:
        return ()
    problems = ProblemCollector(place, KeyLineIndex(text))
    declared: dict[str, Agent] = {}
    for group in spec.groups.values():
        for resource in group.resources:
            path = ("groups", group.name, "resources", resource.name)
            provider, _, kind = resource.agent.partition(":")
            if provider != "hamail":
                continue
            if kind in _AGENTS and (folder / kind).is_file():
                if kind not in declared:
                    declared[kind] = runpy.run_path(str(folder / kind))["AGENT"]
                for key, why in _parameter_problems(resource, declared[kind]):
                    problems.add((*path, "parameters", key), why)
            elif not any((other / kind).is_file() for other in AGENT_FOLDERS):
                problems.add((*path, "agent"), f"hamail has no agent {kind!r}{did_you_mean_hint(kind, _AGENTS)}")
    return problems.in_line_order()


def _parameter_problems(resource: ResourceSpec, agent: Agent) -> Iterator[tuple[str, str]]:
    given = resource.parameters
    names = tuple(parameter.name for parameter in agent.parameters)
    for key in given:
        if key not in names:
            yield key, f"is not a parameter of {resource.agent}{did_you_mean_hint(key, names)}"
    environment = {PREFIX + key: value for key, value in given.items()}
    values: dict[str, Value] = {}
    for parameter in agent.parameters:
        try:
            values |= parse((parameter,), environment)
        except BadParameter as error:
            unit = forms_of(resource.agent).get(parameter.name, SINGLE).unit
            hint = f'; write whole {unit}, or a duration such as "30s"' if unit else ""
            yield parameter.name, error.problem + hint
    if agent.review and len(values) == len(names):
        yield from agent.review(values)
