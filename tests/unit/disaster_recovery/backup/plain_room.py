"""A room that is a single server: its root is the ext4 disk, and the mail lies on it among other files."""

import os
import sys
from pathlib import Path

from hamail.admin.mail_store.store import Store
from hamail.config.cluster import parse_cluster
from tests import ROOT
from tests.unit.disaster_recovery.backup.room import CONFIG, MOUNT, UID, USERS, WORK, Room
from tests.unit.services.support import sh

TOP = Path("/")
QUEUE = Path("/var/spool/postfix")
SINGLE = """[cluster]
name = "example"

[nodes.mail1]
address = "127.0.0.1"

[groups.mail]
nodes = ["mail1"]

[groups.mail.resources.storage]
agent = "hamail:filesystem"
parameters = { directory = "/" }

[groups.mail.resources.dovecot]
agent = "hamail:dovecot"
after = ["storage"]

[groups.mail.resources.postfix]
agent = "hamail:postfix"
after = ["storage"]
"""


def enter_plain_disk() -> None:
    """Make the room's mail disk its root. The programs, the tests and WORK are mounted into it."""
    of_this_machine = {"/usr", "/dev", str(ROOT), sys.prefix, sys.base_prefix}
    for folder in sorted({*of_this_machine, "/proc", "/run", str(WORK), os.environ["ROOM"]}):
        (MOUNT / folder[1:]).mkdir(parents=True, exist_ok=True)
        sh("mount", "--rbind", folder, MOUNT / folder[1:])
    for folder in of_this_machine:  # A faulty restore must not be able to change them.
        sh("mount", "-o", "remount,bind,ro", MOUNT / folder[1:])
    for link in filter(Path.is_symlink, TOP.iterdir()):
        (MOUNT / link.name).symlink_to(link.readlink())
    sh("cp", "-a", "/etc", MOUNT)
    for folder in ("old", "home", "tmp", "mnt/mail", "var/tmp", "var/log", "var/lib", "var/cache", "var/backups"):
        (MOUNT / folder).mkdir(parents=True, exist_ok=True)
    for folder in ("tmp", "var/tmp"):
        (MOUNT / folder).chmod(0o1777)
    (MOUNT / "var/run").symlink_to("/run")
    sh("pivot_root", MOUNT, MOUNT / "old")
    os.chdir(ROOT)
    sh("umount", "--lazy", "/old")


class PlainRoom(Room):
    """Virtual users have their homes in /var/vmail. System users have theirs in /home, with other files in them."""

    def __init__(self, form: str = "maildir", users=("ann", "bob"), *, system: bool = False, extra: str = "") -> None:
        enter_plain_disk()
        self.homes = Path("/home" if system else "/var/vmail")
        self.is_system = system
        if not system:
            self.homes.mkdir()
            os.chown(self.homes, UID, UID)
        _keep_only_system_accounts()
        super().__init__(form, users, extra=extra, postfix=True)
        self.users = []
        USERS.write_text("")
        for user in users:
            self.add_user(user)
        sh("mkdir", "-p", QUEUE.parent)
        (MOUNT / "queue").rename(QUEUE)
        settings = f"queue_directory = {QUEUE}\nmyhostname = mail.example\n"
        Path("/etc/postfix/main.cf").write_text(settings)
        os.utime("/etc/postfix/main.cf", (1, 1))
        group = parse_cluster(SINGLE, "cluster.toml").groups["mail"]
        self.store = Store(cluster="example", group=group, mounts=(TOP,), source=SINGLE)

    def home(self, user: str) -> Path:
        return self.homes / user

    def add_user(self, user: str) -> None:
        self.users.append(user)
        self.home(user).mkdir(0o700, exist_ok=True)
        os.chown(self.home(user), UID, UID)
        with USERS.open("a") as file:
            file.write(f"{user}::{UID}:{UID}::{self.home(user)}::\n")
        if self.is_system:
            with Path("/etc/passwd").open("a") as file:
                file.write(f"{user}:x:{UID}:{UID}::{self.home(user)}:/bin/sh\n")
            (self.home(user) / "thesis.txt").write_text("From the beginning\n")
        self.reload_users()

    def remove_user(self, user: str) -> None:
        """Delete an account, and leave its files."""
        self.users.remove(user)
        for file in (USERS, Path("/etc/passwd")):
            lines = file.read_text().splitlines(keepends=True)
            file.write_text("".join(line for line in lines if not line.startswith(f"{user}:")))
        self.reload_users()

    def reload_users(self) -> None:
        """Dovecot looks at its password file only once in a second."""
        self.stop()
        self.start()

    def reconfigure(self, old: str, new: str) -> None:
        text = CONFIG.read_text()
        assert old in text
        CONFIG.write_text(text.replace(old, new))
        self.reload_users()


def _keep_only_system_accounts() -> None:
    file = Path("/etc/passwd")
    lines = file.read_text().splitlines(keepends=True)
    file.write_text("".join(line for line in lines if not 1000 <= int(line.split(":")[2]) < 60000))
