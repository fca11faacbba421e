"""Which paths of a single server's disk are its storage, with a real Dovecot and Postfix."""

import os
import shutil
from pathlib import Path

import pytest

from hamail.admin.mail_store.places import may_be_place
from hamail.admin.mail_store.user_list import all_accounts
from hamail.services.base.places import RECORD, Places
from hamail.system.errors import SetupError
from tests.unit.disaster_recovery.backup.plain_room import QUEUE, TOP, PlainRoom
from tests.unit.disaster_recovery.backup.room import CONFIG, UID, WORK, inside, is_2_4, write_maildir
from tests.unit.services.support import sh

in_a_room = pytest.mark.privileged, pytest.mark.needs("dovecot"), pytest.mark.needs("postfix")


def places_of(room: PlainRoom) -> set[str]:
    return {str(place) for place in room.store.refreshed().places if place != QUEUE}


def test_a_place_holds_what_is_below_it_and_nothing_beside_it():
    places = Places(["/home/ann/Maildir", "/var/vmail"])
    assert places.holds("/var/vmail") and places.holds("/home/ann/Maildir/cur/1")
    assert not any(map(places.holds, ("/", "/home/ann", "/var/vmail2", "/var/vmail/../lib")))
    assert places.are_below("/home/ann") and not places.are_below("/home/bob") and not places.are_below("/var/vmail")


@pytest.mark.parametrize(
    "path", ["/", "/home", "/etc/ssh", "/usr/bin/x", "/.hamail-jobs", "/var/lib/hamail/log", "/x/../etc", "x", "//etc"]
)
def test_the_system_is_never_a_place(path):
    assert not may_be_place(path)


def virtual_users() -> None:
    room = PlainRoom()
    room.fill(1)
    assert set(room.store.places) == {Path("/var/vmail"), QUEUE}
    assert not room.store.found.doubts and not room.store.found.elsewhere
    write_maildir(Path("/srv/archive/carl/mail"), ["old"])
    assert set(all_accounts(room.store)) == {"ann", "bob"}
    with pytest.raises(SetupError):
        room.store.refuse_repository_in(Path("/var/backups/mail"))
    room.store.refuse_repository_in(WORK / "repository")

    room.store.record_places()
    CONFIG.write_text("}")
    found = room.store.refreshed().found
    assert found.places == room.store.places and found.doubts


def system_users() -> None:
    room = PlainRoom(system=True)
    room.fill(1)
    assert places_of(room) == {"/home/ann/mail", "/home/bob/mail"}
    assert not room.store.holds(Path("/home/ann/thesis.txt"))
    room.store.record_places()
    room.add_user("carl")
    room.remove_user("bob")
    assert places_of(room) == {"/home/ann/mail", "/home/bob/mail", "/home/carl/mail"}

    # A user's link counts only if it leads to a folder of that user.
    Path("/srv/secret").mkdir(parents=True)
    link = Path("/home/carl/mail")
    link.symlink_to("/srv/secret")
    os.lchown(link, UID, UID)
    assert places_of(room) == {"/home/ann/mail", "/home/bob/mail"}
    os.chown("/srv/secret", UID, UID)
    assert "/srv/secret" in places_of(room)

    shutil.rmtree("/home/ann/mail")
    sh("mount", "-t", "tmpfs", "none", "/home/ann")
    found = room.store.refreshed().found
    assert found.elsewhere == (Path("/home/ann/mail"),) and not found.places.holds("/home/ann/mail")

    (TOP / RECORD).write_text("[")
    assert room.store.refreshed().found.doubts


def inboxes_in_homes() -> None:
    room = PlainRoom("mbox", ["ann"], system=True)
    if is_2_4():
        room.reconfigure("mail_path = ~/mail", "mail_path = ~/mail\nmail_inbox_path = ~/Mailbox")
    else:
        room.reconfigure("~/mail", "~/mail:INBOX=~/Mailbox")
    assert places_of(room) == {"/home/ann/mail", "/home/ann/Mailbox"}


@pytest.mark.slow
@pytest.mark.parametrize(
    "story", [pytest.param(story, marks=in_a_room) for story in (virtual_users, system_users, inboxes_in_homes)]
)
def test_only_the_mail_on_a_plain_disk_is_the_storage(story):
    inside(story)
