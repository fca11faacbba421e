"""Reads unit properties from systemd.

systemctl would be too slow, so this calls Properties.Get on systemd's private socket. jeepney encodes the messages.
"""

import asyncio
import re
import struct
from collections.abc import Iterable
from pathlib import Path

from jeepney import DBusAddress, Message, MessageType, Parser, Properties

from hamail.system.patience import stretched_s

SOCKET = Path("/run/systemd/private")
TIMEOUT_S = 1.0
MESSAGE_BYTES_MAX = 64 << 10
_UNIT = "org.freedesktop.systemd1.Unit"
_SERVICE = "org.freedesktop.systemd1.Service"
# These properties belong to the interface _SERVICE, and all others to _UNIT.
_SERVICE_PROPERTIES = ("MainPID", "NRestarts", "Result", "ExecMainExitTimestampMonotonic")
# What jeepney raises for a malformed message.
_MALFORMED = (struct.error, ValueError, LookupError, AssertionError, TypeError)


class SystemdError(Exception):
    """systemd has not answered, or its answer was not the expected one."""


async def unit_properties(unit: str, names: Iterable[str]) -> dict[str, str | int]:
    """Return the named properties of a unit. "Job" is the job's id, or 0 if there is none. Raises SystemdError.

    Ask for at least two properties. systemd does not answer a single call that arrives together with the login.
    """
    writer = None
    try:
        async with asyncio.timeout(stretched_s(TIMEOUT_S)):
            reader, writer = await asyncio.open_unix_connection(SOCKET, limit=MESSAGE_BYTES_MAX)
            properties = list(names)
            calls = b"".join(_encode_call(serial, unit, name) for serial, name in enumerate(properties, start=1))
            # Authenticate as root: "30" is the user id "0" in hexadecimal ASCII.
            writer.write(b"\0AUTH EXTERNAL 30\r\nBEGIN\r\n" + calls)
            if not (await reader.readuntil(b"\r\n")).startswith(b"OK "):
                raise SystemdError("systemd does not accept this process's connection")
            parser = Parser()
            return {name: _value_of(await _read_reply(reader, parser)) for name in properties}
    except (OSError, EOFError, TimeoutError, asyncio.LimitOverrunError, *_MALFORMED) as error:
        raise SystemdError(f"systemd did not report the state of {unit}: {error!r}") from error
    finally:
        if writer is not None:
            writer.close()


def _encode_call(serial: int, unit: str, name: str) -> bytes:
    """Return the D-Bus message that calls Properties.Get for the property `name` of a unit."""
    # In an object path, systemd escapes every character but letters and digits as _ and its hexadecimal code.
    label = re.sub(r"[^A-Za-z0-9]|^[0-9]", lambda m: f"_{ord(m[0]):02x}", unit)
    address = DBusAddress(
        f"/org/freedesktop/systemd1/unit/{label}",
        bus_name="org.freedesktop.systemd1",
        interface=_SERVICE if name in _SERVICE_PROPERTIES else _UNIT,
    )
    return bytes(Properties(address).get(name).serialise(serial))


async def _read_reply(reader: asyncio.StreamReader, parser: Parser) -> Message:
    """Read the next reply, and skip signals. Replies arrive in the order of the calls."""
    while True:
        missing = parser.bytes_desired()
        if missing > MESSAGE_BYTES_MAX:
            raise SystemdError("systemd has sent too much")
        for message in parser.feed(await reader.readexactly(missing)):
            if message.header.message_type is not MessageType.signal:
                return message


def _value_of(reply: Message) -> str | int:
    """Return the string or the number in a reply. Of a job's number and path, only the number is returned."""
    if reply.header.message_type is not MessageType.method_return:
        raise SystemdError("systemd has refused to answer")
    signature, value = reply.body[0]
    if signature == "s":
        return str(value)
    if signature in ("u", "t"):
        return int(value)
    if signature == "(uo)":
        return int(value[0])
    raise SystemdError(f"systemd has answered with {signature!r}")
