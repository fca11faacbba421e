"""`restore USER` takes mail from the far server's history, with two real Dovecots and the real commands."""

import os
import shutil
from collections import Counter

import pytest

from hamail.disaster_recovery.far_copy import holds
from hamail.services.dovecot.mailboxes.mail_reader import Mailbox, digest_of
from hamail.services.dovecot.mailboxes.users import find_user
from hamail.services.mail.mailtest import MESSAGE_ID_PREFIX
from tests.unit.disaster_recovery.backup.room import MOUNT, UID, USERS, inside, mail, quiet
from tests.unit.disaster_recovery.far_copy.history_rooms import (
    between_two_seconds,
    delete,
    lost_users,
    mail_files,
    open_holds,
    settled,
)
from tests.unit.disaster_recovery.far_copy.two_rooms import UNREACHABLE, TwoRooms
from tests.unit.disaster_recovery.far_copy.usual_server import (
    PUBLIC,
    doveadm_with_input,
    files_with,
    only,
    restore_deleted,
    save,
    usual_sites,
)
from tests.unit.services.support import sh

pytestmark = [pytest.mark.privileged, pytest.mark.slow, pytest.mark.needs("dovecot")]
DRIVERS = ["maildir", "mdbox", "sdbox"]
FROM_FAR_COPY = ("--backup", "far-copy", "--in-place", "--yes")


def filled(driver: str) -> tuple[TwoRooms, list[str]]:
    sites = TwoRooms(driver)
    tokens = sites.main.fill(10)["ann"]
    settled(sites)
    return sites, tokens


def file_under_a_former_uid() -> None:
    sites, tokens = filled("sdbox")
    main = sites.main
    for token in ("renumbered", "copied", "deleted"):
        save(sites, main, "ann", token)
    (old,) = files_with(main, "ann", "renumbered")
    main.doveadm("move", "-u", "ann", "INBOX", "mailbox", "INBOX", *only("renumbered"))
    main.doveadm("copy", "-u", "ann", "INBOX", "mailbox", "INBOX", *only("copied"))
    (new,) = files_with(main, "ann", "renumbered")
    old.hardlink_to(new)
    settled(sites)
    delete(sites, "ann", "deleted")
    settled(sites)
    assert restore_deleted(sites, "ann") == ["deleted"]
    assert main.tokens("ann") == sorted([*tokens, "renumbered", "copied", "copied", "deleted"])


def test_a_file_that_sdbox_has_kept_under_a_former_uid_does_not_double_its_mail():
    inside(file_under_a_former_uid)


def times(driver: str) -> None:
    sites, tokens = filled(driver)
    save(sites, sites.main, "ann", "early")
    settled(sites)
    sites.main.doveadm("expunge", "-u", "ann", "mailbox", "*", *only("early"))
    settled(sites)
    since = between_two_seconds()
    save(sites, sites.main, "ann", "purged")
    settled(sites)
    at = between_two_seconds()
    sites.main.doveadm("move", "-u", "ann", "Trash", "mailbox", "INBOX", *only("purged"))
    settled(sites)
    delete(sites, "ann", "purged", tokens[0])
    save(sites, sites.main, "ann", "brief")
    settled(sites)
    sites.main.doveadm("expunge", "-u", "ann", "mailbox", "*", *only("brief"))
    settled(sites)
    sites.hamailctl("restore", "ann", *FROM_FAR_COPY).check()
    assert sites.main.tokens("ann") == tokens[1:]
    sites.hamailctl("restore", "ann", "--at", at, "--to", "bob", "--folder", "INBOX", "--yes").check()
    assert {"early", "purged", "brief"} & set(sites.main.tokens("bob")) == {"purged"}
    for _ in range(2):
        sites.hamailctl("restore", "ann", "--since", since, "--in-place", "--yes").check()
        assert sites.main.tokens("ann") == sorted([*tokens, "purged", "brief"])


@pytest.mark.parametrize("driver", DRIVERS)
def test_at_and_since_find_mail_that_no_backup_has(driver):
    inside(times, driver)


