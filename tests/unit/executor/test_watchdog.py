"""The watchdog through the real ioctls of a FUSE file, and what happens when the device is missing or odd."""

import asyncio
import errno
import os
import struct
import subprocess
import sys
import threading
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from hamail.executor import watchdog as module
from hamail.executor.executor import Executor
from hamail.executor.watchdog import (
    CONSOLE,
    FEED_WAIT_S,
    WDIOC_GETBOOTSTATUS,
    WDIOC_GETSUPPORT,
    WDIOC_GETTIMEOUT,
    WDIOC_KEEPALIVE,
    WDIOC_SETTIMEOUT,
    Watchdog,
    why_no_reset_after_crash,
)
from tests import ROOT
from tests.harness.needs import lacking
from tests.messages import logged
from tests.steady import wait_until
from tests.unit.executor.world import PATIENCE_S, root_folder

SERVER = ROOT / "tests/unit/executor/fuse_watchdog.py"
NOW_NS = 1000 * 10**9


@pytest.fixture(autouse=True)
def no_hurry(monkeypatch):
    """The watchdog's clocks stand still, and it waits for its thread, unless a test says otherwise."""
    monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: 1000.0))
    monkeypatch.setattr(module, "boottime_ns", lambda: NOW_NS)
    monkeypatch.setattr(module, "OPEN_WAIT_S", PATIENCE_S)
    monkeypatch.setattr(module, "FEED_WAIT_S", PATIENCE_S)


@pytest.fixture(autouse=True)
def console(tmp_path, monkeypatch):
    path = tmp_path / "console"
    path.touch()
    monkeypatch.setattr(module, "CONSOLE", str(path))
    return path


@pytest.fixture
def device():
    if not os.path.exists("/dev/fuse"):
        lacking("/dev/fuse")
    with root_folder() as folder:
        path, log = folder / "watchdog", folder / "log"
        server = subprocess.Popen([sys.executable, str(SERVER), str(path), str(log)])
        try:
            wait_until(lambda: log.exists() and "ready" in log.read_text())
            yield path, lambda: [line.split(maxsplit=1)[1] for line in log.read_text().splitlines()]
        finally:
            subprocess.run(["umount", "-l", str(path)], check=False)
            server.terminate()
            server.wait()


@pytest.mark.privileged
def test_real_ioctls_feed_and_magic_close(device):
    path, log = device
    watchdog = Watchdog(str(path), 3)
    watchdog.arm()
    status = watchdog.status()
    assert (status.armed, status.timeout_s, status.identity, status.detail) == (True, 3, "test watchdog", "")
    assert watchdog.feed_interval_s == 0.75
    watchdog.feed()
    watchdog.feed()
    assert log().count("keepalive") == 2 and "settimeout 3" in log()
    watchdog.disarm()
    wait_until(lambda: log()[-1] == "closed, disarmed")
    assert not watchdog.status().armed


@pytest.mark.slow
@pytest.mark.privileged
def test_starved_watchdog_expires_and_cannot_be_disarmed(device, expect_message):
    path, log = device
    watchdog = Watchdog(str(path), 1)
    watchdog.arm()
    watchdog.starve("a test")
    watchdog.feed()
    watchdog.disarm()
    watchdog.starve("another reason")
    assert not watchdog.status().armed
    expect_message(watchdog.status().detail, "test")
    wait_until(lambda: "expired" in log())
    assert "keepalive" not in log() and "write" not in log()


@pytest.mark.privileged
def test_busy_device(device, expect_message):
    path, _log = device
    first = Watchdog(str(path), 3)
    first.arm()
    second = Watchdog(str(path), 3)
    second.arm()
    assert not second.status().armed
    expect_message(second.status().detail)
    assert "busy" in second.status().detail
    first.disarm()
    wait_until(lambda: second.feed() or second.status().armed)
    second.disarm()


def test_missing_device_and_none(tmp_path, expect_message):
    watchdog = Watchdog(str(tmp_path / "nothing"), 5)
    watchdog.arm()
    watchdog.feed()
    assert not watchdog.status().armed
    expect_message(watchdog.status().detail)
    none = Watchdog(None, 5)
    none.arm()
    none.feed()
    none.disarm()
    expect_message(none.status().detail)


def test_timeout_is_what_the_driver_says(tmp_path):
    (tmp_path / "watchdog").touch()

    def ioctl(_fd, request, data):
        if request == WDIOC_GETSUPPORT:
            return struct.pack("=II32s", 0, 0, b"coarse")
        if request == WDIOC_GETTIMEOUT:
            return struct.pack("=i", 8)  # it can only do multiples of 8
        return data

    watchdog = Watchdog(str(tmp_path / "watchdog"), 5, ioctl)
    watchdog.arm()
    assert watchdog.status().timeout_s == 8 and watchdog.status().armed


