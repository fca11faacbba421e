"""Reads the text, password and TOML files that people write, whichever editor or system has saved them."""

import errno
import io
import json
import re
import tomllib
from collections.abc import Generator
from pathlib import Path
from typing import Any

from hamail.system.text.names import describe_character

BYTES_MAX = 16 << 20
SECRET_BYTES_MAX = 4096
# Matches the line endings CRLF and CR, and also CR CR LF, which a file converted for Windows twice has.
_LINE_END = r"\r\r?\n|\r"
# Matches byte-order marks at the start of any line, because files that were joined with cat can have them there.
_MARK_IN_FRONT = r"(?m)^\ufeff+"
# Matches unusual whitespace, invisible characters, typographic dashes and quotes, and a space at either end.
_PASTE_ERROR = r"[^\S ]|[\xad\u200b-\u200f\u2013\u2014\u2018-\u201f\u202a-\u202e\ufeff]|^ | $"


class TextError(ValueError):
    """A file cannot be read as text. The message has the file (if known), the position and the cause."""

    def __init__(self, reason: str, file: Path | str = "") -> None:
        super().__init__(f"{file}: {reason}" if file else reason)
        self.reason = reason


def decode(data: bytes, *, secret: bool = False) -> str:
    """Return the text without byte-order marks, and with line feeds as line endings. Raises TextError.

    Code pages are not guessed. With `secret`, the error message shows nothing of the content.
    """
    encoding = json.detect_encoding(data)
    try:
        text = _normalise(data.decode(encoding))
    except UnicodeDecodeError as error:
        where = _position(_normalise(error.object[: error.start].decode(encoding)))
        name = error.encoding.upper().removesuffix("-LE").removesuffix("-BE")
        what = "an invalid byte" if secret or name != "UTF-8" else _describe_byte(error.object[error.start])
        raise TextError(f"is not {name} text: {where} has {what}; save the file as UTF-8") from None
    if "\0" in text:
        where = _position(text[: text.index("\0")])
        raise TextError(f"is not text: {where} has a zero byte; save the file as plain text in UTF-8")
    return text


def read_text(path: Path | str, bytes_max: int = BYTES_MAX, *, secret: bool = False) -> str:
    """Return a file's text, as `decode` does. Every error, even a missing or oversized file, is a TextError."""
    try:
        with Path(path).open("rb") as stream:
            data = stream.read(bytes_max + 1)
    except OSError as error:
        raise TextError(f"cannot be read: {error.strerror}", path) from error
    if len(data) > bytes_max:
        raise TextError(f"is over {bytes_max} bytes", path)
    try:
        return decode(data, secret=secret)
    except TextError as error:
        raise TextError(error.reason, path) from None


def read_secret(path: Path | str) -> str:
    """Return the password in a file. Only the final line ending and any blank lines after it are removed.

    Raises TextError, whose message shows nothing of the content.
    """
    return re.sub(r"\n\s*\Z", "", read_text(path, SECRET_BYTES_MAX, secret=True))


def read_lines(path: Path) -> Generator[bytes, None, None]:
    """Yield the lines of a file of any size as UTF-8, each with its line feed if it has one. Raises OSError.

    This is meant for JSON lines. Invalid UTF-8 is passed on, so that the caller can refuse only the affected line.
    """
    with path.open("rb") as stream:
        # A crash or a log rotation can leave a run of zero bytes at the start, which is a damaged line and not UTF-32.
        head = stream.peek(4)[:4]
        encoding = json.detect_encoding(head if any(head) else b"")
        errors = "surrogateescape" if encoding.startswith("utf-8") else "replace"
        with io.TextIOWrapper(stream, encoding, errors) as lines:
            for number, line in enumerate(iter(lambda: lines.readline(BYTES_MAX + 1), ""), start=1):
                if len(line) > BYTES_MAX:
                    raise OSError(errno.EFBIG, f"line {number} is longer than {BYTES_MAX} characters", str(path))
                yield line.lstrip("\ufeff").encode("utf-8", "surrogateescape")


def describe_secret_paste_error(secret: str) -> str:
    """Describe a likely copy-and-paste error in a rejected password, or return "". The password is never quoted."""
    if not secret:
        return "no content"
    match = re.search(_PASTE_ERROR, secret)
    return f"{describe_character(match[0])} at {_position(secret[: match.start()])}" if match else ""


def _normalise(text: str) -> str:
    text = re.sub(_LINE_END, "\n", text) if "\r" in text else text
    return re.sub(_MARK_IN_FRONT, "", text) if "\ufeff" in text else text


def _position(before: str) -> str:
    lines = before.split("\n")
    return f"line {len(lines)}, column {len(lines[-1]) + 1}"


def _describe_byte(value: int) -> str:
    character = bytes([value]).decode("cp1252", "ignore")
    return f"the byte 0x{value:02X}" + (f" ({character!r} in Windows-1252)" if character else "")


# The most dots that a dotted key in a TOML file may contain. The limit is needed because tomllib's memory use grows
# quadratically with the length of a dotted key: a key of 32 kB takes a gigabyte.
KEY_DOTS_MAX = 128
# Matches one part of a dotted key: a bare name, or a name in double or single quotes.
_KEY_PART = r"""(?:[A-Za-z0-9_-]+|"[^"\\]*(?:\\.[^"\\]*)*"|'[^']*')"""
_TOO_MANY_DOTS = rf"\.(?:[ \t]*{_KEY_PART}[ \t]*\.){{{KEY_DOTS_MAX}}}"


class TooManyDots(ValueError):
    def __init__(self, line: int) -> None:
        super().__init__(f"has a dotted name with more than {KEY_DOTS_MAX} dots")
        self.line = line


def parse_toml(text: str) -> dict[str, Any]:
    """Parse TOML with bounded memory use.

    Raises ValueError for any invalid input, including huge numbers and values that are nested too deeply.
    """
    for number, line in enumerate(text.split("\n"), start=1):
        if line.count(".") > KEY_DOTS_MAX and re.search(_TOO_MANY_DOTS, line):
            raise TooManyDots(number)
    try:
        return tomllib.loads(text)
    except RecursionError as error:
        raise ValueError(str(error)) from error
