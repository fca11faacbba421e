"""`far merge` with two real Dovecots: only deletions by clients come home, and one flaw costs one mail."""

import os
import shutil
import signal
import subprocess
import time
from collections import Counter

import pytest

from hamail.disaster_recovery.far_copy import dsync
from hamail.disaster_recovery.far_copy.merging import two_way
from hamail.disaster_recovery.far_copy.unmerged import unmerged_users
from hamail.services.far.agent import FAR_PLAN
from tests.unit.disaster_recovery.backup.room import MOUNT, inside, is_2_4, mail
from tests.unit.disaster_recovery.far_copy.two_rooms import TwoRooms, lose_unnoticed
from tests.unit.disaster_recovery.far_copy.usual_server import files_with, merge, only, restore_deleted
from tests.unit.disaster_recovery.set_aside.in_room_kit import GLOBAL_KEY_2_3, GLOBAL_KEY_2_4, files_in, make_global_key

SENDER = """for number in $(seq 60); do
    [ ! -e {closed} ] || exit 0
    token={name}$number
    printf 'Subject: %s\\n\\nTOKEN-%s\\n' $token $token | {enter} doveadm save -u ann && echo $token
    sleep 0.2
done"""


def entering(sites, side):
    return ["nsenter", "--target", str(sites.far.pid), "--mount", "--net"] if side is sites.far else []


def save(sites, side, user, token, folder="INBOX"):
    subprocess.run([*entering(sites, side), "doveadm", "save", "-u", user, "-m", folder], input=mail(token), check=True)


def start_sender(sites, side, name):
    """It prints the token of each mail that it has delivered, and ends when the far server closes."""
    closed = sites.far.path(FAR_PLAN.with_name("closed"))
    script = SENDER.format(closed=closed, name=name, enter=" ".join(entering(sites, side)))
    return subprocess.Popen(["sh", "-c", script], stdout=subprocess.PIPE, text=True)


def expunge(side, user, token):
    side.doveadm("expunge", "-u", user, "mailbox", "*", *only(token))


def lose(side, user, *tokens):
    for token in tokens:
        (file,) = files_with(side, user, token)
        file.unlink()


def names_of_uids(side, user):
    """Return each mail's subject by its folder, UIDVALIDITY and UID."""

    def rows(*words):
        return [row.split("\t") for row in side.doveadm("-f", "tab", *words).splitlines()[1:]]

    validity = dict(rows("mailbox", "status", "-u", user, "uidvalidity", "*"))
    listing = rows("fetch", "-u", user, "mailbox uid hdr.subject", "all")
    return {(folder, validity[folder], uid): subject for folder, uid, subject in listing}


def folders(side, user):
    return sorted(side.doveadm("mailbox", "list", "-u", user).splitlines())


def copied(form, users=("ann", "bob")):
    """Each mail has a file of its own, also in mdbox."""
    sites = TwoRooms(form, users, extra="mdbox_rotate_size = 1")
    tokens = sites.main.fill(30)
    time.sleep(1)  # Dovecot notes in whole seconds when a mail was saved.
    sites.settle()
    return sites, tokens


def losses_and_deletions(form):
    sites, tokens = copied(form)
    main, far = sites.main, sites.far
    inbox, archive, projects, sent, trash = (tokens["ann"][number::5] for number in range(5))
    bobs = tokens["bob"][::5]
    lose(far, "bob", bobs[0], bobs[5])
    expunge(main, "ann", archive[1])
    main.doveadm("mailbox", "delete", "-u", "ann", "Trash")
    save(sites, main, "ann", "stranded")
    save(sites, main, "ann", "unseen", "Sent")
    seen = names_of_uids(main, "ann")
    sites.far_hamailctl("far", "takeover", "--yes").check()
    expunge(far, "ann", inbox[1])
    far.doveadm("move", "-u", "ann", "Archive", "mailbox", "INBOX", *only(inbox[2]))
    far.doveadm("mailbox", "delete", "-u", "ann", "Projects", "Sent")
    for user in tokens:
        save(sites, far, user, f"new{user}")
    lose(main, "bob", bobs[2], tokens["bob"][1])
    seen_there = names_of_uids(far, "ann")
    deleted_there = [inbox[1], *projects, *sent]
    deleted_here = [archive[1], *trash]

    code, plan = merge(sites, "--dry-run")
    counts = plan["mails"]
    assert (code, counts["deleted"], counts["moved"]) == (0, len(deleted_there), 1), plan
    assert counts["deleted_there"] == len(deleted_here), plan

    code, result = merge(sites, "--yes")
    assert (code, result["unmerged"]) == (0, {}), result
    wanted = sorted({*tokens["ann"], "stranded", "unseen", "newann"} - {*deleted_there, *deleted_here})
    assert main.tokens("ann") == far.tokens("ann") == wanted, set(main.tokens("ann")) ^ set(wanted)
    assert main.tokens("bob") == sorted([*tokens["bob"], "newbob"]), set(main.tokens("bob")) ^ set(tokens["bob"])
    assert inbox[2] in main.tokens("ann", "mailbox", "Archive")
    assert folders(main, "ann") == folders(far, "ann") == ["Archive", "INBOX", "Sent"], folders(main, "ann")
    after = names_of_uids(main, "ann")
    assert all(after.get(uid, name) == name for known in (seen, seen_there) for uid, name in known.items())
    assert next(uid for uid, name in seen_there.items() if "newann" in name) in after
    assert not main.tokens("bob", "keyword", "HamailMerge")
    sites.settle()
    assert restore_deleted(sites, "ann") == sorted([*deleted_there, *deleted_here])


