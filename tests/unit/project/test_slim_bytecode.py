"""The package's bytecode behaves like its source."""

import re
import subprocess
import sys
from pathlib import Path

from tests import ROOT
from tools import slim_bytecode

SAMPLE = '''\
import dataclasses

@dataclasses.dataclass
class Lease:
    """Its own words."""
    epoch: int

def check(lease: Lease) -> None:
    """Its own words."""
    assert lease.epoch

try:
    check(Lease(epoch=0))
except AssertionError as error:
    print(error.__traceback__.tb_next.tb_lineno, "own" in check.__doc__, bool(check.__annotations__))
'''


def test_fields_assertions_and_lines_stay_and_an_edited_source_wins(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(sys, "pycache_prefix", None)
    source = tmp_path / "hamail/core/sample.py"
    source.parent.mkdir(parents=True)
    source.write_text(SAMPLE)
    slim_bytecode.compile_packages(tmp_path, Path("/usr/lib"))
    command = [sys.executable, "-Ec", "import sample"]
    assert subprocess.check_output(command, cwd=source.parent).split() == [b"10", b"False", b"False"]
    source.write_text(f"\n{SAMPLE}")
    assert subprocess.check_output(command, cwd=source.parent).split() == [b"11", b"True", b"True"]


def test_no_slimmed_code_reads_what_is_left_out() -> None:
    reader = re.compile(r"__doc__|__annotations__|get_type_hints|singledispatch|import inspect\b|json\.schema")
    files = [path for package in slim_bytecode.PACKAGES for path in (ROOT / "hamail" / package).rglob("*.py")]
    assert [path for path in files if reader.search(path.read_text())] == []
