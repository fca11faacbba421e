"""`page enable` and `page disable`."""

import os
from types import SimpleNamespace

from hamail.admin import local_node
from hamail.admin.page import settings, switch
from hamail.admin.page.choices import PageChoices
from hamail.admin.page.switch import DisablePage, EnablePage
from hamail.api.client import ControlClient
from hamail.services.base.setup_host import Machine
from hamail.system.programs import Result
from tests.steady import reserve_port
from tests.unit.admin.setup.migration_kit import write
from tests.unit.procedures.kit import Scene, files_in, kill_point


class PageMachine(Machine):
    """systemd, as far as the page's socket goes. Each verb in `failing` fails once."""

    def __init__(self, folder, patch):
        super().__init__(folder, self._systemctl)
        self.on = False
        self.at_boot = False
        self.loaded = ""
        self.failing = []
        patch.setattr(switch, "DROP_IN", folder / "socket.d/listen.conf")
        patch.setattr(switch.grp, "getgrnam", lambda _: SimpleNamespace(gr_gid=os.getgid()))
        patch.setattr(settings, "SETTINGS_FILE", folder / "page.json")
        patch.setattr(local_node, "NODE_CONFIG", folder / "node.toml")
        patch.setattr("socket.getfqdn", lambda: "n3.example.org")

    def _systemctl(self, words):
        verb = next(word for word in words[1:] if not word.startswith("-"))
        if verb == "is-active":
            return Result("systemctl", 0 if self.on else 3)
        kill_point()
        if verb in self.failing:
            self.failing.remove(verb)
            return Result("systemctl", 1)
        if verb in ("start", "stop"):
            self.on = verb == "start"
        if verb in ("enable", "disable"):
            self.at_boot = verb == "enable"
        if verb == "daemon-reload":
            self.loaded = switch.DROP_IN.read_text() if switch.DROP_IN.exists() else ""
        return Result("systemctl", 0)


class PageScene(Scene):
    def __init__(self, folder, patch):
        self.machine = PageMachine(folder, patch)
        self.cluster = ControlClient(folder / "no.sock")
        self.port = reserve_port()
        write(settings.SETTINGS_FILE, '{"password": null}')
        write(switch.DROP_IN, "old")
        self.machine.on = True

    def snapshot(self):
        return files_in(self.machine.root), self.machine.on, self.machine.at_boot


class PageIsMoved(PageScene):
    procedure = EnablePage

    def make(self, context):
        return EnablePage(context, PageChoices(listen=f"127.0.0.1:{self.port}"))

    def verify(self):
        assert self.machine.on and self.machine.at_boot and f"127.0.0.1:{self.port}" in self.machine.loaded
        assert settings.load(settings.SETTINGS_FILE).port == self.port


class PageIsDisabled(PageScene):
    procedure = DisablePage

    def __init__(self, folder, patch):
        super().__init__(folder, patch)
        self.machine.at_boot = True

    def make(self, context):
        return DisablePage(context)

    def verify(self):
        assert self.snapshot() == ({}, False, False)
