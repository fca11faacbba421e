"""The copier with a real Dovecot. The far side is a second folder, and a script stands in for SSH."""

import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path

import pytest
from msgspec.structs import replace

from hamail.admin.far import changes, dsync, two_way
from hamail.admin.far.copier import Copier
from hamail.admin.far.protocol import StoreRecord
from hamail.core.model.jobs import INCOMPLETE, FarFacts
from hamail.services.dovecot.uid_reuse_guard import raise_next_uids
from hamail.system.errors import HamailError, SetupError
from hamail.system.processes import boottime_s
from tests.unit.admin.backup.room import CONFIG, MOUNT, UID, WORK, Room, inside, mail, quiet, tokens_in
from tests.unit.services.support import sh

pytestmark = [pytest.mark.privileged, pytest.mark.needs("dovecot")]
FAR, SCRIPT, FAR_CONFIG = WORK / "far", WORK / "ssh", WORK / "far.conf"
SSH = f"""far="env -i PATH=/usr/bin doveadm -c {FAR_CONFIG}"
[ "$1" = list ] && exec $far -f tab fetch -u "$2" "mailbox mailbox-guid guid uid flags" all
[ "$1" = folders ] && exec $far -f tab mailbox status -u "$2" guid '*'
exec $far dsync-server -u "$2"
"""


class Sides(Room):
    def __init__(self, form: str = "maildir") -> None:
        super().__init__(form, postfix=True)
        sh("install", "-d", "-o", str(UID), FAR)
        FAR_CONFIG.write_text(CONFIG.read_text().replace("~/mail", f"{FAR}/%{{user}}"))
        SCRIPT.write_text(SSH)
        changes.FRESH_NS = 0
        self.answer = StoreRecord(facts=FarFacts(taken_over=False, closed=False))
        self.copier = Copier(self.store, "far", 2)
        self.dsync = dsync.Dsync(str(CONFIG), [["/bin/sh", str(SCRIPT)]] * 2)
        self.copier._dsync = self.dsync
        self.copier._far_offset_ms = 0
        self.copier.accounts.advance = lambda *_: None
        self.copier.accounts.introduced = set(self.users)
        for user in self.users:
            self.save(user, f"first{user}")

    def ask(self, _request: object, _facts: FarFacts, turn: int) -> StoreRecord:
        self.answer = replace(self.answer, turn=self.answer.turn + (self.answer.turn >= turn))
        return self.answer

    def save(self, user: str, token: str, far: bool = False, folder: str = "INBOX") -> None:
        command = ["doveadm", *("-c", FAR_CONFIG) * far, "save", "-u", user, "-m", folder]
        subprocess.run(command, input=mail(token), check=True)

    def merge(self, name: str) -> None:
        user = self.copier.copies.users[name]

        def forget() -> None:
            changes.forget_deleted_folders(replace(user, paths=[*user.paths, str(FAR / name)]))

        two_way.merge(self.dsync, name, user, forget)

    def tokens(self, user: str, far: bool = True) -> list[str]:
        return sorted(tokens_in(self.doveadm(*("-c", FAR_CONFIG) * far, "fetch", "-u", user, "body", "all")))

    def settle(self) -> FarFacts:
        """Take turns until one has nothing to do."""
        for _ in range(8):
            self.copier.turn(self)
            if not self.copier.copies.running and self.copier.facts.good_ms != INCOMPLETE:
                break
            wait(self.copier.copies.running.values())
        return self.copier.facts


