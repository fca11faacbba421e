"""The rule for a missing, damaged, unreadable or newer record, and the ways of storing one."""

import json
import math
import os
import stat
from pathlib import Path

import pytest
from msgspec import Struct

from hamail.core.model.unfinished_work import UnfinishedWork
from hamail.ocf import saved_state
from hamail.ocf.notes import Note
from hamail.system import work_records
from hamail.system.stored_records import (
    FORMAT,
    FORMAT_KEY,
    EssentialRecord,
    HintRecord,
    RebuildableRecord,
    UnusableRecord,
)


class Count(Struct):
    mails: int


REMEDY = "Count again"
ESSENTIAL = EssentialRecord(Count, REMEDY)
REBUILDABLE = RebuildableRecord(Count)
HINT = HintRecord(Count)
NEWER = json.dumps({FORMAT_KEY: FORMAT + 1, "mails": 1}).encode()
DAMAGED = {
    "empty": b"",
    "cut short": b'{"mails": 1',
    "zeros": bytes(64),
    "not UTF-8": b'{"\xff',
    "another type": b'{"mails": "many"}',
    "a field is missing": b"{}",
    "null": b"null",
    "nested too deeply": b'{"other":' + b"[" * 100_000,
    "cut short after the format": NEWER[:-2],
}

each_class = pytest.mark.parametrize("record", [ESSENTIAL, REBUILDABLE, HINT], ids=lambda one: type(one).__name__)
each_damage = pytest.mark.parametrize("content", DAMAGED.values(), ids=DAMAGED.keys())


@pytest.fixture
def file(tmp_path):
    return tmp_path / "count.json"


@each_class
def test_a_record_is_missing_until_it_is_written(record, file):
    assert record.read(file) is None
    record.write(file, Count(3))
    assert record.read(file) == Count(3)
    assert file.read_bytes() == b'{"mails":3}'
    assert stat.S_IMODE(file.stat().st_mode) == 0o600


def test_a_required_record_must_exist(file):
    with pytest.raises(FileNotFoundError) as raised:
        ESSENTIAL.require(file)
    assert raised.value.filename == str(file)


@each_damage
@pytest.mark.parametrize("any_value", [False, True])
def test_damage_to_an_essential_record_names_the_file_and_the_remedy(file, content, any_value):
    file.write_bytes(content)
    with pytest.raises(UnusableRecord) as raised:
        EssentialRecord(Count, REMEDY, any_value=any_value).read(file)
    assert str(file) in raised.value.reason
    assert raised.value.hint == REMEDY


@each_damage
def test_other_records_count_as_missing_if_they_are_damaged(file, content):
    file.write_bytes(content)
    problems = []
    assert REBUILDABLE.read(file) is None
    assert HINT.read(file, problems.append) is None
    assert len(problems) == 1


@each_class
@each_damage
def test_a_damaged_record_can_be_written_again(record, file, content):
    file.write_bytes(content)
    record.write(file, Count(3))
    assert record.read(file) == Count(3)


def test_only_a_hint_counts_as_missing_if_it_cannot_be_read(file):
    file.mkdir()
    assert HINT.read(file) is None
    for record in (ESSENTIAL, REBUILDABLE):
        with pytest.raises(IsADirectoryError) as raised:
            record.read(file)
        assert raised.value.filename == str(file)


@each_class
def test_fields_of_a_newer_release_are_ignored(record, file):
    file.write_text(json.dumps({FORMAT_KEY: FORMAT, "mails": 1, "folders": 2}))
    assert record.read(file) == Count(1)


def test_an_essential_record_of_a_newer_format_is_neither_read_nor_overwritten(file):
    file.write_bytes(NEWER)
    with pytest.raises(UnusableRecord) as raised:
        ESSENTIAL.read(file)
    assert raised.value.hint != REMEDY
    with pytest.raises(UnusableRecord):
        ESSENTIAL.write(file, Count(3))
    assert file.read_bytes() == NEWER


@pytest.mark.parametrize("record", [REBUILDABLE, HINT])
def test_other_records_of_a_newer_format_are_rebuilt(record, file):
    file.write_bytes(NEWER)
    assert record.read(file) is None
    record.write(file, Count(3))
    assert record.read(file) == Count(3)


def test_a_text_that_mentions_the_key_is_no_format(file):
    record = EssentialRecord(list[str], REMEDY)
    record.write(file, [FORMAT_KEY])
    assert record.read(file) == [FORMAT_KEY]


def test_a_link_is_not_an_own_file(file, tmp_path):
    ESSENTIAL.write(tmp_path / "other", Count(1))
    file.symlink_to(tmp_path / "other")
    assert EssentialRecord(Count, REMEDY, own_file=True).read(file) is None


def test_a_file_beyond_the_limit_is_damaged(file):
    ESSENTIAL.write(file, Count(1000))
    with pytest.raises(UnusableRecord):
        EssentialRecord(Count, REMEDY, bytes_max=8).read(file)


def test_the_declaration_decides_how_the_file_is_written(tmp_path):
    file = tmp_path / "new" / "count.json"
    with pytest.raises(FileNotFoundError):
        HINT.write(file, Count(1))
    HintRecord(Count, mode=0o644, makes_folder=True, indented=True, ends_line=True).write(file, Count(1))
    assert file.read_text() == '{\n  "mails": 1\n}\n'
    assert stat.S_IMODE(file.stat().st_mode) == 0o644


@pytest.mark.parametrize(("storage", "syncs"), [({}, 2), ({"durable": False}, 0)])
def test_the_file_and_its_folder_are_synced_unless_that_is_declined(file, monkeypatch, storage, syncs):
    synced = []
    monkeypatch.setattr(os, "fsync", synced.append)
    monkeypatch.setattr(os, "fdatasync", synced.append)
    HintRecord(Count, **storage).write(file, Count(1))
    assert len(synced) == syncs


@pytest.mark.parametrize("any_value", [False, True])
def test_paths_are_stored_as_text(file, any_value):
    record = EssentialRecord(list[Path], REMEDY, any_value=any_value)
    record.write(file, [Path("/var/mail")])
    assert file.read_text() == '["/var/mail"]'
    assert record.read(file) == [Path("/var/mail")]


def test_a_note_keeps_any_name_and_counts_as_missing_if_it_is_damaged(tmp_path, monkeypatch):
    monkeypatch.setattr(saved_state, "RUN", tmp_path)
    note = Note(tuple[str, float])
    value = (os.fsdecode(b"caf\xe9"), math.inf)
    note.write("name", value)
    assert note.read("name") == value
    for content in (*DAMAGED.values(), b"[1, 2]"):
        (tmp_path / "name").write_bytes(content)
        assert note.read("name") is None


def test_work_with_a_damaged_record_is_still_shown_but_not_resumed(tmp_path, monkeypatch):
    monkeypatch.setattr(work_records, "FOLDER", tmp_path)
    with work_records.running(UnfinishedWork(procedure="node erase", command="hamailctl node erase")):
        pass
    [file] = tmp_path.iterdir()
    file.write_bytes(b"{")
    [work] = work_records.read_all()
    assert str(file) in work.command
    assert not work.comes_first
    assert work_records.find("node erase") is None
