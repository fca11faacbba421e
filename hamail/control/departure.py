"""The control API for a shutdown of this machine: the caller polls until nothing delays the shutdown."""

import asyncio

from hamail.control import web
from hamail.control.api import PREFIX, DepartureAnswer, DepartureRequest
from hamail.control.bodies import read
from hamail.control.port import Backend
from hamail.control.views import answer

WAIT_S = 10.0  # then the caller learns what it is waiting for, and may ask again
LOOK_MS = 20  # what it waits for is not always news from the log


class Departures:
    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    def routes(self) -> list[web.RouteDef]:
        return [web.post(f"{PREFIX}/departure", self.depart)]

    async def depart(self, request: web.Request) -> web.Response:
        """Safe to repeat: the departure begins once."""
        body = await read(request, DepartureRequest)
        loop = asyncio.get_running_loop()
        end_s = loop.time() + WAIT_S
        while (waits_for := self._backend.depart(body.how)) and loop.time() < end_s:
            await self._backend.wait_applied(self._backend.state().applied, LOOK_MS)
        return answer(DepartureAnswer(waits_for=waits_for))
