"""Plans the restore of one mailbox: which mails and settings it gets back, and into which folders."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.backup.repositories.restic_errors import RepositoryError
from hamail.disaster_recovery.mailbox.folder_names import restored_parent
from hamail.disaster_recovery.mailbox.mail_import import quota_shortage
from hamail.disaster_recovery.mailbox.missing_mail import RESTORE_LESS, LostMail, MissingMail
from hamail.disaster_recovery.restore.one_user import near_misses
from hamail.disaster_recovery.restore.one_user.folder_settings import FolderSettings, MailboxLoss, judge_loss
from hamail.disaster_recovery.restore.one_user.home_files import HomeFiles
from hamail.disaster_recovery.restore.one_user.mail_finder import Findings, find_mail, warnings_about_passed_over
from hamail.disaster_recovery.restore.one_user.mailboxes_to_restore import Target
from hamail.disaster_recovery.restore.one_user.restore_request import Extras, FolderPlan, RestoreDocument, Sighting
from hamail.disaster_recovery.restore.one_user.restore_sources import OLDER, Mode, Sources
from hamail.disaster_recovery.restore.one_user.saved_mail import SavedMail
from hamail.disaster_recovery.restore.one_user.sieve_scripts import LostScripts
from hamail.services.dovecot.mailboxes.maildir_files import lacking_files
from hamail.services.dovecot.mailboxes.users import printable
from hamail.services.mail.losses import FAR_COPY
from hamail.system.errors import SetupError
from hamail.system.text import lists

READ_MARKS_WARNING = "Other users who have their own read marks in the shared folders will see this mail as unread."
METADATA_WARNING = "The folders come back without their IMAP metadata, because Dovecot does not keep that in a file."


class NothingSaved(SetupError):
    """The chosen backups have no mail of this user, or none in the chosen folder."""

    is_about_folder = False  # True if the user has saved mail, but none in the chosen folder.


class Placement(NamedTuple):
    """Where the mail goes, and what comes back with it if that is its old place."""

    parent: str = ""  # The new folder for the mail, or "" if it returns to its own folders.
    loss: MailboxLoss = MailboxLoss.NONE
    scripts: LostScripts | None = None
    settings: FolderSettings | None = None
    home: HomeFiles | None = None


class RestorePlan(Struct, frozen=True, kw_only=True):
    """All that the restore of one mailbox will do. The methods raise HamailError.

    Only `mail` changes. It follows the live mailbox, so its missing mails can become fewer, but never more.
    """

    sources: Sources
    target: Target
    mail: MissingMail
    findings: Findings
    placement: Placement
    document: RestoreDocument  # The plan as it is shown.
    takes_everything: bool  # Only such a restore can end a loss.

    @property
    def digests(self) -> set[bytes]:
        """The digests of the contents of the missing mails."""
        return {
            comparison.saved.contents[mail].digest
            for comparison in self.mail.comparisons
            for mail in comparison.missing
        }

    def limited_to(self, digests: Collection[bytes]) -> "RestorePlan":
        """Leave out the mails that an earlier plan did not have. The result takes the place of this plan."""
        takes_everything = self.takes_everything and self.digests.issubset(digests)
        for comparison in self.mail.comparisons:
            comparison.missing = {
                mail for mail in comparison.missing if comparison.saved.contents[mail].digest in digests
            }
        return replace(self, takes_everything=takes_everything)

    def compared_again(self) -> "RestorePlan":
        """Leave out the mails that have arrived meanwhile, and check that the others still fit."""
        self.mail.compare_again()
        warnings = self.document.warnings
        new_warnings = [warning for warning in _check_room(self.target, self.mail) if warning not in warnings]
        return replace(self, document=replace(self.document, warnings=[*warnings, *new_warnings]))

    def report(self, restored: int = 0, problems: Sequence[str] = ()) -> RestoreDocument:
        """Return the document with all that cannot be restored. `problems` are those of carrying out the plan."""
        reasons = [self.sources.problem, *self.findings.notes.problems, *problems, *self.unopened_folders()]
        reasons += self.placement.home.problems if self.placement.home else []
        for found in self.findings.found:
            reasons += [f"{path} is damaged in {found.saved.origin}" for path in found.saved.lost_files]
        lost = [*self.mail.lost(), *(LostMail(user=self.target.name, reason=reason) for reason in reasons if reason)]
        more = f" ({lists.and_more(len(lost) - 1)})" if len(lost) > 1 else ""
        return replace(self.document, restored=restored, lost=lost, damage=f"{lost[0]}{more}" if lost else "")

    def unopened_folders(self) -> list[str]:
        """Return a sentence for each saved Maildir folder whose name Dovecot cannot open, and so does not list.

        Other programs may have made such folders.
        """
        if not self.target.request.selection.is_everything:
            return []
        sentences = []
        for found in self.findings.found:
            saved = found.saved
            files = lacking_files(saved.mailbox.user, saved.unpacked.find) if saved.unpacked else []
            listed = {guid.decode(errors="surrogateescape") for guid in saved.guids.values()}
            unopened = [file for file in files if not file.can_be_opened and file.unique_name not in listed]
            for folder, count in Counter(file.live_root / file.folder for file in unopened).items():
                what = f"the mails in {printable(str(folder))} ({count:,}) are not restored"
                sentences.append(f"{what}, because Dovecot cannot open that name. Copy them from {saved.origin}")
        return sentences


def plan_restore(sources: Sources, target: Target, resources: ExitStack) -> RestorePlan:
    """Find the missing mail, decide where it goes, and check that it fits. Raises HamailError.

    This changes no mailbox. What it unpacks stays until `resources` is closed.
    """
    mail = MissingMail(target.live, obey_limits=not target.is_own)
    findings = find_mail(sources, target, mail, resources)
    warnings = list(_warnings_about_sources(sources, target, mail, findings))
    if _has_nothing_saved(sources, target, findings):
        raise _nothing_saved(sources, target, mail, findings, warnings)
    placement = _choose_place(sources.store, target, mail, findings)
    mail.parent = placement.parent
    if placement.settings and placement.settings.rights:
        warnings.append(READ_MARKS_WARNING)
    if placement.settings and placement.settings.folders and placement.settings.loses_metadata:
        warnings.append(METADATA_WARNING)
    warnings += _check_room(target, mail)
    document = RestoreDocument(
        user=target.name,
        to=target.name if target.is_own else target.live.name,
        backup=sources.backups[0] if sources.backups else None,
        folders=_folder_plans(target, mail, findings),
        missing=len(mail.sizes),
        restored=0,
        into=placement.parent,
        damage="",
        extras=_extras(placement),
        is_lost_mailbox=placement.loss is MailboxLoss.LOST,
        searched=sources.origins,
        warnings=warnings,
        search_command="" if mail.sizes else sources.search_command(target.request),
    )
    plan = RestorePlan(
        sources=sources,
        target=target,
        mail=mail,
        findings=findings,
        placement=placement,
        document=document,
        takes_everything=target.request.selection.is_everything,
    )
    return replace(plan, document=plan.report())


def _warnings_about_sources(sources: Sources, target: Target, mail: MissingMail, findings: Findings) -> Iterator[str]:
    yield from sources.warnings
    yield from findings.notes.warnings
    from_far = sum(len(found.comparison.missing) for found in findings.found if found.saved.origin.name == FAR_COPY)
    if from_far:
        yield f"Of the missing mails, the far copy provides {from_far:,}."
    if not sources.backups:
        return
    with suppress(RepositoryError):
        yield from sources.manifest(sources.backups[0]).lacking.get(target.name, ())
    if sources.repository.has_met_damage:
        yield "The repository is damaged. Afterwards, run: hamailctl backup repair"
    if sources.passed_over:
        yield from warnings_about_passed_over(sources, target, mail)


def _has_nothing_saved(sources: Sources, target: Target, findings: Findings) -> bool:
    selection = target.request.selection
    if any(selection.has_folder(target.user or target.live.user, folder) for folder in findings.notes.folder_names):
        return False
    if findings.has_lost_files or findings.notes.problems:
        return False  # The plan reports the damage.
    if not selection.is_everything:
        return True
    if sources.mode is Mode.FAR_COPY and findings.far:
        return False  # The files of a hold may show that it has no mail.
    restores_whole_mailbox = findings.found and target.request.in_place
    return not (findings.is_far_mail_back or restores_whole_mailbox)


def _nothing_saved(
    sources: Sources, target: Target, mail: MissingMail, findings: Findings, warnings: Sequence[str]
) -> NothingSaved:
    saved_folders = findings.notes.folder_names
    place = "the saved mail has" if sources.mode is Mode.SEARCH or not sources.backups else "this backup has"
    reason = f"{place} no mail of {target.name}"
    if saved_folders:
        reason += f" in a folder {target.request.folder!r}{_folder_hint(target, mail, saved_folders)}"
    if findings.listing_errors:
        reason += f": {findings.listing_errors[0]}"
    command = sources.search_command(target.request)
    hint = f"To search the older backups and the set-aside mail, run: {command}" if command else OLDER
    error = NothingSaved(reason, hint, tuple(filter(None, (sources.problem, *warnings))))
    error.is_about_folder = bool(saved_folders)
    return error


def _folder_hint(target: Target, mail: MissingMail, saved_folders: Collection[str]) -> str:
    typed = target.request.folder
    if any(typed.startswith(space["prefix"]) for space in target.live.user.public if "prefix" in space):
        return " (it is a public folder, so give --public instead of a user)"
    live_folders = mail.live.folders() if target.is_own else {}
    similar = near_misses.similar_folders(typed, saved_folders)
    return near_misses.suggestion(similar or near_misses.similar_folders(typed, live_folders))


def _choose_place(store: Store, target: Target, mail: MissingMail, findings: Findings) -> Placement:
    """Decide whether the mail returns to its own folders, or goes below a new folder "Restored <date>".

    Only a mailbox that was saved as a whole shows whether the live one is lost.
    """
    # A new public folder would not have the right ACL. None means that the administrator has not chosen.
    in_place = target.is_public or target.request.in_place
    whole = [found for found in findings.found if found.saved.unpacked]
    main = max(whole, key=lambda found: len(found.comparison.missing), default=None)
    if target.is_own and in_place is not False and main and (in_place or main.comparison.missing):
        saved = main.open_whole() if main.open_whole else main.saved
        mail.live_copies()
        loss = judge_loss(saved, mail.live, mail.live_guids)
        if findings.far and loss is MailboxLoss.LOST and target.request.at_ms is None:
            saved = findings.far.before_accident(saved.origin.at_ms) or saved  # That has the newest settings.
        if in_place or loss is not MailboxLoss.NONE:
            return _in_place(store, target, mail, findings, saved, loss)
    return Placement(parent="" if in_place else restored_parent(target.live.user))


def _in_place(
    store: Store, target: Target, mail: MissingMail, findings: Findings, main: SavedMail, loss: MailboxLoss
) -> Placement:
    """Plan the folders, their settings, the Sieve scripts and the other files that come back with the mail.

    A folder without missing mail comes back only if it was empty, because it may have been given up.
    """
    selection = target.request.selection
    is_lost = loss is MailboxLoss.LOST and selection.is_everything
    settings = FolderSettings(target.live, mail.live_guids)
    folders = {name for name in main.mailbox.folders() if selection.has_folder(main.mailbox.user, name)}
    empty = set() if selection.search else folders - {saved_mail.folder_name for saved_mail in main.guids}
    settings.plan(main.mailbox, folders if is_lost else empty, is_lost=is_lost)
    for saved, comparison, _ in findings.found:
        if saved.unpacked and comparison.missing:
            settings.plan(saved.mailbox, {missing.folder_name for missing in comparison.missing}, is_lost=False)
    scripts = None
    if main.unpacked and selection.is_everything:
        scripts = LostScripts(main.unpacked, target.scripts, target.live.user, is_lost=is_lost)
    home = HomeFiles(store, main, target.live.user, target.scripts.paths) if is_lost and not target.is_public else None
    return Placement(loss=loss, scripts=scripts, settings=settings, home=home)


def _check_room(target: Target, mail: MissingMail) -> list[str]:
    """Raise SetupError unless the missing mail fits onto the disk and into the quota, and return the warnings.

    A full mailbox refuses new mail. That is accepted only if a user's own mail returns to where it was.
    """
    if not mail.sizes:
        return []
    shortage = "" if target.is_public else quota_shortage(target.live, mail.sizes)
    if shortage and (mail.parent or not target.is_own):
        raise SetupError(shortage, f"Raise the quota, {RESTORE_LESS}")
    mail.check_room()
    warning = f"The quota of {target.live.name} will be exceeded. Raise it, or new mail will be refused."
    return [warning] if shortage else []


def _extras(placement: Placement) -> Extras:
    extras = Extras()
    if settings := placement.settings:
        extras = Extras(
            folders=sorted(settings.folders),
            subscriptions=sorted(settings.subscriptions),
            acls=sorted(settings.rights),
            metadata=sorted(settings.metadata),
        )
    if home := placement.home:
        extras = replace(extras, files=[printable(str(file.live)) for file in home.files])
    if scripts := placement.scripts:
        names = [script.path.name for script in scripts.scripts]
        extras = replace(extras, sieve_scripts=names, active_script=Path(scripts.activate).name)
    return extras


def _folder_plans(target: Target, missing: MissingMail, findings: Findings) -> list[FolderPlan]:
    plans: dict[str, FolderPlan] = {}
    moved: dict[str, Counter[str]] = defaultdict(Counter)
    for found in findings.found:
        comparison = found.comparison
        # The first has all wanted mail. A later one has only what is gone, and other copies of that.
        counted = comparison.wanted if found is findings.found[0] else comparison.absent
        for mail in counted:
            plan = plans.setdefault(mail.folder_name, FolderPlan(folder=mail.folder_name))
            plan.mails += 1
            if mail in comparison.missing:
                plan.missing += 1
                plan.missing_bytes += comparison.saved.contents[mail].size
            elif mail in comparison.moved:
                moved[mail.folder_name][comparison.moved[mail]] += 1
        for folder, count in Counter(mail.folder_name for mail in comparison.missing).items():
            plans[folder].last_seen.append(Sighting(origin=found.saved.origin, mails=count))
    if target.request.folder and not target.request.search:
        for folder, now_in in _moved_earlier(missing, findings):
            plans.setdefault(folder, FolderPlan(folder=folder)).mails += 1
            moved[folder][now_in] += 1
    for lost in missing.lost():
        if lost.folder in plans:
            plans[lost.folder].unreadable += 1
    return [replace(plans[name], moved=dict(sorted(moved[name].items()))) for name in sorted(plans)]


def _moved_earlier(missing: MissingMail, findings: Findings) -> Iterator[tuple[str, str]]:
    """Yield the old and the new folder of each mail that left a chosen folder before the newest backup."""
    compared = {found.comparison.guids[mail] for found in findings.found for mail in found.comparison.wanted}
    live_folders = {guid: mail.folder_name for mail, guid in missing.live_guids.items()}
    for guid, folder in findings.notes.former_folders.items():
        if folder and guid not in compared and live_folders.get(guid, folder) != folder:
            yield folder, live_folders[guid]
