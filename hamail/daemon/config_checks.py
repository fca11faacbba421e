"""Checks whether every mail server would accept a proposed configuration.

Each node checks what only that node can know: its installed agents, the restrictions in its node.toml, its network
interfaces, and whether the changed resources could start there. A node that does not answer in time may be powered off,
so its result is reported as unknown and does not block the configuration.
"""

import asyncio
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from hamail.api.messages import GIVEN_CONFIG_LABEL
from hamail.config.in_child import parse_in_child
from hamail.config.machine_checks import check_floating_addresses
from hamail.config.problem import ConfigError
from hamail.config.rules.addresses import vip_resources
from hamail.core.engine.engine import Engine
from hamail.core.model.base import GroupName, NodeName, ResourceName
from hamail.core.model.cluster_spec import ClusterSpec, FenceDeviceSpec, GroupSpec
from hamail.core.model.executor_messages import CheckSpare, FenceChecked, SpareChecked
from hamail.core.model.log_commands import ApplyConfig
from hamail.core.model.peer_messages import ConfigCheckRequest, ConfigCheckResponse
from hamail.core.model.resource_reports import SpareFault
from hamail.core.node import power_requests
from hamail.core.quorum import failure_detector
from hamail.daemon import address_book
from hamail.daemon.consensus.codec import MAX_COMMAND_BYTES
from hamail.daemon.executor_link import ExecutorFailed, ExecutorRpc
from hamail.daemon.interfaces import local_interfaces
from hamail.daemon.peer_rpc import PeerRpc, PeerUnavailable
from hamail.executor.allowlist import Policy
from hamail.executor.runner.metadata import METADATA_BYTES_MAX, BadMetadata, Metadata, parse
from hamail.system import patience, programs
from hamail.system.errors import HamailError

# In a dry run, this node's executor tests the resources and fence devices that a proposed configuration changes.
#
# If a test fails or gets no answer, the configuration is refused. The exception is a test that also fails with the
# current configuration. Its result is reported as unknown, so that an existing fault does not block every change.

# The time in which a fence device must answer, or the executor must begin a test that nothing interrupts.
DRY_RUN_TIMEOUT_S = 8.0
RETRY_S = 0.25  # The pause before repeating a dry run that a group's start or stop has interrupted.
# For this long after a configuration has passed its dry run, it can be applied without a second dry run.
RESULT_VALID_S = 30.0
# This suffix is appended to a fence device's name in a dry run. Without the suffix, the result for the proposed
# settings would be mistaken for a check of the device in use.
PROPOSED_SUFFIX = " as proposed"

Faults = dict[tuple[GroupName, ResourceName], SpareFault]


class DryRunIncomplete(NamedTuple):
    """The result of a dry run that the executor did not finish."""

    why: str
    # True if the executor (the daemon that runs the resources) is healthy, but dropped the dry run for urgent work.
    interrupted: bool = False


class DryRunResult(NamedTuple):
    """The reasons why a configuration cannot be used here (`problems`), and what could not be checked (`doubts`)."""

    problems: tuple[str, ...] = ()
    doubts: tuple[str, ...] = ()


