"""After a full restore, adds the newer mails and folders from the set-aside mail to the restored mailboxes.

`pairing` decides which mails the restored mailbox has already. A newer mail that is garbled or cannot be read is not
added, but noted as lost. Each finished mailbox is noted, and any other can be repeated. The mail services are running
meanwhile.

An entry is a folder on the storage into which the restore has moved the mail that it replaced. That mail is called the
former mail, and the restored mail is the live one. With --exact, newer mail is only counted, and stays there.
"""

import os
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec

from hamail.admin.mail_store.census import Census, is_mail_file
from hamail.admin.mail_store.store import Progress, Store
from hamail.admin.mail_store.user_list import all_accounts, live_secrets
from hamail.core.wording.render import format_bytes
from hamail.disaster_recovery import set_aside_reader
from hamail.disaster_recovery.backup.overwritten import notes as overwritten
from hamail.disaster_recovery.backup.public_folders import live_folders, saved_owner
from hamail.disaster_recovery.mailbox.mail_import import quota_shortage
from hamail.disaster_recovery.mailbox.missing_mail import FILE_FOR_EACH_MAIL, Comparison, LostMail, MissingMail
from hamail.disaster_recovery.mailbox.returned_mail import ReturnedMail
from hamail.disaster_recovery.restore.all_mail import making_room, restored_logs
from hamail.disaster_recovery.restore.all_mail.adding import add_what_fits
from hamail.disaster_recovery.restore.all_mail.journal import UNPACKED, WORK, Carried, Loss
from hamail.disaster_recovery.restore.all_mail.kept_files import attachment_folders, mail_roots, mailbox_places
from hamail.disaster_recovery.restore.all_mail.mending import indexed_mails
from hamail.disaster_recovery.restore.all_mail.moved_mailboxes import former_layouts, set_aside_abandoned
from hamail.disaster_recovery.restore.all_mail.newer_mail import SavedFiles, StoredFile, files_below, maildir_name
from hamail.disaster_recovery.restore.all_mail.owners import note_deleted, note_loss
from hamail.disaster_recovery.restore.all_mail.pairing import Listed, Pairing, has_changed_files, pair_by_content
from hamail.disaster_recovery.restore.all_mail.storage import StorageSwap
from hamail.disaster_recovery.restore.one_user.folder_settings import FolderSettings
from hamail.disaster_recovery.set_aside.entries import Entry
from hamail.services.dovecot.mailboxes import stand_in, user_files
from hamail.services.dovecot.mailboxes.expunges import read_deletions
from hamail.services.dovecot.mailboxes.mail_reader import Mailbox
from hamail.services.dovecot.mailboxes.maildir_files import MailFile, lacking_files, link_into_mailbox
from hamail.services.dovecot.mailboxes.mails import Mail
from hamail.services.dovecot.mailboxes.users import ATTRIBUTES, User, find_user, mail_places, printable, public_folders
from hamail.services.mail import losses as noted_losses
from hamail.system import safe_walk
from hamail.system.errors import HamailError, SetupError

NOTES = "carried-over.jsonl"  # This file has a line for each finished mailbox, which a repeated run skips.
DAMAGED = "it was already damaged before the restore"
OTHER_VERSION = "the backup has this mail with other content, so this version stays set aside"
SMALL_MAIL_BYTES = 1024  # A quota counts as used up if a mail of this size no longer fits.


class UnknownUserError(SetupError):
    """Dovecot answers, but has no such account."""


class Candidate(NamedTuple):
    """A mailbox that may have newer mail to carry over."""

    user: User  # It describes the mail as it is read from a set-aside entry.
    open_live: Callable[[], Mailbox]
    reader: str  # The user whose secrets decrypt the mail.


def present_users(store: Store, earlier: Mapping[str, User]) -> dict[str, User]:
    """Return the accounts that have a mailbox, including the suspended ones. If Dovecot is down, there are none."""
    with suppress(HamailError, OSError):
        return all_accounts(store, earlier)
    return {}


