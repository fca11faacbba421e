"""Defines MariaDB's paths, the settings and unit drop-ins that hamail needs, and hamail's marker files.

The marker files (`DataMark`) are in the data folder, so that they stay with the data.
"""

import os
import re
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from hamail.entry_points import EntryPoint
from hamail.ocf import commands, systemd_units
from hamail.services.base.database_agent_helpers import replace_file
from hamail.services.mariadb import DATADIR, SOCKET
from hamail.services.mariadb.client import Session
from hamail.system.disk import RealDisk
from hamail.system.processes import Process, find, name_of

UNIT = "mariadb.service"
# While these systemd socket units are active, any client connection starts MariaDB.
SOCKET_UNITS = ("mariadb.socket", "mariadb-extra.socket")
OWNER = "mysql"
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


class DataMark(StrEnum):
    # A marker file that exists if the data belongs to this cluster: it is either the first node's original data, or was
    # copied from the primary.
    MEMBER = "hamail-member"
    # A marker file that exists if the server was promoted and has not been a replica since. It contains the `run_id` of
    # the promoted process.
    PRIMARY = "hamail-primary"
    # A marker file that exists while this primary waits for its replica, which therefore has every acknowledged write.
    # The file survives a crash.
    WAITS = "hamail-waits"
    # A marker file that exists if crash recovery has dropped transactions, and the server has not replicated from a
    # primary since.
    CUT = "hamail-cut"
    # A marker file that exists if the data conflicts with the primary's data. It contains the reason.
    DIVERGED = "hamail-diverged"
    # A marker file that exists while the data is being copied from the primary, or if that was interrupted.
    SEEDING = "hamail-seeding"


@dataclass(frozen=True)
class MariadbPaths:
    """The server's socket and data folder, with access to hamail's marker files in that folder."""

    socket: str = SOCKET
    datadir: Path = Path(DATADIR)

    def has_mark(self, mark: DataMark) -> bool:
        return (self.datadir / mark).exists()

    def read_mark(self, mark: DataMark) -> str:
        try:
            with open(self.datadir / mark, opener=_open_nofollow, errors="replace") as file:
                return file.read()
        except FileNotFoundError:
            return ""

    def set_mark(self, mark: DataMark, text: str = "") -> None:
        # `replace_file` does not follow a symlink. That matters because root writes here into a folder that the user
        # mysql owns.
        if not self.has_mark(mark) or self.read_mark(mark) != text:
            replace_file(self.datadir / mark, text)

    def remove_marks(self, *marks: DataMark) -> None:
        for mark in filter(self.has_mark, marks):
            (self.datadir / mark).unlink()
            RealDisk().sync_directory(self.datadir)

    def was_promoted(self, server: Process) -> bool:
        return self.read_mark(DataMark.PRIMARY) == run_id(server)


def paths_from(parameters: Mapping[str, object]) -> MariadbPaths:
    return MariadbPaths(str(parameters.get("socket") or SOCKET), Path(str(parameters.get("datadir") or DATADIR)))


def would_start_on_connect() -> bool:
    """True if the server is stopped, but a connection to its socket would start it."""
    return systemd_units.is_certainly_down(UNIT) and not systemd_units.query_state(SOCKET_UNITS[0]).down


def server_process(pid: int) -> Process | None:
    """Return the server's process. `pid` is the process that created the server's socket.

    With socket activation that process is systemd, so the unit's main process is returned instead.
    """
    return find(pid) if name_of(pid) in {"mariadbd", "mysqld"} else systemd_units.query_state(UNIT).main_process()


def run_id(server: Process) -> str:
    """Return a text that identifies this server process, even across reboots."""
    return f"{BOOT_ID.read_text()[:8]}-{server.pid}-{server.start_ticks}"


def _open_nofollow(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NOFOLLOW)


