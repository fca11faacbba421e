"""The copier with two real Dovecots. Setting them up takes seconds, so each story has several cases."""

import os
import shutil
import subprocess
from email.message import EmailMessage
from pathlib import Path

import pytest

from hamail.disaster_recovery.far_copy import dsync, protocol, restores
from hamail.disaster_recovery.far_copy.mirror.sides import Sides
from hamail.disaster_recovery.far_copy.unmerged import unmerged_users
from hamail.disaster_recovery.set_aside import entries
from hamail.services.dovecot.mailboxes import overrides
from hamail.services.dovecot.uid_reuse_guard import raise_next_uids
from hamail.services.far.agent import FAR_PLAN
from hamail.services.mail import drops, losses
from hamail.system.errors import HamailError
from tests.unit.disaster_recovery.backup.room import CONFIG, MOUNT, UID, USERS, WORK, Room, inside, is_2_4, mail, quiet
from tests.unit.disaster_recovery.far_copy.mirror_rooms import Mirror, lose_mail, mail_files
from tests.unit.disaster_recovery.far_copy.two_rooms import FAR_DISK, lose_unnoticed
from tests.unit.disaster_recovery.set_aside.in_room_kit import USER_KEYS_2_3, USER_KEYS_2_4
from tests.unit.services.support import sh

pytestmark = [pytest.mark.privileged, pytest.mark.needs("dovecot")]
FORMS = pytest.mark.parametrize("form", ["maildir", "mdbox", "sdbox"])
LIMIT_2_3 = "mail_plugins = quota\nplugin {\n quota = count:all\n quota_vsizes = yes\n quota_max_mail_size = 1k\n}"
LIMIT_2_4 = "mail_plugins {\n quota = yes\n}\nquota all {\n}\nquota_mail_size = 1k"
SIEVE_2_4 = "protocol lmtp {\n mail_plugins {\n sieve = yes\n }\n}\nsieve_script personal {\n path = ~/sieve\n}"


def remove_indexes(home: Path) -> None:
    for file in list(home.rglob("dovecot*")):
        file.unlink()


def everyday(form: str) -> None:
    sites = Mirror(form, extra=SIEVE_2_4 if is_2_4() else "")  # Only that version of the tests has Pigeonhole.
    sites.main.fill(15)
    first = sites.settle()
    assert sites.expect_mirror("ann", "bob").syncs == first.syncs, "idle users are left alone"

    sites.save("ann", "large", size=200_000)
    sites.do("ann", "flags add", "\\Flagged work", "mailbox", "Sent")
    sites.do("ann", "move", "Trash", "mailbox", "INBOX", "uid", "1")
    sites.do("ann", "mailbox subscribe", "Sent")
    sites.do("ann", "mailbox rename", "Projects", "Work")
    sites.expect_mirror("ann")

    sites.do("ann", "mailbox delete", "Work")
    sites.do("ann", "mailbox create", "Work")
    sites.save("ann", "again", "Work")
    sites.do("ann", "expunge", "mailbox", "INBOX", "larger", "100k")
    sites.do("ann", "mailbox unsubscribe", "Sent")
    sites.expect_mirror("ann")
    sites.do("ann", "purge")
    sites.settle()
    assert not mail_files(sites.far.home("ann"), "large")

    script, link = Path("sieve" if is_2_4() else "mail", "filter.sieve"), Path(".dovecot.sieve")
    sh("install", "-d", "-o", str(UID), sites.main.home("bob") / script.parent)
    (sites.main.home("bob") / link).symlink_to(script)
    for text in ("keep;", "discard;"):
        (sites.main.home("bob") / script).write_text(text)
        sites.settle()
        assert (sites.far.home("bob") / link).read_text() == text
    (sites.main.home("bob") / script).unlink()
    sites.settle()
    assert not (sites.far.home("bob") / script).exists()
    assert not entries.list_entries([MOUNT]), "what clients delete is not set aside"
    assert not losses.current(MOUNT)

    shutil.rmtree(sites.main.home("bob"))
    drops.accept(MOUNT, {})
    facts = sites.settle()
    assert "bob" in facts.left_over and len(sites.far.tokens("bob")) == 15 and not sites.main.home("bob").exists()


@FORMS
def test_all_that_clients_do_is_mirrored(form: str) -> None:
    inside(everyday, form)


