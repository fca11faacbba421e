"""Opens set-aside mail like an unpacked backup. The functions raise HamailError or OSError.

Set-aside mail is mail that a command has removed from the mailboxes, and that is kept on the storage for a while, in
one entry for each command. Dovecot changes a mailbox as it reads it, so it gets a copy of the entry. The files that it
never writes to are hard links.
"""

import os
import shutil
import stat
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from hamail.admin.mail_store import room
from hamail.admin.mail_store.store import Progress, Store
from hamail.admin.mail_store.user_list import live_secrets
from hamail.disaster_recovery.backup.manifest import Manifest
from hamail.disaster_recovery.backup.unpacked import Unpacked
from hamail.disaster_recovery.set_aside import encryption
from hamail.disaster_recovery.set_aside.entries import Entry
from hamail.disaster_recovery.set_aside.work_folder import work_folder
from hamail.services.dovecot.mailboxes.mail_files import INDEX_CACHE, is_mbox
from hamail.services.dovecot.mailboxes.mail_reader import Mailbox
from hamail.services.dovecot.mailboxes.users import ATTACHMENTS, ATTRIBUTES, User, mail_places
from hamail.system import safe_walk
from hamail.system.errors import SetupError
from hamail.system.open_files import open_descriptor

LARGE_BYTES = 1 << 20  # From this size on, a file that Dovecot does not rewrite is linked instead of copied.


def _in_entry(store: Store, entry: Entry, path: Path) -> Path | None:
    """Return where the entry has a real path, or None. A link on the way could lead anywhere."""
    mount = max((mount for mount in store.mounts if path.is_relative_to(mount)), default=None)
    if mount is None:
        return None
    tree = entry.tree(mount).resolve()
    kept = tree / path.relative_to(mount)
    return kept if kept.exists() and kept.resolve() == kept else None


def has_mail_of(store: Store, entry: Entry, name: str, user: User | None = None) -> bool:
    """True if the entry has a mailbox of this user. `user` is the live one, for a tree that does not know the name."""
    user = entry.users.get(name, user if entry.is_tree else None)
    return user is not None and any(_in_entry(store, entry, place) for place in mail_places(user))


class _CopyOfEntry(Unpacked):
    """A working copy of set-aside mail. Keys and attachments that were not set aside are read where they are."""

    shared: frozenset[str] = frozenset()  # The real paths of the users' keys and attachments.

    def find(self, real_path: str) -> Path | None:
        copied_path = super().find(real_path)
        if copied_path is None and real_path in self.shared and Path(real_path).exists():
            return Path(real_path)
        return copied_path


@contextmanager
def unpack(
    store: Store, entry: Entry, users: Iterable[User], progress: Progress, *, may_borrow: bool = False
) -> Iterator[Unpacked]:
    """Provide a copy of these users' mail during the block. With `may_borrow`, it may use some of the reserve."""
    mail_paths: set[str] = set()
    keys: set[str] = set()
    attachments: set[str] = set()
    for user in users:
        mail_paths.update(user.paths)
        keys.update(user.keys)
        if ATTRIBUTES in user.settings:
            mail_paths.add(user.settings[ATTRIBUTES])
        if ATTACHMENTS in user.settings:
            attachments.add(user.settings[ATTACHMENTS])
    manifest = Manifest.of(store)
    mounts_with_mail = [mount for mount in store.mounts if any(Path(path).is_relative_to(mount) for path in mail_paths)]
    with work_folder(mounts_with_mail[-1] if mounts_with_mail else store.mounts[0]) as root:
        progress(f"Opening the mail that was set aside as {entry.name}")
        loan = room.Allowance(root, borrow=True) if may_borrow else None
        for path in sorted(mail_paths | keys | attachments):
            kept = _in_entry(store, entry, Path(path))
            if kept is not None:
                target = root / manifest.in_backup(path).relative_to("/")
                _make_parents(target, root)
                _copy(kept, target, loan, links_all=path in attachments)
        copy = _CopyOfEntry(manifest, root, progress)
        copy.shared = frozenset(keys | attachments)
        yield copy