def readable_digests(sites: TwoRooms, user: str) -> Counter[bytes]:
    """A plain fetch of all mail may stop at a garbled one, which stays in the mailbox."""
    live = Mailbox.live(find_user(sites.main.store.configs("dovecot"), user), quiet)
    guids = live.guids()
    live.read_each(guids)
    return Counter(content.digest for content in live.contents.values())


def lost_file(driver: str, is_overwritten: bool) -> None:
    sites, tokens = filled(driver)
    (file,) = mail_files(sites.main.home("ann"), tokens[0])
    if is_overwritten:
        file.write_bytes(os.urandom(file.stat().st_size))
    else:
        file.unlink()
    sites.settle()
    assert lost_users() == {"ann"}
    if driver == "mdbox" and is_overwritten:  # Dovecot cannot list such a mailbox.
        refused = sites.hamailctl("restore", "ann", *FROM_FAR_COPY)
        assert refused.code and f"{file}. " in refused.text and lost_users() == {"ann"}
        file.unlink()
        sites.main.doveadm("force-resync", "-u", "ann", "*", check=False)
    sites.hamailctl("restore", "ann", "--folder", "Archive", *FROM_FAR_COPY)
    settled(sites)
    assert lost_users() == {"ann"}
    done = sites.hamailctl("restore", "ann", *FROM_FAR_COPY).check()
    assert not lost_users()
    assert readable_digests(sites, "ann") == Counter(digest_of(mail(token)) for token in tokens), done.text
    settled(sites)
    assert not lost_users() and not open_holds(sites)
    if driver == "mdbox":
        sites.main.doveadm("force-resync", "-u", "ann", "*")
        assert sites.main.tokens("ann") == sorted(tokens)


@pytest.mark.parametrize("is_overwritten", [False, True])
@pytest.mark.parametrize("driver", DRIVERS)
def test_lost_mail_comes_back_and_only_a_restore_of_all_of_it_ends_the_loss(driver, is_overwritten):
    inside(lost_file, driver, is_overwritten)


def not_noticed() -> None:
    sites, tokens = filled("maildir")
    mail_files(sites.main.home("ann"), tokens[0])[0].unlink()
    os.truncate(mail_files(sites.main.home("ann"), tokens[1])[0], 0)
    sites.hamailctl("restore", "ann", *FROM_FAR_COPY).check()
    assert all(mail_files(sites.main.home("ann"), token) for token in tokens)


def test_mail_comes_back_even_if_the_copier_has_not_seen_its_loss():
    inside(not_noticed)


def unreadable_after_backup() -> None:
    sites, _ = filled("maildir")
    sites.hamailctl("backup", "run").check()
    save(sites, sites.main, "ann", "late")
    settled(sites)
    os.truncate(mail_files(sites.main.home("ann"), "late")[0], 0)
    UNREACHABLE.touch()
    assert "far copy" in sites.hamailctl("restore", "ann", "--yes").check().text
    UNREACHABLE.unlink()
    sites.hamailctl("restore", "ann", "--yes").check()
    assert mail_files(sites.main.home("ann"), "late")


@pytest.mark.needs("restic")
def test_any_restore_replaces_unreadable_mail_that_no_backup_has():
    inside(unreadable_after_backup)


def wrong_bytes() -> None:
    sites, tokens = filled("maildir")
    for token in tokens[:2]:
        mail_files(sites.main.home("ann"), token)[0].unlink()
    sites.settle()
    objects = (sites.far.path(MOUNT) / ".hamail-history/objects").glob("*/*")
    (file,) = [file for file in objects if f"TOKEN-{tokens[0]}".encode() in file.read_bytes()]
    file.write_bytes(file.read_bytes().replace(b"TOKEN-f", b"TOKEN-x"))
    done = sites.hamailctl("restore", "ann", *FROM_FAR_COPY)
    assert done.code == 1 and tokens[0] in "".join(done.text.split())
    assert sites.main.tokens("ann") == tokens[1:]
    settled(sites)
    assert lost_users() == {"ann"} and open_holds(sites) == {"user/ann": [holds.LOSS]}


