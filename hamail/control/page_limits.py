"""What the status page may ask of hamaild. Its process faces the network, so it is not trusted (ADR 39)."""

import asyncio
import contextlib
import pwd
from collections.abc import Callable
from functools import partial

from hamail.control import errors, web
from hamail.control.api import PREFIX
from hamail.control.peer import peer_of
from hamail.tasks import Supervisor

USER = "hamail-page"
PATHS = frozenset(f"{PREFIX}/{name}" for name in ("status", "situation", "history", "changes"))
CONNECTIONS_MAX = 4
# The work for an answer grows with its size, so the page is paced by bytes.
BYTES_PER_S = 200_000
REQUEST_BYTES = 20_000  # what any request counts for
BURST_S = 2.0


class PageLimits:
    def __init__(self) -> None:
        self._uid: int | None = None
        self._transports: list[asyncio.BaseTransport] = []
        self._next_s = 0.0

    def apply_to(self, uid: int) -> bool:
        """The user may have been created since hamaild started."""
        if self._uid is None and uid:
            with contextlib.suppress(KeyError):
                self._uid = pwd.getpwnam(USER).pw_uid
        return uid == self._uid

    def admit(self, transport: asyncio.BaseTransport) -> None:
        self._transports = [other for other in self._transports if not other.is_closing()]
        if len(self._transports) < CONNECTIONS_MAX:
            self._transports.append(transport)
        else:
            transport.close()

    async def answer(self, request: web.Request, handler: web.Handler) -> web.Response:
        while (wait_s := self._next_s - asyncio.get_running_loop().time()) > 0:  # noqa: ASYNC110 - a rate limit
            await asyncio.sleep(wait_s)
        self._charge(REQUEST_BYTES)
        if request.method != "GET" or request.path not in PATHS:
            return web.refusal(errors.forbidden(f"{request.place}: {USER} may only read the status and the history"))
        response = await handler(request)
        self._charge(len(response.body))
        return response

    def _charge(self, size: int) -> None:
        self._next_s = max(self._next_s, asyncio.get_running_loop().time() - BURST_S) + size / BYTES_PER_S


class Connection(web.Connection):
    """Applies the limits if the client turns out to be the page."""

    def __init__(
        self, handler: web.Handler, tasks: Supervisor, lost: Callable[[web.Connection], None], limits: PageLimits
    ) -> None:
        super().__init__(handler, tasks, lost)
        self._limits = limits

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        if self._limits.apply_to(peer_of(transport.get_extra_info("socket")).uid):
            self._handler = partial(self._limits.answer, handler=self._handler)
            self._limits.admit(transport)
