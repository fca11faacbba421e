"""Translate Pacemaker's resources. Each gets hamail's equivalent agent if there is one, or keeps its OCF agent."""

import ipaddress
import re
from dataclasses import replace

from hamail import registry
from hamail.admin.pacemaker.cib import INFINITY, Cib, Clone, Group, Primitive, ResourceSet
from hamail.admin.pacemaker.config_draft import (
    PARAMETER_NAME,
    ClusterDraft,
    GroupDraft,
    NoteKind,
    ResourceDraft,
    unique_name,
    value_problem,
)
from hamail.admin.pacemaker.constraints import colocation_links
from hamail.system.text.names import looks_secret
from hamail.system.text.shell import shell_words

OWN_FILE_SYSTEMS = ("ext4", "xfs", "")  # The types that hamail:filesystem can mount. "" means that none is named.
MAIL_AGENTS = {name: service.agent for name, service in registry.MAIL_SERVERS.items()}
# Matches a device name that can change at a reboot, such as /dev/sdb1.
_UNSTABLE_DEVICE_NAME = re.compile(r"/dev/(sd|hd|vd|xvd)[a-z]+\d*$|/dev/nvme\d")
# Matches a device such as "UUID=1234-abcd" or "-L mail".
_UUID_OR_LABEL = re.compile(r"(UUID=|LABEL=|-U\s*|-L\s*)\"?([\w.-]+)\"?")
# The Pacemaker agents that are known to store no data. Any other agent is assumed to use the shared storage.
WITHOUT_STORAGE = {
    *(f"ocf:heartbeat:{name}" for name in ("ipaddr", "ipaddr2", "ipv6addr", "ipsrcaddr", "route", "sendarp", "mailto")),
    *("ocf:heartbeat:dummy", "ocf:pacemaker:dummy", "systemd:haproxy"),
}
# Matches the agents that work only while Pacemaker runs.
NEED_PACEMAKER = re.compile(r"ocf:pacemaker:(remote|pingd?|attribute|ClusterMon|Health\w+|SysInfo|ifspeed|controld)")
UNSUPPORTED_MOUNT_OPTIONS = {"bind", "rbind", "loop", "ro"}  # hamail:filesystem refuses these mount options.


def may_use_storage(primitive: Primitive) -> bool:
    return primitive.agent.lower() not in WITHOUT_STORAGE


def translate_resource(draft: ClusterDraft, primitive: Primitive, name: str) -> ResourceDraft | None:
    """Translate a primitive into a resource. If hamail cannot run it, add a note to the draft and return None."""
    kind = primitive.type.lower()
    is_stock_agent = (primitive.standard, primitive.provider) == ("ocf", "heartbeat")
    if NEED_PACEMAKER.fullmatch(primitive.agent):
        draft.add_note(NoteKind.LEFT_OUT, primitive.id, f"{primitive.agent} works only while Pacemaker runs")
        return None
    is_mail_init_script = primitive.standard == "lsb" and kind in MAIL_AGENTS
    if primitive.standard in ("systemd", "service", "upstart") or is_mail_init_script:
        _note_dropped_parameters(draft, primitive, primitive.parameters, "a unit takes no parameters")
        translated = _translate_systemd_unit(draft, primitive, name)
    elif is_stock_agent and kind == "ipaddr2":
        translated = _translate_address(draft, primitive, name)
    elif is_stock_agent and kind == "filesystem":
        translated = _translate_file_system(draft, primitive, name)
    elif is_stock_agent and kind in MAIL_AGENTS:
        translated = _translate_mail_server(draft, primitive, name)
    elif primitive.agent == LINBIT_DRBD:
        translated = drbd_resource(draft, primitive.id, name, primitive.parameters)
    elif primitive.standard == "ocf" and primitive.provider:
        translated = _keep_foreign_agent(draft, primitive, name)
    else:
        why = (
            f"{primitive.agent}: hamail runs OCF agents and systemd units; make it a unit and add it as hamail:systemd"
        )
        draft.add_note(NoteKind.LEFT_OUT, primitive.id, why)
        return None
    for key, value in list(translated.parameters.items()):
        if why := value_problem(value):
            del translated.parameters[key]
            draft.add_note(NoteKind.LEFT_OUT, primitive.id, f"the value of {key} {why}")
    translated.origin = f"{primitive.agent} ({primitive.id})"
    return translated


