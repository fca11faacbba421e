"""Fence agents: what they are told, what their answers mean, and that nothing counts as off but a verified off."""

import asyncio

import pytest

from hamail.core.model.executor_messages import CheckFence, FenceChecked, FenceResult, RunFence
from hamail.executor.fencing.agent_calls import (
    DeviceSettings,
    FenceAgentResult,
    FenceError,
    build_input,
    describe_result,
    locate,
    parse_metadata,
)
from hamail.executor.fencing.power import DeviceCheck, FenceAgents, FenceOutcome, PowerFeed
from tests.unit.executor.process_clock import until, virtual_clock  # noqa: F401
from tests.unit.executor.world import root_folder, world

METADATA = """<?xml version="1.0" ?><resource-agent name="fence_apc" shortdesc="x"><parameters>
<parameter name="action"/><parameter name="plug"/><parameter name="ip"/><parameter name="slow"/></parameters>
<actions><action name="on"/><action name="off"/><action name="status"/><action name="metadata"/></actions>
</resource-agent>"""
DEVICE = DeviceSettings(name="pdu", agent="fence_apc", parameters={"ip": "10.0.0.9"}, secrets={"password": "hunter2"})


def test_action_is_always_the_first_line():
    text = build_input("off", DEVICE, "n1", "plug", "7").decode()
    assert text == "action=off\nip=10.0.0.9\npassword=hunter2\nnodename=n1\nplug=7\n"


def test_proxmox_is_not_told_that_the_target_is_its_host():
    device = DeviceSettings(name="pve", agent="/usr/sbin/fence_pve", parameters={}, secrets={})
    assert build_input("status", device, "n1", "port", "101") == b"action=status\nport=101\n"


@pytest.mark.parametrize(
    ("agent", "parameter", "passed"),
    [
        ("fence_virsh", "missing_as_off", False),
        ("/usr/sbin/fence_virsh", "missing-as-off", False),
        ("fence_azure_arm", "network_fencing", False),
        ("fence_azure_arm", "network-fencing", False),
        ("fence_apc", "network_fencing", True),
    ],
)
def test_a_parameter_that_makes_off_mean_less_is_not_passed_on(agent, parameter, passed):
    """A configuration that is in use may have it. The agents take even 0 for yes."""
    device = DeviceSettings(name="d", agent=agent, parameters={"ip": "10.0.0.9", parameter: "0"}, secrets={})
    assert (f"{parameter}=0\n".encode() in build_input("off", device, "n1", "plug", "7")) is passed


def test_host_argument_given_by_the_user_is_kept_unless_dynamic():
    fixed = DeviceSettings(name="d", agent="fence_apc", parameters={"plug": "3", "pcmk_host_map": "n1:3"}, secrets={})
    assert build_input("status", fixed, "n1", "plug", "7") == b"action=status\nplug=3\nnodename=n1\n"
    dynamic = DeviceSettings(name="d", agent="fence_apc", parameters={"plug": "dynamic"}, secrets={})
    assert build_input("status", dynamic, "n1", "plug", "7") == b"action=status\nplug=7\nnodename=n1\n"
    assert build_input("status", fixed, "n1", "", "7") == b"action=status\nplug=3\nnodename=n1\n"


@pytest.mark.parametrize(
    ("action", "parameters"),
    [
        ("reboot", {}),
        ("", {}),
        ("off", {"action": "on"}),
        ("off", {"ip": "a\naction=on"}),
        ("off", {"ip": "a\0"}),
        ("off", {"a=b": "c"}),
        ("off", {"a b": "c"}),
    ],
)
def test_what_cannot_be_passed_is_refused(action, parameters, expect_message):
    with pytest.raises(FenceError) as raised:
        build_input(
            action, DeviceSettings(name="d", agent="fence_apc", parameters=parameters, secrets={}), "n1", "plug", "1"
        )
    expect_message(raised.value)


def test_host_argument_by_metadata(expect_message):
    assert parse_metadata("fence_apc", METADATA).host_argument == "plug"
    assert parse_metadata("fence_apc", METADATA.replace('name="ip"', 'name="port"')).host_argument == "port"
    assert parse_metadata("fence_apc", "<resource-agent/>").host_argument == ""
    with pytest.raises(FenceError) as raised:
        parse_metadata("fence_apc", "usage: fence_apc")
    expect_message(raised.value)
    with pytest.raises(FenceError) as raised:
        parse_metadata("fence_apc", '<!DOCTYPE a [<!ENTITY e "e">]><a/>')
    expect_message(raised.value)


@pytest.mark.parametrize("name", ["", "ipmilan", "fence_../../bin/sh", "../fence_apc", "fence_apc y"])
def test_agent_names(name, expect_message):
    with pytest.raises(FenceError) as raised:
        locate(name)
    expect_message(raised.value)