@pytest.mark.parametrize("form", ["maildir", "mdbox", "sdbox"])
def test_only_deletions_by_clients_come_home(form):
    inside(losses_and_deletions, form)


def flaws():
    sites, tokens = copied("maildir", ("ann", "bob", "cid"))
    main, far = sites.main, sites.far
    save(sites, main, "bob", "stuck")
    save(sites, main, "bob", "behind")
    files_with(main, "bob", "stuck")[0].chmod(0)
    sites.far_hamailctl("far", "takeover", "--yes").check()
    expunge(far, "ann", tokens["ann"][0])
    for token in ("closed", "short", "good"):
        save(sites, far, "ann", token)
    save(sites, far, "cid", "new")
    files_with(far, "ann", "closed")[0].chmod(0)
    short = files_with(far, "ann", "short")[0]
    os.truncate(short, short.stat().st_size - 1)

    code, result = merge(sites, "--yes")
    assert code == 1 and list(result["unmerged"]) == list(unmerged_users(main.store)) == ["ann"], result
    assert any("bob" in warning for warning in result["warnings"]), result
    assert "good" in main.tokens("ann") and "new" in main.tokens("cid") and "behind" in far.tokens("bob")
    assert tokens["ann"][0] not in main.tokens("ann")
    assert not [name for user in tokens for side in (main, far) for name in folders(side, user) if "hamail" in name]

    save(sites, main, "ann", "later")
    facts = sites.settle()
    assert "ann" in facts.lacking and not facts.taken_over, facts
    files_with(far, "ann", "closed")[0].chmod(0o600)
    files_with(main, "bob", "stuck")[0].chmod(0o600)
    (short,) = [file for file in far.home("ann").glob("mail/[nc][eu][wr]/*") if b"TOKEN-short" in file.read_bytes()]
    short.write_bytes(mail("short"))
    code, result = merge(sites, "--yes")
    assert (code, unmerged_users(main.store)) == (0, {}), result
    assert main.tokens("ann") == sorted([*tokens["ann"][1:], "closed", "short", "good", "later"]), main.tokens("ann")
    assert main.tokens("bob") == sorted([*tokens["bob"], "stuck", "behind"])


def test_one_flaw_costs_one_mail_until_it_is_fixed():
    inside(flaws)


