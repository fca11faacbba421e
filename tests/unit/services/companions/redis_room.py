"""A real Redis under the agent hamail:systemd, on an ext4 whose power can be cut. A stand-in plays systemd."""

import fcntl
import os
import shutil
import socket
import struct
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from hamail.ocf import saved_state, systemd_units
from hamail.services.companions import redis
from hamail.system.host import Host
from hamail.system.systemd import bus
from tests.unit.services.support import PATIENCE_S, Answer, call, load, loop_device, open_folder, sh, until
from tests.unit.services.systemd_agent_kit import Systemd

SHUT_DOWN = 0x8004587D
WITHOUT_FLUSH = 2
SETTINGS = """
port 0
unixsocket {top}/run/socket
logfile {top}/run/log
dir {top}/disk/data
appendonly yes
save ""
"""


def command(*words: str) -> bytes:
    return (f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)).encode()


class Disk:
    def __init__(self, device: str, point: Path) -> None:
        self.device = device
        self.point = point
        point.mkdir()
        sh("mount", device, point)

    def sync_another_file(self) -> None:
        """Do what Postfix does for a new mail. ext4 then commits the lengths of all files."""
        with (self.point / f"mail-{os.urandom(4).hex()}").open("wb") as mail:
            os.fsync(mail.fileno())

    def cut_power(self) -> None:
        handle = os.open(self.point, os.O_RDONLY)
        fcntl.ioctl(handle, SHUT_DOWN, struct.pack("I", WITHOUT_FLUSH))
        os.close(handle)

    def mount_again(self) -> None:
        sh("umount", self.point)
        sh("mount", self.device, self.point)


@contextmanager
def ext4_disk(top: Path) -> Iterator[Disk]:
    sh("mkfs.ext4", "-q", "-b", "4096", top / "image", "16M")
    with loop_device(top / "image") as device:
        disk = Disk(device, top / "disk")
        try:
            yield disk
        finally:
            sh("umount", disk.point)


class RedisRoom:
    def __init__(self, top: Path, disk: Disk) -> None:
        self.disk = disk
        self.data = disk.point / "data"
        self.settings = top / "etc/redis/redis.conf"
        self._socket = top / "run/socket"
        self._program = top / "redis-server"
        self._server: subprocess.Popen[bytes] | None = None
        self._program.symlink_to(shutil.which("redis-check-rdb"))  # One program has all the names.
        self.settings.parent.mkdir(parents=True)
        self.settings.write_text(SETTINGS.format(top=top))
        self.settings.chmod(0o640)
        shutil.chown(self.settings, "redis", "redis")
        for folder in (self.data, self._socket.parent):
            folder.mkdir()
            shutil.chown(folder, "redis", "redis")

    @property
    def log(self) -> Path:
        return max(self.data.glob("appendonlydir/*.incr.aof"))

    @property
    def copies(self) -> list[Path]:
        return sorted(self.data.glob("hamail-*"))

    def start(self) -> Answer:
        environ = {"OCF_RESKEY_CRM_meta_timeout": str(int(PATIENCE_S * 1000))}
        return call(load("systemd"), "start", environ, unit="redis-server")

    def kill(self) -> None:
        if self._server is not None:
            self._server.kill()
            self._server.wait()

    def ask(self, *words: str) -> str:
        with socket.socket(socket.AF_UNIX) as link:
            link.connect(str(self._socket))
            link.sendall(command(*words))
            return link.recv(4096).decode().strip().rpartition("\n")[2]

    def _is_running(self) -> bool:
        return self._server is not None and self._server.poll() is None

    def _answers(self) -> bool:
        with suppress(OSError):
            return self.ask("PING") == "+PONG"
        return False

    def active_state(self) -> str:
        return "active" if self._is_running() else "inactive"

    def run_job(self, verb: str, _unit: str, _seconds: float, **_how: bool) -> None:
        if verb == "stop":
            self.kill()
            return
        self._server = subprocess.Popen([self._program, self.settings], user="redis", group="redis", cwd="/")
        until(lambda: not self._is_running() or self._answers())
        if not self._is_running():
            raise bus.Refused("failed")


@contextmanager
def redis_room(monkeypatch: pytest.MonkeyPatch) -> Iterator[RedisRoom]:
    with open_folder() as top, ext4_disk(top) as disk:
        room = RedisRoom(top, disk)
        settings_of = redis.settings_of
        monkeypatch.setattr(redis, "settings_of", lambda _host, server: settings_of(Host(top), server))
        monkeypatch.setattr(saved_state, "RUN", top / "notes")
        systemd = Systemd()
        systemd.active_state = room.active_state
        systemd.take_over(monkeypatch)
        monkeypatch.setattr(bus, "run_job", room.run_job)
        monkeypatch.setattr(systemd_units, "systemd_runs", lambda: True)
        monkeypatch.setattr(systemd_units, "last_journal_error", lambda *_given, **_more: "Scheduled restart job")
        try:
            yield room
        finally:
            room.kill()
