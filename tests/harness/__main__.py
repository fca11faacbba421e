"""Runs one level of the tests and ends with a table and a verdict. Further arguments go to pytest."""

import argparse
import fcntl
import functools
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests import ROOT
from tests.harness import budget, durations, proof, summary
from tests.harness.levels import LEVELS, Level
from tests.harness.run import INTERRUPTED, Choice, Run
from tools import programs

NOT_SOURCES = ("build", "dist", "__pycache__")
# With these statuses pytest has reported every test that it was given, so the recorded results tell the whole story.
COMPLETE = (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.NO_TESTS_COLLECTED)


def hash_of_sources(root: Path) -> str:
    """Return a hash of the checkout's files, without hidden ones and without what builds leave behind."""
    digest = hashlib.sha256()
    for folder, folders, files in os.walk(root):
        folders[:] = sorted(n for n in folders if n not in NOT_SOURCES and n[0] != "." and not n.endswith(".egg-info"))
        for file in sorted(Path(folder, name) for name in files if name[0] != "."):
            if file.is_file():
                digest.update(f"{file.relative_to(root)}\0".encode() + file.read_bytes())
    return digest.hexdigest()[:12]


def folder_of(name: str, arguments: list[str]) -> Path:
    """Return the folder of the results. A run of a few tests must not discard those of a long run."""
    return ROOT / "build" / (f"{name}-selected" if arguments and LEVELS[name].resumable else name)


def prepare(folder: Path, level: Level, sources: str, keep: bool) -> None:
    """Remove the results of the last run, unless this run continues it."""
    unfinished = folder / "unfinished"
    if keep or (level.resumable and unfinished.exists() and unfinished.read_text() == sources):
        print(f"Continuing the last run. To start again, remove {folder}.")
    else:
        if level.resumable and unfinished.exists():
            print("Starting again, because the sources have changed since the interrupted run.")
        shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True, exist_ok=True)
    for plan in folder.glob("*.plan"):
        plan.unlink()
    unfinished.write_text(sources)


def environment(level: Level, folder: Path) -> dict[str, str]:
    """Return the environment of the tests, in which only the programs of the level's packages are on the PATH."""
    changed = {**os.environ, "PYTHONHASHSEED": "0"}
    changed.pop("PYTHONDONTWRITEBYTECODE", None)  # Tests start Python thousands of times; each would compile hamail.
    changed.pop("PYTEST_ADDOPTS", None)  # A forgotten -k or --lf would leave out tests without a word.
    changed.pop("HAMAIL_REWRITE_SCREENS", None)  # It would make the tests accept every screen.
    changed.pop("HAMAIL_REWRITE_MANUAL", None)
    if level == LEVELS["proof"]:
        changed["CI"] = "true"  # A skipped test then fails.
        changed.pop("HAMAIL_LAB_SUITE", None)  # The tests' own markers choose Debian's release.
    if programs.provide(folder / "programs", level.packages):
        changed["PATH"] = str(folder / "programs")
    return changed


