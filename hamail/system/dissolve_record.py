"""Detects a `hamailctl dissolve` or `node erase` that hamail 0.3.0 left unfinished.

That version wrote no record of unfinished work (see `work_records`), so /etc/hamail/dissolved.json is read instead.
"""

from msgspec import Struct

from hamail.core.model.manual_takeover import dissolve_command
from hamail.core.model.unfinished_work import UnfinishedWork
from hamail.system import work_records
from hamail.system.host import Host
from hamail.system.stored_records import HintRecord

NODE_CONFIG = "/etc/hamail/node.toml"
RECORD_FILE = "/etc/hamail/dissolved.json"
DISSOLVE = "dissolve"
ERASE = "node erase"


class RecordHead(Struct, frozen=True, kw_only=True):
    """The fields of `DissolveRecord` that `status` needs. Reading only these keeps the set-up code unloaded."""

    node: str
    keep: str  # The server that goes on alone, or "" for an erase.
    finished: bool = False


_HEAD = HintRecord(RecordHead)  # `hamailctl dissolve` itself reports a damaged file.


def unfinished_dissolve(machine: Host) -> UnfinishedWork | None:
    """Return the work that /etc/hamail/dissolved.json shows as unfinished, unless the runner has its own record."""
    file = machine.path(RECORD_FILE)
    try:
        if machine.path(NODE_CONFIG).exists():  # The machine is a node, so the record does not count.
            return None
        head = _HEAD.read(file)
        since_ms = int(file.stat().st_mtime * 1000)
    except OSError:
        return None
    if head is None or any(work.procedure in (DISSOLVE, ERASE) for work in work_records.read_all()):
        return None
    if not head.keep:  # An erase keeps no server, and deletes its record when it has finished.
        return UnfinishedWork(procedure=ERASE, command=f"hamailctl {ERASE}", node=head.node, since_ms=since_ms)
    if head.finished:
        return None
    return UnfinishedWork(procedure=DISSOLVE, command=dissolve_command(head.keep), node=head.node, since_ms=since_ms)