def older_state(form):
    """The main site returns with an older store, and with Maildirs that have lost their indexes on either side."""
    sites, tokens = copied(form, ("ann", "bob", "cid"))
    main, far = sites.main, sites.far
    subprocess.run(["cp", "-a", main.home("ann"), MOUNT / ".hamail-older"], check=True)
    expunge(main, "ann", tokens["ann"][0])
    expunge(main, "ann", tokens["ann"][25])
    main.doveadm("mailbox", "delete", "-u", "ann", "Sent")
    main.doveadm("copy", "-u", "bob", "Sent", "mailbox", "INBOX", *only(tokens["bob"][0]))
    for token in tokens["bob"][5:16:5]:  # Their files get names that are not their GUIDs.
        main.doveadm("move", "-u", "bob", "INBOX", "mailbox", "INBOX", *only(token))
    main.doveadm("expunge", "-u", "bob", "mailbox", "INBOX", *only(tokens["bob"][20]))
    tokens["bob"].pop(20)
    save(sites, main, "ann", "newer")
    sites.settle()
    sites.far_hamailctl("far", "takeover", "--yes").check()
    shutil.rmtree(main.home("ann"))
    (MOUNT / ".hamail-older").rename(main.home("ann"))
    for side, user in ((main, "bob"), (far, "cid")):
        lose_indexes(side, user)
        save(sites, far, user, "new")
    code, result = merge(sites, "--yes")
    assert (code, result["mails"]["deleted"]) == (0, 0), result
    assert main.tokens("ann") == sorted([*tokens["ann"], "newer"]), main.tokens("ann")
    assert main.tokens("bob") == sorted([*tokens["bob"], tokens["bob"][0], "new"]), main.tokens("bob")
    assert main.tokens("cid") == sorted([*tokens["cid"], "new"]), main.tokens("cid")


def test_restored_mail_stays_and_lost_indexes_double_nothing():
    inside(older_state, "maildir")


def moved_and_lost(form):
    """The log of the old folder shows only an expunge."""
    sites, tokens = copied(form, ("ann", "bob", "cid"))
    main, far = sites.main, sites.far
    sites.far_hamailctl("far", "takeover", "--yes").check()
    for side, user in ((far, "ann"), (main, "bob"), (far, "cid")):
        side.doveadm("move", "-u", user, "Trash", "mailbox", "INBOX", *only(tokens[user][5]))
    for side, user in ((far, "ann"), (main, "bob")):
        lose(side, user, tokens[user][5])
        for _ in range(2):
            side.doveadm("fetch", "-u", user, "text", "all", check=False)
    shutil.rmtree(next(far.home("cid").rglob("*Trash")))
    code, result = merge(sites, "--yes")
    assert code == 0, result
    for user, wanted in tokens.items():
        assert main.tokens(user) == sorted(wanted), (user, set(wanted) ^ set(main.tokens(user)))


@pytest.mark.parametrize("form", ["maildir", "sdbox"])
def test_a_mail_that_was_moved_and_then_lost_is_not_taken_for_deleted(form):
    inside(moved_and_lost, form)


def around_the_sync_of_a_merge(before=lambda: None, after=lambda: None):
    real_sync = dsync.UserSync.sync

    def sync(sides, *options):
        before()
        real_sync(sides, *options)
        after()

    dsync.UserSync.sync = sync


def vanishing_meanwhile(form):
    sites, tokens = copied(form, ("ann",))
    inbox = tokens["ann"][::5]
    sites.far_hamailctl("far", "takeover", "--yes").check()
    once = MOUNT / ".hamail-once"

    def change_just_before_the_sync():
        if not once.exists():
            once.touch()
            expunge(sites.far, "ann", inbox[1])
            lose(sites.far, "ann", tokens["ann"][6])
            for _ in range(2):
                sites.far.doveadm("fetch", "-u", "ann", "text", "all", check=False)

    around_the_sync_of_a_merge(before=change_just_before_the_sync)
    code, result = merge(sites, "--yes")
    assert code == 0 and once.exists(), result
    deleted = [] if form == "mdbox" else [inbox[1]]  # mdbox rebuilds all indexes after a loss, and their logs go.
    assert sites.main.tokens("ann") == sorted(set(tokens["ann"]) - set(deleted)), sites.main.tokens("ann")
    assert folders(sites.main, "ann") == folders(sites.far, "ann")


@pytest.mark.parametrize("form", ["maildir", "mdbox"])
def test_mail_that_vanishes_on_the_far_server_during_the_sync_is_caught(form):
    inside(vanishing_meanwhile, form)


def folder_deleted_meanwhile():
    """dsync deletes the far folder too, with the mail that only the far server has."""
    sites, _ = copied("maildir", ("ann",))
    sites.far_hamailctl("far", "takeover", "--yes").check()
    save(sites, sites.far, "ann", "new", "Projects")
    once = MOUNT / ".hamail-once"

    def delete_just_before_the_sync():
        if not once.exists():
            once.touch()
            time.sleep(1)  # Dovecot notes the times of changes in whole seconds.
            sites.main.doveadm("mailbox", "delete", "-u", "ann", "Projects")

    around_the_sync_of_a_merge(before=delete_just_before_the_sync)
    code, result = merge(sites, "--yes")
    assert code == 0 and once.exists(), result
    assert "new" in sites.main.tokens("ann", "mailbox", "Projects")


