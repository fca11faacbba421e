"""Finds mistakes in a node's MariaDB configuration, without changing anything.

`hamailctl doctor` reports these mistakes, and some of them make set-up refuse the server.
"""

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from hamail.ocf import systemd_units
from hamail.ocf.codes import Failure
from hamail.ocf.replica import Mistake
from hamail.services.base.database_agent_helpers import certificate_files, certificate_mistakes, key_mistakes
from hamail.services.mariadb import settings
from hamail.services.mariadb.accounts import PKI
from hamail.services.mariadb.client import AGENT_USER, Row, Session
from hamail.services.mariadb.errors import MariadbError, ServerUnresponsive
from hamail.services.mariadb.settings import (
    DROP_IN,
    OPTION_FILE,
    SOCKET_UNITS,
    UNIT,
    MariadbPaths,
    paths_from,
    would_start_on_connect,
)
from hamail.system.text import lists
from hamail.system.text.shell import shell_words

CONFIGURATION = Path("/etc/mysql")
QUERY_TIMEOUT_S = 2.0
NAMES_SHOWN = 5
BINLOG_DAYS = 2  # doctor warns if the binary log is kept for fewer days.
# The options that no MariaDB option file may set. Each entry is (pattern for the option's name, pattern for the
# forbidden values, the harm that the option would do).
FORBIDDEN_OPTIONS = (
    ("rpl_semi_sync_master_enabled", r"1|on|true|", "a copy with it applies nothing"),
    ("init_rpl_role", r"slave", "a primary with it drops acknowledged writes after a crash"),
    ("read_only", r"0|off|false", "the server may come up writable on both nodes"),
    ("(binlog|replicate)_(wild_)?(do|ignore)_(db|table)", r".+", "the copy does not get every write"),
    ("slave_skip_errors", r"(?!off$).+", "the copy leaves out what it cannot apply"),
)
NON_INNODB_QUERY = """SELECT CONCAT(table_schema, '.', table_name) AS name FROM information_schema.tables
WHERE table_type <> 'VIEW' AND engine <> 'InnoDB'
AND table_schema NOT IN ('mysql', 'sys', 'information_schema', 'performance_schema') ORDER BY 1"""
# Lists the accounts that can write despite read_only, except root, the agent and Debian's maintenance accounts.
READ_ONLY_ADMINS_QUERY = """SELECT grantee AS name FROM information_schema.user_privileges
WHERE privilege_type = 'READ_ONLY ADMIN'
AND grantee NOT RLIKE '^.(root|mysql|debian-sys-maint|hamail-agent).@' ORDER BY 1"""


def mistakes(parameters: Mapping[str, object]) -> list[Mistake]:
    """Return the mistakes in MariaDB's files and unit, and in the server's settings if it runs."""
    if not CONFIGURATION.is_dir():
        return [Mistake("installed", "MariaDB is not installed.", "Install mariadb-server.")]
    all_mistakes = [*_file_mistakes(), *_unit_mistakes(), *version_mistakes(settings.installed_version())]
    paths = paths_from(parameters)
    # Do not connect to a stopped server if systemd would start it for that connection.
    if would_start_on_connect():
        return all_mistakes
    try:
        with Session(paths.socket, QUERY_TIMEOUT_S) as session:
            all_mistakes += _server_mistakes(session, paths)
    except MariadbError as refusal:
        all_mistakes.append(Mistake("login", f"{refusal.reason}.", "hamail needs this login to watch the server."))
    except ServerUnresponsive:
        pass  # A stopped server is not reported here, because `hamailctl status` already shows it.
    return all_mistakes


def forbidden_options(text: str) -> Iterator[tuple[str, str]]:
    """Yield each forbidden line of an option file, together with its consequence."""
    for line in text.splitlines():
        without_comment = line.partition("#")[0].lower()
        name, _, value = (part.strip().strip("'\"") for part in without_comment.partition("="))
        # MariaDB reads "loose-read-only" and "read_only" as the same option.
        name = name.replace("-", "_").removeprefix("loose_")
        for name_pattern, value_pattern, harm in FORBIDDEN_OPTIONS:
            if re.fullmatch(name_pattern, name) and re.fullmatch(value_pattern, value):
                yield line.strip(), harm


def option_mistakes() -> Iterator[Mistake]:
    for path in sorted({path.resolve() for path in (*CONFIGURATION.rglob("*.cnf"), Path("/etc/my.cnf"))}):
        if path.is_file():
            for line, result in forbidden_options(path.read_text(errors="replace")):
                yield Mistake("options", f"{path} contains '{line}': {result}.", "Remove that line.", unsafe=True)


def start_option_mistakes() -> Iterator[Mistake]:
    """Report MariaDB's systemd unit if it sets MYSQLD_OPTS, because hamail overwrites that variable."""
    if "MYSQLD_OPTS=" in systemd_units.systemctl(["show", "--property=Environment", UNIT], QUERY_TIMEOUT_S).stdout:
        text = f"{UNIT} sets MYSQLD_OPTS, which is ignored when hamail starts it."
        yield Mistake("start-options", text, f"Move those options into a file in {OPTION_FILE.parent}.")


