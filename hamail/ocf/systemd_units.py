"""Lets agents query, start and stop systemd units with systemctl, and list the processes in a unit's cgroup."""

import json
import os
import re
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from hamail.ocf import commands, unit_inhibit
from hamail.ocf.codes import Code, Failure
from hamail.ocf.saved_state import read_note, write_note
from hamail.system.patience import stretched_s
from hamail.system.processes import Process, boottime_s, find
from hamail.system.programs import Result
from hamail.system.systemd import journal
from hamail.system.systemd.systemctl import command as systemctl_command
from hamail.system.text.shell import shell_words

BOOTED = Path("/run/systemd/system")  # This folder exists if systemd is the init system.
INVOCATIONS = Path("/run/systemd/units")  # systemd keeps a link here for each running service.
ALWAYS_UP = "systemd-journald.service"  # This service always runs, so it must have a link in INVOCATIONS.
CGROUP_ROOTS = (Path("/sys/fs/cgroup/systemd"), Path("/sys/fs/cgroup/unified"), Path("/sys/fs/cgroup"))
PROPERTIES = "LoadState,ActiveState,SubState,MainPID,ControlGroup,Result,Restart,UnitFileState,Type"

SHOW_TIMEOUT_S = 10.0
SETTLE_POLL_S = 0.01
DOWN = frozenset({"inactive", "failed"})
# With this option, systemctl neither waits for other units nor affects them.
IGNORE_DEPENDENCIES = "--job-mode=ignore-dependencies"
LINES_SHOWN = 3  # The number of systemd's own journal messages that an error quotes.
# The search for an error message reads at most this many journal lines, by default of the last two minutes.
LINES_READ = 500
SINCE = "-2min"
ERROR_WORDS = re.compile(r"\b(fatal|panic|error)\b", re.IGNORECASE)
UNIT_NAME = re.compile(r"[A-Za-z0-9:_.\\@][A-Za-z0-9:_.\\@-]{0,249}")  # A valid unit name, such as "postfix@-.service".


def unit_name_problem(text: str) -> str:
    """Return why `text` is not a valid unit name, or "". systemctl would take a leading dash for an option."""
    return "" if UNIT_NAME.fullmatch(text) else "is not the name of a unit"


def systemd_runs() -> bool:
    return BOOTED.is_dir()


@dataclass(frozen=True)
class UnitState:
    """The properties of a unit, as `systemctl show` prints them."""

    name: str
    load: str  # LoadState, such as "loaded" or "masked".
    active: str  # ActiveState, such as "active" or "failed".
    sub: str  # SubState, such as "running".
    main_pid: int  # 0 if the unit has no main process.
    control_group: str
    result: str  # How the last run ended, such as "success" or "start-limit-hit".
    restart: str  # The service's Restart=, such as "no".
    enabled: str  # UnitFileState, such as "enabled".
    kind: str  # The service's Type=, such as "forking" or "oneshot".

    @property
    def down(self) -> bool:
        return self.active in DOWN

    def cgroup_dir(self) -> Path | None:
        """Return the directory of the unit's cgroup, or None if it has none and therefore no processes."""
        if not self.control_group:
            return None
        for root in CGROUP_ROOTS:
            folder = root / self.control_group.lstrip("/")
            if (folder / "cgroup.procs").exists():
                return folder
        return None

    def processes(self) -> list[Process]:
        folder = self.cgroup_dir()
        return [] if folder is None else cgroup_processes(folder)

    def main_process(self) -> Process | None:
        return find(self.main_pid) if self.main_pid else None


def cgroup_processes(folder: Path) -> list[Process]:
    """Return the live processes in a cgroup and in the cgroups below it."""
    processes = []
    # Use os.walk, because Path.glob would raise if a cgroup disappeared during the walk.
    for cgroup, _, _ in os.walk(folder):
        try:
            pids = Path(cgroup, "cgroup.procs").read_text().split()
        except OSError:
            continue
        live_processes = filter(None, (find(int(word)) for word in pids))
        processes += [process for process in live_processes if process not in processes]
    return processes


