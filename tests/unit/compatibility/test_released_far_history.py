"""The history of a release's far server goes on, and all its mail comes back, through two real Dovecots."""

import pytest

from hamail.disaster_recovery.far_copy import holds
from tests.released.servers import FAR_COPIES
from tests.unit.compatibility.released_room import comparable, served_mails
from tests.unit.compatibility.released_sites import ALICE, BOB, CAROL, WITH_MDBOX, noted, released_sites
from tests.unit.disaster_recovery.backup.room import inside

pytestmark = [
    pytest.mark.privileged,
    pytest.mark.slow,
    pytest.mark.needs("restic", "dovecot"),
    pytest.mark.parametrize("recorded", FAR_COPIES[1:], ids=str),
]


def assert_same(found, listed):
    assert listed and comparable(found, with_uids=False) == comparable(listed, with_uids=False)


def restore_everything(version):
    recorded, sites = released_sites(version)
    sites.copy_everything()
    assert noted().keys() == {ALICE, CAROL, WITH_MDBOX}
    assert sites.held() == {f"user/{user}": [holds.LOSS] for user in noted()}
    for user in noted():
        sites.restore(user)
    assert_same(served_mails(sites.main), recorded.document("far-mails"))

    sites.hamailctl("restore", BOB, "--since", "yesterday", "--in-place", "--yes").check()
    assert_same(served_mails(sites.main), recorded.document("mails"))
    sites.copy_everything()
    assert not noted() and not sites.held()


def take_over(version):
    recorded, sites = released_sites(version)
    sites.far_hamailctl("far", "takeover", "--yes").check()
    assert_same(sites.far_mails(), recorded.document("far-mails"))


def test_the_lost_and_the_deleted_mail_is_restored(recorded):
    inside(restore_everything, recorded.version)


def test_a_takeover_serves_the_lost_mail_too(recorded):
    inside(take_over, recorded.version)
