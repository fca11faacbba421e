"""Conditions around a real Postfix, each of which lasts for one case of `outage_cases`."""

import os
import signal
import smtplib
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path
from unittest.mock import patch

import pytest

from hamail.ocf import saved_state
from hamail.services.postfix import (
    diagnose,
    incoming_paths,
    listening,
    memory,
    paths,
    trials,
    waiting_clients,
    waiting_mail,
)
from hamail.services.postfix.settings import PostfixInstance
from hamail.system.processes import send_signal
from tests.unit.services.mail.mail_room import dovecot_configuration
from tests.unit.services.support import (
    PATIENCE_S,
    sh,
    until,
)
from tests.unit.services.trouble_room import running

USERS = "anna@example.test anna/\nbert@example.test bert/\n"
ABROAD = ("a@a.test", "b@b.test", "c@c.test")
FLOATING = "127.0.0.9"
DUNNO = b"action=DUNNO\n\n"


@contextmanager
def users(room: Path, text: str, *, compiled: bool = True) -> Iterator[None]:
    (room / "users").write_text(text)
    if compiled:
        sh("postmap", room / "users")
    else:
        os.utime(room / "users.db", (1, 1))
    yield
    (room / "users").write_text(USERS)
    sh("postmap", room / "users")


@contextmanager
def emptied(room: Path) -> Iterator[None]:
    """The compiled table is empty, although its source still has the users."""
    with users(room, ""):
        (room / "users").write_text(USERS)
        yield


@contextmanager
def serving(
    address: str | tuple[str, int], greeting: bytes = b"", reply: bytes | Callable[[bytes], bytes] = b""
) -> Iterator[None]:
    def talk(client: socket.socket) -> None:
        with client, suppress(OSError):
            client.sendall(greeting)
            while asked := client.recv(4096):
                client.sendall(reply(asked) if callable(reply) else reply)

    def serve() -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=talk, args=(server.accept()[0],), daemon=True).start()

    family = socket.AF_UNIX if isinstance(address, str) else socket.AF_INET
    with socket.create_server(address, family=family) as server:
        if isinstance(address, str):
            Path(address).chmod(0o666)
        threading.Thread(target=serve, daemon=True).start()
        yield
        server.shutdown(socket.SHUT_RDWR)


@contextmanager
def halted(_room: Path) -> Iterator[None]:
    until(lambda: running("qmgr"))
    send_signal(managers := running("qmgr"), signal.SIGSTOP)
    yield
    send_signal(managers, signal.SIGCONT)


@contextmanager
def mail_for(room: Path, *names: str, sender: str = "") -> Iterator[None]:
    before = (room / "log").read_text().count(" to=<")
    for at, name in enumerate(names, before):
        address = name if "@" in name else f"{name}@example.test"
        with smtplib.SMTP("127.0.0.1", local_hostname="localhost") as client, suppress(smtplib.SMTPDataError):
            client.sendmail(sender, address, "Subject: test\n\ntest")
        until(lambda at=at: (room / "log").read_text().count(" to=<") > at)
    yield
    sh("postsuper", "-d", "ALL")


@contextmanager
def held(room: Path, *, for_s: int = 90, released: bool = False) -> Iterator[None]:
    with three_mails(room):
        until(lambda: len(list(room.glob("mail/queue/hold/*"))) == 3)
        for path in room.glob("mail/queue/hold/*"):
            os.utime(path, (time.time() - for_s,) * 2)
        os.utime(room / "mail/queue/active", (1, 1))
        with releasing(room) if released else nullcontext():
            yield


@contextmanager
def releasing(room: Path) -> Iterator[None]:
    """Release all held mail. The check's retry of a mail then lasts until its delivery, however slow the machine is."""
    retry = waiting_mail.retry

    def retry_and_wait(instance: PostfixInstance, queue_id: str) -> None:
        retry(instance, queue_id)
        until(lambda: f"{queue_id}: removed" in (room / "log").read_text())

    sh("postsuper", "-H", "ALL")
    with patch.object(waiting_mail, "retry", retry_and_wait):
        yield


