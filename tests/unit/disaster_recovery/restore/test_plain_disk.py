"""Backups and restores on a single server's root disk, with a real Dovecot and a real restic."""

import json
import os
import shutil
import time
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from hamail.admin.mail_store.room import is_short, spare_bytes
from hamail.admin.procedure.exit_codes import ExitCode
from hamail.config.cluster import parse_cluster
from hamail.disaster_recovery.backup import run
from hamail.disaster_recovery.backup.manifest import FOLDER, MANIFEST, TREE, Manifest, SavedService
from hamail.disaster_recovery.restore.all_mail import bare_single
from hamail.disaster_recovery.restore.all_mail.old_machine import OldMachine
from hamail.disaster_recovery.set_aside import entries
from hamail.services.backup.settings import load_record
from hamail.services.base.companion_table import OPENLDAP
from hamail.services.companions import openldap
from hamail.services.dovecot import uid_raise
from hamail.services.mail import drops, losses
from tests.unit.disaster_recovery.backup.plain_room import QUEUE, TOP, PlainRoom
from tests.unit.disaster_recovery.backup.room import UID, WORK, inside, quiet, write_maildir
from tests.unit.disaster_recovery.backup.room_commands import Kill, RoomNode
from tests.unit.disaster_recovery.restore.ldap_kit import SUFFIX, Directory
from tests.unit.disaster_recovery.restore.room_kit import all_tokens, append, restore
from tests.unit.services.support import sh

pytestmark = [pytest.mark.slow, pytest.mark.privileged, *map(pytest.mark.needs, ("dovecot", "postfix", "restic"))]

SNAPSHOT = TOP / FOLDER / TREE
ARCHIVE = Path("/srv/archive/Maildir")  # It looks like mail, but is none of Dovecot's.
GROWN = Path("/srv/mail")


def server_with_backup(form: str, *, system: bool) -> tuple[PlainRoom, RoomNode]:
    room = PlainRoom(form, system=system)
    room.fill(5)
    write_maildir(ARCHIVE, ["archived"])
    (ARCHIVE / "dovecot-uidlist").write_text("3 V1 N2\n")
    (QUEUE / "deferred" / "A1").write_text("queued")
    node = RoomNode(room)
    time.sleep(1.1)  # The plan's count compares whole seconds.
    node.hamailctl("backup", "run").check()
    return room, node


def other_files(room: PlainRoom) -> dict[Path, tuple[int, int]]:
    """Return the identity and the last change of all that a restore must leave alone."""
    paths = [*ARCHIVE.parent.rglob("*"), *QUEUE.glob("deferred/*"), *Path("/etc").rglob("*")]
    paths += [path for path in room.homes.glob("*/*") if room.is_system and path.name != "mail"]
    return {path: (path.lstat().st_ino, path.lstat().st_ctime_ns) for path in paths}


def next_uid(room: PlainRoom, user: str) -> int:
    return int(room.doveadm("mailbox", "status", "-u", user, "uidnext", "INBOX").rpartition("=")[2])


def assert_all_is_well(mount: Path = TOP) -> None:
    assert not (load_record(mount, "backup").lacking or drops.current(mount) or losses.current(mount))


def homes_of_system_users(form: str) -> None:
    room, node = server_with_backup(form, system=True)
    saved = all_tokens(room)
    in_snapshot = {str(path.relative_to(SNAPSHOT)) for path in (*SNAPSHOT.glob("*"), *SNAPSHOT.glob("home/*/*"))}
    assert in_snapshot == {"home", "var", "home/ann/mail", "home/bob/mail"}
    assert (SNAPSHOT / QUEUE.relative_to(TOP) / "deferred/A1").exists()
    node.hamailctl("backup", "test").check()
    node.hamailctl("drill", "restore", "--into", "/var/tmp", "--yes").check()
    assert_all_is_well()

    room.doveadm("expunge", "-u", "ann", "mailbox", "Sent", "all")
    node.hamailctl("restore", "ann", "--in-place", "--yes").check()
    assert all_tokens(room) == saved

    room.doveadm("expunge", "-u", "ann", "mailbox", "INBOX", "all")
    append(room, "ann", "INBOX", "newer")
    room.add_user("carl")
    append(room, "carl", "INBOX", "first")
    shutil.rmtree("/home/bob")
    Path("/home/ann/thesis.txt").write_text("finished")
    Path("/home/ann/.dovecot.sieve").symlink_to("mail/dovecot-uidlist")
    before = other_files(room)
    done = restore(node)
    assert all_tokens(room) == {"ann": sorted([*saved["ann"], "newer"]), "bob": saved["bob"], "carl": ["first"]}
    assert other_files(room) == before and not done["problems"]
    assert Path("/home/bob").stat().st_uid == UID
    assert form == "mbox" or next_uid(room, "ann") > 1_000_000

    room.remove_user("carl")
    manifest = run.take_snapshot(room.store, [], quiet)
    assert "/home/carl/mail" in manifest.places and manifest.total.mails == 12


