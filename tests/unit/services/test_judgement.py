"""What the mail agents make of a service that lives: a failure only where a restart is what it needs."""

import os
import socket
import subprocess
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from types import ModuleType

import pytest

from hamail.ocf import disk_space, saved_state
from hamail.ocf.codes import Code, Failure
from hamail.ocf.commands import run
from hamail.services.base import mail_agent_helpers
from hamail.services.dovecot import diagnose as dovecot_diagnose
from hamail.services.dovecot import greetings, monitor
from hamail.services.dovecot.instance import DovecotSettings
from hamail.services.dovecot.settings import Listener
from hamail.services.postfix import dependency_probes
from hamail.services.postfix import diagnose as postfix_diagnose
from hamail.services.postfix import greetings as postfix_greetings
from hamail.services.postfix import monitor as postfix_monitor
from hamail.services.postfix.settings import PostfixInstance, parse_services
from hamail.system import mail_socket
from tests.harness.needs import lacking, require_programs
from tests.screens import mentions
from tests.unit.services.support import (
    PATIENCE_S,
    Answer,
    call,
    current_process,
    load,
    meta,
    on_an_idle_machine,
    sh,
    without_hurry,
)

CLOSED = 9  # nobody listens at the port of the discard service


@pytest.fixture(autouse=True)
def notes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(saved_state, "RUN", tmp_path / "notes")
    on_an_idle_machine(monkeypatch)
    without_hurry(monkeypatch)


