"""The test for an open relay, against a small SMTP server of the test's own."""

import socket
import threading

import pytest

from hamail.ocf import saved_state
from hamail.services.containers import network, open_relay


@pytest.fixture(autouse=True)
def scripts(monkeypatch, tmp_path):
    """Return what would have been given to nft."""
    loaded = []
    monkeypatch.setattr(network, "load", loaded.append)
    monkeypatch.setattr(saved_state, "RUN", tmp_path)
    return loaded


def serve(listener, replies, heard):
    connection, _ = listener.accept()
    with connection, connection.makefile("r") as lines:
        connection.sendall(b"220 test\r\n")
        for line in lines:
            heard.append(line[:4])
            connection.sendall(f"{replies.get(line[:4], '250 Ok')}\r\n".encode())


@pytest.mark.parametrize(
    ("replies", "code", "refuses"),
    [({}, 250, False), ({"RCPT": "554 Relay access denied"}, 554, True), ({"MAIL": "550 No relay"}, 0, False)],
)
def test_the_answer_is_reported_and_no_mail_is_sent(replies, code, refuses):
    heard = []
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = threading.Thread(target=serve, args=(listener, replies, heard), daemon=True)
        server.start()
        test = open_relay.ask(*listener.getsockname())
        server.join()
    assert (test.code, test.refuses) == (code, refuses)
    assert "DATA" not in heard


def test_tests_come_from_different_addresses_and_leave_no_rule(scripts):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        answers = [open_relay.ask(*closed.getsockname()) for _ in range(6)]
    assert not any(answer.is_open or answer.refuses for answer in answers)
    assert len({script.partition("snat ip to")[2] for script in scripts[::2]}) > 3
    assert not any("snat" in script for script in scripts[1::2])


@pytest.mark.parametrize(("codes", "causes", "asked"), [((554, 250), ["open-relay"], 3), ((554, 0), [], 1)])
def test_an_open_address_is_reported_and_only_a_refusal_pauses_the_tests(monkeypatch, codes, causes, asked):
    code_at = dict(zip(("192.0.2.100", "2001:db8::100"), codes, strict=True))
    clock = [1000]
    heard = []

    def ask(address):
        heard.append(address)
        return open_relay.Answer(code_at[address], "Relay", address, clock[0])

    monkeypatch.setattr(open_relay, "boottime_s", lambda: clock[0])
    monkeypatch.setattr(open_relay, "_addresses", lambda _: list(code_at))
    monkeypatch.setattr(open_relay, "ask", ask)
    for _ in range(4):
        found = open_relay.troubles(None)
        clock[0] += 15
    assert ([trouble.cause for trouble in found], len(heard) // 2) == (causes, asked)
