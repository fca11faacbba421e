"""Which keys the nodes get, which sections are refused, and what hamaild asks of the executor."""

import pytest
from msgspec.structs import replace

from hamail.config.cluster import parse_cluster
from hamail.core.decide.power_restore import describe_power_state
from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.disk_keys import reservations_for
from hamail.core.node.fencing import DISK_RECHECK_MS
from tests.unit.config.samples import refused
from tests.unit.core import silence_kit
from tests.unit.core.states import run
from tests.unit.core.testimony_world import behind
from tests.unit.executor.scsi_disks import DISK, SECTION, SECTIONS_WITH_KEYS, configuration

MPATH = SECTION.replace("fence_scsi", "fence_mpath")


def plan(fencing, node="n1"):
    return reservations_for(parse_cluster(configuration(fencing), "cluster.toml"), node)


@pytest.mark.parametrize(
    ("fencing", "keys"),
    [
        (
            SECTION,
            {"n1": "68616d61c8c634ed", "n2": "68616d6151cf6557"},
        ),  # They are on users' disks, so they must never change.
        (SECTIONS_WITH_KEYS.replace("a2", "0A2"), {"n1": "a1", "n2": "a2"}),
        (MPATH.replace('= "n', '= "0xB'), {"n1": "b1", "n2": "b2"}),
    ],
)
def test_each_mail_server_has_its_own_key_and_the_witness_has_no_disk(fencing, keys):
    assert plan(fencing).keys == keys
    assert list(plan(fencing).disks) == [DISK]
    assert plan(fencing).disks[DISK].nodes == ("n1", "n2")
    assert not plan(fencing, "n3").disks


def test_a_node_uses_the_names_in_the_section_that_it_runs():
    fencing = SECTIONS_WITH_KEYS.replace(DISK, "/dev/seen-by-n2", 1)
    assert list(plan(fencing, "n2").disks) == ["/dev/seen-by-n2"]
    assert plan(fencing, "n2").disks["/dev/seen-by-n2"].nodes == ("n1",)


@pytest.mark.parametrize(
    ("fencing", "place"),
    [
        (SECTION.replace("{ devices", '{ key = "a1", devices'), "disk.parameters.key"),
        (SECTIONS_WITH_KEYS.replace("a2", "0A1"), "disk-n2.parameters.key"),
        (SECTIONS_WITH_KEYS.replace("a2", "0"), "disk-n2.parameters.key"),
        (SECTIONS_WITH_KEYS.replace("a2", "n2"), "disk-n2.parameters.key"),
        (SECTIONS_WITH_KEYS + SECTION.replace("disk]", "more]"), "more.targets.n1"),
        (SECTION.replace(', n2 = "n2"', ""), "disk.targets"),
        (SECTION.replace(DISK, "sda"), "disk.parameters"),
        (SECTION.replace("devices", "logfile"), "disk.parameters"),
        (MPATH, "disk.targets.n1"),
    ],
)
def test_a_section_that_cannot_work_is_refused(fencing, place):
    assert f"fencing.{place}" in [found.split()[-1] for found, _ in refused(configuration(fencing))]


def test_the_executor_gets_the_keys():
    w = behind("fence_scsi")
    w.e.local.reconfigure()
    w.tick()
    assert w.take(a.Configure)[-1].reservations is not None


@pytest.mark.parametrize(("agent", "is_soon"), [("fence_scsi", True), ("fence_apc", False)])
def test_a_disk_without_its_keys_is_checked_again_soon(agent, is_soon):
    w = behind(agent)
    w.ask()
    w.notice(a.FenceChecked(device="pdu", ok=False, detail="no reservation"))
    w.heard(times=DISK_RECHECK_MS // 200 + 1)
    assert bool(w.take(a.CheckFence)) is is_soon


@pytest.mark.parametrize(
    ("agent", "edition", "event", "power"),
    [
        ("fence_scsi", 3, "event.node_isolated", ("power.isolated", "power.needs_reboot")),
        ("fence_brocade", 3, "event.node_isolated", ("power.isolated", "power.needs_reboot")),
        ("fence_scsi", 2, "event.node_off", ("power.isolated", "power.needs_reboot")),
        ("fence_apc", 3, "event.node_off", ("power.cut", "power.stays_off")),
    ],
)
def test_a_node_that_is_only_isolated_is_not_called_off(agent, edition, event, power):
    w = silence_kit.World(agent)
    w.fence()
    done = c.FenceDone(at_ms=0, target="n2", order=w.order, ok=True, detail="")
    state = run(replace(w.e.state, edition=edition), done, start=w.index + 1)
    assert [found.sentence.code for found in state.events if found.kind == "fence"][-1] == event
    described = describe_power_state(state, "n2", 0)
    assert (described.values["who"].code, described.values["then"].code) == power
