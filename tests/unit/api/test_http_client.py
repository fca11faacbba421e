"""How hamailctl reads an HTTP answer."""

import socket
from contextlib import closing

import pytest

from hamail.api.http_exchange import HttpExchange
from tests.steady import PATIENCE_S


@pytest.fixture
def read(tmp_path):
    def call(answer, hang_up=True):
        with socket.socket(socket.AF_UNIX) as server, closing(HttpExchange(tmp_path / "s", PATIENCE_S)) as connection:
            server.bind(str(tmp_path / "s"))
            server.listen()
            connection.connect()
            with server.accept()[0] as far:
                far.sendall(answer)
                if hang_up:
                    far.shutdown(socket.SHUT_WR)
                return connection.receive()

    return call


def test_an_answer_ends_at_its_length(read):
    assert read(b"HTTP/1.1 409 Conflict\r\nCONTENT-length: 2\r\n\r\n{}more", hang_up=False) == (409, b"{}")


def test_an_answer_without_a_length_ends_with_the_connection(read):
    assert read(b"HTTP/1.0 200 OK\r\n\r\na\r\n\r\nb") == (200, b"a\r\n\r\nb")


@pytest.mark.parametrize(
    "answer",
    [b"", b"SSH-2.0-x\r\n", b"HTTP/1.1 200 OK\r\nServer: x", b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nabc"],
    ids=["empty", "foreign", "headers", "body"],
)
def test_half_an_answer_is_an_error(read, answer, screen):
    with pytest.raises(ConnectionError) as caught:
        read(answer)
    screen(caught.value)
