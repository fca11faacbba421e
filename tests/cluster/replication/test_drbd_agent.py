"""hamail:drbd and its handler keep the contract for replicated data, on real DRBD."""

import select
import subprocess
from collections.abc import Iterator

import pytest

from tests.cluster.conftest import BARE_NAME, SAY, missing
from tests.cluster.drbd_pair import DISK_BYTES, Pair
from tests.lab import drbd
from tests.lab.cluster import MAIL_NODES
from tests.lab.lab import Lab, Missing

pytestmark = pytest.mark.debian(13)

RESOURCE_FILE = "/etc/drbd.d/r0.res"


@pytest.fixture(scope="module")
def machines() -> Iterator[Pair]:
    lab = Lab(f"{BARE_NAME[:-1]}1", **SAY)
    try:
        lab.up(hamail=False, storage="drbd", lun_bytes=DISK_BYTES)
        yield Pair(lab)
    except Missing as error:
        missing(error)
    finally:
        lab.down()


@pytest.fixture
def pair(machines: Pair) -> Pair:
    """n1 is the primary, and n2 is in step."""
    machines.lab.restore()
    for node in ("n2", "n1"):
        if not machines.state(node).startswith(f"Connected {'Primary' if node == 'n1' else 'Secondary'}/"):
            machines.call(node, "start")
            machines.call(node, "replicate")
    machines.in_sync()
    machines.call("n1", "promote")
    assert machines.link("n1", "replicate") == "in-step"
    return machines


def hanging_write(pair: Pair, number: int) -> subprocess.Popen[str]:
    """DRBD's link is cut under a write of n1, which reaches the own disk only."""
    writer = pair.writer("n1")
    print(number - 1, file=writer.stdin, flush=True)
    assert writer.stdout.readline() == f"{number - 1}\n"
    pair.lab.switch.cut_replication()
    print(number, file=writer.stdin, flush=True)
    pair.until(lambda: pair.report("n1")["waiting"], "writes wait")
    assert not select.select([writer.stdout], [], [], 0.5)[0], "acknowledged without the copy"
    assert pair.stored("n2") == number - 1
    return writer


def test_the_primary_goes_on_alone_only_with_the_permit_and_waits_again_after_it(pair: Pair) -> None:
    assert (pair.read_only("n1"), pair.read_only("n2")) == (False, True)
    writer = hanging_write(pair, 11)
    assert pair.link("n1", "replicate") == "away"
    assert pair.lab.run("n2", "drbdadm disconnect --force r0; drbdadm primary r0", check=False).returncode, "by hand"
    assert "DUnknown" in pair.call("n2", "promote", 1).stderr, "nothing is known of the other disk"
    assert not pair.report("n1", "replicate", alone="n2")["waiting"]
    assert writer.communicate(timeout=30)[0] == "11\n"
    assert pair.report("n1", alone="n2")["peers"]["n2"]["lag_bytes"] == 4096
    assert pair.link("n1", "replicate") == "left-behind"
    pair.call("n1", "replicate", alone="n2")
    pair.lab.heal()
    pair.until(lambda: pair.link("n1", alone="n2") == "close", "the copy catches up")
    assert pair.link("n1", "replicate") == "in-step"
    assert pair.stored("n2") == 11

    writer = hanging_write(pair, 13)
    pair.lab.run("n1", "kill $(pgrep -f '^/bin/sh /usr/lib/hamail/bin/hamail-drbd-fence-peer')")
    pair.call("n1", "replicate", alone="n2")
    assert writer.communicate(timeout=30)[0] == "13\n", "also when the handler is gone"


def test_a_frozen_primary_lets_go_without_an_acknowledgement_or_a_split_brain(pair: Pair) -> None:
    writer = hanging_write(pair, 21)
    pair.call("n1", "abort")
    assert writer.communicate(timeout=30)[0] == ""
    pair.call("n1", "demote")
    assert pair.read_only("n1")
    assert pair.report("n1") == {"role": "stopped", "data": "whole", "waiting": False, "apart": ["n2"]}
    pair.call("n2", "promote", alone="n1")
    pair.write("n2", 22)
    pair.lab.heal()
    pair.call("n1", "start", primary="n2", superseded=1)
    pair.in_sync()
    assert pair.stored("n1") == 22
    pair.call("n2", "demote")
    assert pair.lab.run("n2", "ls /run/hamail-agents | grep -e alone -e promoted", check=False).stdout == ""


