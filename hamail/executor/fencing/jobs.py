"""Runs fence agents and sg_persist through the agent server, because the executor itself lacks their rights.

Each run gets a process set of its own, usually a cgroup, so that all its processes can be killed together.
"""

import itertools
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

from hamail.executor.fencing.agent_calls import ENVIRONMENT, FenceAgentResult
from hamail.executor.runner.armed import ArmedJobs
from hamail.executor.runner.job_runner import Job, JobResult, JobRunner, list_pids
from hamail.executor.runner.process_sets import ProcessSet, ProcessSets
from hamail.system.programs import read_head
from hamail.system.sg_persist_calls import SG_PERSIST

METADATA_BYTES_MAX = 512 << 10
ARMED_MS = 4_000  # How long an armed agent waits for its order.
# An armed agent's input begins with this, in case the executor dies. The order's own action comes later, and wins.
HARMLESS_INPUT = b"action=metadata\n"
RUNS_OF_A_FENCE = 2  # One switches the node off, and one confirms that.


def _is_python(program: Path) -> bool:
    first_line = read_head(program).partition("\n")[0]
    return first_line.startswith("#!") and "python" in first_line


class FenceJobs:
    """Runs fence agents and sg_persist, each in a new process set whose name begins with `name`."""

    def __init__(self, processes: JobRunner, sets: ProcessSets, name: str) -> None:
        self._processes = processes
        self._sets = sets
        self._names = (f"{name}.{number}" for number in itertools.count(1))
        self._stuck: dict[str, ProcessSet] = {}  # For each disk, a command that could not be killed.
        self._armed = ArmedJobs(self._run_in_own_set)
        self._used: set[Path] = set()

    def arm(self, agents: Collection[str]) -> None:
        """Start these agents for a fence that may follow, if they have been run before and are written in Python.

        Other programs start quickly. A wrapper may also take a lock before it reads, and so block its second run.
        """
        for path in (path for path in self._used if (path.name in agents or str(path) in agents) and _is_python(path)):
            for _ in range(RUNS_OF_A_FENCE):
                self._armed.arm(replace(self._job(path, ARMED_MS), stdin=HARMLESS_INPUT), RUNS_OF_A_FENCE)

    async def run_agent(self, path: Path, stdin: bytes, timeout_ms: int) -> FenceAgentResult:
        self._used.add(path)
        return await self._run(replace(self._job(path, timeout_ms), stdin=stdin))

    async def run_sg_persist(self, arguments: tuple[str, ...], timeout_ms: int) -> FenceAgentResult:
        """Run sg_persist. The last argument names the disk.

        While an earlier command for that disk hangs, no further one is run, so that they do not pile up.
        """
        disk = arguments[-1]
        if not SG_PERSIST.exists():
            return FenceAgentResult(exit_code=None, why="the package sg3-utils is missing", stdout="", stderr="")
        if stuck_processes := self._stuck.get(disk):
            if list_pids(stuck_processes):
                return FenceAgentResult(exit_code=None, why="an earlier command still hangs", stdout="", stderr="")
            self._stuck.pop(disk).remove()
        job = replace(self._job(SG_PERSIST, timeout_ms), arguments=arguments)
        ended = await self._run(job)
        if ended.exit_code is None:
            self._stuck[disk] = job.processes
        return ended

    def _job(self, path: Path, timeout_ms: int) -> Job:
        return Job(
            path=path,
            arguments=(),
            environment=ENVIRONMENT,
            processes=self._sets.get(next(self._names)),
            timeout_ms=max(1, timeout_ms),
            stdout_bytes_max=METADATA_BYTES_MAX,
            grace_ms=100,
        )

    async def _run(self, job: Job) -> FenceAgentResult:
        ended = await self._armed.run(job)
        return FenceAgentResult(exit_code=ended.exit_code, why=ended.why, stdout=ended.stdout, stderr=ended.stderr)

    async def _run_in_own_set(self, job: Job) -> JobResult:
        ended = await self._processes.run(job)
        job.processes.remove()
        return ended
