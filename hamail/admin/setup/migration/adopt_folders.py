"""Implement `hamailctl storage adopt`, which moves local mail folders onto the shared storage after set-up.

The storage is already in use, so no mail on it may be overwritten. A folder is therefore copied under a temporary name,
and gets its real name only when the original is replaced by a link. If the storage already has a non-empty folder of
that name, the local folder is merged into it. An interrupted run can be repeated. Functions raise SetupError, OSError.
"""

import contextlib
import hashlib
import os
import re
import shutil
import stat
import string
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from msgspec.structs import replace

from hamail.admin.setup.migration import service_control, symlinks
from hamail.admin.setup.migration.folder_copier import FolderCopier
from hamail.admin.setup.migration.plan import MigrationPlan, plan_migration
from hamail.admin.setup.migration.progress_record import MigrationRecord
from hamail.pki.enrolment.messages import MailFolders
from hamail.services.base.setup_host import Machine
from hamail.services.dovecot.facts import lost_links
from hamail.services.filesystem import setup
from hamail.services.mail.setup import FolderMove, MailPlan, MailPlanner
from hamail.system import safe_walk
from hamail.system.errors import SetupError
from hamail.system.host import is_below
from hamail.system.safe_walk import DBOX_MAIL, survey

MERGE_TEMP_NAME = ".hamail-merge"
KEYWORDS = "dovecot-keywords"
MBOX_INDEXES = ".imap"
_MBOX_SEPARATOR = re.compile(rb"From .* \d\d:\d\d.* \d{4}")
_UID_HEADERS = re.compile(rb"(?i)\n(X-UID|X-IMAPbase):.*(\n[ \t].*)*")
_REWRITTEN_HEADERS = re.compile(rb"(?im)^(Status|X-Status|X-Keywords|X-UID|X-IMAPbase|Content-Length):.*\n([ \t].*\n)*")


def merge_folder(source: Path, target: Path) -> None:
    """Add the mail in the local Maildir or mbox folder `source` to the folder `target` on the shared storage.

    The mail services must be stopped. A merge can be repeated, because each file is written atomically and mails that
    `target` already has are skipped. If a file that is not mail exists in both folders, the version in `target` is
    kept.
    """
    with safe_walk.open_folder(source) as old, safe_walk.open_folder(target) as new:
        entries = {entry.name: entry.stat(follow_symlinks=False) for entry in os.scandir(old)}
        files = [name for name, found in entries.items() if stat.S_ISREG(found.st_mode)]
        if source.name in safe_walk.MAILDIR_FOLDERS and (source.parent / "cur").is_dir():
            for name, new_name in _mails_missing_from_target(source.parent, target.parent, files):
                _copy_file(old, name, new, new_name)
        else:
            for name in files:
                if safe_walk.stat_entry(new, name):
                    _extend_mbox(old, new, name)
                elif name == KEYWORDS or not name.startswith(("dovecot-uid", "dovecot.index", "dovecot.list")):
                    _copy_file(old, name, new, name)
        for name, found in entries.items():
            if stat.S_ISDIR(found.st_mode) and name != MBOX_INDEXES:
                safe_walk.make_folder(target / name, found.st_uid, found.st_gid, stat.S_IMODE(found.st_mode))
                merge_folder(source / name, target / name)
        os.fsync(new)


def _mails_missing_from_target(source: Path, target: Path, names: list[str]) -> Iterator[tuple[str, str]]:
    """Yield (name in `source`, name in `target`) for each mail file that the Maildir `target` lacks.

    The lower-case flags in a file name stand for IMAP keywords, and each Maildir has its own mapping from flags to
    keywords. If the two mappings differ, the new name has no lower-case flags.
    """
    known = {path.name.partition(":")[0] for part in safe_walk.MAILDIR_FOLDERS for path in (target / part).glob("*")}
    dropped = "" if _read_keywords(source) == _read_keywords(target) else string.ascii_lowercase
    for name in names:
        unique, colon, flags = name.partition(":")
        if unique not in known:
            yield name, unique + colon + flags.rstrip(dropped)


def _read_keywords(maildir: Path) -> bytes:
    with (
        contextlib.suppress(FileNotFoundError),
        safe_walk.open_folder(maildir) as folder,
        _open_for_reading(folder, KEYWORDS) as file,
    ):
        return file.read(1 << 16)
    return b""