OPTION_FILE = Path("/etc/mysql/mariadb.conf.d/99-hamail.cnf")
DROP_IN = Path(f"/etc/systemd/system/{UNIT}.d/hamail.conf")
CERTIFICATES = Path("/etc/mysql/hamail")
CA = CERTIFICATES / "ca.pem"
CERTIFICATE = KEY = CERTIFICATES / "node.pem"  # Key and certificate share a file, so they are renewed together.
RENEWAL_DROP_IN = Path("/etc/systemd/system/hamail-renew.service.d/mariadb.conf")
# An environment file that passes command-line options to MariaDB's unit. It exists only while the agent is starting
# MariaDB.
START_OPTIONS = Path("/run/hamail-agents/mariadb-start")
OLD_DATA_FOLDER = ".hamail-kept"
COMMAND_TIMEOUT_S = 5.0
BINLOG_KEPT_DAYS = 10  # How long binary logs are kept. This matches Debian's default configuration.
# Since MariaDB 11.4, this variable sets how many replicas must read a binary log before it can expire. hamail sets it
# to 0. Otherwise the replica's own binary log, which no server reads, would never expire.
PURGE_READERS = "slave_connections_needed_for_purge"
# Maps each MariaDB release series to the oldest patch level that is safe for hamail. From that level on,
# --init-rpl-role controls which transactions crash recovery drops (MDEV-33465).
FIRST_SAFE = {(10, 11): 9, (11, 1): 6, (11, 2): 5, (11, 4): 3}
ALL_SAFE_FROM = (11, 5, 2)
UPGRADE_ADVICE = "Upgrade it to 10.11.9, 11.4.3 or a later release of its series"

# The required settings for semi-synchronous replication. If any of them differs, an acknowledged write can be lost. The
# values are spelt as the server reports them, so that they can be compared.
SEMI_SYNC_SETTINGS = {
    "rpl_semi_sync_master_wait_point": "AFTER_SYNC",
    "rpl_semi_sync_master_timeout": "18446744073709551615",
    "rpl_semi_sync_master_wait_no_slave": "1",
}
REQUIRED_SETTINGS = {
    "log_bin": "1",
    "log_slave_updates": "1",
    "gtid_strict_mode": "1",
    "sync_binlog": "1",
    "innodb_flush_log_at_trx_commit": "1",
    "rpl_semi_sync_slave_enabled": "1",
    **SEMI_SYNC_SETTINGS,
}
OTHER_SETTINGS = {
    "read_only": "1",
    "skip_slave_start": "1",
    "rpl_semi_sync_master_enabled": "0",
    "binlog_format": "ROW",
    "relay_log": "relay-bin",
    "relay_log_index": "relay-bin.index",
    "slave_net_timeout": "5",
    "master_retry_count": "0",
    # The seconds for which a replica tries to reach the primary when replication stops. If the primary is dead, this
    # delays the promotion.
    "rpl_semi_sync_slave_kill_conn_timeout": "1",
    f"loose_{PURGE_READERS}": "0",
    "ignore_db_dirs": OLD_DATA_FOLDER,
    "ssl_ca": str(CA),
    "ssl_cert": str(CERTIFICATE),
    "ssl_key": str(KEY),
}


def version_problem(version: str) -> str:
    """Return why hamail cannot rely on this release, or "". `version` may be any text that contains the number."""
    match = re.search(r"(\d+)\.(\d+)\.(\d+)", version)
    if match is None:
        return ""
    major, minor, patch = map(int, match.groups())
    has_fix = (major, minor) in FIRST_SAFE and patch >= FIRST_SAFE[major, minor]
    if (major, minor, patch) >= ALL_SAFE_FROM or has_fix:
        return ""
    return f"MariaDB {match[0]} is too old: it can drop acknowledged writes when it recovers from a crash"


def installed_version() -> str:
    return commands.run([commands.require_program("mariadbd"), "--no-defaults", "--version"], COMMAND_TIMEOUT_S).stdout


def file_options() -> dict[str, str]:
    """Return the server's options from its option files, with underscores in the names."""
    done = commands.run([commands.require_program("my_print_defaults"), "--mysqld"], COMMAND_TIMEOUT_S)
    pairs = (line.removeprefix("--").partition("=") for line in done.stdout.splitlines())
    return {name.replace("-", "_"): value for name, _, value in pairs}


