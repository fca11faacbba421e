"""Operates the hardware watchdog, which resets the machine unless it is fed regularly.

If the executor hangs or cannot stop a group, mail could keep running here while another node starts it. So a configured
watchdog is armed when the executor starts, and is disarmed ("magic close") only after every group is verified as
stopped. Each feed needs a fresh permission from the event loop, and no feed happens after the time by which a group had
to be stopped. The machine then resets within the watchdog's timeout.

Some drivers block for seconds, for example while a management board restarts. So a thread operates the device, and a
blocked driver does not block the event loop. On some platforms the device is not a character device.

To starve the watchdog is to stop feeding it on purpose. A driver that was loaded with nowayout can never be stopped.
"""

import fcntl
import logging
import os
import struct
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from hamail.core.model.executor_messages import WatchdogStatus
from hamail.executor.clock import NS_PER_S, boottime_ns
from hamail.system.tasks import Worker
from hamail.system.watchdog_nowayout import has_nowayout

WDIOC_GETSUPPORT = 0x80285700  # The ioctls of linux/watchdog.h.
WDIOC_GETBOOTSTATUS = 0x80045702
WDIOC_KEEPALIVE = 0x80045705
WDIOC_SETTIMEOUT = 0xC0045706
WDIOC_GETTIMEOUT = 0x80045707
CARD_RESET = 0x0020  # A flag of the boot status: the watchdog has caused the last boot.
ALARM_ONLY = 0x0400  # An option flag: the watchdog only raises an alarm, and does not reset the machine.
# An option flag: the watchdog stops only if "V" is written before the device is closed. So the watchdog keeps running
# if the executor crashes.
MAGIC_CLOSE = 0x0100
_SUPPORT = struct.Struct("=II32s")  # struct watchdog_info: options, firmware version, identity.
_INT = struct.Struct("=i")
_MAGIC = b"V"
CONSOLE = "/dev/console"
FEED_INTERVAL_MAX_S = 1.0
SHORTEST_TIMEOUT_S = 1  # The kernel counts timeouts in whole seconds.
# A warning is logged if the time between two feeds exceeds this fraction of the watchdog's timeout.
LATE_FEED_FRACTION = 0.6
# How long the event loop waits for the watchdog device to open or close. This is shorter than the time after which
# systemd considers the executor hung.
OPEN_WAIT_S = 2.0
FEED_WAIT_S = 0.02
# How long a feed that the event loop has permitted may be delayed. After that, the feeding thread skips it.
FEED_PERMISSION_NS = NS_PER_S
# The timeouts to set when the executor closes the watchdog. The first value that the driver accepts is used. A long
# timeout is needed because a watchdog with nowayout cannot be stopped, and keeps counting while the machine shuts down.
SHUTDOWN_TIMEOUTS_S = (600, 300, 120, 60, 30)
# A call to the watchdog device that takes longer than this is reported. With such a slow device, the reset might come
# later than the other nodes expect.
SLOW_S = 1.0

log = logging.getLogger("hamail.executor.watchdog")
Ioctl = Callable[[int, int, bytes], bytes]


