"""Removes the snapshot's links to the files whose links Dovecot counts, as soon as the snapshot has been saved.

Dovecot deletes a shared attachment from `hashes` only with its last link, and `lazy_expunge_only_last_instance` keeps
a mail only if it has no other link. So a snapshot records these files before it links them, and the next holder of
its lock removes those links, even after a kill.
"""

import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from hamail.disaster_recovery.backup.manifest import Manifest
from hamail.services.backup.snapshot_folder import TREE, discard_tree
from hamail.services.dovecot.mailboxes import mail_files
from hamail.services.dovecot.mailboxes.users import ATTACHMENTS, Dovecot
from hamail.system import safe_walk
from hamail.system.real_paths import real_path
from hamail.system.stored_records import RebuildableRecord

NOTE = "counted.json"  # The file in a snapshot folder that records those files.
HASHES = "hashes"  # Dovecot's folder with one link to each shared attachment, named after its hash.
LAST_INSTANCE = "lazy_expunge_only_last_instance"
COUNTED_FORMATS = ("maildir", "sdbox")  # mdbox counts the instances of a mail in its index.


class Counted(Struct, kw_only=True):
    """The files whose hard links Dovecot counts. This is the content of NOTE."""

    attachments: set[str] = set()  # The real paths of their folders.
    all_mail: bool = False  # True if Dovecot counts the links of all mail files.

    def add_users(self, manifest: Manifest) -> None:
        for user in manifest.users.values():
            if ATTACHMENTS in user.settings:
                self.attachments.add(user.settings[ATTACHMENTS])

    def add_settings(self, dovecot: Dovecot, manifest: Manifest) -> None:
        """Add what Dovecot's global settings show, which also covers the users whom Dovecot cannot list."""
        formats = {space["mail_driver"] for user in manifest.users.values() for space in user.namespaces}
        may_count_mail = not formats or not formats.isdisjoint(COUNTED_FORMATS)
        for _, key, value in dovecot.config.all_settings():
            if key == LAST_INSTANCE and value != "no" and may_count_mail:
                self.all_mail = True
            if key in ("mail_attachment_dir", ATTACHMENTS) and value.startswith("/") and "%" not in value:
                self.attachments.add(real_path(value))


_COUNTED = RebuildableRecord(Counted, durable=False)


def note(mount: Path, name: str, counted: Counted) -> None:
    """Write NOTE into the snapshot folder `name`, if Dovecot counts any links."""
    if counted.attachments or counted.all_mail:
        _COUNTED.write(mount / name / NOTE, counted)


def let_go(mount: Path, name: str) -> None:
    """Remove the noted links of a snapshot folder, and the attachments that they have kept Dovecot from deleting."""
    file = mount / name / NOTE
    counted = _COUNTED.read(file)
    if counted is None:
        return
    if counted.all_mail:
        discard_tree(mount, name)
    real_mount = mount.resolve()
    for folder in map(Path, counted.attachments):
        if folder.is_relative_to(real_mount):
            _unlink_attachments(mount / name / TREE / folder.relative_to(real_mount))
            _remove_unused_hashes(folder)
    file.unlink()


def _walk(top: Path) -> Iterator[tuple[str, list[str], list[str], int]]:
    """Like os.fwalk, but no user's link is followed on the way to `top` either."""
    with suppress(OSError), safe_walk.open_folder(top) as descriptor:
        for where, folders, files, folder in os.fwalk(dir_fd=descriptor):
            folders[:] = [name for name in folders if not name.startswith(".hamail")]
            yield where, folders, files, folder


def _unlink_attachments(mirror: Path) -> None:
    """Remove the snapshot's links to attachments. The folders stay, because there can be a hundred thousand."""
    for _, _, files, folder in _walk(mirror):
        for name in filter(mail_files.ATTACHMENT.match, files):
            with suppress(OSError):
                os.unlink(name, dir_fd=folder)


def _remove_unused_hashes(top: Path) -> None:
    """Remove each file hashes/HASH that no mail uses any more.

    Mails read an attachment as HASH-GUID. Its other name, hashes/HASH, only lets Dovecot find it for a new mail. So no
    mail can suffer, even if one with that attachment arrives at this moment.
    """
    # The walk visits a folder before its subfolder `hashes`. So `used` has the hashes of the files beside that one.
    used: set[str] = set()
    for where, folders, files, folder in _walk(top):
        if HASHES in folders:
            used = {name.partition("-")[0] for name in files}
        if where.rpartition("/")[2] != HASHES:
            continue
        for name in filter(mail_files.HASH.fullmatch, set(files) - used):
            with suppress(OSError):
                status = os.stat(name, dir_fd=folder, follow_symlinks=False)
                if stat.S_ISREG(status.st_mode) and status.st_nlink == 1:
                    os.unlink(name, dir_fd=folder)