@pytest.mark.parametrize("form", ["maildir", "mdbox", "mbox"])
def test_only_the_mail_in_the_homes_is_saved_and_restored(form):
    inside(homes_of_system_users, form)


def killed_restores() -> None:
    room, node = server_with_backup("maildir", system=True)
    append(room, "ann", "INBOX", "newer")
    expected = all_tokens(room)
    room.doveadm("expunge", "-u", "bob", "mailbox", "INBOX", "all")
    before = other_files(room)
    rename = os.rename

    def die_at(number: int) -> None:
        """Make the command's process end just before one of the renames that move a mail folder."""
        count = iter(range(number))

        def deadly_rename(old, new, **folders):
            if old == "mail" and next(count, None) is None:
                os._exit(9)
            rename(old, new, **folders)

        os.rename = deadly_rename

    for number in (1, 1, 1):  # Each run gets one rename further.
        assert node.hamailctl("restore", "--all", "--yes", enter=lambda n=number: die_at(n)).code != 0
        assert "dovecot" not in node.cluster.running
    node.hamailctl("restore", "--all", "--yes", kill_at=Kill(point=60))
    restore(node)
    assert all_tokens(room) == expected and other_files(room) == before


def test_a_killed_restore_is_continued():
    inside(killed_restores)


def nearly_full_disk() -> None:
    room, node = server_with_backup("maildir", system=True)
    room.fill(20, 200_000)
    node.hamailctl("backup", "run").check()
    append(room, "ann", "INBOX", "newer")
    expected = all_tokens(room)
    sh("fallocate", "-l", str(spare_bytes(TOP) - 3_000_000), "/srv/ballast")
    before = other_files(room)
    assert node.hamailctl("restore", "--all", "--yes").code == ExitCode.REFUSED
    restore(node, "--overwrite")
    assert all_tokens(room) == expected and other_files(room) == before and not is_short(TOP)

    # Now the backup would fit only into the reserve, which the rest of the machine needs too.
    node.hamailctl("backup", "run", "--keep", "full").check()
    room.doveadm("expunge", "-u", "ann", "mailbox", "*", "all")
    sh("rm", "-rf", "/srv/ballast", TOP / entries.FOLDER, SNAPSHOT)
    sh("fallocate", "-l", str(spare_bytes(TOP) - 1_000_000), "/srv/ballast")
    assert node.hamailctl("restore", "--all", "--yes", "--overwrite").code == ExitCode.REFUSED


def test_a_restore_leaves_the_reserve_of_the_root_disk_free():
    inside(nearly_full_disk)


def raised_uids() -> None:
    room = PlainRoom(system=True)
    room.fill(1)
    write_maildir(ARCHIVE, ["archived"])
    (ARCHIVE / "dovecot-uidlist").write_text("3 V1 N2\n")
    before = other_files(room)
    assert uid_raise.raise_uids("/", quiet) == (0, [])  # Nothing is walked until the places are recorded.
    room.store.record_places()
    for _ in range(2):
        earlier = next_uid(room, "ann")
        room.stop()
        uid_raise.raise_uids("/", quiet)
        room.start()
        append(room, "ann", "INBOX", "new")
        assert next_uid(room, "ann") > earlier + 1_000_000
    assert other_files(room) == before


def test_uids_are_raised_only_in_the_places():
    inside(raised_uids)


def directory_on_a_new_machine() -> None:
    directory = Directory("slapd", 0, "")
    directory.add("accounts", parent="")
    directory.add("anna")
    manifest = Manifest(cluster="c", group="mail", mounts=["/"], places=[])
    folder = "/var/lib/ldap"
    manifest.local_services[OPENLDAP.title] = SavedService(units=["slapd"], places={folder: folder})
    old = WORK / "old"
    manifest.dumps_folder(old).mkdir(parents=True)
    (manifest.dumps_folder(old) / openldap.DUMPS.replace("*", "1")).write_bytes(openldap.dump(SUFFIX))
    (old / "var/lib").mkdir(parents=True)
    for saved in ("/etc", folder):
        sh("cp", "-aT", saved, f"{old}{saved}")
    (old / "var/lib/ldap/data.mdb").write_text("torn")
    directory.add("of-the-new-machine")
    systemd = SimpleNamespace(stop=lambda _: directory.stop(), start=lambda _: directory.start())
    machine = SimpleNamespace(systemd=systemd, run_checked=sh)
    assert not bare_single.install_services(machine, OldMachine(old, manifest), manifest, WORK / "replaced")
    assert directory.names() == {"anna"} and (WORK / "replaced/var/lib/ldap/data.mdb").exists()


