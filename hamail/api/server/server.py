"""The control API of hamaild: HTTP/JSON on a unix socket, for hamailctl and other local programs.

The kernel reports each client's user and groups. Root may make changes, and members of the Unix group `hamail` may only
read.
"""

import asyncio
import contextlib
import hashlib
import os
import socket
import stat
import time
from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any

import msgspec
import structlog

from hamail.api import http_server
from hamail.api.http_server import BODY_TIMEOUT_S, ApiError
from hamail.api.messages import PREFIX
from hamail.api.server import access_control
from hamail.api.server.access_control import gid_of, peer_credentials, user_name
from hamail.api.server.backend_interface import Backend
from hamail.api.server.command_handlers import (
    OrderHandlers,
    OrderSubmitter,
    request_actor,
    request_credentials,
)
from hamail.api.server.previews import PreviewHandlers
from hamail.api.server.query_handlers import QueryHandlers, StatusChangeFeed
from hamail.core.model import mailtest
from hamail.system import patience
from hamail.system.patience import stretched_s
from hamail.system.tasks import Supervisor
from hamail.system.text.names import clean_one_line

# Every request that would change something is recorded in the audit trail, even if it is refused.

AuditCallback = Callable[[str, str, str, str], None]
"""A function that records (actor, request, reason, result) in the audit trail."""

AUDIT_TEXT_CHARS_MAX = 600
VALUE_CHARS_MAX = 120
# At most this many forbidden requests are recorded per minute, so that users cannot flood the audit trail.
FORBIDDEN_MAX = 30
WINDOW_S = 60.0
# How long to wait for the body of a refused request, which the audit trail records. The wait is short, so that the
# client cannot keep the connection open.
BODY_WAIT_S = 1.0


class AuditMiddleware:
    """Wraps the request handler, and records each request that could change something in the audit trail."""

    def __init__(self, keep: AuditCallback, checks: frozenset[str]) -> None:
        """`checks` lists the URL paths whose POST requests change nothing. Those requests are not audited."""
        self._record = keep
        self._checks = checks
        self._window_began_s = 0.0  # When the current period of WINDOW_S began.
        self._forbidden = 0  # The number of forbidden requests in that period.

    async def middleware(self, request: http_server.Request, handler: http_server.Handler) -> http_server.Response:
        if request.method in READ_ONLY_METHODS or request.path in self._checks:
            return await handler(request)
        result = "interrupted: outcome unknown"
        forbidden = False
        try:
            response = await handler(request)
            result = _describe_result(response)
            forbidden = response.status == HTTPStatus.FORBIDDEN
            return response
        finally:
            if not (forbidden and self._exceeds_forbidden_rate()):
                what, reason = await _describe_request(request)
                self._record(_audit_actor(request), what, reason, result)

    def _exceeds_forbidden_rate(self) -> bool:
        now_s = time.monotonic()
        if now_s - self._window_began_s > WINDOW_S:
            self._window_began_s = now_s
            self._forbidden = 0
        self._forbidden += 1
        return self._forbidden > FORBIDDEN_MAX


def _audit_actor(request: http_server.Request) -> str:
    try:
        return request_actor(request)
    except ApiError:
        return "a disconnected client"
    except OSError:
        return "an unidentified client"


def _describe_result(response: http_server.Response) -> str:
    if response.status == 200:
        return "done"
    body: Any = None
    with contextlib.suppress(msgspec.DecodeError):  # Without a JSON body, record only the HTTP status.
        body = msgspec.json.decode(response.body)
    messages = [body.get("error", ""), *body.get("reasons", ())] if isinstance(body, dict) else []
    text = "; ".join(message for message in messages if isinstance(message, str))
    return f"{response.status!s}: {text}"[:AUDIT_TEXT_CHARS_MAX]


async def _describe_request(request: http_server.Request) -> tuple[str, str]:
    """Return the request as text, and the administrator's reason for it. Long values are replaced by their hash."""
    try:
        async with asyncio.timeout(stretched_s(BODY_WAIT_S)):
            body = msgspec.json.decode(await request.read())
    except Exception:  # noqa: BLE001 - The request must be recorded even if its body is unreadable.
        body = None
    if not isinstance(body, dict):
        return f"{request.method} {request.path[:VALUE_CHARS_MAX]}", ""
    reason = body.pop("reason", "")
    given = " ".join(f"{key}={_value_or_digest(value)}" for key, value in body.items() if value not in ("", None))
    path = request.path.rpartition("/v1/")[2][:VALUE_CHARS_MAX]
    description = f"{path} {given}".strip()[:AUDIT_TEXT_CHARS_MAX]
    return description, reason if isinstance(reason, str) else ""


