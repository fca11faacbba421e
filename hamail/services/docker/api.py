"""Asks dockerd through its socket. Nothing that proves a stop may use this, because dockerd may hang."""

import json
import socket
from contextlib import closing
from http import HTTPStatus
from typing import Any

from hamail.services.docker import engine
from hamail.system.errors import HamailError
from hamail.system.patience import stretched_s

ANSWER_S = 120.0


class DockerError(HamailError):
    """dockerd has not answered, or has refused a request."""


class NotFound(DockerError):
    """Docker has no such container, image, network or volume."""


def ask(method: str, path: str, body: object = None, limit_s: float = ANSWER_S) -> Any:
    """Return Docker's answer, which is None unless it is JSON. A path without a version gets the newest one."""
    import http.client  # The agent server imports this module, and must stay small.

    connection = http.client.HTTPConnection("docker")
    try:
        with closing(connection):
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(stretched_s(limit_s))
            connection.sock.connect(engine.API_SOCKET)
            content = None if body is None else json.dumps(body)
            connection.request(method, path, content, {"Content-Type": "application/json"})
            response = connection.getresponse()
            data = response.read()
        answer = json.loads(data) if data and response.getheader("Content-Type") == "application/json" else None
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise DockerError(f"Docker does not answer: {error}") from None
    if response.status >= HTTPStatus.BAD_REQUEST:
        kind = NotFound if response.status == HTTPStatus.NOT_FOUND else DockerError
        raise kind(f"Docker reports: {answer['message'] if answer else response.reason}")
    return answer


def find(path: str) -> Any:
    """Return what Docker has at a path such as /volumes/NAME, or None."""
    try:
        return ask("GET", path)
    except NotFound:
        return None