@contextmanager
def open_mailbox(
    store: Store, entry: Entry, name: str, progress: Progress, user: User | None = None
) -> Iterator[Mailbox]:
    """Open a user's mail during the block. `user` is the live one, for a tree that does not know the name."""
    user = entry.users.get(name, user)
    if user is None:
        raise SetupError(f"no mail of {name} was set aside as {entry.name}")
    secrets = live_secrets(store, name)
    if any(Path(key).name == encryption.OWN_KEY for key in user.keys):
        secrets = encryption.secrets_for_own_key(secrets)
    with unpack(store, entry, [user], progress) as unpacked, unpacked.mailbox(name, user, secrets) as mailbox:
        yield mailbox


def reveal_hidden_mail(unpacked: Unpacked, mailbox: Mailbox) -> None:
    """Rebuild the indexes if they may not list all mails. Raises SetupError if that fails.

    An sdbox is always rebuilt: the lost files of one folder can make up for another's hidden ones, so no count helps.
    """
    if not mailbox.user.has_sdbox and not unpacked.has_hidden_mail(mailbox.user):
        return
    error = mailbox.rebuild()
    if error:
        raise SetupError(f"Dovecot cannot rebuild the indexes of {mailbox.name}: {error}")


def _make_parents(target: Path, root: Path) -> None:
    for parent in reversed(target.relative_to(root).parents):
        safe_walk.make_folder(root / parent, mode=0o711)


def _copy(source: Path, target: Path, loan: room.Allowance | None, *, links_all: bool) -> None:
    """Copy a tree, with hard links for the files that Dovecot does not change.

    No user can reach either path meanwhile. What is in the copy already stays as it is.
    """
    if os.path.lexists(target):
        return
    pending = [(source, target)]
    while pending:
        old, new = pending.pop()
        status = old.lstat()
        if stat.S_ISLNK(status.st_mode):
            new.symlink_to(old.readlink())
        elif stat.S_ISDIR(status.st_mode):
            new.mkdir(0o700)
            _copy_attributes(old, new)
            pending += [(path, new / path.name) for path in old.iterdir() if path.name != INDEX_CACHE]
        elif stat.S_ISREG(status.st_mode):
            may_link = links_all or _is_message_file(old) or _is_large_and_never_rewritten(old, status)
            _copy_file(old, new, loan, may_link=may_link)


def _is_message_file(file: Path) -> bool:
    is_in_maildir = file.parent.name in safe_walk.MAILDIR_FOLDERS and safe_walk.MAILDIR_MAIL.fullmatch(file.name)
    return bool(is_in_maildir or safe_walk.DBOX_MAIL.fullmatch(file.name))


def _is_large_and_never_rewritten(file: Path, status: os.stat_result) -> bool:
    """True for a large file that Dovecot does not rewrite, so that it may be linked.

    Of large files, Dovecot rewrites only its indexes and mbox. Others, such as a search index, may not fit twice.
    """
    if status.st_size < LARGE_BYTES or file.name.startswith("dovecot"):
        return False
    with open_descriptor(file, safe_walk.FILE) as handle:
        return not is_mbox(handle)


def _copy_file(old: Path, new: Path, loan: room.Allowance | None, *, may_link: bool) -> None:
    if may_link:
        with suppress(OSError):  # The file may be on another file system.
            new.hardlink_to(old)
            return
    size = old.stat().st_size
    if loan is None or not loan.covers(size):
        room.require(new.parent, size, "to open the mail that was set aside")
    shutil.copyfile(old, new)
    _copy_attributes(old, new)


def _copy_attributes(old: Path, new: Path) -> None:
    with open_descriptor(old, safe_walk.FILE) as source, open_descriptor(new, safe_walk.FILE) as target:
        safe_walk.copy_attributes(source, target)