@contextmanager
def name_server(listed: str, reply: str) -> Iterator[None]:
    """Answer the queries whose first labels are `listed`, and deny that any other name exists."""

    def serve() -> None:
        while (got := server.recvfrom(512))[0]:
            query, start = got[0], b"".join(bytes([len(part)]) + part.encode() for part in listed.split(".") if part)
            record = b"\xc0\x0c" + struct.pack(">HHIH", 1, 1, 0, 4) + socket.inet_aton(reply)
            found = query[12:].startswith(start)
            head = query[:2] + struct.pack(">5H", 0x8180 if found else 0x8183, 1, found, 0, 0)
            server.sendto(head + query[12:] + record * found, got[1])

    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 53))
        (thread := threading.Thread(target=serve, daemon=True)).start()
        yield
        server.sendto(b"", ("127.0.0.1", 53))
        thread.join()


def lists(listed: str = "", reply: str = "127.255.255.254") -> Callable[[Path], object]:
    return lambda _room: name_server(listed, reply)


@contextmanager
def filtered(room: Path, verdict: bytes, *, afterwards: bytes = b"") -> Iterator[None]:
    """The milter gives three mails the `verdict`. It can have another one for the check."""
    verdicts = [verdict]

    def milter(asked: bytes) -> bytes:
        if asked[4:5] == b"O":
            return struct.pack(">IcIII", 13, b"O", 6, 0, 0x37F)  # It wants to see only the end of each mail.
        return b"\0\0\0\1" + verdicts[-1] if asked.endswith(b"\0\0\0\1E") else b""

    with serving(("127.0.0.1", 8891), reply=milter), mail_for(room, "anna", "bert", "anna"):
        verdicts.append(afterwards or verdict)
        yield


@contextmanager
def slow_filter(room: Path) -> Iterator[None]:
    """The milter refuses three mails, and accepts the test mail only after the check has ended."""
    verdicts, may_answer = [b"r"], threading.Event()

    def milter(asked: bytes) -> bytes:
        if asked[4:5] == b"O":
            return struct.pack(">IcIII", 13, b"O", 6, 0, 0x37F)
        is_end = asked.endswith(b"\0\0\0\1E")
        return b"\0\0\0\1" + verdicts[-1] if is_end and may_answer.wait(PATIENCE_S) else b""

    may_answer.set()
    with serving(("127.0.0.1", 8891), reply=milter), mail_for(room, "anna", "bert", "anna"):
        may_answer.clear()
        verdicts.append(b"c")
        with impatient(for_long=False):
            yield
        may_answer.set()
        until(lambda: list(room.glob("mail/queue/hold/*")))
        instance = diagnose.configured_instance("/etc/postfix")
        paths.remove_late_mails(instance, memory.load(instance, 0))
        assert not list(room.glob("mail/queue/hold/*"))


@contextmanager
def refusing_filter(room: Path) -> Iterator[None]:
    """A content filter that listens, but cannot pass anything on."""
    with serving(("127.0.0.1", 10024), b"220 filter\r\n", b"451 4.5.0 Cannot connect to port 10025\r\n"):
        with mail_for(room, "anna", "anna", "anna"):
            yield


@contextmanager
def frozen(port: int, *, for_long: bool = True) -> Iterator[None]:
    with serving(("127.0.0.1", port)), impatient(for_long=for_long):
        yield


