"""A node registers once per boot, resets itself after a fence, and never mistakes anything else for one."""

import asyncio

import pytest

from hamail.core.model import executor_messages as a
from hamail.core.model.disk_keys import Reservations, ReservedDisk
from hamail.executor.fencing import shared_disks
from hamail.executor.fencing.power import DeviceCheck
from tests.unit.executor.scsi_disks import DISK, GROUP, OTHER, SECTION, SECTIONS_WITH_KEYS, Node, Storage
from tests.unit.executor.world import root_folder, world

PDU = '[fencing.pdu]\nagent = "fence_apc"\ntargets = { n1 = "1", n2 = "2" }'


@pytest.fixture
def storage(tmp_path, monkeypatch):
    return Storage(tmp_path, monkeypatch)


async def may_join(node):
    node.notices.clear()
    node.storage.asking = node.name
    node.disks.report_clean_up(a.CleanUpResult(ok=True, config=1))
    async with asyncio.timeout(60):
        while not node.notices:
            await asyncio.sleep(0)
    return node.notices[0].ok


async def test_a_node_joins_only_once_the_disk_is_there_and_has_its_key(storage):
    n1, _ = storage.boot()
    n1.unreachable = {DISK}
    assert not await may_join(n1)
    n1.unreachable = set()
    assert await may_join(n1)
    assert len(storage.disks[DISK].keys) == 1 and storage.disks[DISK].persists


async def test_a_section_that_is_added_later_takes_no_node_out(storage):
    n1, _ = storage.boot(PDU)
    assert await may_join(n1)
    n1.unreachable = {DISK}
    storage.apply()
    assert await may_join(n1) and not n1.disks.delays_join


async def test_the_spare_does_not_lock_out_an_active_node_that_has_no_key_yet(storage):
    n1, n2 = storage.boot()
    storage.mounted.add("n1")
    await n2.review()
    await n2.review()
    assert n1.can_write() and not n2.agent_calls
    await n1.review()
    assert storage.disks[DISK].holder and n1.can_write() and n2.can_write()


@pytest.mark.parametrize("restarts", ["never", "before it notices", "afterwards"])
async def test_a_fenced_node_is_reset_and_registers_only_after_its_boot(storage, restarts):
    n1, n2 = await storage.pair()
    await n2.fence("n1")
    storage.mounted.clear()
    if restarts == "before it notices":
        n1.start_executor()
    await n1.review()
    await n1.review()
    assert len(n1.resets) == 1
    if restarts == "afterwards":
        storage.disks[DISK].restart(forget=True)
        n1.start_executor()
        await n1.review()
        assert len(n1.resets) == 2
    assert not await may_join(n1)
    assert all(node != "n1" for node, _, _ in storage.disks[DISK].keys)
    n1.boot()
    assert await may_join(n1)
    await storage.settle()
    assert await n2.check("n1") == DeviceCheck(off={"n1": ()})


async def test_a_node_that_reboots_registers_its_new_connection(storage):
    n1, n2 = await storage.pair()
    n1.boot()
    assert await may_join(n1) and n1.can_write()
    assert [(call["action"], call["devices"], call["aptpl"]) for call in n1.agent_calls] == [("on", DISK, "1")]
    assert not n1.resets and not n2.resets


async def test_a_node_that_is_fenced_while_it_reboots_is_not_reset_again(storage):
    n1, n2 = await storage.pair()
    n1.boot()
    assert not (await n2.fence("n1")).why
    assert await may_join(n1) and n1.can_write() and not n1.resets


@pytest.mark.parametrize("first", [0, 1])
async def test_storage_that_forgets_all_keys_resets_nobody_and_is_reserved_again(storage, first):
    nodes = await storage.pair()
    storage.disks[DISK].restart(forget=True)
    for node in (nodes[first], nodes[first], nodes[1 - first]):
        await node.review()
        assert all(other.can_write() and not other.resets for other in nodes)
    assert await nodes[1].check("n1") == DeviceCheck(off={"n1": ()})


async def test_a_fenced_node_stays_locked_out_when_the_storage_forgets_all_keys(storage):
    n1, n2 = await storage.pair()
    await n2.fence("n1")
    n1.has_lease = False
    storage.mounted.add("n2")
    storage.disks[DISK].restart(forget=True)
    await storage.settle()
    assert not n1.can_write() and n1.resets


async def test_an_earlier_fence_is_no_reason_to_reserve_without_a_node_that_has_returned(storage):
    n1, n2 = await storage.pair()
    await n2.fence("n1")
    storage.mounted.add("n2")
    n1.boot()
    await storage.settle()
    storage.disks[DISK].restart(forget=True)
    await n2.review()
    assert n1.can_write()