def _value_or_digest(value: object) -> str:
    text = value if isinstance(value, str) else msgspec.json.encode(value).decode()
    try:
        return clean_one_line(text, VALUE_CHARS_MAX)
    except ValueError:
        return f"(sha256 {hashlib.sha256(text.encode('utf-8', 'replace')).hexdigest()[:16]})"


# The API paths that check a proposed configuration. Like all read-only requests, these run in the same event loop as
# heartbeats and lease renewals, so they are throttled. Root's requests are queued separately, so that other users
# cannot delay root.

CONFIG_CHECK_PATHS = (f"{PREFIX}/config/check", f"{PREFIX}/nodes/check")
# Requests to these paths are expensive, because they run resource agents and contact fence devices.
EXPENSIVE_PATHS = (f"{PREFIX}/reports", f"{PREFIX}/preflight/", *CONFIG_CHECK_PATHS)
EXPENSIVE_GAP_S = 1.0  # Users other than root must wait this long between two requests to EXPENSIVE_PATHS.
REST_S_MAX = 2.0  # Without this limit, a pause of the whole machine during a request would hold up the next for long.


class CpuThrottle:
    """Limits the requests' share of the event loop by admitting them one at a time, with a pause after each.

    The pause is the time for which the request has kept the loop, multiplied by `rest`. On a busy machine, that time
    is much longer than the request's CPU time.
    """

    def __init__(self, rest: float, gap_s: float = 0.0) -> None:
        self._rest = rest
        self._gap_s = gap_s
        self._queue = asyncio.Lock()
        self._next_s = 0.0

    async def wait(self) -> None:
        loop = asyncio.get_running_loop()
        async with self._queue:
            await asyncio.sleep(self._next_s - loop.time())
            # Defer `_set_pause`, so that it runs after this request's handler and can measure how long it took.
            # It still runs before the next request is admitted.
            loop.call_soon(self._set_pause, loop.time())

    def _set_pause(self, began_s: float) -> None:
        now_s = asyncio.get_running_loop().time()
        rest_s = min((now_s - began_s) * self._rest, REST_S_MAX)
        self._next_s = now_s + max(self._gap_s, rest_s)


class ReadOnlyThrottle:
    """Throttles read-only requests, with separate queues for root and for other users."""

    def __init__(self, tasks: Supervisor) -> None:
        self._tasks = tasks
        self._root = CpuThrottle(rest=1)
        self._others = CpuThrottle(rest=4)
        self._others_expensive = CpuThrottle(rest=4, gap_s=EXPENSIVE_GAP_S)
        # The task of the latest configuration check for root (key True), and for all other users together (key False).
        self._checks: dict[bool, asyncio.Task[http_server.Response | http_server.ApiError]] = {}

    async def answer(
        self, request: http_server.Request, handler: http_server.Handler, *, root: bool
    ) -> http_server.Response:
        """Answer a read-only request once the throttle admits it. Raises ApiError."""
        if request.method == "POST":
            async with asyncio.timeout(BODY_TIMEOUT_S):
                # Read the body before queueing the request, so that a slow client cannot block the queue.
                await request.read()
        if request.path in CONFIG_CHECK_PATHS:
            return await self._run_config_check(request, handler, root=root)
        await self._wait_for_turn(request, root=root)
        return await handler(request)

    async def _wait_for_turn(self, request: http_server.Request, *, root: bool) -> None:
        others = self._others_expensive if request.path.startswith(EXPENSIVE_PATHS) else self._others
        await (self._root if root else others).wait()

    async def _run_config_check(
        self, request: http_server.Request, handler: http_server.Handler, *, root: bool
    ) -> http_server.Response:
        """Run a configuration check, without letting such checks pile up.

        Root waits for its previous check to end. Other users get a "busy" error while any check runs. A check
        continues, and still counts as running, if its client disconnects.
        """

        async def check() -> http_server.Response | http_server.ApiError:
            await self._wait_for_turn(request, root=root)
            try:
                return await handler(request)
            except http_server.ApiError as error:
                return error

        if not root and not all(task.done() for task in self._checks.values()):
            raise http_server.busy("another configuration is being checked; try again in a moment")
        while (earlier := self._checks.get(root)) is not None and not earlier.done():
            await asyncio.wait([earlier])
        task = self._checks[root] = self._tasks.report_on_failure("check of a configuration", check())
        result = await asyncio.shield(task)
        if isinstance(result, http_server.ApiError):
            raise result
        return result