def test_new_far_mail_outlives_a_folder_that_is_deleted_during_the_sync():
    inside(folder_deleted_meanwhile)


def arriving_after_every_sync():
    sites, tokens = copied("maildir", ("ann",))
    sites.far_hamailctl("far", "takeover", "--yes").check()
    closed = sites.far.path(FAR_PLAN.with_name("closed"))
    arrived = MOUNT / ".hamail-arrived"
    arrived.touch()

    def deliver_just_before_the_comparison():
        if not closed.exists():
            earlier = arrived.read_text().split()
            token = f"late{len(earlier)}"
            save(sites, sites.far, "ann", token)
            arrived.write_text(" ".join([*earlier, token]))

    around_the_sync_of_a_merge(after=deliver_just_before_the_comparison)
    code, result = merge(sites, "--yes")
    late = arrived.read_text().split()
    assert code == 0 and late, result
    assert sites.main.tokens("ann") == sorted([*tokens["ann"], *late])
    assert folders(sites.main, "ann") == folders(sites.far, "ann")


def test_a_user_who_gets_mail_during_every_attempt_is_merged():
    inside(arriving_after_every_sync)


def vanishing_at_home(form):
    sites, tokens = copied(form, ("ann",))
    inbox = tokens["ann"][::5]
    sites.far_hamailctl("far", "takeover", "--yes").check()
    save(sites, sites.far, "ann", "new")
    once = MOUNT / ".hamail-once"

    def change_just_before_the_sync():
        if not once.exists():
            once.touch()
            expunge(sites.main, "ann", inbox[1])
            sites.main.doveadm("move", "-u", "ann", "Sent", "mailbox", "INBOX", *only(inbox[2]))
            lose(sites.main, "ann", tokens["ann"][6])
            for _ in range(2):
                sites.main.doveadm("fetch", "-u", "ann", "text", "all", check=False)

    def folder_of_lost_mail(side):
        return side.doveadm("fetch", "-u", "ann", "mailbox", *only(tokens["ann"][6]))

    folder = folder_of_lost_mail(sites.main)
    around_the_sync_of_a_merge(before=change_just_before_the_sync)
    code, result = merge(sites, "--yes")
    assert code == 0 and once.exists(), result
    deleted = [] if form == "mdbox" else [inbox[1]]  # mdbox rebuilds all indexes after a loss, and their logs go.
    for side in (sites.main, sites.far):
        assert side.tokens("ann") == sorted({*tokens["ann"], "new"} - set(deleted)), side.tokens("ann")
        assert folder_of_lost_mail(side) == folder
    assert folders(sites.main, "ann") == folders(sites.far, "ann")


@pytest.mark.parametrize("form", ["maildir", "mdbox"])
def test_mail_that_vanishes_on_the_main_site_during_the_sync_is_caught(form):
    inside(vanishing_at_home, form)


def lose_indexes(side, user):
    for file in list(side.home(user).rglob("dovecot*")):
        file.unlink()


def killed_while_renumbering():
    """Only the main site has one of the mails. Both sides have the other, under different UIDs."""
    sites, tokens = copied("maildir", ("ann",))
    sites.far_hamailctl("far", "takeover", "--yes").check()
    save(sites, sites.main, "ann", "stray")
    sites.main.doveadm("move", "-u", "ann", "INBOX", "mailbox", "INBOX", *only(tokens["ann"][0]))
    once = MOUNT / ".hamail-once"
    renumber = two_way.Side.renumber

    def link_and_die(side, mails):
        if once.exists():
            return renumber(side, mails)
        once.touch()
        for token in ("stray", tokens["ann"][0]):
            (file,) = files_with(sites.main, "ann", token)
            os.link(file, file.with_name(f"1{file.name}"))
        return os.kill(os.getpid(), signal.SIGKILL)

    two_way.Side.renumber = link_and_die
    assert sites.hamailctl("far", "merge", "--yes").code and once.exists()
    code, result = merge(sites, "--yes")
    assert code == 0, result
    assert sites.main.tokens("ann") == sites.far.tokens("ann") == sorted([*tokens["ann"], "stray"])


def test_a_kill_while_a_mail_gets_its_new_uid_does_not_double_it():
    inside(killed_while_renumbering)


