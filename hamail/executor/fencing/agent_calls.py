"""Calls fence agents by their standard protocol: one action, with parameters as key=value lines on standard input.

An agent that finds no `action=` in its input runs its default action, which is usually a reboot. So the action is
always the first line. Passwords also go to standard input, and never into arguments, the environment or a log.
"""

import re
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from xml.parsers import expat

from hamail.core.model.fence_kinds import unsafe_parameter
from hamail.system.errors import HamailError
from hamail.system.text.files import describe_secret_paste_error

# The exit codes of the action `status`.
ON = 0
FAILED = 1
OFF = 2
METADATA_TIMEOUT_MS = 15_000
METADATA_CHARS_MAX = 512 << 10
REASON_CHARS_MAX = 300
AGENT_DIRS = (Path("/usr/sbin"), Path("/sbin"))
CACHED_AGENTS_MAX = 64
ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL": "C", "HOME": "/root"}
_ACTIONS = frozenset({"off", "on", "status", "monitor", "list", "metadata"})
_KEY = re.compile(r"[A-Za-z_][A-Za-z0-9_-]{0,63}")
_AGENT = re.compile(r"fence_[A-Za-z0-9_.-]{1,60}")
# Every fence agent accepts these parameters, even if its meta-data does not list them.
_COMMON_PARAMETERS = frozenset({"action", "nodename", "password", "port", "plug"})
# For these fence agents, the parameter `nodename` names the hypervisor, not the node to fence.
_OTHER_NODENAME = frozenset({"fence_pve"})
_PACEMAKER_PREFIX = (
    "pcmk_"  # Parameters with this prefix are meant for Pacemaker itself, and are not passed to an agent.
)
_EXIT_NAMES = {
    1: "failed",
    3: "login denied",
    4: "connection lost",
    5: "timed out at the device",
    6: "still waiting for power on",
    7: "still waiting for power off",
    8: "no status from the device",
    10: "no password",
    11: "not enough privileges",
}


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
    parameters: frozenset[str]
    actions: frozenset[str]

    def parameter_problem(self, device: DeviceSettings) -> str:
        """Return why the agent cannot be called with the device's parameters, or "" if it can."""
        given = [name for name in (*device.parameters, *device.secrets) if not name.startswith(_PACEMAKER_PREFIX)]
        unknown = sorted(name for name in given if name not in self.parameters | _COMMON_PARAMETERS)
        return f"{device.agent} has no parameter {', '.join(unknown)}" if unknown else ""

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
    raise FenceError(f"there is no {agent} in {' or '.join(map(str, AGENT_DIRS))}: install its package")


def build_input(action: str, device: DeviceSettings, target: str, host_argument: str, plug: str) -> bytes:
    """Return the agent's standard input, which begins with `action=`. Raises FenceError."""
    if action not in _ACTIONS:
        raise FenceError(f"action {action!r} is not one of {', '.join(sorted(_ACTIONS))}")
    lines = [f"action={action}"]
    given = {k: v for k, v in device.parameters.items() if not k.startswith(_PACEMAKER_PREFIX)}
    pairs = {k: v for k, v in given.items() if not unsafe_parameter(device.agent, k)} | dict(device.secrets)
    if action != "metadata" and target:
        if device.agent.rpartition("/")[2] not in _OTHER_NODENAME:
            pairs.setdefault("nodename", target)
        if host_argument and pairs.get(host_argument, "dynamic") == "dynamic":
            pairs[host_argument] = plug
    for key, value in pairs.items():
        if key == "action":
            raise FenceError(f"device {device.name}: `action` cannot be configured: hamail sets it in each call")
        if not _KEY.fullmatch(key):
            raise FenceError(f"device {device.name}: {key!r} is not a parameter name")
        if any(c in value for c in "\n\r\0"):
            raise FenceError(f"device {device.name}: the value of {key} has a line break or a zero byte in it")
        lines.append(f"{key}={value}")
    return ("\n".join(lines) + "\n").encode()