def losses_there(form: str) -> None:
    sites = Mirror(form)
    sites.main.fill(10, users=["ann"])
    sites.settle()
    wanted = sites.main.tokens("ann")
    home = sites.far.home("ann")

    mail_files(home, wanted[0])[0].unlink()
    sites.expect_mirror("ann")

    file = mail_files(home, wanted[1])[0]
    os.truncate(file, file.stat().st_size - 60)
    sites.save("ann", "masking")
    sites.expect_mirror("ann")

    file = mail_files(home, wanted[2])[0]
    times = file.stat()
    file.write_bytes(file.read_bytes().replace(f"TOKEN-{wanted[2]}".encode(), f"TOKEM-{wanted[2]}".encode()))
    os.utime(file, ns=(times.st_atime_ns, times.st_mtime_ns))
    sites.kill_copier()  # A new one has the files read again at once.
    sites.expect_mirror("ann")

    remove_indexes(home)
    sites.expect_mirror("ann")

    sites.far.doveadm("flags", "add", "-u", "ann", "\\Deleted", "mailbox", "Sent")
    sites.far.doveadm("mailbox", "rename", "-u", "ann", "Archive", "Other")
    sites.far.doveadm("expunge", "-u", "ann", "mailbox", "Trash", "all")
    sites.expect_mirror("ann")

    shutil.rmtree(home)
    sites.kill_copier()
    sites.expect_mirror("ann")
    assert sites.main.tokens("ann") == sorted([*wanted, "masking"]) and not losses.current(MOUNT)


@FORMS
def test_loss_on_the_far_server_is_noticed_and_repaired(form: str) -> None:
    inside(losses_there, form)


def vanished_from_new() -> None:
    sites = Mirror("maildir", ["ann"])
    for token in ("first", "second"):
        sites.save("ann", token)
    sites.settle()
    shutil.rmtree(sites.far.path(FAR_PLAN.with_name("inventory")))  # As if the mail had come after the last check.
    lose_unnoticed(sites.far, "ann", "first")
    sites.settle()
    assert mail_files(sites.far.home("ann"), "first")

    unlisted = sites.far.home("ann") / "mail/unlisted/cur"  # Its file makes up for the lost one in a count.
    unlisted.mkdir(parents=True)
    (unlisted / "file").touch()
    lose_unnoticed(sites.far, "ann", "second")
    sites.settle()
    assert mail_files(sites.far.home("ann"), "second")
    sites.expect_mirror("ann")


def test_a_far_mail_that_dovecot_lists_without_its_file_is_copied_again() -> None:
    inside(vanished_from_new)


def losses_here(form: str) -> None:
    sites = Mirror(form, extra="mdbox_rotate_size = 100")
    tokens = sites.main.fill(20)
    sites.settle()

    lose_mail(sites, "ann", tokens["ann"][0])
    sites.expect_mirror("ann")
    assert sites.kept("ann") == [tokens["ann"][0]]

    remove_indexes(sites.main.home("bob") / "mail" / ("mailboxes/Sent" if "dbox" in form else ""))
    sites.do("bob", "force-resync", "*")
    sites.expect_mirror("bob")
    assert not sites.kept("bob")

    before = {user: sites.far.tokens(user) for user in tokens}
    for user in tokens:
        sh("cp", "-a", sites.main.home(user), WORK / user)
        for file in mail_files(sites.main.home(user))[1:]:
            file.unlink()
    sites.do("ann", "force-resync", "*")
    sites.save("ann", "meanwhile")
    facts = sites.settle()
    assert facts.drop and not facts.error, facts
    assert sites.far.tokens("ann") == sorted([*before["ann"], "meanwhile"]) and sites.far.tokens("bob") == before["bob"]

    for folder in ("Sent", "Sent"):  # The second move only gives it a new UID.
        sites.do("ann", "move", folder, "mailbox", "*", "body", "TOKEN-meanwhile")
        assert sites.settle().drop and sites.far.tokens("ann") == sorted([*before["ann"], "meanwhile"])

    sites.hamailctl("storage", "accept-drop", "--yes").check()
    sites.expect_mirror("ann")
    assert not (sites.kept("ann") or losses.current(MOUNT) or entries.list_entries([MOUNT]))


@FORMS
def test_mail_that_the_main_site_loses_is_kept_and_a_sharp_drop_is_not_followed(form: str) -> None:
    inside(losses_here, form)