def same_uid_by_chance():
    """The main site has lost its indexes and the first mail. So the second one's new UID is its far one."""
    sites = TwoRooms("maildir", ["ann"])
    main, far = sites.main, sites.far
    main.doveadm("mailbox", "create", "-u", "ann", "Archive")
    for token in ("lost", "kept"):
        save(sites, main, "ann", token, "Archive")
    sites.settle()
    time.sleep(1)  # Dovecot takes the new UIDVALIDITY from the clock.
    lose(main, "ann", "lost")
    lose_indexes(main, "ann")
    sites.far_hamailctl("far", "takeover", "--yes").check()
    far.doveadm("flags", "add", "-u", "ann", "\\Seen", "mailbox", "Archive", *only("kept"))
    code, result = merge(sites, "--yes")
    assert code == 0, result
    assert main.tokens("ann") == far.tokens("ann") == ["kept", "lost"], (main.tokens("ann"), far.tokens("ann"))


def test_a_new_uid_that_equals_the_far_one_neither_doubles_nor_loses_mail():
    inside(same_uid_by_chance)


def vanished_from_new():
    sites = TwoRooms("maildir", ["ann"])
    for token in ("lost", "kept"):
        save(sites, sites.main, "ann", token)
    sites.settle()
    sites.far_hamailctl("far", "takeover", "--yes").check()
    lose_unnoticed(sites.main, "ann", "lost")
    code, result = merge(sites, "--yes")
    assert code == 0, result
    assert files_with(sites.main, "ann", "lost") and sites.main.tokens("ann") == ["kept", "lost"]


def test_a_mail_that_dovecot_lists_without_its_file_comes_home():
    inside(vanished_from_new)


def folders_in_conflict(form):
    """Each side deletes a folder that the other fills, and both create the same folders. Mail arrives all the time."""
    sites = TwoRooms(form)
    main, far = sites.main, sites.far
    for folder in ("A", "B", "Again"):
        main.doveadm("mailbox", "create", "-u", "ann", folder)
        save(sites, main, "ann", f"old{folder}", folder)
    save(sites, main, "bob", "first")
    time.sleep(1)
    sites.settle()
    sites.far_hamailctl("far", "takeover", "--yes").check()
    shutil.rmtree(far.home("bob"))
    save(sites, far, "bob", "second")
    far.doveadm("mailbox", "delete", "-u", "ann", "Again")
    far.doveadm("mailbox", "create", "-u", "ann", "Again")
    for side, name, deleted, kept in ((main, "here", "A", "B"), (far, "there", "B", "A")):
        side.doveadm("mailbox", "delete", "-u", "ann", deleted)
        side.doveadm("mailbox", "create", "-u", "ann", "Both", "Empty")
        for folder in (kept, "Both", "Again"):
            save(sites, side, "ann", f"{name}{folder}", folder)
    seen = names_of_uids(main, "ann"), names_of_uids(far, "ann")
    senders = [start_sender(sites, side, name) for side, name in ((main, "here"), (far, "there"))]
    code, result = merge(sites, "--yes")
    sent = [token for sender in senders for token in sender.communicate()[0].split()]
    assert code == 0 and len(sent) > 2, result
    wanted = sorted(["hereAgain", "hereB", "hereBoth", "thereA", "thereAgain", "thereBoth", *sent])
    assert main.tokens("ann") == wanted, (Counter(wanted) - Counter(main.tokens("ann")), main.tokens("ann"))
    assert main.tokens("bob") == far.tokens("bob") == ["first", "second"]
    after = names_of_uids(main, "ann")
    assert all(after.get(uid, name) == name for known in seen for uid, name in known.items())
    restored = restore_deleted(sites, "ann")
    assert restored == ["oldA", "oldAgain", "oldB"], restored


@pytest.mark.parametrize("form", ["maildir", "mdbox", "sdbox"])
def test_new_mail_survives_deleted_and_doubled_folders_and_arrives_once(form):
    inside(folders_in_conflict, form)


QUOTA_2_3 = """
mail_plugins = $mail_plugins quota
plugin {
  quota = maildir
  quota_rule = *:messages=12
  quota_max_mail_size = 10k
}"""
QUOTA_2_4 = """
mail_plugins {
  quota = yes
}
quota user {
  quota_message_count = 12
}
quota_mail_size = 10k"""


