"""The reason in a fence agent's error output. test_real_fence_agents.py does the same with the agents themselves."""

import shlex

import pytest

from hamail.executor.fencing.agent_calls import DeviceSettings, FenceAgentResult, describe_result
from hamail.executor.fencing.agent_errors import next_step, printable_reason, reason_lines

AT = "2026-01-02 03:04:05,678"
WARNING = "/usr/sbin/fence_ipmilan:5: DeprecationWarning: 'pipes' is deprecated\n  from pipes import quote\n"
USAGE = f"{AT} ERROR: Please use '-h' for usage\n\n"
PLUG = "Failed: Unable to obtain correct plug status or plug is not available"
NO_NODE = "At least one of pve-node-auto or pve-node must be supplied"
OUTPUTS = {
    "usage": (f"{WARNING}{AT} ERROR: {NO_NODE}\n\n\n{USAGE}", NO_NODE),
    "logged twice": (f"ERROR:root:{NO_NODE}\n{AT} ERROR: {NO_NODE}\n{USAGE}", NO_NODE),
    "only a warning": (WARNING, ""),
    "no logging": ("1\n\n2\n3\n4\n", "2; 3; 4"),
    "plug": (f"{AT} INFO: Executing: x\n{AT} DEBUG: 0 fine\n more\n{AT} ERROR: {PLUG}\n", PLUG),
    "traceback": (
        f'{AT} DEBUG: 0 fine\nTraceback (most recent call last):\n  File "x", line 1\n    main()\nKeyError: 7\n',
        "KeyError: 7",
    ),
    "failed program": (
        f"{AT} DEBUG: 1  Loading IANA PEN Registry...\nGet Auth Capabilities error\n{AT} ERROR: {PLUG}\n",
        "Get Auth Capabilities error",
    ),
    "refused, then polled": (
        f"{AT} DEBUG: 1  Loading IANA PEN Registry...\nInvalid completion code\nDiscovered IPMB address 0x0\n"
        f"Set Chassis Power Control failed: Insufficient privilege level\n{AT} DEBUG: 0 Chassis Power is on\n",
        "Set Chassis Power Control failed: Insufficient privilege level",
    ),
    "wrapped": (
        f"{AT} ERROR: Failed: send_get_request: HTTPSConnectionPool(host='b', port=443): Max retries exceeded with "
        "url: /redfish/v1 (Caused by NewConnectionError('<urllib3.connection.HTTPSConnection object at 0x7f0>: Failed "
        f"to establish a new connection: [Errno 113] No route to host'))\n{USAGE}",
        "No route to host",
    ),
    "object": ("<Connection at 0x7f0> broke\x1b[2J", "<Connection> broke?[2J"),
}


@pytest.mark.parametrize(("stderr", "reason"), OUTPUTS.values(), ids=OUTPUTS)
def test_only_the_reason_is_kept(stderr, reason):
    assert printable_reason(reason_lines(stderr), ()) == reason


@pytest.mark.parametrize("quote", [str, repr, shlex.quote, lambda text: text.replace("'", "'\\''")])
def test_secrets_are_masked_however_they_are_quoted(quote):
    password = "alpha'\\\"omega"
    device = DeviceSettings(
        name="d", agent="fence_x", parameters={"community": "gamma"}, secrets={"password": password}
    )
    stderr = f"{AT} ERROR: Cannot run command snmpget -c 'gamma' -A {quote(password)}\n{USAGE}"
    shown = describe_result(device, FenceAgentResult(exit_code=1, why="", stdout="", stderr=stderr))
    assert "snmpget -c" in shown
    assert not any(word in shown for word in ("alpha", "omega", "gamma"))


def test_each_kind_of_failure_has_its_own_step(screen):
    reasons = (PLUG, NO_NODE, "Get Auth Capabilities error", "Failed: Timed out waiting to power OFF", "new")
    plug, parameter, dead, slow, other = steps = [next_step([reason]) for reason in reasons]
    assert len({plug, parameter, dead, slow, other, ""}) == 6
    assert next_step([], "status") == dead
    assert next_step([], "off") == slow
    screen(*steps)
