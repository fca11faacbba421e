"""Switches the status page on and off: writes its settings, and starts or stops its socket."""

import errno
import grp
import os
from contextlib import suppress
from pathlib import Path

from hamail.admin.page import settings
from hamail.admin.page.choices import PageChoices, PageState, bind_error, choose
from hamail.admin.page.settings import PageSettings
from hamail.admin.procedure.exit_codes import CommandFailed, ExitCode
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.services.base.setup_host import Machine
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.systemd import systemctl

SOCKET = "hamail-page.socket"
SERVICE = "hamail-page.service"
GROUP = "hamail-page"
DROP_IN = Path("/etc/systemd/system/hamail-page.socket.d/listen.conf")
DROP_IN_TEXT = "# Written by `hamailctl page enable`.\n[Socket]\nListenStream=\nListenStream={address}\n"


def current_state(machine: Machine) -> PageState:
    return PageState(settings=_load_settings() if machine.is_unit_active(SOCKET) else None)


class PageSwitch(Procedure[PageState]):
    """The base of `page enable` and `page disable`. An obstacle on the machine ends them with the exit code 1."""

    @property
    def lock_name(self) -> str:
        return "page"

    def _systemctl(self, *words: str) -> None:
        done = self.machine.run(systemctl.command("--quiet", *words))
        if done.code:
            reason = f"systemctl {' '.join(words)} failed: {' '.join(done.stderr.split())}"
            raise CommandFailed(ExitCode.FAILED, reason)

    def _stop(self) -> None:
        self._systemctl("stop", SOCKET, SERVICE)

    def _write_files(self, settings_file: bytes | None, drop_in: bytes | None) -> None:
        """Write each file, or remove it if its content is None."""
        if settings_file is None:
            settings.SETTINGS_FILE.unlink(missing_ok=True)
        else:
            _write(settings.SETTINGS_FILE, settings_file, mode=0o640)
            os.chown(settings.SETTINGS_FILE, -1, _group_id())
        if drop_in is None:
            DROP_IN.unlink(missing_ok=True)
            with suppress(OSError):
                DROP_IN.parent.rmdir()  # The folder stays if the administrator has other files in it.
        else:
            _write(DROP_IN, drop_in, mode=0o644)
        self._systemctl("daemon-reload")


class EnablePage(PageSwitch):
    name = "page enable"

    def __init__(self, context: Context, choices: PageChoices) -> None:
        super().__init__(context)
        self._choices = choices

    def check(self) -> Plan:
        self._chosen = choose(self._choices, _load_settings(), self.cluster)
        wanted = self._chosen.settings
        assert wanted is not None
        _group_id()  # This fails now, before any change, if the page's Unix group is missing.
        self._was_on = self.machine.is_unit_active(SOCKET)
        self._old_settings = _read(settings.SETTINGS_FILE)
        self._old_drop_in = _read(DROP_IN)
        steps = [
            Step("Stopping the page", self._stop),
            Step("Writing its settings", lambda: self._write_settings(wanted)),
            Step("Starting the page", self._start),
        ]
        return Plan(steps=steps, actions=[f"listen on {wanted.listen_address}, now and at every boot"])

    def _write_settings(self, wanted: PageSettings) -> None:
        # The port can only be tested now, because the page itself may have used it.
        if bind_error(wanted.address, wanted.port) == errno.EADDRINUSE:
            reason = f"another program listens on {wanted.listen_address}; choose another port with --listen"
            raise CommandFailed(ExitCode.FAILED, reason)
        drop_in = DROP_IN_TEXT.format(address=wanted.listen_address)
        self._write_files(settings.RECORD.encode(wanted), drop_in.encode())

    def _start(self) -> None:
        self._systemctl("start", SOCKET)
        self._systemctl("enable", "--no-reload", SOCKET)

    def undo(self) -> bool:
        self._stop()
        self._write_files(self._old_settings, self._old_drop_in)
        if self._was_on:
            self._systemctl("start", SOCKET)
        return True

    def result(self) -> PageState:
        return self._chosen


class DisablePage(PageSwitch):
    name = "page disable"

    def check(self) -> Plan:
        steps = [
            Step("Stopping the page", self._stop_permanently),
            Step("Removing its settings", lambda: self._write_files(None, None)),
        ]
        return Plan(steps=steps, actions=["stop the status page, and remove its settings and its password"])

    def _stop_permanently(self) -> None:
        self._stop()
        self._systemctl("disable", "--no-reload", SOCKET)

    def result(self) -> PageState:
        return PageState(settings=None)


def _load_settings() -> PageSettings | None:
    try:
        return settings.load(settings.SETTINGS_FILE)
    except ValueError as error:
        advice = "to start again: hamailctl page disable, then hamailctl page enable"
        raise CommandFailed(ExitCode.FAILED, str(error), reasons=(advice,)) from None


def _group_id() -> int:
    try:
        return grp.getgrnam(GROUP).gr_gid
    except KeyError:
        reason = f"the user {GROUP} is missing; create it with: systemd-sysusers hamail.conf"
        raise CommandFailed(ExitCode.FAILED, reason) from None


def _read(file: Path) -> bytes | None:
    return file.read_bytes() if file.exists() else None


def _write(file: Path, content: bytes, *, mode: int) -> None:
    file.parent.mkdir(mode=0o755, exist_ok=True)
    write_atomically(RealDisk(), file, content, mode=mode)