@pytest.fixture
def dovecot(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """With a master that lives: this process."""
    agent = load("dovecot")
    monkeypatch.setattr(agent, "settings_or_fallback", lambda _call: DovecotSettings("/run/x", "/usr/lib/x"))
    for module in (agent, greetings):
        monkeypatch.setattr(module, "find_master", lambda _settings: current_process())
    monkeypatch.setattr(monitor, "find_processes", lambda _settings: [])
    monkeypatch.setattr(greetings, "REFUSED_RETRY_S", 0.1)
    return agent


@pytest.fixture
def postfix(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    agent = load("postfix")
    known = agent.PostfixSettings("/var/spool/postfix", "/d", "/x", "postfix", "all")
    for module in (agent, postfix_monitor):
        monkeypatch.setattr(module, "settings_or_fallback", lambda _call: known)
    monkeypatch.setattr(postfix_monitor, "find_masters", lambda _settings: [current_process()])
    monkeypatch.setattr(postfix_monitor, "find_processes", lambda _settings: [])
    monkeypatch.setattr(postfix_greetings, "REFUSED_RETRY_S", 0.1)
    return agent


@contextmanager
def serving(talk: Callable[[socket.socket], None], host: str = "127.0.0.1") -> Iterator[str]:
    """A server that does `talk` with each client. Yields its endpoint."""

    def serve() -> None:
        while True:
            try:
                client, _ = listener.accept()
            except OSError:
                return
            with client, suppress(ConnectionError):
                talk(client)

    with socket.create_server((host, 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        yield f"{host}:{listener.getsockname()[1]}"
        listener.shutdown(socket.SHUT_RDWR)


def imap(client: socket.socket) -> None:
    client.sendall(b"* OK ready\r\n")
    for line in client.makefile("rb"):
        client.sendall(line.split()[0] + b" OK done\r\n")


def smtp(client: socket.socket) -> None:
    client.sendall(b"220 ready\r\n")
    for _line in client.makefile("rb"):
        client.sendall(b"250 fine\r\n")


def deep(agent: ModuleType, **given: str) -> Answer:
    return call(agent, "monitor", {"OCF_CHECK_LEVEL": "10"} | meta(epoch="5"), unit="none", **given)


def well(*_given: object) -> tuple[str, str]:
    return "", ""


# -- where the login is tried ------------------------------------------------------------------------------------------


@pytest.fixture
def certificate(tmp_path: Path) -> Path:
    require_programs("openssl")
    path = tmp_path / "both.pem"
    name = ("-subj", "/CN=mail.example", "-days", "2", "-nodes")
    sh("openssl", "req", "-x509", "-newkey", "ed25519", *name, "-keyout", path, "-out", tmp_path / "certificate.pem")
    path.write_text(path.read_text() + (tmp_path / "certificate.pem").read_text())
    return path


def test_where_only_imaps_is_offered_the_probe_user_logs_in_there(
    dovecot: ModuleType, certificate: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import ssl

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate)
    seen: list[bytes] = []

    def encrypted(client: socket.socket) -> None:
        with context.wrap_socket(client, server_side=True) as inside:
            inside.sendall(b"* OK ready\r\n")
            while line := inside.recv(4096):
                seen.append(line)
                inside.sendall(line.split()[0] + b" OK done\r\n")

    monkeypatch.setattr(monitor, "find_hidden_trouble", well)
    with serving(encrypted) as endpoint:
        only = (Listener("imap", endpoint, tls=True),)
        monkeypatch.setattr(
            dovecot, "settings_or_fallback", lambda _call: DovecotSettings("/run/x", "/x", listeners=only)
        )
        answer = deep(dovecot, probe_user="joe")
    assert answer.code == 0, answer.err
    assert b'a LOGIN "joe" ""\r\n' in seen


def test_a_login_that_reaches_nobody_after_a_good_greeting_is_no_failure(
    dovecot: ModuleType, monkeypatch: pytest.MonkeyPatch, expect_message
) -> None:
    monkeypatch.setattr(monitor, "check_greeting", lambda _call, settings: settings)
    answer = deep(dovecot, probe_user="joe", imap=f"127.0.0.1:{CLOSED}")
    assert answer.code == Code.DEGRADED, answer.err
    expect_message(answer.reason, "joe")


def test_a_port_that_a_reload_has_closed_is_no_failure(dovecot: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    """The administrator has switched IMAP without TLS off; hamail had started Dovecot with it."""
    before = DovecotSettings("/run/x", "/usr/lib/x", listeners=(Listener("imap", f"127.0.0.1:{CLOSED}"),))
    monkeypatch.setattr(dovecot, "settings_or_fallback", lambda _call: before)
    monkeypatch.setattr(monitor, "find_hidden_trouble", well)
    monkeypatch.setattr(greetings, "read_settings", lambda _call: replace(before, listeners=()))
    assert deep(dovecot).code == 0
    monkeypatch.setattr(greetings, "read_settings", lambda _call: before)
    refused = deep(dovecot)
    assert refused.code == 1 and "Connection refused" in refused.reason


def test_mail_outside_the_storage_raises_an_alert(dovecot: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monitor, "check_greeting", lambda _call, settings: settings)
    monkeypatch.setattr(monitor, "find_hidden_trouble", well)
    codes = []
    for found in ("outside", "outside", "", "not searched again so soon"):
        monkeypatch.setattr(
            "hamail.services.dovecot.stray_mail.stray_mail_problem", lambda _config, _mount, found=found: found
        )
        codes.append(call(dovecot, "monitor", {"OCF_CHECK_LEVEL": "10"} | meta(mounts="/srv/mail")).code)
    assert codes == [Code.DEGRADED, Code.DEGRADED, 0, 0]


# -- the node has trouble, not the service -----------------------------------------------------------------------------


def test_a_full_disk_keeps_no_command_from_running(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", "/proc/no-room")
    done = run(["sh", "-c", "echo well; echo 'not quite' >&2; exit 3"], PATIENCE_S)
    assert (done.code, done.stdout, done.stderr) == (3, "well", "not quite")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["dovecot", "postfix"])
def test_a_full_disk_of_the_active_node_is_named(
    name: str, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    agent = request.getfixturevalue(name)
    monkeypatch.setattr(disk_space, "DISKS", (str(tmp_path / "absent"), str(tmp_path)))
    monkeypatch.setattr(disk_space, "DISK_BYTES_MIN", 1 << 60)
    with serving(imap if name == "dovecot" else smtp) as endpoint:
        answer = deep(agent, **{"imap" if name == "dovecot" else "banner": endpoint})
    assert answer.code == Code.DEGRADED and "hamail-cause: disk-full" in answer.out, answer
    assert mentions(answer.reason, next(folder for folder in (tmp_path, *tmp_path.parents) if folder.is_mount()))


def test_what_the_node_lacks_says_nothing_of_the_service(
    postfix: ModuleType, monkeypatch: pytest.MonkeyPatch, expect_message
) -> None:
    """No port is free, or no memory for a socket: whether Postfix would answer is not known."""

    def cannot(*_given: object) -> socket.socket:
        raise OSError(99, "Cannot assign requested address")

    monkeypatch.setattr(mail_socket.socket, "create_connection", cannot)
    monkeypatch.setattr(postfix_monitor, "find_trouble", well)
    answer = deep(postfix)
    assert answer.code == Code.UNKNOWN, answer.err
    expect_message(answer.reason)


@pytest.mark.parametrize("error", [OSError(28, "no space"), OSError(11, "no process"), ValueError("odd")])
def test_a_monitor_that_cannot_look_does_not_accuse(
    postfix: ModuleType, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    def fails(*_given: object) -> None:
        raise error

    for module in (postfix, postfix_monitor):
        monkeypatch.setattr(module, "find_masters", fails)
    assert deep(postfix).code == Code.UNKNOWN
    if isinstance(error, OSError):
        assert call(postfix, "stop", unit="none").code == Code.GENERIC, "a stop that has not worked has failed"


# -- the search for an explanation -------------------------------------------------------------------------------------


def late(client: socket.socket) -> None:
    client.recv(100)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["dovecot", "postfix"])
def test_a_search_that_fails_has_found_nothing(
    name: str, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As on a machine that is so busy that doveconf takes too long, or while a package is being unpacked."""
    agent = request.getfixturevalue(name)

    def fails(*_given: object) -> None:
        raise Failure(Code.INSTALLED, "not there")

    for module in (dovecot_diagnose, postfix_diagnose, mail_agent_helpers):
        for program in ("run", "require_program"):
            monkeypatch.setattr(module, program, fails)
    monkeypatch.setattr(disk_space, "DISKS", ())
    where, timeout = ("imap", "greeting_timeout") if name == "dovecot" else ("banner", "banner_timeout")
    with serving(late) as endpoint:
        answer = deep(agent, **{where: endpoint, timeout: "1"})
    assert answer.code == Code.DEGRADED and "hamail-cause: slow" in answer.out, answer
    with serving(imap if name == "dovecot" else smtp) as endpoint:
        assert deep(agent, **{where: endpoint}).code == 0


def test_all_processes_behind_postscreen_are_taken(monkeypatch: pytest.MonkeyPatch, expect_message) -> None:
    """Its service and program have the same name, which Postfix then does not pass on."""
    table = "smtp inet n - y - 1 postscreen\nsmtpd pass - - y - 2 smtpd\nsubmission inet n - y - - smtpd -o x=y\n"
    configured = PostfixInstance("/etc/postfix", {"default_process_limit": "100"}, parse_services(table))
    monkeypatch.setattr(postfix_diagnose, "configured_instance", lambda _folder: configured)
    argv = ["bash", "-c", "exec -a smtpd sleep 600"]
    running = [subprocess.Popen(argv) for _ in range(2)]
    try:
        for process in running:
            while b"smtpd" not in Path(f"/proc/{process.pid}/cmdline").read_bytes()[:5]:
                pass
        place = postfix_diagnose.RunningPostfix("/etc/postfix", "/q", "", tuple(running))  # type: ignore[arg-type]
        cause, words = postfix_diagnose.find_exhausted_process_limit(place)
    finally:
        for process in running:
            process.kill()
            process.wait()
    assert cause == "busy"
    expect_message(words, "2", "smtpd")


def test_the_warning_that_explains_may_stand_before_others() -> None:
    told = [
        'warning: service "smtpd" (25) has reached its process limit "100": new clients may wait',
        "warning: to avoid this condition, increase the process count in master.cf",
        "warning: see https://www.postfix.org/STRESS_README.html for examples of settings",
        "warning: hostname a.example does not resolve to address 192.0.2.1: Name or service not known",
    ]
    cause, explanation = mail_agent_helpers.cause_in_log(told)
    assert cause == "busy" and explanation.endswith(told[0])
    assert mail_agent_helpers.cause_in_log(told[1:]) == ("", "")


# -- helpers -----------------------------------------------------------------------------------------------------------


def milter(client: socket.socket) -> None:
    client.recv(64)
    client.sendall(b"\0\0\0\rO" + bytes(12))


@contextmanager
def milter_at(path: Path) -> Iterator[None]:
    path.parent.mkdir(parents=True, exist_ok=True)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(path))
        listener.listen()

        def serve() -> None:
            while True:
                try:
                    client, _ = listener.accept()
                except OSError:
                    return
                with client:
                    milter(client)

        threading.Thread(target=serve, daemon=True).start()
        yield
        listener.shutdown(socket.SHUT_RDWR)


def asked(text: str, queue: Path) -> str:
    places = dependency_probes.possible_endpoints(text, str(queue))
    return dependency_probes.filter_dependency("milter", text, places, PATIENCE_S).probe()


def test_a_socket_may_be_in_the_chroot_or_on_the_node(tmp_path: Path, expect_message) -> None:
    queue, node = tmp_path / "q", tmp_path / "node.sock"
    queue.mkdir()
    with milter_at(queue / "opendkim/opendkim.sock"), milter_at(node):
        assert asked("unix:/opendkim/opendkim.sock", queue) == ""
        assert asked("unix:opendkim/opendkim.sock", queue) == ""
        assert asked(f"unix:{node}", queue) == ""
    expect_message(asked("unix:/opendkim/opendkim.sock", queue), "opendkim.sock")
    expect_message(asked("unix:/absent.sock", queue), "/absent.sock")


def test_a_port_may_have_a_name() -> None:
    if not Path("/etc/services").exists():
        lacking("the file /etc/services")
    assert "Connection refused" in asked("inet:127.0.0.1:discard", Path("/q"))
    assert "not found" in asked("inet:127.0.0.1:no-such-service", Path("/q"))


def test_a_helper_that_never_ends_is_not_waited_for(expect_message) -> None:
    never = threading.Event()
    stuck = dependency_probes.Dependency("milter", "the milter far.example:1", lambda: str(never.wait()))
    broken = dependency_probes.Dependency("database", "the table x", lambda: str(1 // 0))
    assert not dependency_probes.failing([broken], PATIENCE_S)
    ((helper, why),) = dependency_probes.failing([stuck, broken], 0.2).items()
    assert helper == stuck
    expect_message(why, "far.example:1", "0.2")
    never.set()


# -- is a port free for a start here? ----------------------------------------------------------------------------------


def test_only_a_program_of_this_node_is_in_the_way(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mail_agent_helpers, "LOG_TIMEOUT_S", PATIENCE_S)  # The result must not depend on the load.
    with serving(smtp) as endpoint:
        with pytest.raises(Failure) as raised:
            mail_agent_helpers.require_free_port(endpoint, "Postfix")
        assert str(os.getpid()) in raised.value.reason
        neighbour = endpoint.replace("127.0.0.1", "127.0.0.2")
        mail_agent_helpers.require_free_port(neighbour, "Postfix")
        with pytest.raises(Failure):
            mail_agent_helpers.require_free_port(neighbour, "Postfix", everywhere=True)
    mail_agent_helpers.require_free_port(f"127.0.0.1:{CLOSED}", "Postfix")
    asked: list[str] = []
    monkeypatch.setattr(mail_agent_helpers, "MailSession", lambda endpoint, _seconds: asked.append(endpoint))
    mail_agent_helpers.require_free_port(
        "192.0.2.10:25", "Postfix"
    )  # an address of the group: the active node would answer
    assert not asked
