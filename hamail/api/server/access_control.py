"""Identifies a client of the control socket by its kernel credentials, and decides what it may do."""

import asyncio
import contextlib
import grp
import os
import pwd
import socket
import struct
from asyncio import trsock
from collections.abc import Callable
from functools import partial
from pathlib import Path

from msgspec import Struct

from hamail.api import http_server
from hamail.api.messages import PREFIX
from hamail.system.tasks import Supervisor

SO_PEERGROUPS = 59  # The socket option (Linux 4.13) that returns a client's groups. Python does not define it.
PEERGROUPS_BYTES_MAX = 1024  # The largest buffer that Python's getsockopt accepts.
NO_LOGIN = 2**32 - 1  # /proc/PID/loginuid has this value for a process outside any login session.

AnySocket = socket.socket | trsock.TransportSocket


class ClientCredentials(Struct, frozen=True):
    pid: int
    uid: int
    gids: frozenset[int]

    def may_change(self) -> bool:
        return self.uid == 0

    def may_read(self, group_gid: int) -> bool:
        return self.may_change() or group_gid in self.gids


def peer_credentials(connection: AnySocket) -> ClientCredentials:
    """Return the credentials that the kernel recorded when the client connected. Raises OSError."""
    raw = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    pid, uid, gid = struct.unpack("iII", raw)
    return ClientCredentials(pid=pid, uid=uid, gids=frozenset({gid, *_supplementary_groups(connection, uid, gid)}))


def _supplementary_groups(connection: AnySocket, uid: int, gid: int) -> list[int]:
    try:
        raw = connection.getsockopt(socket.SOL_SOCKET, SO_PEERGROUPS, PEERGROUPS_BYTES_MAX)
        return list(struct.unpack(f"{len(raw) // 4}I", raw))
    # The client has too many groups for the buffer, or the kernel lacks SO_PEERGROUPS. Look the groups up in the
    # system's user database instead.
    except OSError:
        try:
            return os.getgrouplist(pwd.getpwuid(uid).pw_name, gid)
        except KeyError:
            return []


def gid_of(group: str | int) -> int:
    """Return the id of a Unix group. Raises LookupError with a readable message if there is no such group."""
    if isinstance(group, int):
        return group
    try:
        return grp.getgrnam(group).gr_gid
    except KeyError:
        raise LookupError(
            f"there is no group '{group}' on this machine; create it (systemd-sysusers does) and start again"
        ) from None


def user_name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"uid {uid}"


def actor_name(peer: ClientCredentials, proc: Path = Path("/proc")) -> str:
    """Return the client's name for the audit trail, such as "root", "root@pts/3" or "root@pts/3 (login alice)".

    The user comes from the kernel's credentials and is certain. The terminal and the login are read from /proc, and are
    omitted if the process is gone or hidden.
    """
    name = user_name(peer.uid)
    terminal = _terminal_name(proc / str(peer.pid) / "stat")
    login = _login_uid(proc / str(peer.pid) / "loginuid")
    actor = f"{name}@{terminal}" if terminal else name
    if login is None or login == peer.uid:
        return actor
    return f"{actor} (login {user_name(login)})"


def _terminal_name(stat: Path) -> str:
    """Return the terminal in /proc/PID/stat, such as "pts/3" or "tty1", or "" if there is none."""
    try:
        fields = stat.read_text(encoding="ascii", errors="replace").rpartition(")")[2].split()
        device = int(fields[4])  # This is the field tty_nr.
    except (OSError, ValueError, IndexError):
        return ""
    # Linux packs the major and the minor number of a device into one integer in this way.
    major = (device >> 8) & 0xFFF
    minor = (device & 0xFF) | ((device >> 12) & 0xFFF00)
    # Linux gives pseudo-terminals the major numbers 136 to 143, and virtual consoles the major number 4.
    if 136 <= major <= 143:
        return f"pts/{(major - 136) * 256 + minor}"
    return f"tty{minor}" if major == 4 and minor < 64 else ""


def _login_uid(loginuid: Path) -> int | None:
    try:
        uid = int(loginuid.read_text(encoding="ascii"))
    except (OSError, ValueError):
        return None
    return None if uid == NO_LOGIN else uid


# The status page runs as this user. Its process is exposed to the network, so hamaild does not trust the process and
# limits its requests (ADR 39).

PAGE_USER = "hamail-page"
PAGE_PATHS = frozenset(f"{PREFIX}/{name}" for name in ("status", "recent-history", "history", "changes"))
CONNECTIONS_MAX = 4
# How many bytes per second hamaild sends to the status page at most. The limit counts bytes rather than requests,
# because a larger response takes more work.
BYTES_PER_S = 200_000
# Each request of the status page counts as this many bytes against BYTES_PER_S, plus the size of the response.
REQUEST_BYTES = 20_000
BURST_S = 2.0  # After a quiet time, this many seconds' worth of bytes may be sent at once.


class StatusPageLimits:
    """Limits the connections, the paths and the rate of the status page's requests."""

    def __init__(self) -> None:
        self._uid: int | None = None
        self._transports: list[asyncio.BaseTransport] = []
        self._next_s = 0.0  # The event loop's time from which the next request may be answered.

    def is_page_user(self, uid: int) -> bool:
        """True if `uid` belongs to the status page's user.

        The lookup is repeated until it succeeds, because that user may be created after hamaild has started.
        """
        if self._uid is None and uid:
            with contextlib.suppress(KeyError):
                self._uid = pwd.getpwnam(PAGE_USER).pw_uid
        return uid == self._uid

    def admit(self, transport: asyncio.BaseTransport) -> None:
        self._transports = [other for other in self._transports if not other.is_closing()]
        if len(self._transports) < CONNECTIONS_MAX:
            self._transports.append(transport)
        else:
            transport.close()

    async def answer(self, request: http_server.Request, handler: http_server.Handler) -> http_server.Response:
        # Wait until the rate limit admits another request.
        while (wait_s := self._next_s - asyncio.get_running_loop().time()) > 0:  # noqa: ASYNC110
            await asyncio.sleep(wait_s)
        self._charge(REQUEST_BYTES)
        if request.method != "GET" or request.path not in PAGE_PATHS:
            return http_server.error_response(
                http_server.forbidden(
                    f"{request.method_and_path}: {PAGE_USER} may only read the status and the history"
                )
            )
        response = await handler(request)
        self._charge(len(response.body))
        return response

    def _charge(self, size: int) -> None:
        """Put off the next request by the time that `size` bytes take at BYTES_PER_S."""
        self._next_s = max(self._next_s, asyncio.get_running_loop().time() - BURST_S) + size / BYTES_PER_S


class LimitedConnection(http_server.HttpConnection):
    """An HTTP connection that applies `StatusPageLimits` if its client is the status page."""

    def __init__(
        self,
        handler: http_server.Handler,
        tasks: Supervisor,
        lost: Callable[[http_server.HttpConnection], None],
        limits: StatusPageLimits,
    ) -> None:
        super().__init__(handler, tasks, lost)
        self._limits = limits

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        if self._limits.is_page_user(peer_credentials(transport.get_extra_info("socket")).uid):
            self._handler = partial(self._limits.answer, handler=self._handler)
            self._limits.admit(transport)