def lost_with_attributes() -> None:
    sites = Mirror("sdbox", ["ann"], extra=f"{USER_KEYS_2_4}\n{SIEVE_2_4}" if is_2_4() else USER_KEYS_2_3)
    for token in ("lost", "kept"):
        sites.save("ann", token)
    if is_2_4():
        subprocess.run(["doveadm", "sieve", "put", "-u", "ann", "-a", "filter"], input=b"keep;", check=True)
    sites.settle()
    next(sites.main.home("ann").rglob("u.1")).unlink()
    sites.do("ann", "force-resync", "*")
    sites.expect_mirror("ann")
    assert sites.kept("ann") == ["lost"]

    (sites.far.home("ann") / "attributes").unlink()
    assert sites.settle().error and losses.current(MOUNT), "a repair would remove what is left of the last copy"
    sites.hamailctl("storage", "accept-drop", "--user", "ann", "--yes").check()
    sites.expect_mirror("ann")


def test_a_user_with_own_keys_may_lose_mail_here_and_the_keys_there() -> None:
    inside(lost_with_attributes)


def lost_during_sync() -> None:
    sync = dsync.UserSync.sync
    doomed = WORK / "doomed"

    def lose_and_sync(sides: dsync.UserSync, *arguments: str, **options: bool) -> str:
        if doomed.exists():
            mail_files(Room.home("ann"), doomed.read_text())[0].unlink()
            doomed.unlink()
        return sync(sides, *arguments, **options)

    dsync.UserSync.sync = lose_and_sync
    sites = Mirror()
    tokens = sites.main.fill(20, users=["ann"])["ann"]
    sites.settle()
    sites.save("ann", "new")
    sites.do("ann", "flags add", "\\Flagged", "mailbox", "INBOX")
    doomed.write_text(tokens[5])
    sites.expect_mirror("ann")
    assert sites.kept("ann") == [tokens[5]]

    sites.far.doveadm("flags", "add", "-u", "ann", "\\Deleted work", "mailbox", "INBOX")
    sites.far.doveadm("mailbox", "rename", "-u", "ann", "Archive", "Other")
    sites.do("ann", "expunge", "mailbox", "Sent", "uid", "1")
    sites.expect_mirror("ann")
    assert sites.kept("ann") == [tokens[5]]


def test_a_file_that_is_lost_between_the_check_and_the_sync_is_no_deletion() -> None:
    inside(lost_during_sync)


def lost_attachments(form: str) -> None:
    folder = MOUNT / "home/attachments"
    if is_2_4():
        settings = f"mail_ext_attachment_path = {folder}\nmail_ext_attachment {{\n fs posix {{\n }}\n}}"
    else:
        settings = f"mail_attachment_dir = {folder}\nmail_attachment_fs = sis posix"
    sites = Mirror(form, extra=settings)
    for token in ("one", "two"):
        message = EmailMessage()
        message.set_content(f"TOKEN-{token}")
        message.add_attachment(token.encode() * 60_000, maintype="application", subtype="octet-stream")
        subprocess.run(["doveadm", "save", "-u", "ann"], input=message.as_bytes(), check=True)
    sites.settle()
    wanted = sites.main.doveadm("fetch", "-u", "ann", "text", "all")
    for damage in (Path.unlink, lambda file: os.truncate(file, 1000)):
        damage(max((FAR_DISK / "mail/home/attachments").glob("*/*/*-*"), key=lambda file: file.stat().st_mtime_ns))
        assert sites.settle().good_ms > 0 and sites.far.doveadm("fetch", "-u", "ann", "text", "all") == wanted


@pytest.mark.parametrize("form", ["mdbox", "sdbox"])
def test_attachments_that_are_lost_or_cut_short_on_the_far_server_are_copied_again(form: str) -> None:
    inside(lost_attachments, form)


