"""Stores which individual mails a loss consists of, so that they are recognised when they are back.

A list either has all mails of its loss, or does not exist. It is not part of the loss's note, because it may be long,
and the storage's monitor reads all notes. Only `losses` changes the list of a loss, under its lock.
"""

import os
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, TypeAlias

from hamail.services.base.records import RECORDS, make_private_folder
from hamail.system.stored_records import RebuildableRecord

FOLDER = "missed-mails"


class MissedMail(NamedTuple):
    guid: str  # It is empty if it is not known.
    folder: str = ""  # If this is set, the mail counts only in this folder, because another one has kept a copy.


_MISSED = RebuildableRecord(list[MissedMail])


MissedMails: TypeAlias = Counter[MissedMail]


def _file(mount: Path, kept_in: str, key: str) -> Path:
    import hashlib  # It loads OpenSSL, which the agents' server does not need.

    name = hashlib.sha256(os.fsencode(f"{kept_in}/{key}")).hexdigest()
    return mount / RECORDS / FOLDER / f"{name}.json"


def read(mount: Path, kept_in: str, key: str) -> MissedMails:
    """Return the mails of a loss. The result is empty if they are not known."""
    return Counter(_MISSED.read(_file(mount, kept_in, key)) or ())


def is_complete(mails: MissedMails) -> bool:
    return bool(mails) and all(mail.guid for mail in mails)


def save(mount: Path, kept_in: str, key: str, mails: MissedMails) -> None:
    """Store the mails of a loss. If the disk is full or some GUID is not known, remove the list instead."""
    file = _file(mount, kept_in, key)
    if is_complete(mails):
        with suppress(OSError):
            if mails != read(mount, kept_in, key):
                make_private_folder(file.parent)
                _MISSED.write(file, sorted(mails.elements()))
            return
    remove(mount, kept_in, key)


def remove(mount: Path, kept_in: str, key: str) -> None:
    _file(mount, kept_in, key).unlink(missing_ok=True)
