"""What a fence agent is told besides its configured parameters, and which of those it does not get."""

import pytest

from hamail.executor.fencing.agent_calls import DeviceSettings, FenceAgentCaller, FenceAgentResult, TimeBudget
from hamail.executor.fencing.agent_errors import UNEXPLAINED_STATUS

PARAMETERS = {
    "ssl": 'type="boolean"',
    "ssl_insecure": 'type="boolean"',
    "use_sudo": 'type="boolean" default="0"',
    "quiet": 'type="boolean"',
    "lanplus": 'type="boolean" default="1"',
    "delay": 'type="second" default="5"',
    "privlvl": 'type="select"',
    "power_timeout": 'type="second" default="20"',
}
IPMITOOL = dict.fromkeys(("ipmitool_path", "verbose_level", "hexadecimal_kg"), 'type="string"')


class Budget(TimeBudget):
    def left_ms(self) -> int:
        return self.timeout_ms


class Agent:
    """Records the input of each call. While `broken`, it fails without a reason."""

    def __init__(self, folder, name="fence_x", parameters=PARAMETERS):
        self.path = folder / name
        self.path.touch()
        listed = (f'<parameter name="{name}"><content {content}/></parameter>' for name, content in parameters.items())
        self.metadata = f"<resource-agent>{''.join(listed)}</resource-agent>"
        self.caller = FenceAgentCaller(self.run)
        self.inputs = []
        self.broken = False

    async def run(self, _path, stdin, _timeout_ms):
        given = dict(line.split("=", 1) for line in stdin.decode().splitlines())
        if given.pop("action") == "metadata":
            return FenceAgentResult(exit_code=0, why="", stdout=self.metadata, stderr="")
        self.inputs.append(given)
        stderr = UNEXPLAINED_STATUS if self.broken else ""
        return FenceAgentResult(exit_code=int(self.broken), why="", stdout="", stderr=stderr)

    async def told(self, action, parameters, timeout_s=60, secrets=None):
        self.inputs = []
        device = DeviceSettings(name="d", agent=str(self.path), parameters=parameters, secrets=secrets or {})
        await self.caller.call(action, device, "", "", Budget(timeout_s * 1000))
        return self.inputs


@pytest.mark.parametrize(
    ("configured", "passed"),
    [
        *(({"use_sudo": value}, {}) for value in ("false", "0", "No", "off")),
        ({"use_sudo": "true"}, {"use_sudo": "true"}),
        ({"lanplus": "false"}, {"lanplus": "false"}),
        ({"delay": "0"}, {"delay": "0"}),
        ({"ssl_insecure": "false"}, {"ssl": "1"}),
        ({"ssl_insecure": "false", "ssl": "false"}, {}),
        ({"privlvl": "USER"}, {"privlvl": "operator"}),
        ({"privlvl": "administrator"}, {"privlvl": "administrator"}),
        ({"quiet": "true"}, {}),
    ],
)
async def test_the_agent_does_what_the_parameters_mean(tmp_path, configured, passed):
    assert await Agent(tmp_path).told("status", configured) == [passed]


@pytest.mark.parametrize(
    ("name", "action", "configured", "timeout_s", "passed"),
    [
        ("fence_x", "off", {}, 120, {"power_timeout": "120"}),
        ("fence_x", "on", {}, 120, {"power_timeout": "60"}),
        ("fence_x", "status", {}, 120, {}),
        ("fence_x", "off", {}, 10, {}),
        ("fence_x", "off", {"power_timeout": "7"}, 120, {"power_timeout": "7"}),
        ("fence_alom", "off", {}, 120, {}),
    ],
)
async def test_power_timeout_follows_the_timeout(tmp_path, name, action, configured, timeout_s, passed):
    assert await Agent(tmp_path, name).told(action, configured, timeout_s) == [passed]


@pytest.mark.parametrize(
    ("name", "default", "action", "configured", "passed"),
    [
        ("fence_ipmilan", "2", "off", {}, {"power_wait": "0"}),
        ("fence_vmware_rest", "1", "off", {}, {"power_wait": "0"}),
        ("fence_ipmilan", "2", "off", {"power_wait": "2"}, {"power_wait": "2"}),
        ("fence_ipmilan", "2", "on", {}, {}),
        ("fence_ipmilan", "3", "off", {}, {}),
        ("fence_ilo3", "4", "off", {}, {}),
        ("fence_eaton_snmp", "2", "off", {}, {}),
    ],
)
async def test_only_a_needless_sleep_after_off_is_dropped(tmp_path, name, default, action, configured, passed):
    agent = Agent(tmp_path, name, {"power_wait": f'type="second" default="{default}"'})
    assert await agent.told(action, configured) == [passed]


async def test_an_agent_without_power_timeout_gets_none(tmp_path):
    assert await Agent(tmp_path, parameters={}).told("off", {}) == [{}]


async def test_ipmitool_is_verbose_except_in_the_checks_of_a_working_board(tmp_path):
    agent = Agent(tmp_path, parameters=IPMITOOL)
    verbose = {"verbose_level": "2"}
    assert await agent.told("status", {}) == [verbose]
    assert await agent.told("status", {}) == [{}]
    assert await agent.told("off", {}) == [verbose]
    agent.broken = True
    assert await agent.told("status", {}) == [{}, verbose]
    assert await agent.told("status", {}) == [verbose]


async def test_a_key_that_the_agent_would_log_keeps_it_quiet(tmp_path):
    key = {"hexadecimal_kg": "00ff"}
    assert await Agent(tmp_path, parameters=IPMITOOL).told("off", {}, secrets=key) == [key]