class CarryOver:
    """Carries the newer mail of all mailboxes over from the entries that a full restore has set aside."""

    def __init__(self, store: Store, swap: StorageSwap, progress: Progress) -> None:
        self._store = store
        self._swap = swap
        self._journal = swap.journal
        self._progress = progress
        self._entries = swap.entries()
        self._in_use: set[Path] = set()  # The places of all mailboxes after the restore.
        self._notes = swap.mounts[0] / WORK / UNPACKED / NOTES
        self._log_marks = restored_logs.load(swap.mounts)

    def run(self) -> Carried:
        """Carry over the mail of each mailbox, and return the totals.

        A mailbox that fails is named in the result, and does not stop the others.
        """
        users = present_users(self._store, self._earlier_users())
        candidates = self._candidates(users)
        self._in_use = {Path(path) for candidate in candidates.values() for path in candidate.user.paths}
        done = self._read_notes()
        for number, (name, candidate) in enumerate(candidates.items()):
            if name not in done:
                self._progress(f"Carrying over newer mail: mailbox {number + 1:,} of {len(candidates):,}")
                done[name] = self._carry(name, candidate)
                self._note(done[name])
        self._end_overwritten_losses()
        saved = [name for name, user in self._journal.manifest.users.items() if not user.is_suspended]
        total = Carried(ownerless=[name for name in saved if not self._is_known(name, users)])
        if not self._journal.exact:
            total.problems += self._lost_accounts(users)
            total.problems += self._mail_without_owner(candidates, total)
        for carried in done.values():
            total.added += carried.added
            total.left_aside += carried.left_aside
            total.over_quota += carried.over_quota
            total.lost += carried.lost
            total.problems += carried.problems
        return total

    def _earlier_users(self) -> dict[str, User]:
        users = dict(self._journal.manifest.users)
        for entry in self._entries:
            users |= entry.users
        return users

    def _candidates(self, live_users: Mapping[str, User]) -> dict[str, Candidate]:
        users = self._earlier_users() | dict(live_users)
        candidates = {}
        for name, user in users.items():
            candidates[name] = Candidate(user, partial(self._open_user, name, live_users.get(name)), name)
        for name, folders in (self._journal.manifest.public | public_folders(users)).items():
            open_live = partial(live_folders, self._store.configs("dovecot"), folders, self._progress)
            candidates[name] = Candidate(saved_owner(folders), open_live, folders.reader)
        return candidates

    def _open_user(self, name: str, listed: User | None) -> Mailbox:
        configs = self._store.configs("dovecot")
        if listed and listed.is_suspended:
            return Mailbox(name, listed, stand_in.config_for(configs[0], name, listed), self._progress)
        known = find_user(configs, name)
        if known is None:
            raise UnknownUserError("Dovecot does not know this user")
        return Mailbox.live(known, self._progress)

    def _read_notes(self) -> dict[str, Carried]:
        if not self._notes.exists():
            return {}
        done = {}
        for line in self._notes.read_bytes().splitlines():
            with suppress(msgspec.DecodeError):  # A power cut may have cut a line short.
                carried = msgspec.json.decode(line, type=Carried)
                done[carried.name] = carried
        return done

    def _note(self, carried: Carried) -> None:
        """Record a mailbox as finished, unless it had problems."""
        if carried.problems:
            return
        if carried.added:
            self._swap.flush()  # Dovecot may be set not to sync.
        self._notes.parent.mkdir(0o700, exist_ok=True)
        with self._notes.open("ab") as notes:
            notes.write(b"\n" + msgspec.json.encode(carried))

    def _carry(self, name: str, candidate: Candidate) -> Carried:
        carried = Carried(name=name)
        losses = [loss for loss in self._journal.losses or () if loss.mail.user == name]
        for entry in self._entries:
            try:
                for layout in self._layouts(entry, name, candidate.user):
                    if self._may_have_more(entry, layout, candidate.user, is_damaged=bool(losses)):
                        losses = self._carry_from(entry, candidate._replace(user=layout), carried, losses)
                        self._link_unopened_mail(entry, layout, carried)
            except (HamailError, OSError) as error:
                if self._journal.exact and not losses:
                    carried.left_aside += self._count_newer(entry, mail_places(candidate.user))
                else:
                    carried.problems += self._note_failure(entry, name, candidate, error)
            else:
                noted_losses.end(self._swap.mounts[0], entry.name, name)
        carried.lost += [loss.mail for loss in losses]
        if self._has_stayed(name, candidate.user):
            self._check_newer_mailbox(candidate, carried)
        self._record_returned_mail(name, candidate)
        return carried

    def _record_returned_mail(self, name: str, candidate: Candidate) -> None:
        """Update the notes of lost mail without a known copy, because the backup may have brought some back."""
        with suppress(HamailError, OSError):  # The alert then stays, and the command that it advises tries again.
            returned = ReturnedMail(self._swap.mounts[0], name, candidate.user.paths)
            if returned.is_awaited and returned.find_in(candidate.open_live()):
                returned.record()

    def _note_failure(self, entry: Entry, name: str, candidate: Candidate, error: Exception) -> list[str]:
        mails = self._count_newer(entry, mail_places(candidate.user))
        if isinstance(error, UnknownUserError) and not mails:
            return []
        cause = f"the restore could not carry it over ({error}), which has to be fixed first"
        return [note_loss(self._swap.mounts[0], name, entry.name, mails, cause, is_public=name != candidate.reader)]

    def give_up(self) -> None:
        """Note a loss for each mailbox that has newer mail which is not carried over yet. Dovecot need not run."""
        candidates = self._candidates({})
        done = self._read_notes()
        cause = "a full restore was given up"
        for entry in self._entries:
            for name, candidate in candidates.items():
                if name in done:
                    continue
                mails = self._count_newer(entry, mail_places(candidate.user))
                if mails:
                    note_loss(self._swap.mounts[0], name, entry.name, mails, cause, is_public=name != candidate.reader)
            for place in self._places_without_owner(entry, candidates):
                self._note_mail_without_owner(entry, place)

    def _layouts(self, entry: Entry, name: str, user: User) -> list[User]:
        layouts = former_layouts(self._swap, entry, name, user, self._in_use)
        for layout in layouts[1:]:
            set_aside_abandoned(self._swap, entry, layout, self._in_use)
        return layouts

    def _lacking_files(self, entry: Entry, user: User) -> list[MailFile]:
        return lacking_files(user, lambda path: self._swap.in_entry(entry, Path(path)))

    def _link_unopened_mail(self, entry: Entry, user: User, carried: Carried) -> None:
        """Link the newer mails of Maildir folders with invalid names into the mailbox, or with --exact count them.

        Other programs may have made such folders, and Dovecot does not list them.
        """
        for file in self._lacking_files(entry, user):
            if file.can_be_opened:
                continue
            if self._journal.exact:
                carried.left_aside += 1
            else:
                link_into_mailbox(file)
                carried.added += 1

    def _former_files(self, entry: Entry, places: Collection[Path]) -> Iterator[StoredFile]:
        for place in places:
            if former := self._swap.in_entry(entry, place):
                yield from files_below(str(former), str(place))

    def _count_newer(self, entry: Entry, places: Collection[Path]) -> int:
        """Estimate how many mails the entry has in these places that the restored store lacks.

        The result is 0 only if the restored store has each file of mail. Otherwise the entry would expire unseen.
        """
        live = [file for place in places for file in files_below(str(place), str(place))]
        saved = SavedFiles({file.path: file.status.st_size for file in live}, self._journal.backup.at_ms)
        if mails := saved.count_newer(self._former_files(entry, places)):
            return mails
        restored = set(map(_identity, live))
        former = self._former_files(entry, places)
        return sum(_identity(file) not in restored for file in former if safe_walk.DBOX_MAIL.fullmatch(file.name))

    def _may_have_more(self, entry: Entry, user: User, restored: User, *, is_damaged: bool) -> bool:
        """True if the entry may have mail or folders that the restored mailbox lacks.

        It checks only the files, which spares most mailboxes the comparison by Dovecot.
        """
        formers = [self._swap.in_entry(entry, place) for place in mail_places(user)]
        if not any(former and former.exists() for former in formers):
            return False
        had_other_paths = user is not restored
        if is_damaged or had_other_paths or self._journal.backup.intact_in:
            return True
        if any(space["mail_driver"] not in FILE_FOR_EACH_MAIL for space in user.namespaces):
            return True  # The names of the files do not show which mails they hold.
        if not self._journal.exact and any(self._has_newer_folder(entry, place) for place in mail_places(user)):
            return True
        places = [Path(path) for path in user.paths]
        live = {_identity(file) for place in places for file in files_below(str(place), str(place))}
        return any(_identity(file) not in live for file in self._former_files(entry, places) if _is_mail(file))

    def _has_newer_folder(self, entry: Entry, place: Path) -> bool:
        former = self._swap.in_entry(entry, place)
        for where, folders, _ in os.walk(former) if former else ():
            if not (place / os.path.relpath(where, former)).exists():
                return True
            is_maildir = "cur" in folders
            skipped = (*user_files.SEARCH_INDEXES, *(user_files.MAILDIR_PARTS if is_maildir else ()))
            folders[:] = [name for name in folders if name not in skipped]
        return False

    def _carry_from(self, entry: Entry, candidate: Candidate, carried: Carried, losses: list[Loss]) -> list[Loss]:
        """Carry over one mailbox from one entry, and return the backup's losses that the entry does not make up for."""
        live = candidate.open_live()
        secrets = live_secrets(self._store, candidate.reader)
        may_borrow = self._journal.thinned  # The backup may have taken the reserve, but Maildir's mail needs no room.
        with (
            set_aside_reader.unpack(
                self._store, entry, [candidate.user], self._progress, may_borrow=may_borrow
            ) as unpacked,
            unpacked.mailbox(carried.name, candidate.user, secrets) as former,
        ):
            indexed = indexed_mails(former)
            set_aside_reader.reveal_hidden_mail(unpacked, former)
            listed = dict.fromkeys(indexed, b"") | former.all_guids()
            if former.error and not self._journal.exact:
                reason = f"the mailbox was damaged before the restore, so newer mail may be missing: {former.error}"
                carried.lost.append(LostMail(user=carried.name, reason=reason))
            unopened = sum(not file.can_be_opened for file in lacking_files(candidate.user, unpacked.find))
            if not listed and not former.error and Census(unpacked.find).count_user(candidate.user).mails > unopened:
                raise SetupError("Dovecot does not list the mail that was set aside")
            live_guids = live.guids()
            if live.error:
                raise SetupError(f"Dovecot cannot list the restored mailbox: {live.error}")
            pairing = self._pair(entry, candidate.user, (former, listed), (live, live_guids), carried)
            wanted = self._wanted(live, listed, pairing.lacking, losses)
            if self._journal.exact:
                carried.left_aside += len(pairing.lacking - wanted)
            unreadable = {mail for mail in wanted if not listed[mail]}
            for mail in sorted(unreadable):
                carried.lost.append(LostMail(user=carried.name, folder=mail.folder_name, uid=mail.uid, reason=DAMAGED))
            wanted -= unreadable
            if not self._journal.exact:
                carried.problems += _add_newer_folders(former, live, live_guids, wanted)
            if wanted:
                missing = MissingMail(live, ignored=pairing.paired)
                comparison = missing.compare(former, wanted=wanted)
                has_folder_keys = secrets and ATTRIBUTES in candidate.user.settings
                files = [] if has_folder_keys else self._lacking_files(entry, candidate.user)
                carried.added += add_what_fits(missing, comparison, files)
                carried.lost += missing.lost()
                self._note_unreadable(carried.name, candidate, comparison)
                _require_all_added(comparison)
        if carried.name == candidate.reader and quota_shortage(live, [SMALL_MAIL_BYTES]):
            carried.over_quota = [carried.name]
        return _still_lost(losses, listed, set(live.guids().values())) if losses else []

    def _pair(self, entry: Entry, user: User, former: Listed, live: Listed, carried: Carried) -> Pairing:
        """Match the former mails with the live ones, and name those whose true version is not known."""
        backup = self._journal.backup
        places = [Path(path) for path in user.paths]
        restored = (file for place in places for file in files_below(str(place), str(place)))
        is_changed = bool(backup.intact_in) or has_changed_files(self._former_files(entry, places), restored)
        pairing = pair_by_content(former, live, reads_all=is_changed, trusts_live=not backup.intact_in)
        is_explained = any(loss.user == carried.name for loss in self._overwritten_since_backup())
        if not is_explained and not self._journal.exact:
            for mail in sorted(pairing.other_versions):
                lost = LostMail(user=carried.name, folder=mail.folder_name, uid=mail.uid, reason=OTHER_VERSION)
                carried.lost.append(lost)
        return pairing

    def _overwritten_since_backup(self) -> list[noted_losses.Loss]:
        """Return the losses of overwritten mail that the restored backup has intact."""
        noted = overwritten.open_losses(self._swap.mounts[0])
        return [loss for loss in noted if self._journal.backup.has_id(loss.kept_in)]

    def _end_overwritten_losses(self) -> None:
        """End the losses whose mail has come back with the backup, unless damage has cost it any file."""
        if not self._journal.damaged:
            for loss in self._overwritten_since_backup():
                noted_losses.end(self._swap.mounts[0], loss.kept_in, loss.key)

    def _has_stayed(self, name: str, user: User) -> bool:
        """True for a mailbox that the backup lacks, and that has therefore been brought back as a whole."""
        if name in self._journal.manifest.users or name in self._journal.manifest.public:
            return False
        places = mail_places(user)
        is_set_aside = any(former.exists() for place in places for former in self._swap.former_paths(place))
        return any(self._store.holds(place) and place.exists() for place in places) and not is_set_aside

    def _check_newer_mailbox(self, candidate: Candidate, carried: Carried) -> None:
        """Name the garbled mails in a mailbox that has stayed as it was."""
        with suppress(HamailError, OSError):  # `_lost_accounts` names an account that cannot be opened.
            live = candidate.open_live()
            guids = live.all_guids()
            live.read()
            garbled = sorted(mail for mail in guids if mail in live.contents and live.contents[mail].is_garbled)
            for mail in garbled:
                carried.lost.append(LostMail(user=carried.name, folder=mail.folder_name, uid=mail.uid, reason=DAMAGED))
            self._note_lost(carried.name, candidate, [guids[mail] for mail in garbled], DAMAGED)

    def _note_unreadable(self, name: str, candidate: Candidate, comparison: Comparison) -> None:
        """Note the newer mails that cannot be read as lost, unless they may only be locked with a password."""
        guids = [comparison.guids[mail] for mail in comparison.unreadable]
        if self._journal.deleted_files:  # Only now is it known whose attachments --overwrite has deleted.
            self._note_lost(name, candidate, guids, making_room.CAUSE)
        elif comparison.saved.contents or not candidate.user.keys:
            self._note_lost(name, candidate, guids, DAMAGED)

    def _note_lost(self, name: str, candidate: Candidate, guids: Collection[bytes], cause: str) -> None:
        if guids:
            texts = [guid.decode(errors="replace") for guid in guids]
            note_deleted(self._swap.mounts[0], name, texts, cause, is_public=name != candidate.reader)

    def _wanted(self, live: Mailbox, listed: Mapping[Mail, bytes], lacking: set[Mail], losses: list[Loss]) -> set[Mail]:
        """Return those of the `lacking` mails that are to be added to the restored mailbox.

        An exact restore adds only what a damaged backup has lost. Any other adds all that no client has just deleted.
        """
        if self._journal.exact:
            if not all(loss.guid or loss.mail.uid for loss in losses):
                return lacking  # Any of these may be one that the backup has lost.
            guids = {_guid_of(loss, listed) for loss in losses}
            return {mail for mail in lacking if listed[mail] in guids}
        if losses or not lacking or self._log_marks is None:
            return lacking
        deletions = read_deletions(live, self._log_marks)  # Clients have been at work since the services started.
        texts = {mail: listed[mail].decode(errors="replace") for mail in lacking}
        return {mail for mail, guid in texts.items() if not deletions.is_expunged(mail.folder_guid, mail.uid, guid)}

    def _is_known(self, name: str, live_users: Mapping[str, User]) -> bool:
        if name in live_users:
            return not live_users[name].is_suspended
        try:
            return find_user(self._store.configs("dovecot"), name) is not None
        except HamailError:
            return False

    def _lost_accounts(self, live_users: Mapping[str, User]) -> Iterator[str]:
        journal = self._journal
        # A stack that was down has not named its newer accounts, but their mailboxes are still there.
        newer = live_users.keys() - journal.manifest.users.keys() if journal.manifest.stack else ()
        for name in dict.fromkeys([*journal.accounts, *sorted(newer)]):
            if not self._is_known(name, live_users):
                yield f"Dovecot no longer knows {name}. The mail is kept, so create or enable that address again."

    def _link_into_same_maildir(self, entry: Entry, place: Path) -> int:
        """Link the set-aside mails of an ownerless Maildir into its restored copy, and return their number.

        A user's folder may be a link to this place. A mail that is in any mailbox is skipped, because it may have been
        moved here.
        """
        space = {"mail_driver": "maildir", "mail_path": str(place)}
        files = self._lacking_files(entry, User(uid=0, gid=0, home="", paths=[], namespaces=[space]))
        if not files or not (place / "cur").is_dir():
            return 0
        known = {maildir_name(file.path) for used in self._in_use for file in files_below(str(used), str(used))}
        added = 0
        for file in files:
            if file.unique_name not in known:
                with suppress(OSError):  # The caller names what is left.
                    link_into_mailbox(file)
                    added += 1
        return added

    def _mail_without_owner(self, candidates: Mapping[str, Candidate], total: Carried) -> Iterator[str]:
        """Name the newer mail that belongs to no mailbox which Dovecot lists."""
        for entry in self._entries:
            for place in self._places_without_owner(entry, candidates):
                total.added += self._link_into_same_maildir(entry, place)
                if sentence := self._note_mail_without_owner(entry, place):
                    yield sentence

    def _places_without_owner(self, entry: Entry, candidates: Mapping[str, Candidate]) -> Iterator[Path]:
        manifest = self._journal.manifest
        known = mailbox_places(manifest) | attachment_folders(manifest)
        for name, candidate in candidates.items():
            for layout in former_layouts(self._swap, entry, name, candidate.user, self._in_use):
                known.update(map(Path, layout.paths))
        skipped = list(filter(None, (self._swap.in_entry(entry, path) for path in known)))
        for mount in self._swap.mounts:
            for root in mail_roots(entry.tree(mount), skipped):
                yield mount / root.relative_to(entry.tree(mount))

    def _note_mail_without_owner(self, entry: Entry, place: Path) -> str:
        mails = self._count_newer(entry, [place])
        if not mails:
            return ""
        cause = "Dovecot knows no account with that mailbox, so it has to be enabled or created first"
        loss = noted_losses.Loss(place=printable(str(place)), kept_in=entry.name, mails=mails, cause=cause)
        noted_losses.note(self._swap.mounts[0], loss)
        return loss.describe()


