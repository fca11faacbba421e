"""Finds OCF resource agents, builds their environment, and interprets their exit codes and output.

A resource agent is a program that starts, stops and monitors one kind of resource. By the OCF standard, it gets the
action as its argument and its parameters as environment variables, and reports the result by its exit code.
"""

import asyncio
import re
from dataclasses import dataclass, replace
from enum import Enum
from pathlib import Path

import msgspec

from hamail.core.model.base import NAME_PATTERN
from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.core.model.group_parts import POSTFIX_FOLDER, GroupParts, has_own_mail_agent, is_drain, is_unit
from hamail.core.model.resource_reports import CopyInstructions, CopyReport, PathFault
from hamail.executor.allowlist import Policy
from hamail.executor.resources.addresses_and_mounts import addresses_of_group, mount_of
from hamail.executor.runner.job_runner import Job, JobResult, JobRunner
from hamail.executor.runner.metadata import METADATA_BYTES_MAX, BadMetadata, Metadata, parse
from hamail.executor.runner.process_sets import ProcessSets
from hamail.ocf.trouble import CAUSES
from hamail.system.errors import HamailError
from hamail.system.patience import stretched_limit_ms
from hamail.system.trusted_files import Untrusted, trusted_executable

# The exit codes of OCF agents.
SUCCESS = 0
GENERIC = 1
UNIMPLEMENTED = 3
INSTALLED = 5  # The software is NOT installed on this node (OCF_ERR_INSTALLED).
NOT_RUNNING = 7
UNKNOWN = 126  # The agent could not be run, or could not determine the resource's state.
DEGRADED = 190
METADATA_TIMEOUT_MS = 10_000
REASON_CHARS_MAX = 500
WATCHED_MAX = 32  # At most this many processes, and this many cgroups, are taken from an agent's output.
CACHED_AGENTS_MAX = 256
NAME = re.compile(NAME_PATTERN)
_AGENT_PART = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}")  # Matches either part of an agent's name "provider:type".
_PARAMETER = re.compile(r"[A-Za-z_][A-Za-z0-9_-]{0,63}")
# The patterns named *_LINE match the lines with which hamail's agents report facts on standard output, such as
# "hamail-watch: pid=812 start=4711". `parse_result` turns them into the fields of `ActionResult`.
_WATCH_LINE = re.compile(r"^hamail-watch: pid=(\d{1,9}) start=(\d{1,20})\s*$", re.MULTILINE)
_CGROUP_LINE = re.compile(r"^hamail-cgroup: (\S.{0,500}?)\s*$", re.MULTILINE)
_CAUSE_LINE = re.compile(r"^hamail-cause: ([a-z][a-z-]{0,63})\s*$", re.MULTILINE)
_OUTAGE_LINE = re.compile(r"^hamail-outage: ([a-z]{1,32})\s*$", re.MULTILINE)
_SUMMARY_LINE = re.compile(r"^hamail-summary: (.+)$", re.MULTILINE)
# A line with more than 32 ids is ignored, because a part of the list would understate a spare's faults.
_FINDINGS_LINE = re.compile(r"^hamail-findings:((?: [\w-]{1,32}){1,32})$", re.MULTILINE | re.ASCII)
_PATHS_LINE = re.compile(r"^hamail-paths: (.{2,20000})$", re.MULTILINE)
_PAUSED_LINE = re.compile(r"^hamail-paused: (.+)$", re.MULTILINE)
PATHS_MAX = 6
PATH_CHARS_MAX = 300  # This is low, because every heartbeat carries the texts.
# These causes shut out all users by definition, even if the agent does not report that.
_OUTAGE_OF_CAUSE = {"logins-used-up": "login"}
_COPY_LINE = re.compile(r"^hamail-copy: (.{2,4000})$", re.MULTILINE)
COPY_WORD_CHARS_MAX = 200
_WARNING = "hamail-warning:"
# Matches warnings and errors in the log format of the OCF shell library.
_THIRD_PARTY_WARNING = re.compile(r"\b(?:WARNING|ERROR|CRIT): (\S.*)")
_EXIT_REASON = "ocf-exit-reason:"
WARNINGS_MAX = 8
_EXIT_NAMES = {
    1: "failed",
    2: "invalid parameters on this node",
    3: "action not supported",
    4: "not permitted",
    5: "software not installed on this node",
    6: "parameters are wrong everywhere",
    7: "not running",
    8: "running as promoted",
    9: "promoted but failed",
    UNKNOWN: "could not be run, or state unknown",
    DEGRADED: "running, but degraded",
}


