"""What every provider's module offers, and what it is given."""

import ipaddress
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from hamail.ocf.agent import Call
from hamail.ocf.process import boottime_s
from hamail.ocf.provider.memory import Seen

IP = ipaddress.IPv4Address | ipaddress.IPv6Address
REQUEST_S = 8.0
MOVE_S = 150.0  # for a request that is only answered when the address has moved
RESERVE_S = 2.0
PROGRESS_EVERY_S = 5.0


class ProviderError(Exception):
    """It did not work this time. `wait_s`: do not ask again sooner."""

    def __init__(self, reason: str, wait_s: float = 0.0) -> None:
        super().__init__(reason)
        self.wait_s = wait_s


class Refused(ProviderError):
    """Somebody has to fix something: credentials, rights, a name."""


class Busy(ProviderError):
    """Another move of the address is under way."""


class Limited(ProviderError):
    """Too many requests of this kind."""


class TaskFailed(ProviderError):
    """The provider accepted the move, and has given it up."""


class Unanswered(ProviderError):
    """The request has left, and may still take effect."""


class Waiter:
    """Waits within the time of an action. A start gets more time by reporting its progress."""

    def __init__(self, call: Call, words: str) -> None:
        self._call, self._words, self._told_s = call, words, boottime_s()

    def left_s(self) -> float:
        if boottime_s() - self._told_s >= PROGRESS_EVERY_S or self._call.remaining_s(RESERVE_S) < 1:
            self._call.progress(self._words)
            self._told_s = boottime_s()
        return self._call.remaining_s(0.0) - RESERVE_S

    def sleep(self, seconds: float) -> None:
        self.until(time.sleep, seconds)

    def until(self, ended: Callable[[float], object], limit_s: float) -> bool:
        """`ended` waits at most the given seconds. False: the time is up."""
        end_s = boottime_s() + limit_s
        while (left_s := min(end_s - boottime_s(), self.left_s())) > 0:
            if ended(min(left_s, 0.5)):
                return True
        return False


@dataclass(frozen=True, kw_only=True)
class Wish:
    """Which address is to go to which server."""

    ip: IP
    server: str
    others: dict[str, str]  # the other nodes -> their servers
    own_ips: frozenset[IP]
    waiter: Waiter
    seen: Seen


class Api(Protocol):
    """Methods raise ProviderError."""

    def where(self) -> str | None:
        """The server that gets the packets; "" for none. None: this provider cannot tell."""

    def move(self) -> str:
        """Returns the ID of the task that moves it, or "" if it has moved already."""

    def finished(self, task: str) -> bool:
        """Raises TaskFailed."""

    def check(self) -> None:
        """Could this node move the address to itself? Changes nothing."""
