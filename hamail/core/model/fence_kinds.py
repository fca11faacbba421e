"""The kinds of fence devices and their agents, and what "off" proves for each (ADR 50).

A failover is safe only if the fenced machine can never write again, but not every agent's "off" means that. Some agents
cut nothing, and a hypervisor may report a machine as off that is only suspended or runs on another host. So, with a few
known exceptions, a machine that is found already off counts as fenced only at a power strip or a management board. At
other devices, the machine must be seen to go from on to off, or a suspension must be ruled out.

To fence a machine is to cut off its power or storage. A fence agent is the program, such as fence_ipmilan, that
operates one type of device. The patterns below match the agents' file names.
"""

import re
from collections.abc import Collection, Mapping

from hamail.core.model.cluster_spec import ClusterSpec, FenceDeviceSpec, NodeSpec

STRIP, BOARD, HYPERVISOR = KINDS = ("power-strip", "management-board", "hypervisor")

# The agents for management boards (BMCs). Each board has its own address, and loses power with its server.
BOARD_AGENTS = re.compile(r"fence_(alom|ipmi\w*|i?drac\w*|ilo\w*|redfish|rsa|rsb|imm|amt\w*)$")
# The fence agents for a chassis that holds several servers.
CHASSIS_AGENTS = re.compile(r"fence_(cisco_ucs|hds_cb|hpblade|bladecenter\w*|ibmblade|intelmodular)$")
HYPERVISOR_AGENTS = re.compile(
    r"fence_(virsh|virt|xvm|pve|vmware\w*|vbox|ovh|rhevm|kubevirt|docker|lxd|xenapi|hyperv)$"
)
# The name prefixes of all fence agents for hypervisors and clouds. Wrapper scripts probably match too.
_VM_AGENT_PREFIXES = re.compile(
    r"fence_(aliyun|aws|azure|docker|ecloud|gce|hetzner|hyperv|ibm_|ibmz|ironic|kubevirt|ldom|lpar|lxd|nova|nutanix"
    r"|openstack|ovh|ovm|proxmox|pve|rhevm|skalar|vbox|virsh|virt|vmware|xen|xvm|zvm)"
)
POWER_STRIP_AGENTS = re.compile(
    r"fence_(apc\w*|cdu|cyberpower\w*|eaton\w*|emerson|eps\w*|ipdu|lindypdu|netio|powerman|raritan\w*|shelly\w*"
    r"|tripplite\w*|wti)$"
)
# The fence agents that cut off neither power nor storage. Their "off" only reflects a file, an entry in OpenStack, an
# unanswered ping, or a message that was left for the node on a shared disk.
_NO_CUT_AGENTS = frozenset(f"fence_{name}" for name in ("compute", "crosslink", "dummy", "evacuate", "heuristics_ping"))
_MESSAGE_ONLY_AGENTS = frozenset({"fence_sbd"})
# These agents use SNMP 1 or 2c by default, and then ignore the user and the password.
OLD_SNMP_AGENTS = re.compile(r"fence_((apc|tripplite|eaton)_snmp|ibmblade|ifmib|lindypdu)$")
# Pairs of an agent's name pattern and the parameters that such agents almost always need.
USUAL_PARAMETERS = (
    (OLD_SNMP_AGENTS, {"snmp_version": "3", "snmp_sec_level": "authNoPriv", "snmp_auth_prot": "SHA"}),
    (re.compile(r"fence_(ipmilan|idrac|imm)$"), {"lanplus": "1"}),
    (re.compile(r"fence_pve$"), {"pve_node_auto": "1"}),
    (re.compile(r"fence_vmware_(rest|soap)$"), {"ssl": "1"}),
)


def agent_basename(agent: str) -> str:
    return agent.rpartition("/")[2]


def usual_parameters(agent: str) -> dict[str, str]:
    """Return the parameters that this agent almost always needs."""
    return next(
        (dict(parameters) for pattern, parameters in USUAL_PARAMETERS if pattern.match(agent_basename(agent))), {}
    )


# These parameters set an agent's login, timeouts and verbosity. None of them changes what the agent switches.
_CONNECTION_OPTIONS = re.compile(
    r"\w*(timeout|wait|delay|sleep)|(retry|ssl|snmp|verbose|passw)\w*"
    r"|auth|cipher|community|identity_file|lanplus|login|notls|privlvl|quiet|secure|ssh|use_sudo|username"
)


def addressing_parameters(parameters: Mapping[str, str]) -> frozenset[tuple[str, str]]:
    """Return the parameters that may decide which device an agent talks to."""
    return frozenset(
        item for item in parameters.items() if not _CONNECTION_OPTIONS.fullmatch(item[0].replace("-", "_"))
    )


def why_agent_does_not_fence(agent: str) -> str:
    """Return why a node still runs after this agent reports "off", or "" if the agent really fences the node."""
    if agent_basename(agent) in _MESSAGE_ONLY_AGENTS:
        return "only leaves a message for the node, and reports it as off without knowing whether it was read"
    if agent_basename(agent) == "fence_aws_vpc_net":
        return "only removes security groups, which leaves the node's open connections and its disks working"
    return "cuts nothing: after it a node still runs" if agent_basename(agent) in _NO_CUT_AGENTS else ""


# The fence agents that do not notice when the hypervisor refuses a power-off. They send the request, and then only wait
# for the state "off". If the hypervisor refused because it was suspending the machine, they mistake the suspension for
# success. Agents for libvirt are not listed, because libvirt never refuses.
AGENTS_THAT_MISS_A_REFUSAL = frozenset({"fence_pve", "fence_vmware_soap", "fence_vmware_vcloud"})


def detects_refused_power_off(agent: str) -> bool:
    """True if the agent's action `off` fails when the hypervisor refuses to switch the machine off."""
    return agent_basename(agent) not in AGENTS_THAT_MISS_A_REFUSAL


