"""The far copy goes on when its single server becomes a pair."""

import shlex
from itertools import count
from pathlib import Path

import pytest

from hamail.admin.local_node import GROWING
from hamail.admin.procedure.long_timeouts import machine_with_long_timeouts
from hamail.disaster_recovery.far_copy import growth, keeper, plan
from hamail.disaster_recovery.far_copy.history.format import FOLDER
from hamail.disaster_recovery.far_copy.state import FarState
from hamail.services.mail import losses
from tests.unit.disaster_recovery.backup.room import MOUNT, inside
from tests.unit.disaster_recovery.backup.room_commands import DeadlyTrap, Kill, fork
from tests.unit.disaster_recovery.far_copy.accident_kit import remove_account
from tests.unit.disaster_recovery.far_copy.history_rooms import between_two_seconds, delete, lost_users, open_holds
from tests.unit.disaster_recovery.far_copy.single_rooms import SingleSites
from tests.unit.disaster_recovery.far_copy.two_rooms import SERVER
from tests.unit.disaster_recovery.far_copy.usual_server import merge, save, take_over

pytestmark = [pytest.mark.privileged, pytest.mark.slow, pytest.mark.needs("dovecot")]
MAIL_BYTES = 50_000


def follow_advice(sites: SingleSites) -> None:
    command = sites.settle().lacking.partition("hamailctl ")[2]
    sites.hamailctl(*shlex.split(command), "--yes").check()


def stored_bytes(sites: SingleSites, mount) -> int:
    """The objects of a file that has grown share their bytes."""
    files = map(Path.stat, sites.far.path(mount).glob(f"{FOLDER}/objects/*/*"))
    return sum({file.st_ino: file.st_size for file in files}.values())


def growing(form: str, system: bool) -> None:
    sites = SingleSites(form, ("ann", "bob", "cid"), system=system)
    tokens = sites.main.fill(5, MAIL_BYTES)
    sites.copy()
    before = between_two_seconds()
    delete(sites, "ann", tokens["ann"][0])
    if not system:
        remove_account("cid")  # The mailbox stays, so this account counts as suspended.
    sites.copy()
    stored = stored_bytes(sites, "/")

    sites.grow()
    sites.save("bob", "grown")
    GROWING.mkdir()
    assert sites.settle().error and sites.far.path(f"/{FOLDER}").exists(), "init may still be cancelled"
    GROWING.rmdir()
    sites.copy()
    facts = sites.settle()
    assert facts.users == 3 and not (facts.lacking or facts.drop or open_holds(sites) or losses.current(MOUNT)), facts
    assert stored < stored_bytes(sites, MOUNT) < stored + MAIL_BYTES
    assert not sites.far.path(f"/{FOLDER}").exists()

    sites.hamailctl("restore", "ann", "--at", before, "--in-place", "--yes").check()
    assert sites.main.tokens("ann") == tokens["ann"]
    sites.copy()
    far = take_over(sites)
    assert far.tokens("ann") == tokens["ann"] and far.tokens("bob") == [*tokens["bob"], "grown"]


@pytest.mark.parametrize("form, system", [("maildir", True), ("mdbox", False)])
def test_the_history_stays_and_no_mail_is_sent_again(form, system):
    inside(growing, form, system)


def takeover_in_between() -> None:
    sites = SingleSites()
    tokens = sites.main.fill(5)
    sites.copy()
    sites.grow()
    sites.save("ann", "stranded")
    far = take_over(sites)
    save(sites, far, "ann", "far")
    sites.keep()
    far.path(MOUNT).mkdir()
    far.path(MOUNT / "own").write_text("own")
    assert sites.hamailctl("far", "merge", "--yes").code
    follow_advice(sites)
    save(sites, far, "ann", "moved")
    assert not merge(sites, "--yes")[0]
    sites.copy()
    assert sites.main.tokens("ann") == sorted([*tokens["ann"], "far", "moved", "stranded"])
    assert not (open_holds(sites) or losses.current(MOUNT))
    assert far.path(MOUNT / "own").exists()


def test_far_add_moves_a_far_server_that_has_taken_over_and_has_files_in_the_way():
    inside(takeover_in_between)


def interrupted() -> None:
    sites = SingleSites(users=("ann", "bob", "cid", "dora"))
    tokens = sites.main.fill(5)
    sites.copy()
    sites.lose("ann", tokens["ann"][0])
    sites.copy()
    sites.grow()
    far_plan = plan.make_plan(sites.main.store, SERVER, "203.0.113.9")

    def on_far_server(work, kill: Kill) -> int:
        def run() -> None:
            sites.far.enter()
            with DeadlyTrap(kill, "").set():
                work(FarState(machine_with_long_timeouts()))

        return sites.wait_for(fork(run))

    def go_on(state: FarState) -> None:
        if state.growth_file.exists():
            keeper.Keeper(state)._finish_growth()
        else:
            growth.follow(state, far_plan)

    kills = next(point for point in count() if not on_far_server(go_on, Kill(point)))
    assert kills > 10
    sites.copy()
    assert lost_users() == {"ann"}
    sites.follow_advice()
    sites.copy()
    assert not lost_users() and take_over(sites).tokens("ann") == sites.main.tokens("ann") == tokens["ann"]


def test_a_move_that_is_killed_again_and_again_ends_and_keeps_the_holds():
    inside(interrupted)