def test_missing_agent(expect_message):
    with pytest.raises(FenceError) as raised:
        locate("fence_that_is_not_there")
    expect_message(raised.value)


def test_secrets_are_never_repeated(expect_message):
    ended = FenceAgentResult(exit_code=3, why="", stdout="", stderr="login with hunter2 denied\n")
    expect_message(describe_result(DEVICE, ended), "fence_apc", "3", "login with *** denied")


class Script:
    """Answers by action; records what it was asked."""

    def __init__(self, tmp_path, **answers):
        self.path = tmp_path / "fence_apc"
        self.path.touch()
        self.answers, self.asked = answers, []
        self.device = DeviceSettings(name="pdu", agent=str(self.path), parameters={}, secrets={})
        self.feeds = (PowerFeed(device=self.device, plugs=("1",)),)
        self.agents = FenceAgents(self.run)

    async def run(self, _path, stdin, _timeout_ms):
        action = stdin.decode().splitlines()[0].removeprefix("action=")
        self.asked.append(action)
        if action == "metadata":
            return FenceAgentResult(exit_code=0, why="", stdout=METADATA, stderr="")
        answer = self.answers[action]
        if answer == "hang":
            return FenceAgentResult(exit_code=None, why="timed out after 5 ms", stdout="", stderr="")
        return FenceAgentResult(exit_code=answer, why="", stdout="", stderr="")


async def test_verified_off(tmp_path):
    script = Script(tmp_path, off=0, status=2)
    assert await script.agents.fence(script.feeds, "n1", 1000) == FenceOutcome()
    assert await script.agents.fence(script.feeds, "n1", 1000) == FenceOutcome()
    assert script.asked == ["metadata", "off", "status", "off", "status"]


@pytest.mark.parametrize(
    ("off", "status", "asked"),
    [
        (0, 0, 2),
        (0, 1, 2),
        (0, "hang", 2),
        (1, 2, 1),
        (2, 2, 1),
        ("hang", 2, 1),
    ],
)
async def test_everything_else_is_a_failure(tmp_path, off, status, asked, expect_message):
    script = Script(tmp_path, off=off, status=status)
    why = (await script.agents.fence(script.feeds, "n1", 1000)).why
    expect_message(why, *([off] if off in (1, 2) else []))
    assert len(script.asked) == 1 + asked


async def test_check(tmp_path, expect_message):
    plugs = {"n1": ("1",), "n2": ("2",)}
    script = Script(tmp_path, status=0)
    assert await script.agents.check(script.device, plugs, 1000) == DeviceCheck(off={"n1": (), "n2": ()})
    script = Script(tmp_path, status=4)
    expect_message((await script.agents.check(script.device, plugs, 1000)).why, "n1")
    script = Script(tmp_path, monitor=0)
    assert await script.agents.check(script.device, {}, 1000) == DeviceCheck()
    assert script.asked == ["metadata", "monitor"]


FENCE = """\
#!/usr/bin/env python3
import fcntl, os, sys
folder = {folder!r}
given = dict(line.strip().split("=", 1) for line in sys.stdin if "=" in line)
if not given:
    open(folder + "/REBOOTED", "w")
    sys.exit(0)
action, plug = given["action"], given.get("plug")
if action == "metadata":
    print({metadata!r})
    sys.exit(0)
with open(folder + "/fence.log", "a") as log:
    log.write(action + " " + " ".join(sys.argv[1:]) + "\\n")
mode = given.get("mode", "")
if mode == "hang":
    os.execvp("sleep", ["sleep", "1000"])
if mode == "flood":
    for _ in range(200):
        os.write(2, b"x" * (1 << 16))
if given.get("password") != "hunter2":
    sys.exit(3)
state = folder + "/off-" + plug
if action == "off" and mode != "lies":
    open(state, "w")
if action == "status":
    if "slow" in given:
        fcntl.flock(open(folder + "/pdu.state.gate-status"), fcntl.LOCK_SH)
    sys.exit(2 if os.path.exists(state) else 0)
"""


@pytest.fixture
def fence():
    with root_folder() as folder:
        path = folder / "fence_apc"
        path.write_text(
            FENCE.format(folder=str(folder), metadata=METADATA).replace('"plug"/>', '"plug"/><parameter name="mode"/>')
        )
        path.chmod(0o755)
        (folder / "secret").write_text("hunter2\n")
        (folder / "secret").chmod(0o600)
        yield folder


