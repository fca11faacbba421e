"""What every request to the executor and every notice of it has in common."""

from msgspec import Struct


class Request(Struct, frozen=True, kw_only=True, tag_field="request", omit_defaults=True):
    """Unknown fields are ignored. Fields with their default are not sent, because 0.1.0 refuses unknown ones.

    Requests that cut power refuse unknown fields: a fence that was only partly understood must not count as proof.
    """

    id: int  # echoed in Accepted / Refused


class Notice(Struct, frozen=True, kw_only=True, tag_field="notice", omit_defaults=True):
    pass
