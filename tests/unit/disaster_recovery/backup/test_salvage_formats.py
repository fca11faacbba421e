"""The parts of the salvage that need no restic. test_damaged_repository.py proves that they agree with it."""

import base64
import json
import os
import random
from pathlib import Path
from unittest.mock import Mock

import pytest

from hamail.disaster_recovery.backup.repositories import formats
from hamail.disaster_recovery.backup.repositories.sealing import Key
from hamail.disaster_recovery.backup.salvage import mending, writer
from hamail.disaster_recovery.backup.salvage.backends import PACKS, Local
from tests.unit.disaster_recovery.backup.pair import failure_of


@pytest.fixture
def key():
    def part(size):
        return base64.b64encode(numbers.randbytes(size)).decode()

    numbers = random.Random(0)
    return Key(json.dumps({"encrypt": part(32), "mac": {"k": part(16), "r": part(16)}}).encode())


@pytest.mark.parametrize("size", [1, 16, 57])
def test_any_single_wrong_byte_is_corrected(key, size):
    numbers = random.Random(size)
    plain = numbers.randbytes(size)
    sealed = key.seal(plain)
    assert key.open(sealed) == plain
    for position in range(len(sealed)):
        damaged = bytearray(sealed)
        damaged[position] ^= numbers.randrange(1, 256)
        assert key.open(bytes(damaged)) is None
        assert key.original_of(bytes(damaged), formats.id_of(sealed)) == plain


def test_worse_damage_is_never_taken_for_the_original(key):
    sealed = key.seal(bytes(100))
    for damaged in (sealed[:20] + bytes(8) + sealed[28:], sealed[:-1], sealed[:10], b""):
        assert key.original_of(damaged, formats.id_of(sealed)) is None


def test_no_name_in_a_tree_leads_out_of_its_folder():
    names = ["..", ".", "", "a/b", "a\\x2fb", "a\\x00", '\\xff \\\\ \\" \\u00a0 ö\\n']
    tree = json.dumps({"nodes": [{"name": name, "type": "file"} for name in names]}).encode()
    assert list(formats.parse_tree(tree)) == [os.fsdecode(b"\xff") + ' \\ " \xa0 ö\n']


def test_a_file_that_the_repository_stores_wrongly_stops_the_repair(key):
    faulty = writer.Writer(Mock(**{"get.return_value": b"something else"}), key, Mock())
    faulty.add(formats.DATA, b"mail")
    assert failure_of(faulty.flush).kind == "damaged"


def test_nothing_is_removed_once_the_lock_has_run_out(key, tmp_path, monkeypatch):
    (tmp_path / "config").touch()
    (tmp_path / PACKS).mkdir()
    backend = Local(tmp_path)
    backend.put(PACKS, "abc", b"mail")
    lock = writer.Lock(backend, key)
    lock.renew()
    monkeypatch.setattr(writer, "LOCK_VALID_S", -1)
    assert failure_of(lambda: writer.Writer(backend, key, lock).remove(PACKS, "abc")).kind == "locked"
    assert backend.get(PACKS, "abc") == b"mail"


def test_too_many_lost_files_are_named_by_their_folders():
    lost = [Path(f"/mail/ann/cur/{number}") for number in range(mending.LOST_PATHS_MAX)]
    assert mending._few([*lost, Path("/etc/hosts")]) == [Path("/etc/hosts"), Path("/mail/ann/cur")]