def _translate_systemd_unit(draft: ClusterDraft, primitive: Primitive, name: str) -> ResourceDraft:
    unit = primitive.type.removesuffix(".service")
    base_name, _, instance = unit.partition("@")
    if base_name in MAIL_AGENTS:
        # The default instance needs no parameters. Debian calls Postfix's default instance "postfix@-".
        parameters = {} if unit in (base_name, "postfix@-") else {"unit": f"{unit}.service"}
        if parameters and base_name == "postfix":
            parameters["config_dir"] = f"/etc/{instance}"
            draft.add_note(
                NoteKind.TO_DO, primitive.id, f"config_dir /etc/{instance} was assumed; compare with `postmulti -l`"
            )
        return ResourceDraft(name, MAIL_AGENTS[base_name], parameters)
    return ResourceDraft(name, "hamail:systemd", {"unit": unit if "." in unit else f"{unit}.service"})


def _translate_address(draft: ClusterDraft, primitive: Primitive, name: str) -> ResourceDraft:
    remaining = dict(primitive.parameters)
    ip = remaining.pop("ip", "")
    mask = remaining.pop("cidr_netmask", "")
    nic = remaining.pop("nic", "")
    try:
        address = ipaddress.ip_address(ip)
    except ValueError:
        draft.add_note(NoteKind.TO_DO, primitive.id, f"its address {ip!r} is not numeric; put the right one there")
        address = ipaddress.ip_address(draft.reserve_placeholder(100))
    prefix = _prefix_length(mask, address.version)
    if prefix is None:
        prefix = 24 if address.version == 4 else 64
        draft.add_note(NoteKind.TO_DO, primitive.id, f"no usable cidr_netmask ({mask!r}): /{prefix} was assumed")
    resource = ResourceDraft(name, "hamail:vip", {"address": f"{address}/{prefix}"})
    if prefix == address.max_prefixlen:
        resource.settings["network_check"] = "off"
        draft.add_note(
            NoteKind.CHANGED, primitive.id, f'a /{prefix} contains no other address, hence network_check = "off"'
        )
    # Pacemaker's nic may carry a label for the address, as in "eth0:mail".
    interface, _, label = nic.partition(":")
    if interface and "nic" not in primitive.conditional:
        resource.parameters["interface"] = interface
    elif interface:
        draft.add_note(
            NoteKind.CHANGED, primitive.id, f"without nic={nic}: each node finds the interface by its network"
        )
    if label:
        draft.add_note(NoteKind.CHANGED, primitive.id, f"the address does not get the label {nic}")
    _note_dropped_parameters(draft, primitive, remaining, "hamail:vip announces the address automatically")
    return resource


def _prefix_length(mask: str, version: int) -> int | None:
    """Return the prefix length of a mask such as "24" or "255.255.255.0", or None if it is not usable."""
    longest = 32 if version == 4 else 128
    if mask.isdecimal() and len(mask) <= 3:
        return int(mask) if 0 < int(mask) <= longest else None
    try:
        return ipaddress.ip_network(f"0.0.0.0/{mask}").prefixlen if mask and version == 4 else None
    except ValueError:
        return None


def _translate_file_system(draft: ClusterDraft, primitive: Primitive, name: str) -> ResourceDraft:
    remaining = dict(primitive.parameters)
    if match := _UUID_OR_LABEL.fullmatch(remaining.get("device", "")):
        prefix, identifier = match.groups()
        folder = "by-uuid" if "U" in prefix else "by-label"
        remaining["device"] = f"/dev/disk/{folder}/{identifier}"
    fstype = remaining.get("fstype", "")
    device = remaining.get("device", "")
    directory = remaining.get("directory", "")
    unsupported_options = ",".join(
        option for option in remaining.get("options", "").split(",") if option in UNSUPPORTED_MOUNT_OPTIONS
    )
    has_absolute_paths = device.startswith("/") and directory.startswith("/")
    if unsupported_options or fstype not in OWN_FILE_SYSTEMS or not has_absolute_paths:
        what = f"with the option {unsupported_options} it" if unsupported_options else fstype or "this"
        why = (
            f"{what} is mounted by Pacemaker's agent: no claim on the storage protects it from a previously active node"
        )
        draft.add_note(NoteKind.CHANGED, primitive.id, why)
        return _keep_foreign_agent(draft, primitive, name)
    kept = {key: remaining.pop(key) for key in ("device", "directory", "fstype", "options") if remaining.get(key)}
    kept["directory"] = kept["directory"].rstrip("/") or "/"
    kept.setdefault("fstype", "ext4")
    if not fstype:
        draft.add_note(NoteKind.TO_DO, primitive.id, "no fstype is named there: ext4 was assumed")
    if _UNSTABLE_DEVICE_NAME.match(device):
        draft.add_note(
            NoteKind.TO_DO, primitive.id, f"{device} may be another disk after a reboot; use /dev/disk/by-id or by-uuid"
        )
    _note_dropped_parameters(draft, primitive, remaining, "hamail:filesystem checks and unmounts automatically")
    return ResourceDraft(name, "hamail:filesystem", kept)


