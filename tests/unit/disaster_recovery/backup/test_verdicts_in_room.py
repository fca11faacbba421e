"""What an administrator sees of a backup's verdict, with the real hamailctl, Dovecot and restic."""

import json
import shutil

import pytest

from hamail.disaster_recovery.backup.manifest import FOLDER, TREE
from hamail.services.backup.settings import load_record
from hamail.services.base.records import RECORDS
from tests.unit.disaster_recovery.backup.coverage_kit import move_away, namespace
from tests.unit.disaster_recovery.backup.room import FORMS, MOUNT, WORK, Room, inside, write_maildir
from tests.unit.disaster_recovery.backup.room_commands import RoomNode
from tests.unit.disaster_recovery.backup.spoil import spoil


def ask(node, words, code=0):
    done = node.hamailctl(*words.split(), "--json")
    assert done.code == code, done.text
    return json.loads(done.output)


def emptied_store(form):
    room = Room(form, users=("ann", "bob", "cy"))
    room.fill(6)
    node = RoomNode(room)
    full = ask(node, "backup test")["backup"]
    assert (full["users"], full["mails"]) == (3, 18)
    for user in room.users:
        room.doveadm("expunge", "-u", user, "mailbox", "*", "all")
    shutil.rmtree(MOUNT / RECORDS)
    ask(node, "backup test", 1)
    listed = ask(node, "backup list")["backups"]
    assert [(backup["mails"], backup["is_protected"]) for backup in listed] == [(18, True), (0, False)]
    print(node.hamailctl("backup", "list").check().text, node.hamailctl("backup", "test").text)
    assert ask(node, "drill restore --yes", 1)["verdict"] == "failed"
    print(node.hamailctl("storage", "accept-drop", "--dry-run").check().text)
    assert ask(node, "storage accept-drop --yes")["drop"]
    assert not ask(node, "backup test")["warnings"]


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_an_emptied_store_does_not_pass_until_that_is_accepted(form):
    inside(emptied_store, form)


def small_flaws():
    room = Room(extra=namespace("public", "Public/", MOUNT / "public"))
    room.fill(5)
    write_maildir(MOUNT / "public", ["p1", "p2"])
    node = RoomNode(room)
    assert not ask(node, "backup test")["warnings"]

    inbox = room.home("ann") / "mail/cur"
    for name, text in {"1600000000.wrong,S=9:2,": "Subject: migrated\n\nHello\n", "1600000001.empty:2,": ""}.items():
        (inbox / name).write_text(text)
        shutil.chown(inbox / name, 5000, 5000)
    result = ask(node, "backup test")
    print(*result["warnings"], sep="\n")
    assert (len(result["warnings"]), result["record"]["test_mails"]) == (2, 11)
    drill = ask(node, "drill restore --yes")
    assert (drill["mails"], drill["users"], len(drill["warnings"])) == (13, 2, 2), drill

    move_away(room.home("bob") / "mail/.Archive", "archive")
    result = ask(node, "backup test", 1)
    assert result["backup"]["lacks_mail"] and not result["record"]["test_error"]
    assert str(WORK / "archive") in result["record"]["lacking"][0]
    assert ask(node, "drill restore --yes", 1)["problems"] == result["record"]["lacking"]
    done = node.hamailctl("backup", "run")
    print(done.text, node.hamailctl("backup", "list").text)
    assert done.code == 1


@pytest.mark.slow
def test_bad_mails_are_warnings_and_lacking_mail_is_a_failure():
    inside(small_flaws)


def damaged_repository():
    room = Room()
    room.fill(5, size=2000)
    node = RoomNode(room)
    ask(node, "backup run")
    repository = room.repository()
    mail = next((room.home("bob") / "mail/cur").iterdir())
    spoil(repository, repository.backups()[-1], MOUNT / FOLDER / TREE / mail.relative_to(MOUNT))
    assert ask(node, "drill restore --yes", 1)["mails"] >= 5
    assert str(mail) in load_record(MOUNT, "backup").damage
    print(node.hamailctl("backup", "test").text, node.hamailctl("backup", "list").text)
    assert not ask(node, "backup list")["backups"][-1]["good"]
    node.hamailctl("backup", "repair", "--yes").check()
    record = ask(node, "backup test")["record"]
    assert (record["damage"], record["test_mails"]) == ("", 10)


@pytest.mark.slow
def test_damage_is_named_until_it_is_repaired():
    inside(damaged_repository, suite="trixie")  # The restic of Debian 12 cannot replace a pack.