def configured_port() -> str:
    """Return the port from the option files. Both servers use the same one."""
    return file_options().get("port", "3306")


def bind_address_with(now: str, address: str) -> str:
    """Return a value for bind_address that covers both the present value (`now`) and the node's `address`."""
    if now in ("", "*", "::") or (now == "0.0.0.0" and ":" not in address):  # noqa: S104 - compared, not bound
        return now or "*"
    if now == "0.0.0.0":  # noqa: S104 - a list of addresses cannot contain a wildcard
        return "*"
    return ",".join(dict.fromkeys([*now.split(","), address]))


def listens_on(session: Session, address: str) -> bool:
    bind_address = session.variable("bind_address") or "*"
    return bind_address_with(bind_address, address) == bind_address


def let_logs_expire(session: Session) -> None:
    """Let the running server expire binary logs that no replica has read. hamail 0.2.0's option files did not."""
    if session.first_row(f"SHOW GLOBAL VARIABLES LIKE '{PURGE_READERS}'").get("Value", "0") != "0":
        session.query(f"SET GLOBAL {PURGE_READERS} = 0")


def option_file_text(node: str, listen: str, binlog: str, *, set_expiry: bool = False) -> str:
    """Return the text of hamail's option file. `binlog` is the name of the binary log in the data folder."""
    own = {
        "log_bin": binlog,
        "log_bin_index": f"{binlog}.index",
        "bind_address": listen,
        # This id applies only if MariaDB is started by hand. hamail passes a new random id at every start.
        "server_id": str(zlib.crc32(node.encode()) >> 1 or 1),
    }
    if set_expiry:
        own["expire_logs_days"] = str(BINLOG_KEPT_DAYS)
    lines = [f"{name} = {value}" for name, value in (REQUIRED_SETTINGS | OTHER_SETTINGS | own).items()]
    return "\n".join(["# Written by hamailctl. Only hamail makes this server writable.", "[mariadbd]", *lines, ""])


def drop_in_text(paths: MariadbPaths) -> str:
    ask = " ".join(EntryPoint.MARIADB_STOP.installed(str(paths.socket), str(paths.datadir)))
    primary_mark = paths.datadir / DataMark.PRIMARY
    return f"""\
# Written by hamailctl.
[Unit]
# How a primary recovers from a crash depends on whether the other node has taken over, which only hamail knows.
AssertPathExists=|!{paths.datadir / DataMark.WAITS}
AssertPathExists=|{START_OPTIONS}
IgnoreOnIsolate=yes
Conflicts=rescue.target emergency.target
# At shutdown hamail hands over first.
Before=hamail-leave.service

[Service]
Restart=no
SendSIGKILL=yes
EnvironmentFile=-{START_OPTIONS}
# A clean stop would commit what still waits for the copy. Then the server is killed instead.
ExecStop=+/bin/sh -c 'test -z "$$MAINPID" || test ! -e {primary_mark} || {ask} || kill -KILL $$MAINPID'
ExecStopPost=+/bin/rm -f {START_OPTIONS}
"""


def renewal_drop_in_text(paths: MariadbPaths) -> str:
    command = " ".join(EntryPoint.MARIADB_PEER.installed(str(paths.socket)))
    return f"# Written by hamailctl.\n[Service]\nExecStartPost=-+{command}\n"


def setting_differences(session: Session, wanted: dict[str, str]) -> list[str]:
    """Return "NAME is X instead of Y" for each of the server's variables that differs from `wanted`."""
    actual = {name: {"ON": "1", "OFF": "0"}.get(value, value) for name, value in session.variables(*wanted).items()}
    return [f"{name} is {actual[name]} instead of {value}" for name, value in wanted.items() if actual[name] != value]


def server_program(_parameters: Mapping[str, str]) -> str:
    return "/usr/sbin/mariadbd"


def package(_parameters: Mapping[str, str]) -> str:
    """Return the name of the Debian package with the server."""
    return "mariadb-server"
