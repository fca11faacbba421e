"""The sections about rare work run on DRBD and PostgreSQL in the manual's test. Here they get other kinds of data."""

import os
import sys
from collections.abc import Iterator

import pytest

from tests.cluster.conftest import NAME, SAY, missing
from tests.lab.lab import Lab, Missing
from tests.manual import pages
from tests.manual.reader import Reader
from tests.manual.tour import Tour
from tests.manual_labs import recovery

KINDS = os.environ.get("HAMAIL_RECOVERY_LAB", "lun mariadb").split()
PARTS = [part for page in pages.all_pages() for part in pages.read(page) if part.lab == "recovery"]
LISTS = """
[groups.lists]
nodes = ["n1", "n2"]
shared_storage = false
[groups.lists.resources.vip]
agent = "hamail:vip"
parameters = { address = "10.0.0.101/24", interface = "eth0" }
"""

pytestmark = pytest.mark.xdist_group("rare work")


@pytest.fixture(scope="module")
def tour() -> Iterator[Tour]:
    lab = Lab(f"{NAME[:6]}w", **SAY)
    try:
        with recovery.up(lab, *KINDS):
            yield Tour(lab, PARTS, rewrite=False)
    except Missing as error:
        missing(error)
    finally:
        lab.down()


@pytest.mark.parametrize("part", PARTS, ids=lambda part: part.name)
def test_the_section_works_with_a_shared_disk_and_mariadb(tour: Tour, part: pages.Part) -> None:
    problems = tour._read(part).problems
    assert not problems, "\n\n".join(problems)


def test_the_copies_follow_a_renumbered_spare(tour: Tour) -> None:
    reader = Reader(tour.lab, sys.stdout, compare=False)
    recovery.active(reader, "n1")
    recovery.add_address(reader, "n2", "10.0.0.22")
    reader.step_run("n1", "hamailctl node renumber n2 --address 10.0.0.22 --yes")
    recovery.remove_address(reader, "n2", "10.0.0.12")
    recovery.write(reader, "n1", "6")
    recovery.active(reader, "n2")
    recovery.has_all(reader, "n2", "6")


def test_mail_is_handed_back_while_the_other_server_stays_off(tour: Tour) -> None:
    reader = Reader(tour.lab, sys.stdout, compare=False)
    for node in ("n3", "n1"):
        tour.lab.cut(node)
    reader.step_until("n2", "runs mail alone", "hamailctl takeover --i-know-it-is-off n1 --yes")
    recovery.write(reader, "n2", "7")
    tour.lab.on("n3")
    reader.step_until("n2", '"quorum": true', "hamailctl status --json")
    assert tour.lab.nodes["n2"].run("hamailctl takeover --end --yes", check=False).returncode == 3
    reader.step_run("n2", "hamailctl takeover --end --i-know-it-is-off n1 --yes")
    recovery.has_all(reader, "n2", "7")


def test_a_server_that_joins_two_groups_sends_from_the_address_of_mail(tour: Tour) -> None:
    reader = Reader(tour.lab, sys.stdout, compare=False)
    reader.step_run("n2", f"(hamailctl config show; echo '{LISTS}') >two.toml; hamailctl config apply two.toml --yes")
    reader.step_until("n2", "lists is active", "hamailctl status")
    recovery.new(reader, "n1", "10.0.0.21")
    reader.step_run("n2", "hamailctl node replace n1 --i-know-it-is-off n1 --yes")
    options = f"--apply-mail-settings --set-databases-aside{recovery.SHOWN_DEVICE}"
    reader.step_run("n1", f"hamailctl join TOKEN {options} --yes")
    sources = reader.step_run("n1", "postconf -P | sed -n 's/.*smtp_bind_address = //p'")
    assert set(sources.split()) == {tour.lab.addresses.vip}
    reader.step_run("n1", "postconf -P smtp/unix/smtp_bind_address=10.0.0.101")
    reader.step_until("n2", "smtp_bind_address", "hamailctl switchover mail --to n1 --dry-run")