class ConfigDryRun:
    """Lets this node's executor test the resources and fence devices that a proposed configuration changes."""

    def __init__(self, engine: Engine, executor: ExecutorRpc) -> None:
        self._engine = engine
        self._executor = executor
        self._lock = asyncio.Lock()
        self._last_passed: tuple[object, float] = ((), 0.0)  # What the last successful dry run tested, and when.

    async def run(self, spec: ClusterSpec) -> DryRunResult:
        """Test the resources and fence devices that `spec` changes for this node."""
        state = self._engine.state
        if not state.config.revision:  # The log has no configuration yet, so there is nothing to compare with.
            return DryRunResult()
        changed = changed_resources(state.spec, spec, self._engine.me)
        devices = [device for name, device in sorted(spec.fencing.items()) if state.spec.fencing.get(name) != device]
        groups = tuple(spec.groups[name] for name in sorted(changed))
        async with self._lock:
            now_s = asyncio.get_running_loop().time()
            tested = (groups, devices)
            last_tested, passed_at_s = self._last_passed
            if last_tested == tested and now_s - passed_at_s < RESULT_VALID_S:
                return DryRunResult()
            results = await asyncio.gather(
                self._test_groups(groups, changed), *(self._test_fence_device(spec, d) for d in devices)
            )
            if all(part == DryRunResult() for part in results):
                self._last_passed = (tested, asyncio.get_running_loop().time())
        problems = tuple(problem for part in results for problem in part.problems)
        doubts = tuple(doubt for part in results for doubt in part.doubts)
        return DryRunResult(problems, doubts)

    async def _test_groups(
        self, groups: tuple[GroupSpec, ...], changed: dict[GroupName, frozenset[ResourceName]]
    ) -> DryRunResult:
        """Test the changed resources. A fault that the current configuration has too is a doubt, not a problem."""
        result = await self._ask_executor(groups)
        if isinstance(result, DryRunIncomplete):
            # The change is not to blame if the executor is gone, or fails in the same way with the current
            # configuration. Any other incomplete test refuses the change.
            if not result.interrupted:
                is_disconnected = not self._engine.local.connected
                if is_disconnected or result == await self._ask_executor(self._current_groups(changed)):
                    return DryRunResult(doubts=(result.why,))
            return DryRunResult(problems=(f"the change could not be tested: {result.why}. Try again",))
        faults = {(group, resource): fault for (group, resource), fault in result.items() if resource in changed[group]}
        current_result = await self._ask_executor(self._current_groups({group for group, _ in faults}))
        existing_faults = (
            {key: fault.detail for key, fault in current_result.items()} if isinstance(current_result, dict) else {}
        )
        problems = list[str]()
        doubts = list[str]()
        for (group, resource), fault in faults.items():
            message = f"groups.{group}.resources.{resource}: {fault.detail}"
            if existing_faults.get((group, resource)) == fault.detail:
                doubts.append(message)
            else:
                problems.append(message)
        return DryRunResult(tuple(problems), tuple(doubts))

    def _current_groups(self, names: Iterable[GroupName]) -> tuple[GroupSpec, ...]:
        """Return the current configuration of the named groups, skipping any that this node may not run."""
        groups = (self._engine.state.spec.groups.get(name) for name in sorted(names))
        return tuple(group for group in groups if group is not None and self._engine.me in group.nodes)

    async def _test_fence_device(self, spec: ClusterSpec, device: FenceDeviceSpec) -> DryRunResult:
        """Test whether the fence device answers for the nodes that this node would have to fence."""
        targets = [n for n in device.targets if self._engine.me in spec.fence_executors(device, n)]
        if not targets:
            return DryRunResult()
        request = replace(
            power_requests.device_check_request(self._executor.next_id(), device, targets),
            device=device.name + PROPOSED_SUFFIX,
        )
        try:
            answer = await self._executor.ask(request, FenceChecked, DRY_RUN_TIMEOUT_S)
        except ExecutorFailed as error:
            return DryRunResult(doubts=(f"fencing.{device.name}: {error.reason}",))
        faults = () if answer.ok else (f"fencing.{device.name}: {answer.detail}",)
        fails_already = bool(self._engine.local.fences.ready.get(device.name))
        return DryRunResult(doubts=faults) if fails_already else DryRunResult(problems=faults)

    async def _ask_executor(self, groups: tuple[GroupSpec, ...]) -> Faults | DryRunIncomplete:
        """Have the executor test these groups on this node. Return the faults, or why the test is incomplete."""
        if not groups:
            return {}
        clock = asyncio.get_running_loop().time
        left_s = DRY_RUN_TIMEOUT_S
        end_s = clock() + left_s
        while True:
            request = CheckSpare(id=self._executor.next_id(), groups=groups, proposed=True)
            try:
                reply = await self._executor.ask(
                    request, SpareChecked, left_s, longer_while=lambda: self._engine.local.connected
                )
            except ExecutorFailed as error:
                return DryRunIncomplete(error.reason)
            if not reply.unfinished:
                return {(group, fault.resource): fault for group, faults in reply.faults.items() for fault in faults}
            await asyncio.sleep(RETRY_S)
            if (left_s := round(end_s - clock(), 1)) < RETRY_S:
                return DryRunIncomplete(reply.unfinished, interrupted=True)


