"""Calls fence agents by their standard protocol: one action, with parameters as key=value lines on standard input.

An agent that finds no `action=` in its input runs its default action, which is usually a reboot. So the action is
always the first line. Passwords also go to standard input, and hamail never puts them into arguments, the environment
or a log. Some agents do pass them on as arguments, which `hamailctl doctor` warns of.

A fence agent is a program such as fence_ipmilan that switches a machine off through a fence device. A plug is the
device's name for one outlet or one virtual machine.
"""

import re
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from hamail.core.model.fence_kinds import agent_basename, unsafe_parameter
from hamail.executor.fencing import agent_errors, agent_parameters
from hamail.executor.runner.metadata import BadMetadata, read_listing
from hamail.system.errors import HamailError
from hamail.system.packages.fence_agents import missing_packages
from hamail.system.text.files import describe_secret_paste_error
from hamail.system.text.names import looks_secret
from hamail.system.text.shell import shell_words

# The exit codes of the action `status`.
ON = 0
OFF = 2
METADATA_TIMEOUT_MS = 15_000
AGENT_DIRS = (Path("/usr/sbin"), Path("/sbin"))
CACHED_AGENTS_MAX = 64
ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL": "C", "HOME": "/root"}
_ACTIONS = frozenset({"off", "on", "status", "monitor", "list", "metadata"})
_KEY = re.compile(r"[A-Za-z_][A-Za-z0-9_-]{0,63}")  # Matches a parameter's name, such as "ssl_insecure".
_AGENT = re.compile(r"fence_[A-Za-z0-9_.-]{1,60}")  # Matches an agent's name, such as "fence_ipmilan".
# Every fence agent accepts these parameters, even if its meta-data does not list them.
_COMMON_PARAMETERS = frozenset({"action", "nodename", "password", "port", "plug"})
# For these fence agents, the parameter `nodename` names the hypervisor, not the node to fence.
_OTHER_NODENAME = frozenset({"fence_pve"})
# Parameters with this prefix are meant for Pacemaker itself, and are not passed to an agent.
_PACEMAKER_PREFIX = "pcmk_"


class FenceError(HamailError):
    """A fence agent cannot be called as configured. Nothing was done."""


@dataclass(frozen=True, kw_only=True)
class FenceAgentResult:
    """The result of one run of a fence agent.

    If the agent did not exit normally, `exit_code` is None and `why` has the reason.
    """

    exit_code: int | None
    why: str
    stdout: str
    stderr: str
    overdue_action: str = ""  # The agent's action, if it was ended because its time was up.


ProgramRunner = Callable[[Path, bytes, int], Awaitable[FenceAgentResult]]
"""A function that runs a program, given its path, its standard input and a time limit in milliseconds."""


@dataclass(frozen=True, kw_only=True)
class DeviceSettings:
    """The settings of a fence device that its agent needs. `secrets` are parameters that must never be shown."""

    name: str
    agent: str
    parameters: Mapping[str, str]
    secrets: Mapping[str, str]


@dataclass(frozen=True, kw_only=True)
class FenceMetadata:
    """The parameters and actions that a fence agent lists in its meta-data."""

    defaults: Mapping[str, str]  # The default of each parameter, or "" if it has none.
    flags: frozenset[str]  # The parameters that are either true or false.
    actions: frozenset[str]

    @property
    def parameters(self) -> frozenset[str]:
        return frozenset(self.defaults)

    def parameter_problem(self, device: DeviceSettings) -> str:
        """Return why the agent cannot be called with the device's parameters, or "" if it can."""
        given = [name for name in (*device.parameters, *device.secrets) if not name.startswith(_PACEMAKER_PREFIX)]
        unknown = sorted(name for name in given if name not in self.parameters | _COMMON_PARAMETERS)
        if not unknown:
            return ""
        hint = f"`man {agent_basename(device.agent)}` lists its parameters"
        return f"{device.agent} has no parameter {', '.join(unknown)} ({hint})"

    @property
    def host_argument(self) -> str:
        """Return the fence agent's parameter that selects a plug, or "" if the device switches only one machine."""
        for name in ("port", "plug"):
            if name in self.parameters:
                return name
        return ""


def locate(agent: str) -> Path:
    """Return a fence agent's path. Its permissions are checked later, when it is run. Raises FenceError."""
    if agent.startswith("/"):
        return Path(agent)
    if not _AGENT.fullmatch(agent):
        raise FenceError(f"{agent!r} is not a fence agent: give a name that begins with fence_, or an absolute path")
    for folder in AGENT_DIRS:
        if (folder / agent).exists():
            return folder / agent
    folders = " or ".join(map(str, AGENT_DIRS))
    packages = missing_packages([agent])
    advice = f"run {shell_words('apt', 'install', *packages)}" if packages else "check its name, or install it"
    raise FenceError(f"there is no {agent} in {folders}: {advice}")


def build_input(action: str, device: DeviceSettings, target: str, host_argument: str, plug: str) -> bytes:
    """Return the agent's standard input, which begins with `action=`. Raises FenceError."""
    if action not in _ACTIONS:
        raise FenceError(f"action {action!r} is not one of {', '.join(sorted(_ACTIONS))}")
    lines = [f"action={action}"]
    configured = {name: text for name, text in device.parameters.items() if not name.startswith(_PACEMAKER_PREFIX)}
    # A parameter is unsafe if it would make the agent's "off" worthless as proof that the node is off.
    safe_parameters = {name: text for name, text in configured.items() if not unsafe_parameter(device.agent, name)}
    pairs = safe_parameters | dict(device.secrets)
    if action != "metadata" and target:
        if device.agent.rpartition("/")[2] not in _OTHER_NODENAME:
            pairs.setdefault("nodename", target)
        # `host_argument` is the parameter that selects a plug. A configured value is kept, unless it is "dynamic",
        # which is Pacemaker's word for "fill in the plug of the target".
        if host_argument and pairs.get(host_argument, "dynamic") == "dynamic":
            pairs[host_argument] = plug
    for key, value in pairs.items():
        if key == "action":
            raise FenceError(f"device {device.name}: `action` cannot be configured: hamail sets it in each call")
        if not _KEY.fullmatch(key):
            raise FenceError(f"device {device.name}: {key!r} is not a parameter name")
        if any(character in value for character in "\n\r\0"):
            raise FenceError(f"device {device.name}: the value of {key} has a line break or a zero byte in it")
        lines.append(f"{key}={value}")
    return ("\n".join(lines) + "\n").encode()


