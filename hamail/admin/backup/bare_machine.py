"""Records in a backup what a new mail server needs besides the mail, and gives that to a new machine.

The old machine's network, fstab and identity are never taken over. They stay in the unpacked /etc, to be read.
"""

import grp
import os
import pwd
import re
import shlex
import shutil
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from hamail.admin.backup import contents
from hamail.admin.backup.manifest import Manifest
from hamail.admin.backup.restore_all import JOURNAL, WORK
from hamail.admin.mail_store.packages import MORE_SETTINGS, PACKAGES, installed_packages
from hamail.admin.mail_store.store import Store
from hamail.admin.setup.databases import database_from_resource
from hamail.admin.setup.migration import joining_server, symlinks
from hamail.admin.setup.node_provisioning import ETC
from hamail.admin.sync import files
from hamail.core.model.cluster_spec import ClusterSpec, GroupSpec
from hamail.pki.enrolment.messages import MailFolders
from hamail.services.base.setup_host import KERNEL_DEVICE_NAMES, STABLE_FOLDERS, Machine
from hamail.services.drbd.setup import HARDWARE_BASED_NAMES
from hamail.services.filesystem.setup import Storage, group_storages
from hamail.services.mail import shared_files
from hamail.services.mail.setup import FolderMove
from hamail.system import programs

COMPILED_TABLES = (".db", ".lmdb", ".cdb")
POSTFIX_ACCOUNTS = ("postfix", "postdrop")  # They own only the queue, which is made again.
REPLACED_SUFFIX = ".before-restore"


def describe(store: Store, manifest: Manifest) -> None:
    """Add the packages and the files of the mail services to the manifest."""
    if (store.mounts[0] / WORK / JOURNAL).exists():
        manifest.problems.append("a restore is unfinished; complete it with: hamailctl restore --all")
    manifest.packages = sorted(filter(PACKAGES.fullmatch, installed_packages()))
    manifest.settings = [str(path) for path in contents.named_files(store, left_out=contents.LEFT_OUT)]


class OldMachine:
    """The files of a lost mail server, which lie unpacked below `root`."""

    def __init__(self, root: Path, manifest: Manifest) -> None:
        self.root = root
        self._manifest = manifest
        self.folders = joining_server.load_mail_folders(self._path(ETC))
        self._users, self._groups = self._table("passwd"), self._table("group")
        users = self._accounts(self._users, {one.uid for one in manifest.users.values()}, self.folders.users)
        groups = {one.gid for one in manifest.users.values()} | {int(self._users[name][3]) for name in users}
        self.owners = MailFolders(users=users, groups=self._accounts(self._groups, groups, self.folders.groups))

    def _path(self, path: str | Path) -> Path:
        return self.root / Path(path).relative_to("/")

    def _table(self, name: str) -> dict[str, list[str]]:
        lines = self._path(f"/etc/{name}").read_text(errors="replace").splitlines()
        return {line.partition(":")[0]: line.split(":") for line in lines if re.match(r"[^+#-].*:.*:", line)}

    @staticmethod
    def _accounts(table: dict[str, list[str]], numbers: set[int], names: Iterable[str]) -> dict[str, int]:
        found = {name: int(row[2]) for name, row in table.items() if int(row[2]) in numbers or name in names}
        return {name: number for name, number in found.items() if number and name not in POSTFIX_ACCOUNTS}

    def create_accounts(self, machine: Machine) -> None:
        """Give the owners of mail their old numbers and passwords. If a number is taken, the error has the remedy."""
        groups = grp.getgrall()
        users = pwd.getpwall()
        shadow = self._table("shadow")
        for name, number in self.owners.groups.items():
            if not any(name == one.gr_name or number == one.gr_gid for one in groups):
                machine.run_checked("groupadd", "--gid", str(number), "--", name)
        for name, uid in self.owners.users.items():
            _, _, _, gid, comment, home, shell = self._users[name]
            taken = any(name == one.pw_name or uid == one.pw_uid for one in users)
            if not taken and any(int(gid) == one.gr_gid for one in grp.getgrall()):
                on_storage = any(
                    Path(home).is_relative_to(top) for top in (*self._manifest.mounts, *self.folders.links)
                )
                words = [
                    f"--uid={uid}",
                    f"--gid={gid}",
                    f"--comment={comment}",
                    f"--home-dir={home}",
                    f"--shell={shell}",
                ]
                machine.run_checked("useradd", *words, "-M" if on_storage else "-m", "--", name)
        joining_server.require_same_ids(machine, self.owners)
        # An account that can log in already, such as the administrator's, keeps its password.
        rows = (line.split(":") for line in Path("/etc/shadow").read_text(errors="replace").splitlines())
        locked = (
            {row[0] for row in rows if row[1:] and row[1].startswith("!")} & self.owners.users.keys() & shadow.keys()
        )
        passwords = "".join(f"{name}:{shadow[name][1]}\n" for name in locked)
        programs.run(["chpasswd", "--encrypted"], 60, stdin=passwords.encode()).check()

    def install_settings(self, machine: Machine) -> list[str]:
        """Install the mail services' files and hamail's secrets, and return those that the backup lacks."""
        secrets = (file for file in self._path(ETC / "secrets").glob("*") if not file.name.startswith("drbd."))
        wanted = [*self._manifest.settings, *MORE_SETTINGS, *(str(ETC / "secrets" / file.name) for file in secrets)]
        wanted += [path + suffix for path in wanted for suffix in COMPILED_TABLES]
        entries = {path: entry for path in wanted if (entry := self._entry(path)).mode}
        entries |= {str(up): self._entry(str(up)) for path in entries for up in Path(path).parents if not up.exists()}
        for path in filter(os.path.isfile, entries):
            copy = self.root / "replaced" / Path(path).relative_to("/")
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, copy)
        files.put_in_place(files.write_drafts(entries))
        machine.run(["systemctl", "try-restart", *(f"{name}.service" for name in shared_files.FILTERS)])
        return [path for path in self._manifest.settings if path not in entries]

    def postfix_instances(self) -> list[str]:
        return [str(path.parent) for path in map(Path, self._manifest.settings) if path.name == "main.cf"]

    def _entry(self, path: str) -> files.Entry:
        """Read a file. Its owners go by name, because the accounts of packages may have other numbers here."""
        with suppress(FileNotFoundError):
            found, entry = self._path(path).lstat(), files.read(str(self._path(path)))
            owner = next((name for name, row in self._users.items() if int(row[2]) == found.st_uid), found.st_uid)
            group = next((name for name, row in self._groups.items() if int(row[2]) == found.st_gid), found.st_gid)
            return replace(entry, owner=str(owner), group=str(group))
        return files.Entry()

    def make_links(self, machine: Machine) -> None:
        """Link the mail folders to the storage, and leave their list for `init`, which passes it on to `join`."""
        joining_server.make_link_parent_folders(machine, self.folders)
        for path, link in self.folders.links.items():
            symlinks.replace_with_link(machine, FolderMove(path=path, target=link.target, what="mail"), REPLACED_SUFFIX)
        joining_server.save_mail_folders(ETC, replace(self.owners, links=self.folders.links))