def is_certainly_down(unit: str) -> bool:
    """True if the unit is certainly down.

    This is 15 ms faster than `query_state`, but is not reliable enough to verify a stop. It looks for the symbolic link
    that systemd keeps for every service from its start until it is inactive or failed. These links are not an official
    interface, so a missing link is trusted only if the link for journald exists.
    """
    if not unit.endswith(".service") or not (INVOCATIONS / f"invocation:{ALWAYS_UP}").is_symlink():
        return False
    return not os.path.lexists(INVOCATIONS / f"invocation:{unit}")


def query_state(unit: str) -> UnitState:
    """Return the unit's state. Raises Failure if systemd does not answer; nothing is then known about the unit."""
    result = systemctl(["show", f"--property={PROPERTIES}", unit], SHOW_TIMEOUT_S)
    values = commands.parse_assignments(result.stdout)
    if result.code or "ActiveState" not in values:
        raise Failure(Code.UNKNOWN, f"systemd does not report the state of {unit}: {result.stderr or 'no answer'}")
    return UnitState(
        name=unit,
        load=values.get("LoadState", ""),
        active=values["ActiveState"],
        sub=values.get("SubState", ""),
        main_pid=int(values.get("MainPID") or 0),
        control_group=values.get("ControlGroup", ""),
        result=values.get("Result", ""),
        restart=values.get("Restart", "no"),
        enabled=values.get("UnitFileState", ""),
        kind=values.get("Type", ""),
    )


def refuse_masked_unit(chosen: str, automatic: tuple[str, ...]) -> None:
    """Raise Failure if the service's systemd unit is masked. This is part of testing whether a spare could take over.

    `chosen` is the unit's name, or "auto" to check the units in `automatic`. Despite such a failure, hamail still tries
    a start here if the active node is lost and no other spare exists.
    """
    if not systemd_runs() or chosen == "none":
        return
    names = automatic if chosen == "auto" else (chosen,)
    for name in names:
        if query_state(name).load == "masked":
            remedy = f'run `systemctl unmask {shell_words(name)}`, or set unit = "none" to start it without systemd'
            raise Failure(Code.GENERIC, f"{name} is masked on this node: {remedy}")


def systemctl(arguments: list[str], seconds: float) -> Result:
    """Run systemctl. Raises Failure if it times out; the outcome is then unknown."""
    return commands.run(systemctl_command("--no-pager", "--no-ask-password", *arguments), seconds)


def start(unit: str, seconds: float) -> None:
    """Start the unit and wait for its job. Raises Failure with the last lines of the unit's journal."""
    began_s = time.time()
    unit_inhibit.allow_start(unit)
    done = systemctl(["start", unit], seconds)
    if done.code and query_state(unit).result == "start-limit-hit":
        # systemd has refused the start because the unit was started too often. Reset systemd's counter and try again,
        # because hamail has its own limit on restarts.
        reset_failed(unit)
        done = systemctl(["start", unit], seconds)
    if done.code:
        reason = last_journal_error(unit, f"@{began_s:.3f}") or done.stderr
        raise Failure(Code.GENERIC, f"{unit} did not start: {reason}")


def stop(unit: str, seconds: float, *, alone: bool = False) -> None:
    """Stop the unit and wait for the job. Raises Failure, after which the caller must assume that it still runs."""
    _record_own_stop(unit)
    options = [IGNORE_DEPENDENCIES] if alone else _ignore_dependencies_if_queued(unit)
    done = systemctl(["stop", *options, unit], seconds)
    if done.code:
        raise Failure(Code.GENERIC, f"systemctl stop {unit} failed: {done.stderr or last_journal_error(unit)}")


def _ignore_dependencies_if_queued(unit: str) -> list[str]:
    """Return the systemctl option that makes a stop ignore dependencies if the unit has a queued job, or else [].

    This avoids a deadlock while the machine shuts down. systemd's queued job would stop the unit only after hamail has
    exited, while hamail would wait for the unit to stop.
    """
    return [IGNORE_DEPENDENCIES] if has_queued_job(unit) else []


