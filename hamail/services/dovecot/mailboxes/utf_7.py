"""Decodes folder names in IMAP's modified UTF-7, which is also how Dovecot stores them."""

import base64
import re
from collections.abc import Callable

_ENCODED = re.compile(r"(&[A-Za-z0-9+,]*-)")  # A Base64 part of a name, such as "&APw-" for "ü".


def decode(name: str, other_parts: Callable[[str], str] = str) -> str:
    """Turn "Entw&APw-rfe" into "Entwürfe". The plain and the invalid parts of the name pass through `other_parts`."""
    return "".join(_decode_part(part) or other_parts(part) for part in _ENCODED.split(name))


def _decode_part(part: str) -> str | None:
    if not _ENCODED.fullmatch(part):
        return None
    try:
        return base64.b64decode(part[1:-1] + "==", altchars=b"+,").decode("utf-16-be") or "&"
    except ValueError:
        return None
