"""The web server of the status page. It answers from the feed's latest frame, so visitors never reach hamaild."""

import asyncio
import socket
import time
from collections import Counter
from collections.abc import Sequence
from functools import partial
from http import HTTPStatus
from pathlib import Path

from hamail.cli.page import document
from hamail.cli.page.access import Access, Denied, source_of
from hamail.cli.page.feed import Feed
from hamail.cli.page.settings import Settings
from hamail.control import web
from hamail.tasks import Supervisor

CLIENTS_MAX = 128
BACKLOG = 64
IDLE_S = 60.0
HEADERS = (("Cache-Control", "no-store"), ("X-Content-Type-Options", "nosniff"), ("Referrer-Policy", "no-referrer"))
PAGE_HEADERS = (*HEADERS, ("Content-Security-Policy", f"{document.POLICY}; frame-ancestors 'self'"))
REFUSAL_HEADERS = {
    HTTPStatus.UNAUTHORIZED: (("WWW-Authenticate", 'Basic realm="hamail", charset="UTF-8"'),),
    HTTPStatus.METHOD_NOT_ALLOWED: (("Allow", "GET, HEAD"),),
    HTTPStatus.TOO_MANY_REQUESTS: (("Retry-After", "60"),),
}


class Site:
    def __init__(self, settings: Settings | None, control_socket: Path | str) -> None:
        """Without `settings` it refuses everybody."""
        self.tasks = Supervisor()
        self.clients: list[_Client] = []  # oldest first
        self._access = Access(settings, time.monotonic) if settings is not None else None
        self._headers: tuple[tuple[str, str], ...] = PAGE_HEADERS
        if self._access is not None and self._access.cookie:
            self._headers += (("Set-Cookie", f"{self._access.cookie}; HttpOnly; SameSite=Strict"),)
        self._feed = Feed(control_socket)
        self._visited_s = 0.0

    async def serve(self, listeners: Sequence[socket.socket]) -> None:
        """Returns when there has been no visitor for `IDLE_S`."""
        loop = asyncio.get_running_loop()
        servers = [await loop.create_server(partial(_Client, self), sock=s, backlog=BACKLOG) for s in listeners]
        self.tasks.restart_on_failure("making the page", self._feed.run)
        self._visited_s = time.monotonic()
        try:
            while (left_s := self._visited_s + IDLE_S - time.monotonic()) > 0:  # noqa: ASYNC110 - until a deadline that moves
                await asyncio.sleep(left_s)
        finally:
            for server in servers:
                server.close()
            await self.tasks.stop()

    def make_room(self, new: "_Client") -> None:
        """If all places are taken, the address with most connections loses one; those that were let in go last."""
        self._visited_s = time.monotonic()
        if len(self.clients) >= CLIENTS_MAX:
            choice = [client for client in self.clients if not client.let_in] or self.clients
            crowded = Counter(client.source for client in choice).most_common(1)[0][0]
            oldest = next(client for client in choice if client.source == crowded)
            self.forget(oldest)
            oldest.transport.abort()
        self.clients.append(new)

    def forget(self, client: web.Connection) -> None:
        self.clients = [other for other in self.clients if other is not client]

    async def answer(self, client: "_Client", request: web.Request) -> web.Response:
        self._visited_s = time.monotonic()
        try:
            self._check(client, request)
            client.let_in = True
            return await self._page(request)
        except Denied as denied:
            headers = (*HEADERS, *REFUSAL_HEADERS.get(denied.status, ()))
            body = f"{denied}\n".encode()
            return web.Response(
                body=body, status=denied.status, content_type="text/plain; charset=utf-8", headers=headers
            )

    def _check(self, client: "_Client", request: web.Request) -> None:
        if self._access is None:
            raise Denied(HTTPStatus.SERVICE_UNAVAILABLE, "This page is not set up. On its node: hamailctl page enable")
        self._access.check(client.address, *(request.headers.get(n, "") for n in ("Host", "Authorization", "Cookie")))
        if request.method not in ("GET", "HEAD"):
            raise Denied(HTTPStatus.METHOD_NOT_ALLOWED, "This page is read-only.")
        if request.raw_path.rstrip("/") not in self._access.paths:
            text = "There is no such page. If a reverse proxy uses this path: hamailctl page enable --url URL"
            raise Denied(HTTPStatus.NOT_FOUND, text)

    async def _page(self, request: web.Request) -> web.Response:
        """With `after`, the page's script waits for the next frame. It leaves out the parts named in `have`."""
        after = request.query.get("after")
        frame = await self._feed.frame(after)
        if frame is None:
            raise Denied(HTTPStatus.SERVICE_UNAVAILABLE, "The page could not be made. See: journalctl -u hamail-page")
        live = document.Live(self._feed.tick, self._feed.age_ms)
        if after is None:
            text = document.whole(frame, live)
        else:
            text = document.update(frame, live, request.query.get("have", "").split("."))
        return web.Response(body=text.encode(), content_type="text/html; charset=utf-8", headers=self._headers)


class _Client(web.Connection):
    def __init__(self, site: Site) -> None:
        super().__init__(partial(site.answer, self), site.tasks, site.forget)
        self._site = site
        self.address = self.source = ""
        self.let_in = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        peer = transport.get_extra_info("peername")
        self.address = peer[0] if isinstance(peer, tuple) else ""
        self.source = source_of(self.address)
        self._site.make_room(self)
