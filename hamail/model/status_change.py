"""The answer to GET /v1/changes."""

from msgspec import Struct

from hamail.model.status import Status


class StatusChange(Struct, frozen=True, kw_only=True):
    mark: str  # pass it as `seen` to wait for the next change
    status: Status
    schema: int = 1
