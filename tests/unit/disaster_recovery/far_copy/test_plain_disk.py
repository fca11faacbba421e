"""The far copy of a single server. Both sites have only their root disk, and real Dovecots."""

import os
import shutil
import time
from pathlib import Path

import pytest

from hamail.admin.ssh.session import Refusal
from hamail.disaster_recovery.far_copy import link, users_to_copy
from hamail.disaster_recovery.far_copy.follower import Follower
from hamail.disaster_recovery.far_copy.history.format import FOLDER, Change, Entry, Label
from hamail.disaster_recovery.far_copy.history.messages import Proposal
from hamail.disaster_recovery.far_copy.history.reading import HistoryReader
from hamail.disaster_recovery.far_copy.history.service import HistoryService
from hamail.disaster_recovery.far_copy.history.store import History
from hamail.disaster_recovery.far_copy.remote_history import RemoteHistory
from hamail.disaster_recovery.far_copy.sending.sender import Sender
from hamail.services.mail import losses
from hamail.system import changed_paths
from hamail.system.processes import boottime_s
from hamail.system.waiting import wait_until
from tests.unit.disaster_recovery.backup.plain_room import TOP, PlainRoom
from tests.unit.disaster_recovery.backup.room import UID, WORK, inside, mail, write_maildir
from tests.unit.disaster_recovery.far_copy.accident_kit import MANY_USERS
from tests.unit.disaster_recovery.far_copy.history_rooms import between_two_seconds, delete, open_holds
from tests.unit.disaster_recovery.far_copy.single_rooms import FAR_DISK_MB, SingleSites
from tests.unit.disaster_recovery.far_copy.two_rooms import SERVER
from tests.unit.disaster_recovery.far_copy.usual_server import merge, save, take_over

pytestmark = [pytest.mark.privileged, pytest.mark.slow, pytest.mark.needs("dovecot")]


def named_paths(sites: SingleSites) -> set[str]:
    history = HistoryReader([sites.far.path(TOP)])
    states = ((unit, stored) for unit in history.units() for stored in history.states(unit))
    return {change.path for unit, stored in states for change in history.changes(unit, stored)}


def uid_next(side, user: str) -> int:
    return int(side.doveadm("mailbox", "status", "-u", user, "uidnext", "INBOX").rpartition("=")[2])


def whole_life(form: str, system: bool) -> None:
    sites = SingleSites(form, system=system)
    tokens = sites.main.fill(5)
    strangers = [Path("/srv/archive/Maildir"), sites.far.path("/opt/Maildir")]
    for folder in strangers:
        write_maildir(folder, ["stranger"])
        (folder / "dovecot-uidlist").write_text("3 V1 N2\n")
    sites.copy()
    sites.add_user("cid")
    sites.save("cid", "first")
    sites.copy()
    assert not sites.settle().lacking
    tops = [str(sites.main.home(user) / ("mail" if system else "")) for user in ("ann", "bob", "cid")]
    assert {path for path in named_paths(sites) if not path.startswith(tuple(tops))} <= {"/var/vmail"}

    before = between_two_seconds()
    delete(sites, "ann", tokens["ann"][0])
    sites.copy()
    sites.hamailctl("restore", "ann", "--at", before, "--in-place", "--yes").check()
    assert sites.main.tokens("ann") == tokens["ann"]
    sites.copy()

    sites.save("ann", "stranded")
    far = take_over(sites)
    assert far.tokens("ann") == tokens["ann"] and far.tokens("cid") == ["first"]
    assert uid_next(far, "ann") > uid_next(sites.main, "ann")
    save(sites, far, "cid", "far")
    far.doveadm("expunge", "-u", "bob", "mailbox", "INBOX", "all")
    sites.keep()
    code, result = merge(sites, "--yes")
    assert not code and "/opt" not in str(result), result
    sites.copy()
    assert sites.main.tokens("ann") == [*tokens["ann"], "stranded"]
    assert sites.main.tokens("bob") == tokens["bob"][1:] and sites.main.tokens("cid") == ["far", "first"]
    assert not (open_holds(sites) or losses.current(TOP))

    sites.far_hamailctl("far", "prune", "--keep-days", "1", "--yes").check()
    sites.far_hamailctl("far", "remove", "--yes").check()
    assert all((folder / "dovecot-uidlist").read_text() == "3 V1 N2\n" for folder in strangers)
    assert [path.name for path in far.path(TOP).glob(".hamail*") if path.name == FOLDER]


@pytest.mark.parametrize("form, system", [("maildir", True), ("mdbox", False)])
def test_only_the_mail_is_copied_restored_served_and_merged(form, system):
    inside(whole_life, form, system)


