"""A far server runs the source of a release. The newest one does all its work, and an older one is refused."""

import json
import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from hamail.admin.procedure.exit_codes import ExitCode
from hamail.core.model.jobs import INCOMPLETE
from hamail.services.far.agent import FAR_PLAN
from hamail.system.install_record import HOME
from tests import ROOT
from tests.released.releases import NEWEST, RELEASES
from tests.unit.disaster_recovery.backup.room import inside
from tests.unit.disaster_recovery.far_copy.mirror_rooms import Mirror, follow_advice, lose_mail, noted
from tests.unit.disaster_recovery.far_copy.released_source import source_of
from tests.unit.disaster_recovery.far_copy.two_rooms import SERVER
from tests.unit.disaster_recovery.far_copy.usual_server import merge, save

pytestmark = [pytest.mark.privileged, pytest.mark.slow, pytest.mark.needs("dovecot")]
UNSUPPORTED = [release for release in RELEASES if release.version in ("0.3.0", "0.4.0")]
RELEASED_SERVER = f"{HOME}/bin/python -I -m hamail.admin.far.server"


@contextmanager
def far_server_with(sites: Mirror, source: str, *, has_taken_over: bool = False) -> Iterator[None]:
    """Let the far server run this source during the block, behind the gate that this source writes and leaves."""
    far = sites.far
    sites.kill_copier()
    far.run("mount", "--bind", source, ROOT / "hamail")
    python = far.path(f"{HOME}/bin/python")
    python.write_text(f'#!/bin/sh\nexec {sys.executable} "$@"\n')
    python.chmod(0o755)
    entry_point = python.with_name("hamail-run")  # No release has it yet.
    hidden = entry_point.rename(python.with_name("hidden"))
    gate = far.path(FAR_PLAN.parent / "gate")
    if has_taken_over:
        gate.write_text(sites.released_gate)
    else:
        gate.unlink()
        request = json.dumps(["prepare", [json.loads(far.path(FAR_PLAN).read_text())]])
        far.run("sh", "-c", f"printf '%s\\n' {shlex.quote(request)} | {RELEASED_SERVER}")
        sites.released_gate = gate.read_text()
    yield
    sites.kill_copier()
    hidden.rename(entry_point)
    far.run("umount", "--lazy", ROOT / "hamail")


def take_over_with_new_mail(sites: Mirror) -> None:
    sites.far_hamailctl("far", "takeover", "--yes").check()
    save(sites, sites.far, "ann", "there")
    sites.save("ann", "here")


def with_the_newest_release(source: str) -> None:
    sites = Mirror("maildir", ["ann"])
    tokens = sites.main.fill(20)["ann"]
    with far_server_with(sites, source):
        sites.expect_mirror("ann")
        lose_mail(sites, "ann", tokens[0])
        sites.expect_mirror("ann")
        assert sites.kept("ann") == [tokens[0]]
        follow_advice(sites)
        sites.expect_mirror("ann")
        assert not noted()
    take_over_with_new_mail(sites)
    sites.far.doveadm("expunge", "-u", "ann", "mailbox", "INBOX", "body", f"TOKEN-{tokens[0]}")
    with far_server_with(sites, source, has_taken_over=True):
        code, result = merge(sites, "--yes")
        assert code == 0, result
        assert sites.main.tokens("ann") == sorted([*tokens[1:], "here", "there"])
        sites.expect_mirror("ann")


def test_a_far_server_with_the_newest_release_copies_keeps_and_merges_mail(tmp_path: Path) -> None:
    inside(with_the_newest_release, str(source_of(NEWEST, tmp_path)))


def with_an_older_release(source: str) -> None:
    sites = Mirror("maildir", ["ann"])
    main, far = sites.main, sites.far
    sites.save("ann", "old")
    sites.expect_mirror("ann")
    sites.save("ann", "new")
    with far_server_with(sites, source):
        facts = sites.settle()
        assert facts.good_ms == INCOMPLETE and "0.5.0" in facts.error, facts
        assert far.tokens("ann") == ["old"]
        assert sites.hamailctl("far", "add", SERVER, "--yes").code == ExitCode.REFUSED
    sites.expect_mirror("ann")

    sites.kill_copier()
    take_over_with_new_mail(sites)
    with far_server_with(sites, source, has_taken_over=True):
        assert sites.settle().taken_over
        refused = sites.hamailctl("far", "merge", "--yes")
        assert refused.code == ExitCode.REFUSED and "0.5.0" in refused.text, refused.text
        assert (main.tokens("ann"), far.tokens("ann")) == (["here", "new", "old"], ["new", "old", "there"])
    code, plan = merge(sites, "--dry-run")  # No copier has run since the upgrade, so the gate is still the old one.
    assert (code, plan["unmerged"], plan["mails"]["added"]) == (0, {}, 1), plan
    code, result = merge(sites, "--yes")
    assert code == 0, result
    assert main.tokens("ann") == far.tokens("ann") == ["here", "new", "old", "there"]


@pytest.mark.parametrize("release", UNSUPPORTED, ids=str)
def test_an_older_far_server_is_refused_and_works_after_its_upgrade(release, tmp_path: Path) -> None:
    inside(with_an_older_release, str(source_of(release, tmp_path)))
