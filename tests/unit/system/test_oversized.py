"""Damaged and oversized files are refused in one sentence, or read in linear time."""

import json

import msgspec
import pytest
from click.testing import CliRunner

from hamail.cli.main import cli
from hamail.config.node_settings import load_node
from hamail.config.problem import ConfigError
from hamail.monitoring.probe import availability, result_records
from hamail.monitoring.probe.run import appending_records
from hamail.system.text import files

HOUR_MS = 3_600_000
START = result_records.RunStart(at_ms=0, run="r", target="t", services={"smtp": "t:25"}, every_ms=100)


def tally(from_ms, to_ms):
    return result_records.Tally(at_ms=to_ms, service="smtp", from_ms=from_ms, checks=1, failed=0)


def lines(*these):
    return b"".join(msgspec.json.encode(record) + b"\n" for record in these)


@pytest.fixture
def ctl(tmp_path):
    def run(command, content):
        file = tmp_path / "file"
        file.write_bytes(content)
        return CliRunner().invoke(cli, ["--socket", str(tmp_path / "none"), *command.split(), str(file), "--json"])

    return run


def test_a_key_with_thousands_of_parts_in_the_settings_of_a_node(tmp_path):
    (tmp_path / "node.toml").write_text('node = "n1"\n' + "a." * 200 + "a = 1\n")
    with pytest.raises(ConfigError) as raised:
        load_node(tmp_path / "node.toml")
    assert [problem.place for problem in raised.value.problems] == [f"{tmp_path}/node.toml:2"]
    assert "128" in raised.value.problems[0].reason


@pytest.mark.parametrize("command", ["availability", "audit verify --file"])
@pytest.mark.parametrize("content", [b"x" * 5001, b'{"x":' + b"[" * 3000 + b"\n"], ids=["endless", "deep"])
def test_a_file_of_records_that_cannot_be_read(ctl, monkeypatch, command, content):
    monkeypatch.setattr(files, "BYTES_MAX", 5000)
    result = ctl(command, content)
    assert isinstance(result.exception, SystemExit) and result.exit_code and json.loads(result.stdout)


def test_an_endless_line_is_not_read_to_its_end(monkeypatch):
    monkeypatch.setattr(files, "BYTES_MAX", 5000)
    with pytest.raises(OSError, match="5000"):
        next(files.read_lines(files.Path("/dev/zero")))


@pytest.mark.parametrize("damage", [b'{"kind":"tally","at_', b"\0" * 40 + b"\n", lines(tally(0, 1e300))])
def test_damaged_records_are_skipped_and_counted(ctl, damage):
    """The start of the second run ends the outage that the first left open, even if its line is damaged."""
    first = lines(START, tally(0, 1000), result_records.OutageStart(at_ms=1100, service="smtp", since_ms=1000))
    result = ctl("availability", first + damage + lines(START, tally(5000, 9000)))
    document = json.loads(result.stdout)
    assert (result.exit_code, document["damaged_lines"], document["availability_percent"]) == (0, 1, 100)


def test_a_probe_begins_a_new_line_after_a_cut_one(tmp_path):
    file = tmp_path / "probe.jsonl"
    for before, between in ((b'{"kind":"ta', b"\n"), (lines(START), b""), (b"", b"")):
        file.write_bytes(before)
        with appending_records(file) as stream:
            result_records.RecordWriter(stream).write(START)
        assert file.read_bytes() == before + between + lines(START)


def test_an_outage_is_compared_only_with_the_spans_that_it_touches():
    class Counted(list):
        looks = 0

        def __getitem__(self, index):
            found = super().__getitem__(index)
            self.looks += len(found) if isinstance(index, slice) else 1
            return found

        def __iter__(self):
            return (self[index] for index in range(len(self)))

    year = Counted((hour * HOUR_MS, hour * HOUR_MS + 1000) for hour in range(8760))
    found = availability.intersect((7 * HOUR_MS + 900, 8 * HOUR_MS + 50), year)
    assert found == [(7 * HOUR_MS + 900, 7 * HOUR_MS + 1000), (8 * HOUR_MS, 8 * HOUR_MS + 50)] and year.looks < 50
