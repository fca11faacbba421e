"""What every command has."""

from msgspec import Struct

from hamail.model.ids import NodeName, RequestId
from hamail.model.reason import Text


class Basis(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The facts that the proposer used, kept with the event for display. No decision depends on them."""

    by: NodeName
    facts: dict[str, Text] = {}
    rejected: dict[str, Text] = {}  # alternative -> why not


class Command(Struct, frozen=True, kw_only=True, tag_field="kind"):
    at_ms: int
    request: RequestId = ""
    actor: str = "hamail"
    reason: Text = ""
    basis: Basis | None = None
