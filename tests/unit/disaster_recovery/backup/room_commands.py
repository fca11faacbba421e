"""Runs the real hamailctl in a room. Only hamaild and the executor are fakes, and a command can be killed anywhere.

node = RoomNode(Room("mdbox"))
node.hamailctl("backup", "run").check()
node.hamailctl("restore", "--all", "--yes", kill_at=Kill(point=40))
"""

import ctypes
import dataclasses
import importlib
import os
import pkgutil
import select
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterable
from contextlib import suppress
from multiprocessing import connection
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import Mock

import psutil
from msgspec.structs import replace

from hamail.admin.procedure import hold
from hamail.api.client import ControlClient, ControlError
from hamail.cli import main
from hamail.config.cluster import parse_cluster
from hamail.disaster_recovery.backup import rest_of_machine
from hamail.services.dovecot import uid_raise
from hamail.services.dovecot.stale_locks import StaleLockSearch
from hamail.services.storage_safety import restore_detection
from hamail.system import install_record
from hamail.system.libc import pidfd_open
from tests.unit.api.fake import FakeBackend
from tests.unit.disaster_recovery.backup.room import Room, quiet
from tests.unit.procedures import kit
from tests.unit.procedures.held_cluster import HeldCluster

KILL_WAIT_S = 30
BACKUP_RESOURCE = """
[groups.mail.resources.backup]
agent = "hamail:backup"
after = ["storage"]
"""
HAMAILD_SOCKET = "/run/fake-hamaild"
POLL_S = 0.02
SET_CHILD_SUBREAPER = 36
LIBC = ctypes.CDLL(None, use_errno=True)


class Kill(NamedTuple):
    """A point is the start of a program or a change to a file. A delay lets that program get halfway."""

    point: int
    delay_s: float = 0


class Done(NamedTuple):
    code: int  # This is negative if the command was killed.
    output: str
    errors: str

    @property
    def text(self) -> str:
        return self.output + self.errors

    def check(self) -> "Done":
        assert self.code == 0, self.text
        return self


class RoomCluster(HeldCluster):
    """Stops and starts the room's Dovecot when the executor would."""

    def __init__(self, room: Room, source: str):
        spec = parse_cluster(source, "cluster.toml")
        super().__init__(Path("/run"), Mock(), spec.groups["mail"], self._start)
        self._room = room
        self.jobs = ()
        state = self.cluster_state
        config = replace(state.config, source=source)
        self.cluster_state = replace(state, spec=replace(state.spec, name=spec.name, groups=spec.groups), config=config)

    def requests_of(self, node):
        return hold.request_folder() if node == self.me else super().requests_of(node)

    def status(self):
        return replace(FakeBackend().status(), node=self.me, jobs=self.jobs)

    def check_config(self, _source):
        nothing = dict.fromkeys(("problems", "refusals", "refusal_causes", "effect_causes"), ())
        return SimpleNamespace(changes=False, **nothing)

    def get(self, _path, _answer):
        return {}

    def _stop(self, service):
        if service == "dovecot" and service in self.running:
            self._room.stop()
        super()._stop(service)

    def _start(self, service):
        if service == "dovecot":
            mount = str(self._room.store.mounts[0])
            StaleLockSearch([mount]).run(lambda: True)
            if restore_detection.needs_uid_raise(mount):
                uid_raise.raise_uids(mount, quiet)
            self._room.start()


def _asking_the_room(method: str):
    def ask(_client, *arguments):
        if not Path(HAMAILD_SOCKET).exists():
            raise ControlError("this machine has no hamaild")
        with kit.in_another_process(), connection.Client(HAMAILD_SOCKET) as link:
            link.send((method, arguments))
            answer = link.recv()
        if isinstance(answer, Exception):
            raise answer
        return answer

    return ask


def _import_all_commands() -> None:
    """Each command runs in a copy of this process, which then has nothing left to import."""
    for package in ("hamail.cli.commands", "hamail.admin"):
        for module in pkgutil.walk_packages(importlib.import_module(package).__path__, f"{package}."):
            if not module.name.endswith("__main__"):
                importlib.import_module(module.name)


def _machine_of(pid: int | str) -> str:
    with suppress(OSError):
        return str(Path(f"/proc/{pid}/ns/net").readlink())
    return ""