def _translate_mail_server(draft: ClusterDraft, primitive: Primitive, name: str) -> ResourceDraft:
    remaining = dict(primitive.parameters)
    kept = {}
    config_key = "config_dir" if primitive.type.lower() == "postfix" else "config_file"
    if remaining.get(config_key):
        kept[config_key] = remaining.pop(config_key)
    _note_dropped_parameters(
        draft, primitive, remaining, f"hamail's own {primitive.type} agent detects that automatically"
    )
    return ResourceDraft(name, MAIL_AGENTS[primitive.type.lower()], kept)


def _keep_foreign_agent(draft: ClusterDraft, primitive: Primitive, name: str) -> ResourceDraft:
    kept = {}
    for key, value in primitive.parameters.items():
        if looks_secret(key):
            why = f"{key} is a secret, which must not be in a world-readable file; give the agent a file"
            draft.add_note(NoteKind.LEFT_OUT, primitive.id, why)
        elif PARAMETER_NAME.fullmatch(key):
            kept[key] = value
        else:
            draft.add_note(NoteKind.LEFT_OUT, primitive.id, f"the parameter {key!r} has a name that cannot be written")
    agent = f"{primitive.provider}:{primitive.type}"
    why = f'allow it on each mail server: agents = ["{agent}"] under [allow] of /etc/hamail/node.toml'
    draft.add_note(NoteKind.TO_DO, primitive.id, why)
    return ResourceDraft(name, agent, kept)


def _note_dropped_parameters(draft: ClusterDraft, primitive: Primitive, rest: dict[str, str], why: str) -> None:
    if rest:
        draft.add_note(NoteKind.CHANGED, primitive.id, f"without {', '.join(sorted(rest))}: {why}")


# The functions below handle Pacemaker's promotable clones. A DRBD clone is imported into the group that must run with
# the DRBD primary. A database clone is not imported, and the administrator gets advice instead.

LINBIT_DRBD = "ocf:linbit:drbd"
HAMAIL_DRBD = "hamail:drbd"
ACTIONS = {"promote": "start", "demote": "stop"}
DATABASES = {"pgsql": "postgresql", "pgsqlms": "postgresql", "mysql": "mariadb", "mariadb": "mariadb"}
CLONE_ATTRIBUTES = re.compile(r"(clone|master|promoted)(-node)?-max|promotable|notify|interleave|globally-unique")
DRBD_DEVICE_BY_NUMBER = re.compile(r"/dev/drbd\d+")
DRBD_DEVICE_BY_RESOURCE = re.compile(r"/dev/drbd/by-res/([^/]+)(/\d+)?")


def with_drbd_as_groups(cib: Cib) -> Cib:
    """Return a copy of the CIB in which each importable DRBD clone is an ordinary group with one member.

    The constraints on such a clone are rewritten to match: the promoted role is dropped, and promote and demote become
    start and stop.
    """
    drbd_clones = {
        name: clone
        for name, clone in cib.clones.items()
        if _is_drbd(cib, clone) and _has_colocation_with_primary(cib, clone)
    }

    def without_promotion(sets: tuple[ResourceSet, ...]) -> tuple[ResourceSet, ...]:
        return tuple(
            replace(
                resource_set,
                role=resource_set.role.removeprefix("promoted"),
                action=ACTIONS.get(resource_set.action, resource_set.action),
            )
            if all(cib.outermost(member) in drbd_clones for member in cib.expand_tags(resource_set.members))
            else resource_set
            for resource_set in sets
        )

    return replace(
        cib,
        clones={name: clone for name, clone in cib.clones.items() if name not in drbd_clones},
        groups=cib.groups
        | {name: Group(name, clone.members, _non_clone_meta(clone), {}) for name, clone in drbd_clones.items()},
        orders=[replace(order, sets=without_promotion(order.sets)) for order in cib.orders],
        colocations=[replace(colocation, sets=without_promotion(colocation.sets)) for colocation in cib.colocations],
    )


def _non_clone_meta(clone: Clone) -> dict[str, str]:
    """Return a Pacemaker clone's meta attributes, without those that configure cloning or promotion."""
    own = {key: value for key, value in clone.meta.items() if not CLONE_ATTRIBUTES.fullmatch(key)}
    return {key: value for key, value in own.items() if value.lower() not in ("master", "promoted")}


def _is_drbd(cib: Cib, clone: Clone) -> bool:
    inside = [cib.primitives[member].agent for member in clone.members if member in cib.primitives]
    return clone.kind == "promotable clone" and inside == [LINBIT_DRBD] and clone.has_one_primary