def restored(form: str) -> None:
    sites = Mirror(form)
    old = sites.main.fill(10, users=["ann"])["ann"]
    sh("cp", "-a", MOUNT / "home", WORK / "backup")
    sites.do("ann", "expunge", "mailbox", "INBOX", "uid", "1")
    sites.do("ann", "mailbox create", "New")
    for user, folder in (("ann", "INBOX"), ("ann", "New"), ("bob", "INBOX")):
        sites.save(user, f"newer{folder}", folder)
    sites.settle()

    def restore(exact: bool) -> None:
        restores.note_restore(sites.main.store, exact=exact)
        shutil.rmtree(MOUNT / "home")
        sh("cp", "-a", WORK / "backup", MOUNT / "home")
        raise_next_uids(str(MOUNT), quiet)

    restore(exact=False)
    sites.expect_mirror("ann", "bob")
    assert sites.main.tokens("ann") == sorted([*old, "newerINBOX", "newerNew"]) and not losses.current(MOUNT)
    assert sites.main.tokens("ann", "mailbox", "New") == ["newerNew"] and sites.main.tokens("bob") == ["newerINBOX"]
    assert restores.pending_restore(sites.main.store) is None

    restore(exact=True)
    sites.expect_mirror("ann")
    assert sites.far.tokens("ann") == sorted(old) and sites.set_aside("ann") == ["newerINBOX", "newerNew"]


@FORMS
def test_newer_far_mail_comes_home_after_a_restore_unless_it_was_exact(form: str) -> None:
    inside(restored, form)


def bad_mail(form: str) -> None:
    sites = Mirror(form, extra=(LIMIT_2_4 if is_2_4() else LIMIT_2_3) + "\nmdbox_rotate_size = 100")
    for token in ("before", "bad", "after"):
        sites.save("ann", token, size=3000)
    (bad,) = mail_files(sites.main.home("ann"), "bad")
    bad.chmod(0)
    facts = sites.settle()
    assert sites.far.tokens("ann") == ["after", "before"] and facts.good_ms > 0 and not facts.error, facts
    sites.save("ann", "later")
    sites.do("ann", "expunge", "mailbox", "INBOX", "uid", "1")
    sites.kill_copier()
    assert "ann" in sites.settle().lacking and sites.far.tokens("ann") == ["after", "later"]

    next(sites.main.home("ann").rglob(f"{bad.name.partition(':')[0]}*")).chmod(0o600)
    assert not sites.expect_mirror("ann").lacking

    if form == "maildir":
        for token in ("short", "behind"):
            sites.save("bob", token, size=3000)
        os.truncate(mail_files(sites.main.home("bob"), "short")[0], 500)
        assert "bob" in sites.settle().lacking and sites.far.tokens("bob") == ["behind"]

    # The far server has the only good copy of a mail in a folder that must be built again.
    mail_files(sites.main.home("ann"), "later")[0].chmod(0)
    sites.far.doveadm("expunge", "-u", "ann", "mailbox", "INBOX", "uid", "2")
    assert "ann" in sites.settle().lacking
    assert sites.far.tokens("ann") == ["after", "bad", "later"] and sites.kept("ann") == ["later"]


@FORMS
def test_one_bad_mail_costs_only_that_mail(form: str) -> None:
    inside(bad_mail, form)


def raw_folder(home: Path, name: str, token: str) -> None:
    """Leave a Maildir folder as procmail does."""
    folder = home / "mail" / name
    sh("install", "-d", "-o", str(UID), folder, folder / "cur", folder / "new", folder / "tmp")
    (folder / "new" / f"1700000000.{token}.host").write_bytes(mail(token))
    os.chown(folder / "new" / f"1700000000.{token}.host", UID, UID)


def folder_of(home: Path, form: str, name: str) -> Path:
    return home / "mail" / (f".{name}" if form == "maildir" else f"mailboxes/{name}/dbox-Mails")