def version_mistakes(version: str) -> Iterator[Mistake]:
    if too_old := settings.version_problem(version):
        yield Mistake("version", f"{too_old}.", f"{settings.UPGRADE_ADVICE}.", unsafe=True)


def datadir_mistakes(paths: MariadbPaths, actual_datadir: str) -> Iterator[Mistake]:
    if Path(actual_datadir).resolve() != paths.datadir.resolve():
        text = f"MariaDB has its data in {actual_datadir}, not in {paths.datadir}."
        yield Mistake("datadir", text, "Set the parameter 'datadir'.", unsafe=True)


def _file_mistakes() -> Iterator[Mistake]:
    for path in (OPTION_FILE, DROP_IN):
        if not path.exists():
            yield Mistake("files", f"{path} is missing.", "Restore it: hamail cannot start MariaDB without it.", True)
    yield from option_mistakes()
    yield from key_mistakes(PKI, "MariaDB")
    with suppress(OSError):
        if OPTION_FILE.exists():
            yield from certificate_mistakes(settings.CERTIFICATES, certificate_files(PKI), "MariaDB")


def _unit_mistakes() -> Iterator[Mistake]:
    try:
        unit = systemd_units.properties(UNIT, "UnitFileState", "Restart")
        listeners = [name for name in SOCKET_UNITS if not systemd_units.query_state(name).down]
        overridden = list(start_option_mistakes())
    except Failure:
        return
    if unit["UnitFileState"] == "enabled":
        yield Mistake(
            "enabled", f"{UNIT} starts at boot, before hamail can set its role.", f"Run: systemctl disable {UNIT}"
        )
    for name in listeners:
        yield Mistake(
            "listener", f"{name} starts MariaDB for any client.", f"Run: systemctl mask --now {shell_words(name)}"
        )
    if unit["Restart"] != "no":
        yield Mistake("restart", f"systemd restarts {UNIT} automatically.", "Set Restart=no in its drop-ins.")
    yield from overridden


def _server_mistakes(session: Session, paths: MariadbPaths) -> Iterator[Mistake]:
    restart = f"Remove what overrides {OPTION_FILE}, and restart MariaDB."
    if differences := settings.setting_differences(session, settings.REQUIRED_SETTINGS):
        yield Mistake("settings", f"In MariaDB, {'; '.join(differences)}.", restart, unsafe=True)
    variables = session.variables(
        "datadir", "ssl_cert", "bind_address", "event_scheduler", "binlog_expire_logs_seconds"
    )
    yield from datadir_mistakes(paths, variables["datadir"])
    if variables["ssl_cert"] != str(settings.CERTIFICATE):
        yield Mistake("tls", "MariaDB does not use the node's certificate, so its copy cannot connect.", restart)
    if set(variables["bind_address"].split(",")) <= {"127.0.0.1", "::1", "localhost"}:
        yield Mistake("address", "MariaDB listens only on loopback, so its copy cannot connect.", restart)
    if variables["event_scheduler"] == "ON":
        text = "MariaDB's event scheduler is on. Events may write to the copy, and do not move with the primary."
        yield Mistake("events", text, "Switch it off, and run those jobs from a resource of the group.")
    if session.user != AGENT_USER:
        text = "hamail logs in to MariaDB as root, because its own account is missing."
        yield Mistake("account", text, "Run: systemctl start hamail-renew")
    if variables["binlog_expire_logs_seconds"] == "0":
        text = "MariaDB's binary log never expires, so it will fill the disk."
        yield Mistake("binlog", text, "Set expire_logs_days = 10 in its option files, and restart MariaDB.")
    elif int(variables["binlog_expire_logs_seconds"]) < BINLOG_DAYS * 86400:
        text = (
            f"MariaDB keeps its binary log for less than {BINLOG_DAYS} days. A copy that is away longer needs a seed."
        )
        yield Mistake("binlog", text, "Raise expire_logs_days.")
    if tables := session.query(NON_INNODB_QUERY):
        text = (
            "These tables are not InnoDB, so a crash can damage them or make the copy differ: "
            f"{_abbreviated_names(tables)}."
        )
        yield Mistake("engines", text, "Run ALTER TABLE ... ENGINE=InnoDB for each, on the primary.", unsafe=True)
    if accounts := session.query(READ_ONLY_ADMINS_QUERY):
        text = f"These accounts can write to a read-only copy: {_abbreviated_names(accounts)}."
        yield Mistake("writers", text, "Run REVOKE READ_ONLY ADMIN ON *.* for each, on the primary.", unsafe=True)


def _abbreviated_names(rows: list[Row]) -> str:
    return lists.some_of([row["name"] for row in rows], NAMES_SHOWN)