class Severity(Enum):
    """How serious an agent's failure is.

    SOFT: a restart or a move to another node may fix it. HARD: only a move may fix it. FATAL: neither will fix it.
    """

    OK = "ok"
    SOFT = "soft"
    HARD = "hard"
    FATAL = "fatal"


def severity(exit_code: int | None) -> Severity:
    """Return the severity of an agent's exit code. None (killed, timed out or not run) counts as SOFT."""
    if exit_code in (SUCCESS, DEGRADED):
        return Severity.OK
    if exit_code in (2, 3, 4, 5):  # `_EXIT_NAMES` has the meaning of each code.
        return Severity.HARD
    return Severity.FATAL if exit_code == 6 else Severity.SOFT


class AgentError(HamailError):
    """An agent cannot be used as configured. Nothing was run."""


@dataclass(frozen=True)
class AgentContext:
    """The facts in an agent's environment. `epoch` is the number of the group's assignment to this node."""

    group: str
    epoch: int
    evidence: str  # Why the start is safe, or else the purpose of the call, such as "prepare" or "spare".
    cluster: str
    node: str
    # How long an interruption may last before it counts as a failure. This is the cluster's setting `detection`.
    patience_ms: int = 0
    mounts: tuple[str, ...] = ()  # The group's mount points.
    folders: tuple[str, ...] = ()  # The folders that move with the group's other services.
    copy: CopyInstructions | None = None
    addresses: tuple[str, ...] = ()  # The group's floating addresses.
    resources: tuple[str, ...] = ()  # The agent of each of the group's resources, or the unit if it is hamail:systemd.
    postfix: tuple[str, ...] = ()  # The configuration folders of the group's Postfix instances.
    leaving: str = ""  # For the stop of a drain, why the group stops: "planned" or "failure". Otherwise "".
    is_single: bool = False  # True on a single server, whose services systemd starts at boot.

    def with_mounts(self, group: GroupSpec) -> "AgentContext":
        """Return this context with the group's mount points, folders, addresses, resources and Postfix instances."""
        points = [mount.directory for mount in map(mount_of, group.resources) if mount is not None]
        points += [disk.directory for disk in GroupParts(group).file_systems if disk.is_plain]
        mounts = tuple(point for point in points if point.isprintable())
        resources = tuple(
            resource.parameters.get("unit", "?") if is_unit(resource) else resource.agent
            for resource in group.resources
        )
        instances = [server.resource for server in GroupParts(group).postfix if has_own_mail_agent(server.resource)]
        postfix = tuple(instance.parameters.get("config_dir") or POSTFIX_FOLDER for instance in instances)
        addresses = tuple(sorted(addresses_of_group(group)))
        folders = GroupParts(group).moved_folders
        return replace(
            self,
            mounts=mounts,
            folders=folders,
            addresses=addresses,
            resources=resources,
            postfix=postfix,
            is_single=group.is_single,
        )


@dataclass(frozen=True, kw_only=True)
class ActionResult:
    """The result of one action of an agent, with the facts that it has printed."""

    action: str
    exit_code: int | None
    detail: str  # A message for the administrator.
    timed_out: bool
    took_ms: int
    starved: bool = False  # True if the action has timed out after waiting for a processor for much of its time.
    watched: tuple[tuple[int, int], ...] = ()  # The service's main processes, as (pid, start time in clock ticks).
    cgroups: tuple[str, ...] = ()  # The cgroups or systemd units that contain the service.
    left_behind: tuple[str, ...] = ()  # The processes that outlived the action, and were killed.
    stuck: tuple[str, ...] = ()  # The processes that are blocked in the kernel, and have survived SIGKILL.
    reason: str = ""  # The reason that the agent printed, without the exit status.
    cause: str = ""  # The code of the problem's cause: a key of `hamail.ocf.trouble.CAUSES`, or "".
    outage: str = ""  # What no user can do: a value of `hamail.ocf.codes.Outage`, or "".
    summary: str = ""  # The agent's shorter form of `reason`, or "".
    findings: tuple[str, ...] = ()  # The id of each fault that `reason` lists.
    paths: tuple[PathFault, ...] = ()  # Each path of mail that fails for all users.
    paused: str = ""  # The setting with which an administrator keeps mail in the queue.
    warnings: tuple[str, ...] = ()  # Messages for the administrator. A successful action can have them too.
    copy: CopyReport | None = None

    @property
    def severity(self) -> Severity:
        return severity(self.exit_code)

    @property
    def is_conclusive(self) -> bool:
        """True if the agent was able to determine the resource's state."""
        return self.exit_code not in (None, UNKNOWN)

    @property
    def affects_all_nodes(self) -> bool:
        """True if the other nodes would have the same problem."""
        if self.paths:
            return not any(path.testable and not path.queued for path in self.paths)
        return self.cause in CAUSES and CAUSES[self.cause].shared


