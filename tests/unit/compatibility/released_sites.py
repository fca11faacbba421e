"""Two rooms with the disks of a release's main site and far server."""

import imaplib
import shlex
import time
from pathlib import Path
from unittest.mock import patch

from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.far_copy import takeover_test
from hamail.disaster_recovery.far_copy.history.file_kinds import FileKind, kind_of
from hamail.disaster_recovery.far_copy.history.reading import HistoryReader
from hamail.disaster_recovery.far_copy.readiness.messages import Readiness
from hamail.services.mail import losses
from tests.released.servers import Servers
from tests.unit.compatibility.released_room import (
    SAME_SEPARATOR,
    STORAGE,
    mails_in,
    mount_storage,
)
from tests.unit.disaster_recovery.backup.room import MOUNT, UID, USERS, WORK, Room, is_2_4
from tests.unit.disaster_recovery.backup.room_commands import RoomNode
from tests.unit.disaster_recovery.far_copy.two_rooms import FAR_RESOURCE, SERVER, FarServer, TwoRooms
from tests.unit.services.support import sh

WITH_MDBOX = "dora@example.test"
ALICE = "alice@example.test"
BOB = "bob@example.test"
CAROL = "carol@example.test"
BOXES = f"{STORAGE}/var/vmail/boxes"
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
        takeover_test.rehearse = takeover_test.test_live = lambda *_: Readiness()  # There is no Postfix to test.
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
        """Dovecot may open the tree only after a takeover, or before the migration."""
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
        return facts

    @property
    def history(self):
        return HistoryReader([self.far.path(STORAGE)])

    def held(self):
        """Return the kinds of the holds of each unit that has any."""
        labels = {unit: self.history.newest(unit).label for unit in self.history.units()}
        return {unit: [hold.kind for hold in label.holds] for unit, label in labels.items() if label.holds}

    def maildir_objects(self, unit):
        """Return the objects of the mails in a unit's inherited state, and of those that later states have named."""
        inherited = set()
        later = set()
        for stored in self.history.states(unit):
            for change in self.history.changes(unit, stored):
                if change.entry and kind_of(change.path) is FileKind.MAIL:
                    (inherited if stored.state.label.is_inherited else later).update(change.entry.objects)
        return inherited, later

    def restore(self, user):
        self.hamailctl("restore", user, "--backup", "far-copy", "--in-place", "--yes").check()


def go_back_to_the_time_of(recorded):
    """Otherwise the set-aside mail would have expired."""
    shift_s = recorded.document("status")["at_ms"] / 1000 + 60 - time.time()
    real_time = time.time
    patch("time.time", lambda: real_time() + shift_s).start()


def released_sites(version):
    recorded = Servers(version, "far")
    go_back_to_the_time_of(recorded)
    return recorded, ReleasedSites(recorded)


def noted():
    return {loss.key: loss.mails for loss in losses.current(STORAGE)}
