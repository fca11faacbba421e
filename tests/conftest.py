"""For all tests."""

import ctypes
import gc
import os
import signal
import time

import click
import pytest
from hypothesis import HealthCheck, settings
from msgspec.structs import replace

from hamail.api.server.access_control import peer_credentials
from hamail.services.docker import inside
from tests.steady import SteadyClock

pytest_plugins = [
    "tests.screens",
    "tests.messages",
    *(f"tests.harness.{name}" for name in ("levels", "debian", "needs", "results", "labs", "loopback", "mounts")),
    "tests.unit.procedures.plugin",
]

# A failed assertion in a helper module shows its values, as one in a test does.
pytest.register_assert_rewrite("tests.unit")

# The collected tests are millions of objects, which Python would otherwise search for garbage again and again.
gc.set_threshold(50_000, 20, 100)

# No result may depend on the time zone of this machine. Tests about zones set their own.
os.environ["TZ"] = "UTC"
time.tzset()

# A shell starts what it puts into the background with SIGINT ignored, and so would be every program that a test starts
# and interrupts as a person does with Ctrl-C.
signal.signal(signal.SIGINT, signal.default_int_handler)

# The same examples in every run, however long they take. To try others: --hypothesis-profile=default
settings.register_profile("steady", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("steady")

LIBC = ctypes.CDLL(None)
PR_SET_DUMPABLE = 4


def pytest_runtest_teardown():
    """A daemon's `main` forbids core dumps. Without root, that hides this process's open files from later tests."""
    LIBC.prctl(PR_SET_DUMPABLE, 1, 0, 0, 0)


def pytest_collection_finish():
    gc.freeze()


@pytest.fixture(scope="session", autouse=True)
def administrator():
    """Let the control API take the user who runs the tests for root, the only user who may change a cluster."""

    def as_root(connection):
        peer = peer_credentials(connection)
        return replace(peer, uid=0) if peer.uid == os.getuid() else peer

    with pytest.MonkeyPatch.context() as patch:
        if os.getuid() != 0:
            patch.setattr("hamail.api.server.command_handlers.peer_credentials", as_root)
        yield


@pytest.fixture(scope="session", autouse=True)
def help_option_of_this_call():
    """Click caches a command's help option. Without this, a test that inspects commands would remove -h for others."""
    cached = click.Command.get_help_option

    def get_help_option(command, context):
        known = command._help_option
        if known is not None and set(known.opts) != set(command.get_help_option_names(context)):
            command._help_option = None
        return cached(command, context)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(click.Command, "get_help_option", get_help_option)
        yield


@pytest.fixture
async def steady_clock(monkeypatch):
    return SteadyClock(monkeypatch)


@pytest.fixture(autouse=True)
def programs_of_this_machine():
    """A test that has opened the store of a stack must not send the next test's programs into containers."""
    yield
    inside.look_in_containers(None)