def order(fence, **parameters):
    return {
        "order": 9,
        "device": "pdu",
        "agent": str(fence / "fence_apc"),
        "target": "n1",
        "plug": "1",
        "parameters": parameters,
        "secret_files": {"password": str(fence / "secret")},
        "timeout_ms": parameters.pop("timeout_ms", 5000),
    }


@pytest.mark.root
async def test_fence_through_the_executor(fence):
    async with world(fence) as w:
        request = order(fence)
        assert w.ask(RunFence, **request) == ""
        result = await w.wait_for(FenceResult)
        assert (result.order, result.target, result.ok) == (9, "n1", True)
        assert (fence / "off-1").exists() and not (fence / "REBOOTED").exists()
        assert (fence / "fence.log").read_text() == "off \nstatus \n"  # nothing on the command line


@pytest.mark.slow
@pytest.mark.root
@pytest.mark.parametrize(
    ("parameters", "data"),
    [
        ({"mode": "lies"}, ()),
        ({"mode": "hang", "timeout_ms": 600}, ()),
        ({"mode": "flood", "password": "x"}, None),
    ],
)
async def test_failures_through_the_executor(fence, parameters, data, expect_message):
    async with world(fence) as w:
        assert w.ask(RunFence, **order(fence, **parameters)) == ""
        result = await w.wait_for(FenceResult)
        if data is None:
            assert result.ok
        else:
            assert not result.ok
            expect_message(result.detail, *data)


@pytest.mark.root
async def test_secret_open_to_all_is_not_used(fence, expect_message):
    (fence / "secret").chmod(0o644)
    async with world(fence) as w:
        assert w.ask(RunFence, **order(fence)) == ""
        result = await w.wait_for(FenceResult)
        assert not result.ok
        expect_message(result.detail)
        assert not (fence / "fence.log").exists()


@pytest.mark.root
async def test_agent_that_others_can_write_is_not_run(fence, expect_message):
    (fence / "fence_apc").chmod(0o777)
    async with world(fence) as w:
        assert w.ask(RunFence, **order(fence)) == ""
        result = await w.wait_for(FenceResult)
        assert not result.ok
        expect_message(result.detail)
        assert not (fence / "fence.log").exists()


def check_request(fence, **parameters):
    request = order(fence, **parameters)
    return {k: v for k, v in request.items() if k not in ("order", "target", "plug")} | {
        "plugs": {"n1": "1", "n2": "2"}
    }


@pytest.mark.root
async def test_check_through_the_executor(fence, expect_message):
    async with world(fence) as w:
        assert w.ask(CheckFence, **check_request(fence)) == ""
        assert await w.wait_for(FenceChecked) == FenceChecked(
            device="pdu", ok=True, detail="", off={"n1": (), "n2": ()}, id=1
        )
        (fence / "secret").write_text("wrong")
        assert w.ask(CheckFence, **check_request(fence)) == ""
        checked = await w.wait_for(FenceChecked)
        assert not checked.ok and "wrong" not in checked.detail
        expect_message(checked.detail)


@pytest.mark.slow
@pytest.mark.root
async def test_a_check_reports_its_duration(fence):
    async with world(fence) as w:
        with w.gate("pdu", "status"):
            assert w.ask(CheckFence, **check_request(fence, slow="yes")) == ""
            await until((fence / "fence.log").exists)
            await asyncio.sleep(2)  # The clock is virtual.
        assert (await w.wait_for(FenceChecked)).took_ms >= 2000


@pytest.mark.slow
@pytest.mark.root
async def test_fence_goes_before_a_running_check(fence):
    async with world(fence) as w:
        with w.gate("pdu", "status"):
            assert w.ask(CheckFence, **check_request(fence, slow="yes")) == ""
            await until((fence / "fence.log").exists)
            assert w.ask(RunFence, **order(fence)) == ""
            assert (await w.wait_for(FenceResult)).ok
            assert not [n for n in w.notices if isinstance(n, FenceChecked)]
        assert (await w.wait_for(FenceChecked)).ok


async def test_what_cuts_off_storage_only_is_never_switched_on_for_practice(tmp_path, expect_message):
    """Its target still runs: `on` would let it write what it has in memory beside the new owner."""
    script = Script(tmp_path)
    expect_message(await script.agents.why_not_power_switch(script.device))
    missing = DeviceSettings(name="pdu", agent="fence_that_is_not_here", parameters={}, secrets={})
    expect_message(await script.agents.why_not_power_switch(missing), "fence_that_is_not_here")
    power = FenceAgents(_with_reboot)
    assert await power.why_not_power_switch(script.device) == ""


async def _with_reboot(_path, _stdin, _timeout_ms):
    actions = METADATA.replace('<action name="on"/>', '<action name="on"/><action name="reboot"/>')
    return FenceAgentResult(exit_code=0, why="", stdout=actions, stderr="")
