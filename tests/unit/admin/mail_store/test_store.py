"""The guards that keep backups and copies away from anything but the group's mounted storage."""

import os
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from hamail.admin.backup import databases as backup_databases
from hamail.admin.backup import run
from hamail.admin.mail_store import databases, sql_scripts, store
from hamail.admin.mail_store.user_list import users_of
from hamail.admin.mail_store.users import Dovecot
from hamail.admin.setup.databases import Database
from hamail.services.filesystem import claim_file
from hamail.system.errors import SetupError
from hamail.system.programs import ProgramError
from hamail.system.trusted_files import Untrusted
from tests.unit.admin.backup.pair import REFUSED, USAGE, Pair, exit_code
from tests.unit.admin.backup.room import quiet

GIB = 1 << 30


@pytest.fixture
def pair(tmp_path, monkeypatch):
    return Pair(tmp_path.resolve(), monkeypatch)


def opens(pair, node="n1"):
    return not exit_code(lambda: store.open_store(pair.cluster.state(), "mail", node))


def test_the_store_opens_only_on_the_active_node_and_while_it_is_mounted(pair, monkeypatch):
    assert opens(pair) and not opens(pair, "n2")
    monkeypatch.setattr(store, "mounted_at", lambda _: None)
    assert not opens(pair)


@pytest.mark.parametrize(("cluster", "group"), [("example", "mail"), ("example", "lists"), ("other", "mail")])
def test_the_disk_of_another_group_is_not_the_store(pair, monkeypatch, cluster, group):
    monkeypatch.setattr(
        claim_file, "load", lambda _: claim_file.Claim(cluster=cluster, group=group, epoch=1, node="n1")
    )
    assert opens(pair) == ((cluster, group) == ("example", "mail"))


@pytest.mark.parametrize("number", [None, "7:1"])
def test_another_device_is_not_the_store(pair, monkeypatch, number):
    monkeypatch.setattr(Path, "is_block_device", lambda _: True)
    monkeypatch.setattr(store, "device_number", lambda _: number)
    assert opens(pair) == (number is None)


def test_a_group_that_stops_while_a_command_joins_it_is_noticed(pair, monkeypatch):
    monkeypatch.setattr(store, "join_group", lambda _: monkeypatch.setattr(store, "mounted_at", lambda _: None))
    assert exit_code(lambda: store.join_store(pair.cluster, "mail")) == REFUSED


def test_a_group_is_never_guessed(pair):
    assert store.choose_group(pair.cluster.state(), "") == "mail"
    spec = SimpleNamespace(groups=dict.fromkeys(("mail", "lists"), pair.store.group))
    assert exit_code(lambda: store.choose_group(SimpleNamespace(spec=spec), "")) == USAGE


def test_a_repository_on_the_device_of_the_mail_is_refused(pair, monkeypatch):
    opened = pair.store
    opened.refuse_repository_in(Path("/mnt/bound"))
    monkeypatch.setattr(store.mount_table, "mount_of", store.mounted_at)
    assert exit_code(lambda: opened.refuse_repository_in(Path("/mnt/bound"))) == REFUSED


def test_settings_that_others_could_have_written_are_not_read(pair, monkeypatch):
    monkeypatch.setattr(store, "trusted_path", Mock(side_effect=Untrusted("open")))
    with pytest.raises(Untrusted):
        pair.store.configs("dovecot")


@pytest.mark.parametrize(("total", "reserve"), [(2000, 100), (100 * GIB, GIB)])
def test_space_is_left_for_arriving_mail(monkeypatch, total, reserve):
    monkeypatch.setattr(store.shutil, "disk_usage", lambda _: SimpleNamespace(total=total, free=reserve + 7))
    assert store.spare_bytes(Path("/")) == 7


@pytest.mark.parametrize(("total", "free", "spare"), [(2000, 99, False), (2000, 100, True), (0, 0, True)])
def test_inodes_are_left_for_arriving_mail(monkeypatch, total, free, spare):
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_files=total, f_favail=free))
    assert store.has_spare_inodes(Path("/")) == spare


def test_a_strict_list_of_users_is_never_an_old_one(pair):
    pair.deliver("ann", "INBOX", "a1")
    pair.maildir("idle")
    earlier = users_of(Dovecot(""))
    pair.dovecot.listing_problem = "no database"
    assert list(users_of(Dovecot(""), earlier=earlier)) == ["ann"]
    with pytest.raises(ProgramError):
        users_of(Dovecot(""), strict=True, earlier=earlier)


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
        monkeypatch.setattr(databases, "spare_bytes", lambda _: 0)
    manifest = run.take_snapshot(pair.store, [], quiet)
    assert manifest.problems and not manifest.dumps and not list(manifest.dumps_folder().iterdir())


@pytest.mark.parametrize("script", ["echo half", "echo complete; exit 1", "echo complete; exec sleep 600"])
def test_a_dump_that_is_cut_short_fails_or_hangs_is_an_error(monkeypatch, script):
    assert b"".join(sql_scripts._output(["echo", "complete"], {}, b"complete")) == b"complete\n"
    if "sleep" in script:
        monkeypatch.setattr(sql_scripts, "SILENCE_S", 0)
    with pytest.raises(SetupError):
        list(sql_scripts._output(["sh", "-c", script], {}, b"complete"))