def test_a_primary_that_has_lost_its_address_lets_go_and_leaves_no_difference(pair: Pair) -> None:
    writer = hanging_write(pair, 26)
    address = f"{pair.lab.addresses.v4('n1')}/24 dev eth0"
    drbd.run(pair.lab.nodes["n1"], f"ip address del {address}")
    try:
        pair.call("n1", "abort")
        assert writer.communicate(timeout=30)[0] == ""
        pair.call("n1", "demote")
        assert pair.read_only("n1")
    finally:
        drbd.run(pair.lab.nodes["n1"], f"ip address add {address}")
    pair.lab.heal()
    pair.call("n1", "start")
    pair.call("n1", "replicate")
    pair.in_sync()
    assert pair.stored("n1") == pair.stored("n2"), "the write that only n1 got"


def test_a_copy_that_says_goodbye_is_stale_and_forcing_it_needs_a_seed_of_the_other(pair: Pair) -> None:
    pair.call("n2", "stop")
    assert pair.link("n1") == "left-behind"
    pair.write("n1", 31)
    pair.call("n1", "stop")
    assert [pair.report(node)["data"] for node in MAIL_NODES] == ["whole", "stale"], "also while they are down"
    pair.call("n2", "start")
    assert pair.report("n2")["data"] == "stale"
    pair.call("n2", "promote", 1, alone="n1")  # only `forced` is different in the next call
    pair.call("n2", "promote", alone="n1", forced=1)
    pair.write("n2", 32)
    pair.call("n1", "start", primary="n2")
    pair.until(lambda: pair.report("n1", primary="n2")["data"] == "diverged", "the split brain is found")
    pair.call("n2", "replicate", alone="n1")
    pair.call("n1", "replicate", primary="n2")
    assert pair.state("n1").startswith("StandAlone") and pair.stored("n1") == 31
    pair.call("n1", "seed", 1)
    pair.call("n1", "stop")
    pair.lab.run("n1", "drbdadm -- --force wipe-md r0")
    assert pair.report("n1")["data"] == "partial", "as a new disk is"
    pair.call("n1", "seed", primary="n2")
    pair.call("n2", "replicate", alone="n1")
    pair.in_sync()
    assert pair.stored("n1") == 32
    assert pair.report("n1", primary="n2")["data"] == "whole"


def test_a_disk_that_was_detached_is_not_whole_after_a_reboot(pair: Pair) -> None:
    pair.lab.run("n2", "drbdadm detach r0")
    assert pair.link("n1") == "left-behind"
    assert pair.report("n2")["data"] == "partial"
    pair.call("n2", "promote", 1, alone="n1", forced=1)
    pair.write("n1", 41)
    pair.lab.cut("n2")
    pair.lab.switch.cut_replication()
    pair.lab.on("n2")
    pair.call("n2", "start")
    if drbd.major(pair.lab.nodes["n2"].folder / "machine") < 9:
        assert pair.state("n2").endswith("Consistent/DUnknown"), "DRBD itself has forgotten it"
    assert pair.report("n2")["data"] == "stale"
    pair.call("n2", "promote", 1, alone="n1")
    pair.call("n1", "replicate", alone="n2")
    pair.lab.heal()
    pair.in_sync()
    assert (pair.report("n2")["data"], pair.stored("n2")) == ("whole", 41)


def test_settings_that_break_the_rule_are_refused(pair: Pair) -> None:
    for node in MAIL_NODES:
        pair.call(node, "validate-all")
    pair.call("n1", "demote")
    pair.lab.run("n2", f"sed -i.good 's/resource-and-stonith/resource-only/' {RESOURCE_FILE}")
    for action in ("validate-all", "promote"):
        assert "resource-only" in pair.call("n2", action, 2).stderr
    pair.lab.run("n2", f"drbdadm adjust r0; mv {RESOURCE_FILE}.good {RESOURCE_FILE}")
    assert "resource-only" in pair.call("n2", "promote", 2).stderr, "the file is right again, but not the kernel"
    pair.lab.run("n2", "drbdadm adjust r0")
    assert "Primary" not in drbd.state(pair.lab.nodes["n2"])
