"""Raising the next UIDs in files that a crash or a user has left in an odd state."""

import errno
import os
import shutil
import struct

import pytest

from hamail.services.dovecot import uid_reuse_guard
from hamail.services.dovecot.uid_reuse_guard import LOG, UID_GAP, UIDLIST

LOWEST = 50_000_000
HEADER = struct.pack("=BBH", 1, 3, 40).ljust(40, b"\0")


def record(kind, body):
    return bytes([0x80, 0x80, 0x80, 0x80 | (8 + len(body)) // 4]) + struct.pack("=I", kind | 1 << 28) + body


def next_uid(uid):
    return record(0x20, struct.pack("=HHI", 28, 4, uid))


def raised(folder, name, data):
    (folder / name).write_bytes(data)
    assert uid_reuse_guard.raise_next_uids(str(folder), print, LOWEST)[1] == []
    return (folder / name).read_bytes()


@pytest.mark.parametrize("torn", [b"", b"\x80\x80", bytes(24), record(0x80000, struct.pack("=I", 99)) + next_uid(9)])
def test_an_unfinished_transaction_is_replaced(tmp_path, torn):
    whole = HEADER + record(2, struct.pack("=I4x", 7))
    assert raised(tmp_path, LOG, whole + torn) == whole + next_uid(LOWEST)


@pytest.mark.parametrize("high", [record(2, struct.pack("=I4x", LOWEST)), next_uid(LOWEST + 1)])
def test_a_mailbox_with_high_uids_gets_a_gap_too(tmp_path, high):
    assert raised(tmp_path, LOG, HEADER + high) == HEADER + high + next_uid(LOWEST + 2 * UID_GAP)


def test_a_folder_is_raised_only_once_it_has_a_uid_validity(tmp_path):
    assert raised(tmp_path, LOG, HEADER) == HEADER
    opened = HEADER + record(0x20, struct.pack("=HHI", 24, 4, 77))
    assert raised(tmp_path, LOG, opened) == opened + next_uid(LOWEST)


def test_an_unfinished_line_is_replaced(tmp_path):
    lines = raised(tmp_path, UIDLIST, b"3 V1 N2 Gab\n%d :mail\n99" % LOWEST).splitlines()
    assert lines == [b"3 V1 N%d Gab" % (LOWEST + 2 * UID_GAP), b"%d :mail" % LOWEST]


def test_the_entries_of_earlier_raises_are_removed(tmp_path):
    assert raised(tmp_path, UIDLIST, b"3 V1 N2\n1 :mail\n8 :hamail-gap-9\n") == b"3 V1 N%d\n1 :mail\n" % LOWEST


def test_without_room_for_a_copy_the_list_gets_an_entry(tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(shutil, "copyfileobj", fail)
    assert raised(tmp_path, UIDLIST, b"3 V1 N2\n1 :mail\n").splitlines()[-1].startswith(b"%d " % (LOWEST - 1))
    assert os.listdir(tmp_path) == [UIDLIST]


def test_new_folders_get_a_higher_uid_validity_after_each_raise(tmp_path):
    values = [0x60000000]
    for lowest in (LOWEST, LOWEST + UID_GAP):
        (tmp_path / f"dovecot-uidvalidity.{values[0]:08x}").touch()
        uid_reuse_guard.raise_next_uids(str(tmp_path), print, lowest)
        (counter,) = tmp_path.iterdir()
        assert int(counter.suffix[1:], 16) >= values[-1] + uid_reuse_guard.VALIDITY_GAP
        values.append(int(counter.suffix[1:], 16))
        counter.unlink()


@pytest.mark.parametrize("name", [LOG, UIDLIST])
def test_other_files_are_left_alone(tmp_path, name):
    for data in (b"", b"a letter that happens to have this name\n", b"\x01\x03\xff\xff" + bytes(40)):
        assert raised(tmp_path, name, data) == data
    (tmp_path / name).unlink()
    (tmp_path / "target").write_bytes(HEADER if name == LOG else b"3 V1 N2\n")
    (tmp_path / name).symlink_to("target")
    (tmp_path / "pipe").mkdir()
    os.mkfifo(tmp_path / "pipe" / name)
    assert uid_reuse_guard.raise_next_uids(str(tmp_path), print, LOWEST) == (0, [])