def encrypted_and_limited():
    """The quota is nearly full, and a far mail exceeds the size limit."""
    make_global_key()
    sites = TwoRooms("maildir", ["ann"], extra=GLOBAL_KEY_2_4 + QUOTA_2_4 if is_2_4() else GLOBAL_KEY_2_3 + QUOTA_2_3)
    main, far = sites.main, sites.far
    tokens = [f"old{number}" for number in range(11)]
    for token in tokens:
        save(sites, main, "ann", token)
    sites.settle()
    sites.far_hamailctl("far", "takeover", "--yes").check()
    expunge(main, "ann", "old1")
    for token in ("stranded", "later"):
        save(sites, main, "ann", token)
    expunge(far, "ann", "old2")
    unlimited = "quota_mail_size=unlimited" if is_2_4() else "plugin/quota_max_mail_size=0"
    words = [*entering(sites, far), "doveadm", "-o", unlimited, "save", "-u", "ann"]
    subprocess.run(words, input=mail("large", 30_000), check=True)
    code, result = merge(sites, "--yes")
    assert code == 0, result
    assert main.tokens("ann") == sorted({*tokens, "stranded", "later", "large"} - {"old1", "old2"}), main.tokens("ann")
    assert restore_deleted(sites, "ann") == ["old1", "old2"]
    assert not any(b"TOKEN" in content for content in files_in(MOUNT).values())


def test_neither_encryption_nor_limits_stop_a_merge():
    inside(encrypted_and_limited)


PREFIX = "namespace inbox {\n  prefix = INBOX.\n  separator = .\n}\n"
LAZY_2_3 = "mail_plugins = lazy_expunge\nplugin {\n  lazy_expunge = INBOX.Expunged\n}"
LAZY_2_4 = "mail_plugins = lazy_expunge\nlazy_expunge_mailbox = INBOX.Expunged"


def below_the_inbox():
    sites = TwoRooms("maildir", ["ann"], extra=PREFIX + (LAZY_2_4 if is_2_4() else LAZY_2_3))
    main, far = sites.main, sites.far
    main.doveadm("mailbox", "create", "-u", "ann", "INBOX.Work")
    for token in ("lostthere", "losthere", "deleted", "kept"):
        save(sites, main, "ann", token, "INBOX.Work")
    sites.settle()
    sites.far_hamailctl("far", "takeover", "--yes").check()
    far.doveadm("expunge", "-u", "ann", "mailbox", "INBOX.Work", *only("deleted"))
    lose(far, "ann", "lostthere")
    lose(main, "ann", "losthere")
    save(sites, far, "ann", "new")
    code, result = merge(sites, "--yes")
    assert code == 0, result
    assert main.tokens("ann", "mailbox", "INBOX.Work") == ["kept", "losthere", "lostthere"]
    assert main.tokens("ann", "mailbox", "INBOX") == ["new"]
    assert not main.tokens("ann", "mailbox", "INBOX.Expunged"), "no mail that has only got a new UID is kept there"


def test_folders_below_the_inbox_are_merged_beside_lazy_expunge():
    inside(below_the_inbox)


def odd_names(form):
    sites = TwoRooms(form, ["ann"])
    main, far = sites.main, sites.far
    names = ["100% done", "Inv/50%", "a*b", "Büro & Co"]
    main.doveadm("mailbox", "create", "-u", "ann", *names)
    kinds = ("lostthere", "losthere", "deleted", "kept")
    for number, name in enumerate(names):
        for kind in kinds:
            save(sites, main, "ann", f"{kind}{number}", name)
    sites.settle()
    sites.far_hamailctl("far", "takeover", "--yes").check()
    for number, name in enumerate(names):
        expunge(far, "ann", f"deleted{number}")
        save(sites, far, "ann", f"new{number}", name)
    for number in range(len(names)):
        lose(far, "ann", f"lostthere{number}")
        lose(main, "ann", f"losthere{number}")
    code, result = merge(sites, "--yes")
    assert code == 0, result
    found = {(folder, subject.split()[1]) for (folder, _, _), subject in names_of_uids(main, "ann").items()}
    wanted = {(name, f"{kind}{number}") for number, name in enumerate(names) for kind in (*kinds[:2], "kept", "new")}
    assert found == wanted, found ^ wanted
    assert folders(main, "ann") == folders(far, "ann"), folders(main, "ann")


def test_folders_with_wildcards_in_their_names_are_merged():
    inside(odd_names, "maildir")