async def test_a_spare_that_has_not_seen_the_fenced_node_return_does_not_lock_it_out(storage):
    n1, n2 = await storage.pair()
    await n2.fence("n1")
    n1.boot()
    await n1.review()
    storage.mounted.add("n1")
    storage.disks[DISK].restart(forget=True)
    await n2.review()
    assert n1.can_write()


async def test_an_unreadable_disk_is_no_fence(storage):
    n1, _ = await storage.pair()
    n1.unreachable = {DISK}
    assert (await n1.check("n2")).why
    assert not n1.resets and not n1.disks.delays_join


async def test_a_key_that_was_changed_by_hand_is_no_fence(storage):
    n1, _ = await storage.pair()
    n1.run_unit_of_0_3_0("a1")
    assert (await n1.check("n2")).why
    assert not n1.resets


async def test_a_node_that_was_fenced_under_0_3_0_does_not_register_while_it_has_the_disk_mounted(storage):
    n1, n2 = storage.boot(SECTIONS_WITH_KEYS)
    n2.run_unit_of_0_3_0("a2")
    storage.mounted.add("n1")
    assert not await may_join(n1) and not n1.can_write()


async def test_keys_change_while_mail_runs(storage):
    n1, n2 = await storage.pair(SECTIONS_WITH_KEYS)
    storage.apply(SECTION)
    for node in (n2, n1, n2, n1):
        await node.review()
        assert n1.can_write() and n2.can_write() and not node.resets
    assert not {"a1", "a2"} & set(storage.disks[DISK].keys.values())
    assert not (await n2.fence("n1")).why
    await n1.review()
    assert n1.resets


async def test_in_maintenance_no_disk_is_reserved(storage):
    for node in storage.boot():
        node.maintenance = True
    await storage.settle()
    assert len(storage.disks[DISK].keys) == 2 and storage.disks[DISK].holder is None


async def test_a_disk_is_freed_when_its_section_is_removed_but_not_when_it_is_renamed(storage):
    n1, n2 = await storage.pair()
    storage.disks["/dev/sda1"] = storage.disks[DISK]
    storage.apply(SECTION.replace(DISK, "/dev/sda1"))
    await n2.review()
    assert storage.disks[DISK].holder
    await storage.settle()
    storage.apply(PDU)
    await storage.settle()
    assert storage.disks[DISK].holder is None and not n1.resets and not n2.resets


async def test_a_node_that_leaves_the_section_does_not_free_the_disk_of_the_others(storage):
    n1, _ = await storage.pair()
    n1.disks.configure(a.Configure(id=2, cluster="mail", groups=(), reservations=Reservations(keys={"n2": "a2"})))
    await n1.review()
    assert storage.disks[DISK].holder


async def test_an_older_hamaild_leaves_the_keys_alone(storage):
    n1, _ = await storage.pair()
    n1.disks.configure(a.Configure(id=2, cluster="mail", groups=()))
    await n1.review()
    assert storage.disks[DISK].holder


async def test_the_executor_of_a_fenced_node_stops_its_groups_and_reboots_without_a_watchdog(monkeypatch):
    rebooted = asyncio.Event()

    async def reboot():
        rebooted.set()

    monkeypatch.setattr(shared_disks, "reboot_at_once", reboot)
    with root_folder() as folder:
        async with world(folder) as w:
            group = w.group(w.resource("smtp"))
            await w.clean(group)
            w.start(group)
            await w.wait_for(a.GroupUp)
            w.executor._disks._own.record.removed_from = DISK
            await w.executor._disks._own.review()
            await w.wait_for(a.GroupDown)
            assert rebooted.is_set()
            assert w.executor._checkpoint_file.checkpoint.reset_pending
            assert not w.executor.welcome().clean


async def test_the_executor_does_not_report_a_node_without_its_key_as_clean():
    disk = ReservedDisk(device="disk", agent="fence_scsi", parameters={}, nodes=("n1",))
    plan = Reservations(keys={"n1": "a1"}, disks={"/dev/no-such-disk": disk}, devices=("disk",))
    with root_folder() as folder:
        async with world(folder) as w:
            w.ask(a.Configure, cluster="test", groups=(), reservations=plan)
            w.ask(a.CleanUp)
            assert not (await w.wait_for(a.CleanUpResult)).ok
            assert not w.executor.welcome().clean


async def test_the_executor_does_not_start_a_resource_that_a_fenced_node_could_write_to():
    async def why_start_unsafe(_group, resource):
        return f"{resource.name} is unprotected"

    with root_folder() as folder:
        async with world(folder) as w:
            group = w.group(w.resource("storage"))
            await w.clean(group)
            w.executor._disks.fence.why_start_unsafe = why_start_unsafe
            w.start(group)
            assert (await w.wait_for(a.GroupStartFailed)).resource == "storage"
            assert "start" not in w.log("storage")


