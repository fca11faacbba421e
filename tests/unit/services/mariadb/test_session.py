"""Sessions with a real MariaDB: the ways to log in, the kinds of error, and the time limits."""

import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
from contextlib import suppress
from typing import NamedTuple

import pytest

from hamail.services.mariadb import client
from hamail.services.mariadb.client import AGENT_USER, Session, quoted
from hamail.services.mariadb.errors import MariadbError, ServerUnresponsive
from tests import ROOT

pytestmark = pytest.mark.slow
AMPLE_S = 60.0
SHORT_S = 0.3
AGENT = f"'{AGENT_USER}'@localhost"
DEBIANS_ROOT = "mysql_native_password USING 'invalid' OR unix_socket"
ED25519 = "ed25519 USING PASSWORD('other')"


class Server(NamedTuple):
    socket: str
    pid: int


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    if os.geteuid() != 0 or not shutil.which("mariadbd"):
        pytest.skip("This needs root and MariaDB's server.")
    folder = tmp_path_factory.mktemp("mariadb")
    options = ["--no-defaults", f"--datadir={folder}/data", "--user=root", "--innodb-log-file-size=4M"]
    subprocess.run(["mariadb-install-db", *options, "--skip-test-db"], check=True, capture_output=True)
    options += [f"--socket={folder}/socket", "--skip-networking", "--disconnect-on-expired-password"]
    with subprocess.Popen(["mariadbd", *options], stderr=subprocess.PIPE, text=True) as process:
        try:
            assert any("ready for connections" in line for line in process.stderr)
            threading.Thread(target=process.stderr.read, daemon=True).start()
            yield Server(f"{folder}/socket", process.pid)
        finally:
            process.kill()


@pytest.fixture(autouse=True)
def password_file(tmp_path, monkeypatch):
    monkeypatch.setattr(client, "PASSWORD_FILE", tmp_path / "agent.password")
    return client.PASSWORD_FILE


@pytest.fixture
def root(server, password_file):
    with Session(server.socket, AMPLE_S) as session:
        yield session
        session.query(f"DROP USER IF EXISTS {AGENT}")
        session.query(f"ALTER USER root@localhost IDENTIFIED VIA {DEBIANS_ROOT}")


def install_ed25519(root):
    try:
        root.query("INSTALL PLUGIN IF NOT EXISTS ed25519 SONAME 'auth_ed25519'")
    except MariadbError:
        pytest.skip("This needs MariaDB's plugin auth_ed25519.")


def create_agent(root, password_file, identity):
    root.query(f"CREATE USER {AGENT} IDENTIFIED {identity}")
    root.query(f"GRANT ALL ON *.* TO {AGENT}")
    password_file.write_text("sesame")


def logged_in_user(server):
    with Session(server.socket, AMPLE_S) as session:
        assert session.first_row("SELECT CURRENT_USER() AS name") == {"name": f"{session.user}@localhost"}
        return session.user


def test_all_values_arrive_as_text(server, root):
    text = "100% 'ä' \\ 😀" + "x" * 70_000
    row = root.first_row(f"SELECT {quoted(text)} AS a, NULL AS b, 1.50 AS c, X'FF' AS d, DATE '2026-01-02' AS e")
    assert row == {"a": text, "b": "", "c": "1.50", "d": "\ufffd", "e": "2026-01-02"}
    assert root.query("SELECT 1 FROM DUAL WHERE 0") == root.query("DO 1") == []
    assert root.first_row("SELECT @@sql_log_bin AS log, @@autocommit AS commits") == {"log": "0", "commits": "1"}
    assert root.pid == server.pid


