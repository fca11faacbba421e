"""Editions of the rules by which entries of the log are judged.

Every start of hamaild replays entries, so each must have the same result for ever. Whoever changes what a command leads
to raises EDITION, and keeps the earlier result for the earlier editions: `Transaction.edition` says which one is in
force. A cluster goes over to a new edition by an entry of its own, once every node knows it.
"""

from typing import Annotated, TypeAlias

from msgspec import Meta

EDITION = 1  # 0: hamail 0.1.0; 1: hamail 0.2.0
Edition: TypeAlias = Annotated[int, Meta(ge=0, le=EDITION)]  # whoever does not know an edition cannot read its entry
