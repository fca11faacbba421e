"""Takes the source of a released version from git's history."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests import ROOT
from tests.released.releases import Release


def source_of(release: Release, folder: Path) -> Path:
    """Unpack the package `hamail` into the folder, and return its path."""
    archive = ["git", "archive", release.commit, "hamail"]
    done = subprocess.run(archive, cwd=ROOT, capture_output=True, check=False) if shutil.which("git") else None
    if done is None or done.returncode:
        pytest.skip(f"this checkout does not have the commit of {release}")
    subprocess.run(["tar", "-xC", folder], input=done.stdout, check=True)
    return folder / "hamail"