def has_queued_job(unit: str) -> bool:
    return systemctl(["show", "--property=Job", "--value", unit], SHOW_TIMEOUT_S).stdout not in ("", "0")


def begin_stop(unit: str, *, alone: bool = False) -> None:
    """Request a stop without waiting for it. From now on, systemd does not restart the unit automatically."""
    _record_own_stop(unit)
    done = systemctl(["stop", "--no-block", *([IGNORE_DEPENDENCIES] if alone else []), unit], SHOW_TIMEOUT_S)
    if done.code:
        raise Failure(Code.GENERIC, f"systemctl stop {unit} failed: {done.stderr}")


def wait_until_settled(unit: str, seconds: float) -> UnitState:
    """Wait until the unit is neither starting nor stopping, or until the time is up, and return its state."""
    end_s = boottime_s() + stretched_s(seconds)
    while True:
        state = query_state(unit)
        if state.active not in {"activating", "deactivating"} or boottime_s() > end_s:
            return state
        time.sleep(SETTLE_POLL_S)


def ensure_inactive(unit: str, wait_s: float, stop_s: float, *, alone: bool = False) -> None:
    """Stop the unit and reset its failed state if necessary. With `alone`, units that are part of it keep running."""
    state = wait_until_settled(unit, wait_s)
    if not state.down:
        stop(unit, stop_s, alone=alone)
        state = query_state(unit)
    if state.active == "failed":
        reset_failed(unit)


def _record_own_stop(unit: str) -> None:
    with suppress(OSError):
        write_note(f"{unit}.stopped", f"{time.monotonic():.3f}")


def last_own_stop_s(unit: str) -> float:
    """Return when hamail last stopped the unit or cleaned up after its crash (CLOCK_MONOTONIC), or 0.

    systemd then also stops the units that need this one, which must not look like an administrator's doing.
    """
    return float(read_note(f"{unit}.stopped") or 0)


def reset_failed(unit: str) -> None:
    _record_own_stop(unit)
    systemctl(["reset-failed", unit], SHOW_TIMEOUT_S)


def last_journal_error(unit: str, since: str = SINCE, own_lines: int = 0) -> str:
    """Return the program's last error message in the journal or, failing that, systemd's messages about the unit.

    The journal often records no unit for messages written just before an exit, so such messages are searched too.
    `own_lines` adds that many of the program's last messages, for programs whose errors take several lines.
    """
    argv = journal.newest_first(journal.JSON, since, LINES_READ)
    try:
        done = commands.run(argv, SHOW_TIMEOUT_S)
    except (OSError, Failure):
        return ""
    entries = [json.loads(line) for line in reversed(done.stdout.splitlines()) if line.startswith("{")]
    # Keep only the entries whose message is text. journalctl prints a binary message as a list of numbers.
    textual = [entry for entry in entries if isinstance(entry.get("MESSAGE"), str)]
    program_entries = [entry for entry in textual if entry.get("_PID") != "1" and entry.get("_TRANSPORT") != "kernel"]
    # Take the unit's name up to "@" or ".", so that messages of postfix@-.service also count for postfix.service.
    family = re.split(r"[@.]", unit)[0]
    errors = [
        entry
        for entry in program_entries
        if entry.get("_SYSTEMD_UNIT", unit).startswith(family) and ERROR_WORDS.search(entry["MESSAGE"])
    ]
    unit_entries = [entry for entry in program_entries if entry.get("_SYSTEMD_UNIT") == unit]
    chosen = (errors or unit_entries)[-1:] or [entry for entry in textual if entry.get("UNIT") == unit][-LINES_SHOWN:]
    quoted = [entry for entry in textual if entry in chosen or (own_lines and entry in unit_entries[-own_lines:])]
    return "; ".join(dict.fromkeys(entry["MESSAGE"].strip() for entry in quoted))
