"""Marks the moment of a takeover in Dovecot's logs, so that a merge can tell what clients have deleted since."""

import time

from msgspec import Struct
from msgspec.structs import replace

from hamail.disaster_recovery.far_copy.merging import removals
from hamail.disaster_recovery.far_copy.protocol import FarDeletions, MailId
from hamail.disaster_recovery.far_copy.state import FarState
from hamail.services.dovecot.mailboxes.expunges import Marks, Reader, mark_logs, read_deletions
from hamail.system.stored_records import RebuildableRecord

FILE = "takeover-marks.json"


class TakeoverMarks(Struct, frozen=True, kw_only=True):
    """The positions in Dovecot's logs, and the scripts and ACLs, at the moment of a takeover."""

    turn: int  # The store record's count of reports, which grows again once the server is a copy.
    copied_ms: int  # All mail from before this Unix time was copied. It is 0 if no such time is known.
    logs: Marks
    is_merged: bool = False  # True once a merge has brought these deletions home.
    at_ms: int = 0  # The Unix time of the takeover. 0.4.0 has noted only that of the logs, in whole seconds.
    scripts_and_acls: dict[str, str] = {}  # As `removals` reads them. 0.4.0 has noted none.

    @property
    def at_s(self) -> float:
        return self.at_ms / 1000 or self.logs.time_s


_MARKS = RebuildableRecord(TakeoverMarks, makes_folder=True)  # Without them, a merge deletes no mail.


def load(state: FarState) -> TakeoverMarks | None:
    return _MARKS.read(state.folder / FILE)


def are_current(state: FarState, marks: TakeoverMarks) -> bool:
    """True if the copier has not worked since the marks were made. Its deletions would look like those of clients."""
    return marks.turn == state.store_record().turn


def mark(state: FarState) -> list[str]:
    """Save the marks of a takeover, and return any warnings. Call this while Dovecot is stopped.

    A server that only reopens keeps its marks.
    """
    earlier = load(state)
    if earlier is not None and are_current(state, earlier) and not earlier.is_merged:
        return []
    record = state.store_record()
    at_ms = int(time.time() * 1000)
    try:
        marks = TakeoverMarks(
            turn=record.turn,
            copied_ms=record.facts.good_ms,
            logs=mark_logs(state.store.mounts),
            at_ms=at_ms,
            scripts_and_acls=removals.read_store(state.store.mounts),
        )
        _MARKS.write(state.folder / FILE, marks)
    except OSError as error:
        return [f"Mail that users delete here will come back in the merge: {error}"]
    return []


def note_merged(state: FarState) -> None:
    """Record that the marks have been merged.

    The next takeover needs its own marks, or its merge would delete again what a restore has brought back.
    """
    marks = load(state)
    if marks is not None:
        _MARKS.write(state.folder / FILE, replace(marks, is_merged=True))


def deletions_since(marks: TakeoverMarks, mailbox: Reader, mails: list[MailId]) -> FarDeletions:
    """Return which of these mails, and which folders, clients have deleted since the takeover."""
    deletions = read_deletions(mailbox, marks.logs)
    age_ms = max(0, int(time.time() * 1000) - marks.copied_ms)
    expunged = [mail for mail in mails if deletions.is_expunged(*mail)]
    return FarDeletions(
        mails=expunged,
        has_lost_new_mail=bool((expunged or deletions.folders) and deletions.lost_arrivals()),
        folders=sorted(deletions.folders),
        copy_age_ms=age_ms if marks.copied_ms > 0 else None,
    )