def changed_resources(old: ClusterSpec, new: ClusterSpec, me: NodeName) -> dict[GroupName, frozenset[ResourceName]]:
    """Return, for each group, the resources that are new to the node `me` or whose agent or parameters change."""
    changed = {}
    for name, group in new.groups.items():
        before = old.groups.get(name)
        old_resources = (
            {r.name: (r.agent, r.parameters) for r in before.resources} if before and me in before.nodes else {}
        )
        names = frozenset(r.name for r in group.resources if old_resources.get(r.name) != (r.agent, r.parameters))
        if me in group.nodes and names:
            changed[name] = names
    return changed


# The functions below check that each resource agent is installed on this node and accepts its configured parameters.
#
# Applying a configuration does not run its agents, so a mistyped parameter would otherwise show up only at the next
# failover. The checks need no privileges, because any user can read an agent's meta-data.

METADATA_TIMEOUT_S = 10.0
RESTART_HINT = "of each mail server; then, where no group runs: systemctl restart hamail-executor hamaild"
# The PATH in which resource agents' programs are looked up. It must match the PATH of the executor daemon.
PROGRAM_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"


def agent_problems(spec: ClusterSpec, folders: tuple[Path, ...], me: NodeName | None = None) -> tuple[str, ...]:
    """Return a message for each resource whose agent is missing or refuses its parameters. This call blocks.

    If `me` is given, only the groups that this node may run are checked.
    """
    problems: list[str] = []
    metadata_by_agent: dict[str, Metadata | HamailError] = {}
    groups = [group for group in spec.groups.values() if me is None or me in group.nodes]
    for group in groups:
        for resource in group.resources:
            if resource.agent not in metadata_by_agent:
                try:
                    metadata_by_agent[resource.agent] = _read_metadata(resource.agent, folders)
                except HamailError as error:
                    metadata_by_agent[resource.agent] = error
            answer = metadata_by_agent[resource.agent]
            why = answer.reason if isinstance(answer, HamailError) else answer.parameter_problem(resource.parameters)
            if why:
                problems.append(f"groups.{group.name}.resources.{resource.name}: {why}")
    return tuple(problems)


def missing_fence_agent_problems(spec: ClusterSpec, me: NodeName) -> tuple[str, ...]:
    """Return a message for each fence device that `me` would use, but whose agent is not installed here."""
    return tuple(
        f"fencing.{device.name}: there is no fence agent {device.agent} on {me}, which is to run it"
        for device in spec.fencing.values()
        if any(me in spec.fence_executors(device, target) for target in device.targets)
        and not _may_be_installed(device.agent)
    )


def policy_problems(spec: ClusterSpec, me: NodeName, policy: Policy) -> tuple[str, ...]:
    """Return a message for each resource or fence device that this node's node.toml forbids its executor to use.

    With a forbidden resource, this node could not take over the group, or even verify that the group is stopped here.
    """
    refusals = [
        (f"groups.{group.name}.resources.{resource.name}", policy.refuse_by_names(resource))
        for group in spec.groups.values()
        if me in group.nodes
        for resource in group.resources
    ] + [
        (f"fencing.{d.name}", policy.refuse_fence(d.agent, d.parameters, d.targets, d.secret_files))
        for d in spec.fencing.values()
        if any(me in spec.fence_executors(d, target) for target in d.targets)
    ]
    return tuple(f"{place}: {why} ({RESTART_HINT})" for place, why in refusals if why)


