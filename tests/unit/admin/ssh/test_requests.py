"""Typed requests, with a local program or a pipe in the place of ssh."""

import os
import subprocess
import sys

import msgspec
import pytest

from hamail.admin.ssh import commands, keys, session, single
from hamail.admin.ssh.session import Refusal, Session, SessionRequest, UnknownRequest
from hamail.admin.ssh.single import Outcome, SingleRequest
from hamail.admin.ssh.wire import Broken, Wire
from hamail.system.errors import SetupError
from hamail.system.libc import memfd_create

REPEAT = SessionRequest[[int, bytes], bytes]("repeat")
REST = SessionRequest[[], None]("rest")
SERVER = """
from hamail.admin.ssh.session import SessionRequest, serve
print("Welcome", flush=True)
serve([SessionRequest[[int, bytes], bytes]("repeat").answered_by(lambda times, data: data * times)], prefix=b"x:")
"""


def scripted(script):
    return Session("far", ["sh", "-c", script], prefix=b"x:")


def served(data, serve):
    """Return what a server writes for this input."""
    with os.fdopen(memfd_create("in"), "w+b", 0) as given, os.fdopen(memfd_create("out"), "w+b", 0) as written:
        given.write(data)
        given.seek(0)
        serve(Wire(given.fileno(), written.fileno()))
        written.seek(0)
        return written.read()


def test_a_session_carries_large_typed_values_and_outlives_a_refusal():
    code = f"import sys; sys.path[:0] = {sys.path!r}\n{SERVER}"
    with Session("far", [sys.executable, "-c", code], prefix=b"x:") as link:
        with pytest.raises(UnknownRequest):
            link.ask(REST)
        with pytest.raises(Refusal):
            link.ask(REPEAT, "twice", b"")
        assert link.ask(REPEAT, 2, b"\0\n" * 100_000) == b"\0\n" * 200_000


def test_a_session_keeps_its_bytes():
    handlers = [REPEAT.answered_by(lambda times, data: data * times)]
    answer = served(b'["repeat",[2,"YQ==","new"]]\n', lambda wire: session.serve(handlers, prefix=b"x:", wire=wire))
    assert answer == b'\nx:["","","YWE="]\n'


@pytest.mark.parametrize("line", [b'["leave",[]]', b'["repeat",[1]]', b'["repeat",["1",""]]', b"[" * 100_000, b"\xff"])
def test_a_server_runs_only_complete_requests_of_its_table(line):
    table = {"repeat": REPEAT.answered_by(lambda *_: pytest.fail("it was called"))}
    assert msgspec.json.decode(session.answer_line(table, line))[0]


def test_a_server_ends_when_its_client_is_silent():
    reading, writing = os.pipe()
    try:
        session.serve([], prefix=b"", silence_s=lambda: 0.01, wire=Wire(reading, writing))
    finally:
        os.close(reading)
        os.close(writing)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "request_"),
    [
        ("exec sleep 600", SessionRequest[[], None]("rest", limit_s=0.05)),
        ("exec cat /dev/zero >&2", SessionRequest[[], None]("rest", limit_s=0.05)),
        ("""seq 2000; echo 'x:["","",null]'""", SessionRequest[[], None]("rest", answer_bytes_max=1000)),
        ("""echo 'x:["","",7]'; echo 'x:["","",null]'""", REST),
        ("exit 1", REST),
    ],
)
def test_a_late_large_or_wrong_answer_ends_the_session(script, request_):
    with scripted(script) as link:
        for _ in range(2):
            with pytest.raises(Broken):
                link.ask(request_)


def test_a_server_that_reads_nothing_cannot_block_the_client():
    with scripted("exec sleep 600") as link, pytest.raises(Broken):
        link.ask(SessionRequest[[bytes], None]("take", limit_s=0.05), bytes(1 << 20))


@pytest.mark.parametrize(
    "script", [r"""printf '%s\n' 'x:["a\u001b[2J\nb","\u009b\r",null]'""", r"printf 'a\033[2J\r.' >&2"]
)
def test_an_error_cannot_control_the_terminal(script):
    with scripted(script) as link, pytest.raises(SetupError) as raised:
        link.ask(REST)
    assert f"{raised.value.reason}{raised.value.hint}".isprintable()
    assert "[2J" in raised.value.reason


def test_a_single_request_reaches_the_handler_of_its_prefix():
    plain = SingleRequest[int, Outcome](b"")
    backup = SingleRequest[str, Outcome](b"backup ")
    handlers = [plain.answered_by(lambda _: Outcome()), backup.answered_by(lambda text: Outcome(error=text))]
    assert served(backup.encode("a"), lambda wire: single.serve_once(lambda _: handlers, wire)) == b'\n{"error":"a"}'
    assert plain.decode_answer(single.answer_once(handlers, plain.encode(1))) == Outcome()
    assert plain.decode_answer(single.answer_once(handlers, b"nonsense")).error
    assert plain.decode_answer(single.answer_once(handlers, backup.encode("\x1b"))).error.isprintable()


def test_a_single_answer_is_the_last_line_of_a_successful_command():
    assert single.exchange(["sh", "-c", "echo Welcome; cat"], b"{}") == b"{}"
    with pytest.raises(SetupError):
        single.exchange(["sh", "-c", "cat; exit 1"], b"{}")


@pytest.mark.needs("ssh-keygen")
def test_a_key_is_made_once_and_openssh_reads_it(tmp_path):
    public = keys.ensure_key(tmp_path / "key")
    assert keys.ensure_key(tmp_path / "key") == public
    assert subprocess.check_output(["ssh-keygen", "-yf", tmp_path / "key"], text=True).strip() == public


def test_a_foreign_key_cannot_add_lines_or_options():
    line = keys.authorized_line("ssh-ed25519 AAAA\nssh-rsa BBBB", command="gate", comment="hamail")
    assert line == 'restrict,command="gate" ssh-ed25519 AAAA hamail'
    with pytest.raises(SetupError):
        keys.checked_public_key("@cert-authority * ssh-ed25519 AAAA")


@pytest.mark.needs("ssh")
def test_hamail_s_key_goes_only_to_the_pinned_host(tmp_path):
    """`ssh -G` prints its settings, and makes no connection."""
    command = commands.with_key("127.0.0.1", key=tmp_path / "key", known_hosts=tmp_path / "hosts", host_alias="alias")
    printed = subprocess.check_output([command[0], "-G", *command[1:]], text=True, stderr=subprocess.DEVNULL)
    settings = dict(line.split(" ", 1) for line in printed.splitlines())
    assert settings["stricthostkeychecking"] == "true"
    assert settings["userknownhostsfile"] == str(tmp_path / "hosts")
    assert settings["hostkeyalias"] == "alias"
    assert settings["forwardagent"] == "no"