SOCKET_MODE = 0o660
SOCKET_PATH_BYTES_MAX = 107  # The longest path of a Unix socket: the size of sun_path minus the terminating zero.
BACKLOG = 64
CONNECTIONS_MAX = 64
# Root may open this many connections beyond CONNECTIONS_MAX, so that other users cannot block root's commands or a
# shutdown by using up all connections.
EXTRA_ROOT_CONNECTIONS = 16
# The overall timeout for an API request. It is longer than the handlers' own timeouts, so those expire first.
REQUEST_TIMEOUT_S = patience.REQUEST_S
MAILTEST_ROUTE = f"{PREFIX}/{mailtest.API_PATH}"
MAILTEST_TIMEOUT_S = mailtest.TIMEOUT_S + 10
SHUTDOWN_S = 1.0
BUSY_WAIT_S = 1.0
BUSY_ANSWER = (
    b"HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/json\r\nConnection: close\r\n\r\n"
    b'{"code":"busy","error":"too many clients are connected to hamaild; try again in a moment","reasons":[],'
    b'"request":"","schema":1}'
)
READ_ONLY_METHODS = ("GET", "HEAD")
# The paths of the POST requests that only run checks and change nothing.
CHECKS = tuple(f"{PREFIX}/{what}/check" for what in ("moves", "config", "nodes"))

log = structlog.get_logger(__name__)


class ControlServer:
    """Serves the control API between `start` and `stop`, on the event loop that started it."""

    def __init__(
        self, backend: Backend, path: Path, group: str | int = "hamail", keep: AuditCallback | None = None
    ) -> None:
        """`group` is the name or id of the Unix group with read-only access. `keep` writes to the audit trail."""
        self._handler: http_server.Handler = self._answer
        if keep is not None:
            self._handler = partial(AuditMiddleware(keep, frozenset(CHECKS)).middleware, handler=self._answer)
        self._path = path
        self._group = group
        self._gid = -1
        self.changes = StatusChangeFeed(backend)
        self._routes = [
            *self.changes.routes(),
            *QueryHandlers(backend).routes(),
            *OrderHandlers(backend, OrderSubmitter(backend)).routes(),
            *PreviewHandlers(backend).routes(),
        ]
        self._page = access_control.StatusPageLimits()
        self._tasks = Supervisor()
        self._readers = ReadOnlyThrottle(self._tasks)
        self._refused: set[asyncio.Protocol] = set()
        self._connections: set[http_server.HttpConnection] = set()
        self._server: asyncio.Server | None = None
        self._inode: int | None = None

    def add_routes(self, *routes: http_server.RouteDef) -> None:
        """Add routes whose handlers do not use the daemon's `Backend` interface. Call this before `start`."""
        self._routes += routes

    async def start(self) -> None:
        """Start listening. On failure, clean up and raise OSError or LookupError with a readable message."""
        self._gid = gid_of(self._group)
        listener = listen(self._path, self._gid)
        try:
            self._inode = self._path.stat().st_ino
            loop = asyncio.get_running_loop()
            self._server = await loop.create_unix_server(self._create_protocol, sock=listener, backlog=BACKLOG)
        except BaseException:
            listener.close()
            await self.stop()
            raise

    async def stop(self) -> None:
        """Stop listening, end open requests, and remove the socket. Calling this twice is safe."""
        server = self._server
        self._server = None
        if server is not None:
            server.close()
        self.changes.release_waiters()
        for connection in self._connections:
            connection.close()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SHUTDOWN_S):
                await self._tasks.wait()
        await self._tasks.stop()
        inode = self._inode
        self._inode = None
        with contextlib.suppress(FileNotFoundError):
            # Remove the socket file only if it is still ours. A newer hamaild may have replaced it.
            if inode is not None and self._path.stat().st_ino == inode:
                self._path.unlink()

    def _create_protocol(self) -> asyncio.Protocol:
        return _AdmissionProtocol(self._admit)

    def _admit(self, transport: asyncio.Transport) -> asyncio.Protocol:
        root = peer_credentials(transport.get_extra_info("socket")).may_change()
        if len(self._connections) >= CONNECTIONS_MAX + (EXTRA_ROOT_CONNECTIONS if root else 0):
            return _BusyProtocol(self._refused)
        connection = access_control.LimitedConnection(self._handler, self._tasks, self._connections.discard, self._page)
        self._connections.add(connection)
        return connection

    async def _answer(self, request: http_server.Request) -> http_server.Response:
        """Authorise and answer one request, and turn any error into a JSON response.

        If the client disconnects, this handler is cancelled. A command that was already submitted still continues.
        """
        limit = asyncio.timeout(
            stretched_s(MAILTEST_TIMEOUT_S if request.path == MAILTEST_ROUTE else REQUEST_TIMEOUT_S)
        )
        try:
            self._authorise(request)
            async with limit:
                if _is_read_only(request):
                    return await self._readers.answer(
                        request, self._dispatch, root=request_credentials(request).may_change()
                    )
                return await self._dispatch(request)
        except ApiError as error:
            return http_server.error_response(error)
        except (TimeoutError, ConnectionError) as error:
            log.info("control request interrupted", path=request.path, error=str(error))
            if limit.expired():
                text = f"{request.path}: the nodes have not finished in time; is one of them overloaded?"
                code = "not_done" if _is_read_only(request) else "unknown_outcome"
                return http_server.error_response(ApiError(HTTPStatus.GATEWAY_TIMEOUT, code, text))
            text = f"{request.path}: the request did not arrive completely in time"
            return http_server.error_response(ApiError(HTTPStatus.REQUEST_TIMEOUT, "bad_request", text))
        except Exception as error:
            log.exception("control request failed unexpectedly", path=request.path)
            text = f"internal error in hamaild ({type(error).__name__}); its log has the details"
            return http_server.error_response(http_server.internal_error(text))

    async def _dispatch(self, request: http_server.Request) -> http_server.Response:
        return await http_server.dispatch(self._routes, request)

    def _authorise(self, request: http_server.Request) -> None:
        peer = request_credentials(request)
        if not peer.may_read(self._gid):
            raise http_server.forbidden(
                f"{user_name(peer.uid)} may not talk to hamaild: members of the group hamail may read, "
                "root may make changes"
            )
        if not _is_read_only(request) and not peer.may_change():
            raise http_server.forbidden(
                f"{user_name(peer.uid)} may read but not make changes; do this as root, e.g. with sudo"
            )