def _copy_file(old: int, name: str, new: int, new_name: str) -> None:
    with _open_for_reading(old, name) as source, _atomic_writer(new, new_name, source) as target:
        shutil.copyfileobj(source, target)


def _extend_mbox(old: int, new: int, name: str) -> None:
    with _open_for_reading(old, name) as source:
        if not _is_mbox(source):
            return
        with _open_for_reading(new, name) as present:
            if os.fstat(present.fileno()).st_size and not _is_mbox(present):
                raise SetupError(f"{name} is an mbox file here, but not on the storage", "Rename one of them")
            with _atomic_writer(new, name, present) as target:
                known = set()
                for mail in _split_mbox(present):
                    known.add(_mail_digest(mail))
                    target.write(mail)
                for mail in _split_mbox(source):
                    internal = b"\nX-IMAP: " in mail.partition(b"\n\n")[0] and b"FOLDER INTERNAL DATA" in mail
                    if not internal and _mail_digest(mail) not in known:
                        target.write(_without_uids(mail))
        os.utime(name, dir_fd=new, follow_symlinks=False)


def _is_mbox(file: BinaryIO) -> bool:
    return os.pread(file.fileno(), 5, 0) == b"From "


def _split_mbox(mbox: BinaryIO) -> Iterator[bytes]:
    """Yield the mails of an mbox unchanged, except that the last one gets its closing empty line if that is missing."""
    mail = bytearray()
    for line in mbox:
        if mail.endswith(b"\n\n") and _MBOX_SEPARATOR.match(line):
            yield bytes(mail)
            mail.clear()
        mail += line
    if mail:
        yield bytes(mail if mail.endswith(b"\n\n") else mail.rstrip(b"\n") + b"\n\n")


def _without_uids(mail: bytes) -> bytes:
    """Remove the IMAP UID headers from an mbox mail, because the UIDs are valid only in the mail's old mailbox.

    In the new mailbox, a client would skip the mail if it had already seen the same UID there.
    """
    head, gap, body = mail.partition(b"\n\n")
    return _UID_HEADERS.sub(b"", head) + gap + body


def _mail_digest(mail: bytes) -> bytes:
    """Return a hash of the mail that ignores the headers that Dovecot rewrites."""
    head, _, body = mail.partition(b"\n\n")
    return hashlib.sha256(_REWRITTEN_HEADERS.sub(b"", head + b"\n") + body).digest()


def _open_for_reading(folder: int, name: str) -> BinaryIO:
    return os.fdopen(os.open(name, safe_walk.FILE, dir_fd=folder), "rb")


@contextlib.contextmanager
def _atomic_writer(folder: int, name: str, like: BinaryIO) -> Iterator[BinaryIO]:
    safe_walk.remove(folder, MERGE_TEMP_NAME)
    try:
        with os.fdopen(
            os.open(MERGE_TEMP_NAME, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=folder), "wb"
        ) as file:
            yield file
            file.flush()
            safe_walk.copy_attributes(like.fileno(), file.fileno())
            os.fsync(file)
        os.rename(MERGE_TEMP_NAME, name, src_dir_fd=folder, dst_dir_fd=folder)
    finally:
        safe_walk.remove(folder, MERGE_TEMP_NAME)


COPY_SUFFIX = ".hamail-copy"


def folders_outside_storage(machine: Machine, mount: str, published: MailFolders) -> tuple[FolderMove, ...]:
    """Return the mail folders that are on the local disk but belong on the shared storage.

    These are the local folders that the mail settings name, and the folders that used to be symbolic links to the
    storage but no longer are.
    """
    found = [folder for folder in MailPlanner(machine, mount, ()).plan().folders if folder.link]
    for path in lost_links(machine, mount, {path: link.target for path, link in published.links.items()}):
        if not any(is_below(path, folder.path) for folder in found):
            _refuse_link_to_nonempty_folder(machine, path)
            link = published.links[path]
            found = [folder for folder in found if not is_below(folder.path, path)]
            found.append(
                FolderMove(path=path, target=link.target, what="mail", uid=link.parent_uid, gid=link.parent_gid)
            )
    return tuple(found)


