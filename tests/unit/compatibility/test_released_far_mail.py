"""The mail that a release's far server and main site have kept comes back, through two real Dovecots."""

import imaplib
import shlex
import time
from pathlib import Path
from unittest.mock import patch

import pytest

from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.set_aside import entries
from hamail.services.mail import losses
from tests.released.servers import FAR_COPIES, Servers
from tests.unit.compatibility.released_room import (
    SAME_SEPARATOR,
    STORAGE,
    comparable,
    mails_in,
    mount_storage,
    served_mails,
)
from tests.unit.disaster_recovery.backup.room import MOUNT, UID, USERS, WORK, Room, inside, is_2_4
from tests.unit.disaster_recovery.backup.room_commands import RoomNode
from tests.unit.disaster_recovery.far_copy.two_rooms import FAR_RESOURCE, SERVER, FarServer, TwoRooms
from tests.unit.services.support import sh

pytestmark = [pytest.mark.privileged, pytest.mark.slow, pytest.mark.needs("restic", "dovecot")]

WITH_MDBOX = "dora@example.test"
SCRIPTS = "/var/lib/hamail-far/scripts"


def account_of(user):
    name, domain = user.split("@")
    driver, folder = ("mdbox", "mdbox") if user == WITH_MDBOX else ("maildir", "Maildir")
    fields = f"userdb_mail={driver}:~/{folder}"
    if is_2_4():
        fields = f"userdb_mail_driver={driver} userdb_mail_path=~/{folder}"
    return f"{user}::{UID}:{UID}::{STORAGE}/var/vmail/boxes/{domain}/{name}::{fields}\n"


class ReleasedSites(TwoRooms):
    """Both sites have the recorded disks. The archive lacks the cluster's key, so `far add` is repeated."""

    def __init__(self, recorded):
        recorded.unpack(WORK)
        self.main = self._main_site(sorted({mail["user"] for mail in recorded.document("mails")}))
        self.far = FarServer()
        self.far.run("mount", "--bind", MOUNT, STORAGE)
        self.far.run("cp", "-a", f"{WORK}/n4{STORAGE}/.", STORAGE)
        self.far.run("cp", "-a", f"{WORK}/n4/var/lib/.", "/var/lib")
        RoomNode.__init__(self, self.main, FAR_RESOURCE)
        store = self.main.store
        self.main.store = Store(cluster=store.cluster, group=store.group, mounts=(STORAGE,), source=store.source)
        self.spared_machine = str(Path(f"/proc/{self.far.pid}/ns/net").readlink())
        self._copier_pid = 0
        self.hamailctl("far", "add", SERVER, "--yes").check()

    @staticmethod
    def _main_site(users):
        mount_storage()
        sh("cp", "-a", f"{WORK}/n1{STORAGE}/.", STORAGE)
        room = Room("maildir", users, extra=SAME_SEPARATOR)
        room.stop()
        (MOUNT / "home").rmdir()
        USERS.write_text("".join(map(account_of, users)))
        room.start()
        source = room.store.source.replace(str(MOUNT), str(STORAGE)).replace('"example"', '"lab"')
        room.store = Store(cluster="lab", group=room.store.group, mounts=(STORAGE,), source=source)
        return room

    def far_mails(self):
        """A far server opens no port, so Dovecot's IMAP process is started directly."""
        found = []
        for user in self.main.users:
            command = f"nsenter --target {self.far.pid} --mount --net doveadm exec imap -u {shlex.quote(user)}"
            with imaplib.IMAP4_stream(command) as client:
                for line in client.list()[1]:
                    if b"\\Noselect" not in line:
                        found += mails_in(client, user, line.decode().partition('"." ')[2].strip('"'))
        return found

    def kept_scripts(self):
        return {str(file): file.read_text() for file in self.far.path(SCRIPTS).rglob("*.sieve")}

    def copy_everything(self):
        facts = self.settle()
        assert facts.good_ms > 0 and not facts.error, facts


def go_back_to_the_time_of(recorded):
    """Otherwise the set-aside mail would have expired."""
    shift_s = recorded.document("status")["at_ms"] / 1000 + 60 - time.time()
    real_time = time.time
    patch("time.time", lambda: real_time() + shift_s).start()


def bring_everything_back(version):
    recorded = Servers(version, "far")
    go_back_to_the_time_of(recorded)
    sites = ReleasedSites(recorded)
    noted = {loss.user: loss.mails for loss in losses.current(STORAGE)}
    scripts = sites.kept_scripts()
    assert noted and scripts

    sites.copy_everything()
    far_mails = recorded.document("far-mails")
    assert comparable(sites.far_mails(), with_uids=True) == comparable(far_mails, with_uids=True)
    assert {loss.user: loss.mails for loss in losses.current(STORAGE)} == noted

    for user in noted:
        sites.hamailctl("restore", user, "--backup", "far-copy", "--in-place", "--yes").check()
    for entry in entries.list_entries([STORAGE]):
        for user in () if entry.is_tree else entry.users:
            sites.hamailctl("restore", user, "--backup", entry.name, "--in-place", "--yes").check()
    expected = comparable(recorded.document("mails"), with_uids=False)
    assert comparable(served_mails(sites.main), with_uids=False) == expected

    sites.copy_everything()
    assert comparable(sites.far_mails(), with_uids=False) == expected
    assert not losses.current(STORAGE)
    assert sites.kept_scripts() == scripts
    return sum(noted.values())


@pytest.mark.parametrize("recorded", FAR_COPIES, ids=str)
def test_the_kept_mail_outlasts_the_copier_and_is_restored(recorded):
    assert inside(bring_everything_back, recorded.version) > 0
