"""A real Redis starts with a log whose end is damaged. Other damage is named, and nothing is removed."""

import errno
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from hamail.services.companions.redis_log import BLOCK_BYTES, COPIES_MAX, COPY_BYTES_MAX
from tests.unit.services.companions.redis_room import RedisRoom, command, redis_room

pytestmark = [pytest.mark.privileged, pytest.mark.slow, pytest.mark.needs("redis-check-aof")]

NEWER = command("SET", "newer", "file")


@pytest.fixture
def room(monkeypatch: pytest.MonkeyPatch) -> Iterator[RedisRoom]:
    """Redis is down, and its log has the key `older`."""
    with redis_room(monkeypatch) as room:
        assert room.start().code == 0
        room.ask("SET", "older", "file")  # Redis 7.0's checker stumbles over this word.
        room.kill()
        yield room


def append(file: Path, data: bytes) -> None:
    with file.open("ab") as log:
        log.write(data)


def assert_starts_without_the_end(room: RedisRoom) -> None:
    answer = room.start()
    assert answer.code == 0, answer.err
    assert (room.ask("GET", "older"), room.ask("EXISTS", "newer")) == ("file", ":0")
    assert any(str(copy) in answer.err for copy in room.copies)


def test_redis_starts_after_a_power_cut_between_its_write_and_its_sync(room: RedisRoom) -> None:
    append(room.settings, b"appendfsync no\n")  # This widens the second in which the cut must come.
    subprocess.run(["sync", "--file-system", room.data], check=True)
    assert room.start().code == 0
    room.ask("SET", "newer", "value")
    room.disk.sync_another_file()
    room.disk.cut_power()
    room.kill()
    room.disk.mount_again()
    assert room.log.read_bytes().endswith(b"\0")
    assert_starts_without_the_end(room)


ENDS = {
    "zeros": bytes(850),
    "half a command": NEWER[:-9],
    "zeros in a value": NEWER[:-4] + bytes(4),
    "zeros in a transaction": command("MULTI") + NEWER + NEWER + bytes(100),
    "an unfinished transaction": command("MULTI") + NEWER,
    "old data of the disk": b"Subject: hello\r\n\r\n",
}


@pytest.mark.parametrize("end", ENDS)
def test_a_damaged_end_is_removed_and_kept(room: RedisRoom, end: str) -> None:
    append(room.settings, b"aof-load-truncated no\n")
    append(room.log, ENDS[end])
    assert_starts_without_the_end(room)
    (copy,) = room.copies
    assert (copy.read_bytes(), copy.owner()) == (ENDS[end], "redis")


def test_unsynced_blocks_that_reached_the_disk_out_of_order_count_as_the_end(room: RedisRoom) -> None:
    append(room.log, bytes(4 * BLOCK_BYTES - room.log.stat().st_size) + NEWER[5:] + NEWER)
    assert_starts_without_the_end(room)


def test_the_end_may_lie_before_an_empty_part_that_a_rewrite_has_just_begun(room: RedisRoom) -> None:
    append(room.log, NEWER[:-9] + bytes(100))
    empty = room.log.with_name("appendonly.aof.2.incr.aof")
    empty.touch()
    shutil.chown(empty, "redis")
    append(empty.with_name("appendonly.aof.manifest"), f"file {empty.name} seq 2 type i\n".encode())
    assert_starts_without_the_end(room)


@pytest.mark.parametrize("begins_with_dump", [False, True])
def test_a_log_in_a_single_file_with_another_name_is_repaired(room: RedisRoom, begins_with_dump: bool) -> None:
    dump = next(room.log.parent.glob("*.base.rdb")).read_bytes() if begins_with_dump else b""
    single = room.data / "spam.log"
    single.write_bytes(dump + room.log.read_bytes() + bytes(100))
    shutil.chown(single, "redis")
    shutil.rmtree(room.log.parent)
    append(room.settings, b'appendfilename "spam.log"\n')
    assert_starts_without_the_end(room)


def test_an_intact_log_is_left_alone(room: RedisRoom) -> None:
    before = room.log.read_bytes()
    answer = room.start()
    assert (answer.code, answer.err, room.copies, room.log.read_bytes()) == (0, "", [], before)


def test_the_copies_are_few_and_small(room: RedisRoom) -> None:
    for _ in range(COPIES_MAX + 2):
        append(room.log, bytes(2 * COPY_BYTES_MAX))
        assert_starts_without_the_end(room)
        room.kill()
    assert [copy.stat().st_size for copy in room.copies] == [COPY_BYTES_MAX] * COPIES_MAX


def test_a_full_disk_does_not_prevent_the_repair(room: RedisRoom) -> None:
    append(room.log, bytes(100))
    subprocess.run(["dd", "if=/dev/zero", f"of={room.disk.point}/mail", "bs=4k"], capture_output=True, check=False)
    assert room.start().code == 0
    assert (room.ask("GET", "older"), room.copies) == ("file", [])


@pytest.mark.parametrize("end", [b"", bytes(100)], ids=["alone", "with a damaged end"])
@pytest.mark.parametrize("damage", [bytes(50), b"nonsense"], ids=["zeros", "text"])
def test_damage_in_the_middle_stays_and_is_named_with_a_remedy_that_works(
    room: RedisRoom, damage: bytes, end: bytes
) -> None:
    append(room.log, damage + NEWER + end)
    before = room.log.read_bytes()
    answer = room.start()
    assert (answer.code, room.log.read_bytes(), room.copies) == (1, before, [])
    remedy = re.search(rf"truncate -s \d+ {room.log}", answer.reason)
    subprocess.run(remedy[0].split(), check=True)
    assert room.start().code == 0
    assert room.ask("GET", "older") == "file"


def test_a_damaged_dump_is_named(room: RedisRoom) -> None:
    dump = next(room.log.parent.glob("*.base.rdb"))
    dump.write_bytes(dump.read_bytes()[:30])
    answer = room.start()
    assert answer.code == 1 and str(dump) in answer.reason


def test_a_file_that_redis_may_not_write_is_never_changed(room: RedisRoom) -> None:
    foreign = room.disk.point / "foreign"
    foreign.write_bytes(NEWER + bytes(100))
    log = room.log
    log.unlink()
    log.symlink_to(foreign)
    assert room.start().code == 1
    assert (foreign.read_bytes(), room.copies) == (NEWER + bytes(100), [])


def test_a_failed_start_quotes_the_error_in_the_servers_own_log(room: RedisRoom) -> None:
    room.log.parent.chmod(0)
    answer = room.start()
    assert answer.code == 1 and os.strerror(errno.EACCES) in answer.reason
