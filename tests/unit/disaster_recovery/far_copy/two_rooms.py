"""A main site and a far server in one room, with two real Dovecots, real dsync, and hamail's real code on both.

The far server has mount and network namespaces of its own. ssh and systemctl are small scripts, and there is no
Postfix and no DNS. Use this within `room.inside`:

    sites = TwoRooms("mdbox")
    sites.main.fill(5)
    facts = sites.settle()
    sites.far_hamailctl("far", "takeover", "--yes").check()
    sites.hamailctl("far", "merge", "--yes").check()
"""

import imaplib
import multiprocessing
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from hamail.admin.procedure.long_timeouts import machine_with_long_timeouts
from hamail.core.model.jobs import FarFacts
from hamail.disaster_recovery.far_copy import (
    account_refresh,
    changes,
    copier,
    handover_request,
    keeper,
    link,
    own_tree,
    takeover_test,
)
from hamail.disaster_recovery.far_copy.readiness.messages import Readiness
from hamail.disaster_recovery.far_copy.readiness.periodic_test import RegularTest
from hamail.disaster_recovery.far_copy.state import FarState
from hamail.ocf.codes import Failure
from hamail.system.errors import HamailError
from hamail.system.install_record import HOME
from hamail.system.running_time import DAY_S
from tests.unit.disaster_recovery.backup.room import MOUNT, WORK, Room, tokens_in
from tests.unit.disaster_recovery.backup.room_commands import LIBC, Done, Kill, RoomNode, fork, kill_with_children
from tests.unit.services.support import sh, until

SERVER = "oslo"
FAR_RESOURCE = f"""
[groups.mail.resources.far]
agent = "hamail:far"
after = ["storage"]
parameters = {{ server = "{SERVER}", public_address = "203.0.113.9", parallel = "2" }}
"""
FAR_DISK = WORK / "far"
UNREACHABLE = Path("/run/far-is-unreachable")  # While this file exists, ssh fails.
HOST_KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIFarServerFarServerFarServerFarServerFarServe"

FAR_SETUP = """
ip link set lo up
mount --bind {disk}/etc /etc
mount --bind {disk}/mail {mount}
for folder in /run /var/cache /var/lib /var/log /var/backups; do mount -t tmpfs -o mode=755 none $folder; done
mkdir /run/dovecot-programs
mount --bind /usr/lib/dovecot /run/dovecot-programs
for folder in {home.parent} /root; do
    mkdir -p /run/layers$folder/upper /run/layers$folder/work
    mount -t overlay far -o lowerdir=$folder,upperdir=/run/layers$folder/upper,workdir=/run/layers$folder/work $folder
done
mount --bind /run/dovecot-programs /usr/lib/dovecot
for folder in {home} /root/.ssh; do mkdir -p $folder; mount -t tmpfs -o mode=755 none $folder; done
mkdir {home}/bin
touch {home}/installed.json
printf '#!/bin/sh\\nexec {python} -I -m hamail "$@"\\n' >{home}/bin/hamail-run
chmod +x {home}/bin/hamail-run
mount --bind {disk}/systemctl /usr/bin/systemctl
touch {disk}/ready
exec sleep infinity
"""
# As with the real ssh, the far side outlives a kill of this script, and only sees the end of its input.
SSH = """#!/bin/sh
[ ! -e {unreachable} ] || {{ echo "ssh: connect to host: No route to host" >&2; exit 255; }}
while [ "$1" != -- ]; do [ "$1" != -i ] || key=yes; shift; done
shift 2
if [ -n "$key" ]; then
    export SSH_ORIGINAL_COMMAND="$*"
    set -- 'eval "$(sed -n "s/.*command=.\\([^\\"]*\\).*/\\1/p" /root/.ssh/authorized_keys)"'
fi
export SSH_CONNECTION="192.0.2.1 50000 203.0.113.9 22"
nsenter --target {pid} --mount --net env -i PATH="$PATH" HOME=/root SSH_CONNECTION="$SSH_CONNECTION" \\
    ${{key:+"SSH_ORIGINAL_COMMAND=$SSH_ORIGINAL_COMMAND"}} sh -c "$*"
exit
"""
SYSTEMCTL = """#!/bin/sh
case "$*" in *dovecot.service*) ;; is-*) exit 3 ;; *) exit 0 ;; esac
runs() { pid=$(cat /run/dovecot/master.pid 2>/dev/null) && grep -qs "^State:.[^Z]" /proc/$pid/status; }
stop() { runs || return 0; kill $pid; while grep -qs "^State:.[^Z]" /proc/$pid/status; do sleep 0.01; done; }
start() {
    runs && return
    rm -f /run/dovecot/master.pid
    command=$(sed -n 's/^ExecStart=\\(.*\\) -F/\\1/p' /etc/systemd/system/dovecot.service.d/hamail-far.conf)
    $command </dev/null >/var/log/dovecot-start.log 2>&1 9>&- || { cat /var/log/dovecot-start.log >&2; exit 1; }
    for try in $(seq 3000); do runs && return; sleep 0.01; done
    exit 1
}
case $1 in
is-active) runs || exit 3 ;;
stop) stop ;;
start) start ;;
restart | reload-or-restart) stop; start ;;
esac
"""


