"""Repairs the mailboxes that were restored from a damaged backup, and finds out which mails they lack.

It runs on the restored storage while the mail services are stopped. `carry_over` then looks for those mails in the
former store, which the restore has set aside.
"""

import hashlib
import os
import re
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from msgspec.structs import replace

from hamail.admin.mail_store.census import is_mail_file, stored_paths
from hamail.admin.mail_store.store import Progress
from hamail.disaster_recovery.backup.manifest import Manifest
from hamail.disaster_recovery.mailbox.missing_mail import LostMail
from hamail.disaster_recovery.mailbox.scratch import config_file, scratch_folder
from hamail.disaster_recovery.restore.all_mail.journal import UNPACKED, WORK, Loss
from hamail.disaster_recovery.restore.all_mail.kept_files import link_file
from hamail.disaster_recovery.restore.all_mail.newer_mail import maildir_name
from hamail.disaster_recovery.restore.all_mail.storage import StorageSwap
from hamail.services.companions import bind_mounts
from hamail.services.dovecot import uid_raise
from hamail.services.dovecot.mailbox_paths import PLACES
from hamail.services.dovecot.mailboxes import utf_7
from hamail.services.dovecot.mailboxes.mail_files import ATTACHMENT
from hamail.services.dovecot.mailboxes.mail_reader import Mailbox
from hamail.services.dovecot.mailboxes.mails import Mail
from hamail.services.dovecot.mailboxes.reader_config import ReaderConfig
from hamail.services.dovecot.mailboxes.users import PUBLIC, User, has_dotted_folders
from hamail.system import safe_walk
from hamail.system.errors import HamailError, SetupError
from hamail.system.stored_records import EssentialRecord
from hamail.system.text.shell import shell_words

# Matches an index or its log, such as "dovecot.map.index.log", whose stem is "dovecot.map.index".
INDEX_FILE = re.compile(r"(?P<stem>dovecot(\.map|\.list)?\.index)(\.log)?")
# Matches files such as "dovecot.index.cache" and "dovecot-uidlist". Dovecot makes them again, and those of the former
# store would not fit the restored mail.
BOOKKEEPING = re.compile(r"dovecot(\..*index.*|\.mailbox\.log.*|-uid.*|-keywords)|maildirsize|maildirfolder")
# Matches one mail in the output of `doveadm fetch`: "mailbox-guid=<32 hex digits> uid=17".
_INDEXED = re.compile(r"mailbox-guid=([0-9a-f]{32})\suid=(\d+)")

_LISTING = EssentialRecord(list[Mail], "Remove it, and run the restore again")


def mend(swap: StorageSwap, progress: Progress) -> None:
    """Repair the damaged mailboxes, and note their losses in the journal.

    A mailbox that cannot be repaired is noted there too.
    """
    mailboxes = swap.journal.manifest.mailboxes()
    split_dboxes = [name for name, user in mailboxes.items() if _is_split_dbox(swap.journal.manifest, user)]
    is_done = swap.journal.losses is not None
    needs_repair = swap.journal.damaged or split_dboxes
    if is_done or not needs_repair:
        return
    owners = {place: name for name, user in mailboxes.items() for place in _places(user)}
    damaged_paths: dict[str, list[Path]] = defaultdict(list, {name: [] for name in split_dboxes})
    problems = []
    for path in map(Path, swap.journal.damaged):
        if any(path.is_relative_to(mount / bind_mounts.TOP) for mount in swap.mounts):
            continue  # `service_data` has dealt with it.
        _remove_rest_of_index(path)
        names = {name for place, name in owners.items() if path.is_relative_to(place) or place.is_relative_to(path)}
        # A damaged folder, or a path whose folder is gone, may have held mail too.
        is_mail = is_mail_file(path) or path.is_dir() or not path.parent.is_dir() or _holds_mbox(mailboxes, names)
        # Damage to a mailbox's mail or indexes is repaired below. Any other file is taken from the former store, if
        # that has it.
        if names and (is_mail or BOOKKEEPING.fullmatch(path.name) or _is_folder_in_former_store(swap, path)):
            for name in names:
                damaged_paths[name].append(path)
        elif not BOOKKEEPING.fullmatch(path.name) and not _take_from_former_store(swap, path):
            kind = "The attachment" if ATTACHMENT.match(path.name) else "The file or folder"
            problems.append(f"{kind} {path} is damaged in the backup, and is lost")
    if damaged_paths:
        for mount in swap.mounts:
            uid_raise.raise_uids(str(mount), progress)  # A repair hands out UIDs.
    losses = []
    for name, paths in damaged_paths.items():
        progress(f"Repairing the mailbox of {name}")
        try:
            losses += _mend_mailbox(swap, name, mailboxes[name], paths, progress)
        except (HamailError, OSError) as error:
            losses += [_unknown_loss(name, path) for path in paths]
            problems.append(
                f"The mailbox of {name} is not repaired: {error}. Run: doveadm force-resync -u {shell_words(name)} '*'"
            )
    swap.save(losses=losses, problems=[*swap.journal.problems, *problems])


def _is_split_dbox(manifest: Manifest, user: User) -> bool:
    """True if the user has a dbox that is only partly on the storage.

    What a dbox has outside the storage, such as its indexes, is not replaced, and no longer fits the rest.
    """
    paths = [path for space in user.namespaces if space["mail_driver"].endswith("dbox") for path in stored_paths(space)]
    is_outside = [manifest.in_tree(path) is None for path in paths]
    return any(is_outside) and not all(is_outside)


def _places(user: User) -> list[Path]:
    return [Path(space[key]) for space in user.namespaces for key in space.keys() & PLACES.values()]