class AgentCatalog:
    """Finds agents in the configured folders, and caches their meta-data."""

    def __init__(self, folders: tuple[Path, ...], processes: JobRunner, sets: ProcessSets, policy: Policy) -> None:
        self._folders = folders
        self._policy = policy
        self._processes = processes
        self._sets = sets
        self._cache: dict[tuple[str, int, int, int], Metadata] = {}
        # One lock per agent, held while its meta-data is read, because overlapping reads would share one set of
        # processes and be killed together.
        self._read_locks: dict[str, asyncio.Lock] = {}

    def locate(self, name: str) -> Path:
        """Return the path of the agent "provider:type". Raises AgentError if it is missing, forbidden or untrusted."""
        provider, _, kind = name.partition(":")
        if not _AGENT_PART.fullmatch(provider) or not _AGENT_PART.fullmatch(kind):
            raise AgentError(f"{name!r} is not an agent name of the form provider:type")
        if refused := self._policy.refuse_agent(name):
            raise AgentError(refused)
        for folder in self._folders:
            path = folder / provider / kind
            if path.exists():
                try:
                    trusted_executable(path)
                except Untrusted as error:
                    raise AgentError(f"agent {name} is not run: {error}") from error
                return path
        where = ", ".join(str(folder / provider) for folder in self._folders)
        raise AgentError(f"there is no agent {name}: looked in {where}")

    async def metadata(self, name: str) -> Metadata:
        """Return the agent's meta-data, which is cached until the agent's file changes. Raises AgentError."""
        path = self.locate(name)
        try:
            status = path.stat()
        except OSError as error:
            raise AgentError(f"agent {name} is not run: {error}") from error
        key = (str(path), status.st_ino, status.st_mtime_ns, status.st_size)
        async with self._read_locks.setdefault(name, asyncio.Lock()):
            if key not in self._cache:
                parsed = await self._read_metadata(name, path)
                if len(self._cache) >= CACHED_AGENTS_MAX:
                    self._cache.clear()
                self._cache[key] = parsed
            return self._cache[key]

    async def _read_metadata(self, name: str, path: Path) -> Metadata:
        # The colon keeps this process set's name from clashing with a resource group's, as group names have no colon.
        processes = self._sets.get(f"meta-data:{name}")
        finished = await self._processes.run(
            Job(
                path=path,
                arguments=("meta-data",),
                environment=base_environment(path),
                processes=processes,
                timeout_ms=stretched_limit_ms(METADATA_TIMEOUT_MS),
                stdout_bytes_max=METADATA_BYTES_MAX,
                overtime=True,
            )
        )
        processes.remove()
        if finished.exit_code != 0:
            raise AgentError(f"agent {name} prints no meta-data: {describe_outcome('meta-data', finished)}")
        try:
            return parse(finished.stdout)
        except BadMetadata as error:
            raise AgentError(f"agent {name}: {error}") from error

    async def check(self, spec: ResourceSpec) -> Metadata:
        """Check that a resource is usable as configured, and return its agent's meta-data. Raises AgentError."""
        if not NAME.fullmatch(spec.name):
            raise AgentError(f"{spec.name!r} is not a resource name")
        for key, value in spec.parameters.items():
            if not _PARAMETER.fullmatch(key) or "\0" in value:
                raise AgentError(f"parameter {key!r} of {spec.name} cannot be passed on")
        metadata = await self.metadata(spec.agent)
        refused = (
            metadata.parameter_problem(spec.parameters)
            or _why_not_replicable(spec, metadata)
            or self._policy.refuse_resource(spec)
        )
        if refused:
            raise AgentError(f"resource {spec.name}: {refused}")
        return metadata


def _why_not_replicable(spec: ResourceSpec, metadata: Metadata) -> str:
    if spec.replication is None:
        return ""
    if not {"promote", "demote"} <= metadata.timeouts_ms.keys():
        return f"{spec.agent} cannot be replicated: it has no actions promote and demote"
    if "replicate" not in metadata.timeouts_ms and not spec.replication.any_loss:
        return f'{spec.agent} has no action replicate, so it cannot wait for a copy; loss = "any" accepts that'
    return ""