async def test_a_third_node_that_has_taken_over_locks_the_fenced_node_out_again(storage):
    n1, n2, n4 = await storage.trio()
    await n2.fence("n1")
    n1.has_lease = False
    storage.mounted.add("n4")
    await n4.review()
    storage.disks[DISK].restart(forget=True)
    await n2.review()
    await n4.review()
    assert not n1.can_write() and n2.can_write()


@pytest.mark.parametrize("meanwhile", ["a reboot", "maintenance"])
async def test_a_fenced_node_is_locked_out_again_whatever_the_active_node_has_done_since(storage, meanwhile):
    n1, n2 = await storage.pair()
    await n2.fence("n1")
    if meanwhile == "a reboot":
        n2.boot()
        await n2.review()
    n2.maintenance = meanwhile == "maintenance"
    storage.mounted.add("n2")
    storage.disks[DISK].restart(forget=True)
    await n2.review()
    assert not n1.can_write()


async def test_a_node_whose_key_is_about_to_change_does_not_count_as_fenced(storage):
    n1, n2 = await storage.pair(SECTIONS_WITH_KEYS)
    storage.apply(SECTION)
    assert await n1.check("n2") == DeviceCheck(off={"n2": ()})
    storage.disks[DISK].restart(forget=True)
    await n1.review()
    assert n2.can_write()


async def test_the_keys_and_the_name_of_the_disk_change_together_while_mail_runs(storage):
    n1, n2 = await storage.pair(SECTIONS_WITH_KEYS)
    storage.disks["/dev/sda1"] = storage.disks[DISK]
    storage.apply(SECTION.replace(DISK, "/dev/sda1"))
    await storage.settle()
    assert await n1.check("n2") == DeviceCheck(off={"n2": ()})
    assert not {"a1", "a2"} & set(storage.disks[DISK].keys.values())
    assert not (await n2.fence("n1")).why
    await n1.review()
    assert n1.resets


async def test_a_disk_without_aptpl_keeps_no_node_from_joining_and_is_reserved_again(storage):
    storage.disks[DISK].has_aptpl = False
    n1, n2 = storage.boot(SECTIONS_WITH_KEYS)
    assert await may_join(n1) and await may_join(n2)
    storage.apply(SECTION)
    await storage.settle()
    assert (await n2.check("n1")).why
    assert not (await n2.fence("n1")).why
    storage.mounted.add("n2")
    storage.disks[DISK].restart()
    await n2.review()
    assert not n1.can_write()


def two_pairs(storage):
    """n1 and n2 use one disk, and n4 and n5 another. Without `executors`, each may also fence the other pair."""

    def for_second_pair(text):
        return text.replace("n1", "n4").replace("n2", "n5").replace(DISK + "1", OTHER).replace(DISK, OTHER)

    nodes = '[nodes.n4]\naddress = "10.0.0.4"\n[nodes.n5]\naddress = "10.0.0.5"\n'
    section = for_second_pair(SECTION).replace("disk]", "other]")
    group = for_second_pair(GROUP).replace("mail", "post")
    storage.apply(nodes + SECTION + section, GROUP + group)
    storage.nodes = [Node(storage, name) for name in ("n1", "n2", "n4", "n5")]
    return storage.nodes


async def test_a_node_joins_without_the_disk_of_another_pair(storage):
    n1, n2, _, _ = two_pairs(storage)
    n1.unreachable = {OTHER}
    n2.unreachable = {DISK}
    assert await may_join(n1)
    assert not await may_join(n2)


async def test_a_node_is_not_reset_if_the_disk_of_another_pair_forgets_its_keys(storage):
    n1, _, n4, n5 = two_pairs(storage)
    await storage.settle()
    storage.disks[OTHER].restart(forget=True)
    for node in (n4, n5, n1):
        await node.review()
    assert storage.disks[OTHER].holder and not n1.resets
    assert await n1.check("n4", "other") == DeviceCheck(off={"n4": ()})


async def test_a_key_on_the_disk_of_another_pair_does_not_end_a_fence(storage):
    n1, n2, _, _ = two_pairs(storage)
    await storage.settle()
    assert not (await n1.fence("n2")).why
    storage.mounted.add("n1")
    n1.unreachable = {DISK}
    await n1.review()
    storage.disks[DISK].restart(forget=True)
    n1.unreachable = set()
    await n1.review()
    assert n1.can_write() and not n2.can_write()
