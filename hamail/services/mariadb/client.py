"""A client for MariaDB's unix socket that starts no process, and functions that compare GTIDs.

The agent's monitor runs every few seconds, and starting the program `mariadb` each time would cost too much. A GTID is
MariaDB's number for a transaction.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Self

from hamail.services.mariadb.errors import MariadbError
from hamail.system.patience import stretched_s

Row = dict[str, str]  # Maps column names to values. NULL becomes "".

AGENT_USER = "hamail-agent"
PEER_USER_PREFIX = "hamail_"  # A node's user name on its peer's MariaDB is this prefix followed by the node's name.
PASSWORD_FILE = Path("/etc/mysql/hamail/agent.password")


def quoted(text: str) -> str:
    """Return the text as an SQL string literal."""
    return "'" + text.replace("\\", "\\\\").replace("'", "''") + "'"


class Session:
    """A connection whose statements bypass the binary log. Methods raise ServerUnresponsive or MariadbError."""

    def __init__(self, path: str, seconds: float) -> None:
        """Log in with hamail's own account, or as root if that account does not work.

        `seconds` limits the whole of a login, and the whole of each later statement.
        """
        self._seconds = seconds
        password = b""
        with suppress(OSError):
            password = PASSWORD_FILE.read_bytes()
        try:
            self._open(path, AGENT_USER if password else "root", password)
        except MariadbError as refusal:
            if not password or not refusal.denied:
                raise
            self._open(path, "root", b"")

    def _open(self, path: str, user: str, password: bytes) -> None:
        # PyMySQL is imported only now, because nodes without MariaDB load this file too.
        from hamail.services.mariadb.connection import Connection

        self.user = user
        self._connection = Connection(path, user, password, stretched_s(self._seconds))
        self.pid = self._connection.server_pid

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._connection.close()

    def query(self, statement: str, seconds: float | None = None) -> list[Row]:
        return self._connection.query(statement, stretched_s(seconds or self._seconds))

    def first_row(self, statement: str) -> Row:
        """Return the first row of the result, or {} if there is none."""
        return next(iter(self.query(statement)), {})

    def variables(self, *names: str) -> Row:
        return self.first_row("SELECT " + ", ".join(f"@@GLOBAL.{name} AS `{name}`" for name in names))

    def variable(self, name: str) -> str:
        return self.variables(name)[name]

    def is_writable(self) -> bool:
        return self.variable("read_only") in {"0", "OFF"}

    def status(self, pattern: str) -> Row:
        """Return the status variables whose names begin with `pattern`, keyed by the rest of the name."""
        rows = self.query(f"SHOW GLOBAL STATUS LIKE '{pattern}%'")
        return {row["Variable_name"][len(pattern) :]: row["Value"] for row in rows}


# A GTID is MariaDB's number for a transaction, written `domain-server-sequence`.
#
# Every start of a server uses a new random server id, so no GTID is ever given to two different transactions, not even
# after a crash has cut some off the binary log or a machine was put back to a snapshot.


class Gtid(NamedTuple):
    domain: int
    server: int
    sequence: int


def new_server_id() -> int:
    """Return a random server id from the upper half of the range, which administrators do not use."""
    return int.from_bytes(os.urandom(4), "big") | 1 << 31


def parse_gtids(text: str) -> list[Gtid]:
    return [Gtid(*map(int, word.split("-"))) for word in text.split(",") if word.strip()]


def latest_gtids(*texts: str) -> str:
    """Return the last transaction of each domain in these GTID lists."""
    ordered = sorted((gtid for text in texts for gtid in parse_gtids(text)), key=lambda gtid: gtid.sequence)
    last = {gtid.domain: gtid for gtid in ordered}
    return ",".join("-".join(map(str, gtid)) for gtid in sorted(last.values()))


def has_reached(position: str, goal: str) -> bool:
    """True if the GTID list `position` is at or beyond the GTID list `goal`.

    Only sequence numbers are compared, so the result is meaningless if the two servers have diverged.
    """
    sequence_by_domain = {gtid.domain: gtid.sequence for gtid in parse_gtids(position)}
    return all(sequence_by_domain.get(gtid.domain, -1) >= gtid.sequence for gtid in parse_gtids(goal))


def is_in_history(position: str, history: str) -> bool:
    """True if a server has executed the transactions that the GTID list `position` names.

    `history` describes that server: it lists the last GTID that the server has from each server id.
    """
    known = parse_gtids(history)
    own = parse_gtids(position)
    return bool(own) and all(any(_includes(last, gtid) for last in known) for gtid in own)


def _includes(last: Gtid, gtid: Gtid) -> bool:
    """True if a server that has executed `last` has also executed `gtid`."""
    return (last.domain, last.server) == (gtid.domain, gtid.server) and last.sequence >= gtid.sequence
