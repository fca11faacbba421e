"""A far server keeps its package while only its history has some mail, and refuses a main site without a history."""

import shlex
from unittest.mock import Mock

import pytest

from hamail.admin.ssh.session import Refusal, UnknownRequest
from hamail.disaster_recovery.far_copy import keeper, link, protocol
from hamail.entry_points import EntryPoint
from hamail.services.mail import losses
from tests.released.releases import NEWEST, RELEASES
from tests.unit.disaster_recovery.backup.room import MOUNT, inside
from tests.unit.disaster_recovery.far_copy.two_rooms import SERVER, TwoRooms
from tests.unit.disaster_recovery.far_copy.usual_server import save

pytestmark = [pytest.mark.privileged, pytest.mark.slow, pytest.mark.needs("dovecot")]


def run_hook(sites: TwoRooms, *words: str) -> int:
    """Run a hook of the package on the far server, and return its exit code."""
    command = shlex.join(EntryPoint.PACKAGE_HOOK.installed(*words))
    return int(sites.far.run("sh", "-c", f"{command} >&2; echo $?"))


def copy(sites: TwoRooms) -> None:
    facts = sites.settle()
    assert facts.good_ms > 0 and not facts.error, facts


def remove_and_install_again(driver: str) -> None:
    sites = TwoRooms(driver, ["ann", "bob"])
    main, far = sites.main, sites.far
    tokens = main.fill(5)
    save(sites, main, "ann", "lost")
    copy(sites)
    for file in main.home("ann").rglob("*"):
        if file.is_file() and b"TOKEN-lost" in file.read_bytes():
            file.write_bytes(file.read_bytes().replace(b"TOKEN-lost", b"spoilt-now"))
    copy(sites)
    assert [(loss.user, loss.mails) for loss in losses.current(MOUNT)] == [("ann", 1)]
    assert run_hook(sites, "removing") != 0

    sites.hamailctl("restore", "ann", "--backup", "far-copy", "--in-place", "--yes").check()
    assert "lost" in main.tokens("ann")
    copy(sites)
    assert run_hook(sites, "removing") == 0 and run_hook(sites, "leaving") == 0
    assert not far.path(keeper.UNIT_FILE).exists()
    assert sites.settle().error  # The tree stays complete until hamail is installed again.
    assert far.tokens("bob") == sorted(tokens["bob"])
    assert run_hook(sites, "migrating") == 0
    assert far.path(keeper.UNIT_FILE).exists()
    copy(sites)


@pytest.mark.parametrize("driver", ["maildir", "mdbox", "sdbox"])
def test_the_package_is_removed_only_once_no_mail_is_held(driver: str) -> None:
    inside(remove_and_install_again, driver)


def refuse_older_versions() -> None:
    sites = TwoRooms("maildir", ["ann"])
    assert run_hook(sites, "replacing", RELEASES[-2].version) != 0
    assert run_hook(sites, "replacing", NEWEST.version) == 0
    with link.connect(sites.main.store, SERVER) as session, pytest.raises(Refusal):
        session.ask(protocol.DOVECOT_VERSION_OF_0_5)


def test_a_far_server_neither_goes_back_to_an_older_release_nor_works_with_one() -> None:
    inside(refuse_older_versions)


def test_a_far_server_without_a_history_is_refused() -> None:
    with pytest.raises(Refusal):
        link.require_supported(Mock(ask=Mock(side_effect=UnknownRequest("unknown"))))
