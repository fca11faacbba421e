"""What users have set up beside their mail survives a restore, and so does the mail of a disabled account."""

import json
import os
import re
import shutil

import pytest

from hamail.disaster_recovery.set_aside import entries
from hamail.services.dovecot import record_files
from hamail.services.mail import losses
from tests.unit.disaster_recovery.backup.room import MOUNT, UID, USERS, Room, inside, is_2_4
from tests.unit.disaster_recovery.backup.room_commands import RoomNode
from tests.unit.disaster_recovery.restore.kit import all_tokens, append, back_up, restore
from tests.unit.services.support import sh

PLUGINS_2_3 = f"""mail_plugins = acl
protocol imap {{
  mail_plugins = acl imap_acl
}}
imap_metadata = yes
mail_attribute_dict = file:%h/PLACEdovecot-attributes
namespace shared {{
  type = shared
  separator = /
  prefix = Shared/%%u/
  location = FORM:%%h/mail:INDEXPVT=~/PLACEprivate/%%u
  subscriptions = no
  list = children
}}
plugin {{
  acl = vfile
  acl_shared_dict = file:{MOUNT}/home/shared-mailboxes
  sieve = file:~/sieve;active=~/.dovecot.sieve
}}"""
PLUGINS_2_4 = f"""mail_plugins = acl
protocol imap {{
  mail_plugins = acl imap_acl
}}
imap_metadata = yes
mail_attribute {{
  dict file {{
    path = %{{home}}/PLACEdovecot-attributes
  }}
}}
namespace shared {{
  type = shared
  separator = /
  prefix = Shared/$user/
  mail_path = %{{owner_home}}/mail
  mail_index_private_path = ~/PLACEprivate/%{{owner_user}}
  subscriptions = no
  list = children
}}
acl_driver = vfile
acl_sharing_map {{
  dict file {{
    path = {MOUNT}/home/shared-mailboxes
  }}
}}
sieve_script personal {{
  path = ~/sieve
  active_path = ~/.dovecot.sieve
}}"""
# The attributes and the private indexes lie in the home, or among the mail.
LAYOUTS = [("maildir", "mail/"), ("mdbox", "")]


def ok(answer) -> list:
    assert answer[0] == "OK", answer
    return answer[1]


def write(room: Room, user: str, name: str, text: str) -> None:
    file = room.home(user) / name
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)
    sh("chown", "-hR", f"{UID}:{UID}", room.home(user))


def activate(room: Room, user: str, script: str) -> None:
    link = room.home(user) / ".dovecot.sieve"
    link.unlink(missing_ok=True)
    link.symlink_to(f"sieve/{script}.sieve")
    os.chown(link, UID, UID, follow_symlinks=False)


def set_up(room: Room, user: str, folder: str, reader: str) -> None:
    """Give a user one more of everything."""
    append(room, user, folder, f"in{folder}")
    with room.imap(user) as client:
        ok(client.setacl(folder, reader, "lrs"))
        ok(client.create(f"{folder}/Empty"))
        ok(client.deleteacl(f"{folder}/Empty", reader))
        ok(client.subscribe(f"{folder}/Empty"))
        for place in (folder, f"{folder}/Empty", '""'):
            ok(client.xatom("SETMETADATA", f'{place} (/private/vendor/test/{folder.lower()} "a value")'))
    write(room, user, f"sieve/{folder}.sieve", "keep;")
    activate(room, user, folder)
    write(room, user, f"notes/{folder}.txt", folder)
    write(room, user, ".dovecot.lda-dupes", f"replied in {folder}")
    write(room, user, "mail/plugin-state", folder)


def account(room: Room, user: str) -> dict:
    """Return what a client sees of a user's own folders and which others it sees, and the user's other files."""
    found = {}
    with room.imap(user) as client:
        names = sorted(line.decode().rpartition('"/" ')[2].strip('"') for line in ok(client.list()))
        found["folders"] = names
        found["subscribed"] = sorted(room.doveadm("mailbox", "list", "-s", "-u", user).split())
        for name in ['""', *(name for name in names if not name.startswith("Shared"))]:
            ok(client.xatom("GETMETADATA", f"(DEPTH infinity) {name} (/private/vendor/test)"))
            found[f"keys {name}"] = sorted(re.findall(r"/private/vendor/test/\w+", str(client.response("METADATA"))))
            if name != '""':
                found[f"acl {name}"] = sorted(room.doveadm("acl", "get", "-u", user, name).split())
    flags = room.doveadm("fetch", "-u", user, "flags", "not", "mailbox", "Shared/*")
    found["keywords"] = flags.count("Label")
    home = room.home(user)
    for pattern in (".dovecot.*", "sieve/*", "notes/*", "mail/plugin-state"):
        for file in home.glob(pattern):
            found[str(file.relative_to(home))] = (file.resolve().name, file.read_text(), file.lstat().st_uid)
    return found


def require_same(now: dict, expected: dict) -> None:
    different = {
        key: (now.get(key), expected.get(key)) for key in {*now, *expected} if now.get(key) != expected.get(key)
    }
    assert not different, different


def read_in_shared_folder(room: Room, *, marks: bool = False) -> bool:
    with room.imap("ann") as client:
        ok(client.select("Shared/bob/Team"))
        if marks:
            ok(client.store("1", "+FLAGS", "\\Seen"))
        return b"Seen" in ok(client.fetch("1", "FLAGS"))[0]


