"""Finds the saved mails that a mailbox lacks, and adds only those.

Mails are compared by their content. GUIDs would not do: mbox has no stable ones, a mail that a client uploads again
gets a new one, and a damaged mail keeps its old one.
"""

import copy
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeAlias

from msgspec import Struct

from hamail.admin.mail_store import room
from hamail.admin.mail_store.census import Census
from hamail.admin.mail_store.room import room_in, space_for
from hamail.core.wording.render import format_bytes
from hamail.disaster_recovery.mailbox.folder_names import FolderNames
from hamail.disaster_recovery.mailbox.mail_import import batches, import_batch, without_limits
from hamail.services.dovecot import versions
from hamail.services.dovecot.mailboxes import dbox_files
from hamail.services.dovecot.mailboxes.mail_reader import TRIES, Mailbox
from hamail.services.dovecot.mailboxes.mails import UIDS_AT_ONCE, Mail
from hamail.system.errors import SetupError
from hamail.system.text import lists
from hamail.system.text.shell import shell_words

RESTORE_LESS = "or restore less with --folder or --search"  # The end of the hints about a lack of room.
# If this many single mails in a row fail, and none of their folder has arrived, the folder itself is the cause.
FAILURES_MAX = 20
# Up to this many small folders are always read one by one, which takes one call of doveadm for each.
FEW_FOLDERS = 5
SUBJECT_CHARACTERS = 80  # A report shows this much of a lost mail's subject.
FILE_FOR_EACH_MAIL = ("maildir", "sdbox")  # The formats that store each mail in a file of its own.

Copies: TypeAlias = defaultdict[bytes, Counter[str]]  # For each digest, the number of such mails by folder.


class LostMail(Struct, frozen=True, kw_only=True):
    """A mail that cannot be brought back. Without a folder, it stands for an unknown number of mails."""

    user: str
    folder: str = ""
    uid: int = 0  # This is 0 if the UID is unknown.
    guid: str = ""  # In a Maildir, this is the name of the mail's file, which begins with the time of its arrival.
    subject: str = ""
    reason: str

    def __str__(self) -> str:
        parts = [self.user]
        if self.folder:
            parts.append(f"folder {self.folder!r}")
        if self.uid:
            parts.append(f"UID {self.uid}")
        elif self.guid:
            parts.append(f"GUID {self.guid!r}")
        if self.subject:
            parts.append(f"subject {self.subject[:SUBJECT_CHARACTERS]!r}")
        return f"{', '.join(parts)}: {self.reason}"


@dataclass
class Comparison:
    """What one saved mailbox has that the live one lacks."""

    saved: Mailbox
    guids: dict[Mail, bytes]  # All listed mails of the saved mailbox, with their GUIDs.
    wanted: set[Mail]  # The saved mails that were asked for.
    names: FolderNames
    listing_error: str  # If this is set, the saved mailbox may have more mail than `guids`.
    subjects: dict[Mail, str] = field(default_factory=dict)
    missing: set[Mail] = field(default_factory=set)  # The wanted mails that the live mailbox lacks.
    moved: dict[Mail, str] = field(default_factory=dict)  # The live folder in which each of the moved mails is.
    errors: dict[Mail, str] = field(default_factory=dict)  # The mails whose import has failed, with the cause.

    @property
    def unreadable(self) -> set[Mail]:
        return self.wanted - self.saved.contents.keys()

    @property
    def absent(self) -> set[Mail]:
        """The wanted mails that may not be in the live mailbox."""
        return self.missing | self.unreadable

    def match(self, copies: Copies) -> set[Mail]:
        """Return the wanted mails for which there is no copy, and note the moved ones.

        Each copy stands for one saved mail. It is matched in its own folder if possible, then as the result of an
        earlier restore, and then anywhere.
        """
        contents = self.saved.contents
        unmatched = contents.keys() & self.guids.keys()
        unused = {contents[mail].digest: Counter(copies.get(contents[mail].digest)) for mail in unmatched}
        self.moved = {}
        # Each of these tests takes the name of the saved folder and that of a live one.
        for fits in (str.__eq__, self.names.is_earlier_restore, lambda _saved, _live: True):
            # The wanted mails come first, so that a copy is not used up for a mail that nobody has asked for.
            for mail in sorted(unmatched, key=lambda mail: (mail not in self.wanted, mail)):
                counts = unused[contents[mail].digest]
                folders = [folder for folder, count in counts.items() if count and fits(mail.folder_name, folder)]
                if not folders:
                    continue
                live_folder = folders[0]
                counts[live_folder] -= 1
                unmatched.remove(mail)
                if live_folder != mail.folder_name:
                    self.moved[mail] = live_folder
        return unmatched & self.wanted

    def expect_in(self, copies: Copies) -> None:
        """Count the missing mails as if they had been added, so that no other saved mailbox adds them too."""
        for mail in self.missing:
            copies[self.saved.contents[mail].digest][mail.folder_name] += 1


