"""With manual sync, a file that differs on the far server is named until `hamailctl sync` has copied it."""

import sys
from collections.abc import Callable

import pytest

from hamail.admin.sync import trial
from hamail.disaster_recovery.far_copy import accounts
from hamail.services.shared_settings import shared_files
from tests import ROOT
from tests.unit.disaster_recovery.backup.room import USERS, WORK, inside
from tests.unit.disaster_recovery.backup.room_commands import fork
from tests.unit.disaster_recovery.far_copy.two_rooms import TwoRooms
from tests.unit.services.support import sh

# The machine may have no folder for agents, so all of /usr/lib gets an overlay. The far room has one already.
COVER_LIBRARIES = """
if mountpoint -q /usr/lib; then exit; fi
mkdir -p /run/libraries/upper /run/libraries/work
mount -t overlay none -o lowerdir=/usr/lib,upperdir=/run/libraries/upper,workdir=/run/libraries/work /usr/lib
"""


def refresh_with_manual_sync(sites: TwoRooms) -> None:
    """The room has no spare, so sync counts as set up only while the copier's program runs."""
    shared_files.KNOWN_HOSTS.parent.mkdir(parents=True, exist_ok=True)
    shared_files.KNOWN_HOSTS.touch()

    def work() -> None:
        error = accounts.refresh_for_copier("mail")
        sys.stderr.write(error)
        sys.exit(bool(error))

    assert sites.wait_for(fork(work)) == 0
    shared_files.KNOWN_HOSTS.unlink()


def install_agent(run: Callable[..., str]) -> None:
    """Sync tests the new files with it, on both sides."""
    launcher = WORK / "dovecot"
    launcher.write_text(f'#!/bin/sh\nexec {sys.executable} {ROOT}/agents/dovecot "$@"\n')
    run("sh", "-ec", COVER_LIBRARIES)
    run("install", "-D", launcher, f"{trial.AGENTS}/dovecot")


def changed_password() -> None:
    sites = TwoRooms()
    install_agent(sh)
    install_agent(sites.far.run)
    sites.main.fill(1)
    refresh_with_manual_sync(sites)
    assert not sites.settle().differences

    old = USERS.read_text()
    USERS.write_text(old.replace("ann::", "ann:{PLAIN}new:"))
    refresh_with_manual_sync(sites)
    assert sites.settle().differences == str(USERS)
    assert sites.far.path(USERS).read_text() == old, "nothing is copied without the administrator"
    sites.hamailctl("sync", "--dry-run").check()
    assert sites.settle().differences

    sites.hamailctl("sync", "--yes", "--force").check()  # The room has no monitors that sync could ask.
    assert sites.far.path(USERS).read_text() == USERS.read_text()
    assert not sites.settle().differences


@pytest.mark.privileged
@pytest.mark.slow
@pytest.mark.needs("dovecot")
def test_a_changed_password_is_named_until_it_is_on_the_far_server() -> None:
    inside(changed_password)
