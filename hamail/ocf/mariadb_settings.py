"""What hamail needs of MariaDB's settings and of its unit."""

import zlib
from pathlib import Path

from hamail.ocf.mariadb_client import Session
from hamail.ocf.mariadb_place import UNIT, Mark, Place

OPTIONS = Path("/etc/mysql/mariadb.conf.d/99-hamail.cnf")
DROP_IN = Path(f"/etc/systemd/system/{UNIT}.d/hamail.conf")
CERTIFICATES = Path("/etc/mysql/hamail")
CA = CERTIFICATES / "ca.pem"
CERTIFICATE = KEY = CERTIFICATES / "node.pem"  # one file, so that both are renewed at once
RENEWAL = Path("/etc/systemd/system/hamail-renew.service.d/mariadb.conf")
PYTHON = "/usr/lib/hamail/bin/python -I -m"
START_OPTIONS = Path("/run/hamail-agents/mariadb-start")  # there only while the agent starts the server
KEPT_INSIDE = ".hamail-kept"

# As the server shows them. Without any of these an acknowledged write can be lost.
WAITING = {
    "rpl_semi_sync_master_wait_point": "AFTER_SYNC",
    "rpl_semi_sync_master_timeout": "18446744073709551615",
    "rpl_semi_sync_master_wait_no_slave": "1",
}
NEEDED = {
    "log_bin": "1",
    "log_slave_updates": "1",
    "gtid_strict_mode": "1",
    "sync_binlog": "1",
    "innodb_flush_log_at_trx_commit": "1",
    "rpl_semi_sync_slave_enabled": "1",
    **WAITING,
}
FURTHER = {
    "read_only": "1",
    "skip_slave_start": "1",
    "rpl_semi_sync_master_enabled": "0",
    "binlog_format": "ROW",
    "relay_log": "relay-bin",
    "relay_log_index": "relay-bin.index",
    "slave_net_timeout": "5",
    "master_retry_count": "0",
    "rpl_semi_sync_slave_kill_conn_timeout": "1",  # a promotion waits so long for a primary that is gone
    "ignore_db_dirs": KEPT_INSIDE,
    "ssl_ca": str(CA),
    "ssl_cert": str(CERTIFICATE),
    "ssl_key": str(KEY),
}


def options(node: str, listen: str, binlog: str) -> str:
    """`binlog`: the name of the binary log in the data folder."""
    own = {
        "log_bin": binlog,
        "log_bin_index": f"{binlog}.index",
        "bind_address": listen,
        "server_id": str(zlib.crc32(node.encode()) >> 1 or 1),  # for a start by hand
    }
    lines = [f"{name} = {value}" for name, value in (NEEDED | FURTHER | own).items()]
    return "\n".join(["# Written by hamailctl. Only hamail makes this server writable.", "[mariadbd]", *lines, ""])


def drop_in(place: Place) -> str:
    ask = f"{PYTHON} hamail.ocf.mariadb_stop {place.socket} {place.datadir}"
    return f"""\
# Written by hamailctl.
[Unit]
# How a primary recovers from a crash depends on whether the other node has taken over, which only hamail knows.
AssertPathExists=|!{place.datadir / Mark.WAITS}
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
ExecStop=+/bin/sh -c 'test -z "$$MAINPID" || test ! -e {place.datadir / Mark.PRIMARY} || {ask} || kill -KILL $$MAINPID'
ExecStopPost=+/bin/rm -f {START_OPTIONS}
"""


def renewal(place: Place) -> str:
    return f"# Written by hamailctl.\n[Service]\nExecStartPost=-+{PYTHON} hamail.ocf.mariadb_peer {place.socket}\n"


def differing(session: Session, wanted: dict[str, str]) -> list[str]:
    """Each as "name is this instead of that"."""
    found = {name: {"ON": "1", "OFF": "0"}.get(value, value) for name, value in session.variables(*wanted).items()}
    return [f"{name} is {found[name]} instead of {value}" for name, value in wanted.items() if found[name] != value]