def only_changes(form: str) -> None:
    sides = Sides(form)
    before = sides.settle()
    assert sides.tokens("ann") == ["firstann"] and before.good_ms > 0, before
    assert sides.settle().syncs == before.syncs, "idle users are left alone"
    bob = sides.copier.copies.record.users["bob"]
    sides.doveadm("mailbox", "create", "-u", "ann", "Work")
    sides.save("ann", "second")
    sides.doveadm("move", "-u", "ann", "Work", "mailbox", "INBOX", "uid", "1")
    saved_ms = boottime_s() * 1000
    sides.copier.turn(sides)
    assert sides.copier.facts.good_ms < saved_ms < sides.settle().good_ms
    assert sides.tokens("ann") == ["firstann", "second"] and sides.copier.copies.record.users["bob"] is bob
    assert sides.copier.copies.record.users["ann"].mails == 2

    # Both sides get mail after a takeover.
    raise_next_uids(str(FAR), quiet)
    sides.save("ann", "there", far=True)
    sides.save("ann", "here")
    sides.merge("ann")
    assert sides.tokens("ann") == sides.tokens("ann", far=False) == ["firstann", "here", "second", "there"]


@pytest.mark.parametrize("form", ["maildir", "mdbox", "sdbox"])
def test_only_changed_users_are_copied_and_a_merge_keeps_both_sides(form: str) -> None:
    inside(only_changes, form, timeout_s=120)


def busy_merge(form: str) -> None:
    sides = Sides(form)
    sides.settle()
    raise_next_uids(str(FAR), quiet)
    here, there = ([f"{side}{number}" for number in range(40)] for side in ("here", "there"))

    def send(tokens: list[str]) -> None:
        for token in tokens:
            sides.save("ann", token, far=tokens is there)
            time.sleep(0.1)

    with ThreadPoolExecutor() as pool:
        senders = [pool.submit(send, tokens) for tokens in (here, there)]
        while not all(sender.done() for sender in senders):
            with suppress(HamailError):
                sides.merge("ann")
    sides.merge("ann")
    wanted = sorted(["firstann", *here, *there])
    assert sides.tokens("ann") == sides.tokens("ann", far=False) == wanted, sides.tokens("ann", far=False)


@pytest.mark.parametrize("form", ["maildir", "mdbox"])
def test_mail_that_arrives_on_both_sides_during_a_merge_is_there_once(form: str) -> None:
    inside(busy_merge, form, timeout_s=300)


def folders_in_conflict(form: str) -> None:
    sides = Sides(form)

    def change(verb: str, folder: str, far: bool) -> None:
        sides.doveadm(*("-c", FAR_CONFIG) * far, "mailbox", verb, "-u", "ann", folder)

    def uids(far: bool) -> dict[tuple[str, ...], str]:
        """Return each mail's GUID by its folder, UIDVALIDITY and UID."""

        def rows(*words: str) -> list[list[str]]:
            return [
                row.split("\t")
                for row in sides.doveadm(*("-c", FAR_CONFIG) * far, "-f", "tab", *words).splitlines()[1:]
            ]

        validity = dict(rows("mailbox", "status", "-u", "ann", "uidvalidity", "*"))
        return {
            (box, validity[box], uid): guid for box, uid, guid in rows("fetch", "-u", "ann", "mailbox uid guid", "all")
        }

    for folder in ("A", "B", "Again", "hamail-alerts"):
        change("create", folder, False)
        sides.save("ann", "old", folder=folder)
    sides.settle()
    sides.save("ann", "alert", folder="hamail-alerts")
    sides.settle()
    assert sides.tokens("ann") == ["alert", "firstann", *["old"] * 4]
    raise_next_uids(str(FAR), quiet)
    shutil.rmtree(FAR / "bob")
    sides.save("bob", "second", far=True)
    change("delete", "Again", True)
    change("create", "Again", True)
    for far, deleted, kept in ((False, "A", "B"), (True, "B", "A")):
        change("delete", deleted, far)
        change("create", "Both", far)
        change("create", "Empty", far)
        for folder in (kept, "Both", "Again"):
            sides.save("ann", f"{folder.lower()}{far:d}", far, folder)
    before = uids(False), uids(True)
    sides.merge("ann")
    sides.merge("bob")
    wanted = ["a1", "again0", "again1", "alert", "b0", "both0", "both1", "firstann", *["old"] * 4]
    assert sides.tokens("ann") == sides.tokens("ann", far=False) == wanted, sides.tokens("ann")
    assert sides.tokens("bob") == sides.tokens("bob", far=False) == ["firstbob", "second"]
    after = uids(False)
    assert all(after.get(uid, guid) == guid for seen in before for uid, guid in seen.items()), (before, after)
    assert not sides.settle().error


