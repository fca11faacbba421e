"""Replicated resources with real processes: what the agent is told, and that a demotion is not taken on its word."""

import asyncio
import subprocess

import pytest
from msgspec.structs import replace

from hamail.core.model import executor_messages as a
from hamail.core.model.base import Evidence
from hamail.core.model.cluster_spec import Replication
from hamail.core.model.executor_messages import CopyJob, CopyJobResult, RunCopyJob
from hamail.core.model.resource_reports import CopyInstructions, Link, Role
from hamail.executor.clock import boottime_ns
from tests.screens import mentions
from tests.unit.executor.process_clock import virtual_clock  # noqa: F401
from tests.unit.executor.world import world, write_agent

pytestmark = pytest.mark.root

AGENT = """\
#!/bin/sh
state=$OCF_RESKEY_state; mode=$OCF_RESKEY_mode
role=$(cat "$state" 2>/dev/null || echo stopped)
[ "$1" = meta-data ] || echo "$1 $OCF_RESKEY_CRM_meta_hamail_alone" >>"$state.log"
[ ! -e "$state.gate-$1" ] || flock -s "$state.gate-$1" true
watch() { [ ! -e "$state.pid" ] || echo "hamail-watch: $(cat "$state.pid")"; }
report() { echo 'hamail-copy: {"role": "'$role'", "run": "first", "peers": {"n2": {"link": "in-step"}}}'; }
case $1 in
meta-data) echo '<resource-agent name="x"><parameters><parameter name="state"/><parameter name="mode"/>
    <parameter name="device"/></parameters><actions>ACTIONS</actions></resource-agent>' ;;
start) echo copy >"$state" ;;
promote) echo primary >"$state"; watch ;;
demote) [ "$mode" = lies ] || [ $role != primary ] || echo copy >"$state" ;;
stop) echo stopped >"$state" ;;
replicate) report ;;
monitor) report; watch; case $role in primary) exit 8 ;; stopped) exit 7 ;; esac ;;
esac
"""
ALL = ("promote", "demote", "replicate", "abort")
TERMS = CopyInstructions(nodes={"n1": "192.0.2.1", "n2": "192.0.2.2"})


async def prepared(w, agent="lab:data", actions=ALL, limit=None, **given):
    text = AGENT.replace("ACTIONS", "".join(f'<action name="{name}" timeout="5s"/>' for name in actions))
    write_agent(w.executor._settings.agent_dirs[0], *agent.split(":"), text)
    group = w.group(w.resource("data", agent, replicated=limit or Replication(), **given))
    return group, await w.clean(group)


def start(w, group, terms=TERMS, soft_s=60):
    soft_ns = boottime_ns() + int(soft_s * 1e9)
    times = {"soft_ns": soft_ns, "hard_ns": soft_ns + 60 * 10**9}
    assert w.ask(a.StartGroup, group=group, epoch=1, evidence=Evidence.FENCED, copies={"data": terms}, **times) == ""


def tend(w, job, epoch=0, terms=TERMS):
    return w.ask(RunCopyJob, group="mail", resource="data", job=job, epoch=epoch, terms=terms)


def calls(w):
    return (w.folder / "data.state.log").read_text().splitlines()


def role(w):
    return (w.folder / "data.state").read_text().strip()


async def test_a_copy_runs_without_a_lease_and_is_no_leftover(folder):
    async with world(folder) as w:
        await prepared(w)
        assert tend(w, CopyJob.START) == ""
        assert (await w.wait_for(CopyJobResult)).report.role is Role.COPY
        assert w.ask(a.CleanUp) == ""
        assert (await w.wait_for(a.CleanUpResult)).ok
        assert role(w) == "copy"
        assert "demote" not in w.log("data")


async def test_a_primary_that_is_left_over_is_demoted(folder):
    async with world(folder) as w:
        (folder / "data.state").write_text("primary")
        _, cleaned = await prepared(w)
        assert cleaned.ok
        assert role(w) == "copy"


@pytest.mark.slow
async def test_promotion_and_later_actions_go_by_the_newest_terms(folder):
    async with world(folder) as w:
        group, _ = await prepared(w)
        start(w, group, replace(TERMS, alone=("n2",)))
        await w.wait_for(a.GroupUp)
        assert [call for call in calls(w) if call.startswith(("start", "promote"))] == ["start n2", "promote n2"]
        assert tend(w, CopyJob.REPLICATE, epoch=1) == ""
        assert (await w.wait_for(CopyJobResult)).report.peers["n2"].link is Link.IN_STEP
        assert w.ask(a.RestartResource, group="mail", epoch=1, resource="data") == ""
        assert (await w.wait_for(a.ResourceRestarted)).ok
        assert [call for call in calls(w) if call.startswith("promote")][-1] == "promote "