@contextmanager
def impatient(*, for_long: bool = True) -> Iterator[None]:
    """Shorten the waits for an answer that will never come."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(diagnose, "PROBE_TIMEOUT_S", 0.2)
        patch.setattr(trials, "ANSWER_S", 1)
        patch.setattr(incoming_paths, "SILENT_S", 0 if for_long else 3600)
        yield


@contextmanager
def own_resolver(room: Path) -> Iterator[None]:
    (room / "resolv.conf").write_text("nameserver 127.0.0.1\n")
    yield
    (room / "resolv.conf").write_text("")


@contextmanager
def saslauthd(room: Path, *, alive: bool) -> Iterator[None]:
    settings = Path("/etc/postfix/sasl/smtpd.conf")
    settings.write_text(f"pwcheck_method: saslauthd\nmech_list: plain\nsaslauthd_path: {room}/mux\n")
    with serving(str(room / "mux")) if alive else nullcontext():
        yield


@contextmanager
def dovecot(room: Path, *, socket_gone: bool) -> Iterator[None]:
    settings = dovecot_configuration(room) + f"service imap-login {{\nunix_listener {room}/lmtp {{\n}}\n}}\n"
    (room / "dovecot.conf").write_text(settings)
    assert os.spawnlp(os.P_WAIT, "sh", "sh", "-c", f"dovecot -c {room}/dovecot.conf >/dev/null 2>&1") == 0
    until(lambda: (room / "lmtp").exists() and running("log"))
    if socket_gone:
        (room / "lmtp").unlink()
    yield
    send_signal(running("dovecot"), signal.SIGTERM)
    until(lambda: not running("dovecot") and not running("log") and not running("imap-login"))


@contextmanager
def relay(room: Path) -> Iterator[None]:
    def answer(asked: bytes) -> bytes:
        return b"250-relay\r\n250 AUTH CRAM-MD5\r\n" if asked.startswith(b"EHLO") else b"535 5.7.8 No\r\n"

    with serving(("127.0.0.2", 2525), b"220 relay\r\n", answer), mail_for(room, *ABROAD):
        yield


@contextmanager
def restored(room: Path) -> Iterator[None]:
    """A folder of the queue belongs to root."""
    sh("chown", "root", folder := room / "mail/queue/active")
    send_signal(running("qmgr"), signal.SIGKILL)
    with smtplib.SMTP("127.0.0.1", local_hostname="localhost") as client:
        for _ in range(3):
            client.sendmail("", "anna@example.test", "test")
    until(lambda: "qmgr: bad command startup" in (room / "log").read_text()[-2000:])
    yield
    sh("chown", "postfix", folder)
    sh("postsuper", "-d", "ALL")


@contextmanager
def full(room: Path) -> Iterator[None]:
    space = os.statvfs(room / "mail")
    sh("fallocate", "-l", str(space.f_bavail * space.f_frsize - (1 << 20)), room / "mail/filler")
    yield
    (room / "mail/filler").unlink()


@contextmanager
def cleanup_complains(room: Path) -> Iterator[None]:
    before = (room / "log").read_text().count("mail_queue_enter")
    with smtplib.SMTP("127.0.0.1", local_hostname="localhost") as client:
        client.send("EHLO localhost\r\nMAIL FROM:<>\r\nRCPT TO:<anna@example.test>\r\n")
        until(lambda: (room / "log").read_text().count("mail_queue_enter") > before)
        client.close()
    with impatient():
        yield


@contextmanager
def read_only(room: Path) -> Iterator[None]:
    sh("mount", "--bind", "-o", "ro", folder := room / "mail/queue/incoming", folder)
    with cleanup_complains(room):
        yield
    sh("umount", "-l", folder)


def without_in_queue(pattern: str) -> Callable[[Path], object]:
    """Somebody has deleted these entries of the queue folder, in order to get rid of spam."""

    @contextmanager
    def deleted(room: Path) -> Iterator[None]:
        (aside := room / "mail/aside").mkdir()
        for entry in list(room.glob(f"mail/queue/{pattern}")):
            entry.rename(aside / entry.name)
        with impatient():
            yield
        sh("cp", "-a", f"{aside}/.", room / "mail/queue")
        sh("rm", "-r", aside)

    return deleted


@contextmanager
def closed(room: Path) -> Iterator[None]:
    (folder := room / "mail/queue/incoming").chmod(0o500)
    with cleanup_complains(room):
        yield
    folder.chmod(0o700)


@contextmanager
def listened(room: Path, *, before: bool) -> Iterator[None]:
    """Postfix has listened to other machines before the last reboot, or it never has."""
    (room / "mail/queue" / "hamail-has-listened").unlink(missing_ok=True)
    saved_state.delete_note("postfix-/etc/postfix.listened")
    if before:
        now = diagnose.configured_instance("/etc/postfix")
        settings = {**now.settings, "inet_interfaces": "all", "master_service_disable": ""}
        earlier = PostfixInstance(now.folder, settings, now.services)
        assert not listening.unheard_address(earlier, [FLOATING])
        saved_state.delete_note("postfix-/etc/postfix.listened")
    yield


@contextmanager
def walled(room: Path, rules: str) -> Iterator[None]:
    """One mail fails to reach a server in the room, while the room's firewall has these rules."""
    sh("nft", f"table inet egress {{ chain out {{ type filter hook output priority 0; {rules}; }}; }}")
    with mail_for(room, "a@[127.0.0.2]", sender="anna"):
        yield
    sh("nft", "delete table inet egress")


