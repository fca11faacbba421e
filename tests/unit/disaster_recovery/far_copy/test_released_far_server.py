"""One site or both run the source of a release. Different versions copy nothing, and a far server can go back."""

import json
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec
import pytest

from hamail.admin.procedure.exit_codes import ExitCode
from hamail.core.model.jobs import FarFacts
from hamail.disaster_recovery.far_copy import keeper
from hamail.entry_points import EntryPoint
from hamail.services.far.agent import FAR_PLAN
from hamail.services.mail import losses
from hamail.system.install_record import HOME
from tests import ROOT
from tests.released.releases import RELEASES
from tests.unit.disaster_recovery.backup.room import MOUNT, inside
from tests.unit.disaster_recovery.far_copy.released_source import source_of
from tests.unit.disaster_recovery.far_copy.two_rooms import SERVER, TwoRooms
from tests.unit.disaster_recovery.far_copy.usual_server import save

pytestmark = [pytest.mark.privileged, pytest.mark.slow, pytest.mark.needs("dovecot")]
WITHOUT_HISTORY = [release for release in RELEASES if release.version in ("0.3.0", "0.4.0", "0.5.0")]
LAST = WITHOUT_HISTORY[-1]
RELEASED_SERVER = f"{HOME}/bin/python -I -m hamail.admin.far.server"
RELEASED_COPIER = Path(__file__).with_name("released_copier.py")


def run_hook(sites: TwoRooms, *words: str) -> int:
    """Run a hook of the package on the far server, and return its exit code."""
    command = shlex.join(EntryPoint.PACKAGE_HOOK.installed(*words))
    return int(sites.far.run("sh", "-c", f"{command} >&2; echo $?"))


@contextmanager
def far_server_with(sites: TwoRooms, source: str) -> Iterator[None]:
    """Let the far server go back to this source for the block, with the gate that it writes, and upgrade it again."""
    far = sites.far
    sites.kill_copier()
    python = far.path(f"{HOME}/bin/python")
    python.write_text(f'#!/bin/sh\nexec {sys.executable} "$@"\n')
    python.chmod(0o755)
    assert run_hook(sites, "replacing", LAST.version) == 0
    assert sites.settle().error  # A copier connects before the files are replaced.
    sites.kill_copier()
    assert not far.path(keeper.UNIT_FILE).exists()
    assert "hamail-run" not in far.path(FAR_PLAN.with_name("gate")).read_text()
    far.run("mount", "--bind", source, ROOT / "hamail")
    entry_point = python.with_name("hamail-run")  # No release has it yet.
    hidden = entry_point.rename(python.with_name("hidden"))
    request = json.dumps(["prepare", [json.loads(far.path(FAR_PLAN).read_text())]])
    far.run("sh", "-c", f"printf '%s\\n' {shlex.quote(request)} | {RELEASED_SERVER}")
    yield
    sites.kill_copier()
    hidden.rename(entry_point)
    far.run("umount", "--lazy", ROOT / "hamail")
    assert run_hook(sites, "migrating") == 0
    assert far.path(keeper.UNIT_FILE).exists()


def copy_as_release(sites: TwoRooms, source: str) -> FarFacts:
    command = ["env", f"PYTHONPATH={Path(source).parent}", sys.executable, RELEASED_COPIER, MOUNT, SERVER]
    output = subprocess.check_output(command, input=sites.main.store.source.encode())
    return msgspec.json.decode(output, type=FarFacts)


def assert_copied(facts: FarFacts) -> None:
    assert facts.good_ms > 0 and not facts.error, facts


def assert_refused(facts: FarFacts) -> None:
    assert facts.good_ms <= 0 and "upgrade" in facts.error, facts


def with_an_older_far_server(source: str) -> None:
    sites = TwoRooms("maildir", ["ann"])
    main, far = sites.main, sites.far
    save(sites, main, "ann", "old")
    assert_copied(sites.settle())
    save(sites, main, "ann", "new")
    with far_server_with(sites, source):
        assert_refused(sites.settle())
        assert far.tokens("ann") == ["old"]
        assert sites.hamailctl("far", "add", SERVER, "--yes").code == ExitCode.REFUSED
        refused = sites.hamailctl("far", "merge", "--yes")
        assert refused.code == ExitCode.REFUSED and "upgrade" in refused.text, refused.text
        assert (main.tokens("ann"), far.tokens("ann")) == (["new", "old"], ["old"])

    sites.far_hamailctl("far", "takeover", "--yes").check()  # No copier has run since the upgrade.
    assert run_hook(sites, "replacing", LAST.version) != 0
    save(sites, far, "ann", "there")
    sites.hamailctl("far", "merge", "--yes").check()
    assert main.tokens("ann") == ["new", "old", "there"]
    assert_copied(sites.settle())
    assert not losses.current(MOUNT)


@pytest.mark.parametrize("release", WITHOUT_HISTORY, ids=str)
def test_an_older_far_server_is_refused_and_works_after_its_upgrade(release, tmp_path: Path) -> None:
    inside(with_an_older_far_server, str(source_of(release, tmp_path)))


def there_and_back(source: str, driver: str) -> None:
    sites = TwoRooms(driver, ["ann", "bob"])
    main, far = sites.main, sites.far
    tokens = main.fill(5)
    assert_copied(sites.settle())
    with far_server_with(sites, source):
        assert far.tokens("ann") == main.tokens("ann")
        save(sites, main, "ann", "lost")
        save(sites, main, "bob", "deleted")
        assert_copied(copy_as_release(sites, source))
        assert far.tokens("ann") == main.tokens("ann")

    save(sites, main, "bob", "late")
    assert_refused(copy_as_release(sites, source))
    main.doveadm("expunge", "-u", "bob", "mailbox", "INBOX", "body", "TOKEN-deleted")
    main.doveadm("purge", "-u", "bob")
    for file in main.home("ann").rglob("*"):
        if file.is_file() and b"TOKEN-lost" in file.read_bytes():
            file.write_bytes(file.read_bytes().replace(b"TOKEN-lost", b"spoilt-now"))
    assert_copied(sites.settle())
    assert [(loss.user, loss.mails) for loss in losses.current(MOUNT)] == [("ann", 1)]
    assert run_hook(sites, "replacing", LAST.version) != 0 and run_hook(sites, "removing") != 0

    assert_refused(copy_as_release(sites, source))  # An older node has become active.
    sites.hamailctl("restore", "ann", "--backup", "far-copy", "--in-place", "--yes").check()
    assert "lost" in main.tokens("ann")
    assert_copied(sites.settle())
    assert run_hook(sites, "removing") == 0 and run_hook(sites, "leaving") == 0
    assert sites.settle().error  # The tree stays complete until hamail is installed again.
    assert far.tokens("bob") == sorted([*tokens["bob"], "late"])
    assert run_hook(sites, "migrating") == 0
    assert_copied(sites.settle())


@pytest.mark.parametrize("driver", ["maildir", "mdbox", "sdbox"])
def test_both_sites_go_back_and_migrate_again(driver: str, tmp_path: Path) -> None:
    inside(there_and_back, str(source_of(LAST, tmp_path)), driver)
