"""Could it be started here? The executor asks agents without starting anything, and gives way to what starts."""

import asyncio
import os
import time
from functools import partial

import pytest

from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.executor_messages import CheckSpare, GroupUp, SpareChecked
from hamail.core.model.resource_kinds import ResourceKind, effective_kinds
from hamail.core.model.resource_reports import SpareFault, SpareFlaw
from hamail.executor.executor import ExecutorSettings
from hamail.executor.spare_test import dependent_on_storage, full_disks
from tests.unit.executor.process_clock import virtual_clock  # noqa: F401
from tests.unit.executor.spare_kit import ANSWERING, META, checked
from tests.unit.executor.world import root_folder, world, write_agent

pytestmark = pytest.mark.root


@pytest.fixture
def folder():
    with root_folder() as made:
        for provider, name in (("hamail", "answers"), ("heartbeat", "answers"), ("hamail", "filesystem")):
            write_agent(made / "agents", provider, name, ANSWERING.replace("{meta}", META.replace("{name}", name)))
        yield made


def seen(w, name):
    path = w.folder / f"{name}.state.log"
    return path.read_text().splitlines() if path.exists() else []


async def test_agents_are_asked_and_their_own_words_are_told(folder):
    async with world(folder) as w:
        good = w.group(w.resource("smtp", "hamail:answers", mode=""))
        bad = w.group(
            w.resource("smtp", "hamail:answers", mode="validate-all=2"),
            w.resource("other", "hamail:answers", mode="validate-all=3"),  # it has no such action
            name="web",
        )
        told = await checked(w, good, bad)
        assert told == {"mail": [], "web": [SpareFault(resource="smtp", detail="validate-all says 2", lasting=True)]}
        assert seen(w, "smtp")[0] == f"validate-all {min(19, os.nice(0) + 10)} spare mail"
        assert w.executor.welcome().groups == {}


async def test_a_command_s_test_asks_all_agents_at_once_and_with_the_usual_priority(folder):
    async with world(folder) as w:
        first = w.resource("smtp", "hamail:answers", mode=f"validate-all=2 after={w.folder}/imap.state.log")
        second = w.resource("imap", "hamail:answers", mode="validate-all=5")
        told = await checked(w, w.group(first, second), wanted=True)
        assert [(fault.resource, fault.late) for fault in told["mail"]] == [("smtp", False), ("imap", False)]
        assert seen(w, "smtp") == [f"validate-all {os.nice(0)} spare mail"]


async def test_a_service_that_would_start_but_shut_users_out_is_a_flaw_and_no_fault(folder):
    async with world(folder) as w:
        group = w.group(w.resource("imap", "hamail:answers", mode="validate-all=190"))
        assert w.ask(CheckSpare, groups=(group,)) == ""
        told = await w.wait_for(SpareChecked)
        flaw = SpareFlaw(resource="imap", text="validate-all says 190", outage="tls")
        assert told.flaws == {"mail": (flaw,)} and not [f for f in told.faults["mail"] if f.resource]


async def test_what_may_not_run_here_is_told(folder, expect_message):
    async with world(folder) as w:
        absent = w.resource("smtp", "hamail:absent")
        wrong = w.resource("imap", "hamail:answers", parameters={"colour": "red"})
        told = await checked(w, w.group(absent, wrong))
        assert [f.resource for f in told["mail"]] == ["smtp", "imap"]
        expect_message(told["mail"][0].detail, "hamail:absent")
        expect_message(told["mail"][1].detail, "colour")


@pytest.mark.slow
async def test_an_agent_of_others_is_not_blamed_for_missing_storage(folder):
    """Without the storage its validate-all says no on a healthy node as well; a probe is made for such nodes."""
    async with world(folder) as w:
        disk = w.resource("disk", "hamail:filesystem")

        async def found(mode, agent="heartbeat:answers", after=("disk",)):
            group = w.group(disk, w.resource("db", agent, mode=mode, after=after))
            return [f.detail for f in (await checked(w, group))["mail"]]

        assert await found("validate-all=5 monitor=7") == []
        assert await found("validate-all=5 monitor=5") == ["monitor says 5"]
        assert await found("validate-all=5 monitor=7", after=()) == ["validate-all says 5"]
        assert await found("validate-all=5 monitor=7", agent="hamail:answers") == ["validate-all says 5"]
        assert await found("validate-all=2 monitor=7", agent="hamail:filesystem") == []  # its volume is elsewhere


async def test_a_start_ends_a_check_and_does_not_wait(folder, expect_message):
    async with world(folder) as w:
        slow = w.group(w.resource("smtp", "hamail:answers", mode="validate-all=slow"), name="web")
        group = w.group(w.resource("imap"))
        assert (await w.clean(group)).ok
        assert w.ask(CheckSpare, groups=(slow,)) == ""
        while not seen(w, "smtp"):
            await asyncio.sleep(0.01)
        began = time.monotonic()
        assert w.start(group) == ""
        expect_message((await w.wait_for(SpareChecked)).unfinished)
        await w.wait_for(GroupUp)
        assert time.monotonic() - began < 2
        again = await checked(w, w.group(w.resource("db", "hamail:answers"), name="db"))  # and it can go on afterwards
        assert again == {"db": []}


