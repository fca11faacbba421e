"""A stack's data is divided by its writers, its logs stay at home, and a database is never dropped unnoticed."""

from types import SimpleNamespace

import pytest

from hamail.disaster_recovery.far_copy.containers import folders
from hamail.disaster_recovery.far_copy.sending.units import Layout
from hamail.services.base.places import Places
from hamail.services.docker import places
from hamail.services.docker.engine import Bind, Container
from tests.unit.disaster_recovery.far_copy.plain_copy import PlainCopy

TARGETS = {"mail": "/var/mail", "keys": "/keys", "logs": "/var/log/mail", "sql": "/var/lib/mysql"}


@pytest.fixture
def stack(tmp_path, monkeypatch):
    def container(name, *mounted):
        mounts = tuple(Bind(str(tmp_path / folder), TARGETS[folder], True) for folder in mounted)
        fields = dict.fromkeys(Container._fields, "") | {"id": name, "name": name, "is_running": True, "mounts": mounts}
        return Container(**fields)

    for name in TARGETS:
        (tmp_path / name).mkdir()
    containers = [container("imap", "mail", "keys", "logs"), container("database", "sql")]
    monkeypatch.setattr(folders, "containers_of", lambda _: containers)
    monkeypatch.setattr(places, "can_move", lambda _: True)
    store = SimpleNamespace(mounts=[tmp_path], group=None, is_stack=True, places=Places([tmp_path]))

    def units():
        return list(folders.units_of(store, [f"{tmp_path}/mail/ann"], folders.of_logs(None)))

    return SimpleNamespace(containers=containers, units=units)


def test_each_unit_halts_only_its_own_writers_and_has_neither_mail_nor_logs(stack, tmp_path):
    assert {unit.tops: folders.writers_of(None, unit) for unit in stack.units()} == {
        (f"{tmp_path}/keys",): ["docker-imap.scope"],
        (f"{tmp_path}/sql",): ["docker-database.scope"],
    }


def test_a_database_keeps_its_unit_while_its_container_is_gone(stack):
    before = stack.units()
    stack.containers.pop()
    assert stack.units() == before


def test_a_database_among_the_other_files_is_named_if_no_dump_has_it(tmp_path):
    class WithoutDumps(PlainCopy):
        def layout(self):
            return Layout(super().layout().units.values(), has_dumps=False)

    copy = WithoutDumps(tmp_path)
    copy.write("sql/ibdata1", b"tables")
    copy.copy()
    assert [path for paths in copy.sender.unreadable.values() for path in paths] == [str(copy.main / "sql")]
