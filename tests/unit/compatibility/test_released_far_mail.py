"""A release's far copy migrates with all that it has kept, and that mail comes back, through two real Dovecots."""

import imaplib
import os
import re
import shlex
import shutil
import time
from pathlib import Path
from unittest.mock import patch

import pytest

from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.far_copy import holds, link, restores, takeover_test
from hamail.disaster_recovery.far_copy.history.file_kinds import FileKind, kind_of
from hamail.disaster_recovery.far_copy.history.reading import HistoryReader
from hamail.disaster_recovery.far_copy.readiness.messages import Readiness
from hamail.disaster_recovery.set_aside import entries
from hamail.services.mail import drops, losses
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


def in_original_folders(mails):
    return [mail | {"folder": re.sub(r"hamail-lost-\S+ ", "", mail["folder"]).replace(" ~ ", ".")} for mail in mails]


def bring_everything_back(version):
    recorded, sites = released_sites(version)
    noted_before = noted()
    scripts = sites.kept_scripts()
    assert noted_before and scripts

    assert not sites.copy_everything().left_over
    assert sites.held() == {f"user/{user}": [holds.LOSS] for user in noted_before}
    assert noted() == noted_before
    for user in (ALICE, BOB):
        inherited, later = sites.maildir_objects(f"user/{user}")
        assert inherited and later <= inherited  # So no mail has been sent again.
    assert not {"record.json", "accepted"} & {file.name for file in link.folder_path(sites.main.store).iterdir()}

    for user in noted_before:
        sites.restore(user)
    for entry in entries.list_entries([STORAGE]):
        for user in () if entry.is_tree else entry.users:
            sites.hamailctl("restore", user, "--backup", entry.name, "--in-place", "--yes").check()
    expected = comparable(recorded.document("mails"), with_uids=False)
    assert comparable(served_mails(sites.main), with_uids=False) == expected

    sites.copy_everything()
    assert not noted() and not sites.held()
    assert sites.kept_scripts() == scripts
    sites.far_hamailctl("far", "takeover", "--yes").check()
    assert comparable(sites.far_mails(), with_uids=False) == expected
    return sum(noted_before.values())


@pytest.mark.parametrize("recorded", FAR_COPIES, ids=str)
def test_the_kept_mail_outlasts_the_migration_and_is_restored(recorded):
    assert inside(bring_everything_back, recorded.version) > 0


def take_over(version, is_migrated):
    recorded, sites = released_sites(version)
    if is_migrated:
        sites.copy_everything()
    sites.far_hamailctl("far", "takeover", "--yes").check()
    served = comparable(in_original_folders(sites.far_mails()), with_uids=False)
    assert served == comparable(in_original_folders(recorded.document("far-mails")), with_uids=False)


@pytest.mark.parametrize("is_migrated", [False, True])
@pytest.mark.parametrize("recorded", FAR_COPIES, ids=str)
def test_a_takeover_serves_all_mail_before_and_after_the_migration(recorded, is_migrated):
    inside(take_over, recorded.version, is_migrated)


def miss_mail_without_a_note(version):
    """The notes are lost, and so are some mails. Clients have deleted others since the last copy."""
    recorded, sites = released_sites(version)
    (STORAGE / ".hamail-jobs/losses.json").unlink()
    expected = comparable(in_original_folders(recorded.document("far-mails")), with_uids=False)
    vanished, overwritten, *_ = sorted(Path(BOXES, "example.test/bob/Maildir").glob("[nc][eu][wr]/*"))
    vanished.unlink()
    overwritten.write_bytes(overwritten.read_bytes().swapcase())
    sites.main.doveadm("expunge", "-u", "alice@other.test", "mailbox", "INBOX", "1:3")

    sites.copy_everything()
    assert sites.held() == {f"user/{user}": [holds.LOSS] for user in (ALICE, BOB, CAROL, WITH_MDBOX)}
    assert noted() == {ALICE: 4, BOB: 2, CAROL: 0, WITH_MDBOX: 1}
    for user in noted():
        sites.restore(user)
    served = comparable(served_mails(sites.main), with_uids=False)
    assert [mail[0] for mail in expected if mail not in served] == ["alice@other.test"] * 3


@pytest.mark.parametrize("recorded", FAR_COPIES, ids=str)
def test_losses_that_the_release_has_not_noted_are_found_by_content(recorded):
    inside(miss_mail_without_a_note, recorded.version)


def miss_most_mail(version, cause):
    """Bob and the other Alice lack their mail when the far server migrates."""
    recorded, sites = released_sites(version)
    main = sites.main
    expected = comparable(in_original_folders(recorded.document("far-mails")), with_uids=False)
    accounts = USERS.read_text()
    if cause == "new disk":
        shutil.rmtree(BOXES)
        for record in ("far/record.json", "far/accounts.json", "losses.json", "mail-counts*"):
            for file in STORAGE.glob(f".hamail-jobs/{record}"):
                file.unlink()
        main.stop()
        USERS.write_text(account_of("new@example.test"))
        main.start()
    else:
        for user in (BOB, "alice@other.test"):
            main.doveadm("expunge", "-u", user, "mailbox", "*", "all")
    if cause == "restore":
        restores.note_restore(main.store, exact=False)
    elif cause == "drop":
        assert drops.observe(STORAGE, drops.FAR_COPY, {})

    sites.copy_everything()
    if cause == "restore":
        assert comparable(served_mails(main), with_uids=False) == expected
        return
    assert drops.current(STORAGE) and holds.DROP in sites.held()[f"user/{BOB}"]
    assert sites.far.path(USERS).read_text() == accounts
    sites.far_hamailctl("far", "takeover", "--yes").check()
    assert comparable(in_original_folders(sites.far_mails()), with_uids=False) == expected


@pytest.mark.parametrize("cause", ["drop", "restore", "new disk"])
@pytest.mark.parametrize("recorded", FAR_COPIES, ids=str)
def test_an_open_accident_of_the_whole_store_costs_no_mail(recorded, cause):
    inside(miss_most_mail, recorded.version, cause)


def leave_a_mailbox_over(version):
    _, sites = released_sites(version)
    home = f"{BOXES}/example.test/gone"
    sites.far.run("cp", "-a", f"{BOXES}/example.test/alice", home)
    assert sites.far.path(home).joinpath(".dovecot.sieve").is_symlink()
    for file in sites.far.path(home).rglob("*"):
        os.utime(file, (1e9, 1e9), follow_symlinks=False)

    name = sites.copy_everything().left_over
    assert name.startswith(home) and sites.held()[f"ownerless/{name}"] == [holds.LEFT_OVER]
    assert not {"Maildir", ".dovecot.sieve", "sieve"} & {file.name for file in sites.far.path(home).iterdir()}
    sites.hamailctl("storage", "accept-drop", "--yes").check()
    assert sites.copy_everything().left_over == name
    sites.hamailctl("storage", "accept-drop", "--user", name, "--yes").check()
    assert not sites.copy_everything().left_over and not sites.held()


@pytest.mark.parametrize("recorded", FAR_COPIES, ids=str)
def test_a_mailbox_of_nobody_leaves_the_tree_and_is_kept_until_it_is_given_up(recorded):
    inside(leave_a_mailbox_over, recorded.version)
