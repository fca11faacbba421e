"""Reads a repository's secret: restic's environment variables, as assignments that a shell can read too.

A line of the file looks like this: RESTIC_REPOSITORY='sftp:backup@example.org:/mail'
"""

import hashlib
import re
import shlex
from collections.abc import Iterable, Mapping
from pathlib import Path

from hamail.system.errors import HamailError
from hamail.system.text.files import TextError, read_text

ADDRESS = "RESTIC_REPOSITORY"
PASSWORD = "RESTIC_PASSWORD"  # noqa: S105 - This is the name of a variable.
SSH_KEY = "HAMAIL_SSH_KEY"
SSH_HOSTS = "HAMAIL_SSH_HOSTS"
CA = "HAMAIL_CA"
PASSWORD_SOURCES = (PASSWORD, f"{PASSWORD}_FILE", f"{PASSWORD}_COMMAND")
# This matches a comment, a word with its quotations, or a stray character.
_TOKEN = re.compile(r"""#[^\n]*|(?P<word>(?:'[^']*'|"(?:\\.|[^"\\])*"|\\.|[^\s'"\\])+)|\S""", re.DOTALL)
_ASSIGNMENT = re.compile(r"[A-Za-z_]\w*=")  # Matches the beginning of a word such as NAME='VALUE'.
# Matches the parts of a word: a text in single quotes, one in double quotes, or a character, which may be escaped.
_WORD_PART = re.compile(r"""'[^']*'|"(?:\\.|[^"\\])*"|\\?.""", re.DOTALL)


class BadSecret(HamailError):
    """The file is no usable secret. The message shows nothing of its content."""


def read(file: Path) -> dict[str, str]:
    """Parse a secret file into its variables. Raises BadSecret if it is malformed or lacks an address or password."""
    try:
        text = read_text(file, secret=True)
    except TextError as error:
        raise BadSecret(f"the secret {error}") from None
    secret = {}
    for token in _TOKEN.finditer(text):
        matched_text = token.group()
        if matched_text == "export" or matched_text.startswith("#"):
            continue
        line = text.count("\n", 0, token.start()) + 1
        if not _ASSIGNMENT.match(token["word"] or ""):
            raise BadSecret(f"line {line} of the secret {file} is not NAME='VALUE'")
        if any(_needs_a_shell(part) for part in _WORD_PART.findall(token["word"])):
            raise BadSecret(
                f"line {line} of the secret {file} has a $, a backtick, a semicolon or a continued line, "
                "which a shell would interpret; write the value itself in single quotes, as NAME='VALUE'"
            )
        name, _, value = shlex.split(token["word"])[0].partition("=")
        secret[name] = value
    if not secret.get(ADDRESS):
        raise BadSecret(f"the secret {file} has no {ADDRESS}")
    if not any(secret.get(name) for name in PASSWORD_SOURCES):
        raise BadSecret(f"the secret {file} has no {PASSWORD}")
    return secret


def _needs_a_shell(part: str) -> bool:
    """True if a shell would give this part of a word another meaning than `shlex` does."""
    if part.startswith('"'):
        return any(special in part for special in ("$", "`", "\\\n"))
    return part in ("$", "`", ";", "\\\n")


def digest(assignments: Iterable[str]) -> str:
    """Return a short hash of a secret's assignments, for comparing it between nodes.

    Two bytes are enough to notice that two secrets differ, and too few to confirm a guessed password.
    """
    return hashlib.sha256(repr(sorted(assignments)).encode()).hexdigest()[:4]


def digest_of(secret: Mapping[str, str]) -> str:
    return digest(f"{name}={value}" for name, value in secret.items())
