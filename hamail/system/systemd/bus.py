"""Reads the properties of units, and starts and stops them, over D-Bus.

Each run of systemctl would add up to 10 ms to a move. These calls use systemd's private socket, which only root may
open, and which works without a message bus. jeepney encodes the messages.
"""

import re
import socket
import struct
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Literal, TypeVar

from jeepney import DBusAddress, HeaderFields, Message, MessageType, Properties, new_method_call
from jeepney.low_level import calc_msg_size

from hamail.system.patience import stretched_s

SOCKET = Path("/run/systemd/private")
MESSAGE_BYTES_MAX = 1 << 20
RECONNECT_S = 0.05
_HEAD_BYTES = 16  # The beginning of a message, which tells its size.
_NAME = "org.freedesktop.systemd1"
_MANAGER = DBusAddress("/org/freedesktop/systemd1", _NAME, f"{_NAME}.Manager")
# These properties belong to the interface of the unit's type, such as Service, and all others to the interface Unit.
_OF_THE_TYPE = ("MainPID", "NRestarts", "Result", "Restart", "Type", "ControlGroup", "ExecMainExitTimestampMonotonic")
_LAST_CHANGE = "StateChangeTimestampMonotonic"
_UNKNOWN_PROPERTY = "org.freedesktop.DBus.Error.UnknownProperty"
_TYPES = ("service", "socket", "timer", "mount", "target", "path", "slice", "scope")
# What jeepney raises for a malformed message.
_MALFORMED = (struct.error, ValueError, LookupError, AssertionError, TypeError)

T = TypeVar("T")
Verb = Literal["start", "stop"]


class SystemdError(Exception):
    """systemd has not answered, or its answer was not the expected one. The outcome of a request is then unknown."""


class Refused(SystemdError):
    """systemd has answered with an error, or the job has failed."""


def full_name(unit: str) -> str:
    """Return the unit's name with its type. As for systemctl, that is a service by default."""
    return unit if unit.rpartition(".")[2] in _TYPES and "." in unit else f"{unit}.service"


def unit_properties(unit: str, names: Sequence[str], seconds: float) -> dict[str, Any]:
    """Return these properties of a unit, all from one of its states. Those that its type lacks are left out."""

    def read(connection: _Connection) -> dict[str, Any]:
        while True:
            first, *values, last = connection.properties(full_name(unit), [_LAST_CHANGE, *names, _LAST_CHANGE])
            if first == last:
                return {name: value for name, value in zip(names, values, strict=True) if value is not None}

    return _request(read, seconds)


def run_job(verb: Verb, unit: str, seconds: float, *, alone: bool = False, wait: bool = True) -> None:
    """Start or stop a unit. With `alone`, the job neither waits for other units nor affects them."""
    arguments = (full_name(unit), "ignore-dependencies" if alone else "replace")
    call = new_method_call(_MANAGER, f"{verb.capitalize()}Unit", "ss", arguments)

    def run(connection: _Connection) -> None:
        (job,) = connection.call(call)
        if wait and (result := connection.result_of(job)) not in ("done", "skipped"):
            raise Refused(f"its job has ended as {result!r}")

    _request(run, seconds)


def reset_failed(unit: str, seconds: float) -> None:
    call = new_method_call(_MANAGER, "ResetFailedUnit", "s", (full_name(unit),))
    _request(partial(_Connection.call, message=call), seconds)


def _request(work: "Callable[[_Connection], T]", seconds: float) -> T:
    """Do `work` on a new connection. It is repeated while systemd restarts, as it does when it is upgraded."""
    end_s = time.monotonic() + stretched_s(seconds)
    while True:
        try:
            with socket.socket(socket.AF_UNIX) as link:
                return work(_Connection(link, end_s))
        except TimeoutError as error:
            raise SystemdError(f"systemd did not finish within {seconds:.0f} s") from error
        except (ConnectionError, BlockingIOError, FileNotFoundError) as error:
            if time.monotonic() > end_s or not SOCKET.with_name("system").is_dir():
                raise SystemdError(f"systemd cannot be reached: {error}") from error
        except (OSError, *_MALFORMED) as error:
            raise SystemdError(f"systemd's answer cannot be read: {error!r}") from error
        time.sleep(RECONNECT_S)


