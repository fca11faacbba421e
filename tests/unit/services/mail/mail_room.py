"""A private place to run the real Postfix and Dovecot in: own network, mounts and pids; queue and mail on ext4.

Run as a program inside such a place it tells one story and prints what happened, one JSON line per step.
"""

import imaplib
import json
import os
import re
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import ModuleType
from typing import BinaryIO
from unittest.mock import patch

from hamail.system.processes import Process, find
from tests import ROOT
from tests.unit.services.support import PATIENCE_S, call, load, loop_device, meta, sh, until

ENTER = ("unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "sh", "-e", "-c")
SETUP = """
mount --make-rprivate /
ip link set lo up
mkdir -p /run/dovecot /run/hamail-agents
for d in /run/dovecot /run/hamail-agents; do mount -t tmpfs none $d; done
mkdir -p $ROOM/mail $ROOM/etc $ROOM/data $ROOM/state
chown postfix $ROOM/data
mount $DEVICE $ROOM/mail
cp -a /etc/postfix/. $ROOM/etc
cp $ROOM/main.cf $ROOM/etc/main.cf
touch -d @1 $ROOM/etc/main.cf # Postfix waits for a file that has just been written
mount --bind $ROOM/etc /etc/postfix
: >$ROOM/resolv.conf
mount --bind $ROOM/resolv.conf /etc/resolv.conf
mkdir -p $ROOM/mail/queue $ROOM/mail/box
chown mail:mail $ROOM/mail/box
"$@"
"""
MAIN_CF = """compatibility_level = 3.6
myhostname = mail.example
mydestination = mail.example
mynetworks = 127.0.0.0/8
queue_directory = {room}/mail/queue
data_directory = {room}/data
alias_maps =
alias_database =
inet_interfaces = all
inet_protocols = ipv4
smtpd_tls_security_level = none
"""
DOVECOT_2_3 = """protocols = imap
ssl = no
mail_location = maildir:{room}/mail/box/%u
state_dir = {room}/state
first_valid_uid = 8
log_path = {room}/dovecot.log
passdb {{
  driver = static
  args = password=secret
}}
userdb {{
  driver = static
  args = uid=mail gid=mail home={room}/mail/box/%u
}}
"""
DOVECOT_2_4 = """dovecot_config_version = 2.4.0
dovecot_storage_version = 2.4.0
protocols = imap
ssl = no
mail_driver = maildir
mail_path = {room}/mail/box/%{{user}}
state_dir = {room}/state
first_valid_uid = 8
log_path = {room}/dovecot.log
passdb static {{
  password = secret
}}
userdb static {{
  fields {{
    uid = mail
    gid = mail
    home = {room}/mail/box/%{{user}}
  }}
}}
"""


def dovecot_configuration(room: Path) -> str:
    """In the language of the Dovecot that is installed."""
    version = tuple(map(int, re.findall(r"\d+", sh("/usr/sbin/dovecot", "--version"))[:2]))
    return (DOVECOT_2_4 if version >= (2, 4) else DOVECOT_2_3).format(room=room)


@contextmanager
def mail_room(folder: Path) -> Iterator[dict[str, str]]:
    """Prepare the disk and the configurations; yields the environment for `inside`."""
    image = folder / "mail.img"
    with image.open("wb") as file:
        file.truncate(64 << 20)
    sh("mkfs.ext4", "-q", "-F", image)
    (folder / "main.cf").write_text(MAIN_CF.format(room=folder))
    (folder / "dovecot.conf").write_text(dovecot_configuration(folder))
    (folder / "password").write_text("secret\n")
    with loop_device(image) as device:
        yield {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "ROOM": str(folder), "DEVICE": device, "PYTHONPATH": str(ROOT)}


def inside(environ: dict[str, str], *words: str | Path) -> subprocess.CompletedProcess[str]:
    """Run a program in the place. Whatever it leaves running ends with it."""
    given = [str(w) for w in words]
    return subprocess.run(
        [*ENTER, SETUP, "room", *given], env=environ, capture_output=True, text=True, check=False, timeout=1500
    )


def tell(step: str, answer: object) -> None:
    shown = {"step": step, "code": answer.code, "err": answer.err, "watched": answer.watched}
    print(json.dumps(shown), flush=True)


def postfix_parameters(room: str) -> dict[str, str]:
    return {"mount": f"{room}/mail", "unit": "none"}


def dovecot_parameters(room: str) -> dict[str, str]:
    return {
        "config_file": f"{room}/dovecot.conf",
        "mount": f"{room}/mail",
        "unit": "none",
        "probe_user": "joe",
        "probe_password_file": f"{room}/password",
    }


def idle_session(room: str) -> BinaryIO:
    """A client that waits for new mail, as most do all day."""
    link = imaplib.IMAP4("127.0.0.1", timeout=PATIENCE_S)
    link.login("joe", Path(room, "password").read_text().strip())
    link.select("INBOX")
    link.send(b"x IDLE\r\n")
    assert link.readline().startswith(b"+")
    return link.file


@contextmanager
def endless_last_sleep(agent: ModuleType) -> Iterator[None]:
    """Dovecot's master never gets to its exit: an agent that waits for that runs into its limit, and says so."""
    real = agent.send_signal

    def send(processes: list[Process], number: int) -> None:
        if number == signal.SIGTERM and [agent.program_name(p) for p in processes] == ["dovecot"]:
            real(processes, number)
            until(lambda: not processes[0].alive() or asleep(processes[0]))
            number = signal.SIGSTOP
        real(processes, number)

    with patch.object(agent, "send_signal", send), patch.object(agent, "TERM_WAIT_S", PATIENCE_S):
        yield


def asleep(process: Process) -> bool:
    with suppress(OSError):
        return "nanosleep" in Path(f"/proc/{process.pid}/wchan").read_text()
    return False


@contextmanager
def slow_exit(room: str, name: str) -> Iterator[Process]:
    """Yield a process called `name` that hangs in its exit for a second, while the kernel closes its files.

    One of these files is a pipe, which stays locked for as long as its data is being spliced into a full socket.
    """
    program = Path(room, name)
    program.symlink_to("/bin/sleep")
    reading, writing = os.pipe()
    os.write(writing, b"x")
    child = subprocess.Popen(["sleep", "infinity"], executable=program, stdout=writing)
    os.close(writing)
    process = find(child.pid)
    sender, receiver = socket.socketpair()
    sent = sender.send(bytes(16 << 20), socket.MSG_DONTWAIT)
    splicing = threading.Thread(target=os.splice, args=(reading, sender.fileno(), 1), daemon=True)
    splicing.start()
    until(lambda: "sock" in Path(f"/proc/{splicing.native_id}/wchan").read_text())
    child.kill()
    until(lambda: not process.exe())
    assert process.alive()
    threading.Timer(1, receiver.recv, (sent,)).start()
    with patch("hamail.services.base.mail_agent_helpers.KILL_WAIT_S", PATIENCE_S):
        yield process
    child.wait()


def story(name: str, room: str) -> None:
    agent = load(name)
    parameters = postfix_parameters(room) if name == "postfix" else dovecot_parameters(room)

    def step(
        title: str, action: str, level: str = "0", evidence: str = "fenced", epoch: str = "", **extra: str
    ) -> list[int]:
        environ = {"OCF_CHECK_LEVEL": level} | meta(evidence=evidence, epoch=epoch)
        answer = call(agent, action, environ, **(parameters | extra))
        tell(title, answer)
        return answer.watched

    step("validate", "validate-all", "10")
    step("not yet", "monitor")
    step("wrong mount", "start", mount="/nowhere")
    step("start", "start")
    step("start again", "start")
    step("shallow", "monitor")
    step("deep", "monitor", "10")
    session = idle_session(room) if name == "dovecot" else None
    if session is None:
        step("stop", "stop")
    else:
        with endless_last_sleep(agent):
            step("stop", "stop")
        print(json.dumps({"step": "session", "last": session.readline().decode()}))
    step("stop again", "stop")
    with slow_exit(room, "smtpd" if name == "postfix" else "imap") as exiting:
        step("stop during an exit", "stop")
        print(json.dumps({"step": "slow exit", "alive": exiting.alive()}))
    step("after stop", "monitor")
    (master,) = step("released", "start", evidence="released", epoch="7")
    os.kill(master, signal.SIGKILL)
    until(lambda: find(master) is None)
    step("master killed", "monitor")
    step("clear", "stop")
    lock = Path(room, "state/instances.lock")
    lock.touch()  # as of a master that was killed in the first moment of its life
    with patch.object(Path, "unlink", autospec=True, side_effect=Path.unlink) as unlink:
        (master,) = step("restart", "start")
    print(json.dumps({"step": "lock", "removed": any(seen.args[0] == lock for seen in unlink.call_args_list)}))
    if name == "postfix":
        master = broken_configuration(step)
    os.killpg(os.getpgid(master), signal.SIGSTOP)
    if name == "dovecot":
        step("frozen master", "stop")
    else:
        step("frozen monitor", "monitor", banner_timeout="1")
        os.killpg(os.getpgid(master), signal.SIGCONT)
        subprocess.run(["rm", "-r", f"{room}/mail/queue"], check=True)
        step("queue deleted", "monitor")
        step("last stop", "stop")
    subprocess.run(["umount", f"{room}/mail"], check=True)  # nobody holds the storage any more


def broken_configuration(step: Callable[..., list[int]]) -> int:
    """As when the configuration or the floating IP has gone: `postfix stop` would fail, and leave the master."""
    path = Path("/etc/postfix/main.cf")
    text = path.read_text()
    path.write_text(text.replace("inet_interfaces = all", "inet_interfaces = 192.0.2.1"))
    step("stop with the address gone", "stop")
    step("gone indeed", "monitor")
    path.write_text(text)
    (master,) = step("start with main.cf back", "start")
    return master


if __name__ == "__main__":
    story(sys.argv[1], sys.argv[2])