def test_wrong_bytes_of_the_far_server_are_named_and_the_loss_stays():
    inside(wrong_bytes)


def set_accounts(sites: TwoRooms, text: str) -> None:
    USERS.write_text(text)
    sites.main.stop()
    sites.main.start()


def removed_user() -> None:
    sites, tokens = filled("sdbox")
    sites.hamailctl("backup", "run").check()
    save(sites, sites.main, "ann", "secret")
    settled(sites)
    mail_files(sites.main.home("ann"), "secret")[0].unlink()
    sites.settle()
    accounts = USERS.read_text()
    shutil.rmtree(sites.main.home("ann"))
    set_accounts(sites, accounts.splitlines(keepends=True)[1])
    for _ in range(2):  # The copier looks the account up again after it has emptied the unit.
        settled(sites)
    sites.hamailctl("restore", "ann", "--to", "bob", "--folder", "Sent", "--backup", "far-copy", "--yes").check()
    assert set(tokens) & set(sites.main.tokens("bob")) == {tokens[3], tokens[8]}
    set_accounts(sites, accounts)
    save(sites, sites.main, "ann", "new")
    settled(sites)
    sites.hamailctl("restore", "ann", "--yes").check()
    assert "secret" not in sites.main.tokens("ann")
    done = sites.hamailctl("restore", "ann", "--since", "1h", "--yes").check()
    assert "was removed" in " ".join(done.text.split()), done.text
    assert "secret" in sites.main.tokens("ann")


@pytest.mark.needs("restic")
def test_a_removed_users_mail_can_be_restored_but_goes_to_no_new_user_unasked():
    inside(removed_user)


def public_folder() -> None:
    sites = usual_sites("maildir")
    sites.main.fill(3)
    for part in ("cur", "new", "tmp"):
        (PUBLIC / ".News" / part).mkdir(parents=True)
    (PUBLIC / ".News/dovecot-acl").write_text("anyone lrwsi\n")
    sh("chown", "-R", f"{UID}:{UID}", PUBLIC)
    for token in ("kept", "lost"):
        save(sites, sites.main, "ann", token, "Public/News")
    settled(sites)
    mail_files(PUBLIC)[0].unlink()
    sites.settle()
    assert lost_users() == {"Public/"}
    sites.hamailctl("restore", "--public", *FROM_FAR_COPY).check()
    assert sites.main.tokens("bob", "mailbox", "Public/News") == ["kept", "lost"]
    settled(sites)
    assert not lost_users() and not open_holds(sites)


def test_public_folders_get_their_lost_mail_back():
    inside(public_folder)


def deleted_one_by_one(form: str) -> None:
    """Whether Dovecot's newest lists still name a deleted mail depends on how many were deleted before it."""
    sites = TwoRooms(form, ["ann"])
    sites.main.fill(20)
    sites.settle()

    def delete_and_restore(*tokens: str) -> list[str]:
        sites.settle()
        for token in tokens:
            sites.main.doveadm("expunge", "-u", "ann", "mailbox", "INBOX", "body", f"TOKEN-{token}")
        sites.settle()
        return restore_deleted(sites, "ann")

    for tokens in (["a1", "a2"], ["b1"]):
        for token in tokens:
            save(sites, sites.main, "ann", token)
        assert delete_and_restore(*tokens) == tokens
    save(sites, sites.main, "ann", "real")
    test_mail = f"Message-ID: <{MESSAGE_ID_PREFIX}{'0' * 24}@example.test>\n\nTOKEN-test\n"
    doveadm_with_input(sites, sites.main, test_mail.encode(), "save", "-u", "ann")
    assert delete_and_restore("test", "real") == ["real"]


@pytest.mark.parametrize("form", ["maildir", "sdbox", "mdbox"])
def test_a_search_finds_the_mail_that_was_deleted_last_but_no_test_mail_of_hamail(form):
    inside(deleted_one_by_one, form)
