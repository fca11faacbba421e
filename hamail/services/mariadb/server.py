"""Starts and stops MariaDB through its systemd unit. The server always comes up read-only, and follows no primary.

A clean shutdown would commit the transactions that still wait for the replica, although the replica may never get them.
So a primary is shut down cleanly only if no commit waits, and is killed otherwise. The next start drops the waiting
transactions if the other node has taken over, and keeps them if not.

Before every stop of a primary, the unit runs this module as a program with the arguments SOCKET and DATADIR. The
program exits with 0 if the server may stop cleanly. The unit uses the module's name from earlier releases,
`hamail.ocf.mariadb_stop`.
"""

import re
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from hamail.ocf import commands, systemd_units
from hamail.ocf.codes import Code, Failure
from hamail.services.base.database_agent_helpers import lacks_local_address
from hamail.services.mariadb.client import Session, new_server_id, quoted
from hamail.services.mariadb.settings import (
    DROP_IN,
    OPTION_FILE,
    OWNER,
    START_OPTIONS,
    UNIT,
    DataMark,
    MariadbPaths,
    bind_address_with,
    file_options,
    server_process,
    would_start_on_connect,
)
from hamail.system.patience import stretched_s
from hamail.system.processes import PROC, Process, boottime_s, send_signal, wait_gone
from hamail.system.programs import Result

WAIT_STEP_S = 2.0
# How much of the binary log's start and end is read to save the transactions that recovery drops.
HEAD_BYTES = 4096
TAIL_BYTES = 16 << 20
BINLOG = re.compile(r"(?!relay-bin\.).+\.\d{6,}")  # Matches a binary log such as binlog.000012, but no relay log.
# Matches an error about an option in mariadbd's output. The exit code is not enough, because mariadbd exits with 0
# after some of these errors. An unknown option with the prefix "loose" causes only a warning, and does not match.
OPTION_ERROR = re.compile(
    r"(?:\[ERROR\] .*?|^error: )"
    r"(unknown (?:variable|option) '-*([\w-]+).*|Error while setting value.*|option '.*' requires.*|(?<=^error: ).*)",
    re.MULTILINE,
)
PLUGIN_QUERY = "SELECT 1 FROM information_schema.plugins WHERE plugin_name = {}"
NOT_PREPARED = "is missing: run hamailctl database add mariadb on this node"


def require_hamail_config_files() -> None:
    for path in (OPTION_FILE, DROP_IN):
        if not path.exists():
            raise Failure(Code.INSTALLED, f"{path} {NOT_PREPARED}")


def run_as_owner(seconds: float, program: str, *arguments: str) -> Result:
    """Run a program as the user mysql."""
    as_owner = [commands.require_program("setpriv"), f"--reuid={OWNER}", f"--regid={OWNER}", "--clear-groups"]
    return commands.run([*as_owner, commands.require_program(program), *arguments], seconds)


def check_options(paths: MariadbPaths, seconds: float) -> None:
    """Raise Failure if mariadbd rejects its option files.

    It gets an empty data folder for this test, so the running server is not affected.
    """
    with tempfile.TemporaryDirectory(prefix="hamail-mariadb-") as empty_folder:
        shutil.chown(empty_folder, OWNER)
        done = run_as_owner(seconds, "mariadbd", "--help", "--verbose", f"--datadir={empty_folder}")
    for complaint, unknown_option in OPTION_ERROR.findall(done.stderr):
        if not unknown_option or not may_belong_to_plugin(paths, unknown_option):
            raise Failure(Code.GENERIC, f"MariaDB rejects its option files: {complaint}")


def may_belong_to_plugin(paths: MariadbPaths, option: str) -> bool:
    """True if an option that mariadbd reports as unknown may belong to an installed plugin.

    Only the running server knows its plugins, so the result is True if the server cannot be queried.
    """
    name = quoted(option.replace("-", "_"))
    with suppress(Failure):
        if not would_start_on_connect():
            with Session(paths.socket, WAIT_STEP_S) as session:
                return bool(
                    session.query(f"SHOW GLOBAL VARIABLES LIKE {name}") or session.query(PLUGIN_QUERY.format(name))
                )
    return True