def kill_with_children(top: int, spared_machine: str = "") -> None:
    """Kill a process and all that it has started, as when its group stops. None sees that another has ended."""
    stopped = [os.getpid()]
    new = [top]
    while new:
        _signal_all(set(new) - {os.getpid()}, signal.SIGSTOP)
        stopped += new
        children = [child.pid for child in psutil.Process(top).children(recursive=True)]
        new = [pid for pid in children if pid not in stopped and _machine_of(pid) not in ("", spared_machine)]
    for pid in reversed(stopped[1:]):
        _kill_and_wait(pid)


def _kill_and_wait(pid: int) -> None:
    """A killed process keeps its locks until it has ended, and the next command would take it for a running one."""
    with suppress(ProcessLookupError):
        process = pidfd_open(pid)
        os.kill(pid, signal.SIGKILL)
        select.select([process], [], [], KILL_WAIT_S)
        os.close(process)


def _signal_all(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


class DeadlyTrap(kit.Trap):
    def __init__(self, kill: Kill, spared_machine: str):
        super().__init__()
        self._kill = kill
        self._top = os.getpid()
        self._spared_machine = spared_machine

    def point(self):
        self.passed += 1
        if self.passed != self._kill.point + 1:
            return
        killer = os.fork()
        if not killer:
            try:
                os.closerange(3, 4096)  # It must not keep the command's locks and pipes.
                time.sleep(self._kill.delay_s)
                kill_with_children(self._top, self._spared_machine)
            finally:
                os._exit(0)
        if not self._kill.delay_s:
            os.waitpid(killer, 0)


def fork(work: Callable[[], object]) -> int:
    """Run a function in a new process, which adopts the orphans of its children. Return that process's ID."""
    sys.stdout.flush()
    sys.stderr.flush()
    pid = os.fork()
    if pid:
        return pid
    code = 0
    try:
        LIBC.prctl(SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        work()
    except SystemExit as end:
        code = end.code if isinstance(end.code, int) else int(bool(end.code))
    except BaseException:
        traceback.print_exc()
        code = 70
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)


class RoomNode:
    """Makes a room the active node n1, with the repository `Room.secret()`. `resources` is added to cluster.toml."""

    def __init__(self, room: Room, resources: str = ""):
        self.room = room
        self.meanwhile = lambda: None  # This is called again and again while a command runs.
        self.spared_machine = ""  # The processes of this network namespace outlive a kill.
        Path("/etc/hamail/node.toml").write_text('node = "n1"\n')
        secret = Path("/etc/hamail/secrets/backup")
        secret.touch(0o600)
        secret.write_text("".join(f"{name}={value}\n" for name, value in room.secret().items()))
        source = room.store.source.replace("mail1", "n1").replace("mail2", "n2") + BACKUP_RESOURCE + resources
        self.cluster = RoomCluster(room, source)
        room.store = dataclasses.replace(room.store, group=self.cluster.state().spec.groups["mail"], source=source)
        _import_all_commands()
        install_record.installation_problem = lambda: None
        rest_of_machine.needed_paths = lambda *_: []  # A room shows the files of the machine on which the tests run.
        for method in ("state", "status", "send_order", "check_config", "get", "post"):
            setattr(ControlClient, method, _asking_the_room(method))
        self._listener = connection.Listener(HAMAILD_SOCKET)

    def serve_until(self, is_over: Callable[[], object]) -> None:
        """Be hamaild and the executor for the other processes. This process has no threads, because it forks."""
        while not is_over():
            if connection.wait([self._listener._listener._socket], POLL_S):
                self._answer()
            self.cluster.react()
            self.meanwhile()
        self.cluster.react()

    def _answer(self) -> None:
        with suppress(OSError, EOFError), self._listener.accept() as link:
            method, arguments = link.recv()
            try:
                link.send(getattr(self.cluster, method)(*arguments))
            except hold.RequestRefused as error:
                link.send(error)

    def hamailctl(self, *words: str, kill_at: Kill | None = None, enter: Callable[[], None] = lambda: None) -> Done:
        """Run a command without a terminal. `enter` may move its process to another machine first."""
        with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:

            def work():
                enter()
                os.dup2(output.fileno(), 1)
                os.dup2(errors.fileno(), 2)
                sys.argv = ["hamailctl", *words]
                if kill_at is None:
                    main.main()
                    return
                spared = "" if _machine_of("self") == self.spared_machine else self.spared_machine
                with DeadlyTrap(kill_at, spared).set():
                    main.main()

            code = self.wait_for(fork(work))
            output.seek(0)
            errors.seek(0)
            return Done(code, output.read().decode(errors="replace"), errors.read().decode(errors="replace"))

    def wait_for(self, pid: int) -> int:
        self.serve_until(lambda: os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT))
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
