"""The test for an open relay, against a small SMTP server of the test's own."""

import socket
import threading

import pytest
from hamail.daemon.open_relay import ask_to_relay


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
        test = ask_to_relay("mail", *listener.getsockname())
        server.join()
    assert (test.code, test.refuses_relaying) == (code, refuses)
    assert "DATA" not in heard