def _has_colocation_with_primary(cib: Cib, clone: Clone) -> bool:
    """True if a mandatory colocation ties a resource to the clone's promoted instance."""
    for colocation in cib.colocations:
        for dependent, partner, score in colocation_links(cib, colocation):
            if score < INFINITY:
                continue
            for name, resource_set in (dependent, partner):
                if resource_set.role == "promoted" and cib.outermost(name) == clone.id:
                    return True
    return False


def has_only_drbd_primitives(cib: Cib, unit: str) -> bool:
    return all(cib.primitives[member].agent == LINBIT_DRBD for member in cib.services(unit))


def clone_advice(agents: str) -> str:
    """Return advice on how to replace a promotable clone of these OCF agents, since hamail cannot import it."""
    if "drbd" in agents:
        return f"{HAMAIL_DRBD} runs one DRBD resource with one primary, in the group that has to run with that primary"
    if kind := DATABASES.get(agents.rpartition(":")[2].lower()):
        return (
            f"hamail:{kind} replicates with settings of its own. Keep the primary as a single server, and add it to "
            "the group as /usr/share/doc/hamail/docs/07-what-moves.md describes; "
            "the other node then gets a new copy"
        )
    guide = "/usr/share/doc/hamail/docs/dev/replicated-agents.md"
    return f'add it to a group with replicated = true and loss = "any" ({guide})'


def drbd_resource(draft: ClusterDraft, origin: str, name: str, parameters: dict[str, str]) -> ResourceDraft:
    """Return a hamail:drbd resource. Its parameter `device` is still missing, and is set by `link_drbd_devices`."""
    resource_name = parameters.get("drbd_resource", "")
    if not resource_name:
        draft.add_note(NoteKind.TO_DO, origin, "the name of its DRBD resource is not in the file: r0 was assumed")
    if parameters.get("drbdconf", "/etc/drbd.conf") != "/etc/drbd.conf":
        draft.add_note(NoteKind.TO_DO, origin, f"hamail reads /etc/drbd.conf: include {parameters['drbdconf']} there")
    if rest := sorted(parameters.keys() - {"drbd_resource", "drbdconf"}):
        draft.add_note(
            NoteKind.CHANGED, origin, f"without {', '.join(rest)}: hamail's log decides which copy is promoted"
        )
    why = (
        "on both nodes, replace Pacemaker's handlers in DRBD's resource file by hamail's "
        "(/usr/share/doc/hamail/docs/reference/copies.md). "
        "hamail treats the copy on the group's first node as current: stop Pacemaker only while both are "
        "UpToDate, and put the last primary first in `nodes`"
    )
    draft.add_note(NoteKind.TO_DO, origin, why)
    return ResourceDraft(name, HAMAIL_DRBD, {"resource": resource_name or "r0"})


def link_drbd_devices(draft: ClusterDraft, group: GroupDraft) -> None:
    """Connect each file system on a DRBD device with the group's DRBD resources.

    The file system is set to start after the DRBD resources, and its device path becomes the `device` of a DRBD
    resource.
    """
    file_systems = [
        resource for resource in group.resources if resource.parameters.get("device", "").startswith("/dev/drbd")
    ]
    disks = [resource for resource in group.resources if resource.agent == HAMAIL_DRBD]
    # If a file system is on a DRBD device but Pacemaker had no DRBD resource, add that resource. Such a set-up worked
    # because DRBD 9 promotes a device automatically when it is mounted.
    if not disks:
        for file_system in file_systems:
            match = DRBD_DEVICE_BY_RESOURCE.fullmatch(file_system.parameters["device"])
            name = unique_name(f"{file_system.name}-disk", {resource.name for resource in group.resources})
            disks.append(drbd_resource(draft, file_system.name, name, {"drbd_resource": match[1]} if match else {}))
            disks[-1].origin = "promoted outside of Pacemaker"
            group.resources.insert(0, disks[-1])
    devices = sorted(
        {
            resource.parameters["device"]
            for resource in file_systems
            if DRBD_DEVICE_BY_NUMBER.fullmatch(resource.parameters["device"])
        }
    )
    for number, disk in enumerate(disks):
        disk.parameters["device"] = devices[number] if len(devices) == len(disks) else f"/dev/drbd{number}"
        if not len(devices) == len(disks) == 1:
            why = f"its device was assumed; compare with `drbdadm sh-dev {shell_words(disk.parameters['resource'])}`"
            draft.add_note(NoteKind.TO_DO, disk.name, why)
    for file_system in file_systems:
        file_system.after += [disk.name for disk in disks if disk.name not in file_system.after]