class Watchdog:
    """Arms, feeds and disarms a watchdog device. A device that appears late, or is busy at first, is armed then."""

    def __init__(
        self,
        device: str | None,
        timeout_s: int,
        ioctl: Ioctl = fcntl.ioctl,
        hand: Callable[[Callable[[], None]], threading.Event] | None = None,
    ) -> None:
        self._device = device
        self._ioctl = ioctl
        # This hands work to the watchdog's thread, and returns an event that is set when the work is done.
        self._submit = hand or Worker("watchdog").submit
        # The time at which the currently running call to the device began, or None if no call is running.
        self._pending_since_s: float | None = None
        self._should_be_armed = False  # True from `arm` to `disarm`, even if the device could not be opened yet.
        self._fd = -1
        # True if the device reports that it has caused the last boot, by resetting the machine.
        self._caused_boot = False
        self._timeout_s = timeout_s
        self._identity = ""
        # Why the watchdog does not count as armed, or "".
        self._detail = "no watchdog device is configured" if not device else "not opened yet"
        # Why the watchdog is no longer fed, or "".
        self._starved = ""
        self._fed_at_s = 0.0

    def arm(self) -> None:
        """Open the device, which starts it, and set its timeout. After a failure, `status().detail` has the reason."""
        self._should_be_armed = bool(self._device)
        if self._should_be_armed and not self._run_in_thread(self._open, OPEN_WAIT_S):
            log.error("watchdog %s does not answer; it is armed as soon as it does", self._device)

    def _run_in_thread(self, work: Callable[[], None], wait_s: float) -> bool:
        """Run `work` in the watchdog's thread, and return whether it finished within `wait_s`.

        Unfinished work continues, and no other call is made to the device meanwhile.
        """

        def run_work() -> None:
            try:
                work()
            finally:
                self._pending_since_s = None

        self._pending_since_s = time.monotonic()
        return self._submit(run_work).wait(wait_s)

    def _open(self) -> None:
        assert self._device
        try:
            descriptor = os.open(self._device, os.O_WRONLY | os.O_CLOEXEC)
        except OSError as error:
            self._report_failed_open(error)
            return
        self._fed_at_s = time.monotonic()
        try:
            objection = self._configure(descriptor)
        except OSError as error:
            self._detail = f"watchdog {self._device} does not support the watchdog ioctls: {error.strerror}"
        else:
            self._detail = f"watchdog {self._device} ({self._identity}) {objection}" if objection else ""
        self._read_boot_status(descriptor)
        self._fd = descriptor
        if self._detail:
            log.error("%s; it is fed, but does not count as armed", self._detail)
        else:
            log.info("watchdog %s (%s) armed with %d s", self._device, self._identity, self._timeout_s)

    def _report_failed_open(self, error: OSError) -> None:
        detail = f"watchdog {self._device} cannot be opened: {error.strerror}"
        if isinstance(error, FileNotFoundError):
            detail += " (load its driver, e.g. softdog, or correct watchdog_device)"
        if detail != self._detail:
            log.error("%s; it is armed as soon as it can be opened", detail)
        self._detail = detail

    def _configure(self, descriptor: int) -> str:
        """Set the timeout. Return why the watchdog would not reset this machine, or "". Raises OSError."""
        options, _version, identity = _SUPPORT.unpack(self._ioctl(descriptor, WDIOC_GETSUPPORT, bytes(_SUPPORT.size)))
        self._identity = identity.split(b"\0")[0].decode(errors="replace")
        try:
            self._set_timeout(descriptor)
        except OSError as error:
            return f"does not report its timeout ({error.strerror}): use another one"
        return why_no_reset_after_crash(self._device or "", self._identity, options)

    def _set_timeout(self, descriptor: int) -> None:
        """Request the configured timeout, and adopt the one that the driver really uses. Raises OSError.

        A driver may round the value, or refuse it and keep its own. hamaild does not rely on a watchdog whose real
        timeout is longer than the other nodes wait.
        """
        wanted_s = self._timeout_s
        outcome = "has rounded it"
        try:
            self._ioctl(descriptor, WDIOC_SETTIMEOUT, _INT.pack(wanted_s))
        except OSError as error:
            outcome = f"has refused it ({error.strerror})"
        self._timeout_s = self._read_number(descriptor, WDIOC_GETTIMEOUT)
        if self._timeout_s != wanted_s:
            text = "watchdog %s resets after %d s: watchdog_timeout is %d s, but the driver %s"
            log.warning(text, self._device, self._timeout_s, wanted_s, outcome)

    def _read_boot_status(self, descriptor: int) -> None:
        with suppress(OSError):  # Some drivers do not know why the machine has booted.
            self._caused_boot = bool(self._read_number(descriptor, WDIOC_GETBOOTSTATUS) & CARD_RESET)
        if self._caused_boot:
            log.warning("watchdog %s (%s) has caused the last boot of this machine", self._device, self._identity)

    def _read_number(self, descriptor: int, request: int) -> int:
        (number,) = _INT.unpack(self._ioctl(descriptor, request, _INT.pack(0)))
        return int(number)

    @property
    def feed_interval_s(self) -> float:
        # While the device is being opened, its real timeout is not known yet.
        is_opening = self._fd < 0 and self._pending_since_s is not None
        timeout_s = SHORTEST_TIMEOUT_S if is_opening else self._timeout_s
        return min(FEED_INTERVAL_MAX_S, timeout_s / 4)

    def feed(self, until_ns: int | None = None) -> None:
        """Feed the watchdog, which postpones the reset by one timeout. Open the device if `arm` could not.

        Do nothing if `starve` has been called, or if the device does not answer. `until_ns` is the CLOCK_BOOTTIME time
        from which the watchdog must not be fed.
        """
        if not self._should_be_armed or self._starved or self._pending_since_s is not None:
            return
        expires_ns = boottime_ns() + FEED_PERMISSION_NS
        last_ns = expires_ns if until_ns is None else min(until_ns, expires_ns)
        self._run_in_thread(lambda: self._feed_before(last_ns), FEED_WAIT_S)

    def _feed_before(self, last_ns: int) -> None:
        # Opening the device feeds it too, so both need the permission.
        if self._starved or boottime_ns() >= last_ns:
            return
        if self._fd < 0:
            self._open()
        else:
            self._keep_alive()

    def _keep_alive(self) -> None:
        now_s = time.monotonic()
        late_s = now_s - self._fed_at_s
        if late_s > LATE_FEED_FRACTION * self._timeout_s:
            log.warning("watchdog fed late: after %.2f s of %d s", late_s, self._timeout_s)
        try:
            self._ioctl(self._fd, WDIOC_KEEPALIVE, _INT.pack(0))
        except OSError:
            try:
                # The ioctl has failed, so write to the device instead. Every driver counts a write as a feed.
                os.write(self._fd, b"\0")
            except OSError as error:
                self._detail = f"watchdog {self._device} cannot be fed: {error.strerror}"
                log.critical("%s", self._detail)
                return
        self._fed_at_s = now_s

    def starve(self, why: str) -> None:
        """Stop feeding the watchdog permanently, so that the machine resets within the timeout."""
        if self._starved:
            return
        self._starved = why
        if self._fd < 0:
            log.critical("%s; there is no armed watchdog to reset this machine", why)
        else:
            log.critical("%s; the watchdog is not fed any more and resets this machine in %d s", why, self._timeout_s)
            last_words = f"hamail: {why}; this machine is reset in {self._timeout_s} s\n"
            # A serial console can block for seconds, and the event loop may still have groups to stop.
            self._submit(lambda: _write_to_console(last_words))

    @property
    def will_reset(self) -> bool:
        """True if the watchdog is no longer fed, and will certainly reset this machine within its timeout."""
        return self._fd >= 0 and bool(self._starved)

    def disarm(self) -> None:
        """Switch the watchdog off with a "magic close". Do nothing if a reset is already intended (`starve`)."""
        if not self._should_be_armed or self._starved:
            return
        self._should_be_armed = False
        # The thread may be opening the device just now, so only the thread can find out whether it is open.
        if not self._run_in_thread(self._close, OPEN_WAIT_S):
            log.critical("watchdog %s does not answer: it may still reset this machine", self._device)

    def _close(self) -> None:
        if self._fd < 0:
            return
        left_s = self._set_shutdown_timeout()
        try:
            os.write(self._fd, _MAGIC)
        except OSError as error:
            log.error("watchdog %s cannot be disarmed: %s", self._device, error.strerror)  # noqa: TRY400
        os.close(self._fd)
        self._fd = -1
        self._detail = "disarmed"
        if has_nowayout(self._device or ""):
            self._detail = f"cannot be disarmed (nowayout): it resets this machine in {left_s} s unless it is triggered"
            log.warning("watchdog %s %s", self._device, self._detail)

    def _set_shutdown_timeout(self) -> int:
        for timeout_s in SHUTDOWN_TIMEOUTS_S:
            with suppress(OSError):
                self._ioctl(self._fd, WDIOC_SETTIMEOUT, _INT.pack(timeout_s))
                return timeout_s
        return self._timeout_s

    def status(self) -> WatchdogStatus:
        problem = self._detail
        if not problem and (since_s := self._pending_since_s) is not None and time.monotonic() - since_s > SLOW_S:
            problem = f"watchdog {self._device} ({self._identity}) does not answer: its driver waits for the device"
        detail = f"not fed any more: {self._starved}" if self._starved else problem
        return WatchdogStatus(
            device=self._device or "",
            armed=self._fd >= 0 and not detail,
            timeout_s=self._timeout_s if self._fd >= 0 else 0,
            identity=self._identity,
            detail=detail,
            starved=self.will_reset and not problem,
            caused_boot=self._caused_boot,
        )


