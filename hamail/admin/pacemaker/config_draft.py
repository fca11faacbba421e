"""Hold the imported configuration with its notes for the administrator, and render it as cluster.toml.

This is the result of `hamailctl import pacemaker`. Each draft class becomes one section of that file.
"""

import ipaddress
import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum

from hamail.system.text import lists
from hamail.system.text.durations import format_duration

NAME_CHARS_MAX = 32
VALUE_CHARS_MAX = 4096
PARAMETER_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_-]{0,63}")  # The parameter names that the import can write.
# The start of the documentation range 192.0.2.0/24. Where the import does not know a node's address, it writes a
# placeholder from this range.
PLACEHOLDERS = ipaddress.ip_address("192.0.2.0")


class NoteKind(StrEnum):
    LEFT_OUT = "not carried over"  # The note reports something that Pacemaker did and hamail will not do.
    TO_DO = "to do"  # The generated cluster.toml is valid, but the administrator must correct a value in it.
    CHANGED = "changed"  # hamail achieves the same as Pacemaker by other means. No action is needed.


@dataclass(frozen=True)
class DraftNote:
    """A message for the administrator about one part of the import. `what` names the part."""

    kind: NoteKind
    what: str
    why: str

    def __str__(self) -> str:
        """Return the note as one printable line, even if the input had control characters in its names or values."""
        return _printable(f"{self.what}: {self.why}")


@dataclass
class ResourceDraft:
    name: str
    agent: str
    parameters: dict[str, str] = field(default_factory=dict)
    after: list[str] = field(default_factory=list)
    # Further keys of the resource in cluster.toml, such as monitor_interval.
    settings: dict[str, str] = field(default_factory=dict)
    critical: bool = True
    origin: str = ""  # The agent and id that the resource had in Pacemaker.
    disabled: bool = False  # If True, the resource is commented out in the generated cluster.toml.


@dataclass
class GroupDraft:
    name: str
    nodes: list[str]
    resources: list[ResourceDraft]
    settings: dict[str, str] = field(default_factory=dict)
    shared_storage: bool = True
    origin: str = ""

    @property
    def enabled(self) -> list[ResourceDraft]:
        return [resource for resource in self.resources if not resource.disabled]


@dataclass
class FenceDeviceDraft:
    name: str
    agent: str
    targets: dict[str, tuple[str, ...]]  # Maps a node's name to the device's plugs that power that node.
    parameters: dict[str, str]
    secret_files: dict[str, str]
    level: int = 1  # Alternative devices are tried in the order of their levels.
    together: str = ""  # Devices with the same name here must all cut the power.
    timeout_ms: int = 60_000
    origin: str = ""


@dataclass
class ClusterDraft:
    """The hamail configuration that the import builds up, with its notes for the administrator."""

    cluster: str
    nodes: dict[str, str] = field(default_factory=dict)  # Maps a node's name to its address.
    # The nodes that have a made-up address because their real address is unknown.
    placeholder_nodes: set[str] = field(default_factory=set)
    witness: str = ""
    devices: list[FenceDeviceDraft] = field(default_factory=list)
    groups: list[GroupDraft] = field(default_factory=list)
    # The messages for the administrator. The dictionary serves as an ordered set.
    notes: dict[DraftNote, None] = field(default_factory=dict)
    # The IP addresses that are in use, and so cannot serve as the placeholder for an unknown address.
    addresses: set[str] = field(default_factory=set)
    imported_names: dict[str, str] = field(default_factory=dict)  # Maps an id in Pacemaker to its name in hamail.

    def add_note(self, kind: NoteKind, what: str, why: str) -> None:
        self.notes[DraftNote(kind, what, why)] = None

    def reserve_placeholder(self, number: int) -> str:
        """Reserve and return the address 192.0.2.NUMBER, or the next free one."""
        while str(PLACEHOLDERS + number) in self.addresses:
            number += 1
        address = str(PLACEHOLDERS + number)
        self.addresses.add(address)
        return address


def value_problem(value: str) -> str:
    """Return why hamail's configuration does not accept this value, or "" if it does."""
    if len(value) > VALUE_CHARS_MAX:
        return f"is over {VALUE_CHARS_MAX} characters long"
    for position, character in enumerate(value, 1):
        if not character.isprintable():
            return f"has the invisible character U+{ord(character):04X} at position {position}"
    return ""


def unique_name(text: str, used: set[str]) -> str:
    """Convert `text` to a name of lowercase letters, digits and dashes that is not in `used`, and add it to `used`."""
    name = re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")
    name = re.sub(r"^[^a-z]+", "", name)[:NAME_CHARS_MAX].strip("-") or "x"
    candidate = name
    count = 2
    while candidate in used:
        ending = f"-{count}"
        candidate = f"{name[: NAME_CHARS_MAX - len(ending)]}{ending}"
        count = count + 1
    used.add(candidate)
    return candidate