@pytest.mark.needs("slapd")
def test_a_new_machine_gets_its_directory_from_the_dump():
    inside(directory_on_a_new_machine)


def repository_names_other_folders() -> None:
    room, node = server_with_backup("maildir", system=False)
    saved = all_tokens(room)
    manifest = run.take_snapshot(room.store, [], quiet)
    for folder in ("/srv/archive", "/etc/dovecot"):
        sh("mkdir", "-p", f"{SNAPSHOT}{folder}/planted")
        manifest.places.append(folder)
    (TOP / FOLDER / MANIFEST).write_bytes(msgspec.json.encode(manifest))
    run.save_snapshot(room.repository(), manifest)
    before = other_files(room)
    restore(node)
    assert all_tokens(room) == saved and other_files(room) == before


def test_a_backup_cannot_name_a_folder_that_is_no_mail():
    inside(repository_names_other_folders)


def mail_on_another_disk() -> None:
    room = PlainRoom(system=True)
    sh("mount", "-t", "tmpfs", "-o", f"uid={UID}", "none", "/home/bob")
    room.fill(2)
    manifest = run.take_snapshot(room.store, [], quiet)
    assert manifest.lacking.keys() == {"bob"}
    room.remove_user("bob")
    assert any("/home/bob/mail" in sentence for sentence in run.take_snapshot(room.store, [], quiet).all_lacking())


def test_mail_on_another_disk_is_reported():
    inside(mail_on_another_disk)


def grow(room: PlainRoom, node: RoomNode) -> None:
    """Move the mail, the queue and the set-aside mail to a disk of their own."""
    room.stop()
    sh("mount", "--mkdir", "-t", "tmpfs", "-o", "mode=755", "none", GROWN)
    (GROWN / "var").mkdir()
    for old, new in ((room.homes, "var/vmail"), (QUEUE, "queue"), (TOP / entries.FOLDER, entries.FOLDER)):
        sh("mv", old, GROWN / new)
    room.homes.symlink_to(GROWN / "var/vmail")
    settings = Path("/etc/postfix/main.cf")
    settings.write_text(settings.read_text().replace(str(QUEUE), f"{GROWN}/queue"))
    os.utime(settings, (1, 1))
    state = node.cluster.cluster_state
    group = parse_cluster(state.config.source, "cluster.toml").groups["mail"]
    disk = replace(group.resources[0], parameters={"device": "/dev/disk/by-label/mail", "directory": str(GROWN)})
    group = replace(group, resources=(disk, *group.resources[1:]))
    node.cluster.cluster_state = replace(state, spec=replace(state.spec, groups={"mail": group}))
    room.store = type(room.store)(cluster="example", group=group, mounts=(GROWN,), source=state.config.source)
    room.start()


def growth(form: str) -> None:
    room, node = server_with_backup(form, system=False)
    saved = all_tokens(room)
    append(room, "bob", "INBOX", "aside")
    (entry,) = restore(node, "--exact")["set_aside_names"]
    grow(room, node)
    room.doveadm("expunge", "-u", "ann", "mailbox", "Sent", "all")
    node.hamailctl("backup", "run").check()
    assert_all_is_well(GROWN)
    listed = room.repository().backups()
    assert len(listed) == len(json.loads(node.hamailctl("backup", "list", "--json").output)["backups"]) == 2
    assert msgspec.json.decode((GROWN / FOLDER / MANIFEST).read_bytes(), type=Manifest).total.mails == 9

    node.hamailctl("restore", "ann", "--since", "1d", "--in-place", "--yes").check()
    node.hamailctl("restore", "bob", "--backup", entry, "--in-place", "--yes").check()
    expected = {"ann": saved["ann"], "bob": sorted([*saved["bob"], "aside"])}
    assert all_tokens(room) == expected

    room.doveadm("expunge", "-u", "ann", "mailbox", "INBOX", "all")
    (GROWN / "other").write_text("stays")
    done = restore(node, "--backup", listed[0].short_id)
    assert all_tokens(room) == expected and not done["problems"]
    assert room.homes.is_symlink() and (GROWN / "other").exists()
    node.hamailctl("backup", "run").check()
    assert_all_is_well(GROWN)


@pytest.mark.parametrize("form", ["maildir", "sdbox"])
def test_a_pair_restores_the_backups_of_its_single_server(form):
    inside(growth, form)