def wall(rules: str) -> Callable[[Path], object]:
    return lambda room: walled(room, rules)


@contextmanager
def relay_returns(room: Path) -> Iterator[None]:
    with mail_for(room, "a@a.test", sender="anna"), serving(("127.0.0.2", 2525)):
        yield


def policy(action: str) -> Callable[[Path], object]:
    return lambda _room: serving(("127.0.0.1", 10023), reply=f"action={action}\n\n".encode())


def three_mails(room: Path) -> object:
    return mail_for(room, "anna", "bert", "anna")


@contextmanager
def socket_map(room: Path) -> Iterator[None]:
    with serving(str(path := room / "mail/queue/srs"), reply=b"9:NOTFOUND ,"):
        assert not any(helper.probe() for helper in diagnose.list_dependencies("/etc/postfix", str(path.parent)))
        yield
    path.unlink()


@contextmanager
def spawned_policy(room: Path) -> Iterator[None]:
    (room / "spf").write_text('while read -r line; do [ -n "$line" ] || echo "action=DUNNO\\n"; done\n')
    (room / "spf").chmod(0o644)
    yield


def quota_of_anna(_room: Path) -> object:
    def answer(asked: bytes) -> bytes:
        return b"action=552 5.2.2 Mailbox is full\n\n" if b"recipient=anna@" in asked else DUNNO

    return serving(("127.0.0.1", 10023), reply=answer)


@contextmanager
def waiting_at(*ports: int) -> Iterator[None]:
    """Two clients connect to each port, and stay."""
    with ExitStack() as stack, pytest.MonkeyPatch.context() as patch:
        patch.setattr(waiting_clients, "WAITING_S", 0)
        for port in ports * 2:
            stack.enter_context(socket.create_connection((FLOATING, port)))
        listeners = diagnose.configured_instance("/etc/postfix").listeners()
        until(lambda: len(running("smtpd")) >= len(ports))
        until(lambda: waiting_clients.ports_with_waiting_clients(listeners) == set(ports))
        yield


@contextmanager
def hanging_outside(room: Path) -> Iterator[None]:
    """Three senders write to domains that have taken mail, but the next server never greets."""
    before = (room / "log").read_text().count("(queue active)")
    with serving(("127.0.0.2", 2525)):
        with smtplib.SMTP("127.0.0.1", local_hostname="localhost") as client:
            for sender, domain in (("anna", "far.test"), ("bert", "other-far.test"), ("cleo", "far.test")):
                client.sendmail(f"{sender}@example.test", f"friend@{domain}", "Subject: test\n\ntest")
        until(lambda: (room / "log").read_text().count("(queue active)") == before + 3)
        yield