def closed_folders(form: str) -> None:
    sites = Mirror(form)
    home = sites.main.home("ann")
    tokens = sites.main.fill(15, users=["ann"])["ann"]
    bad_names = ["R&D", "Entwürfe", "Entw&APw-rfe.5% a&b"] if form == "maildir" else []
    for number, name in enumerate(bad_names):
        raw_folder(home, f".{name}", f"raw{number}")
    facts = sites.settle()
    assert sites.far.tokens("ann") == sorted(tokens) and facts.good_ms > 0 and not facts.error, facts
    assert all(name in facts.lacking for name in bad_names[:2]), facts

    folder_of(home, form, "Sent").chmod(0)
    if form == "maildir":
        folder_of(home, form, "Archive").rename(folder_of(home, form, "Old&New"))
    sites.save("ann", "later")
    facts = sites.settle()
    assert "Sent" in facts.lacking and facts.good_ms > 0 and not facts.error, facts
    assert sites.far.tokens("ann") == sorted([*tokens, "later"]) and not losses.current(MOUNT)

    if form == "maildir":
        folder_of(home, form, "Old&New").rename(folder_of(home, form, "Archive"))
    folder_of(home, form, "Sent").chmod(0o700)
    folder_of(sites.far.home("ann"), form, "Trash").chmod(0)
    sites.save("ann", "third", "Sent")
    facts = sites.settle()
    assert "Trash" in facts.lacking and "Sent" not in facts.lacking and not facts.error, facts
    assert "third" in sites.far.tokens("ann", "mailbox", "Sent")

    folder_of(sites.far.home("ann"), form, "Trash").chmod(0o700)
    for number, name in enumerate(bad_names):
        folder_of(home, form, name).rename(folder_of(home, form, f"Good{number}"))
    assert not sites.expect_mirror("ann").lacking and not losses.current(MOUNT)


@FORMS
def test_a_folder_that_cannot_be_opened_costs_only_that_folder(form: str) -> None:
    inside(closed_folders, form)


def closed_in_a_merge() -> None:
    sites = Mirror()
    users = ["ann", "bob"]
    sites.main.fill(10)
    raw_folder(sites.main.home("ann"), ".R&D", "raw")
    sites.settle()
    sites.far_hamailctl("far", "takeover", "--yes").check()
    for user, folder in (("ann", "INBOX"), ("bob", "INBOX"), ("bob", "Sent")):
        sites.save(user, f"near{folder}", folder)
        sites.far.run(
            "sh", "-c", f"printf 'Subject: far\\n\\nTOKEN-far{folder}\\n' | doveadm save -u {user} -m {folder}"
        )
    raw_folder(sites.far.home("bob"), ".Entwürfe", "farraw")
    sent = folder_of(sites.main.home("bob"), "maildir", "Sent")
    sent.chmod(0)
    done = sites.hamailctl("far", "merge", "--yes")
    assert done.code == 1 and all(name in done.text for name in ("R&D", "Sent", "Entwürfe")), done.text
    assert all({"nearINBOX", "farINBOX"} <= set(sites.main.tokens(user, "mailbox", "INBOX")) for user in users)
    assert set(unmerged_users(sites.main.store)) == {"bob"}

    sent.chmod(0o700)
    folder_of(sites.far.home("bob"), "maildir", "Entwürfe").rename(folder_of(sites.far.home("bob"), "maildir", "Good"))
    sites.hamailctl("far", "merge", "--yes")
    assert {"nearSent", "farSent", "farraw"} <= set(sites.main.tokens("bob"))
    sites.expect_mirror("bob")


def test_a_folder_that_cannot_be_opened_does_not_stop_the_merge_of_the_others() -> None:
    inside(closed_in_a_merge)


def lost_during_rebuild(form: str) -> None:
    repair = Sides.repair
    doomed = WORK / "doomed"

    def repair_and_lose(sides: Sides, request, *arguments):
        answer = repair(sides, request, *arguments)
        if request is protocol.CLEAR_FOLDERS and doomed.exists():
            mail_files(Room.home("ann"), doomed.read_text())[0].unlink()
            sh("doveadm", "force-resync", "-u", "ann", "*")
            doomed.unlink()
            raise HamailError("the line is down")
        return answer

    Sides.repair = repair_and_lose
    sites = Mirror(form, extra="mdbox_rotate_size = 100")
    sites.main.fill(20, users=["ann"])
    sites.save("ann", "doomed")
    sites.settle()
    doomed.write_text("doomed")
    sites.far.doveadm("expunge", "-u", "ann", "mailbox", "INBOX", "uid", "1")
    sites.settle()
    sites.kill_copier()
    sites.expect_mirror("ann")
    assert not doomed.exists() and sites.set_aside("ann") == ["doomed"] and losses.current(MOUNT)


@FORMS
def test_a_file_that_is_lost_while_its_far_folder_is_built_again_is_set_aside(form: str) -> None:
    inside(lost_during_rebuild, form)