class FenceAgentCaller:
    """Runs single actions of fence agents, and caches each agent's meta-data until its file changes."""

    def __init__(self, run: ProgramRunner) -> None:
        self._run = run
        # The key is the agent file's (path, inode, time of modification).
        self._cache: dict[tuple[str, int, int], FenceMetadata] = {}
        self._answering: set[str] = set()  # The devices whose last `status` has succeeded.

    async def call(
        self, action: str, device: DeviceSettings, target: str, plug: str, budget: "TimeBudget"
    ) -> FenceAgentResult:
        """Run one action of the device's agent. Raises FenceError only if the action was definitely not run."""
        try:
            path = locate(device.agent)
            metadata = await self.metadata(device)
        except OSError as error:
            raise FenceError(str(error)) from error
        if refused := metadata.parameter_problem(device):
            raise FenceError(refused)
        parameters = agent_parameters.as_meant(device.parameters, metadata.defaults, metadata.flags)
        time_options = agent_parameters.power_timeout(device.agent, action, metadata.defaults, budget.left_ms())
        time_options |= agent_parameters.power_wait(device.agent, action, metadata.defaults)
        verbose_option = agent_parameters.ipmitool_errors({*parameters, *device.secrets}, metadata.defaults)

        async def run(added: Mapping[str, str]) -> FenceAgentResult:
            adapted = replace(device, parameters={**added, **parameters})
            request = build_input(action, adapted, target, metadata.host_argument, plug)
            if budget.left_ms() <= 0:
                raise FenceError(f"no time was left of {budget.timeout_ms} ms")
            result = await self._run(path, request, budget.left_ms())
            overdue = result.exit_code is None and budget.left_ms() <= 0
            return replace(result, overdue_action=action) if overdue else result

        if action != "status" or not verbose_option:
            return await run(time_options | verbose_option)
        # The verbose output also goes to the system log, so a device that works is checked without it.
        was_answering = device.name in self._answering
        last_result = await run({} if was_answering else verbose_option)
        if was_answering and agent_errors.UNEXPLAINED_STATUS in last_result.stderr and budget.left_ms() > 0:
            last_result = await run(verbose_option)
        if last_result.exit_code in (ON, OFF):
            self._answering.add(device.name)
        else:
            self._answering.discard(device.name)
        return last_result

    async def metadata(self, device: DeviceSettings) -> FenceMetadata:
        """Return the agent's meta-data. Raises FenceError, or OSError if the agent's file has disappeared."""
        path = locate(device.agent)
        status = path.stat()
        key = (str(path), status.st_ino, status.st_mtime_ns)
        if key not in self._cache:
            bare_device = DeviceSettings(name=device.name, agent=device.agent, parameters={}, secrets={})
            ended = await self._run(path, build_input("metadata", bare_device, "", "", ""), METADATA_TIMEOUT_MS)
            if ended.exit_code != 0:
                raise FenceError(f"meta-data {describe_result(device, ended)}")
            if len(self._cache) >= CACHED_AGENTS_MAX:
                self._cache.clear()
            self._cache[key] = parse_metadata(device.agent, ended.stdout)
        return self._cache[key]


def parse_metadata(agent: str, text: str) -> FenceMetadata:
    """Parse a fence agent's meta-data, ignoring unknown elements and refusing XML entities. Raises FenceError."""
    try:
        listing = read_listing(text)
    except BadMetadata as error:
        raise FenceError(f"{agent}: {error}") from error
    return FenceMetadata(
        defaults={name: listing.defaults.get(name, "") for name in listing.parameters},
        flags=frozenset(listing.flags),
        actions=frozenset(listing.timeouts_ms),
    )


def describe_result(device: DeviceSettings, ended: FenceAgentResult) -> str:
    """Describe how the agent failed, with its reason and a next step. Secrets are masked."""
    how = ended.why if ended.exit_code is None else f"ended with {ended.exit_code}"
    description = f"of {device.agent} {how}"
    for key, secret in device.secrets.items():
        if ended.exit_code and (paste_error := describe_secret_paste_error(secret)):
            description += f" (the secret file for {key} has {paste_error})"
    secrets = [*device.secrets.values(), *(value for key, value in device.parameters.items() if looks_secret(key))]
    lines = agent_errors.reason_lines(ended.stderr)
    if lines:
        description += f": {agent_errors.printable_reason(lines, secrets)}"
    if ended.exit_code is None and not ended.overdue_action:
        return description  # The agent was not run or was killed, so the device is not the cause.
    return f"{description}. {agent_errors.next_step(lines, ended.overdue_action)}"


class TimeBudget:
    """A time limit that several calls of fence agents share."""

    def __init__(self, timeout_ms: int) -> None:
        self.timeout_ms = timeout_ms
        self._until_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME) + timeout_ms * 1_000_000

    def left_ms(self) -> int:
        return (self._until_ns - time.clock_gettime_ns(time.CLOCK_BOOTTIME)) // 1_000_000