def furnished(form: str, place: str) -> tuple[Room, RoomNode]:
    plugins = (PLUGINS_2_4 if is_2_4() else PLUGINS_2_3).replace("FORM", form).replace("PLACE", place)
    room = Room(form, users=("ann", "bob", "eve"), extra=plugins)
    room.fill(1)
    set_up(room, "ann", "Old", "bob")
    set_up(room, "bob", "Team", "ann")
    return room, RoomNode(room)


def changes_since_the_backup(form: str, place: str) -> None:
    room, node = furnished(form, place)
    write(room, "ann", "deleted-since", "old")
    assert not read_in_shared_folder(room)
    back_up(node)
    (room.home("ann") / "deleted-since").unlink()
    set_up(room, "ann", "New", "eve")
    assert read_in_shared_folder(room, marks=True)
    with room.imap("ann") as client:
        ok(client.deleteacl("Old", "bob"))
    with room.imap("bob") as client:  # He has no newer mail.
        ok(client.create("Later"))
    (room.home("bob") / ".dovecot.sieve").unlink()
    expected = {user: account(room, user) for user in room.users}
    assert "Shared/ann/New" in expected["eve"]["folders"]
    assert restore(node, "--all")["as_in_backup"] == ["moves", "flags", "deletions"]
    for user in room.users:
        require_same(account(room, user), expected[user])
    assert read_in_shared_folder(room)


@pytest.mark.slow
@pytest.mark.parametrize(("form", "place"), LAYOUTS)
def test_a_full_restore_carries_over_what_users_have_set_up_since(form, place):
    inside(changes_since_the_backup, form, place, disk_mb=32)


def lost_home(form: str, place: str) -> None:
    room, node = furnished(form, place)
    assert read_in_shared_folder(room, marks=True)
    expected = {user: account(room, user) for user in room.users}
    back_up(node)
    shutil.rmtree(room.home("ann"))
    (MOUNT / "home/shared-mailboxes").write_text("shared/shared-boxes/user/ann/bob\n1\n")
    done = restore(node, "ann")
    assert done["is_lost_mailbox"] and done["extras"]["files"] and done["extras"]["metadata"], done
    for user in room.users:
        require_same(account(room, user), expected[user])
    assert read_in_shared_folder(room)
    assert not any(restore(node, "ann", "--in-place")["extras"].values())


@pytest.mark.slow
@pytest.mark.parametrize(("form", "place"), LAYOUTS)
def test_a_lost_mailbox_comes_back_with_all_that_its_user_has_set_up(form, place):
    inside(lost_home, form, place, disk_mb=32)


def set_accounts(room: Room, text: str) -> None:
    room.stop()
    USERS.write_text(text)
    room.start()


def disabled_during_the_restore() -> None:
    room = Room("mdbox")
    room.fill(1)
    node = RoomNode(room)
    back_up(node)
    append(room, "bob", "INBOX", "newer")
    expected = all_tokens(room)
    accounts = USERS.read_text()
    set_accounts(room, accounts.splitlines(keepends=True)[0])
    assert restore(node, "--all")["carried_over"] == 1
    assert not losses.current(MOUNT)
    back_up(node)
    shutil.rmtree(room.home("bob"))
    assert restore(node, "bob")["restored"] == 2
    set_accounts(room, accounts)
    assert all_tokens(room) == expected


@pytest.mark.slow
def test_a_disabled_account_is_restored_like_any_other():
    inside(disabled_during_the_restore, disk_mb=32)


def note_under_a_path() -> None:
    room = Room("mdbox")
    room.fill(1)
    node = RoomNode(room)
    back_up(node)
    append(room, "bob", "INBOX", "newer")
    expected = all_tokens(room)
    (name,) = restore(node, "--all", "--exact")["set_aside_names"]
    note = {f"{room.home('bob')}/mail": "The newer mail belongs to no known user."}  # So hamail 0.4.0 has left it.
    (MOUNT / entries.FOLDER / name / losses.SENTENCES).write_text(json.dumps(note))
    restore(node, "ann", "--backup", name, "--in-place")
    assert losses.current(MOUNT)
    restore(node, "bob", "--backup", name, "--in-place")
    assert all_tokens(room) == expected
    assert not losses.current(MOUNT)
    back_up(node)


@pytest.mark.slow
def test_a_note_that_is_filed_under_a_path_ends_when_its_mail_is_in_the_mailbox():
    inside(note_under_a_path, disk_mb=32)


@pytest.mark.parametrize(
    ("name", "older", "newer", "expected"),
    [
        ("subscriptions", b"V\t2\n\nA\nB\n", b"V\t2\n\nB\nC\n", b"V\t2\n\nB\nC\nA\n"),
        ("subscriptions", b"V\t2\n\nA\n", b"\0\0\0", b"V\t2\n\nA\n"),
        ("map", b"priv/a\n1\npriv/key\n2\n", b"priv/a\n3\nshared/b\n4\n", b"priv/a\n3\npriv/key\n2\nshared/b\n4\n"),
        ("map", b"priv/key\n2\n", b"garbled", b"priv/key\n2\n"),
        ("passwd", b"ann:a\n", b"ann:b\n", None),
    ],
)
def test_lists_of_records_are_joined_and_a_garbled_one_adds_nothing(name, older, newer, expected):
    assert record_files.joined(name, older, newer) == expected