def not_copied() -> None:
    place = "mail_driver = maildir\n mail_path = {}" if is_2_4() else "location = maildir:{}"
    public = f"namespace news {{\n type = public\n prefix = News/\n separator = /\n {place.format(MOUNT / 'news')}\n}}"
    sites = Mirror(extra=public)
    sh("install", "-d", "-o", str(UID), MOUNT / "news", WORK / "outside")
    sites.save("ann", "own")
    assert not sites.expect_mirror().lacking

    sites.do("ann", "mailbox create", "News/All")
    sites.save("ann", "public", "News/All")
    USERS.write_text(f"{USERS.read_text()}carol::{UID}:{UID}::{WORK}/outside::\n")
    sh("cp", "-a", sites.main.home("ann"), MOUNT / "former")
    sh("cp", "-a", sites.main.home("ann"), FAR_DISK / "mail/home/renamed")
    sh("cp", "-a", sites.main.home("ann") / "mail", WORK / "outside")
    sites.main.stop()
    sites.main.start()
    facts = sites.expect_mirror()
    assert all(name in facts.lacking for name in ("News/", "carol", "former")) and "renamed" in facts.left_over, facts


def test_what_is_not_copied_is_named() -> None:
    inside(not_copied)


def with_prefix() -> None:
    sites = Mirror(apart=True, extra="namespace inbox {\n prefix = INBOX/\n}")
    sites.main.fill(20, users=["ann"])
    sites.settle()
    sites.do("ann", "expunge", "mailbox", "INBOX/Sent", "uid", "1")
    sites.far.doveadm("expunge", "-u", "ann", "mailbox", "INBOX/Archive", "uid", "1")
    sites.far.doveadm("expunge", "-u", "ann", "mailbox", "INBOX", "uid", "1")
    sites.expect_mirror("ann")
    assert not losses.current(MOUNT)


def test_folders_below_a_prefix_and_with_their_indexes_elsewhere_are_mirrored() -> None:
    inside(with_prefix)


def busy(form: str) -> None:
    sites = Mirror(form)
    sites.main.fill(40)
    sites.settle()
    with sites.main.busy() as clients:
        while clients.changes < 60:
            sites.settle(limit_s=3)
    sites.expect_mirror("ann", "bob")
    assert not losses.current(MOUNT)


@FORMS
def test_the_copy_is_a_mirror_after_clients_have_worked_and_the_copier_was_killed(form: str) -> None:
    inside(busy, form)


def paths_as_folders() -> None:
    room = Room("sdbox", extra="mail_full_filesystem_access = yes")
    room.fill(1)
    words = ["doveadm", "-c", CONFIG, *overrides.ONLY_MAILBOXES, "mailbox", "create", "-u", "ann"]
    assert subprocess.run([*words, "../../../elsewhere"], check=False).returncode
    assert not (MOUNT / "home/elsewhere").exists()
    room.doveadm("-c", CONFIG, "mailbox", "create", "-u", "ann", "../../../elsewhere")
    assert (MOUNT / "home/elsewhere").exists(), "without the option, it would be a path"


def test_with_the_options_of_a_sync_dovecot_takes_no_folder_name_for_a_path() -> None:
    inside(paths_as_folders, timeout_s=120)


def host_names() -> None:
    in_2_3 = "import_environment = $import_environment DOVECOT_HOSTNAME=NEW\n"
    in_2_4 = "import_environment {\n  DOVECOT_HOSTNAME = NEW\n}\n"
    setting = in_2_4 if is_2_4() else in_2_3
    room = Room(extra=setting.replace("NEW", "overridden") + setting.replace("NEW", "common"))
    (WORK / "mail").write_bytes(mail("named"))
    dsync.run(["doveadm", "save", "-u", "ann", WORK / "mail"])
    (file,) = mail_files(room.home("ann"), "named")
    assert ".common," in file.name


def test_the_copiers_doveadm_has_the_host_name_by_which_dovecot_recognises_a_stale_lock() -> None:
    """Dovecot writes that name into the names of Maildir files too, which are easier to catch than a lock."""
    inside(host_names, timeout_s=120)


def test_a_host_name_that_is_a_variable_is_not_passed_on_unexpanded(monkeypatch) -> None:
    printed = "import_environment {\n  DOVECOT_HOSTNAME = %{env:NAME}\n}\n"
    run = dsync.dovecot_commands.run
    monkeypatch.setattr(dsync.dovecot_commands, "run", lambda _words, limit_s: run(["/bin/echo", printed], limit_s))
    assert dsync._lock_environment.__wrapped__() == {}
