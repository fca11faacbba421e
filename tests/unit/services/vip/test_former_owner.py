"""The vip agent in a group with `requires = "copies"`, while the other node's kernel answers for the address."""

import shutil
import threading
import time
from collections.abc import Iterator

import msgspec
import pytest

from hamail.core.model.resource_reports import LeaseTerms
from tests.unit.services.support import AGENTS, sh, until
from tests.unit.services.vip.agent_kit import ADDRESSES, Pair

pytestmark = pytest.mark.privileged
WRONG_MAC = "02:00:00:00:00:99"
LAUNCHER = f"""import runpy
from hamail.ocf import saved_state, unit_inhibit
unit_inhibit.FOLDER = saved_state.RUN
runpy.run_path({str(AGENTS / "vip")!r}, run_name="__main__")"""


class Successor(Pair):
    """The agent runs on `a`. The other side has the addresses too, and its neighbour table stands for a client's."""

    program = ("-c", LAUNCHER)
    renewed = True

    def mac(self, node: str) -> str:
        return sh("ip", "-n", node, "-o", "link", "show", "eth0").partition("link/ether ")[2].split()[0]

    def lease(self, *absent_macs: str, epoch: int = 5) -> None:
        absent = {"n1": tuple(mac.replace(":", "") for mac in absent_macs)} if absent_macs else {}
        self.terms = LeaseTerms(epoch=epoch, requested_ns=0, absent=absent)
        self.renew()

    def renew(self) -> None:
        terms = msgspec.structs.replace(self.terms, requested_ns=time.clock_gettime_ns(time.CLOCK_BOOTTIME))
        new = self.notes / f"new.{threading.get_ident()}"
        new.write_bytes(msgspec.json.encode(terms))
        new.replace(self.notes / "lease.mail")

    def act(self, action: str, level: str = "0", **parameters: str) -> int:
        told = {"CRM_meta_hamail_group": "mail", "CRM_meta_hamail_epoch": "5"}
        return self.run(self.a, action, level, **told, **parameters).returncode

    def other_side(self, verb: str) -> None:
        for address in ADDRESSES.split():
            sh("ip", "-n", self.b, "addr", verb, address, "dev", "eth0", *["nodad"] * (":" in address))

    def mislead(self) -> None:
        sh("ip", "-n", self.b, "neigh", "replace", "10.9.7.100", "lladdr", WRONG_MAC, "dev", "eth0", "nud", "stale")

    def is_misled(self) -> bool:
        return WRONG_MAC in sh("ip", "-n", self.b, "neigh", "show", "10.9.7.100")


@pytest.fixture
def pair() -> Iterator[Successor]:
    made, ended = Successor(), threading.Event()

    def renew() -> None:
        while not ended.wait(0.05):
            if made.renewed:
                made.renew()

    thread = threading.Thread(target=renew)
    try:
        made.up()
        made.lease()
        thread.start()
        yield made
    finally:
        ended.set()
        if thread.ident:
            thread.join()
        made.act("stop")
        made.down()
        shutil.rmtree(made.notes)


@pytest.mark.slow
def test_only_the_former_owner_may_answer_and_only_until_it_has_rejoined(pair: Successor) -> None:
    pair.other_side("add")
    for macs, epoch in (((), 5), ((WRONG_MAC,), 5), ((pair.mac(pair.b),), 4)):
        pair.lease(*macs, epoch=epoch)
        assert pair.act("start", conflict_wait_ms="1000") == 1
    pair.renewed = False  # The first start does not wait for a renewal.
    pair.lease(WRONG_MAC, pair.mac(pair.b))
    assert pair.act("start") == 0
    assert all(address in pair.shown(pair.a) for address in ADDRESSES.split())
    assert pair.act("monitor", "10") == 0
    pair.lease()
    assert pair.act("monitor", "10", conflict_wait_ms="1000") == 190


@pytest.mark.slow
def test_nothing_is_restored_or_announced_without_a_new_renewal(pair: Successor) -> None:
    hurry = {"CRM_meta_timeout": "2500"}
    assert pair.act("start") == 0
    pair.renewed = False
    for note in pair.notes.glob("*.announced"):
        note.unlink()
    pair.mislead()
    assert pair.act("monitor", **hurry) == 0 and pair.is_misled()
    sh("ip", "-n", pair.a, "addr", "del", "10.9.7.100/24", "dev", "eth0")
    assert pair.act("start", conflict_wait_ms="0", **hurry) == 1
    assert pair.is_misled() and "10.9.7.100" not in pair.shown(pair.a)
    pair.renewed = True
    assert pair.act("start", conflict_wait_ms="0") == 0 and not pair.is_misled()


@pytest.mark.slow
def test_an_announcement_against_another_machine_waits_for_a_renewal(pair: Successor) -> None:
    sh("ip", "-n", pair.b, "addr", "add", "fd09:7::100/64", "dev", "eth0", "nodad")
    pair.renewed = False
    pair.lease(pair.mac(pair.b))
    assert pair.act("start") == 0
    pair.mislead()
    time.sleep(2.5)  # This is time for two announcements.
    assert pair.is_misled()
    pair.renewed = True
    for _ in range(2):
        until(lambda: not pair.is_misled())
        pair.mislead()