def limits() -> None:
    sites = SingleSites(system=True)
    sites.main.fill(2)
    sites.copy()
    sites.far.path("/srv/www").mkdir(parents=True)
    sites.far.path("/srv/www/index.html").write_text("own")
    sites.far.path("/srv/linked").symlink_to("/etc")
    unfit = ["/", "/etc/cron.d", "/home", "/root/.ssh", f"/{FOLDER}", "/srv/x/../../etc", "/srv/www", "/srv/linked/x"]
    folder = Entry(kind="folder", mode=0o777, uid=UID, gid=UID)
    with link.connect(sites.main.store, SERVER) as session:
        history = RemoteHistory(session)
        assert history.admit([*unfit, "/srv/new"]).keys() == set(unfit)
        for change in (Change("/etc/x", folder), Change("/home/ann", folder), Change("/srv/www/index.html")):
            with pytest.raises(Refusal):
                history.commit([Proposal(unit="files/x", after="", label=Label(), changes=[change])])
    assert sites.far.path("/srv/www/index.html").exists() and not sites.far.path("/etc/x").exists()

    own_mail = sites.far.path("/home/cid/mail")
    write_maildir(own_mail, ["own"])
    sites.add_user("cid")
    for user in ("ann", "cid"):
        sites.save(user, f"new{user}")
    assert "/home/cid/mail" in sites.settle().lacking
    assert not any(path.startswith("/home/cid") for path in named_paths(sites))
    shutil.rmtree(own_mail)
    sites.kill_copier()
    assert not sites.settle().lacking

    for number in range(FAR_DISK_MB):
        (sites.main.home("bob") / f"mail/new/{number}.large").write_bytes(mail(f"large{number}", 1 << 20))
    assert sites.settle().error
    assert shutil.disk_usage(sites.far.path("/home")).free > (FAR_DISK_MB << 20) // 25
    far = take_over(sites)
    assert "newann" in far.tokens("ann") and far.tokens("cid") == ["newcid"]


def test_the_far_server_keeps_its_own_files_and_some_room():
    inside(limits)


def user_of_the_far_server() -> None:
    sites = SingleSites(system=True)
    sites.main.fill(2)
    home = sites.main.home("ann")
    (home / ".dovecot.sieve").symlink_to("sieve/rules.sieve")
    os.lchown(home / ".dovecot.sieve", UID, UID)
    sites.copy()
    far = take_over(sites)
    assert far.path(home / ".dovecot.sieve").readlink() == Path("sieve/rules.sieve")
    assert not far.path(home / "thesis.txt").exists()
    sites.add_user("cid")
    far.run("install", "-d", "-o", str(UID), "-g", str(UID), "/home/cid")
    far.run("doveadm", "reload")
    save(sites, far, "cid", "far")
    assert not merge(sites, "--yes")[0]
    assert sites.main.tokens("cid") == ["far"]
    sites.copy()
    assert not sites.settle().lacking


def test_the_active_script_is_served_and_a_user_who_was_added_after_the_takeover_is_merged():
    inside(user_of_the_far_server)


def other_writes() -> None:
    room = PlainRoom(system=True)
    room.fill(5)
    busy = [Path(f"/var/tmp/{number}") for number in range(20)]
    for folder in busy:
        folder.mkdir()
    sender = Sender([TOP], WORK / "files.sqlite", HistoryService(History([TOP]), is_far=True), is_far=True)
    sender.read_heads()
    follower = Follower(room.store, [])
    for _ in range(3):  # A folder that has just changed is looked at again.
        follower.turn(sender, boottime_s())
        time.sleep(1)
    store = follower.to_copy.store
    for files in (0, 10, 200):
        for file in (folder / f"{files}-{number}" for folder in busy for number in range(files)):
            file.write_text("text")
        (room.home("ann") / "thesis.txt").write_text("more")
        began_s = time.process_time()
        follower.notice_changes(sender)
        print(f"{files * len(busy)} new files elsewhere cost {(time.process_time() - began_s) * 1000:.1f} ms")
        assert not (follower.is_polling or sender.due) and follower.to_copy.store is store
    room.fill(1, users=["bob"])
    follower.notice_changes(sender)
    assert list(sender.due) == ["user/bob"]


def test_writes_beside_the_mail_make_no_work():
    inside(other_writes)


def new_user_without_reports() -> None:
    changed_paths.REPORTING_FILE_SYSTEMS = ()
    room = PlainRoom(system=True)
    room.fill(1)
    room.homes = Path("/srv/customers")
    room.is_system = False  # Neither /etc/passwd nor /home shows the next user.
    room.homes.mkdir(parents=True)
    sender = Sender([TOP], WORK / "files.sqlite", HistoryService(History([TOP]), is_far=True), is_far=True)
    sender.read_heads()
    follower = Follower(room.store, [])
    for _ in range(4):  # A folder that has just changed is looked at again.
        follower.turn(sender, boottime_s())
        time.sleep(1)
    room.add_user("cid")
    room.fill(1, users=["cid"])
    delivered_s = boottime_s()

    def claims_it() -> bool:
        follower.turn(sender, boottime_s())
        return sender.good_s > delivered_s

    assert not claims_it() or "user/cid" in sender.heads
    users_to_copy.POLLING_SPEED_UP = 300
    assert wait_until(claims_it, 30) and "user/cid" in sender.heads


def test_the_lag_counts_a_new_user_whose_mailbox_the_kernel_does_not_report():
    inside(new_user_without_reports)


def deleted_system_user() -> None:
    sites = SingleSites(users=MANY_USERS, system=True)
    tokens = sites.main.fill(2)
    sites.copy()
    sites.main.remove_user("bob")
    shutil.rmtree("/home/bob")
    sites.copy()
    assert not (open_holds(sites) or losses.current(TOP) or sites.far.path("/home/bob/mail").exists())
    sites.hamailctl("restore", "bob", "--since", "1h", "--to", "ann", "--yes").check()
    assert sites.main.tokens("ann") == tokens["ann"] + tokens["bob"]


def test_a_deleted_system_user_is_no_loss_and_stays_in_the_history():
    inside(deleted_system_user)
