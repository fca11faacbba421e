"""A struct without its default values, so that a version of hamail that lacks some of its fields can read it."""

from functools import cache
from typing import Any

import msgspec
from msgspec import NODEFAULT, Struct


def bare(value: Any) -> Any:
    """For msgspec to encode; decoding gives the same value again."""
    if isinstance(value, Struct):
        config = type(value).__struct_config__
        found: dict[str, Any] = {config.tag_field: config.tag} if config.tag_field else {}
        for name, default in _defaults(type(value)):
            if (part := getattr(value, name)) != default:
                found[name] = bare(part)
        return found
    if isinstance(value, dict):
        return {key: bare(part) for key, part in value.items()}
    return [bare(part) for part in value] if isinstance(value, list | tuple) else value


@cache
def _defaults(kind: type[Struct]) -> tuple[tuple[str, Any], ...]:
    return tuple(
        (f.name, f.default_factory() if f.default_factory is not NODEFAULT else f.default)
        for f in msgspec.structs.fields(kind)
    )
