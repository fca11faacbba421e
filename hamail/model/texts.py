"""Finds the fields of the type `Text` in structs."""

from collections.abc import Iterator
from functools import cache
from typing import Any, TypeVar, get_args, get_origin

from msgspec import Struct
from msgspec.structs import fields, replace

from hamail.model.reason import Reason, bounded

S = TypeVar("S", bound=Struct)


@cache
def fields_with_text(kind: type[Struct]) -> tuple[tuple[str, bool], ...]:
    """Their names, each with True if it holds texts itself, and False if it holds structs that do."""
    if kind is Reason:
        return ()
    return tuple((field.name, direct) for field in fields(kind) for direct in set(_texts_in(field.type)))


def _texts_in(hint: Any) -> Iterator[bool]:
    parts = get_args(hint)
    if Reason in parts and str in parts and get_origin(hint) not in (dict, tuple):
        yield True
    elif parts:
        for part in parts:
            yield from _texts_in(part)
    elif isinstance(hint, type) and issubclass(hint, Struct) and fields_with_text(hint):
        yield False


def with_bounded_reasons(struct: S) -> S:
    """Limits the reasons that are fields of this struct itself."""
    names = (name for name, _ in fields_with_text(type(struct)))
    changes = {name: bounded(why) for name in names if isinstance(why := getattr(struct, name), Reason)}
    return replace(struct, **changes) if changes else struct
