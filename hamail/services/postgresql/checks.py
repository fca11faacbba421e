"""Defines the PostgreSQL settings that hamail needs, and checks them for `hamailctl doctor`.

Set-up takes the values that it writes from here too. The checks only read, and run as root without switching to another
user.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from hamail.ocf.codes import Failure
from hamail.ocf.replica import Mistake
from hamail.services.base.database_agent_helpers import certificate_mistakes, key_mistakes, read_or_empty
from hamail.services.postgresql import server as postgresql_server
from hamail.services.postgresql import settings
from hamail.services.postgresql.client import QueryFailed
from hamail.services.postgresql.replication_status import WAITING_MODES
from hamail.services.postgresql.server import CONFIG_ERRORS_QUERY, disabled_lines
from hamail.services.postgresql.settings import PKI, UNITS, PostgresCluster, is_on, read_settings, select_cluster
from hamail.system.text.shell import shell_words

PREPARE_REMEDY = "Run: hamailctl database add postgresql"
COMMIT_OVERRIDES_QUERY = """
SELECT concat_ws(' in ', 'role ' || rolname, 'database ' || datname), split_part(setting, '=', 2)
FROM pg_db_role_setting LEFT JOIN pg_roles ON pg_roles.oid = setrole
     LEFT JOIN pg_database ON pg_database.oid = setdatabase, unnest(setconfig) setting