def _set_namespace(pid: int | str, kind: str) -> None:
    with Path(f"/proc/{pid}/ns/{kind}").open() as namespace:
        assert LIBC.setns(namespace.fileno(), 0) == 0


def _install_script(file: Path, text: str) -> None:
    file.write_text(text)
    file.chmod(0o755)


class FarServer:
    """It begins as a bare server with the main site's settings of Dovecot."""

    def __init__(self) -> None:
        shutil.copytree("/etc", FAR_DISK / "etc", symlinks=True, ignore=shutil.ignore_patterns("hamail"))
        (FAR_DISK / "mail").mkdir()
        (FAR_DISK / "etc/ssh").mkdir(exist_ok=True)
        (FAR_DISK / "etc/ssh/ssh_host_ed25519_key.pub").write_text(f"{HOST_KEY} root@{SERVER}\n")
        _install_script(FAR_DISK / "systemctl", SYSTEMCTL)
        script = FAR_SETUP.format(disk=FAR_DISK, mount=MOUNT, home=Path(HOME), python=sys.executable)
        self.pid = subprocess.Popen(["unshare", "--mount", "--net", "sh", "-e", "-c", script]).pid
        until((FAR_DISK / "ready").exists)
        _install_script(FAR_DISK / "ssh", SSH.format(pid=self.pid, unreachable=UNREACHABLE))
        sh("mount", "--bind", FAR_DISK / "ssh", "/usr/bin/ssh")

    def path(self, path: str | Path) -> Path:
        """Return the name here of a path on the far server."""
        return Path(f"/proc/{self.pid}/root{path}")

    def home(self, user: str) -> Path:
        return FAR_DISK / "mail" / Room.home(user).relative_to(MOUNT)

    def enter(self) -> None:
        """Move this process to the far server for good."""
        _set_namespace(self.pid, "net")
        _set_namespace(self.pid, "mnt")

    def run(self, *words: str | Path, check: bool = True) -> str:
        command = ["nsenter", "--target", str(self.pid), "--mount", "--net", *words]
        done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
        assert not (check and done.returncode), done.stderr
        return done.stdout

    def doveadm(self, *words: str | Path, check: bool = True) -> str:
        return self.run("doveadm", *words, check=check)

    def tokens(self, user: str, *query: str) -> list[str]:
        return sorted(tokens_in(self.doveadm("fetch", "-u", user, "body", *(query or ["all"]))))

    @contextmanager
    def _on_its_network(self) -> Iterator[None]:
        _set_namespace(self.pid, "net")
        try:
            yield
        finally:
            _set_namespace(1, "net")

    def imap(self, user: str) -> imaplib.IMAP4:
        """This works only after a takeover."""
        with self._on_its_network():
            return Room.imap(user)


