"""Compares one live mailbox with each source of saved mail, in the order in which their folders and flags count."""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

from hamail.disaster_recovery.mailbox.missing_mail import Comparison, MissingMail
from hamail.disaster_recovery.restore.one_user.backup_source import BackupMail
from hamail.disaster_recovery.restore.one_user.far_source import FarMail, notes_on_unreachable
from hamail.disaster_recovery.restore.one_user.mailboxes_to_restore import Target
from hamail.disaster_recovery.restore.one_user.restore_sources import Sources
from hamail.disaster_recovery.restore.one_user.saved_mail import Notes, Offer, SavedMail, Source
from hamail.disaster_recovery.restore.one_user.set_aside_source import mail_in_entry
from hamail.system.errors import HamailError


class Found(NamedTuple):
    """A saved mailbox, and its comparison with the live one."""

    saved: SavedMail
    comparison: Comparison
    open_whole: Callable[[], SavedMail] | None  # See `Offer`.


class Findings(NamedTuple):
    """What the sources have of one mailbox."""

    found: tuple[Found, ...] = ()  # The first saved mailbox, and each later one that adds something.
    notes: Notes = Notes()
    far: FarMail | None = None

    @property
    def has_lost_files(self) -> bool:
        return any(found.saved.lost_files for found in self.found)

    @property
    def listing_errors(self) -> list[str]:
        return [found.saved.listing_error for found in self.found if found.saved.listing_error]

    @property
    def is_far_mail_back(self) -> bool:
        """True if the far server keeps lost mail, and the mailbox now has all of it that was offered."""
        return self.far is not None and self.far.is_settled


def find_mail(sources: Sources, target: Target, mail: MissingMail, resources: ExitStack) -> Findings:
    """Compare `mail` with all sources. What is found stays open until `resources` is closed. Raises HamailError."""
    compare = partial(_compare, target, mail)
    findings = Findings()
    if sources.far is not None:
        target.live.progress(f"Looking for mail of {target.name} in the far copy")
        try:
            findings = Findings(far=FarMail(sources, target, mail, resources))
        except HamailError as error:
            findings = Findings(notes=notes_on_unreachable(sources, target.name, error))
    far = findings.far
    if far is not None:
        findings = compare(findings, far.state_at_time())  # That state is newer than the backup.
    backups = BackupMail(sources, target, mail, resources).chosen()
    findings = compare(findings, _with_set_aside_mail(backups, sources, target, resources))
    if far is not None:  # This comes last, so that the files of the open backups need not be fetched.
        nearby = [found.saved.unpacked for found in findings.found if found.saved.unpacked]
        findings = compare(findings, far.other_mail(nearby))
    return findings


def _with_set_aside_mail(backups: Source, sources: Sources, target: Target, resources: ExitStack) -> Source:
    """Yield the backups, and each entry of set-aside mail at its place in time among them."""
    entries = deque(sources.entries)

    def entries_after(at_ms: int) -> Source:
        while entries and entries[0].time_ms > at_ms:
            yield from mail_in_entry(sources.store, entries.popleft(), target, resources)

    for item in backups:
        if isinstance(item, Offer):
            yield from entries_after(item.saved.origin.at_ms)
        yield item
    yield from entries_after(0)


def _compare(target: Target, mail: MissingMail, earlier: Findings, source: Source) -> Findings:
    """Return the earlier findings with those of one more source. A saved mailbox that adds nothing is closed."""
    found = list(earlier.found)
    notes = earlier.notes
    for item in source:
        if isinstance(item, Notes):
            notes += item
            continue
        saved = item.saved
        target.live.progress(f"Reading the saved mail of {target.name}")
        notes += Notes(folder_names=frozenset(saved_mail.folder_name for saved_mail in saved.guids))
        guids = {offered: saved.guids[offered] for offered in item.mails}
        comparison = mail.compare(saved.mailbox, target.request.selection.wanted(saved.mailbox, guids), guids=guids)
        comparison.listing_error = saved.listing_error
        if found and not (comparison.absent or saved.lost_files or saved.listing_error):
            saved.resources.close()
        else:
            found.append(Found(saved, comparison, item.open_whole))
    return Findings(tuple(found), notes, earlier.far)


def warnings_about_passed_over(sources: Sources, target: Target, mail: MissingMail) -> Iterator[str]:
    """Yield a warning for each incomplete backup that has missing mail which `mail` has not found."""
    findings = Findings()
    with ExitStack() as resources:
        trial = mail.trial()
        try:
            for item in BackupMail(sources, target, trial, resources).passed_over():
                findings = _compare(target, trial, findings, [item])  # What is found before an error counts.
        except (HamailError, OSError) as error:
            yield f"The incomplete backup {sources.passed_over[0].short_id} is newer, but cannot be searched: {error}"
    for saved, comparison, _ in findings.found:
        if comparison.missing:
            yield (
                f"The newer {saved.origin} has {len(comparison.missing):,} more of the missing mails, but is "
                f"incomplete or dated in the future. To use it, add: --backup {saved.origin.name}"
            )