def _add_newer_folders(former: Mailbox, live: Mailbox, live_mails: Collection[Mail], wanted: set[Mail]) -> list[str]:
    """Create the folders that the backup lacks, with their ACLs and metadata, and return what has failed.

    A folder that was only renamed has its old name again, so it gets the new one too only if it has newer mail.
    """
    restored = live.folders()
    restored_ids = {folder.guid for folder in restored.values()}
    with_mail = {mail.folder_name for mail in wanted}
    newer = [
        name
        for name, folder in former.folders().items()
        if name not in restored and (folder.guid not in restored_ids or name in with_mail)
    ]
    if not newer:
        return []
    folder_settings = FolderSettings(live, live_mails)
    folder_settings.plan(former, newer, is_lost=True)
    return [f"The newer folders of {live.name} are not complete: {problem}" for problem in folder_settings.restore()]


def _require_all_added(comparison: Comparison) -> None:
    """Raise SetupError if a missing mail has found no room, or if its import has failed.

    A mail that is absent although its import has succeeded was deleted by a client at once.
    """
    untried = comparison.missing - comparison.errors.keys()
    if untried:
        size = format_bytes(sum(comparison.saved.contents[mail].size for mail in untried))
        raise SetupError(f"the disk has no room for {len(untried):,} of the mails, with {size}. Enlarge it")
    errors = [comparison.errors[mail] for mail in comparison.missing if comparison.errors[mail]]
    if errors:
        raise SetupError(f"{len(errors):,} of the mails have not arrived: {errors[0]}")


def _is_mail(file: StoredFile) -> bool:
    return is_mail_file(Path(file.path))


def _identity(file: StoredFile) -> tuple[str, int, int]:
    """Return the path, size and time of change, because an emptied sdbox uses the names of its files again."""
    return file.path, file.status.st_size, int(file.status.st_mtime)


def _guid_of(loss: Loss, listed: Mapping[Mail, bytes]) -> bytes | None:
    if loss.guid:
        return loss.guid.encode()
    place = (loss.mail.folder, loss.mail.uid)
    return next((guid for mail, guid in listed.items() if (mail.folder_name, mail.uid) == place), None)


def _still_lost(losses: list[Loss], listed: Mapping[Mail, bytes], live_guids: set[bytes]) -> list[Loss]:
    return [loss for loss in losses if _guid_of(loss, listed) not in live_guids - {b""}]