def test_a_driver_that_cannot_be_disarmed_gets_all_the_time_that_it_takes(tmp_path, monkeypatch, expect_message):
    """What else a shutdown has to stop may need longer than hamail's timeout."""
    (tmp_path / "watchdog").touch()
    timeouts = []

    def ioctl(_fd, request, data):
        if request == WDIOC_SETTIMEOUT:
            (wanted,) = struct.unpack("=i", data)
            if wanted > 255:
                raise OSError(errno.EINVAL, "Invalid argument")
            timeouts.append(wanted)
        return struct.pack("=II32s", 0, 0, b"") if request == WDIOC_GETSUPPORT else struct.pack("=i", timeouts[-1])

    monkeypatch.setattr("hamail.executor.watchdog.has_nowayout", lambda _device: True)
    watchdog = Watchdog(str(tmp_path / "watchdog"), 5, ioctl)
    watchdog.arm()
    watchdog.disarm()
    assert timeouts == [5, 120]
    expect_message(watchdog.status().detail, "120")


def test_device_without_watchdog_ioctls_is_not_armed(tmp_path, expect_message):
    (tmp_path / "watchdog").touch()
    watchdog = Watchdog(str(tmp_path / "watchdog"), 5)
    watchdog.arm()
    assert not watchdog.status().armed
    expect_message(watchdog.status().detail)


def test_driver_without_keepalive_is_fed_by_writing(tmp_path):
    (tmp_path / "watchdog").touch()

    def ioctl(_fd, request, data):
        if request not in (WDIOC_GETSUPPORT, WDIOC_SETTIMEOUT, WDIOC_GETTIMEOUT):
            raise OSError(errno.ENOTTY, "no such ioctl")
        return struct.pack("=II32s", 0, 0, b"old") if request == WDIOC_GETSUPPORT else struct.pack("=i", 5)

    watchdog = Watchdog(str(tmp_path / "watchdog"), 5, ioctl)
    watchdog.arm()
    watchdog.feed()
    assert (tmp_path / "watchdog").read_bytes() == b"\0"


def test_late_feed_is_warned_about(tmp_path, caplog, expect_message):
    (tmp_path / "watchdog").touch()

    def ioctl(_fd, request, _data):
        return struct.pack("=II32s", 0, 0, b"x") if request == WDIOC_GETSUPPORT else struct.pack("=i", 5)

    watchdog = Watchdog(str(tmp_path / "watchdog"), 5, ioctl)
    watchdog.arm()
    watchdog._fed_at_s -= 3.5
    watchdog.feed()
    expect_message(logged(caplog, "WARNING"), "3.50", "5")


class Board:
    """A driver that waits for its device, as that of a management board does."""

    def __init__(self, folder, options=0x8180, identity=b"board"):
        (folder / "board").touch()
        self.answers, self.fed, self.support = threading.Event(), 0, struct.pack("=II32s", options, 0, identity)
        self.answers.set()
        self.watchdog = Watchdog(str(folder / "board"), 5, self.ioctl)

    def ioctl(self, _fd, request, _data):
        self.answers.wait(PATIENCE_S)
        self.fed += request == WDIOC_KEEPALIVE
        return self.support if request == WDIOC_GETSUPPORT else struct.pack("=i", 5)


def test_a_device_that_does_not_answer_holds_nobody_up(tmp_path, monkeypatch, expect_message):
    board = Board(tmp_path)
    board.watchdog.arm()
    board.watchdog.feed()
    assert board.fed == 1
    board.answers.clear()
    with monkeypatch.context() as patch:
        patch.setattr(module, "FEED_WAIT_S", FEED_WAIT_S)
        patch.setattr(board.watchdog, "_run_in_thread", asked := Mock(wraps=board.watchdog._run_in_thread))
        for _time in range(100):
            board.watchdog.feed()
    assert board.fed == 1 and sum(call.args[1] for call in asked.call_args_list) < 0.5
    board.watchdog._pending_since_s -= 1.5
    assert not board.watchdog.status().armed
    expect_message(board.watchdog.status().detail)
    board.answers.set()
    wait_until(lambda: board.watchdog.status().armed)
    assert board.fed == 2, "what was said meanwhile is void"
    board.watchdog.feed()
    assert board.fed == 3