# These agents only cut a machine off from its storage or network, so heartbeats after the fence are normal.
ISOLATING_AGENTS = frozenset(
    f"fence_{name}" for name in ("aws_vpc_net", "brocade", "cisco_mds", "ifmib", "mpath", "sanbox2", "scsi")
)


def switches_power(agent: str) -> bool:
    """True if the agent switches a machine off, instead of only isolating it."""
    return agent_basename(agent) not in ISOLATING_AGENTS


def only_isolate(spec: ClusterSpec, devices: Collection[str]) -> bool:
    """True if a machine keeps running after a fence with these devices. An unknown device may switch power."""
    return bool(devices) and not any(
        name not in spec.fencing or switches_power(spec.fencing[name].agent) for name in devices
    )


def uses_reservations(agent: str) -> bool:
    """True if the agent locks a node out of SCSI disks.

    hamail then manages the reservation keys, and verifies the fence itself.
    """
    return agent_basename(agent) in ("fence_scsi", "fence_mpath")


# These agents report "off" only after a shutdown or power cut, never for a suspended or unreachable machine.
_RELIABLE_OFF_AGENTS = frozenset(f"fence_{name}" for name in ("gce", "hetzner_cloud", "ibm_vpc", "xenapi"))
# The fence agents that find a virtual machine on any host. All other agents see only one host, so they report a machine
# that has migrated away as off. Switching the machine on at that host would start a second instance that writes to the
# same disk.
_ALL_HOSTS_AGENTS = frozenset(
    f"fence_{name}"
    for name in (
        *("aliyun", "aws", "azure_arm", "nutanix_ahv", "openstack", "pve", "rhevm"),
        *("vmware_rest", "vmware_soap", "vmware_vcloud"),
    )
)


def finds_vm_on_any_host(agent: str) -> bool:
    """True if a machine that the agent reports as off cannot be running on another host."""
    return agent_basename(agent) in _ALL_HOSTS_AGENTS


def device_kind_from_agent_name(agent: str) -> str:
    """Return the kind of device that the named fence agent drives, or "" if it is unknown or switches no power."""
    patterns = (
        (POWER_STRIP_AGENTS, STRIP),
        (BOARD_AGENTS, BOARD),
        (CHASSIS_AGENTS, BOARD),
        (_VM_AGENT_PREFIXES, HYPERVISOR),
    )
    return next(
        (kind for pattern, kind in patterns if pattern.match(agent_basename(agent)) and switches_power(agent)), ""
    )


def is_unknown_agent(agent: str) -> bool:
    """True if the fence agent's name does not reveal the kind of device, as with an administrator's own script."""
    return switches_power(agent) and not device_kind_from_agent_name(agent)


def device_kind(device: FenceDeviceSpec, target: NodeSpec) -> str:
    """Return the kind of fence device.

    A configured kind comes first, and then the kind that the agent's name implies. With an unknown agent, the device
    counts as a hypervisor if the target is virtual, and as a power strip otherwise.
    """
    if is_unknown_agent(device.agent):
        return device.kind or (HYPERVISOR if target.virtual else STRIP)
    return device.kind or device_kind_from_agent_name(device.agent)


def possible_state_when_off(agent: str, kind: str = "") -> str:
    """Return what else "off" may mean, such as "suspended", if the agent finds a machine off before it has cut power.

    Return "" if the machine is certainly off. A suspended, hibernated or saved machine keeps its memory and its mounted
    file system, and writes again once it is resumed. The agent's action `off` does nothing to such a machine, because
    the machine appears to be off already. So "off" is trusted only from power strips, management boards and a few known
    agents. With other devices, only a change from on to off is proof. If `kind` is empty, it is derived from the
    agent's name.
    """
    name = agent_basename(agent)
    if (
        name in _RELIABLE_OFF_AGENTS
        or name in ISOLATING_AGENTS
        or (kind or device_kind_from_agent_name(agent)) in (STRIP, BOARD)
    ):
        return ""
    return "suspended" if name in _ALL_HOSTS_AGENTS else "suspended, or running on another host"


def unresolved_state_when_off(agent: str, kind: str, *, vouched: bool, only_fences: bool) -> str:
    """Return the state, such as "suspended", that a machine reported as off may really be in.

    Return "" if hamail can rule out such a state. `vouched` means that the administrator guarantees that nobody
    suspends the machine. `only_fences` means that no other node has started any of the machine's groups yet, so a fence
    may switch the machine on and off again.
    """
    return "" if finds_vm_on_any_host(agent) and (vouched or only_fences) else possible_state_when_off(agent, kind)


_NETWORK_FENCING_RISK = "then the machine counts as off as soon as its network is blocked, while it still runs"
# The parameters that let a fence agent report "off" for a machine that may still run. Even the value 0 is unsafe: since
# version 4.12, the fence agents only check whether the parameter is present.
_UNSAFE_PARAMETERS = (
    (re.compile(r"fence_"), "missing_as_off", "then a machine that does not exist counts as off"),
    (re.compile(r"fence_azure_arm$"), "network_fencing", _NETWORK_FENCING_RISK),
)


def may_only_read(parameters: Mapping[str, str]) -> bool:
    """True if an IPMI agent would ask for a privilege with which it can read the power state, but not change it."""
    return parameters.get("privlvl", "").lower() in ("callback", "user")


def unsafe_parameter(agent: str, parameter: str) -> str:
    """Return why this parameter makes the agent's "off" worthless as proof, or "" if it is harmless."""
    key = parameter.replace("-", "_")
    return next(
        (why for pattern, name, why in _UNSAFE_PARAMETERS if name == key and pattern.match(agent_basename(agent))), ""
    )