async def test_one_at_a_time_and_a_proposed_configuration_goes_first(folder, expect_message):
    async with world(folder) as w:
        slow = w.group(w.resource("smtp", "hamail:answers", mode="validate-all=slow"))
        quick = w.group(w.resource("imap", "hamail:answers"))
        assert w.ask(CheckSpare, groups=(slow,)) == ""
        assert w.ask(CheckSpare, groups=(quick,)) == ""
        expect_message((await w.wait_for(SpareChecked)).unfinished)
        assert await checked(w, quick, proposed=True) == {"mail": []}
        expect_message((await w.wait_for(SpareChecked)).unfinished)


async def test_an_agent_that_does_not_answer_is_late(folder, monkeypatch, expect_message):
    monkeypatch.setattr("hamail.executor.spare_test.ACTION_TIMEOUT_MS", 300)
    async with world(folder) as w:
        told = await checked(w, w.group(w.resource("smtp", "hamail:answers", mode="validate-all=slow")))
        assert [(f.resource, f.late) for f in told["mail"]] == [("smtp", True)]
        expect_message(told["mail"][0].detail, "300")


def test_full_disks(expect_message):
    table = """Mounted on  Avail Inodes IFree
/          5000000 100000 90000
/run           900 100000 90000
/var/my logs 500000 100000 12
/var/lib   5000000      0     0
/          5000000 100000 90000
"""
    told = [fault.detail for fault in full_disks(table)]
    assert len(told) == 2
    expect_message(told[0], "/run", "0 MiB")
    expect_message(told[1], "/var/my logs", "12")


def test_what_stands_on_storage():
    def made(name, agent, *after):
        return ResourceSpec(name=name, agent=agent, after=after)

    resources = (
        made("lvm", "heartbeat:LVM-activate"),
        made("disk", "heartbeat:Filesystem", "lvm"),
        made("db", "heartbeat:mysql", "disk"),
        made("smtp", "heartbeat:postfix", "db"),
        made("ip", "heartbeat:IPaddr2"),
    )
    assert dependent_on_storage(resources) == {"disk", "db", "smtp"}


@pytest.mark.parametrize("opener", ["heartbeat:crypt", "hamail:systemd"])
def test_what_brings_a_volume_up_belongs_to_the_storage(opener):
    resources = (
        ResourceSpec(name="ip", agent="hamail:vip"),
        ResourceSpec(name="key", agent="hamail:systemd", after=("ip",)),
        ResourceSpec(name="open", agent=opener, after=("key",)),
        ResourceSpec(name="disk", agent="hamail:filesystem", after=("open",)),
        ResourceSpec(name="smtp", agent="hamail:postfix", after=("disk",)),
    )
    assert dependent_on_storage(resources) == {"open", "disk", "smtp"}
    parts = effective_kinds(resources)
    assert {name for name, part in parts.items() if part is ResourceKind.STORAGE} == {"key", "open", "disk"}
    assert (parts["ip"], parts["smtp"]) == (ResourceKind.ADDRESS, ResourceKind.SERVICE)


async def test_an_agent_that_gives_up_waiting_by_itself_is_late(folder):
    async with world(folder) as w:
        told = await checked(w, w.group(w.resource("smtp", "hamail:answers", mode="validate-all=126")))
        assert [(f.late, f.lasting) for f in told["mail"]] == [(True, False)]


async def test_the_disk_of_the_configured_state_folder_is_looked_at(folder, monkeypatch, expect_message):
    monkeypatch.setattr(
        "tests.unit.executor.world.ExecutorSettings", partial(ExecutorSettings, state_dir=folder / "state")
    )
    monkeypatch.setattr("hamail.executor.spare_test.DF", ("/usr/bin/printf", "%s 0 0 0\n"))  # all are full
    async with world(folder) as w:
        assert w.ask(CheckSpare, groups=(w.group(w.resource("smtp", "hamail:answers")),)) == ""
        expect_message((await w.wait_for(SpareChecked)).faults["mail"][-1].detail, f"{folder}/state")


async def test_a_trial_that_nobody_waits_for_any_more_gives_way_to_the_next(folder):
    async with world(folder) as w:
        slow = w.group(w.resource("smtp", "hamail:answers", mode="validate-all=slow"))
        assert w.ask(CheckSpare, groups=(slow,), proposed=True) == ""
        while not seen(w, "smtp"):
            await asyncio.sleep(0.01)
        assert await checked(w, w.group(w.resource("smtp", "hamail:answers")), proposed=True) == {"mail": []}