@pytest.mark.parametrize(
    ("identity", "user"),
    [
        ("BY 'sesame'", AGENT_USER),
        (f"VIA {ED25519} OR mysql_native_password USING PASSWORD('sesame')", AGENT_USER),
        ("BY 'other'", "root"),
        ("BY 'sesame' ACCOUNT LOCK", "root"),
        ("BY 'sesame' PASSWORD EXPIRE", "root"),
        (f"VIA {ED25519}", "root"),
    ],
)
def test_root_logs_in_only_if_the_account_of_hamail_does_not_work(server, root, password_file, identity, user):
    if ED25519 in identity:
        install_ed25519(root)
    create_agent(root, password_file, identity)
    assert logged_in_user(server) == user


@pytest.mark.parametrize(
    "methods",
    [DEBIANS_ROOT, "unix_socket", "mysql_native_password", f"{ED25519} OR unix_socket", f"{ED25519} OR {DEBIANS_ROOT}"],
)
def test_root_logs_in_without_a_password(server, root, methods):
    if ED25519 in methods:
        install_ed25519(root)
    root.query(f"ALTER USER root@localhost IDENTIFIED VIA {methods}")
    assert logged_in_user(server) == "root"


def test_a_refused_login_is_told_from_a_refused_statement(server, root):
    with pytest.raises(MariadbError) as statement:
        root.query("KILL 4711")
    assert (statement.value.number, statement.value.denied) == (1094, False)
    root.query("ALTER USER root@localhost IDENTIFIED BY 'other'")
    with pytest.raises(MariadbError) as login:
        Session(server.socket, AMPLE_S)
    assert login.value.denied


def test_a_frozen_server_is_unresponsive_and_its_late_answer_is_never_used(server):
    with Session(server.socket, AMPLE_S) as session:
        os.kill(server.pid, signal.SIGSTOP)
        try:
            os.waitid(os.P_PID, server.pid, os.WSTOPPED)
            with pytest.raises(ServerUnresponsive):
                session.query("SELECT 1", SHORT_S)
            with pytest.raises(ServerUnresponsive):
                Session(server.socket, SHORT_S)
        finally:
            os.kill(server.pid, signal.SIGCONT)
        with pytest.raises(ServerUnresponsive):
            session.query("SELECT 2")


def test_rows_that_trickle_in_do_not_extend_the_time_limit(server):
    slow_rows = f"SELECT REPEAT('x', 50000), SLEEP({SHORT_S / 5}) FROM mysql.seq_1_to_50"
    with Session(server.socket, AMPLE_S) as session, pytest.raises(ServerUnresponsive):
        session.query(slow_rows, SHORT_S)


@pytest.mark.parametrize(
    "sent",
    [b"", b"\0\0\0\0", b"\3\0\0\0abc", b"\x63\0\0\0\xff\x10\x04" + b"x" * 96],
    ids=["nothing", "an empty packet", "no greeting", "an error that takes too long"],
)
def test_a_socket_that_trickles_or_sends_nonsense_is_unresponsive(tmp_path, sent):
    done = threading.Event()

    def trickle():
        with listener.accept()[0] as peer, suppress(OSError):
            for byte in sent:
                done.wait(SHORT_S / 20)
                peer.send(bytes([byte]))

    with socket.create_server(str(tmp_path / "socket"), family=socket.AF_UNIX) as listener:
        thread = threading.Thread(target=trickle)
        thread.start()
        with pytest.raises(ServerUnresponsive):
            Session(str(tmp_path / "socket"), SHORT_S)
        done.set()
        thread.join()


def test_a_missing_server_is_unresponsive(tmp_path):
    with pytest.raises(ServerUnresponsive):
        Session(str(tmp_path / "socket"), AMPLE_S)


@pytest.mark.parametrize(("module", "libraries"), [("actions", set()), ("connection", {"pymysql"})])
def test_only_a_connection_loads_pymysql_and_nothing_loads_encryption(module, libraries):
    code = f"import sys, hamail.services.mariadb.{module}; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", code], cwd=ROOT, text=True).split()
    assert {"pymysql", "cryptography", "ssl"}.intersection(loaded) == libraries