def test_nothing_is_fed_after_the_moment_at_which_a_group_had_to_be_stopped(tmp_path):
    board = Board(tmp_path)
    board.watchdog.arm()
    board.watchdog.feed(until_ns=NOW_NS + 10**9)
    board.watchdog.feed(until_ns=NOW_NS - 1)
    assert board.fed == 1


def test_opening_and_closing_do_not_hang_either(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "OPEN_WAIT_S", 0.05)
    monkeypatch.setattr(module, "FEED_WAIT_S", FEED_WAIT_S)
    board = Board(tmp_path)
    board.answers.clear()
    board.watchdog.arm()
    assert not board.watchdog.status().armed
    board.answers.set()
    wait_until(lambda: board.watchdog.status().armed and board.watchdog._pending_since_s is None)
    board.answers.clear()
    board.watchdog.feed()
    board.watchdog.disarm()
    assert board.fed == 0 and board.watchdog.status().detail != "disarmed", "it has not waited for the device"
    board.answers.set()
    wait_until(lambda: board.watchdog.status().detail == "disarmed")


def test_a_watchdog_that_only_raises_an_alarm_does_not_count(tmp_path, expect_message):
    board = Board(tmp_path, options=0x8000 | 0x0400 | 0x0080, identity=b"iamt_wdt")
    board.watchdog.arm()
    assert not board.watchdog.status().armed
    expect_message(board.watchdog.status().detail)


def test_what_stops_when_it_is_closed_does_not_count_unless_nothing_can_stop_it(tmp_path, expect_message):
    expect_message(why_no_reset_after_crash("/dev/watchdog1", "some", 0x8080, tmp_path))
    for number in (0, 1):
        (tmp_path / f"sys/class/watchdog/watchdog{number}").mkdir(parents=True)
    (tmp_path / "sys/class/watchdog/watchdog1/nowayout").write_text("1\n")
    assert why_no_reset_after_crash("/dev/watchdog1", "some", 0x8080, tmp_path) == ""
    expect_message(why_no_reset_after_crash("/dev/watchdog0", "some", 0x8080, tmp_path))


def test_a_management_board_counts_unless_it_is_told_to_do_nothing(tmp_path):
    assert why_no_reset_after_crash("/dev/watchdog", "IPMI", 0, tmp_path) == ""
    (tmp_path / "sys/module/ipmi_watchdog/parameters").mkdir(parents=True)
    (tmp_path / "sys/module/ipmi_watchdog/parameters/action").write_text("none\n")
    assert "action=reset" in why_no_reset_after_crash("/dev/watchdog", "IPMI", 0, tmp_path)


@pytest.mark.parametrize(
    ("file", "text"),
    [
        ("etc/modprobe.d/softdog.conf", "# a test\noptions softdog soft_margin=60 soft_noboot=1\n"),
        ("proc/cmdline", "root=/dev/sda1 softdog.soft_noboot=1 quiet\n"),
    ],
)
def test_a_softdog_that_only_writes_to_the_log_does_not_count(tmp_path, file, text, expect_message):
    assert why_no_reset_after_crash("/dev/watchdog", "Software Watchdog", 0x8180, tmp_path) == ""
    (tmp_path / file).parent.mkdir(parents=True)
    (tmp_path / file).write_text(text)
    expect_message(why_no_reset_after_crash("/dev/watchdog", "Software Watchdog", 0x8180, tmp_path))
    (tmp_path / file).write_text(text.replace("soft_noboot=1", "soft_noboot=0"))
    assert why_no_reset_after_crash("/dev/watchdog", "Software Watchdog", 0x8180, tmp_path) == ""


class Driver:
    """A driver of the kernel's watchdog framework. Its device appears with `load`."""

    def __init__(self, folder, timeout_s=30, refusal=0, boot_status=0):
        self.path = folder / "watchdog"
        self.timeout_s = timeout_s  # With 0, the driver does not know its timeout.
        self.refusal = refusal  # The error with which it refuses every new timeout.
        self.boot_status = boot_status  # With None, it lacks that ioctl.
        self.answers = threading.Event()
        self.answers.set()
        self.watchdog = Watchdog(str(self.path), 5, self.ioctl)

    def load(self):
        self.path.touch()

    def ioctl(self, _fd, request, data):
        self.answers.wait(PATIENCE_S)
        if request == WDIOC_GETSUPPORT:
            return struct.pack("=II32s", 0x8180, 0, b"driver")
        if request == WDIOC_GETBOOTSTATUS and self.boot_status is None:
            raise OSError(errno.ENOTTY, os.strerror(errno.ENOTTY))
        if request == WDIOC_GETBOOTSTATUS:
            return struct.pack("=i", self.boot_status)
        if request == WDIOC_SETTIMEOUT and self.refusal:
            raise OSError(self.refusal, os.strerror(self.refusal))
        if request == WDIOC_SETTIMEOUT:
            (self.timeout_s,) = struct.unpack("=i", data)
        if request == WDIOC_GETTIMEOUT and not self.timeout_s:
            raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))
        return struct.pack("=i", self.timeout_s)