def base_environment(path: Path) -> dict[str, str]:
    """Return the environment that every agent gets. Nothing is inherited from the executor's environment."""
    root = path.parents[2] if len(path.parents) > 2 else path.parent
    return {
        "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
        "LC_ALL": "C",
        "HOME": "/root",
        "OCF_ROOT": str(root),
        "OCF_FUNCTIONS_DIR": str(root / "lib" / "heartbeat"),
        "OCF_RA_VERSION_MAJOR": "1",
        "OCF_RA_VERSION_MINOR": "1",
        "OCF_RESOURCE_PROVIDER": path.parent.name,
        "OCF_RESOURCE_TYPE": path.name,
        "OCF_OUTPUT_FORMAT": "text",
        "OCF_EXIT_REASON_PREFIX": _EXIT_REASON,
        "OCF_CHECK_LEVEL": "0",
        "HA_LOGFACILITY": "none",
    }


def action_environment(
    path: Path,
    spec: ResourceSpec,
    context: AgentContext,
    action: str,
    *,
    timeout_ms: int,
    interval_ms: int,
    level: int = 0,
) -> dict[str, str]:
    """Return the environment for one action of an agent. A monitor with an `interval_ms` of 0 is a probe."""
    return base_environment(path) | {
        "OCF_RESOURCE_INSTANCE": spec.name,
        "OCF_CHECK_LEVEL": str(level),
        "OCF_RESKEY_CRM_meta_timeout": str(timeout_ms),
        "OCF_RESKEY_CRM_meta_interval": str(interval_ms),
        "OCF_RESKEY_CRM_meta_name": action,
        "OCF_RESKEY_CRM_meta_on_node": context.node,
        "OCF_RESKEY_CRM_meta_on_node_uuid": context.node,
        "OCF_RESKEY_crm_feature_set": "3.19.0",
        "OCF_RESKEY_CRM_meta_hamail_cluster": context.cluster,
        "OCF_RESKEY_CRM_meta_hamail_group": context.group,
        "OCF_RESKEY_CRM_meta_hamail_node": context.node,
        "OCF_RESKEY_CRM_meta_hamail_epoch": str(context.epoch),
        "OCF_RESKEY_CRM_meta_hamail_evidence": context.evidence,
        "OCF_RESKEY_CRM_meta_hamail_patience": str(context.patience_ms),
        "OCF_RESKEY_CRM_meta_hamail_mounts": "\n".join(context.mounts),
        "OCF_RESKEY_CRM_meta_hamail_folders": "\n".join(context.folders),
        "OCF_RESKEY_CRM_meta_hamail_addresses": " ".join(context.addresses),
        "OCF_RESKEY_CRM_meta_hamail_resources": " ".join(context.resources),
        "OCF_RESKEY_CRM_meta_hamail_progress": "1",
        **({"OCF_RESKEY_CRM_meta_hamail_single": "yes"} if context.is_single else {}),
        **(_replica_environment(context.copy or CopyInstructions()) if spec.replication is not None else {}),
        **(_drain_environment(context) if is_drain(spec) else {}),
        **{f"OCF_RESKEY_{key}": value for key, value in spec.parameters.items()},
    }


def _drain_environment(context: AgentContext) -> dict[str, str]:
    return {
        "OCF_RESKEY_CRM_meta_hamail_postfix": "\n".join(context.postfix),
        "OCF_RESKEY_CRM_meta_hamail_leaving": context.leaving,
    }


def _replica_environment(terms: CopyInstructions) -> dict[str, str]:
    """Return the environment variables for the agent of a replicated resource.

    They include Pacemaker's clone variables, by which third-party agents recognise that they are promotable.
    """
    variables = {
        "hamail_nodes": " ".join(f"{node}={address}" for node, address in terms.nodes.items()),
        "hamail_primary": terms.primary,
        "hamail_alone": " ".join(terms.alone),
        "hamail_superseded": str(int(terms.superseded)),
        "hamail_new": str(int(terms.new)),
        "hamail_forced": str(int(terms.forced)),
        "hamail_delay": str(terms.delay_ms),
        "hamail_generations": " ".join(terms.generations),
        "clone_max": str(len(terms.nodes) or 2),
        "clone_node_max": "1",
        "master_max": "1",
        "promoted_max": "1",
    }
    return {f"OCF_RESKEY_CRM_meta_{name}": value.replace("\0", "") for name, value in variables.items()}


