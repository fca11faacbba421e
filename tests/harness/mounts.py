"""A pytest plugin that gives each process without lab tests a mount namespace of its own.

A new mount namespace, such as that of a booting node or of another test, keeps a copy of every mount that it sees.
A test that ran beside it could then never release its device.
"""

import ctypes
import os
import subprocess

import pytest

from tests.harness.needs import privileged

CLONE_NEWNS = 0x20000
PRIVATE = "mount --make-rprivate / && mkdir -p /run/netns && mount -t tmpfs none /run/netns"


def pytest_collection_finish(session: pytest.Session) -> None:
    if any(item.get_closest_marker("lab") for item in session.items) or not privileged():
        return
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    subprocess.run(["sh", "-c", PRIVATE], check=True)