WHERE starts_with(setting, 'synchronous_commit=')
"""
PENDING_RESTART_QUERY = "SELECT name FROM pg_settings WHERE pending_restart"


def _commit_mode_waits(mode: str) -> bool:
    return is_on(mode) or mode.lower() in WAITING_MODES


class SettingRule(NamedTuple):
    """What hamail requires of one PostgreSQL setting.

    `suffices` tests the configured value, or `default` if there is none. If the test fails, set-up writes the value
    `fix`.
    """

    default: str
    suffices: Callable[[str], bool]
    fix: str


# Maps each setting that set-up always switches on to PostgreSQL's default value for it.
SWITCHED_ON = {"hot_standby": "on", "wal_log_hints": "off", "full_page_writes": "on", "ssl": "off"}
# Set-up replaces {least_mib} by the least WAL that it keeps, and {share_mib} by a limit that suits the disk.
RULES = {
    "wal_level": SettingRule("replica", lambda value: value != "minimal", "replica"),
    "max_wal_senders": SettingRule("10", lambda value: int(value) >= 10, "10"),
    "max_replication_slots": SettingRule("10", lambda value: int(value) >= 10, "10"),
    "synchronous_commit": SettingRule("on", _commit_mode_waits, "on"),
    "wal_keep_size": SettingRule("0", lambda value: value != "0", "{least_mib}MB"),
    "max_slot_wal_keep_size": SettingRule("-1", lambda value: value != "-1", "{share_mib}MB"),
}


def violates_rule(name: str, now: Mapping[str, str]) -> bool:
    """True if the setting `name` does not meet its rule. `now` holds the configured settings."""
    return not RULES[name].suffices(now.get(name, RULES[name].default))


def mistakes(parameters: Mapping[str, str]) -> list[Mistake]:
    try:
        cluster = select_cluster(parameters.get("cluster", ""), parameters.get("certificates", PKI))
        if cluster is None:
            return [Mistake("postgresql-missing", "the PostgreSQL cluster does not exist here", PREPARE_REMEDY)]
        if not cluster.is_prepared:
            return [Mistake("postgresql-unprepared", f"{cluster} is not set up for hamail", PREPARE_REMEDY)]
        return [*setting_mistakes(cluster, cluster.settings()), *_file_mistakes(cluster), *_server_mistakes(cluster)]
    except Failure as failure:
        return [Mistake("postgresql-unknown", failure.reason, "Correct that, and check again")]


def setting_mistakes(cluster: PostgresCluster, now: Mapping[str, str]) -> Iterator[Mistake]:
    """Yield the mistakes in `now`, the settings that the server would start with."""
    if not is_on(now.get("fsync", "on")):
        text = f"{cluster} runs without fsync: it confirms writes that a power cut destroys"
        yield Mistake("postgresql-fsync", text, "Set fsync = on", unsafe=True)
    name = "synchronous_commit"
    if violates_rule(name, now):
        text = f"{cluster} has {name} = {now[name]}: commits do not wait for the copy's disk"
        yield Mistake("postgresql-commit", text, f"Set {name} = {RULES[name].fix}", unsafe=True)
    for name, default in SWITCHED_ON.items():
        if not is_on(now.get(name, default)):
            yield Mistake("postgresql-setting", f"{cluster} has {name} off, which hamail needs", f"Set {name} = on")
    if violates_rule("max_slot_wal_keep_size", now):
        text = f"{cluster} keeps WAL for an absent copy without a limit, until its disk is full"
        yield Mistake("postgresql-wal", text, f"Set max_slot_wal_keep_size in {cluster.fixed_settings}")
    for name, value in read_settings(cluster.role_settings).items():
        if now.get(name) != value:
            text = f"{cluster} overrides {name}, which hamail sets"
            remedy = f"Run ALTER SYSTEM RESET {name}, and remove it from what is read after {cluster.fixed_settings}"
            yield Mistake("postgresql-override", text, remedy, unsafe=name == "synchronous_standby_names")


def _file_mistakes(cluster: PostgresCluster) -> Iterator[Mistake]:
    words = [
        line.partition("#")[0].strip() for line in read_or_empty(cluster.config_folder / "start.conf").splitlines()
    ]
    if "manual" not in words or any(UNITS.glob(f"*.wants/{cluster.unit}")):
        text = f"the start of {cluster} is not controlled by hamail"
        disable = f"systemctl disable {shell_words(cluster.unit)}"
        remedy = f"Write manual into {cluster.config_folder}/start.conf, and run: {disable}"
        yield Mistake("postgresql-boot", text, remedy)
    if not cluster.drop_in.exists():
        text = f"{cluster.drop_in} is missing, which keeps a manually started server read-only"
        yield Mistake("postgresql-drop-in", text, PREPARE_REMEDY, unsafe=True)
    for name, value in read_settings(cluster.raised_limits).items():
        text = f"{cluster} runs with {name} = {value}, more than is configured here, because a primary had that value"
        yield Mistake("postgresql-limits", text, f"Set {name} = {value} on every node")
    if cluster.has_tablespaces:
        yield Mistake("postgresql-tablespaces", f"{cluster} has tablespaces, so a seed fails", "Move their tables")
    yield from certificate_mistakes(cluster.state_folder, settings.certificate_contents(cluster), str(cluster))
    yield from key_mistakes(cluster.pki, str(cluster))
    for place in disabled_lines(cluster):
        text = f"hamail has disabled {place}, because {cluster} rejected that line and ignored every reload"
        yield Mistake("postgresql-disabled-line", text, "Correct or remove that line")
    for folder in sorted(cluster.data.parent.glob(f"{cluster.data.name}.before-*")):
        if str(folder) != read_or_empty(cluster.state_folder / "former-data"):
            text = f"{folder} holds the data that {cluster} had before a seed"
            yield Mistake("postgresql-former-data", text, "Remove it when you do not need it any more")


def _server_mistakes(cluster: PostgresCluster) -> Iterator[Mistake]:
    server = postgresql_server.find_server(cluster)
    if server is None:
        return
    try:
        with server.session() as session:
            commit_overrides, pending_restart, config_errors = map(
                session.query, (COMMIT_OVERRIDES_QUERY, PENDING_RESTART_QUERY, CONFIG_ERRORS_QUERY)
            )
    except QueryFailed as error:
        yield Mistake("postgresql-silent", f"{cluster} does not answer hamail: {error}", "See its log file")
        return
    for who, mode in commit_overrides:
        if not _commit_mode_waits(mode):
            text = f"{who or 'every role'} has synchronous_commit = {mode}: its commits do not wait for the copy's disk"
            remedy = "Undo that with ALTER ROLE or ALTER DATABASE ... RESET synchronous_commit"
            yield Mistake("postgresql-commit", text, remedy, unsafe=True)
    if pending_restart:
        text = f"{cluster} needs a restart for {', '.join(row[0] for row in pending_restart)}"
        yield Mistake("postgresql-restart", text, "Restart it while this node has the copy")
    elif config_errors:
        text = f"{cluster} cannot read its configuration, and would not start again: {config_errors[0][0]}"
        yield Mistake("postgresql-configuration", text, "Correct that line")
