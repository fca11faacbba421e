"""Lets agents query, start and stop systemd units, and list the processes in a unit's cgroup."""

import json
import os
import re
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from hamail.ocf import commands, unit_inhibit
from hamail.ocf.codes import Code, Failure
from hamail.ocf.saved_state import read_note, write_note
from hamail.system.patience import stretched_s
from hamail.system.processes import Process, boottime_s, find
from hamail.system.programs import Result
from hamail.system.systemd import bus, journal
from hamail.system.systemd.systemctl import command as systemctl_command
from hamail.system.text.shell import shell_words

BOOTED = Path("/run/systemd/system")  # This folder exists if systemd is the init system.
INVOCATIONS = Path("/run/systemd/units")  # systemd keeps a link here for each running service.
ALWAYS_UP = "systemd-journald.service"  # This service always runs, so it must have a link in INVOCATIONS.
CGROUP_ROOTS = (Path("/sys/fs/cgroup/systemd"), Path("/sys/fs/cgroup/unified"), Path("/sys/fs/cgroup"))
PROPERTIES = ("LoadState", "ActiveState", "SubState", "MainPID", "ControlGroup", "Result", "Type")

SHOW_TIMEOUT_S = 10.0
SETTLE_POLL_S = 0.002  # Each further pause is twice as long, up to the next limit.
SETTLE_POLL_MAX_S = 0.05
DOWN = frozenset({"inactive", "failed"})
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

    This is faster than `query_state`, but is not reliable enough to verify a stop. It looks for the symbolic link
    that systemd keeps for every service from its start until it is inactive or failed. These links are not an official
    interface, so a missing link is trusted only if the link for journald exists.
    """
    if not unit.endswith(".service") or not (INVOCATIONS / f"invocation:{ALWAYS_UP}").is_symlink():
        return False
    return not os.path.lexists(INVOCATIONS / f"invocation:{unit}")


def properties(unit: str, *names: str) -> dict[str, Any]:
    """Raises Failure if systemd does not answer; nothing is then known about the unit."""
    try:
        return bus.unit_properties(unit, names, SHOW_TIMEOUT_S)
    except bus.SystemdError as error:
        raise Failure(Code.UNKNOWN, f"systemd does not report the state of {unit}: {error}") from None


def query_state(unit: str) -> UnitState:
    values = properties(unit, *PROPERTIES)
    return UnitState(
        name=unit,
        load=values["LoadState"],
        active=values["ActiveState"],
        sub=values["SubState"],
        main_pid=values.get("MainPID", 0),
        control_group=values.get("ControlGroup", ""),
        result=values.get("Result", ""),
        kind=values.get("Type", ""),
    )


def boot_state(unit: str) -> str:
    """Return a word such as "enabled" or "disabled". systemd has to search its folders for that."""
    return str(properties(unit, "UnitFileState")["UnitFileState"])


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
    """Run systemctl, for what no move waits for. Raises Failure if it times out; the outcome is then unknown."""
    return commands.run(systemctl_command("--no-pager", "--no-ask-password", *arguments), seconds)


def start(unit: str, seconds: float) -> None:
    """Start the unit and wait for its job. Raises Failure with the last lines of the unit's journal."""
    began_s = time.time()
    unit_inhibit.allow_start(unit)
    refusal = _run_job("start", unit, seconds)
    if refusal and query_state(unit).result == "start-limit-hit":
        # systemd has refused the start because the unit was started too often. Reset systemd's counter and try again,
        # because hamail has its own limit on restarts.
        reset_failed(unit)
        refusal = _run_job("start", unit, seconds)
    if refusal:
        raise Failure(Code.GENERIC, f"{unit} did not start: {last_journal_error(unit, f'@{began_s:.3f}') or refusal}")


def stop(unit: str, seconds: float, *, alone: bool = False) -> None:
    """Stop the unit and wait for the job. Raises Failure, after which the caller must assume that it still runs.

    A unit that has a queued job is stopped alone. This avoids a deadlock while the machine shuts down: systemd's job
    would stop the unit only after hamail has exited, while hamail would wait for the unit to stop.
    """
    _record_own_stop(unit)
    if refusal := _run_job("stop", unit, seconds, alone=alone or has_queued_job(unit)):
        raise Failure(Code.GENERIC, f"{unit} did not stop: {refusal}")


def begin_stop(unit: str, *, alone: bool = False) -> None:
    """Request a stop without waiting for it. From now on, systemd does not restart the unit automatically."""
    _record_own_stop(unit)
    if refusal := queue_job("stop", unit, alone=alone):
        raise Failure(Code.GENERIC, f"{unit} did not stop: {refusal}")


def queue_job(verb: bus.Verb, unit: str, *, alone: bool = False) -> str:
    """Request a start or a stop without waiting for it. Return why systemd has refused, or ""."""
    return _run_job(verb, unit, SHOW_TIMEOUT_S, alone=alone, wait=False)


def _run_job(verb: bus.Verb, unit: str, seconds: float, *, alone: bool = False, wait: bool = True) -> str:
    """Return why the job was refused or has failed, or "". Raises Failure if its outcome is unknown."""
    try:
        bus.run_job(verb, unit, seconds, alone=alone, wait=wait)
    except bus.Refused as refusal:
        return str(refusal)
    except bus.SystemdError as error:
        raise Failure(Code.UNKNOWN, f"the {verb} of {unit}: {error}; outcome unknown") from None
    return ""


def has_queued_job(unit: str) -> bool:
    job_id, _path = properties(unit, "Job")["Job"]
    return bool(job_id)


def wait_until_settled(unit: str, seconds: float) -> UnitState:
    """Wait until the unit is neither starting nor stopping, or until the time is up, and return its state."""
    end_s = boottime_s() + stretched_s(seconds)
    pause_s = SETTLE_POLL_S
    while True:
        state = query_state(unit)
        if state.active not in {"activating", "deactivating"} or boottime_s() > end_s:
            return state
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, SETTLE_POLL_MAX_S)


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
    with suppress(bus.SystemdError):  # systemd refuses if it has forgotten the unit, which then has not failed.
        bus.reset_failed(unit, SHOW_TIMEOUT_S)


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
