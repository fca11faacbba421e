"""Turns a PostgreSQL or MariaDB server into an SQL script, and runs such a script. Errors are HamailError or OSError.

A script leaves out hamail's own accounts, and is replicated like any other change. It locks the other accounts until
its last lines. So after an interrupted load, Postfix defers mail instead of rejecting it for users that are missing.
"""

import os
import re
import select
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Any, NamedTuple

from hamail.services.mariadb import client as mariadb
from hamail.services.mariadb.settings import OPTION_FILE, paths_from
from hamail.services.mariadb.setup import BUILT_IN_DATABASES
from hamail.services.postgresql.server import find_server
from hamail.services.postgresql.settings import AGENT_ROLE, COPY_ROLE, select_cluster
from hamail.system.errors import SetupError
from hamail.system.programs import CLEAN_ENVIRONMENT

SILENCE_S = 600  # A dump that prints nothing for this long has failed, for example because it waits for a lock.
QUERY_S = 30
CHUNK_BYTES = 1 << 20
TAIL_BYTES = 500


def _output(
    words: Sequence[str], options: Mapping[str, Any], end: bytes = b"", script: IO[bytes] | None = None
) -> Iterator[bytes]:
    """Yield a program's output. It must succeed, and print `end` in its last lines. `script` is its input."""
    name = Path(words[0]).name
    tail = b""
    silence_s = None if script else SILENCE_S  # A script may run for long without any output.
    with (
        os.fdopen(os.memfd_create("errors"), "w+b") as errors,
        subprocess.Popen(
            words, stdin=script or subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors, cwd="/", **options
        ) as child,
    ):
        assert child.stdout
        try:
            while True:
                readable, _, _ = select.select([child.stdout], [], [], silence_s)
                if not readable:
                    raise SetupError(f"{name} has printed nothing for {SILENCE_S} s")
                part = os.read(child.stdout.fileno(), CHUNK_BYTES)
                if not part:
                    break
                tail = (tail + part)[-TAIL_BYTES:]
                yield part
            if child.wait():
                errors.seek(0)
                cause = " ".join(errors.read().decode(errors="replace").split())
                raise SetupError(f"{name}: {cause[-400:]}")
        finally:
            child.kill()
    if end not in tail:
        raise SetupError(f"the output of {name} is cut short")


class Postgresql:
    def __init__(self, parameters: Mapping[str, str]) -> None:
        cluster = select_cluster(parameters.get("cluster", ""))
        if cluster is None:
            raise SetupError(f"PostgreSQL {parameters.get('cluster', '')} does not run on this machine")
        running = find_server(cluster)
        if running is None:
            raise SetupError(f"{cluster} does not run on this machine")
        self._cluster = cluster
        self.folder = cluster.data
        self.is_replicated = cluster.is_prepared
        host, _, port = running.socket.rpartition("/.s.PGSQL.")
        self._environment = {**CLEAN_ENVIRONMENT, "HOME": "/", "PGHOST": host, "PGPORT": port}
        self._environment["PGOPTIONS"] = "-c statement_timeout=0 -c client_min_messages=warning"

    def _run(
        self, program: str, *words: str, database: str = "postgres", script: IO[bytes] | None = None
    ) -> Iterator[bytes]:
        user, group = self._cluster.owner
        environment = self._environment | {"PGDATABASE": database}
        options = {"user": user, "group": group, "extra_groups": [], "env": environment}
        end = b"" if program == "psql" else b"dump complete"
        return _output([self._cluster.program(program), "--no-password", *words], options, end, script)

    def script(self) -> Iterator[bytes]:
        if self.is_replicated and not self._cluster.in_production:
            raise SetupError(f"{self._cluster} is not the primary on this node")
        roles = b"".join(self._run("pg_dumpall", "--roles-only", "--encoding=UTF8"))
        roles = re.sub(rf"(?m)^.*(ROLE|TO) ({AGENT_ROLE}|{COPY_ROLE})[ ;].*\n".encode(), b"", roles)
        creation = rb"DO $hamail$ BEGIN \g<0> EXCEPTION WHEN duplicate_object THEN END $hamail$;"
        roles = re.sub(rb"(?m)^CREATE ROLE .*;$", creation, roles)
        yield re.sub(rb"(?m)^(ALTER ROLE .* WITH NOSUPERUSER .*?) LOGIN ", rb"\1 NOLOGIN ", roles)
        query = "SELECT datname FROM pg_database WHERE datallowconn AND NOT datistemplate AND datname <> 'postgres'"
        listing = b"".join(self._run("psql", "-XAt0", "-c", f"{query} ORDER BY 1"))
        for name in listing.split(b"\0")[:-1]:
            yield b'DROP DATABASE IF EXISTS "%s" WITH (FORCE);\n' % name.replace(b'"', b'""')
            yield from self._run("pg_dump", "--create", database=os.fsdecode(name))
            yield b"\\connect postgres\n"
        # This database is never dropped, because the agent is connected to it. Its catalogue has hamail's grants.
        yield from self._run("pg_dump", "--clean", "--if-exists", "--exclude-schema=pg_catalog")
        yield roles

    def load(self, file: Path) -> None:
        with file.open("rb") as script:
            list(self._run("psql", "-Xq", "--set=ON_ERROR_STOP=1", script=script))


