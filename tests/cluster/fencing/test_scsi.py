"""Fencing through the disk, with the kernel's iSCSI target and initiator, and Debian's fence_scsi and sg_persist."""

import pytest

from tests.cluster.fencing.scsi_pair import PATIENCE_S, READ, boots, can_write, keys, mail_flows, sg_persist
from tests.cluster.fencing.scsi_pair import cluster as cluster  # noqa: PLC0414
from tests.cluster.fencing.scsi_pair import pair as pair  # noqa: PLC0414
from tests.cluster.world import World
from tests.lab.cluster import MAIL_NODES, WITNESS
from tests.lab.instruments import other
from tests.lab.iscsi import FENCING
from tests.unit.executor.scsi_disks import DISK, SECTIONS_WITH_KEYS, Disk

pytestmark = pytest.mark.debian(13)

COMMANDS = [
    ("n1", "--out --register --param-rk=a1 --param-sark=a1 --param-aptpl"),
    ("n1", "--out --register-ignore --param-sark=a1 --param-aptpl"),
    ("n1", "--out --reserve --param-rk=a1 --prout-type=5"),
    ("n2", "--out --register-ignore --param-sark=a2 --param-aptpl"),
    ("n2", "--out --reserve --param-rk=a2 --prout-type=5"),
    ("n1", "--out --register --param-rk=a1 --param-sark=b1 --param-aptpl"),
    ("n2", "--out --preempt-abort --param-rk=a2 --param-sark=b1 --prout-type=5"),
    ("n1", "--out --preempt-abort --param-rk=b1 --param-sark=a2 --prout-type=5"),
    ("n1", "--out --register --param-rk=b1 --param-sark=b1 --param-aptpl"),
    ("n2", "--out --clear --param-rk=a2"),
]


def hang(world: World, node: str) -> None:
    """The node stands still with its disk mounted. Only the storage can still be reached from it."""
    world.lab.freeze(node, pause_watchdog=True)
    world.lab.partition(node, [other(node), WITNESS, "client"])


def test_the_model_of_the_quick_tests_answers_like_the_real_target(pair: World) -> None:
    model = Disk()
    for node, command in COMMANDS:
        for options in (command, *READ):
            real = sg_persist(pair, node, "/dev/scratch", options)
            assert real == model.answer(node, options.split()), f"{options}, after {command}"


def test_a_missing_reservation_raises_an_alert_and_resets_nobody(pair: World) -> None:
    active = pair.active
    before = boots(pair)
    pair.ctl(active, "maintenance on --reason test")  # Otherwise hamail would reserve the disk again at once.
    pair.until(lambda: all("maintenance" in _status_line(pair, node) for node in MAIL_NODES), PATIENCE_S)
    codes = [sg_persist(pair, active, "/dev/lun", f"--out --clear --param-rk={key}")[0] for key in keys(pair, active)]
    assert 0 in codes
    pair.until(lambda: not pair.devices_ready() or _ask_devices(pair), PATIENCE_S, "the check fails")
    pair.until(lambda: "/dev/lun" in pair.alert("fence-not-ready").get("text", ""), PATIENCE_S, "the alert")
    pair.ctl(active, "maintenance off")
    pair.until(lambda: not pair.alert("fence-not-ready"), PATIENCE_S, "the disk is reserved again")
    mail_flows(pair)
    assert (pair.active, boots(pair)) == (active, before)


def _status_line(world: World, node: str) -> str:
    return world.nodes[node].run("systemctl show -P StatusText hamail-executor").stdout


def _ask_devices(world: World) -> None:
    world.ctl(WITNESS, "fence test", code=None)


def test_a_running_node_that_is_fenced_resets_itself_and_returns_as_the_spare(pair: World) -> None:
    fenced = pair.active
    spare = other(fenced)
    before = boots(pair)
    mail_flows(pair)
    pair.ctl(spare, f"fence off {fenced} --reason test --yes", timeout_s=PATIENCE_S)
    pair.until_active(spare, PATIENCE_S)
    pair.until(lambda: boots(pair) != before, PATIENCE_S, "the fenced node is reset")
    pair.wait_healthy(PATIENCE_S)
    assert boots(pair) == before | {fenced: before[fenced] + 1}
    assert pair.active == spare and not pair.holds(fenced) and can_write(pair, fenced)
    last_words = pair.nodes[fenced].run("journalctl -q -o cat -u hamail-executor -p crit").stdout
    assert "/dev/lun" in last_words, "it was reset for its key"
    assert pair.nodes[fenced].run("cat /run/cluster.key").stdout.strip() in keys(pair, spare), "fence_scsi has run"
    mail_flows(pair)


def test_a_hanging_node_cannot_write_after_its_fence_nor_after_a_restart_of_the_target(pair: World) -> None:
    fenced = pair.active
    spare = other(fenced)
    pair.apply(pair.source().replace(FENCING, SECTIONS_WITH_KEYS.replace(DISK, "/dev/lun")))
    pair.until(lambda: sorted(keys(pair, spare)) == ["a1", "a2"], PATIENCE_S, "the keys of 0.3.0's manual are in use")
    pair.until(pair.devices_ready, PATIENCE_S, "the new sections are checked")
    assert can_write(pair, fenced)
    hang(pair, fenced)
    pair.until_active(spare, PATIENCE_S)
    assert not can_write(pair, fenced)
    mail_flows(pair)
    pair.lab.target.off()
    pair.lab.target.on()
    assert not can_write(pair, fenced)
    assert can_write(pair, spare)
    assert not pair.logged(spare, "hamail-executor", "info", *keys(pair, spare)), "it did not have to register again"
    mail_flows(pair)
    pair.lab.restore()
    pair.wait_healthy(PATIENCE_S)
    verdict = pair.verdict()
    assert verdict.passed and verdict.acknowledged, verdict


def test_after_the_target_has_forgotten_its_keys_the_fence_fails_and_nothing_starts(pair: World) -> None:
    lost = pair.active
    spare = other(lost)
    before = boots(pair)
    pair.lab.target.off()
    hang(pair, lost)
    pair.lab.target.on(forget=True)
    pair.until(lambda: len(keys(pair, spare)) == 1, PATIENCE_S, "the spare has registered again")
    failures = len(pair.recorded("fence.failed"))
    pair.until(lambda: len(pair.recorded("fence.failed")) > failures, PATIENCE_S, "a fence fails")
    assert can_write(pair, lost)
    assert pair.group()["phase"] == "fencing" and not pair.holds(spare)
    assert boots(pair) == before
