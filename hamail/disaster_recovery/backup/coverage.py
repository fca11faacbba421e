"""Counts the mail in a snapshot, and compares it with what Dovecot serves. What it lacks is noted in the manifest.

There are two comparisons. Each path that Dovecot would open must lead into the backup. And Dovecot must not count more
mails than the snapshot holds, which also finds mail in places that hamail does not know of.
"""

import itertools
import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from hamail.admin.mail_store.census import MBOX_START, Census, Count, is_mail_file
from hamail.admin.mail_store.store import Progress, Store
from hamail.disaster_recovery.backup.mailboxes import is_in_backup, last_manifest, note_place
from hamail.disaster_recovery.backup.manifest import Manifest
from hamail.services.dovecot.mailboxes import served
from hamail.services.dovecot.mailboxes.served import Folders
from hamail.services.dovecot.mailboxes.users import ATTACHMENTS, Dovecot, User
from hamail.services.mail.drops import NOBODY, Tally
from hamail.system import safe_walk
from hamail.system.errors import HamailError
from hamail.system.host import is_below
from hamail.system.open_files import open_descriptor
from hamail.system.real_paths import real_path

FOLDERS_BEHIND_A_LINK_MAX = 200  # A user's link may lead anywhere, so only its beginning is searched for mail.


class Coverage:
    """Compares a snapshot with the mail that Dovecot serves.

    Create it before the snapshot is brought up to date, and call `compare` afterwards.
    """

    def __init__(self, store: Store, manifest: Manifest, progress: Progress) -> None:
        self._store = store
        self._manifest = manifest
        self._progress = progress
        self._census = Census(self._locate, last_manifest(store).mbox_mails)
        progress("Asking Dovecot how much mail it serves")
        # Dovecot would have to parse and rewrite an mbox to count its mails. It serves none to a suspended account.
        users = {name: user for name, user in manifest.users.items() if not (_has_mbox(user) or user.is_suspended)}
        self._served_before = self._ask_dovecot(users)

    def compare(self) -> None:
        manifest = self._manifest
        self._progress("Counting the mail in the snapshot")
        mailboxes = manifest.mailboxes()
        try:
            counts = self._census.count_store(mailboxes, map(str, manifest.storage))
        except OSError as error:
            manifest.problems.append(f"the mail in the snapshot cannot be counted: {error}")
            return
        # Several names of one mailbox share the same Count object, which must be added only once.
        distinct = {id(count): count for count in counts.values()}.values()
        manifest.amounts = {name: count.amount for name, count in counts.items()}
        manifest.mbox_mails = self._census.mbox_mails
        manifest.total = Tally(
            users=len(manifest.users),
            mails=sum(count.mails for count in distinct),
            size_bytes=sum(count.size_bytes for count in distinct),
        )
        for name, user in mailboxes.items():
            self._note_outward_links(name, user, counts[name].links)
        # NOBODY is the name under which the mail and the links that belong to no user are counted.
        self._note_outward_attachments(counts[NOBODY].links)
        self._note_omitted_mail(mailboxes)
        self._compare_counts(counts)

    def _locate(self, path: str) -> Path | None:
        return self._manifest.in_backup(path) if is_in_backup(self._manifest, path) else None

    def _ask_dovecot(self, users: Mapping[str, User]) -> dict[str, Folders]:
        """Return the folders that Dovecot serves to each of these users.

        Errors are ignored: a Dovecot that does not answer serves no mail either, and the group's monitor reports that.
        """
        folders: dict[str, Folders] = {}
        files = self._store.configs("dovecot")
        for file in files:
            with suppress(HamailError, OSError):
                dovecot = Dovecot(file)
                own = users if len(files) == 1 else dovecot.own_users(users)
                folders |= served.served_folders(dovecot, own)
        return folders

    def _note_outward_links(self, name: str, user: User, links: list[str]) -> None:
        """Note each of a user's links that leads to mail outside the backup."""
        for link in links:
            target = real_path(link)
            with suppress(OSError):
                if not is_in_backup(self._manifest, target) and leads_to_mail(link, _has_mbox(user)):
                    note_place(self._store, self._manifest, name, target)

    def _note_outward_attachments(self, links: list[str]) -> None:
        """Note each link in a folder of attachments that leads out of the backup."""
        folders = {user.settings[ATTACHMENTS] for user in self._manifest.users.values() if ATTACHMENTS in user.settings}
        for link in links:
            target = real_path(link)
            is_attachment = any(is_below(link, folder) for folder in folders)
            if is_attachment and not is_in_backup(self._manifest, target) and os.path.lexists(target):
                note_place(self._store, self._manifest, NOBODY, target)

    def _note_omitted_mail(self, mailboxes: Mapping[str, User]) -> None:
        """Note the mail in the paths that the snapshot had to leave out."""
        for path in self._manifest.omitted:
            for name, user in mailboxes.items():
                for place in _overlaps(path, user):
                    with suppress(OSError):
                        is_attachment = is_below(place, user.settings.get(ATTACHMENTS, "/nonexistent"))
                        if is_attachment or leads_to_mail(place, _has_mbox(user)):
                            reason = "is nested too deeply, or is on another file system than the storage"
                            self._manifest.note_lacking(name, f"The mail in {path} is not backed up: it {reason}.")

    def _compare_counts(self, counts: Mapping[str, Count]) -> None:
        """Note each user to whom Dovecot serves more mails than the snapshot holds.

        Mail comes and goes meanwhile. So Dovecot is asked again, and only the mails that have stayed count.
        """
        held = {}  # The number of mails in the backup, for each user who seems to have more.
        for name, folders in self._served_before.items():
            mails = sum(folder.mails for folder in folders.values())
            if name not in self._manifest.lacking and mails > counts[name].mails:
                held[name] = self._held_mails(self._manifest.users[name], counts[name])
        if not held:
            return
        for name, folders in self._ask_dovecot({name: self._manifest.users[name] for name in held}).items():
            lasting = served.lasting_mails(self._served_before[name], folders)
            if lasting > held[name]:
                self._manifest.note_lacking(
                    name,
                    f"Dovecot serves {lasting:,} mails to {name}, and the backup holds only {held[name]:,} of them. "
                    "Look for links and namespaces that lead away from the storage.",
                )

    def _held_mails(self, user: User, count: Count) -> int:
        """Return how many of a user's mails the backup holds, including those behind links.

        A linked folder is in the backup under its real path. A dbox file that the store has lost is not served.
        """
        mails = max(count.mails, count.indexed)
        for link in count.links:
            with suppress(OSError):
                mails += _mails_behind(self._census, link, user)
        return mails