def _may_be_installed(program: str) -> bool:
    """Return False only if the program is certainly missing. Unprivileged hamaild may be unable to see or run it."""
    try:
        return any((Path(folder) / program).is_file() for folder in PROGRAM_PATH.split(":"))
    except PermissionError:
        return True


def _read_metadata(agent: str, folders: tuple[Path, ...]) -> Metadata:
    """Run the agent's action `meta-data`. Raises HamailError."""
    provider, _, kind = agent.partition(":")
    path = next((f / provider / kind for f in folders if (f / provider / kind).is_file()), None)
    if path is None:
        raise HamailError(f"there is no agent {agent} on this node (looked in {', '.join(map(str, folders))})")
    environment = {"PATH": PROGRAM_PATH, "LC_ALL": "C", "OCF_ROOT": str(path.parents[2])}
    try:
        done = programs.run([path, "meta-data"], METADATA_TIMEOUT_S, env=environment)
    except programs.ProgramError as error:
        raise HamailError(f"agent {agent} gives no meta-data: {error.reason}") from error
    try:
        return parse(done.data[:METADATA_BYTES_MAX].decode(errors="replace"))
    except BadMetadata as error:
        raise HamailError(f"agent {agent} gives no usable meta-data (exit code {done.code}): {error}") from error


# How long to wait for a peer to check a configuration, as long as it sends heartbeats.
ANSWER_TIMEOUT_S = patience.NODE_ANSWER_S
# The most configuration checks that peers may have queued on this node. Further requests are dropped without a reply.
PEER_REQUESTS_MAX = 4
PROBLEMS_MAX = 50  # The maximum number of problems in one response.
PROBLEM_CHARS_MAX = 1000
# The part of a Raft entry that is reserved for everything but the configuration: the user's name, the reason, and the
# entry's own fields.
COMMAND_OVERHEAD_BYTES = 4096