def report(
    name: str, folder: Path, statuses: list[int], seconds: float, commit: str = "", problems: Sequence[str] = ()
) -> int:
    """Print the table and the verdict, and return the exit status. Each of the `problems` fails the run."""
    level = LEVELS[name]
    row_of = proof.row_of if name == "proof" else summary.lab_or_folder
    rows = summary.by_row((folder / stage.name for stage in level.stages), row_of)
    results = [result for row in rows.values() for result in row]
    counts = Counter(result.outcome for result in results)
    complete = not counts["not run"] and all(status in COMPLETE for status in statuses)
    passed = complete and bool(results) and not counts["failed"] and pytest.ExitCode.TESTS_FAILED not in statuses
    lines = [*summary.table(rows), *summary.failure_lines(results), summary.skipped_sentence(results)]
    if counts["failed"]:
        lines.append(f"The details of the failures are in {folder}/*.failures.")
    elif counts["not run"] and INTERRUPTED not in statuses:
        first = next(result.test for result in results if result.outcome == "not run")
        lines.append(f"No test has failed, but {counts['not run']} of those planned did not run, such as {first}.")
    elif not passed and INTERRUPTED not in statuses:
        problem = "pytest reports a problem above, such as an unused screen" if results else "none has run"
        lines.append(f"No test has failed, but {problem}.")
    current = (folder / "unfinished").read_text()
    if kept := sum(result.sources not in ("", current) for result in results):
        lines.append(f"Of these results, {kept} came from earlier versions of the sources.")
    if complete:
        (folder / "unfinished").unlink()
    elif level.resumable:
        lines.append("The run is not complete. The same command continues it.")
    passed = passed and not problems
    verdict = "INTERRUPTED" if INTERRUPTED in statuses else "PASSED" if passed else "FAILED"
    of_commit = f" on commit {commit}" if commit else ""
    lines += [*problems, f"make {name}: {verdict}{of_commit} after {seconds:.0f} s ({seconds / 60:.1f} minutes)"]
    lines.append(f"{counts['passed']} passed, {counts['failed']} failed, {counts['skipped']} skipped")
    print("", *filter(None, lines), sep="\n")
    return INTERRUPTED if INTERRUPTED in statuses else 0 if passed else 1


def choice_of(name: str, commit: str) -> Choice | None:
    """Return what chooses among the level's groups of tests, or None if they all run."""
    if name == "ci-test":
        print(f"To repeat this choice of tests, add COMMIT={commit}.")
        return functools.partial(budget.choose, commit=commit)
    return proof.choose if name == "proof" else None


def show_plan(name: str, commit: str) -> int:
    """Print the groups that the level would run, with their planned times. This only collects the tests."""
    with tempfile.TemporaryDirectory() as folder:
        run = Run(ROOT, Path(folder), "", [], dict(os.environ))
        costs = run.costs(LEVELS[name])
    choose = choice_of(name, commit) or set
    chosen = choose(costs)
    print(*budget.table(costs, chosen), budget.sentence(costs, chosen), sep="\n")
    return max(run.statuses)


def run_level(name: str, commit: str, keep: bool, arguments: list[str]) -> int:
    level, folder = LEVELS[name], folder_of(name, arguments)
    started_s = time.monotonic()
    proven = proof.Checkout(ROOT) if name == "proof" else None
    sources = hash_of_sources(ROOT)
    prepare(folder, level, sources, keep)
    if status := subprocess.run([programs.SETUP, "packages", *level.packages], check=False).returncode:
        return status
    run = Run(ROOT, folder, sources, arguments, environment(level, folder))
    statuses = run.of(level, choice_of(name, commit or sources))
    measured = durations.measured(folder / stage.name for stage in level.stages)
    durations.write(folder / "durations.tsv", measured)
    seconds = time.monotonic() - started_s
    if proven:
        return report(name, folder, statuses, seconds, proven.commit, proven.changes())
    return report(name, folder, statuses, seconds)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.harness", description=__doc__, allow_abbrev=False)
    parser.add_argument("level", choices=LEVELS)
    parser.add_argument("--keep", action="store_true", help="after a fix, keep what has passed and run the rest")
    parser.add_argument("--commit", help="for ci-test, choose the tests as for the commit with this hash")
    parser.add_argument("--plan", action="store_true", help="only list the groups of tests with their planned times")
    options, arguments = parser.parse_known_args()
    if options.level == "proof" and (options.keep or options.commit or arguments):
        parser.error(
            "the proof runs all its tests on the commit that is checked out, so leave out KEEP, COMMIT and TESTS"
        )
    commit = options.commit or budget.commit_of(ROOT)
    sys.stdout.reconfigure(line_buffering=True)
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    (ROOT / "build").mkdir(exist_ok=True)
    try:
        if options.plan:
            return show_plan(options.level, commit)
        with (ROOT / "build" / f"{options.level}.lock").open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                parser.exit(1, f"`make {options.level}` is already running in {ROOT}.\n")
            return run_level(options.level, commit, options.keep, arguments)
    except proof.Refusal as refusal:
        parser.exit(1, f"{refusal}\n")


if __name__ == "__main__":
    sys.exit(main())
