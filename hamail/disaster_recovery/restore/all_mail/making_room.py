"""Decides whether a full restore has room for its backup, and how it gets that room.

With --overwrite, room is made in three stages. First the backups' snapshots go, and the duplicates, which are the files
that the backup has too. That costs no mail. Next comes old set-aside mail, which earlier commands have removed from the
mailboxes, and which only the administrator deletes. Then the disk's reserve for new mail is used, so senders may have
to try again later.

If that is not enough, the restore refuses. It never deletes a file that the backup lacks.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from hamail.admin.mail_store import room
from hamail.core.wording.render import format_bytes
from hamail.disaster_recovery.backup.whole_backup import Space
from hamail.disaster_recovery.restore.all_mail.duplicates import Duplicates
from hamail.disaster_recovery.restore.all_mail.journal import UNPACKED, WORK
from hamail.disaster_recovery.restore.all_mail.newer_mail import StoredFile
from hamail.disaster_recovery.restore.all_mail.space import Shortage, everything_below
from hamail.disaster_recovery.restore.all_mail.storage import StorageSwap
from hamail.disaster_recovery.set_aside import entries
from hamail.disaster_recovery.set_aside.entries import Entry
from hamail.services.backup import snapshot_folder
from hamail.services.mail.drops import ACCEPT_COMMAND
from hamail.system.text.times import format_time

# The cause in a note of the mail that an unfinished restore of hamail 0.5.0 has deleted.
CAUSE = "a restore with --overwrite needed the space"


@dataclass
class Verdict:
    """Whether a backup fits onto the disks, and what has to be deleted for that."""

    spare_bytes: int = 0  # What is left beyond the reserve when it is unpacked. This may be negative.
    problems: list[str] = field(default_factory=list)  # One for each disk that lacks room.
    offered: list[Entry] = field(default_factory=list)  # Old set-aside mail, whose deletion would make enough room.
    without_reserve: list[Path] = field(default_factory=list)  # The disks on which it needs the reserve.

    @property
    def fits(self) -> bool:
        return not self.problems

    def add(self, shortage: Shortage) -> None:
        lacking = shortage.lacking
        self.spare_bytes -= lacking.size
        if shortage:
            amount = format_bytes(lacking.size) if lacking.size > 0 else f"{lacking.inodes:,} inodes"
            self.problems.append(f"{shortage.mount} lacks {amount}")


class RoomSurvey:
    """Works out whether a backup fits onto the disks as they are now, and changes nothing.

    `needed` is the space that the backup takes on each disk.
    """

    def __init__(self, swap: StorageSwap, needed: Mapping[Path, Space], duplicates: Duplicates) -> None:
        self._swap = swap
        self._needed = needed
        self._duplicates = duplicates

    def _shortage(self, mount: Path) -> Shortage:
        shortage = Shortage(mount, self._needed[mount])
        shortage.without(everything_below(mount / WORK / UNPACKED, mount))  # An interrupted run has left this.
        return shortage

    def beside_present_mail(self) -> Verdict:
        """Judge whether the backup fits without deleting anything, and else which old entries would make room."""
        shortages = [self._shortage(mount) for mount in self._swap.mounts]
        return self._judge(Verdict(), shortages, has_duplicates=True)

    def by_overwriting(self) -> Verdict:
        """Judge whether the backup fits if room is made in the order that the module's docstring gives."""
        verdict = Verdict()
        shortages = [self._shortage(mount) for mount in self._swap.mounts]
        for shortage in shortages:
            mount = shortage.mount
            # Count the snapshots and the duplicates as deleted.
            for name in snapshot_folder.names_in(mount):
                for part in (snapshot_folder.TREE, snapshot_folder.DISCARDED, snapshot_folder.DUMPS):
                    shortage.without(everything_below(mount / name / part, mount))
            shortage.without(file for _, file, _ in self._duplicates.on_disk(self._swap, mount))
            # The reserve is used only if deleting old set-aside entries would not be enough, and never on a plain disk,
            # which the rest of the machine needs too.
            if shortage and not self._swap.journal.is_plain and not self._are_entries_enough(shortage):
                verdict.without_reserve.append(mount)
                verdict.spare_bytes -= shortage.take_reserve()
        return self._judge(verdict, shortages, has_duplicates=False)

    def _judge(self, verdict: Verdict, shortages: Sequence[Shortage], *, has_duplicates: bool) -> Verdict:
        """Add what the disks lack to the verdict, and offer old entries if deleting them would be enough for all."""
        for shortage in shortages:
            verdict.add(shortage)
            verdict.offered += self._give_up_entries(shortage, has_duplicates=has_duplicates)
        if any(shortages):  # A Shortage is true as long as room is lacking.
            verdict.offered = []
        return verdict

    def _are_entries_enough(self, shortage: Shortage) -> bool:
        rest = shortage.copy()
        self._give_up_entries(rest, has_duplicates=False)
        return not rest

    def _give_up_entries(self, shortage: Shortage, *, has_duplicates: bool) -> list[Entry]:
        """Choose the set-aside entries to delete: the oldest that is enough, or else the oldest until there is room.

        Their space is subtracted from `shortage`. Without `has_duplicates`, the duplicates in them have been counted
        already.
        """
        if not shortage:
            return []
        mounts = self._swap.mounts
        own = self._swap.entries()
        listed = reversed(entries.list_entries(mounts))
        old = [entry for entry in listed if entry not in own and not entries.holds_last_copy(mounts, entry)]

        def files_of(entry: Entry) -> Iterator[StoredFile]:
            files = everything_below(entry.tree(shortage.mount), shortage.mount)
            return (file for file in files if has_duplicates or not self._duplicates.of(file, is_set_aside=True))

        for entry in old:
            trial = shortage.copy()
            trial.without(files_of(entry))
            if not trial:
                old = [entry]
                break
        chosen = []
        for entry in old:
            if shortage:
                shortage.without(files_of(entry))
                chosen.append(entry)
        return chosen


def describe_entries(mounts: Sequence[Path], verdict: Verdict) -> tuple[str, ...]:
    """Return the lines of a refusal that name the set-aside mail which may be deleted, and that which may not."""
    lines = []
    for entry in reversed(entries.list_entries(mounts)):
        folders = " and ".join(str(entry.folder(mount)) for mount in mounts)
        if entry in verdict.offered:
            lines.append(f"{folders} was set aside at {format_time(entry.time_ms)} by {entry.reason}.")
        elif entries.holds_last_copy(mounts, entry):
            way_out = f"Restore that mail as hamailctl status advises, or give it up with {ACCEPT_COMMAND}"
            lines.append(f"Do not delete {folders}, which has the last copy of lost mail. {way_out}")
    return tuple(lines)


def warnings_about_reserve(mounts: Sequence[Path]) -> list[str]:
    """Return a warning for each disk on which a restore has not left the reserve for new mail free."""
    return [
        f"The disk of {mount} has too little room for new mail, so senders may have to try again later. They do that "
        f"for a few days. Enlarge the disk now, or free {_lacking_reserve(mount)} on it."
        for mount in mounts
        if room.is_short(mount)
    ]


def _lacking_reserve(mount: Path) -> str:
    size = -room.spare_bytes(mount)
    return f"at least {format_bytes(size)}" if size > 0 else f"{-room.spare_inodes(mount):,} inodes"