class ConfigChecks:
    """Checks a proposed configuration on this node, asks the peers to do the same, and answers their requests."""

    def __init__(
        self, engine: Engine, rpc: PeerRpc, agent_dirs: tuple[Path, ...], policy: Policy, trials: ConfigDryRun | None
    ) -> None:
        """`policy` is what node.toml allows the executor to run, and `trials` performs dry runs on the executor.

        A witness has no executor, so its `agent_dirs` is empty and its `trials` is None.
        """
        self._engine = engine
        self._rpc = rpc
        self._agent_dirs = agent_dirs
        self._policy = policy
        self.trials = trials
        self._lock = asyncio.Lock()
        rpc.serve(ConfigCheckRequest, lambda request: self._check_locally(request.source), PEER_REQUESTS_MAX)

    def local_problems(self, spec: ClusterSpec, *, given_only: bool = False) -> tuple[str, ...]:
        """Return why this node cannot use the configuration `spec`. This call blocks.

        With `given_only`, resource agents are checked only for the groups that this node may run.
        """
        me = self._engine.me
        if unreachable := self._address_change_problems(spec):
            return unreachable
        try:
            interfaces = local_interfaces() if any(vip_resources(spec)) else {}
        except OSError as error:
            return (f"the interfaces of {me} cannot be read: {error}",)
        if misfits := check_floating_addresses(spec, interfaces, me if me in spec.nodes else None):
            return tuple(map(str, misfits))
        if not self._agent_dirs:
            return ()
        return (
            *agent_problems(spec, self._agent_dirs, me if given_only else None),
            *missing_fence_agent_problems(spec, me),
            *policy_problems(spec, me, self._policy),
        )

    def _address_change_problems(self, spec: ClusterSpec) -> tuple[str, ...]:
        """Return the connection problems that this node would have with the changed node addresses in `spec`.

        Nodes that send no heartbeats are skipped, because connections to them cannot be tested.
        """
        engine = self._engine
        before = self._engine.spec.nodes
        peers = engine.members.peers
        online_nodes = {engine.me, *(n for n in peers if peers[n].heartbeat)} - failure_detector.silent_nodes(
            engine.members, engine.now_ns, engine.timings
        )
        moved = sorted(n for n in online_nodes & before.keys() & spec.nodes.keys() if spec.nodes[n] != before[n])
        own = spec.nodes.get(engine.me)
        others = [before[n] for n in sorted(online_nodes & before.keys()) if n != engine.me]
        problems_by_node = (
            address_book.address_change_problems(before[n], spec.nodes[n], own, others)
            for n in moved
            if own is not None
        )
        return tuple(why for problems in problems_by_node for why in problems)

    async def check_on_nodes(self, source: str) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Have the mail servers check a proposed configuration. If it changes the list of nodes, ask witnesses too.

        Return the problems found, and the checks that could not be carried out. Each message names its node. The caller
        must already have run `local_problems`. So unless the list of nodes changes, this node only does a dry run.
        """
        spec = self._engine.spec
        new = await asyncio.to_thread(parse_in_child, source, GIVEN_CONFIG_LABEL)
        everybody = new.nodes_without_location() != spec.nodes_without_location()
        peers = (n for n in self._engine.members.peers if n in spec.nodes)
        asked = sorted(n for n in peers if everybody or not spec.nodes[n].witness)
        own = self._check_locally(source) if everybody else self._dry_run(source)
        replies = await asyncio.gather(own, *(self._ask_peer(peer, source) for peer in asked))
        problems: list[str] = []
        unknown: list[str] = []
        for peer, answer in zip((self._engine.me, *asked), replies, strict=True):
            problems += (f"{peer}: {problem}" for problem in answer.problems)
            unknown += (f"whether {peer} could use it is unknown: {doubt}" for doubt in answer.doubts)
        return tuple(problems), tuple(unknown)

    async def _dry_run(self, source: str) -> ConfigCheckResponse:
        if self.trials is None:
            return _size_limited_response()
        return _size_limited_response(
            *await self.trials.run(await asyncio.to_thread(parse_in_child, source, GIVEN_CONFIG_LABEL))
        )

    async def _ask_peer(self, peer: NodeName, source: str) -> ConfigCheckResponse:
        if not self._rpc.is_online(peer):
            return _size_limited_response(doubts=("it is not responding",))
        request = ConfigCheckRequest(nonce=0, source=source)
        try:
            reply = await self._rpc.ask(
                peer, request, ConfigCheckResponse, ANSWER_TIMEOUT_S, while_online=True, repeatable=True, name="it"
            )
        except PeerUnavailable as error:
            return _size_limited_response(doubts=(error.reason,))
        return _size_limited_response(reply.problems, reply.doubts)

    async def _check_locally(self, source: str) -> ConfigCheckResponse:
        async with self._lock:
            problems = await asyncio.to_thread(self._parse_and_check, source)
            return _size_limited_response(problems) if problems else await self._dry_run(source)

    def _parse_and_check(self, source: str) -> tuple[str, ...]:
        try:
            return self.local_problems(parse_in_child(source, GIVEN_CONFIG_LABEL), given_only=True)
        except ConfigError as e:
            return tuple(map(str, e.problems))


def config_size_problem(spec: ClusterSpec, source: str) -> str:
    """Return why the configuration is too large for a log entry, or "" if it fits."""
    command = ApplyConfig(at_ms=0, spec=spec, source=source, expected_revision=0)
    needed = len(msgspec.msgpack.encode(command))
    room = MAX_COMMAND_BYTES - COMMAND_OVERHEAD_BYTES
    if needed <= room:
        return ""
    return f"it needs {needed // 1024 + 1} KiB in the log, which takes {room // 1024} KiB: fewer resources or comments"


def _size_limited_response(problems: tuple[str, ...] = (), doubts: tuple[str, ...] = ()) -> ConfigCheckResponse:
    """Build a response, limiting the number and length of its messages. Both ends do so, as either may be faulty."""
    problems, doubts = (
        tuple(text[:PROBLEM_CHARS_MAX] for text in texts[:PROBLEMS_MAX]) for texts in (problems, doubts)
    )
    return ConfigCheckResponse(nonce=0, problems=problems, doubts=doubts)