@pytest.mark.parametrize("form", ["maildir", "mdbox", "sdbox"])
def test_a_merge_keeps_the_mail_of_folders_that_were_deleted_or_created_twice(form: str) -> None:
    inside(folders_in_conflict, form, timeout_s=300)


def losses() -> None:
    sides = Sides()
    sides.settle()
    sides.doveadm("-c", FAR_CONFIG, "expunge", "-u", "ann", "mailbox", "INBOX", "all")
    sides.copier.copies.began_at = time.time()  # The daily comparison is due.
    facts = sides.settle()
    assert sides.tokens("ann", far=False) == ["firstann"], "the far side cannot delete mail here"
    assert facts.good_ms == INCOMPLETE and "ann" in facts.error and "bob" not in facts.error

    shutil.rmtree(FAR / "ann")
    sides.copier.copies.failed.clear()
    assert sides.settle().good_ms > 0 and sides.tokens("ann") == ["firstann"]

    shutil.rmtree(FAR / "bob")
    sides.answer = replace(sides.answer, turn=0)
    assert sides.settle().good_ms > 0 and sides.tokens("bob") == ["firstbob"], "a store that was set back is filled"

    shutil.rmtree(sides.home("bob"))
    sides.save("bob", "anew")
    assert not sides.settle().error and sides.tokens("bob") == ["anew", "firstbob"]

    for file in MOUNT.glob("home/*/mail/[nc][eu][wr]/*"):
        file.unlink()
    with pytest.raises(SetupError):
        sides.settle()
    sides.save("ann", "later")
    with pytest.raises(SetupError):
        sides.settle()
    assert sides.tokens("ann") == ["firstann"]


def test_a_loss_on_one_side_never_empties_the_other() -> None:
    inside(losses, timeout_s=120)


def paths_as_folders() -> None:
    sides = Sides("sdbox")
    sides.settle()
    for config in (CONFIG, FAR_CONFIG):
        config.write_text(config.read_text() + "mail_full_filesystem_access = yes\n")
    words = ["doveadm", "-c", CONFIG, *dsync.ONLY_MAILBOXES, "mailbox", "create", "-u", "ann"]
    assert subprocess.run([*words, "../../../elsewhere"], check=False).returncode
    assert not (MOUNT / "home/elsewhere").exists()
    sides.doveadm("-c", CONFIG, "mailbox", "create", "-u", "ann", "../../../elsewhere")
    assert (MOUNT / "home/elsewhere").exists(), "without the option, it would be a path"


def test_with_the_options_of_a_sync_dovecot_takes_no_folder_name_for_a_path() -> None:
    inside(paths_as_folders, timeout_s=120)


def not_copied() -> None:
    sides = Sides()
    sides.settle()
    (direct := sides.home("ann") / "mail/new/1.direct").write_bytes(mail("direct"))  # As Postfix delivers by itself.
    shutil.chown(direct, UID)
    for name in ("public/cur", "public/new"):
        (MOUNT / name).mkdir(parents=True)
    (MOUNT / "queue/hold/A").touch(0o700)
    (MOUNT / "queue/active/B").touch(0o700)
    arrived_ms = boottime_s() * 1000
    facts = sides.settle()
    assert facts.good_ms <= arrived_ms and facts.queued == 1 and Path(facts.ownerless) == MOUNT / "public"
    (MOUNT / "queue/active/B").unlink()
    assert sides.settle().good_ms > arrived_ms and "direct" in sides.tokens("ann")

    sides.answer = replace(sides.answer, facts=FarFacts(taken_over=True, closed=False))
    sides.save("ann", "late")
    assert sides.settle().taken_over and "late" not in sides.tokens("ann")


def test_what_is_not_copied_is_never_hidden() -> None:
    inside(not_copied, timeout_s=120)
