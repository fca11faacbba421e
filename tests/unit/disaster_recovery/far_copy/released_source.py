"""Takes the source of a released version from git's history."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests import ROOT
from tests.released.releases import Release

# The releases were made for Debian's Python. A portable build, which may run the tests, lacks these functions.
MISSING_CALLS = """
import os, signal
from hamail import _todays_libc
for _module, _name in ((os, "memfd_create"), (os, "pidfd_open"), (signal, "pidfd_send_signal")):
    vars(_module).setdefault(_name, getattr(_todays_libc, _name))
"""


def source_of(release: Release, folder: Path) -> Path:
    """Unpack the package `hamail` into the folder, and return its path."""
    archive = ["git", "archive", release.commit, "hamail"]
    done = subprocess.run(archive, cwd=ROOT, capture_output=True, check=False) if shutil.which("git") else None
    if done is None or done.returncode:
        pytest.skip(f"this checkout does not have the commit of {release}")
    subprocess.run(["tar", "-xC", folder], input=done.stdout, check=True)
    (folder / "hamail/_todays_libc.py").write_bytes((ROOT / "hamail/system/libc.py").read_bytes())
    with (folder / "hamail/__init__.py").open("a") as start:
        start.write(MISSING_CALLS)
    return folder / "hamail"
