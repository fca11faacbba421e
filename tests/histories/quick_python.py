"""Lets the far server run hamail's entry points in copies of a process that has already imported them.

Each of its sessions would otherwise spend most of its time on imports, and a history has dozens of sessions.
"""

import ast
import fcntl
import os
import signal
import socket
import sys
import warnings
from functools import partial
from pathlib import Path

from hamail import entry_points
from hamail.disaster_recovery.far_copy.state import SYNC_DESCRIPTOR
from tests.unit.disaster_recovery.backup.room_commands import fork
from tests.unit.disaster_recovery.far_copy.two_rooms import FarServer
from tests.unit.services.support import until

SOCKET = "/run/quick-python"
MESSAGE_BYTES = 1 << 16
# This takes the place of the launcher.
CLIENT = f"""#!{sys.executable} -IS
import _socket, array, os, sys
numbers = [number for number in (0, 1, 2, {SYNC_DESCRIPTOR}) if os.path.exists(f"/proc/self/fd/{{number}}")]
link = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
link.connect("{SOCKET}")
rights = (_socket.SOL_SOCKET, _socket.SCM_RIGHTS, array.array("i", numbers))
link.sendmsg([repr((numbers, sys.argv, dict(os.environ))).encode()], [rights])
sys.exit(int(link.recv(16) or 137))
"""


def _run_module(link: socket.socket) -> None:
    message, descriptors, _, _ = socket.recv_fds(link, MESSAGE_BYTES, 4)
    numbers, sys.argv, environment = ast.literal_eval(message.decode())
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)

    def work() -> None:
        kept = [fcntl.fcntl(descriptor, fcntl.F_DUPFD, 100) for descriptor in descriptors]
        for number, descriptor in zip(numbers, kept, strict=True):
            os.dup2(descriptor, number)
        for descriptor in {*descriptors, *kept} - set(numbers):
            os.close(descriptor)
        os.environ.clear()
        os.environ.update(environment)
        warnings.simplefilter("ignore", RuntimeWarning)  # runpy warns that the module is imported already.
        entry_points.main()

    pid = fork(work)
    for descriptor in descriptors:
        os.close(descriptor)
    link.send(b"%d" % abs(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])))


def _serve(far: FarServer) -> None:
    far.enter()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(SOCKET)
    listener.listen()
    Path(entry_points.LAUNCHER).write_text(CLIENT)
    while True:
        link, _ = listener.accept()
        with link:
            fork(partial(_run_module, link))


def start(far: FarServer) -> None:
    fork(partial(_serve, far))
    until(lambda: far.path(Path(entry_points.LAUNCHER)).read_text() == CLIENT)
