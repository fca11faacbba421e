"""The results of `init`, `init --cancel` and `join`."""

from dataclasses import dataclass

from msgspec import UNSET, Struct, UnsetType, field

from hamail.core.model.base import NodeName
from hamail.core.model.mailtest import MailTest


class InitDocument(Struct, frozen=True, kw_only=True):
    """The JSON output of `hamailctl init`."""

    result: str  # "done", "planned" or "unchanged".
    node: NodeName
    changed: bool = True
    # The `hamailctl join` command line for each of the other machines. It is empty if --answers was used.
    join: dict[NodeName, str]
    waiting: tuple[NodeName, ...] | UnsetType = UNSET  # The nodes that have not joined yet.
    problems: tuple[str, ...] = field(name="troubles")
    configuration: str
    test_mail: MailTest | UnsetType | None = UNSET
    dns_records: tuple[str, ...] | UnsetType = UNSET  # What to publish for a pair without a floating address.


class JoinDocument(Struct, frozen=True, kw_only=True):
    """The JSON output of `hamailctl join`."""

    result: str
    changed: bool = True
    node: NodeName
    problems: tuple[str, ...] = field(name="troubles")
    test_mail: MailTest | None = None
    dns_records: tuple[str, ...] | UnsetType = UNSET


@dataclass(frozen=True, kw_only=True)
class SetupResult:
    """The result of `init` or `join`: the JSON document, and what the closing message needs."""

    document: InitDocument | JoinDocument
    units: tuple[str, ...] = ()  # The systemd units of this node.
    starts_later: bool = False  # True if the administrator will start the units.
    daemon_runs: bool = False  # True if hamaild runs although the set-up has had problems.


@dataclass(frozen=True, kw_only=True)
class CancelResult:
    """The result of `init --cancel`."""

    node: NodeName
    server_state: str  # Tells the administrator how mail runs now.
    joined: tuple[NodeName, ...]  # The other machines that still belong to the abandoned cluster.
    units: tuple[str, ...] = ("hamaild",)  # The units that run on those machines.