def _mails_behind(census: Census, link: str, user: User) -> int:
    """Return how many mails the backup holds at the target of a link."""
    target = real_path(link)
    place = census.locate(target)
    if place is None or is_below(link, target):
        return 0
    if place.is_file():
        return int(is_mail_file(Path(link)))
    if Path(link).name in safe_walk.MAILDIR_FOLDERS:
        return sum(1 for _ in place.iterdir())
    count = census.count_paths([target], user.namespaces[0]["mail_driver"])
    return max(count.mails, count.indexed)


def _has_mbox(user: User) -> bool:
    return any(space["mail_driver"] == "mbox" for space in user.namespaces)


def _overlaps(path: str, user: User) -> Iterator[str]:
    """Yield the parts of a user's paths that lie at or below `path`."""
    for own in filter(None, (*user.paths, user.settings.get(ATTACHMENTS))):
        if is_below(own, path):
            yield own
        elif is_below(path, own):
            yield path


def leads_to_mail(path: str, may_be_mbox: bool) -> bool:
    """True if the path is a mail file, or if the first folders below it contain one."""
    files = [Path(path)] if Path(path).is_file() else []
    for parent, _, names in itertools.islice(os.walk(path), FOLDERS_BEHIND_A_LINK_MAX):
        files += [Path(parent, name) for name in names[:FOLDERS_BEHIND_A_LINK_MAX]]
    return any(is_mail_file(file) or (may_be_mbox and _is_mbox(file)) for file in files)


def _is_mbox(file: Path) -> bool:
    if not file.is_file():
        return False
    with open_descriptor(file, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY) as descriptor:
        return os.pread(descriptor, len(MBOX_START), 0) == MBOX_START
