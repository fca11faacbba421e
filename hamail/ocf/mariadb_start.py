"""Starts the server through its unit. It comes up read-only, and follows nobody."""

import re
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from hamail.ocf import units
from hamail.ocf.codes import Code, Failure
from hamail.ocf.mariadb_gtid import new_server_id
from hamail.ocf.mariadb_place import UNIT, Mark, Place
from hamail.ocf.mariadb_settings import DROP_IN, OPTIONS, START_OPTIONS
from hamail.ocf.process import PROC

TURN_S = 2.0
BINLOG = re.compile(r"(?!relay-bin\.).+\.\d{6,}")
NOT_PREPARED = "is missing: MariaDB was not prepared for hamail on this node"


def check_files() -> None:
    for path in (OPTIONS, DROP_IN):
        if not path.exists():
            raise Failure(Code.INSTALLED, f"{path} {NOT_PREPARED}")


def start(place: Place, superseded: bool, remaining_s: Callable[[], float], progress: Callable[[str], None]) -> None:
    """After a crash the last transactions are undecided, acknowledged ones among them. A server that stays the primary
    must commit them. One that was replaced must drop them, since the new primary may lack some.
    """
    if not (superseded and place.has(Mark.WAITS)):
        launch((), remaining_s, progress)
    else:
        cut_before = place.has(Mark.CUT)
        binlog = max(_binlogs(place), key=lambda path: path.stat().st_mtime_ns, default=None)
        size = binlog.stat().st_size if binlog else 0
        place.put(Mark.CUT)
        launch(("--init-rpl-role=SLAVE",), remaining_s, progress)
        if not cut_before and binlog and binlog.exists() and binlog.stat().st_size == size:
            place.lift(Mark.CUT)
    place.lift(Mark.WAITS)


def launch(options: Sequence[str], remaining_s: Callable[[], float], progress: Callable[[str], None]) -> None:
    check_files()
    began_s = time.time()
    START_OPTIONS.parent.mkdir(mode=0o700, exist_ok=True)
    words = [f"--server-id={new_server_id()}", "--read-only", *options]
    START_OPTIONS.write_text(f'MYSQLD_OPTS="{" ".join(words)}"\n')
    done_before = ""
    while not _started(min(TURN_S, remaining_s())):
        state = units.show(UNIT)
        if state.down:
            START_OPTIONS.unlink(missing_ok=True)
            raise Failure(Code.GENERIC, f"{UNIT} did not start: {units.last_words(UNIT, f'@{began_s:.3f}')}")
        done = _work_done(state.main_pid)
        if done != done_before:
            progress("MariaDB is recovering its data")
        done_before = done
        if remaining_s() < TURN_S:
            raise Failure(Code.GENERIC, f"{UNIT} is still starting: {units.last_words(UNIT)}")
    START_OPTIONS.unlink(missing_ok=True)


def _started(seconds: float) -> bool:
    """False if it takes longer. A further call joins the start that is under way."""
    try:
        units.start(UNIT, seconds)
    except Failure as failure:
        if failure.code is Code.UNKNOWN:
            return False
        START_OPTIONS.unlink(missing_ok=True)
        raise
    return True


def _work_done(pid: int) -> str:
    try:
        return (PROC / str(pid) / "io").read_text()
    except OSError:
        return ""


def _binlogs(place: Place) -> list[Path]:
    return [path for path in place.datadir.iterdir() if BINLOG.fullmatch(path.name)]