def old_and_new_disk(machine: Machine, group: GroupSpec, mount: str) -> tuple[Storage, Storage]:
    """Return the disk that the old cluster had at a mount point, and the one that is mounted there now."""
    unknown = Storage(device="DEVICE", mount=mount, fstype="")
    old = next((one for one in group_storages(group) if one.mount == mount), unknown)
    device = machine.mounts()[os.path.realpath(mount)]
    if machine.mount_point_of(old.device) == mount:
        device = old.device
    elif KERNEL_DEVICE_NAMES.fullmatch(device):
        folders = HARDWARE_BASED_NAMES if old.device.startswith("/dev/drbd") else STABLE_FOLDERS
        device = next(iter(machine.stable_names(device, folders)), device)
    return old, replace(old, device=device)


def init_command(spec: ClusterSpec, group: str, disk: Storage) -> str:
    """Return the `init` for the old cluster's nodes and addresses. The old cluster.toml later brings the rest."""
    resources = spec.groups[group].resources
    words = ["hamailctl", "init", "--cluster", spec.name]
    for name in spec.groups[group].nodes[:2]:
        words += ["--node", f"{name}={spec.nodes[name].address}"]
    for node in [node for node in spec.nodes.values() if node.witness][:1]:
        words += ["--witness", f"{node.name}={node.address}"]
    for node in (spec.nodes[name] for name in spec.groups[group].nodes[:2]):
        words += ["--site", f"{node.name}={node.site}"] if node.site else []
        words += ["--public-address", f"{node.name}={node.public_address}"] if node.public_address else []
    for one in (one for one in resources if one.agent == "hamail:vip"):
        words += [word for address in one.parameters["address"].split() for word in ("--vip", address)]
        words += ["--interface", one.parameters["interface"]] if one.parameters.get("interface") else []
    words += ["--device", disk.device, "--mount", disk.mount]
    words += ["--drbd", "--shrink"] if any(one.agent == "hamail:drbd" for one in resources) else []
    kinds = [one.option for one in map(database_from_resource, resources) if one] or ["none"]
    words += [word for kind in kinds for word in ("--database", kind)]
    return shlex.join([*words, "--no-fencing", "until the old configuration is applied", "--apply-mail-settings"])
