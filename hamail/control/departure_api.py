"""The wire form of a departure: see `hamail.control.departure`."""

from msgspec import Struct

from hamail.control.api import API_SCHEMA

LIMIT_S = 150.0  # a large mail store may take long to unmount; below the limit of hamail-leave.service


class DepartureRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    how: str  # see `hamail.model.state.Departure`


class DepartureAnswer(Struct, frozen=True, kw_only=True):
    waits_for: str  # empty: the machine may end
    schema: int = API_SCHEMA
