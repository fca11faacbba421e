"""Gives a new machine what a backup holds besides the mail: accounts, settings, secrets and mail folders.

The old machine's network, fstab and identity are never taken over. They stay in the unpacked /etc, to be read.
"""

import contextlib
import filecmp
import grp
import os
import pwd
import shutil
from collections.abc import Iterable
from pathlib import Path

from msgspec.structs import replace

from hamail.admin import node_provisioning
from hamail.admin.mail_store.packages import COMPILED_TABLES, MORE_SETTINGS
from hamail.admin.node_provisioning import ETC
from hamail.admin.setup.migration import folder_switch, joining_server, owner_ids
from hamail.admin.sync import files
from hamail.admin.twin import accounts
from hamail.disaster_recovery.backup import whole_backup
from hamail.disaster_recovery.backup.manifest import Manifest
from hamail.pki.enrolment import tunnel_peers
from hamail.pki.enrolment.messages import MailFolders
from hamail.services.base.setup_host import Machine
from hamail.services.filesystem import mail_folders
from hamail.services.mail.setup import FolderMove
from hamail.services.shared_settings import shared_files
from hamail.system import acls
from hamail.system.errors import SetupError

POSTFIX_ACCOUNTS = ("postfix", "postdrop")  # They own only the queue, which is made again.
REPLACED_SUFFIX = ".before-restore"  # A mail folder of the new machine is renamed with this suffix.


def _mail_owners(known: dict[str, int], numbers: set[int], names: Iterable[str]) -> dict[str, int]:
    """Return the `known` users or groups that have one of these IDs or names, except root and those of Postfix."""
    owners = {name: number for name, number in known.items() if number in numbers or name in names}
    return {name: number for name, number in owners.items() if number and name not in POSTFIX_ACCOUNTS}


def _name_of(number: int, known: dict[str, int]) -> str:
    return next((name for name, its_number in known.items() if its_number == number), str(number))