def lose_unnoticed(side: Room | FarServer, user: str, token: str) -> None:
    """Remove a file from the folder `new` of a Maildir's inbox, so that Dovecot goes on listing its mail.

    That happens if `cur` is at rest and no mail is recent. dsync leaves mails in `new` that are not recent any more.
    """
    next_uid = side.doveadm("mailbox", "status", "-u", user, "uidnext", "INBOX").rpartition("=")[2].strip()
    side.doveadm(
        "mailbox", "update", "-u", user, "--min-next-uid", next_uid, "--min-first-recent-uid", next_uid, "INBOX"
    )
    long_ago = time.time() - 60
    for folder in side.home(user).rglob("cur"):
        os.utime(folder, (long_ago, long_ago))
    side.doveadm("force-resync", "-u", user, "*")
    listed = side.doveadm("search", "-u", user, "all")
    (file,) = [file for file in side.home(user).rglob("new/*") if tokens_in(file.read_text()) == [token]]
    file.unlink()
    assert side.doveadm("search", "-u", user, "all") == listed


def new_copier(store) -> copier.Copier:
    """Call this in a process of its own, because it changes hamail's modules."""
    account_refresh.run_accounts = lambda _: ""  # `far add` has sent the accounts, and `hamailctl sync` can.
    RegularTest.advance = lambda *_: None
    return copier.Copier(store, SERVER)


def _run_copier(store, orders) -> None:
    """Copy whenever the test asks for it, and answer with the facts. Between those times, the copier stands still."""
    changes.FRESH_NS = 0  # The test does not change a mailbox while it is being copied.
    mirror = new_copier(store)
    session = None
    while True:
        examines = orders.recv()
        try:
            if session is None:
                session = link.connect(store, SERVER)
                mirror.connect(session)
            mirror.settle(session)
            if examines and mirror.sender:
                mirror.sender.examine_all()
                mirror.settle(session)
            orders.send(mirror.facts)
        except (HamailError, Failure, OSError) as error:
            session = None
            orders.send(copier.facts_after_error(mirror.facts, error))


class TwoRooms(RoomNode):
    """`main` is an ordinary `Room`, which gets the arguments. `far add` has been run, but no mail is copied yet."""

    def __init__(self, *arguments, **options) -> None:
        self.main = Room(*arguments, **options)
        self.far = FarServer()
        super().__init__(self.main, FAR_RESOURCE)
        self.spared_machine = str(Path(f"/proc/{self.far.pid}/ns/net").readlink())
        self._copier_pid = 0
        takeover_test.rehearse = takeover_test.test_live = lambda *_: Readiness()  # There is no Postfix to test.
        handover_request.ALIVE_S = 0  # The copier stands still during a command, as that of a lost site does.
        self.hamailctl("far", "add", SERVER, "--yes").check()

    def far_hamailctl(self, *words: str, kill_at: Kill | None = None) -> Done:
        return self.hamailctl(*words, kill_at=kill_at, enter=self.far.enter)

    def settle(self, limit_s: float | None = None, *, examines: bool = False) -> FarFacts | None:
        """Let the copier work until it has nothing left to do. With `limit_s`, kill it then, and return None.

        With `examines`, it also makes its daily check of every mail's size and time.
        """
        if not self._copier_pid:
            self._orders, other_end = multiprocessing.Pipe()
            self._copier_pid = fork(lambda: _run_copier(self.main.store, other_end))
            other_end.close()
        self._orders.send(examines)
        end_s = time.monotonic() + (limit_s or float("inf"))
        self.serve_until(lambda: self._orders.poll() or time.monotonic() > end_s)
        if self._orders.poll():
            return self._orders.recv()
        self.kill_copier()
        return None

    def keep(self, days: float = 0) -> None:
        """Let the far server's keeper do all its jobs once, after these days of running time. Nothing else runs it."""

        def work() -> None:
            self.far.enter()
            state = FarState(machine_with_long_timeouts())
            history = own_tree.history_of(state)
            with history.locked():
                history.running_time.tick(at_least_s=history.running_s() + days * DAY_S)
            working = keeper.Keeper(state)
            for _ in range(2):  # A unit that seems to have lost mail gets a second look.
                working.turn()
            for unit in history.units():  # A turn has time only for some of them.
                keeper.check_unit(history, unit)

        assert self.wait_for(fork(work)) == 0

    def kill_copier(self) -> None:
        """The next `settle` starts a new one, as after a move of the group."""
        if self._copier_pid:
            kill_with_children(self._copier_pid, self.spared_machine)
            os.waitpid(self._copier_pid, 0)
            self._copier_pid = 0