def _refuse_link_to_nonempty_folder(machine: Machine, path: str) -> None:
    link = machine.path(path)
    if link.is_symlink() and link.is_dir() and safe_walk.has_content(link.resolve()):
        raise SetupError(
            f"{path} now leads to {link.readlink()}, and any mail there would be hidden",
            "Move that folder to the place of the link, or remove the link. Then run this command again",
        )


def plan_adoption(machine: Machine, disk: setup.Storage, folders: tuple[FolderMove, ...], group: str) -> MigrationPlan:
    active = setup.is_mounted(machine, disk)
    claim = setup.describe_claim(machine.path(disk.mount)) if active else ""
    taken = (folder for folder in folders if not active or safe_walk.has_content(machine.path(folder.target)))
    both = {folder: mail for folder in taken if (mail := survey(machine.path(folder.path), queue=False).mail)}
    if both and not active:
        raise SetupError(
            "this server holds mail of its own, which can only move while the storage is here",
            f"Run `hamailctl switchover {group} --force`, then this command again",
            tuple(f"in {folder.path}" for folder in both),
        )
    for folder, mail in both.items():
        _refuse_dbox(folder.path, Path(mail).name)
    record = MigrationRecord(storage=disk, vips=(), first=active, claim=claim, copies=tuple(both))
    plan = plan_migration(machine, record, MailPlan(folders=folders))
    if plan.record.partitions:
        raise SetupError(f"{plan.record.partitions[0]} is a mount point", "Move its mail to an ordinary folder first")
    merged = (f"the mail in {folder.path} will be added to that in {folder.target}" for folder in both)
    return replace(plan, remarks=(*plan.remarks, *merged))


def _refuse_dbox(path: str, file: str) -> None:
    if DBOX_MAIL.fullmatch(file):
        driver = "mdbox" if file.startswith("m") else "sdbox"
        raise SetupError(
            f"{path} and its place on the storage both hold {driver} mail, which only Dovecot can merge",
            f"Run `mv {path} {path}.local`, then this command again, then for each user's mailbox in it "
            f"`doveadm import -u USER {driver}:{path}.local '' all`",
        )


class FolderAdoption:
    def __init__(self, machine: Machine, record: MigrationRecord) -> None:
        self._machine = machine
        self._record = record
        self._merged = [folder for folder in record.copies if safe_walk.has_content(machine.path(folder.target))]
        copied = (folder for folder in record.copies if folder not in self._merged)
        self.copiers = {f: FolderCopier(machine.path(f.path), machine.path(f.target + COPY_SUFFIX)) for f in copied}

    def begin(self) -> None:
        """Replace each mail folder that has nothing to copy with a symbolic link to the shared storage.

        For each folder that must be copied, only create its parent folders on the storage.
        """
        for folder in self._record.moved_folders:
            if folder in self._record.copies:
                symlinks.make_parents(self._machine, folder)
                continue
            if self._record.first:
                symlinks.make_target(self._machine, folder)
            symlinks.require_no_mail(self._machine, folder)
            symlinks.replace_with_link(self._machine, folder, self._record.suffix)

    def finish(self) -> None:
        """Complete the copies and merges, and replace the originals with links. The mail services must be stopped."""
        service_control.require_no_writer(self._machine, [folder.path for folder in self._record.copies])
        for folder in self._merged:
            merge_folder(self._machine.path(folder.path), self._machine.path(folder.target))
            self._require_stopped()
            symlinks.replace_with_link(self._machine, folder, self._record.suffix)
        for folder, mirror in self.copiers.items():
            mirror.finish()
            self._require_stopped()
            # Rename the finished copy from its temporary name to its real name. The rename fails if a non-empty folder
            # with the real name has appeared meanwhile.
            with safe_walk.open_folder(mirror.target.parent) as parent:
                os.rename(mirror.target.name, mirror.source.name, src_dir_fd=parent, dst_dir_fd=parent)
                os.fsync(parent)
            symlinks.replace_with_link(self._machine, folder, self._record.suffix)

    def _require_stopped(self) -> None:
        """Raise SetupError if a mail service is running.

        A running service could deliver mail to a local folder, and replacing that folder with a link would hide the
        mail. The services may be running again because hamail starts them when its maintenance mode ends.
        """
        if units := service_control.running_mail_units(self._machine):
            raise SetupError(f"{units[0]} was started while mail was being moved", "Run this command again")
