"""Keeps a list of the open holds on the storage, and lets the alert mail-lost follow them.

The history has the holds, so the list and the notes of the losses are made again from there, even on a new disk.
The list serves the commands that must work while the far server is unreachable.
"""

from collections import Counter
from collections.abc import Mapping

from msgspec import Struct
from msgspec.structs import replace

from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.far_copy import holds, link
from hamail.disaster_recovery.far_copy.history.format import Hold, State
from hamail.disaster_recovery.far_copy.sending.units import UnitKind
from hamail.services.mail import losses
from hamail.services.mail.losses import FAR_COPY, Loss
from hamail.system.stored_records import RebuildableRecord
from hamail.system.text.shell import shell_words

FILE = "open-holds.json"
ALERTING = (holds.LOSS, holds.UNMERGED)
COPY_GONE = "it has vanished here, and later on the far server too"
PUBLIC_COMMAND = f"hamailctl restore --public --backup {FAR_COPY} --in-place"


class Held(Struct, frozen=True, kw_only=True):
    """The open holds of one unit."""

    owner: str  # The user, the namespace or the path.
    holds: tuple[Hold, ...]
    former_until: int = 0  # As in the unit's label.


_HOLDS = RebuildableRecord(dict[str, Held])  # The holds themselves are in the far server's history.


def read(store: Store) -> dict[str, Held]:
    """Return the holds of each unit that has any, as the copier has last seen them."""
    return _HOLDS.read(link.folder_path(store) / FILE) or {}


def _command_for(unit: str, held: Held) -> str:
    """Return the command that brings the mail back, or "" for the usual one."""
    if unit.startswith(UnitKind.PUBLIC.name_for("")):
        return PUBLIC_COMMAND
    is_account_gone = all(hold.before <= held.former_until for hold in held.holds if hold.kind in ALERTING)
    if held.former_until and is_account_gone and unit.startswith(UnitKind.USER.name_for("")):
        return shell_words("hamailctl", "restore", held.owner, "--backup", FAR_COPY, "--to", "USER", "--in-place")
    return ""


def _loss_of(unit: str, held: Held | None) -> Loss | None:
    alerting = [hold for hold in held.holds if hold.kind in ALERTING] if held else []
    if held is None or not alerting:
        return None
    has_name = unit.startswith((UnitKind.PUBLIC.name_for(""), UnitKind.USER.name_for("")))
    return Loss(
        user=held.owner if has_name else "",
        place="" if has_name else held.owner,
        kept_in=FAR_COPY,
        mails=sum(hold.mails for hold in alerting),
        cause=max(alerting, key=lambda hold: hold.mails).cause,
        command=_command_for(unit, held),
        folders=tuple(sorted({folder for hold in alerting for folder in hold.folders})),
    )


def follow(store: Store, now: Mapping[str, Held], since: Mapping[str, float]) -> None:
    """Take the holds that are open now. `since` has Unix times at which some units still had their mail.

    Only a note whose hold has been seen here is ended, because others may be waiting for theirs.
    """
    mount = store.mounts[0]
    earlier = read(store)
    notes = {loss.key: loss for loss in losses.kept_in(mount, FAR_COPY)}
    for unit, held in earlier.items():
        if _loss_of(unit, held) and not _loss_of(unit, now.get(unit)):
            losses.end(mount, FAR_COPY, held.owner)
    if now != earlier:
        _HOLDS.write(link.own_folder(store) / FILE, dict(now))
    for unit, held in now.items():
        loss = _loss_of(unit, held)
        if loss is None:
            continue
        note = notes.get(loss.key)
        if note and any(hold.kind == holds.UNMERGED for hold in held.holds):  # The merge's own note says more.
            loss = replace(note, mails=max(note.mails, loss.mails), command=loss.command or note.command)
        if note is None or replace(note, since=0, noticed_at=0) != replace(loss, since=0, noticed_at=0):
            losses.note(mount, replace(loss, since=since.get(unit, 0)))


def note_lost_history(store: Store, earlier: Mapping[str, Held], heads: Mapping[str, State]) -> None:
    """Keep the alert for the mail whose earlier holds the far server has lost, together with their states."""
    mount = store.mounts[0]
    for unit, held in earlier.items():
        gone = tuple(hold for hold in held.holds if unit not in heads or heads[unit].number < hold.after)
        loss = _loss_of(unit, replace(held, holds=gone))
        if loss and any(note.key == loss.key for note in losses.kept_in(mount, FAR_COPY)):
            losses.note_without_copy(mount, replace(loss, cause=COPY_GONE, command=""), Counter())
