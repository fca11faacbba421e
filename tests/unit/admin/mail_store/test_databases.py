"""Which databases are dumped, and what makes a dump safe to load. The servers are fakes."""

import dataclasses
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from hamail.admin.local_databases import Database
from hamail.admin.mail_store import databases, sql_scripts
from hamail.core.model.cluster_spec import ResourceSpec
from hamail.disaster_recovery.backup import databases as backup_databases
from hamail.disaster_recovery.backup import run
from hamail.system.errors import SetupError
from tests.unit.disaster_recovery.backup.pair import Pair
from tests.unit.disaster_recovery.backup.room import quiet


@pytest.fixture
def pair(tmp_path, monkeypatch):
    return Pair(tmp_path.resolve(), monkeypatch)


@pytest.fixture
def server(pair, monkeypatch):
    """A database server on the storage."""
    fake = Mock(folder=pair.mount / "db", is_replicated=False, script=lambda: iter([b"SELECT 1;"]))
    monkeypatch.setattr(sql_scripts, "server", lambda *_: fake)
    monkeypatch.setattr(databases, "all_running_databases", lambda: [Database(kind="mariadb", name="db")])
    monkeypatch.setattr(backup_databases, "live_folders", lambda _: [fake.folder])
    return fake


def test_a_dump_is_private_and_has_a_checksum(pair, server):
    manifest = run.take_snapshot(pair.store, [], quiet)
    (dump,) = manifest.dumps
    backup_databases.verify(dump, manifest.dumps_folder())
    assert (manifest.problems, dump.place) == ([], "storage")
    assert (manifest.dumps_folder() / dump.file).stat().st_mode & 0o077 == 0


@pytest.mark.parametrize("cause", ["server", "space"])
def test_a_failed_dump_is_a_problem_and_leaves_no_older_or_partial_file(pair, server, monkeypatch, cause):
    def broken_script():
        yield b"SELECT"
        raise SetupError("the server has gone")

    run.take_snapshot(pair.store, [], quiet)
    if cause == "server":
        server.script = broken_script
    else:
        monkeypatch.setattr(databases, "Allowance", lambda *_, **__: SimpleNamespace(covers=lambda _: False))
    manifest = run.take_snapshot(pair.store, [], quiet)
    assert manifest.problems and not manifest.dumps and not list(manifest.dumps_folder().iterdir())


@pytest.mark.parametrize("script", ["echo half", "echo complete; exit 1", "echo complete; exec sleep 600"])
def test_a_dump_that_is_cut_short_fails_or_hangs_is_an_error(monkeypatch, script):
    assert b"".join(sql_scripts.checked_output(["echo", "complete"], {}, b"complete")) == b"complete\n"
    if "sleep" in script:
        monkeypatch.setattr(sql_scripts, "SILENCE_S", 0)
    with pytest.raises(SetupError):
        list(sql_scripts.checked_output(["sh", "-c", script], {}, b"complete"))


def test_a_database_on_the_node_is_needed_only_if_the_mail_services_use_it(pair, server):
    assert databases.needed_databases(pair.store, []) == []
    pair.config_file.write_text("passdb {\n  driver = mysql\n}\n")
    assert [needed.place for needed in databases.needed_databases(pair.store, [])] == ["node"]


def test_a_replicated_database_is_needed_once_and_even_if_it_is_down(pair, server):
    server.is_replicated = True
    group = replace(pair.store.group, resources=(ResourceSpec(name="db", agent="hamail:mariadb"),))
    needed = databases.needed_databases(dataclasses.replace(pair.store, group=group), [server.folder])
    assert [database.place for database in needed] == ["replicated"]


def test_the_folders_of_servers_that_run_on_the_storage_are_found(pair, monkeypatch):
    names = {1: "mariadbd", 2: "postgres", 3: "sh"}
    folders = {1: pair.mount / "db", 2: "/var/lib/postgresql", 3: pair.mount}
    fake = SimpleNamespace(
        named=lambda name: [pid for pid in names if names[pid] == name], working_directory=folders.get
    )
    monkeypatch.setattr(databases, "processes", fake)
    assert databases.live_folders(pair.store) == [pair.mount / "db"]


def test_a_script_of_postgresql_comes_from_the_primary_and_locks_the_accounts_until_its_end(monkeypatch):
    cluster = Mock(is_prepared=True, in_production=True, owner=(1, 1), program=str)
    roles = f"ALTER ROLE mail WITH NOSUPERUSER INHERIT LOGIN X;\nCREATE ROLE {sql_scripts.AGENT_ROLE};\n".encode()
    printed = {"pg_dumpall": roles, "psql": b"mail\0", "pg_dump": b"DATA;\n"}
    monkeypatch.setattr(sql_scripts, "select_cluster", lambda _: cluster)
    monkeypatch.setattr(sql_scripts, "find_server", lambda _: Mock(socket="/run/.s.PGSQL.5432"))
    monkeypatch.setattr(sql_scripts, "checked_output", lambda words, *_: iter([printed[words[0]]]))
    script = b"".join(sql_scripts.server("postgresql", {}).script()).decode()
    assert script.index(" NOLOGIN ") < script.index("DROP DATABASE") < script.rindex("DATA;") < script.index(" LOGIN ")
    assert sql_scripts.AGENT_ROLE not in script
    cluster.in_production = False
    with pytest.raises(SetupError):
        list(sql_scripts.server("postgresql", {}).script())


def test_a_script_of_mariadb_comes_from_the_primary_and_locks_the_accounts_until_its_end(monkeypatch):
    def query(statement):
        if statement == "SHOW DATABASES":
            return [{"Database": "mail"}, {"Database": "mysql"}]
        if "mysql.user" in statement:
            return [{"User": user, "Host": "localhost", "is_role": "N"} for user in ("root", "mail")]
        return []

    session = Mock(query=query, first_row=lambda statement: {"": statement.removeprefix("SHOW ")})
    monkeypatch.setattr(sql_scripts.mariadb, "Session", lambda *_: nullcontext(session))
    monkeypatch.setattr(sql_scripts, "OPTION_FILE", Path("/"))
    monkeypatch.setattr(sql_scripts, "paths_from", lambda _: Mock())
    monkeypatch.setattr(sql_scripts, "checked_output", lambda words, *_: iter([" ".join(words).encode()]))
    script = b"".join(sql_scripts.server("mariadb", {}).script()).decode()
    assert script.index("ACCOUNT LOCK") < script.index("--single-transaction") < script.index("OR REPLACE USER")
    assert "root" not in script and "-- mailDELIMITER" in script
    session.is_writable.return_value = False
    with pytest.raises(SetupError):
        list(sql_scripts.server("mariadb", {}).script())
