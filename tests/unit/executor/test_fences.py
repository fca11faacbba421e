"""Fence orders and readiness checks: their limits, a bug that must not leave one without an answer, who goes first."""

import asyncio
import logging
from unittest.mock import ANY

import pytest
from msgspec.structs import replace

from hamail.core.model.executor_messages import (
    CheckFence,
    DeviceOutlets,
    FaultResult,
    FenceChecked,
    FenceResult,
    SwitchedOn,
    SwitchOn,
)
from hamail.executor.fencing.requests import CONCURRENT_MAX
from tests.messages import logged
from tests.screens import mentions
from tests.unit.executor.fences_kit import _named, fence, fences, switch, turns

__all__ = ["fences"]  # The tests use these fixtures.


class Bug:
    async def fence(self, *_given, **_named):
        raise ValueError("a bug")

    check = fence


def check(number=1, device="pdu", **given):
    fields = {"agent": "fence_x", "plugs": {"n1": "1"}, "parameters": {}, "secret_files": {}, "timeout_ms": 1000}
    return CheckFence(id=number, device=device, **(fields | given))


@pytest.mark.parametrize("timeout_ms", [0, -1, 600_001])
async def test_a_time_limit_out_of_bounds_is_refused(fences, timeout_ms, expect_message):
    f, slow, _told = fences
    expect_message(f.run(fence(timeout_ms=timeout_ms)), "1..600000")
    expect_message(f.check(check(timeout_ms=timeout_ms)), "1..600000")
    await turns()
    assert slow.begun == []


async def test_more_at_once_than_the_limit_is_refused(fences, expect_message):
    f, slow, told = fences
    assert all(f.run(fence(n, f"d{n}")) == "" for n in range(CONCURRENT_MAX))
    expect_message(f.run(fence(99)))
    expect_message(f.check(check(99)))
    slow.go.set()
    await turns()
    assert len(told) == CONCURRENT_MAX and all(result.ok for result in told)
    assert f.run(fence(99)) == "", "there is room again"


async def test_checks_leave_room_for_fences(fences, expect_message):
    f, slow, _told = fences
    assert all(f.check(check(n, f"d{n}")) == "" for n in range(CONCURRENT_MAX))
    expect_message(f.check(check(98, "d98")))
    assert f.run(fence(99, "d99")) == ""
    await turns()
    assert "fence n1 by d99" in slow.begun


async def test_a_second_check_of_a_device_is_answered_with_the_first(fences):
    f, slow, told = fences
    for number in (1, 2):
        assert f.check(check(number)) == ""
        await turns()
    slow.go.set()
    await turns()
    assert slow.begun == ["check pdu"] and told == [FenceChecked(device="pdu", ok=True, detail="", took_ms=ANY, id=ANY)]


async def test_two_checks_that_wait_for_a_fence_are_one(fences):
    """Both at once would be two sessions at the device, and a fence that comes next would end one of them only."""
    f, slow, told = fences
    assert f.run(fence()) == ""
    for number in (1, 2):
        assert f.check(check(number)) == ""
        await turns()
    assert slow.begun == ["fence n1 by pdu"], "a fence goes before a check"
    slow.go.set()
    await turns()
    assert slow.begun == ["fence n1 by pdu", "check pdu"] and slow.at_once_max == 1
    assert [type(x) for x in told] == [FenceResult, FenceChecked] and told[1].ok
    assert f.check(check(3)) == ""
    await turns()
    assert slow.begun[-1] == "check pdu" and len(slow.begun) == 3, "the next one is a check of its own"


async def test_a_fence_ends_the_check_under_way_which_comes_again_after_it(fences):
    f, slow, told = fences
    assert f.check(check()) == ""
    await turns()
    assert f.run(fence()) == ""
    await turns()
    slow.go.set()
    await turns()
    assert slow.begun == ["check pdu", "fence n1 by pdu", "check pdu"]
    assert [type(x) for x in told] == [FenceResult, FenceChecked] and told[1].ok


async def test_a_bug_leaves_no_order_without_an_answer(fences, caplog, expect_message):
    f, _slow, told = fences
    f._agents = Bug()
    with caplog.at_level(logging.CRITICAL):
        assert f.run(fence(7)) == "" and f.check(check(8, "ipmi")) == ""
        await turns()
    done, checked = sorted(told, key=lambda x: isinstance(x, FenceChecked))
    assert (done.order, done.target, done.ok) == (7, "n1", False)
    expect_message(done.detail)
    assert (checked.device, checked.ok) == ("ipmi", False)
    expect_message(checked.detail, "bug")
    failed = logged(caplog, "CRITICAL")
    assert all(any(mentions(line, order) for line in failed) for order in ("RunFence", "CheckFence"))


