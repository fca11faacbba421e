"""The socket of the control API: how it is created, replaced and removed."""

import socket
import threading

import pytest

from hamail.api import client as api_client
from hamail.core.model.api_requests import ClearRequest, SwitchoverRequest
from tests.steady import PATIENCE_S
from tests.unit.api.fake import FakeBackend, serving
from tests.unit.api.server_kit import backend, client, path

__all__ = ["backend", "client", "path"]  # fixtures


def test_no_daemon_says_what_to_try(path, screen):
    with pytest.raises(api_client.DaemonDown, match="systemctl status hamaild"):
        api_client.ControlClient(path).status()
    dead = socket.socket(socket.AF_UNIX)
    dead.bind(str(path))
    dead.close()
    with pytest.raises(api_client.DaemonDown) as caught:
        api_client.ControlClient(path).send_order(ClearRequest(group="mail"))
    screen(caught.value)


def test_stale_socket_is_replaced_and_a_live_one_is_not(backend, path):
    dead = socket.socket(socket.AF_UNIX)
    dead.bind(str(path))
    dead.close()
    with serving(backend, path):
        with pytest.raises(FileExistsError, match=str(path)), serving(FakeBackend(), path):
            pass
        assert api_client.ControlClient(path).status().node == "n1"


def test_file_in_the_way_stays(backend, path):
    path.write_text("precious")
    with pytest.raises(FileExistsError, match=str(path)), serving(backend, path):
        pass
    assert path.read_text() == "precious"


def test_unknown_group_and_long_path_have_sentences(backend, path, tmp_path):
    with pytest.raises(LookupError, match="'no-such-group'"), serving(backend, path, "no-such-group"):
        pass
    with pytest.raises(OSError, match=r"\b107\b"), serving(backend, tmp_path / ("x" * 120)):
        pass


def test_answer_from_something_else_is_an_error_with_a_sentence(path, screen):
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(path))
    listener.listen()

    def answer_once(text):
        connection, _ = listener.accept()
        asked = b""
        while not asked.endswith((b"}", b"\r\n\r\n")) or (asked.startswith(b"POST") and not asked.endswith(b"}")):
            asked += connection.recv(65536)
        connection.sendall(text)
        connection.close()

    for text in (b"", b"HTTP/1.1 200 OK\r\n\r\n{}"):
        for call, kind in (
            (lambda x: x.status(), api_client.BadAnswer),
            (lambda x: x.send_order(ClearRequest(group="mail")), api_client.OutcomeUnknown),
        ):
            thread = threading.Thread(target=answer_once, args=(text,))
            thread.start()
            with pytest.raises(kind) as caught:
                call(api_client.ControlClient(path))
            thread.join(PATIENCE_S)
            screen(caught.value)
    listener.close()


def test_a_refusal_before_the_log_is_kept_in_the_history(client, backend):
    backend.refusals = {"n2": ("n2 is being fenced",)}
    with pytest.raises(api_client.RequestRefused):
        client.send_order(SwitchoverRequest(group="mail", to="n2", reason="because"))
    ((actor, what, why),) = backend.noted
    assert (actor, what) == ("root", "switchover mail --to n2")
    assert (why.values["what"].code, why.values["why"]) == ("order.no_move", ("n2 is being fenced",))
