"""Commands about the clean shutdown of a machine."""

from hamail.model.command import Command
from hamail.model.ids import LogIndex, NodeName


class Leave(Command, frozen=True, kw_only=True, tag="leave"):
    """This node's machine, or hamail on it, is shut down cleanly; what it holds moves away. Its next join ends it."""

    node: NodeName
    life: LogIndex | None = None  # the one that ends
    how: str  # see `Departure`


class Stay(Command, frozen=True, kw_only=True, tag="stay"):
    """The node that had left takes part again without a new join: a witness, or an end that was called off."""

    node: NodeName
    left: LogIndex | None = None  # the entry with which it had left
