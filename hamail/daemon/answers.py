"""Administrators' queries to this node's executor, bypassing the engine. Returns the answer or why there is none."""

import asyncio
import itertools
from collections.abc import Callable

from hamail.model.actions import AnyNotice, AnyRequest, Refused
from hamail.model.fence_actions import FenceChecked
from hamail.model.spare import SpareChecked

FIRST_ID = -1000  # the engine's requests count from 1


class Answers:
    def __init__(self, ask: Callable[[AnyRequest], bool] | None) -> None:
        """`ask` puts a request to the executor; None on a witness, which has none."""
        self._ask = ask
        self._numbers = itertools.count(FIRST_ID, -1)
        self._waiting: dict[int | str, asyncio.Future[AnyNotice]] = {}

    def number(self) -> int:
        """For the next request."""
        return next(self._numbers)

    def notice(self, notice: AnyNotice) -> None:
        match notice:
            case Refused(id=key) | SpareChecked(id=key) | FenceChecked(device=key):
                waiting = self._waiting.get(key)
                if waiting is not None and not waiting.done():
                    waiting.set_result(notice)

    async def to(self, request: AnyRequest, limit_s: float, device: str = "") -> AnyNotice | str:
        """`device`: what the answer names instead of the request."""
        waiting: asyncio.Future[AnyNotice] = asyncio.get_running_loop().create_future()
        keys = {request.id, device or request.id}
        self._waiting |= dict.fromkeys(keys, waiting)
        try:
            if self._ask is None or not self._ask(request):
                return "its executor is not running"
            async with asyncio.timeout(limit_s):
                told = await waiting
            return told.why if isinstance(told, Refused) else told
        except TimeoutError:
            return f"its executor has not answered within {limit_s:g} s"
        finally:
            for key in keys:
                del self._waiting[key]