def test_a_device_that_appears_late_is_armed_then(tmp_path, caplog):
    driver = Driver(tmp_path)
    driver.watchdog.arm()
    driver.watchdog.feed()
    driver.watchdog.feed()
    assert not driver.watchdog.status().armed
    assert [record.levelname for record in caplog.records] == ["ERROR"]
    driver.load()
    driver.watchdog.feed()
    status = driver.watchdog.status()
    assert (status.armed, status.detail, status.timeout_s, driver.timeout_s) == (True, "", 5, 5)


@pytest.mark.parametrize("why", ["never armed", "deadline passed", "starved", "disarmed"])
def test_a_late_device_is_not_opened_when_it_must_not_be_fed(tmp_path, why):
    driver = Driver(tmp_path)
    if why != "never armed":
        driver.watchdog.arm()
    if why == "starved":
        driver.watchdog.starve("a test")
    if why == "disarmed":
        driver.watchdog.disarm()
    driver.load()
    driver.watchdog.feed(NOW_NS if why == "deadline passed" else None)
    assert (driver.timeout_s, driver.watchdog.status().identity) == (30, "")


def test_a_device_that_is_being_opened_is_disarmed_too(tmp_path, monkeypatch):
    """Otherwise it would reset a machine on which hamail was stopped in good order."""
    monkeypatch.setattr(module, "FEED_WAIT_S", 0)
    driver = Driver(tmp_path)
    driver.watchdog.arm()
    driver.load()
    driver.answers.clear()
    driver.watchdog.feed()
    assert driver.watchdog.feed_interval_s < 1, "its timeout may turn out to be a second"
    monkeypatch.setattr(module, "OPEN_WAIT_S", 0)
    driver.watchdog.disarm()
    driver.answers.set()
    wait_until(lambda: driver.path.read_bytes() == b"V")


def test_the_executor_feeds_a_late_device_as_often_as_its_real_timeout_needs(tmp_path, monkeypatch):
    driver = Driver(tmp_path, timeout_s=1, refusal=errno.EINVAL)
    driver.watchdog.arm()
    pauses_s = []

    async def pause(seconds):
        pauses_s.append(seconds)
        if driver.path.exists():
            raise InterruptedError
        driver.load()

    monkeypatch.setattr(asyncio, "sleep", pause)
    with pytest.raises(InterruptedError):
        asyncio.run(Executor.run(Mock(watchdog=driver.watchdog, feed=driver.watchdog.feed)))
    assert pauses_s == [1, 0.25]


@pytest.mark.parametrize("refusal", [errno.EINVAL, errno.EOPNOTSUPP])
def test_a_driver_that_refuses_the_timeout_is_reported_with_its_own(tmp_path, caplog, expect_message, refusal):
    driver = Driver(tmp_path, refusal=refusal)
    driver.load()
    driver.watchdog.arm()
    status = driver.watchdog.status()
    assert (status.armed, status.timeout_s) == (True, 30)
    expect_message(logged(caplog, "WARNING"), "30", "5")


def test_a_driver_that_does_not_know_its_timeout_does_not_count(tmp_path):
    driver = Driver(tmp_path, timeout_s=0, refusal=errno.EOPNOTSUPP)
    driver.load()
    driver.watchdog.arm()
    assert not driver.watchdog.status().armed


@pytest.mark.parametrize(("boot_status", "caused"), [(0, False), (0x20, True), (0x01, False), (None, False)])
def test_the_boot_status_shows_whether_the_watchdog_has_reset_the_machine(tmp_path, boot_status, caused):
    driver = Driver(tmp_path, boot_status=boot_status)
    driver.load()
    driver.watchdog.arm()
    status = driver.watchdog.status()
    assert (status.armed, status.caused_boot) == (True, caused)


def test_the_reason_for_a_reset_goes_to_the_console_which_the_unit_allows(tmp_path, console):
    driver = Driver(tmp_path)
    driver.load()
    driver.watchdog.arm()
    driver.watchdog.starve("a-reason")
    wait_until(lambda: "a-reason" in console.read_text())
    unit = (ROOT / "systemd/hamail-executor.service").read_text().splitlines()
    assert f"DeviceAllow={CONSOLE} w" in unit
