"""Debian's own fence agents of both releases, against simulated boards: the manual's parameters, and usual mistakes.

The screens show the next step for each mistake. The assertions look only for what the agents and their tools print.
"""

import dataclasses
from collections.abc import Iterator

import pytest

from hamail.executor.fencing.__main__ import run
from hamail.executor.fencing.agent_calls import DeviceSettings
from hamail.executor.fencing.power import FenceAgents, PowerFeed
from tests.lab import boards, debian
from tests.unit.executor.agent_room import AgentRoom, agent_room

pytestmark = [
    pytest.mark.slow,
    pytest.mark.privileged,
    pytest.mark.needs("ipmi_sim", "openssl", "mmdebstrap"),
]

IPMI = "fence_ipmilan"
REDFISH = "fence_redfish"
SNMP = "fence_apc_snmp"
PLUG = ("1",)
PATIENCE_MS = 300_000
NO_PAUSES = {"power_wait": "0", "stonith_status_sleep": "0"}
AGENT_POLLS = 20  # After this many readings, an agent gives up unless it gets a `power_timeout`.
CALLS = FenceAgents(run)  # Shared, so that each agent's meta-data is read only once.


@pytest.fixture(scope="module", params=debian.BY_NUMBER)
def started_room(request, tmp_path_factory) -> Iterator[AgentRoom]:
    with agent_room(tmp_path_factory.mktemp("boards"), debian.BY_NUMBER[request.param]) as room:
        yield room


@pytest.fixture
def room(started_room: AgentRoom) -> AgentRoom:
    started_room.reset_server()
    return started_room


def as_in_manual(room: AgentRoom, agent: str, **changed: str) -> DeviceSettings:
    return room.device(agent, boards.parameters_in_manual(agent) | NO_PAUSES | changed)


async def check(device: DeviceSettings) -> str:
    return (await CALLS.check(device, {"n1": PLUG}, PATIENCE_MS)).why


async def fence(device: DeviceSettings) -> str:
    return (await CALLS.fence([PowerFeed(device=device, plugs=PLUG)], "n1", PATIENCE_MS)).why


@pytest.fixture
def expect_reason(room: AgentRoom, screen):
    def expect(why: str, printed: str) -> None:
        assert printed in why
        assert not any(noise in why for noise in ("'-h'", "Warning", "Traceback", "ERROR", "0x", "n0t-shown"))
        assert room.powered
        screen(why.replace(f"{room.folder}/", ""))

    return expect


@pytest.mark.parametrize("agent", [IPMI, REDFISH])
async def test_the_parameters_of_the_manual_switch_a_server_off_and_on(room, agent):
    device = as_in_manual(room, agent)
    assert await check(device) == ""
    assert await fence(device) == ""
    assert not room.powered
    assert await CALLS.switch_on([PowerFeed(device=device, plugs=PLUG)], "n1", PATIENCE_MS) == ""
    assert room.powered


MISTAKES = {
    "unknown user": (IPMI, {"username": "nobody"}, "unauthorized name"),
    # ipmi_sim enforces an account's privilege only in sessions of IPMI 1.5.
    "reader": (IPMI, {"username": boards.READER, "lanplus": "false"}, "privilege level exceeds"),
    "stored privlvl": (IPMI, {"username": boards.READER, "lanplus": "false", "privlvl": "user"}, "privilege level"),
    "wrong cipher": (IPMI, {"cipher": "17"}, "algorithm"),
    "dead IPMI board": (IPMI, {"ipport": "624", "power_timeout": "1"}, "Connection timed out"),
    "certificate": (REDFISH, {"ssl_insecure": "false"}, "certificate verify failed"),
    "closed port": (REDFISH, {"ipport": "444"}, "Connection refused"),
    "wrong system": (REDFISH, {"systems_uri": "/redfish/v1/Systems/2"}, "/redfish/v1/Systems/2"),
}


@pytest.mark.parametrize(("agent", "changed", "printed"), MISTAKES.values(), ids=MISTAKES)
async def test_a_wrong_parameter_is_explained(room, agent, changed, printed, expect_reason):
    expect_reason(await check(as_in_manual(room, agent, **changed)), printed)


@pytest.mark.parametrize(("agent", "printed"), [(IPMI, "RAKP 2 HMAC is invalid"), (REDFISH, "Members")])
async def test_a_password_that_has_stopped_working_is_explained(room, agent, printed, expect_reason):
    device = as_in_manual(room, agent)
    assert await check(device) == ""
    expect_reason(await check(dataclasses.replace(device, secrets={"password": "outdated"})), printed)


async def test_a_silent_power_strip_is_explained(room, expect_reason):
    device = room.device(SNMP, {"community": "private"})
    expect_reason(await check(device), "No Response")


@pytest.mark.parametrize(("agent", "tool"), [(IPMI, "ipmitool"), (SNMP, "snmpwalk")])
async def test_a_missing_tool_is_named_with_its_package(room, agent, tool, expect_reason):
    login = {"username": boards.USER, "snmp_version": "3"} if agent == SNMP else {}
    path = room.root / "usr/bin" / tool
    hidden = path.rename(path.with_suffix(".hidden"))
    try:
        why = await check(room.device(agent, login))
    finally:
        hidden.rename(path)
    expect_reason(why, f"apt install {tool.removesuffix('walk')}")


async def test_a_stored_privilege_that_cannot_switch_is_raised(room):
    assert await fence(as_in_manual(room, IPMI, privlvl="user")) == ""
    assert not room.powered


async def test_a_slow_board_gets_the_whole_timeout(room):
    room.reset_server(lag=AGENT_POLLS + 2)
    assert await fence(as_in_manual(room, REDFISH)) == ""
    assert not room.powered


async def test_an_ipmi_board_is_polled_until_it_is_off_although_the_agent_does_not_sleep_first(room):
    room.reset_server(lag=2)
    assert await fence(room.device(IPMI, boards.parameters_in_manual(IPMI))) == ""
    assert not room.powered


async def test_a_board_that_is_too_slow_is_explained(room, expect_reason):
    room.reset_server(lag=AGENT_POLLS)
    expect_reason(await fence(as_in_manual(room, REDFISH, power_timeout="1")), "waiting to power OFF")