def listen_options(address: str) -> list[str]:
    """Return a --bind-address option if the option files do not fit this node's current addresses, or else [].

    MariaDB cannot start if its option files name an address that the node no longer has. It must also listen on
    `address`, which is this node's address in the cluster, or "" if that is not known.
    """
    configured = file_options().get("bind_address", "*")
    # If bind_address contains a host name, it is left unchanged. The name may resolve to the node's address, and
    # MariaDB does not start if an address is listed twice.
    entries = configured.split(",")
    # The pattern matches "localhost", an IPv4 address or an IPv6 address.
    has_host_name = any(not re.fullmatch(r"localhost|[\d.]+|.*:.*", entry) for entry in entries)
    if has_host_name or (address and bind_address_with(configured, address) == configured):
        return []
    usable = ",".join(entry for entry in entries if not lacks_local_address(entry)) or "127.0.0.1"
    if address:
        usable = bind_address_with(usable, address)
    return [f"--bind-address={usable}"]


def start(
    paths: MariadbPaths,
    superseded: bool,
    remaining_s: Callable[[], float],
    progress: Callable[[str], None],
    address: str = "",
) -> None:
    """Start the server, and choose whether crash recovery commits or drops the transactions that were in doubt.

    A server that remains the primary must commit them, because some were acknowledged to clients. If another node has
    become the primary (`superseded`), the server must drop them, because the new primary may lack some.
    """
    options = listen_options(address)
    # The mark WAITS shows that the server last ran as a primary whose commits waited for the replica.
    if superseded and paths.has_mark(DataMark.WAITS):
        _launch_former_primary(paths, options, remaining_s, progress)
    else:
        launch(options, remaining_s, progress)
    paths.remove_marks(DataMark.WAITS)


def _launch_former_primary(
    paths: MariadbPaths, options: Sequence[str], remaining_s: Callable[[], float], progress: Callable[[str], None]
) -> None:
    """Start a former primary, and save to a file the transactions that its crash recovery drops.

    If the new primary was promoted by force, it may lack those transactions.
    """
    logs = [path for path in paths.datadir.iterdir() if BINLOG.fullmatch(path.name) and not path.is_symlink()]
    if not logs:
        raise Failure(Code.GENERIC, f"the binary log is missing in {paths.datadir}. Run hamailctl copies seed")
    binlog = max(logs, key=lambda path: path.stat().st_mtime_ns)
    cut_before = paths.has_mark(DataMark.CUT)
    size = binlog.stat().st_size
    with binlog.open("rb") as file:
        head = file.read(HEAD_BYTES)
        file.seek(max(0, size - TAIL_BYTES))
        tail = file.read()
    paths.set_mark(DataMark.CUT)
    launch((*options, "--init-rpl-role=SLAVE"), remaining_s, progress)
    dropped_bytes = size - (binlog.stat().st_size if binlog.exists() else 0)
    if 0 < dropped_bytes <= len(tail):
        # Keep the binary log's header, which is the magic number and the first event, so that the saved file is a valid
        # binary log.
        description = head[: 4 + int.from_bytes(head[13:17], "little")]
        with (
            suppress(OSError),
            (paths.datadir / time.strftime("hamail-dropped-%Y%m%d-%H%M%S")).open("xb") as saved_file,
        ):
            saved_file.write(description + tail[-dropped_bytes:])
    if not dropped_bytes and not cut_before:
        paths.remove_marks(DataMark.CUT)


def launch(options: Sequence[str], remaining_s: Callable[[], float], progress: Callable[[str], None]) -> None:
    """Start the unit read-only with a new server id, and report progress until it is up. Raises Failure."""
    require_hamail_config_files()
    began_s = time.time()
    START_OPTIONS.parent.mkdir(mode=0o700, exist_ok=True)
    arguments = [f"--server-id={new_server_id()}", "--read-only", *options]
    START_OPTIONS.write_text(f'MYSQLD_OPTS="{" ".join(arguments)}"\n')
    io_counters_before = ""
    while not _try_start(min(WAIT_STEP_S, remaining_s())):
        state = systemd_units.query_state(UNIT)
        if state.down:
            START_OPTIONS.unlink(missing_ok=True)
            raise Failure(
                Code.GENERIC, f"{UNIT} did not start: {systemd_units.last_journal_error(UNIT, f'@{began_s:.3f}')}"
            )
        io_counters = _io_counters(state.main_pid)
        if io_counters != io_counters_before:
            progress("MariaDB is recovering its data")
        io_counters_before = io_counters
        if remaining_s() < WAIT_STEP_S:
            raise Failure(Code.GENERIC, f"{UNIT} is still starting: {systemd_units.last_journal_error(UNIT)}")
    START_OPTIONS.unlink(missing_ok=True)