def _holds_mbox(mailboxes: dict[str, User], names: set[str]) -> bool:
    return any(space["mail_driver"] == "mbox" for name in names for space in mailboxes[name].namespaces)


def _is_folder_in_former_store(swap: StorageSwap, path: Path) -> bool:
    return any(former.is_dir() for former in swap.former_paths(path))


def _remove_rest_of_index(path: Path) -> None:
    """If `path` is a damaged part of an index, remove the other parts too.

    Half an index has an outdated next UID. Without any, a dbox folder gets a new UIDVALIDITY.
    """
    index = INDEX_FILE.fullmatch(path.name)
    if index is None:
        return
    with suppress(FileNotFoundError), safe_walk.open_folder(path.parent) as folder:
        for part in path.parent.glob(f"{index['stem']}*"):
            os.unlink(part.name, dir_fd=folder)


def _take_from_former_store(swap: StorageSwap, path: Path) -> bool:
    """Link the set-aside copy of a damaged file into place. Return True if the file exists afterwards."""
    if os.path.lexists(path) and not path.is_dir():
        return True
    for former in swap.former_paths(path):
        with suppress(OSError), safe_walk.open_folder(former.parent) as source:
            with safe_walk.open_folder(path.parent) as target:
                link_file(source, target, path.name)
            return True
    return False


def _mend_mailbox(swap: StorageSwap, name: str, user: User, paths: list[Path], progress: Progress) -> list[Loss]:
    """Rebuild the indexes of one mailbox, and return the mails that it has lost with the damaged `paths`.

    Only the indexes show which mails a file of mdbox has held.
    """
    mdbox_files = [path for path in paths if is_mail_file(path) and path.name.startswith("m.")]
    other_paths = [path for path in paths if path not in mdbox_files and not BOOKKEEPING.fullmatch(path.name)]
    losses = [_loss_of_path(name, user, path) for path in other_paths]
    with _opened_in_place(swap, name, user, progress) as mailbox:
        before = _first_listing(swap, mailbox) if mdbox_files else []
        if error := mailbox.rebuild():
            raise SetupError(error)
        remaining = indexed_mails(mailbox) if mdbox_files else set()
    for mail in sorted(set(before) - remaining):
        lost = LostMail(user=name, folder=mail.folder_name, uid=mail.uid, reason="it is damaged in the backup")
        losses.append(Loss(mail=lost))
    if len(mdbox_files) < len(paths) or set(before) <= remaining:  # The indexes may not have listed all.
        losses += [_unknown_loss(name, path) for path in mdbox_files]
    return losses


def indexed_mails(mailbox: Mailbox) -> set[Mail]:
    """List the mails without opening one. Dovecot empties the indexes of a dbox as soon as it misses a file."""
    names = {folder.guid: name for name, folder in mailbox.folders().items()}
    prefix = mailbox.user.settings.get(PUBLIC)
    query = ["mailbox", f"{prefix}*"] if prefix else ["all"]
    matches = _INDEXED.findall(mailbox.run("fetch", "mailbox-guid uid", *query).stdout)
    return {Mail(names[folder_guid], folder_guid, int(uid)) for folder_guid, uid in matches if folder_guid in names}


def _first_listing(swap: StorageSwap, mailbox: Mailbox) -> list[Mail]:
    """Return the mails that the indexes listed before any repair.

    The listing is kept, because a repeated run finds the lost mails already removed from the indexes.
    """
    file = swap.mounts[0] / WORK / UNPACKED / hashlib.sha256(mailbox.name.encode()).hexdigest()
    if not file.exists():
        _LISTING.write(file, list(indexed_mails(mailbox)))
    return _LISTING.require(file)


@contextmanager
def _opened_in_place(swap: StorageSwap, name: str, user: User, progress: Progress) -> Iterator[Mailbox]:
    """Open a restored mailbox where it is, with a configuration of its own.

    Dovecot is stopped, so it cannot look up the user. A repair decrypts nothing, and needs no keys.
    """
    user = replace(user, keys=[])
    with scratch_folder(swap.mounts, 0) as work:
        work.chmod(0o711)
        home = work / "home"
        safe_walk.make_folder(home, user.uid, user.gid, 0o700)
        with config_file(work, ReaderConfig(user, home, {}, Path).text()) as config:
            yield Mailbox(name, user, config, progress, {"USER": name, "HOME": str(home)})


def _unknown_loss(name: str, path: Path, folder: str = "") -> Loss:
    return Loss(mail=LostMail(user=name, folder=folder, reason=f"{path} is damaged in the backup"))


def _loss_of_path(name: str, user: User, path: Path) -> Loss:
    if not is_mail_file(path):
        return _unknown_loss(name, path)
    folder = _folder_name(user, path.parent.parent)
    loss = _unknown_loss(name, path, folder)
    if guid := maildir_name(str(path)):
        return replace(loss, guid=guid)
    return Loss(mail=replace(loss.mail, uid=int(path.suffix[1:])))


def _folder_name(user: User, folder: Path) -> str:
    """Return the name that clients see of a folder of Maildir or sdbox."""
    for space in user.namespaces:
        roots = [Path(space[key]) for key in PLACES.values() if space.get(key)]
        for root in filter(folder.is_relative_to, roots):
            parts = list(folder.relative_to(root).parts)
            if parts[:1] == ["mailboxes"] and space["mail_driver"] == "sdbox":
                del parts[0]
            elif parts and has_dotted_folders(space):
                parts = parts[0].removeprefix(".").split(".")
            if parts in ([], ["INBOX"]):
                return "INBOX"
            stored = space["separator"].join(parts)
            return space.get("prefix", "") + utf_7.decode(stored)
    return str(folder)