def parse_replica_report(stdout: str) -> CopyReport | None:
    """Parse the replica's state from an agent's last `hamail-copy:` line. Return None if it is missing or invalid."""
    try:
        lines = _COPY_LINE.findall(stdout)
        report = msgspec.json.decode(lines[-1], type=CopyReport) if lines else None
    except (msgspec.DecodeError, UnicodeError):
        return None
    if report is None or len(report.run) > COPY_WORD_CHARS_MAX:
        return None
    generation = _printable(report.generation[:COPY_WORD_CHARS_MAX])
    return msgspec.structs.replace(report, generation=generation, detail=_printable(report.detail))


def parse_result(action: str, finished: JobResult) -> ActionResult:
    """Parse an agent's result: the exit code, the reason, and the processes and cgroups that should be watched."""
    watched = tuple((int(pid), int(start)) for pid, start in _WATCH_LINE.findall(finished.stdout)[:WATCHED_MAX])
    cause = _last_match(_CAUSE_LINE, finished.stdout)
    return ActionResult(
        action=action,
        exit_code=finished.exit_code,
        detail=describe_outcome(action, finished),
        timed_out=finished.timed_out,
        starved=finished.starved,
        took_ms=finished.took_ms,
        watched=watched,
        cgroups=tuple(dict.fromkeys(_CGROUP_LINE.findall(finished.stdout)))[:WATCHED_MAX],
        left_behind=finished.left_behind,
        stuck=finished.stuck,
        reason=exit_reason(finished.stderr),
        cause=cause,
        outage=_last_match(_OUTAGE_LINE, finished.stdout) or _OUTAGE_OF_CAUSE.get(cause, ""),
        summary=_printable(_last_match(_SUMMARY_LINE, finished.stdout)),
        findings=parse_findings(finished.stdout),
        paths=_parse_paths(finished.stdout),
        paused=_printable(_last_match(_PAUSED_LINE, finished.stdout)[:PATH_CHARS_MAX]),
        warnings=warnings(finished.stderr),
        copy=parse_replica_report(finished.stdout),
    )


def _parse_paths(stdout: str) -> tuple[PathFault, ...]:
    try:
        paths = msgspec.json.decode(_last_match(_PATHS_LINE, stdout) or "[]", type=tuple[PathFault, ...])
    except (msgspec.DecodeError, UnicodeError):
        return ()
    plain = []
    for path in paths[:PATHS_MAX]:
        texts = {name: _printable(getattr(path, name)[:PATH_CHARS_MAX]) for name in ("outage", "text", "hint", "unit")}
        plain.append(msgspec.structs.replace(path, since_ms=0, **texts))
    return tuple(plain)


def parse_findings(stdout: str) -> tuple[str, ...]:
    return tuple(_last_match(_FINDINGS_LINE, stdout).split())


def _last_match(pattern: re.Pattern[str], stdout: str) -> str:
    matches = pattern.findall(stdout)
    return matches[-1] if matches else ""


def describe_outcome(action: str, finished: JobResult) -> str:
    """Return a message that describes how the action ended, with the reason that the agent printed."""
    if finished.exit_code is None:
        how = f"{action} {finished.why}"
    elif finished.exit_code == 0:
        how = f"{action} done"
    else:
        meaning = _EXIT_NAMES.get(finished.exit_code, "unknown exit code")
        how = f"{action} ended with {finished.exit_code} ({meaning})"
    if finished.stuck:
        how += f"; processes stuck in the kernel: {', '.join(finished.stuck)}"
    reason = "" if finished.exit_code == 0 else exit_reason(finished.stderr)
    return f"{how}: {reason}" if reason else how


def exit_reason(stderr: str) -> str:
    """Return the last `ocf-exit-reason:` line or, if there is none, the last line that is not empty."""
    lines = [line.strip() for line in stderr.splitlines() if line.strip()]
    reasons = [line.removeprefix(_EXIT_REASON).strip() for line in lines if line.startswith(_EXIT_REASON)]
    if not reasons:
        reasons = [line.removeprefix(_WARNING).strip() for line in lines]
    return _printable(reasons[-1] if reasons else "")


def warnings(stderr: str) -> tuple[str, ...]:
    """Return the warnings in an agent's standard error, without duplicates."""
    messages = []
    for line in stderr.splitlines():
        if line.startswith(_WARNING):
            messages.append(line.removeprefix(_WARNING).strip())
        elif match := _THIRD_PARTY_WARNING.search(line):
            messages.append(match[1])
    return tuple(dict.fromkeys(_printable(text) for text in messages if text))[:WARNINGS_MAX]


def _printable(text: str) -> str:
    return "".join(c if c.isprintable() else "?" for c in text[:REASON_CHARS_MAX])