def _is_read_only(request: http_server.Request) -> bool:
    return request.method in READ_ONLY_METHODS or request.path in CHECKS


class _AdmissionProtocol(asyncio.Protocol):
    """Passes each new connection to the asyncio protocol that the callback `admit` returns for that connection."""

    def __init__(self, admit: Callable[[asyncio.Transport], asyncio.Protocol]) -> None:
        self._admit = admit

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        protocol = self._admit(transport)
        transport.set_protocol(protocol)
        protocol.connection_made(transport)


class _BusyProtocol(asyncio.Protocol):
    """Sends HTTP 503 to a client when hamaild already has too many connections.

    The request is read first, because closing a socket with unread data would reset the connection.
    """

    def __init__(self, waiting: set[asyncio.Protocol]) -> None:
        """`waiting` is the shared set of rejected connections that have not received their 503 response yet.

        If the set grows too large, new connections are closed at once, to save file descriptors.
        """
        self._waiting = waiting

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self._waiting.add(self)
        wait_s = BUSY_WAIT_S if len(self._waiting) <= BACKLOG else 0
        self._timer = asyncio.get_running_loop().call_later(wait_s, transport.abort)

    def data_received(self, data: bytes) -> None:
        self._transport.write(BUSY_ANSWER)
        self._transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        self._waiting.discard(self)
        self._timer.cancel()


def listen(path: Path, gid: int) -> socket.socket:
    """Return a listening Unix socket that only its owner and group `gid` can open. A stale socket is replaced."""
    if len(os.fsencode(path)) > SOCKET_PATH_BYTES_MAX:
        raise OSError(f"control socket {path}: the path is longer than {SOCKET_PATH_BYTES_MAX} bytes")
    _remove_stale_socket(path)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
    # Make the new socket accessible only to its owner. Its group and final mode are set below.
    previous = os.umask(0o177)
    try:
        listener.bind(os.fspath(path))
    except OSError as error:
        listener.close()
        raise OSError(error.errno, f"control socket {path}: {error.strerror}") from error
    finally:
        os.umask(previous)
    try:
        # Call chown only if needed. Under systemd the group is already correct, and the service is not allowed to call
        # chown.
        if path.stat().st_gid != gid:
            os.chown(path, -1, gid)
        path.chmod(SOCKET_MODE)
        listener.listen(BACKLOG)
    except OSError as error:
        listener.close()
        path.unlink(missing_ok=True)
        raise OSError(error.errno, f"control socket {path}: cannot give it to group {gid}: {error.strerror}") from error
    return listener


def _remove_stale_socket(path: Path) -> None:
    try:
        mode = path.lstat().st_mode
    except FileNotFoundError:
        return
    if not stat.S_ISSOCK(mode):
        raise FileExistsError(f"control socket {path}: something that is not a socket is in the way")
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.settimeout(1.0)
        try:
            probe.connect(os.fspath(path))
        except (ConnectionRefusedError, FileNotFoundError):
            path.unlink(missing_ok=True)
            return
    raise FileExistsError(f"control socket {path}: another hamaild is listening on it")