async def test_what_this_node_does_not_allow_is_surely_not_done(fences, expect_message):
    f, slow, told = fences
    assert f.run(fence(1, agent="/bin/sh")) == ""
    assert f.check(check(2, secret_files={"password": "/etc/s/none"})) == ""
    await turns()
    assert not any(x.ok for x in told) and slow.begun == []
    expect_message(told[0].detail)
    expect_message(told[1].detail)


async def test_a_fence_that_is_called_off_gives_no_answer(fences):
    f, _slow, told = fences
    assert f.run(fence()) == ""
    await turns()
    for task in list(f._tasks):
        task.cancel()
    await turns()
    assert told == [] and not f._tasks


@pytest.mark.parametrize(("device", "target"), [("pdu", "n2"), ("ipmi", "n1")])
async def test_a_fence_ends_the_drill_that_switches_its_target_on_or_uses_its_device(
    fences, device, target, expect_message
):
    """Power that comes back in the moment in which it was found off would be a fence of nothing."""
    f, slow, told = fences
    assert f.switch(switch(device, target)) == ""
    await turns()
    assert f.run(fence()) == ""
    await turns()
    assert slow.begun == [f"on {target} by {device}", "fence n1 by pdu"] and slow.at_once_max == 1
    assert [(x.order, x.result) for x in told] == [(7, "refused")]
    expect_message(f.switch(switch(device, target)))
    slow.go.set()
    await turns()
    assert told[1].ok and f.switch(switch(device, target)) == ""


async def test_the_fence_that_follows_the_drill_s_own_cut_does_not_wait_for_it(fences):
    """The node is missed before the drill's agent has verified what it did: that is how a drill goes well."""
    f, slow, told = fences
    assert f.switch(switch(on=False)) == ""
    await turns()
    assert f.run(fence()) == ""
    await turns()
    assert slow.at_once_max == 1 and [(x.order, x.result) for x in told] == [(7, "done")]


async def test_another_drill_does_not_concern_a_fence(fences):
    f, slow, told = fences
    assert f.switch(switch("ipmi", "n2")) == "" and f.run(fence()) == ""
    slow.go.set()
    await turns()
    assert [type(x) for x in told] == [FaultResult, FenceResult] and told[0].result == "done"


def outlets(device="pdu", *plugs):
    return DeviceOutlets(device=device, agent="fence_x", plugs=plugs or ("1",), parameters={}, secret_files={})


async def test_a_fence_by_two_devices_goes_before_what_is_under_way_at_either(fences):
    f, slow, told = fences
    assert f.check(check(1, "pdu")) == "" and f.check(check(2, "ipmi")) == ""
    await turns()
    assert f.run(fence(3, also=(outlets("pdu", "2"), outlets("ipmi", "n1")))) == ""
    await turns()
    assert slow.begun == ["check pdu", "check ipmi", "fence n1 by pdu and ipmi"] and slow.at_once == 1
    slow.go.set()
    await turns()
    assert told[0].ok and told[0].detail == "plug 1 of pdu and plug 2 of pdu and plug n1 of ipmi report n1 off"
    assert {x.device for x in told[1:]} == {"pdu", "ipmi"} and all(x.ok for x in told)


async def test_power_comes_back_by_an_order_and_never_while_the_node_is_fenced(fences, expect_message):
    f, slow, told = fences
    wanted = SwitchOn(id=4, order=9, target="n1", outlets=(outlets(), outlets("ipmi")), timeout_ms=1000)
    assert f.handle(wanted) == ""
    await turns()
    assert f.run(fence()) == ""
    expect_message(f.handle(wanted))
    slow.go.set()
    await turns()
    assert [type(x) for x in told] == [SwitchedOn, FenceResult] and not told[0].ok and not told[0].final
    assert f.handle(wanted) == ""
    await turns()
    assert told[-1] == SwitchedOn(order=9, target="n1", ok=True) and slow.begun[-1] == "on n1 by pdu and ipmi"


async def test_what_switches_no_power_need_not_be_tried_again(fences):
    f, slow, told = fences

    async def storage_only(_device):
        return "it isolates nodes, but does not switch power"

    slow.why_not_power_switch = storage_only
    assert f.handle(SwitchOn(id=4, order=9, target="n1", outlets=(outlets(),), timeout_ms=1000)) == ""
    await turns()
    assert told[0].final and not told[0].ok and slow.begun == []


