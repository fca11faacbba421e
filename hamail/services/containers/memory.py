"""What the agent remembers about a stack on the storage, so that the next node knows it too."""

from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec import Struct

from hamail.ocf.agent import Call
from hamail.services.base.records import RECORDS
from hamail.services.docker.blueprint import Blueprint
from hamail.system.errors import HamailError
from hamail.system.private_folders import make_private_folder
from hamail.system.stored_records import HintRecord

FILE = "containers-agent"


class Memory(Struct, frozen=True, kw_only=True):
    """This is a stored format."""

    back_ends: list[str] | None = None  # Where Postfix and the programs that it needs listened while all was well.
    start_s: float = 0  # How long the ports took to greet at the last good start.
    recreated_at_s: float = 0  # When containers were last recreated, as Unix time.
    unfinished: Blueprint | None = None  # The containers that are being recreated.
    old_ids: list[str] = []  # The containers that these replace. It is empty once the new ones exist.


_MEMORY = HintRecord(Memory, own_file=True)


def folder(call: Call) -> Path | None:
    return next((Path(point, RECORDS) for point in call.meta("hamail_mounts").splitlines()), None)


def load(call: Call) -> Memory:
    records = folder(call)
    return (_MEMORY.read(records / FILE) if records else None) or Memory()


def change(call: Call, **values: object) -> bool:
    """Store new values. Return False if that is impossible, as on a full disk."""
    records = folder(call)
    old = load(call)
    new = msgspec.structs.replace(old, **values)
    if records and new != old:
        with suppress(HamailError, OSError):
            make_private_folder(records)
            _MEMORY.write(records / FILE, new)
    return load(call) == new