class FenceAgentCaller:
    """Runs single actions of fence agents, and caches each agent's meta-data until its file changes."""

    def __init__(self, run: ProgramRunner) -> None:
        self._run = run
        self._cache: dict[tuple[str, int, int], FenceMetadata] = {}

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
        request = build_input(action, device, target, metadata.host_argument, plug)
        if budget.left_ms() <= 0:
            raise FenceError(f"no time was left of {budget.timeout_ms} ms")
        return await self._run(path, request, budget.left_ms())

    async def metadata(self, device: DeviceSettings) -> FenceMetadata:
        """Return the agent's meta-data. Raises FenceError, or OSError if the agent's file has disappeared."""
        path = locate(device.agent)
        found = path.stat()
        key = (str(path), found.st_ino, found.st_mtime_ns)
        if key not in self._cache:
            bare = DeviceSettings(name=device.name, agent=device.agent, parameters={}, secrets={})
            ended = await self._run(path, build_input("metadata", bare, "", "", ""), METADATA_TIMEOUT_MS)
            if ended.exit_code != 0:
                raise FenceError(f"meta-data {describe_result(device, ended)}")
            if len(self._cache) >= CACHED_AGENTS_MAX:
                self._cache.clear()
            self._cache[key] = parse_metadata(device.agent, ended.stdout)
        return self._cache[key]


def parse_metadata(agent: str, text: str) -> FenceMetadata:
    """Parse a fence agent's meta-data, ignoring unknown elements and refusing XML entities. Raises FenceError."""
    if len(text) > METADATA_CHARS_MAX:
        raise FenceError(f"{agent} prints meta-data of more than {METADATA_CHARS_MAX} characters")
    names: dict[str, set[str]] = {"parameter": set(), "action": set()}

    def element(tag: str, attributes: dict[str, str]) -> None:
        if tag in names:
            names[tag].add(attributes.get("name", ""))

    def entity(*_declaration: object) -> None:
        raise FenceError(f"{agent} declares XML entities in its meta-data, which are not expanded here")

    parser = expat.ParserCreate()
    parser.EntityDeclHandler = entity
    parser.StartElementHandler = element
    try:
        parser.Parse(text.strip(), True)
    except expat.ExpatError as error:
        raise FenceError(f"{agent} prints meta-data that is not XML: {error}") from error
    return FenceMetadata(parameters=frozenset(names["parameter"]), actions=frozenset(names["action"]))


def describe_result(device: DeviceSettings, ended: FenceAgentResult) -> str:
    """Describe how the agent ended, with the last line of its error output. Secrets are masked."""
    if ended.exit_code is None:
        how = f"of {device.agent} {ended.why}"
    else:
        how = f"of {device.agent} ended with {ended.exit_code} ({_EXIT_NAMES.get(ended.exit_code, 'unknown code')})"
    lines = [line.strip() for line in ended.stderr.splitlines() if line.strip()]
    for key, secret in device.secrets.items():
        if ended.exit_code and (doubt := describe_secret_paste_error(secret)):
            how += f" (the secret file for {key} has {doubt})"
    if not lines:
        return how
    last_line = lines[-1]
    for secret in device.secrets.values():
        last_line = last_line.replace(secret.strip(), "***") if secret.strip() else last_line
    last_line = "".join(c if c.isprintable() else "?" for c in last_line)
    return f"{how}: {last_line[:REASON_CHARS_MAX]}"


class TimeBudget:
    """A time limit that several calls of fence agents share."""

    def __init__(self, timeout_ms: int) -> None:
        self.timeout_ms = timeout_ms
        self._until_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME) + timeout_ms * 1_000_000

    def left_ms(self) -> int:
        return (self._until_ns - time.clock_gettime_ns(time.CLOCK_BOOTTIME)) // 1_000_000
