"""Runs the tests of one level: finds its jobs, starts pytest for each, and shows the progress."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Mapping
from pathlib import Path

import pytest

from tests.harness import budget, durations, jobs, labs, summary
from tests.harness.budget import Cost
from tests.harness.jobs import Job
from tests.harness.levels import QUICK, Level, Stage
from tests.harness.results import INTERRUPTED_FILE, read_marked, read_plan, read_results, unfinished_groups, write_plan
from tests.harness.scheduler import CORES, TICK_S, Running, Scheduler

INTERRUPTED = 130
HANG_S = 1800  # A test that takes longer ends its job with a traceback of where it hangs.
PROGRESS_S = 60
NOTHING_WRONG = (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED)

Choice = Callable[[Mapping[str, Cost]], set[str]]  # returns the groups that are to run


class Run:
    """`arguments` go to pytest. They may select tests, and then replace the files that each job would be given."""

    def __init__(self, root: Path, folder: Path, sources: str, arguments: list[str], env: dict[str, str]) -> None:
        self.root = root
        self.folder = folder
        self.sources = sources
        self.arguments = arguments
        self.env = env
        self.statuses: list[int] = []
        self.interrupted = False
        self.started_s = time.monotonic()
        self._failure_bytes: Counter[Stage] = Counter()
        self._shown_failures: set[str] = set()

    def of(self, level: Level, choose: Choice | None = None) -> list[int]:
        """Return the exit statuses of all calls of pytest. Ctrl-C reaches them directly."""
        (self.folder / INTERRUPTED_FILE).unlink(missing_ok=True)
        signal.signal(signal.SIGINT, self._interrupt)
        scheduler = Scheduler(self._start, self._ended)
        recorded = durations.recorded(level.record)
        plans = self._chosen_plans(level, choose) if choose else {}
        for stages in level.rounds:
            for stage in stages:
                if not self.interrupted:
                    scheduler.waiting.extend(self._jobs(stage, recorded, plans.get(stage)))
                self._tick(scheduler)
            self._wait_for_jobs(level, scheduler)
        return [*self.statuses, INTERRUPTED] if self.interrupted else self.statuses

    def _wait_for_jobs(self, level: Level, scheduler: Scheduler) -> None:
        shown_s = time.monotonic()
        while scheduler.running:
            time.sleep(TICK_S)
            for stage in level.stages:
                self._show_new_failures(stage)
            self._tick(scheduler)
            if time.monotonic() - shown_s > PROGRESS_S:
                shown_s = time.monotonic()
                self._show_progress(level, scheduler)

    def _interrupt(self, _number: int, _frame: object) -> None:
        self.interrupted = True
        (self.folder / INTERRUPTED_FILE).touch()

    def _tick(self, scheduler: Scheduler) -> None:
        if self.interrupted:
            scheduler.waiting.clear()
        scheduler.tick()

    def costs(self, level: Level) -> dict[str, Cost]:
        """Let pytest select the level's tests, and return what each of their groups is expected to cost."""
        recorded = durations.recorded(level.record)
        costs = {}
        for stage in level.stages:
            plan = self._unfinished(stage)
            costs |= budget.costs_of(plan, recorded, read_marked(self.folder / stage.name))
        return costs

    def _chosen_plans(self, level: Level, choose: Choice) -> dict[Stage, dict[str, str]]:
        """Return the group of each chosen test, by stage."""
        costs = self.costs(level)
        chosen = choose(costs)
        plans = {}
        for stage in level.stages:
            plan = read_plan(self.folder / stage.name)
            plans[stage] = {test: group for test, group in plan.items() if group in chosen}
            write_plan(self.folder / stage.name, plans[stage])
        self._say(budget.sentence(costs, chosen))
        return plans

    def _jobs(self, stage: Stage, recorded: dict[str, durations.Duration], plan: dict[str, str] | None) -> list[Job]:
        if plan is None:
            is_whole_files = stage == QUICK and not self.arguments
            plan = jobs.files_without_lab(self.root) if is_whole_files else self._unfinished(stage)
        if stage.lab:
            return jobs.labs(stage, plan, recorded, alone=read_marked(self.folder / stage.name)["alone"])
        return jobs.shares(stage, plan, recorded, stage.jobs_per_core * CORES)

    def _unfinished(self, stage: Stage) -> dict[str, str]:
        """Let pytest select the stage's tests. Return the group of each test that still has to run."""
        words = [*self._pytest(stage), "--collect-only", "-qq", "-p", "no:syrupy", *self.arguments]
        done = subprocess.run(words, cwd=self.root, env=self.env, capture_output=True, text=True, check=False)
        self.statuses.append(done.returncode)
        if done.returncode not in NOTHING_WRONG:
            print(done.stdout + done.stderr)
            return {}
        plan = read_plan(self.folder / stage.name)
        groups = unfinished_groups(plan, read_results(self.folder / stage.name), self.sources)
        return {test: group for test, group in plan.items() if group in groups}

    def _pytest(self, stage: Stage) -> list[str]:
        # If the harness is terminated or killed, pytest stops as it does after Ctrl-C.
        words = ["setpriv", "--pdeathsig=INT", sys.executable, "-m", "pytest", "-m", stage.markers, "--tb=short"]
        words += [f"--results={self.folder / stage.name}", f"--sources={self.sources}"]
        words += ["-o", f"faulthandler_timeout={HANG_S}", "-o", "faulthandler_exit_on_timeout=true"]
        words += ["-o", f"testpaths={' '.join(stage.folders)}"]
        # The labs measure real time, so they get the processors first.
        return words if stage.lab else ["nice", *words]

    def _file_of(self, job: Job, suffix: str) -> Path:
        name = re.sub(r"\W+", "-", job.name.removeprefix("tests/").removesuffix(".py"))
        return self.folder / "jobs" / f"{name}{suffix}"

    def _start(self, job: Job, slot: int) -> subprocess.Popen:
        groups = self._file_of(job, ".groups")
        groups.parent.mkdir(exist_ok=True)
        groups.write_text(json.dumps(job.groups))
        words = [*self._pytest(job.stage), f"--groups={groups}", *(self.arguments or job.files)]
        env = self.env | {labs.SLOT_VARIABLE: str(slot)}
        with self._file_of(job, ".log").open("w") as log:
            return subprocess.Popen(words, cwd=self.root, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def _ended(self, ended: Running) -> None:
        status = ended.process.returncode
        self.statuses.append(status)
        if ended.job.stage.lab and os.getuid() == 0:
            labs.remove_labs(labs.name_in(ended.slot))  # A job that has crashed could not remove them.
        if self.interrupted:
            return
        if status not in NOTHING_WRONG:
            print(self._file_of(ended.job, ".log").read_text(errors="replace"))
        verdict = "done" if status in NOTHING_WRONG else "FAILED"
        self._say(f"{ended.job.name}: {verdict} after {time.monotonic() - ended.started_s:.0f} s")

    def _show_new_failures(self, stage: Stage) -> None:
        """Name each failure at once, because its job may run for many more minutes."""
        file = (self.folder / stage.name).with_suffix(".failures")
        size = file.stat().st_size if file.exists() else 0
        if size == self._failure_bytes[stage]:
            return
        self._failure_bytes[stage] = size
        for result in read_results(self.folder / stage.name).values():
            is_new = result.sources == self.sources and result.test not in self._shown_failures
            if is_new and result.outcome == "failed":
                self._shown_failures.add(result.test)
                self._say(summary.failure_line(result))

    def _show_progress(self, level: Level, scheduler: Scheduler) -> None:
        finished = sum(len(read_results(self.folder / stage.name)) for stage in level.stages)
        running = ", ".join(Path(each.job.name).stem for each in scheduler.running)
        tests = f"{finished} tests have run, {len(self._shown_failures)} have failed"
        self._say(f"{tests}, and {len(scheduler.waiting)} jobs are waiting. Running: {running}")

    def _say(self, line: str) -> None:
        minutes, seconds = divmod(round(time.monotonic() - self.started_s), 60)
        print(f"{minutes:3}:{seconds:02} {line}")
