"""Names the kinds of holds, and passes the end of a hold from a command to the copier.

A hold marks an accident in a unit's history, whose earlier states then do not expire. Each unit's newest state lists
its holds, so the far server knows them even if the main site is lost. Only a sender can change that list.
"""

import secrets
from collections.abc import Iterable
from pathlib import Path

from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.far_copy import link
from hamail.disaster_recovery.far_copy.history.format import Hold
from hamail.disaster_recovery.far_copy.sending.sender import Sender
from hamail.system.stored_records import RebuildableRecord

# For each kind, the mail in question is that of the state `before` which the state `after` lacks.
LOSS = "loss"  # Mail has vanished or changed, although no client has deleted it.
DROP = "drop"  # Mail has gone in a sharp drop.
RESTORE = "restore"  # The storage has gone back to older data, and the newer mail is to come home automatically.
UNMERGED = "unmerged"  # A merge has left mail or files of the far server behind.
# These two keep a state that hamail 0.5.0 has copied. They raise no alert, and their mail is not served.
UNCOMPARED = "uncompared"  # It is not known yet whether the main site has all its mail.
LEFT_OVER = "left-over"  # Its mailbox belongs to no user.

UNCOUNTED = "the store has not been counted since"  # The cause of a DROP hold that may turn out to be no sharp drop.
# The cause of a LOSS hold whose account has not been removed on purpose, although it is gone.
NOT_RESTORED = "the storage has gone back to older data, which lacks its account or its public folders"
# The cause of a RESTORE hold for a loss that has happened where no alert can be raised.
LOST_ON_FAR_SERVER = "it has vanished or changed on the far server after a takeover"

ENDED = "ended-hold-"

_ENDED = RebuildableRecord(list[tuple[str, Hold]])  # A damaged file ends no hold.


def _files(store: Store) -> list[Path]:
    return sorted(link.folder_path(store).glob(f"{ENDED}*.json"))


def _read(file: Path) -> list[tuple[str, Hold]]:
    return _ENDED.read(file) or []


def end(store: Store, holds: Iterable[tuple[str, Hold]]) -> None:
    """Have the copier end these holds, each of a unit, because their mail is back or given up."""
    file = link.own_folder(store) / f"{ENDED}{secrets.token_hex(8)}.json"
    _ENDED.write(file, list(holds))


def ended(store: Store) -> set[tuple[str, Hold]]:
    """Return the holds that are settled, although the far server may still list them."""
    return {unit_and_hold for file in _files(store) for unit_and_hold in _read(file)}


def send_ended(store: Store, sender: Sender) -> None:
    """Tell the far server of the holds that have ended. Raises HamailError or OSError."""
    for file in _files(store):
        settled = set(_read(file))
        for unit in {unit for unit, _ in settled} & sender.heads.keys():
            holds = sender.heads[unit].label.holds
            left = [hold for hold in holds if (unit, hold) not in settled]
            if len(left) < len(holds):
                sender.replace_holds(unit, left)
        file.unlink()