def reveal_hidden_mail(live: Mailbox) -> bool:
    """Repair a dbox that has lost an index or a file, and return True if that was needed. Call this before adding mail.

    Without the repair, its hidden mails would be added again, and be there twice once Dovecot repairs it.
    """
    if not live.user.has_dbox:
        return False
    if versions.doubt():  # The counts come from Dovecot's private files.
        return False
    had_garbled_files = dbox_files.rename_garbled_files(live.user)
    # A mail that is just being delivered looks hidden for a moment.
    if not had_garbled_files and not all(Census().count_user(live.user).has_hidden_mail for _ in range(TRIES)):
        return False
    live.rebuild()
    return True


def _advice_for_repair(live: Mailbox) -> str:
    if garbled := dbox_files.garbled_files(live.user):
        repair = dbox_files.repair_command(live.name)
        files = lists.some_of(list(map(shell_words, garbled)), 3)
        return f"No mail is left in {files}. Move that away, and run: {repair}"
    return "If the mailbox is damaged, repair it first with doveadm force-resync"


class MissingMail:
    """Collects what `live` lacks from one or more saved mailboxes, and adds it. It never removes or doubles a mail.

    The mails return to their old folders, or to such folders below `parent`. The `ignored` mails count on neither side.
    With `obey_limits`, the quota, size limit and ACLs apply, which is right for mail that the user has never had.
    """

    def __init__(
        self, live: Mailbox, *, parent: str = "", ignored: Collection[Mail] = (), obey_limits: bool = False
    ) -> None:
        self.live = live if obey_limits else without_limits(live)
        self.parent = parent
        self.comparisons: list[Comparison] = []
        self.live_guids: dict[Mail, bytes] = {}  # The readable live mails, as of the latest comparison.
        self.unreadable_guids: set[bytes] = set()  # Those of the other live mails, unless a copy is readable.
        self._ignored = set(ignored)
        self._copies: Copies | None = None

    def compare(
        self, saved: Mailbox, wanted: Collection[Mail] | None = None, *, guids: dict[Mail, bytes] | None = None
    ) -> Comparison:
        """Note which of the `wanted` mails, or of all, are missing. `saved` must stay open until they are added.

        Raises SetupError if the live mailbox cannot be listed. `guids` is the result of `saved.all_guids`, if the
        caller has just called that. Of several saved mailboxes, the newest should come first.
        """
        listed = saved.all_guids() if guids is None else guids
        listed = {mail: guid for mail, guid in listed.items() if mail not in self._ignored}
        names = FolderNames(saved.user, self.live.user, {mail.folder_name for mail in listed})
        chosen = set(listed) if wanted is None else listed.keys() & set(wanted)
        comparison = Comparison(saved, listed, chosen, names, listing_error=saved.error)
        self.comparisons.append(comparison)
        if not chosen:
            return comparison
        self._read(saved, listed)
        copies = self.live_copies()
        comparison.missing = comparison.match(copies)
        comparison.expect_in(copies)
        return comparison

    def trial(self) -> "MissingMail":
        """Return a comparison that goes on from this one, to see what more there is without adding it."""
        trial = copy.copy(self)
        trial.comparisons = []
        trial._copies = copy.deepcopy(self.live_copies())
        trial.live_guids = self.live_guids
        return trial

    def live_copies(self) -> Copies:
        """Return how many copies of each mail the live folders have, and read the mailbox if that is not known yet.

        A mail that cannot be read counts as missing.
        """
        if self._copies is None:
            self.live_guids = self._read_live_mails()
            self._copies = defaultdict(Counter)
            for mail in self.live_guids:
                self._copies[self.live.contents[mail].digest][mail.folder_name] += 1
        return self._copies

    def _read_live_mails(self) -> dict[Mail, bytes]:
        """Read the live mailbox, and return the GUIDs of its readable mails."""
        live = self.live
        live.progress(f"Reading the mail of {live.name}")
        tried: set[Mail] = set()
        for _ in range(TRIES):  # Clients may move mails meanwhile.
            listed = live.guids()
            if live.error:
                raise SetupError(f"Dovecot cannot list the mail of {live.name}: {live.error}", _advice_for_repair(live))
            listed = {mail: guid for mail, guid in listed.items() if mail not in self._ignored}
            untried = listed.keys() - live.contents.keys() - tried
            if not untried:
                break
            self._read(live, listed)
            tried.update(listed)
        readable = {mail: guid for mail, guid in listed.items() if mail in live.contents}
        self.unreadable_guids = set(listed.values()) - {b"", *readable.values()}
        return readable

    def _read(self, mailbox: Mailbox, listed: dict[Mail, bytes]) -> None:
        unread = {mail: guid for mail, guid in listed.items() if mail not in mailbox.contents}
        are_most = 2 * len(unread) > len(listed) and not self._ignored
        # Each call of doveadm scans its whole folder, so a large one must not be read in portions.
        takes_many_calls = len(unread) > UIDS_AT_ONCE or len({mail.folder_name for mail in unread}) > FEW_FOLDERS
        mailbox.read_each(unread, are_most=are_most and takes_many_calls)

    @property
    def sizes(self) -> list[int]:
        """The size of each mail that is still missing."""
        return [comparison.saved.contents[mail].size for comparison in self.comparisons for mail in comparison.missing]

    def check_room(self) -> None:
        """Raise SetupError unless the missing mails fit onto the disk, beside its reserve for new mail."""
        imports = []
        for comparison in self.comparisons:
            imports += [(comparison.saved, batch) for batch in batches(comparison.saved, comparison.missing)]
        self._require_room(imports)

    def _require_room(self, imports: Sequence[tuple[Mailbox, Sequence[Mail]]]) -> None:
        """Raise SetupError unless these batches fit onto the mail disk.

        If a saved mailbox is unpacked on the mail disk, each batch is there twice for a moment.
        """
        mail_path = Path(self.live.user.namespaces[0]["mail_path"])
        disk = next(path for path in (mail_path, *mail_path.parents) if path.exists()).stat().st_dev
        needed_bytes = 0
        temporary_bytes = 0
        for saved, batch in imports:
            size = space_for(saved.contents[mail].size for mail in batch)
            needed_bytes += size
            if saved.environment and Path(saved.environment["HOME"]).stat().st_dev == disk:
                temporary_bytes = max(temporary_bytes, size)
        if needed_bytes + temporary_bytes > room_in(mail_path):
            raise SetupError(
                f"the missing mails need {format_bytes(needed_bytes + temporary_bytes)}, "
                f"and the disk of {mail_path} cannot spare that",
                f"Free some space, {RESTORE_LESS}",
            )
        if any(space["mail_driver"] in FILE_FOR_EACH_MAIL for space in self.live.user.namespaces):
            room.require(mail_path, 0, "to add the missing mails", files=sum(len(batch) for _, batch in imports))

    def compare_again(self) -> None:
        """Leave out the mails that have arrived since the last comparison."""
        if not self.sizes:
            return
        self._copies = None
        copies = self.live_copies()
        for comparison in self.comparisons:
            comparison.missing &= comparison.match(copies)
            comparison.expect_in(copies)

    def add(self) -> int:
        """Import the missing mails, check that they have arrived, and return their number. `lost` names the others."""
        if not self.sizes:
            return 0
        if reveal_hidden_mail(self.live):
            self.live.contents.clear()  # The repair may have given the UIDs to other mails.
            self.compare_again()
        existing = self.live.folders()
        if not self.parent:
            self._clear_stale_indexes(existing)
        total = len(self.sizes)
        done = 0
        for comparison in self.comparisons:
            for batch in batches(comparison.saved, comparison.missing):
                self.live.progress(f"Restoring mail: {done:,} of {total:,}")
                error = self._import(comparison, batch, existing)
                comparison.errors.update(dict.fromkeys(batch, error))
                done += len(batch)
        self.compare_again()
        # A mail that is absent without an error was deleted by a client at once, and must not be delivered again.
        failed = []
        for comparison in self.comparisons:
            mails_with_error = [mail for mail in sorted(comparison.missing) if comparison.errors[mail]]
            failed.append((comparison, mails_with_error))
        if any(mails for _, mails in failed):
            for comparison, mails in failed:
                self._import_singly(comparison, mails, existing)
            self.compare_again()
        return total - len(self.sizes)

    def _clear_stale_indexes(self, existing: Collection[str]) -> None:
        """Create and read the missing folders of a dbox with separate indexes, to clear their stale entries.

        A lost folder's index may have survived in another place, and comes back with the folder.

        Dovecot drops its entries when it fails to read them. After the import, it would take them for second copies.
        """
        namespaces = self.live.user.namespaces
        if not any(space["mail_driver"].endswith("dbox") and "mail_index_path" in space for space in namespaces):
            return
        targets = {
            comparison.names.in_place(mail.folder_name)
            for comparison in self.comparisons
            for mail in comparison.missing
        }
        for name in sorted(targets.difference(existing)):
            self.live.run("mailbox create", name)
        self.compare_again()

    def _import_singly(self, comparison: Comparison, mails: Sequence[Mail], existing: Collection[str]) -> None:
        """Import mails one at a time, because one bad mail can make Dovecot give up its whole batch."""
        failures: Counter[str] = Counter()
        working = set()
        for number, mail in enumerate(mails):
            if failures[mail.folder_name] >= FAILURES_MAX and mail.folder_name not in working:
                continue
            self.live.progress(f"Restoring the remaining mails one by one: {number:,} of {len(mails):,}")
            comparison.errors[mail] = self._import(comparison, [mail], existing)
            if comparison.errors[mail]:
                failures[mail.folder_name] += 1
            else:
                working.add(mail.folder_name)

    def _import(self, comparison: Comparison, batch: Sequence[Mail], existing: Collection[str]) -> str:
        """Import one batch, and return the first error, or ""."""
        try:
            self._require_room([(comparison.saved, batch)])  # New mail may have used the space since the plan.
        except SetupError as error:
            return error.reason
        folder = batch[0].folder_name
        subscribe = bool(self.parent)
        if not self.parent and comparison.names.in_place(folder) not in existing:
            # Many clients show only subscribed folders. Mail that was set aside comes without any subscriptions.
            subscribed = comparison.saved.subscriptions()
            subscribe = folder in subscribed or not subscribed
        target = comparison.names.target(folder, self.parent)
        return import_batch(comparison.saved, self.live, batch, target, subscribe)

    def lost(self) -> list[LostMail]:
        """Name the wanted mails that cannot be read, and after `add` also those that have not arrived."""
        intact: set[bytes | Mail] = {*self.live_guids, *self.live_guids.values()}
        for comparison in self.comparisons:
            for mail in comparison.guids.keys() & comparison.saved.contents.keys():
                intact.update((mail, comparison.guids[mail]))
        lost: dict[object, LostMail] = {}
        for comparison in self.comparisons:
            for key, lost_mail in self._lost_in(comparison, intact):
                lost.setdefault(key, lost_mail)
        return list(lost.values())

    def _lost_in(self, comparison: Comparison, intact: set[bytes | Mail]) -> Iterator[tuple[object, LostMail]]:
        """Yield the lost mails of one comparison, each with a key that is the same in all saved mailboxes."""
        user = comparison.saved.name
        reasons = {}
        for mail in comparison.unreadable:
            if (comparison.guids[mail] or mail) not in intact:  # The GUID may have been lost with the mail.
                reasons[mail] = "the saved mail is damaged"
        for mail in comparison.missing & comparison.errors.keys():
            reasons[mail] = comparison.errors[mail] or "it has not arrived, or was deleted at once"
        without_subject = reasons.keys() - comparison.subjects.keys()
        comparison.subjects |= dict.fromkeys(without_subject, "") | comparison.saved.subjects(without_subject)
        for mail, reason in sorted(reasons.items()):
            subject = comparison.subjects[mail]
            guid = comparison.guids[mail]
            uid = mail.uid if comparison.saved.has_real_uids else 0
            lost_mail = LostMail(
                user=user,
                folder=mail.folder_name,
                uid=uid,
                guid=guid.decode(errors="replace"),
                subject=subject,
                reason=reason,
            )
            yield (guid or mail, mail.folder_name), lost_mail
        if comparison.listing_error and all(comparison.guids.values()):
            reason = f"not all saved mail can be listed: {comparison.listing_error}"
            yield user, LostMail(user=user, reason=reason)
