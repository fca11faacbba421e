"""The order of effects around `SaveRevokedEpochs`, for every shell around the engine."""

from hamail.core.node.effects import Ask, Effect, Note, Send
from hamail.model.actions import Extend
from hamail.model.messages import Heartbeat, LeaseAnswer, LeaseRequest


class WriteBarrier:
    """Holds effects back from the start of a write until it is durable."""

    def __init__(self) -> None:
        self._held: list[Effect] | None = None  # None: no write is under way

    def close(self) -> None:
        """A write begins."""
        self._held = []

    def admits(self, effect: Effect) -> bool:
        """May it be carried out now? If not, `open` returns it."""
        if self._held is None or _never_waits(effect):
            return True
        self._held.append(effect)
        return False

    def open(self, *, durable: bool) -> list[Effect]:
        """The write has ended. Returns the effects to offer again, in their order: none if it has failed."""
        held, self._held = self._held or [], None
        return held if durable else []


def _never_waits(effect: Effect) -> bool:
    """Heartbeats and leases must not wait for a disk, and promise nothing that the disk would have to know first."""
    match effect:
        case Send(message=Heartbeat() | LeaseRequest() | LeaseAnswer()) | Ask(request=Extend()) | Note():
            return True
        case _:
            return False