class _Connection:
    """systemd answers calls in their order. It also sends all its signals to each private connection, unasked."""

    def __init__(self, link: socket.socket, end_s: float) -> None:
        self._link = link
        self._end_s = end_s
        self._received = bytearray()
        self._serial = 0
        self._renew_timeout()
        link.connect(str(SOCKET))
        # "30" is the user ID 0 in hexadecimal ASCII. systemd would overlook a single call that came with these lines.
        link.sendall(b"\0AUTH EXTERNAL 30\r\nBEGIN\r\n")
        while b"\r\n" not in self._received:
            self._fill(len(self._received) + 1)
        answer, _, self._received = self._received.partition(b"\r\n")
        if not answer.startswith(b"OK "):
            raise SystemdError("systemd does not accept this process's connection")

    def call(self, message: Message) -> tuple[Any, ...]:
        self._send([message])
        return _body_of(self._next())

    def properties(self, unit: str, names: Sequence[str]) -> list[Any]:
        """Return the values, with None for a property that the unit does not have."""
        # In an object path, systemd escapes every character but letters and digits as _ and its hexadecimal code.
        path = f"{_MANAGER.object_path}/unit/" + re.sub(r"[^A-Za-z0-9]|^[0-9]", lambda m: f"_{ord(m[0]):02x}", unit)
        general = Properties(DBusAddress(path, _NAME, f"{_NAME}.Unit"))
        of_type = Properties(DBusAddress(path, _NAME, f"{_NAME}.{unit.rpartition('.')[2].capitalize()}"))
        self._send([(of_type if name in _OF_THE_TYPE else general).get(name) for name in names])
        replies = [self._next() for _ in names]
        return [
            None if reply.header.fields.get(HeaderFields.error_name) == _UNKNOWN_PROPERTY else _body_of(reply)[0][1]
            for reply in replies
        ]

    def result_of(self, job: str) -> str:
        """Wait for the end of a job, and return a word such as "done" or "failed"."""
        while True:
            signal = self._next(signal=b"JobRemoved")
            if signal.header.fields.get(HeaderFields.member) == "JobRemoved" and signal.body[1] == job:
                return str(signal.body[3])

    def _send(self, messages: Sequence[Message]) -> None:
        numbered = list(enumerate(messages, start=self._serial + 1))
        self._serial += len(messages)
        self._link.sendall(b"".join(message.serialise(serial) for serial, message in numbered))

    def _next(self, signal: bytes | None = None) -> Message:
        """Return the next reply, or the next signal that contains this name. Other signals are not even decoded."""
        while True:
            self._fill(_HEAD_BYTES)
            size = calc_msg_size(self._received)
            self._fill(size)
            data = bytes(self._received[:size])
            del self._received[:size]
            if data[1] != MessageType.signal.value or (signal and signal in data):
                return Message.from_buffer(data)

    def _fill(self, size: int) -> None:
        if size > MESSAGE_BYTES_MAX:
            raise SystemdError("systemd has sent too much")
        while len(self._received) < size:
            self._renew_timeout()
            if not (data := self._link.recv(MESSAGE_BYTES_MAX >> 4)):
                raise ConnectionResetError("it has closed the connection")
            self._received += data

    def _renew_timeout(self) -> None:
        if (rest_s := self._end_s - time.monotonic()) <= 0:
            raise TimeoutError
        self._link.settimeout(rest_s)


def _body_of(reply: Message) -> tuple[Any, ...]:
    if reply.header.message_type is not MessageType.method_return:
        raise Refused(str(reply.body[0]) if reply.body else "systemd has refused")
    return tuple(reply.body)