class OldMachine:
    """Reads the files of a lost mail server, which are unpacked below `root`, and applies them to a new machine."""

    def __init__(self, root: Path, manifest: Manifest) -> None:
        self.root = root
        self._manifest = manifest
        self.tunnel: tunnel_peers.Tunnel | None = None
        with contextlib.suppress(SetupError, OSError):  # A damaged list must not keep the mail from being restored.
            self.tunnel = tunnel_peers.load(self._path(ETC / tunnel_peers.PEERS_FILE))
        self.folders = node_provisioning.load_mail_folders(self._path(ETC))
        self._accounts = accounts.read_users(root)
        self._uids = {name: account.uid for name, account in self._accounts.items()}
        self._gids = accounts.read_groups(root)
        users = _mail_owners(self._uids, {user.uid for user in manifest.users.values()}, self.folders.users)
        gids = {user.gid for user in manifest.users.values()} | {self._accounts[name].gid for name in users}
        self.owners = MailFolders(users=users, groups=_mail_owners(self._gids, gids, self.folders.groups))

    def _path(self, path: str | Path) -> Path:
        return self.root / Path(path).relative_to("/")

    def create_accounts(self, machine: Machine) -> None:
        """Create the users and groups that own mail, with their old IDs and passwords.

        If an ID is taken, it raises an error that shows the remedy.
        """
        for name, gid in self.owners.groups.items():
            if not any(name == group.gr_name or gid == group.gr_gid for group in grp.getgrall()):
                machine.run_checked("groupadd", "--gid", str(gid), "--", name)
        for name in self.owners.users:
            account = self._accounts[name]
            is_taken = any(name == user.pw_name or account.uid == user.pw_uid for user in pwd.getpwall())
            has_group = any(account.gid == group.gr_gid for group in grp.getgrall())
            if has_group and not is_taken:
                accounts.add_user(machine, name, account, (*map(str, self._manifest.storage), *self.folders.links))
        owner_ids.require_same_ids(machine, self.owners)
        saved = accounts.read_passwords(self.root)
        accounts.set_passwords(machine, {name: saved[name] for name in self.owners.users if name in saved})

    def install_settings(self, machine: Machine, replaced: Path) -> list[str]:
        """Install the services' settings and any secrets, and return the paths that the backup lacks.

        The files that they replace are copied into the folder `replaced`.
        """
        secrets = [file for file in self._path(ETC / "secrets").glob("*") if not file.name.startswith("drbd.")]
        paths_to_install = [
            *self._manifest.settings,
            *MORE_SETTINGS,
            *(str(ETC / "secrets" / file.name) for file in secrets),
        ]
        paths_to_install += [path + suffix for path in paths_to_install for suffix in COMPILED_TABLES]
        entries = {path: self._entry(path) for path in paths_to_install if os.path.lexists(self._path(path))}
        missing_folders = {str(folder) for path in entries for folder in Path(path).parents if not folder.exists()}
        entries |= {folder: self._entry(folder) for folder in missing_folders}
        for path in filter(os.path.isfile, entries):
            if self._path(path).is_file() and filecmp.cmp(path, self._path(path), shallow=False):
                continue  # An earlier run has installed it, and it may be a secret.
            kept = replaced / Path(path).relative_to("/")
            kept.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, kept)
        files.put_in_place(files.write_drafts(entries))
        machine.systemd.restart_if_running(*(f"{name}.service" for name in shared_files.FILTERS), check=False)
        return [path for path in self._manifest.settings if path not in entries]

    def install_folder(self, machine: Machine, folder: Path, replaced: Path) -> None:
        """Replace what is in a service's folder, and copy the present content into `replaced`. Owners go by name."""
        saved = self._path(folder)
        if not saved.is_dir():
            raise SetupError(f"the backup lacks {folder}")
        kept = replaced / folder.relative_to("/")
        for parent in (kept.parent, folder):
            parent.mkdir(parents=True, exist_ok=True)
        machine.run_checked("cp", "-aT", str(folder), str(kept))
        for path in list(folder.iterdir()):
            whole_backup.remove(path)
        machine.run_checked("cp", "-aT", str(saved), str(folder))
        uids = {self._uids[user.pw_name]: user.pw_uid for user in pwd.getpwall() if user.pw_name in self._uids}
        gids = {self._gids[group.gr_name]: group.gr_gid for group in grp.getgrall() if group.gr_name in self._gids}
        for path in (folder, *folder.rglob("*")):
            status = path.lstat()
            os.lchown(path, uids.get(status.st_uid, -1), gids.get(status.st_gid, -1))

    def postfix_instances(self) -> list[str]:
        return [str(path.parent) for path in map(Path, self._manifest.settings) if path.name == "main.cf"]

    def _entry(self, path: str) -> files.Entry:
        """Read a file. Its owners go by name, because the accounts of packages may have other numbers here."""
        status = self._path(path).lstat()
        owner = _name_of(status.st_uid, self._uids)
        group = _name_of(status.st_gid, self._gids)
        entry = files.read(str(self._path(path)))
        acl = entry.acl and acls.read_foreign_text(str(self._path(path)), self._uids, self._gids)
        return replace(entry, owner=owner, group=group, acl=acl)

    def mount_mail_folders(self, machine: Machine) -> None:
        """Mount the mail folders from the storage, and leave their list for `init`, which passes it on to `join`."""
        joining_server.make_link_parent_folders(machine, self.folders)
        node_provisioning.save_mail_folders(ETC, replace(self.owners, links=self.folders.links))
        for path, link in self.folders.links.items():
            mount = next((mount for mount in self._manifest.mounts if link.target == mount + path), "")
            folder = FolderMove(path=path, target=link.target, what="mail")
            folder_switch.replace(machine, folder, "" if self._manifest.stack else mount, REPLACED_SUFFIX)
        for mount in () if self._manifest.stack else self._manifest.mounts:
            mail_folders.mount_all(mount, machine.root)