NOTES_MAX = 200  # The maximum number of import notes to write as comments into cluster.toml, which has a size limit.
FILE_HEADER = """\
# A cluster for hamail, made from a Pacemaker configuration by `hamailctl import pacemaker`.
#
# Review it, fix what is marked TO DO, then:   hamailctl config check FILE
# Pacemaker and Corosync must be permanently off on every node before hamail starts: two managers would fight.
"""


def render_toml(draft: ClusterDraft) -> str:
    parts = [FILE_HEADER, _render_notes(draft), f"[cluster]\nname = {_toml_value(draft.cluster)}\n"]
    parts += [_render_node(draft, name, address) for name, address in draft.nodes.items()]
    parts += [_render_device(device) for device in draft.devices]
    parts += [_render_group(draft, group) for group in draft.groups]
    return "\n".join(part for part in parts if part)


def _render_notes(draft: ClusterDraft) -> str:
    lines = [
        _comment(f"{note.kind.value.upper()}: {note.what}: {note.why}")
        for note in draft.notes
        if note.kind is not NoteKind.CHANGED
    ]
    if len(lines) > NOTES_MAX:
        lines[NOTES_MAX:] = [_comment(f"... {lists.and_more(len(lines) - NOTES_MAX)}, which the import has printed")]
    return "\n".join(lines) + "\n" if lines else ""


def _render_node(draft: ClusterDraft, name: str, address: str) -> str:
    guessed = "   # TO DO: a placeholder" if name in draft.placeholder_nodes else ""
    lines = [f"[nodes.{name}]", f"address = {_toml_value(address)}{guessed}"]
    if name == draft.witness:
        lines.append("witness = true                      # votes, and never runs anything")
    else:
        lines.append('# watchdog_device = "/dev/watchdog"   # where there is one: also in its node.toml')
    return "\n".join(lines) + "\n"


def _render_device(device: FenceDeviceDraft) -> str:
    plugs = {node: node_plugs[0] if len(node_plugs) == 1 else node_plugs for node, node_plugs in device.targets.items()}
    lines = [
        _comment(f"was {device.origin}"),
        f"[fencing.{device.name}]",
        f"agent = {_toml_value(device.agent)}",
        f"targets = {_toml_value(plugs)}",
    ]
    if device.parameters:
        lines.append(f"parameters = {_toml_value(device.parameters)}")
    if device.secret_files:
        lines.append(f"secret_files = {_toml_value(device.secret_files)}   # TO DO: write the secret into that file")
    lines.append(f"timeout = {_toml_value(format_duration(device.timeout_ms))}")
    if device.level != 1:
        lines.append(f"level = {device.level}")
    if device.together:
        lines.append(
            f"together = {_toml_value(device.together)}   # a node is off when all devices of this name have cut it"
        )
    return "\n".join(lines) + "\n"


def _render_group(draft: ClusterDraft, group: GroupDraft) -> str:
    lines = [_comment(f"was {group.origin}"), f"[groups.{group.name}]", f"nodes = {_toml_value(group.nodes)}"]
    if not group.shared_storage:
        lines.append("shared_storage = false")
    lines += [f"{key} = {_toml_value(value)}" for key, value in group.settings.items()]
    parts = [_render_section(lines, disabled=not group.enabled)]
    parts += [_render_resource(draft, group, resource) for resource in group.resources]
    return "\n".join(parts)


def _render_resource(draft: ClusterDraft, group: GroupDraft, resource: ResourceDraft) -> str:
    lines = [
        _comment(f"was {resource.origin}"),
        f"[groups.{group.name}.resources.{resource.name}]",
        f"agent = {_toml_value(resource.agent)}",
    ]
    if resource.parameters:
        lines.append(f"parameters = {_toml_value(resource.parameters)}")
    if resource.after:
        lines.append(f"after = {_toml_value(list(dict.fromkeys(resource.after)))}")
    if (
        resource.agent == "hamail:vip"
        and draft.placeholder_nodes & set(group.nodes)
        and "network_check" not in resource.settings
    ):
        lines.append('network_check = "off"   # TO DO: remove this line once the addresses of the nodes are right')
    lines += [f"{key} = {_toml_value(value)}" for key, value in resource.settings.items()]
    if not resource.critical:
        lines.append("critical = false")
    return _render_section(lines, disabled=resource.disabled)


def _render_section(lines: list[str], *, disabled: bool) -> str:
    return "".join(f"# {line}\n" if disabled else f"{line}\n" for line in lines)


def _toml_value(value: str | Sequence[str] | Mapping[str, str | Sequence[str]]) -> str:
    if isinstance(value, str):  # A JSON string is also a valid TOML string, except that TOML forbids a raw DEL.
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
    if isinstance(value, Mapping):
        return "{ " + ", ".join(f"{key} = {_toml_value(inner)}" for key, inner in value.items()) + " }"
    return f"[{', '.join(map(_toml_value, value))}]"


def _comment(text: str) -> str:
    return f"# {_printable(text)}"


def _printable(text: str) -> str:
    return "".join(c if c.isprintable() else "?" for c in text)
