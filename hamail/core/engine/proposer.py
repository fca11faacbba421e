"""The proposals of one engine: each is made once, and again only after an answer or a time-out."""

from hamail.core.quorum.lease import MS

REFUSED_PAUSE_MS = 500  # before the log is asked again for what it has just refused


class Proposer:
    def __init__(self) -> None:
        self._inflight: dict[str, int] = {}  # key of a proposal -> when to forget it
        self._refused: dict[str, int] = {}  # key of a proposal -> not again before, unless something changes

    @property
    def busy(self) -> bool:
        """Is a proposal under way, or will one be repeated?"""
        return bool(self._inflight or self._refused)

    def may(self, key: str, now_ns: int) -> bool:
        return key not in self._inflight and now_ns >= self._refused.get(key, 0)

    def sent(self, key: str, until_ns: int) -> None:
        self._inflight[key] = until_ns

    def answered(self, key: str) -> None:
        self._inflight.pop(key, None)

    def refused(self, key: str, now_ns: int) -> None:
        self._refused[key] = now_ns + REFUSED_PAUSE_MS * MS

    def state_changed(self) -> None:
        self._refused.clear()

    def expire(self, now_ns: int) -> None:
        self._inflight = {key: until for key, until in self._inflight.items() if until > now_ns}
        self._refused = {key: until for key, until in self._refused.items() if until > now_ns}
