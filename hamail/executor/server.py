"""The executor's Unix socket. It serves one hamaild at a time, checks its user id, and expects a `Hello` first.

hamaild sends requests, such as to start a group. The executor sends notices, which carry its answers and its news.
"""

import asyncio
import grp
import logging
import os
import pwd
from collections import deque
from pathlib import Path

from hamail.core.model import executor_messages as a
from hamail.core.model.base import OLDEST_RELEASE, is_older_version
from hamail.executor.agent_server import peer_uid
from hamail.executor.executor import Executor
from hamail.executor.message_encoding import WireError, encode, read_request
from hamail.system.patience import stretched_s
from hamail.system.tasks import Supervisor

SERVICE_USER = "hamail"
SOCKET_MODE = 0o660
BACKLOG_NOTICES_MAX = 128  # At most this many notices are kept while hamaild is disconnected.
UNSENT_BYTES_MAX = 4 << 20  # The connection is dropped if hamaild leaves more than this unread.
GREETING_TIMEOUT_S = 5.0
DISCONNECT_TIMEOUT_S = 1.0
# The kinds of notice that are queued while hamaild is disconnected. They would otherwise be lost, because the `Welcome`
# message that hamaild receives on reconnecting does not contain this information.
_QUEUED_NOTICES = (
    a.CleanUpResult,
    a.DeadlinePassed,
    a.FenceResult,
    a.GroupDown,
    a.GroupStartFailed,
    a.GroupStopFailed,
    a.ResourceFailed,
    a.ResourceRestarted,
    a.StrayFound,
)

log = logging.getLogger("hamail.executor.server")


class ExecutorServer:
    """Passes hamaild's requests from the socket to the executor, and the executor's notices back."""

    def __init__(self, executor: Executor, path: Path) -> None:
        self._executor = executor
        self._path = path
        self._writer: asyncio.StreamWriter | None = None
        self._backlog: deque[a.AnyNotice] = deque(maxlen=BACKLOG_NOTICES_MAX)
        self._server: asyncio.Server | None = None
        # An event that the executor's shutdown creates and waits on. It is set when hamaild has disconnected.
        self._disconnected: asyncio.Event | None = None
        self._tasks = Supervisor()
        self.state_changed = asyncio.Event()  # This event is set when the groups running here may have changed.
        executor.set_listener(self.send_notice)

    async def open(self) -> None:
        """Start listening. Raises OSError if the socket cannot be created."""
        self._path.unlink(missing_ok=True)
        # Create the socket for root only, so that nobody can connect before its group and mode are set.
        before = os.umask(0o177)
        try:
            self._server = await asyncio.start_unix_server(self._accept, self._path)
        finally:
            os.umask(before)
        gid = service_gid()
        if gid is not None:
            # Change the socket's group only if needed. It is already right in systemd-tmpfiles' setgid folder.
            if self._path.stat().st_gid != gid:
                os.chown(self._path, 0, gid)
            self._path.chmod(SOCKET_MODE)

    async def close(self) -> None:
        if self._server is not None:
            self._server.close()
        writer = self._writer
        if writer is not None and not writer.is_closing():
            # Let hamaild close the connection, after it has read the last notices about what was stopped. If the
            # executor closed first, hamaild's next request would fail, and its unread notices would be lost.
            self._disconnected = asyncio.Event()
            writer.write_eof()
            try:
                async with asyncio.timeout(DISCONNECT_TIMEOUT_S):
                    await self._disconnected.wait()
            except TimeoutError:
                log.warning("hamaild has not read the last notices")
                writer.transport.abort()
        self._path.unlink(missing_ok=True)

    def send_notice(self, notice: a.AnyNotice) -> None:
        """Send a notice to hamaild. If hamaild is not connected, queue the notice if it is important."""
        if not isinstance(notice, a.Accepted):
            self.state_changed.set()
        writer = self._writer
        if self._disconnected is None and writer is not None and not writer.is_closing():
            if writer.transport.get_write_buffer_size() > UNSENT_BYTES_MAX:
                log.error("hamaild does not read its notices: dropping the connection")
                writer.transport.abort()
            else:
                self._write(writer, notice)
                return
        if isinstance(notice, _QUEUED_NOTICES):
            self._backlog.append(notice)

    def _write(self, writer: asyncio.StreamWriter, notice: a.AnyNotice) -> None:
        try:
            writer.write(encode(notice))
        except WireError as error:
            log.critical("a notice cannot be sent: %s", error)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._tasks.report_on_failure("connection of hamaild", self._handle_connection(reader, writer))

    async def _handle_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            refused = _why_peer_refused(writer)
            if refused:
                log.warning("connection refused: %s", refused)
                return
            async with asyncio.timeout(stretched_s(GREETING_TIMEOUT_S)):
                hello = await read_request(reader)
            if not isinstance(hello, a.Hello):
                log.warning("connection refused: it does not begin with a greeting")
                return
            if is_older_version(hello.version, OLDEST_RELEASE):
                log.error("connection refused: hamaild %s is older than %s", hello.version, OLDEST_RELEASE)
                return
            self._replace_connection(writer, hello)
            await self._serve(reader, writer)
        except TimeoutError:
            log.warning("connection refused: no greeting within %g s", GREETING_TIMEOUT_S)
        except WireError as error:
            log.error("hamaild is disconnected: %s", error)  # noqa: TRY400 - the message is enough without a traceback
        except ConnectionError as error:
            log.info("lost the connection to hamaild: %s", error)
        finally:
            if self._writer is writer:
                self._writer = None
                if self._disconnected is not None:
                    self._disconnected.set()
            writer.close()

    def _replace_connection(self, writer: asyncio.StreamWriter, hello: a.Hello) -> None:
        """Use this connection to hamaild from now on, and close the previous connection."""
        if self._writer is not None:
            log.info("a newer connection replaces the previous one")
            self._writer.close()
        self._writer = writer
        log.info("hamaild %s is connected", hello.version)
        self._write(writer, self._executor.welcome())
        while self._backlog:
            self._write(writer, self._backlog.popleft())

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while True:
            request = await read_request(reader)
            if request is None:
                log.info("hamaild has disconnected")
                return
            if self._disconnected is not None:
                continue  # The executor is shutting down and has sent EOF, so the request is not carried out.
            if self._writer is not writer:
                return  # A newer connection has replaced this one, so the request is not carried out.
            if not isinstance(request, a.ExtendDeadlines):
                self.state_changed.set()
            refused = self._executor.handle(request)
            self.send_notice(a.Refused(id=request.id, why=refused) if refused else a.Accepted(id=request.id))


def _why_peer_refused(writer: asyncio.StreamWriter) -> str:
    """Return why the peer may not use the executor, or "" if it is root or the service user."""
    uid = peer_uid(writer.get_extra_info("socket"))
    if uid == 0 or uid == service_uid():
        return ""
    return f"user {uid} is neither root nor {SERVICE_USER}"


def service_uid() -> int | None:
    try:
        return pwd.getpwnam(SERVICE_USER).pw_uid
    except KeyError:
        return None


def service_gid() -> int | None:
    try:
        return grp.getgrnam(SERVICE_USER).gr_gid
    except KeyError:
        return None
