"""Work that a command has begun on a server and has not finished (ADR 61)."""

from msgspec import Struct

from hamail.core.model.base import GroupName, NodeName


class UnfinishedWork(Struct, frozen=True, kw_only=True):
    procedure: str  # The command's words without its arguments, such as "restore --all".
    command: str  # The one command line that finishes the work, or shows its progress while it runs.
    node: NodeName = ""  # Where to run the command; empty if any mail server of the group will do.
    group: GroupName = ""  # Empty if the work belongs to the node, and not to a group.
    since_ms: int = 0
    running: bool = False  # True while a process is still working on it.