def _try_start(seconds: float) -> bool:
    """Start the unit. Return False if it is still starting after `seconds`; call again to keep waiting."""
    try:
        systemd_units.start(UNIT, seconds)
    except Failure as failure:
        if failure.code is Code.UNKNOWN:
            return False
        START_OPTIONS.unlink(missing_ok=True)
        raise
    return True


def _io_counters(pid: int) -> str:
    try:
        return (PROC / str(pid) / "io").read_text()
    except OSError:
        return ""


QUIESCE_TIMEOUT_S = 3.0
QUERY_TIMEOUT_S = 2.0
KILL_WAIT_S = 10.0
# A clean shutdown may use this fraction of the stop's time limit. The rest is reserved for SIGKILL, because a large
# server exits slowly even when it is killed.
CLEAN_SHUTDOWN_SHARE = 0.6


def quiesce(paths: MariadbPaths, seconds: float) -> bool:
    """Block new writes, and let running ones finish. Return False if a commit may still wait for the replica."""
    end_s = boottime_s() + seconds
    try:
        with Session(paths.socket, seconds) as session:
            if session.variable("rpl_semi_sync_master_enabled") == "0":
                return True
            counters = session.status("Rpl_semi_sync_master_")
            if counters["clients"] == "0" and counters["wait_sessions"] != "0":
                return False
            session.query("SET GLOBAL read_only = 1", max(0.05, end_s - boottime_s()))
            if session.status("Rpl_semi_sync_master_")["wait_sessions"] != "0":
                # A commit still waits for the replica. It comes from an account that may write in spite of read_only.
                return False
    except Failure:
        return False
    # Remove the marker file that makes the next start drop unconfirmed transactions. A failure is harmless, because no
    # transaction is unconfirmed at this point.
    with suppress(OSError):
        paths.remove_marks(DataMark.WAITS)
    return True


def find_running(paths: MariadbPaths, seconds: float = QUERY_TIMEOUT_S) -> tuple[Process | None, bool]:
    """Return the server's process, if there is one, and whether it is a primary."""
    if would_start_on_connect():
        return None, False
    try:
        with Session(paths.socket, seconds) as session:
            server = server_process(session.pid)
            writable = session.is_writable()
    except Failure:
        server = (
            None
            if systemd_units.is_certainly_down(UNIT) or not systemd_units.systemd_runs()
            else systemd_units.query_state(UNIT).main_process()
        )
        writable = False
    return server, server is not None and (writable or paths.was_promoted(server))


def shut_down(paths: MariadbPaths, server: Process | None, primary: bool, seconds: float) -> bool:
    """Stop the server: cleanly if no commit waits and `seconds` are enough, and with SIGKILL otherwise.

    Return True if it was running, and has stopped cleanly.
    """
    end_s = boottime_s() + seconds
    is_clean = False
    if server is not None:
        if not primary or quiesce(paths, min(QUIESCE_TIMEOUT_S, seconds / 2)):
            send_signal([server], signal.SIGTERM)
            is_clean = not wait_gone([server], (end_s - boottime_s()) * CLEAN_SHUTDOWN_SHARE)
        kill(server)
    if systemd_units.systemd_runs() and not (server is None and systemd_units.query_state(UNIT).active == "inactive"):
        systemd_units.ensure_inactive(UNIT, QUERY_TIMEOUT_S if server else 0, KILL_WAIT_S, alone=True)
    return is_clean


def kill(server: Process) -> None:
    send_signal([server], signal.SIGKILL)
    if wait_gone([server], stretched_s(KILL_WAIT_S)):
        raise Failure(Code.GENERIC, f"MariaDB's process {server.describe()} does not end, even after SIGKILL")


if __name__ == "__main__":
    sys.exit(
        0
        if quiesce(MariadbPaths(sys.argv[1], Path(sys.argv[2])), QUIESCE_TIMEOUT_S)
        else "a commit waits for the copy: killing MariaDB"
    )