async def test_plugs_of_one_request_are_limited(fences, expect_message):
    f, _slow, _told = fences
    expect_message(f.run(fence(also=(outlets("pdu", *map(str, range(256))),))), "256")


async def test_a_server_that_is_half_cut_gets_its_power_back_unless_it_is_fenced_again(fences):
    f, slow, told = fences
    slow.half = 1
    slow.go.set()
    assert f.run(fence(1, also=(outlets("ipmi"),))) == ""
    await turns()
    assert not told[0].ok and slow.begun == ["fence n1 by pdu and ipmi", "on n1 by pdu"]
    slow.go.clear()
    assert f.run(fence(2, also=(outlets("ipmi"),))) == ""
    await turns()
    slow.go.set()
    await turns()
    slow.go.clear()
    assert f.run(fence(3, also=(outlets("ipmi"),))) == ""
    await turns()
    assert slow.begun[2:] == ["fence n1 by pdu and ipmi", "on n1 by pdu", "fence n1 by pdu and ipmi"]
    assert slow.at_once == 1, "nothing gives power to what is being fenced"


@pytest.mark.parametrize("works", [True, False])
async def test_a_half_cut_server_gets_its_power_back_after_the_next_way_was_tried(fences, works):
    """The order for the management board comes before the strip has switched anything on again."""
    f, slow, told = fences
    slow.half = 1
    assert f.run(fence(1, "strip-a", also=(outlets("strip-b"),))) == ""
    await turns()
    slow.go.set()
    while not told:
        await asyncio.sleep(0)
    slow.go.clear()
    slow.half = 0
    slow.fails = not works
    assert f.run(fence(2, "ipmi")) == ""
    await turns()
    assert slow.begun[-1] == "fence n1 by ipmi" and slow.at_once == 1
    slow.go.set()
    await turns()
    assert slow.begun[-1] == "on n1 by strip-a" and [t.ok for t in told] == [False, works]
    assert f.run(fence(3, "ipmi")) == ""
    await turns()
    assert slow.begun[-1] == "fence n1 by ipmi", "it has all its power"


async def test_what_a_whole_cut_has_switched_off_stays_off(fences):
    f, slow, told = fences
    slow.half = 1
    assert f.run(fence(1, also=(outlets("ipmi"),))) == ""
    await turns()
    slow.go.set()
    while not told:
        await asyncio.sleep(0)
    slow.half = 0
    assert f.run(fence(2, also=(outlets("ipmi"),))) == ""
    await turns()
    assert told[-1].ok and slow.begun[-1] == "fence n1 by pdu and ipmi"


async def test_the_fence_of_another_server_only_delays_that(fences):
    f, slow, told = fences
    slow.half = 1
    assert f.run(fence(1, also=(outlets("ipmi"),))) == ""
    await turns()
    slow.go.set()
    while not told:
        await asyncio.sleep(0)
    slow.half = 0
    assert f.run(replace(fence(2), target="n2")) == ""
    await turns()
    assert slow.begun[-2:] == ["fence n2 by pdu", "on n1 by pdu"]


async def test_a_half_cut_server_is_not_given_up_when_its_device_does_not_answer(fences, monkeypatch):
    f, slow, _told = fences
    monkeypatch.setattr("hamail.executor.fencing.requests.RESTORE_PAUSES_S", (0, 0, 0))
    answers = ["no answer", "no answer", ""]

    async def switch_on(feeds, target, _timeout_ms):
        slow.begun.append(f"on {target} by {_named(feeds)}")
        return answers.pop(0)

    slow.switch_on, slow.half = switch_on, 1
    slow.go.set()
    assert f.run(fence(1, also=(outlets("ipmi"),))) == ""
    await turns()
    assert slow.begun == ["fence n1 by pdu and ipmi", *["on n1 by pdu"] * 3]


async def test_a_server_that_runs_on_does_not_get_its_storage_back(fences):
    """A device that cuts nodes off without switching power: `on` would let it write beside a new owner."""
    f, slow, told = fences

    async def why_not_power_switch(device):
        return "it isolates nodes, but does not switch power" if device.name == "scsi" else ""

    slow.why_not_power_switch, slow.half = why_not_power_switch, 2
    slow.go.set()
    assert f.run(fence(1, "scsi", also=(outlets("pdu"), outlets("pdu-b")))) == ""
    await turns()
    assert not told[0].ok
    assert slow.begun == ["fence n1 by scsi and pdu and pdu-b", "on n1 by pdu"]