class AccountStatements(NamedTuple):
    locks: list[str]
    creations: list[str]  # They also unlock the accounts.
    grants: list[str]


class Mariadb:
    ENCODING = "SET NAMES utf8mb4"
    OWN_ACCOUNTS = re.compile(
        rf"(root|mysql|mariadb\.sys|debian-sys-maint|{mariadb.AGENT_USER})@localhost|{mariadb.PEER_USER_PREFIX}.*@%"
    )
    # A grant outlives the table, column or routine that it is for, but cannot be given again without it.
    GRANT = "BEGIN NOT ATOMIC DECLARE CONTINUE HANDLER FOR 1146, 1054, 1305 BEGIN END; {}; END"

    def __init__(self, parameters: Mapping[str, str]) -> None:
        paths = paths_from(parameters)
        self._socket = paths.socket
        self.folder = paths.datadir.resolve()
        self.is_replicated = OPTION_FILE.exists()

    def _run(self, program: str, *words: str, script: IO[bytes] | None = None) -> Iterator[bytes]:
        with mariadb.Session(self._socket, QUERY_S) as session:
            if self.is_replicated and not session.is_writable():
                raise SetupError("MariaDB is not the primary on this node")
        environment = dict(CLEAN_ENVIRONMENT)
        if session.user == mariadb.AGENT_USER:
            environment["MYSQL_PWD"] = mariadb.PASSWORD_FILE.read_text()
        login = ["--no-defaults", f"--socket={self._socket}", f"--user={session.user}", "--max-allowed-packet=1G"]
        end = b"" if script else b"-- Dump completed"
        return _output([program, *login, *words], {"env": environment}, end, script)

    def script(self) -> Iterator[bytes]:
        with mariadb.Session(self._socket, QUERY_S) as session:
            names = {row["Database"] for row in session.query("SHOW DATABASES")} - BUILT_IN_DATABASES
            accounts = self._account_statements(session)
        yield "".join(f"{statement};\n" for statement in (self.ENCODING, *accounts.locks)).encode()
        databases = sorted(name for name in names if not name.startswith("#mysql50#"))  # Those are stray folders.
        if databases:
            options = ("--single-transaction", "--routines", "--events", "--hex-blob", "--add-drop-database")
            yield from self._run("mariadb-dump", *options, "--databases", "--", *databases)
        statements = (self.ENCODING, *accounts.creations, *accounts.grants)
        yield ("DELIMITER ;;\n" + "".join(f"{statement};;\n" for statement in statements)).encode()

    def _account_statements(self, session: mariadb.Session) -> AccountStatements:
        statements = AccountStatements(locks=[], creations=[], grants=[])
        for row in session.query("SELECT User, Host, is_role FROM mysql.user ORDER BY 1, 2"):
            if self.OWN_ACCOUNTS.fullmatch(f"{row['User']}@{row['Host']}"):
                continue
            account = mariadb.quoted(row["User"])
            if row["is_role"] != "Y":
                account += f"@{mariadb.quoted(row['Host'])}"
                (creation,) = session.first_row(f"SHOW CREATE USER {account}").values()
                statements.creations.append(creation.replace("CREATE", "CREATE OR REPLACE", 1))
                statements.locks.append(f"ALTER USER IF EXISTS {account} ACCOUNT LOCK")
            elif row["User"] != "PUBLIC":
                statements.creations.append(f"CREATE OR REPLACE ROLE {account}")
            for shown in session.query(f"SHOW GRANTS FOR {account}"):
                statements.grants.extend(self.GRANT.format(grant) for grant in shown.values())
        return statements

    def load(self, file: Path) -> None:
        with file.open("rb") as script:
            list(self._run("mariadb", "--binary-mode", "--comments", script=script))


def server(kind: str, parameters: Mapping[str, str]) -> Postgresql | Mariadb:
    return Postgresql(parameters) if kind == "postgresql" else Mariadb(parameters)
