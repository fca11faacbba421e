"""Has hamail-notify send a message without hamaild, which may not know the channel, or may not run on this machine."""

import socket
from pathlib import Path

import msgspec

from hamail.core.model.notifications import SEND_LIMIT_S, SendOrder, SendResult
from hamail.system.errors import SetupError
from hamail.system.patience import stretched_s

NOTIFY_SOCKET = "/run/hamail-executor/notify.sock"


def send_directly(path: Path, order: SendOrder) -> SendResult:
    try:
        with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as answers:
            connection.settimeout(stretched_s(3 * SEND_LIMIT_S))
            connection.connect(str(path))
            connection.sendall(msgspec.json.encode(order) + b"\n")
            return msgspec.json.decode(answers.readline(), type=SendResult)
    except (OSError, msgspec.DecodeError):
        raise SetupError("hamail-notify has not answered", "See: systemctl status 'hamail-notify*'") from None
