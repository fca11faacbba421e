"""What the list of clients keeps, and what it refuses to believe."""

import os
import stat
import struct
import time
from ipaddress import ip_address
from pathlib import Path

import pytest

from hamail.services.drain import client_list
from hamail.services.drain.client_list import ENTRY, ClientList
from hamail.services.drain.connections import MAPPED


def connection(client="192.0.2.7", port=5000, server="192.0.2.100"):
    ends = ((MAPPED + ip_address(address).packed)[-16:] for address in (server, client))
    return struct.pack("!HH16s16s", 143, port, *ends)


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setattr(Path, "is_mount", lambda path: path == tmp_path)
    return tmp_path / client_list.NAME


def started(file):
    clients = ClientList(file.parent)
    clients.replace({connection(): int(time.time())})
    return clients


def test_a_new_connection_is_appended_once_and_only_root_can_read_it(file):
    clients, ipv6 = started(file), connection("2001:db8::7", server="2001:db8::100")
    for _ in range(2):
        clients.add({connection(), ipv6})
    assert set(ClientList(file.parent).read()) == {connection(), ipv6}
    assert (file.stat().st_size, stat.S_IMODE(file.stat().st_mode)) == (2 * ENTRY.size, 0o600)


@pytest.mark.parametrize("age_s", [3600, -3600, 30 * 86400])
def test_a_list_of_another_time_is_ignored(file, age_s):
    ClientList(file.parent).replace({connection(): int(time.time()) - age_s})
    assert not ClientList(file.parent).read()


def test_damaged_entries_are_ignored(file):
    started(file)
    wrong = [connection(port=0), *map(connection, ("127.0.0.1", "224.0.0.1", "255.255.255.255", "0.0.0.0", "fd00::1"))]
    with file.open("ab") as end:
        end.writelines(ENTRY.pack(one, int(time.time())) for one in wrong)
        end.write(bytes(ENTRY.size) + b"\xff" * (ENTRY.size + 7))
    assert set(ClientList(file.parent).read()) == {connection()}


@pytest.mark.parametrize("plant", [os.symlink, os.link])
def test_another_file_in_its_place_is_not_written(file, plant):
    clients, victim = started(file), file.with_name("victim")
    victim.touch()
    file.unlink()
    plant(victim, file)
    with pytest.raises(OSError):
        clients.add({connection(port=5001)})
    clients.replace({connection(): int(time.time())})
    assert not victim.read_bytes() and set(clients.read()) == {connection()}


def test_nothing_is_written_below_a_storage_that_is_not_mounted(file):
    bare = file.with_name("bare")
    bare.mkdir()
    with pytest.raises(OSError):
        ClientList(bare).replace({})
    assert not list(bare.iterdir())