def why_no_reset_after_crash(device: str, identity: str, options: int, root: Path = Path("/")) -> str:
    """Return why the watchdog would not reset this machine after a crash of the executor, or "" if it would.

    A crash closes the device. A driver in the kernel's watchdog framework then stops the watchdog, unless the driver
    supports "magic close" or was loaded with nowayout. The IPMI driver does not use that framework: it reports no
    options, and keeps running after a crash.
    """
    if options & ALARM_ONLY:
        return "only raises an alarm, and never resets this machine: use another one"
    if identity == "Software Watchdog" and _module_option("softdog", "soft_noboot", root) not in ("", "0"):
        return "only writes to the log when its time is up: load softdog without soft_noboot"
    if identity == "IPMI":
        action = _read_setting(root / "sys/module/ipmi_watchdog/parameters/action")
        return "does nothing when its time is up: load ipmi_watchdog with action=reset" if action == "none" else ""
    if not options or options & MAGIC_CLOSE:
        return ""
    if has_nowayout(device, root):
        return ""
    return "stops automatically when hamail-executor dies: load its driver with nowayout=1, or use another one"


def _module_option(module: str, option: str, root: Path) -> str:
    """Return the value of a kernel module's option from modprobe.d or the kernel's command line, or "".

    This is needed for options that sysfs does not show.
    """
    words = _read_setting(root / "proc/cmdline").split()
    values = [word.partition("=")[2] for word in words if word.startswith(f"{module}.{option}=")]
    for folder in ("usr/lib/modprobe.d", "run/modprobe.d", "etc/modprobe.d"):
        for file in sorted((root / folder).glob("*.conf")):
            lines = (line.split() for line in _read_setting(file).splitlines())
            options = [word for line in lines if line[:2] == ["options", module] for word in line[2:]]
            values += [word.partition("=")[2] for word in options if word.startswith(f"{option}=")]
    return values[-1] if values else ""


def _read_setting(path: Path) -> str:
    try:
        return path.read_text().strip()
    except OSError:
        return ""


def _write_to_console(line: str) -> None:
    """Write a line to the console, because the journal may not reach the disk before the reset."""
    try:
        descriptor = os.open(CONSOLE, os.O_WRONLY | os.O_NOCTTY | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError:
        return
    try:
        os.write(descriptor, line.encode())
    except OSError:
        return
    finally:
        os.close(descriptor)