async def test_a_copy_of_another_run_is_not_promoted(folder, expect_message):
    async with world(folder) as w:
        group, _ = await prepared(w)
        start(w, group, replace(TERMS, run="earlier"))
        failed = await w.wait_for(a.GroupStartFailed)
        assert failed.clean
        expect_message(failed.detail)
        assert "promote" not in w.log("data")


async def test_only_looks_and_replicate_are_done_on_a_primary(folder, expect_message):
    async with world(folder) as w:
        group, _ = await prepared(w)
        start(w, group)
        await w.wait_for(a.GroupUp)
        expect_message(tend(w, CopyJob.SEED))
        assert tend(w, CopyJob.SEED, epoch=1)
        assert tend(w, CopyJob.STOP, epoch=1)
        assert w.ask(a.SetMaintenanceMode, on=True) == ""
        assert tend(w, CopyJob.REPLICATE, epoch=1) == ""


@pytest.mark.slow
async def test_a_job_that_hangs_gives_way_to_the_start(folder):
    async with world(folder) as w:
        group, _ = await prepared(w)
        with w.gate("data", "seed"):
            assert tend(w, CopyJob.SEED) == ""
            while "seed" not in w.log("data"):
                await asyncio.sleep(0.01)
            start(w, group)
            await w.wait_for(a.GroupUp)
        assert (await w.wait_for(CopyJobResult)).problem


async def test_a_demotion_that_did_nothing_is_followed_by_a_stop(folder):
    async with world(folder) as w:
        group, _ = await prepared(w, mode="lies")
        start(w, group)
        await w.wait_for(a.GroupUp)
        assert w.ask(a.StopGroup, group="mail", epoch=1, why="test") == ""
        await w.wait_for(a.GroupDown)
        assert role(w) == "stopped"


async def test_the_process_of_a_demoted_service_is_killed(folder):
    with subprocess.Popen(["sleep", "100"]) as server:
        try:
            async with world(folder) as w:
                group, _ = await prepared(w, "hamail:database")
                ticks = open(f"/proc/{server.pid}/stat").read().rpartition(")")[2].split()[19]
                (folder / "data.state.pid").write_text(f"pid={server.pid} start={ticks}")
                start(w, group)
                await w.wait_for(a.GroupUp)
                assert w.ask(a.StopGroup, group="mail", epoch=1, why="test") == ""
                await w.wait_for(a.GroupDown)
            assert server.poll() == -9
        finally:
            server.kill()


@pytest.mark.parametrize("read_only", [True, False])
@pytest.mark.privileged
async def test_a_disk_is_demoted_only_when_the_kernel_says_so(folder, read_only):
    (folder / "disk").write_bytes(bytes(4096))
    device = subprocess.check_output(["losetup", "--find", "--show", "-r", folder / "disk"], text=True).strip()
    if not read_only:
        subprocess.run(["losetup", "-d", device], check=True)
        device = subprocess.check_output(["losetup", "--find", "--show", folder / "disk"], text=True).strip()
    try:
        async with world(folder) as w:
            _, cleaned = await prepared(w, "hamail:drbd", device=device)
            assert cleaned.ok == read_only
            assert read_only or mentions(cleaned.detail, device)
    finally:
        subprocess.run(["losetup", "-d", device], check=True)


@pytest.mark.slow
async def test_the_dead_mans_switch_aborts_waiting_writes_first(folder):
    async with world(folder) as w:
        group, _ = await prepared(w)
        start(w, group, soft_s=3)
        await w.wait_for(a.GroupUp)
        await w.wait_for(a.GroupDown)
        assert [action for action in w.log("data") if action in ("abort", "demote")] == ["abort", "demote"]


@pytest.mark.parametrize(
    ("actions", "limit", "data"),
    [((), Replication(), ()), (ALL[:2], Replication(), ('loss = "any"',))],
)
async def test_an_agent_that_cannot_keep_the_rule_is_refused(folder, actions, limit, data, expect_message):
    async with world(folder) as w:
        _, cleaned = await prepared(w, actions=actions, limit=limit)
        expect_message(cleaned.detail, *data)


@pytest.mark.slow
async def test_a_plain_promotable_agent_runs_with_any_loss(folder):
    async with world(folder) as w:
        group, _ = await prepared(w, actions=ALL[:2], limit=Replication(any_loss=True))
        start(w, group)
        await w.wait_for(a.GroupUp)
        assert role(w) == "primary"
