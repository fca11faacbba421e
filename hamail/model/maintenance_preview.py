"""What would follow at once if a maintenance ended now."""

from msgspec import Struct

from hamail.model.reason import Reason


class Leaving(Struct, frozen=True, kw_only=True):
    sentences: tuple[str, ...]
    acts: bool  # something would be started, stopped or fenced
    causes: tuple[Reason, ...] = ()  # the codes of the sentences
