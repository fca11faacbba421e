"""Turns the output of a failed restic into an error of a known kind, which shows no password."""

import json
import re
from typing import Any, NamedTuple

from hamail.system.errors import SetupError

CAUSE_CHARACTERS_MAX = 300
# Matches a frame of a Go stack trace, which restic 0.14 adds to some errors.
_STACK_TRACE = re.compile(r"(?m)^\S+\n\t\S+:\d+$")
# Matches lines that only follow from an earlier error, and so name no cause.
_AFTERMATH = re.compile(r"signal \w+ received|context canceled|There were \d")
# Matches what restic prints before the cause, such as "Fatal: " or "... retrying after 1.5s: ".
_PREAMBLE = re.compile(r"^Fatal: |^.* retrying after \S+ ")
# Matches quoted names, paths and addresses, which are removed before a line is classified. Users choose the names of
# their folders, so names must not decide the kind. A path may contain anything, but restic gives the cause after the
# last colon of a line.
_NAMES = re.compile(
    r"""\b(?:file|dir|node|path)\ "(?:\\.|[^"\\])*"
    | (?:^|(?<=[\s"]))/(?:.*(?=:\ )|.*)
    | \b(?:https?|rest|sftp|s3|local):[^\s"]+""",
    re.VERBOSE,
)
KIND_OF_EXIT_CODE = {10: "missing", 11: "locked", 12: "password"}  # restic has these since 0.17.
NO_VERDICT = ("unreachable", "locked", "password", "secret")  # These errors say nothing about a backup.
MAY_BE_DAMAGE = ("damaged", "other")  # restic has many words for damage, and not all of them are known here.


class RepositoryError(SetupError):
    """A failure of restic or of its repository.

    `kind` is one of password, missing, unreachable, locked, full, damaged, restic, secret and other.
    """

    is_ssh_rejection = False  # True if an SFTP server has not accepted the key.

    def __init__(self, kind: str, reason: str, hint: str = "") -> None:
        super().__init__(reason, hint)
        self.kind = kind


class Outcome(NamedTuple):
    """The exit code, standard output and standard error of one run of restic."""

    code: int | None  # This is None if restic was ended because it made no progress.
    output: bytes
    errors: str

    def last_json(self) -> Any:
        """Parse the last line of the output as JSON. Other messages may come before it."""
        return json.loads(self.output.strip().rpartition(b"\n")[2] or "null")


class ErrorKind(NamedTuple):
    pattern: str  # restic's words for it.
    description: str  # It completes the sentence "the repository ...".
    hint: str


# The first kind that matches counts.
ERROR_KINDS = {
    "full": ErrorKind(
        r"no space left|quota exceeded|insufficient storage|\(507\)|\(413\)",
        "is full, or the disk of restic's cache is",
        "Make room, or keep fewer backups",
    ),
    "password": ErrorKind(
        r"wrong password|\(401\)|401 unauthorized|permission denied \(|access key id|signature we calculated",
        "does not accept the password or key",
        "Compare the secret with the copy that you keep elsewhere",
    ),
    "locked": ErrorKind(
        r"already locked",
        "is locked",
        "Try again later. The lock of a process that has died is removed after 30 minutes",
    ),
    "unreachable": ErrorKind(
        r"dial tcp|connection (refused|reset|lost)|timeout|sftp session|ssh command exited|x509|\(50[234]\)"
        r"|host key verification|resolve hostname|ssh: connect",
        "cannot be reached",
        "Check the network and the repository's server",
    ),
    "missing": ErrorKind(
        r"unable to open config file(?!.*(denied|403))|repository does not exist",
        "does not exist",
        "Check the address, and that its disk is mounted",
    ),
    "damaged": ErrorKind(
        r"ciphertext|contains errors|invalid data|not found in (repo|index)|(hash|id) does not match|damaged"
        r"|load\(<(data|index|snapshot)|unexpected eof|circuit breaker|nonce is invalid"
        r"|unknown blob|wrong data returned|(could not|failed to) load snapshot",
        "is damaged",
        "Repair it: hamailctl backup repair",
    ),
    "other": ErrorKind(r"^Fatal", "cannot be used", ""),
}


def without_password(text: str) -> str:
    """Hide the password of each address in the text, and the part of one that restic quotes if it cannot parse it."""
    # Shorten a message such as 'invalid port ":secret"' to 'invalid port'.
    text = re.sub(r"(invalid (port|URL escape)) \".*\"", r"\1", text)
    return re.sub(r"(://[^\s:/]*):.*@", r"\1:***@", text)  # Turns "://user:secret@" into "://user:***@".


def explain(address: str, outcome: Outcome) -> RepositoryError:
    """Return the error for a failed run, with the line in which restic names the cause."""
    kind, cause = _kind_and_cause(_error_lines(outcome.errors))
    kind = KIND_OF_EXIT_CODE.get(outcome.code or 0, kind)
    if outcome.code is None and kind == "other":
        kind = "unreachable"
        cause = cause or "it has stopped answering"
    cause = _PREAMBLE.sub("", without_password(cause))[:CAUSE_CHARACTERS_MAX]
    cause = cause or f"exit code {outcome.code}"
    known = ERROR_KINDS[kind]
    error = RepositoryError(kind, f"the repository {address} {known.description} ({cause})", known.hint)
    error.is_ssh_rejection = "Permission denied (" in outcome.errors
    return error


def _kind_and_cause(lines: list[str]) -> tuple[str, str]:
    for kind, known in ERROR_KINDS.items():
        for line in lines:
            if re.search(known.pattern, _NAMES.sub("", line), re.IGNORECASE):
                return kind, line
    return "other", lines[-1] if lines else ""


def _error_lines(errors: str) -> list[str]:
    lines = []
    for printed in _STACK_TRACE.sub("", errors).splitlines():
        lines += [line.strip() for line in _text_of(printed).splitlines()]
    return [line for line in lines if line and not _AFTERMATH.search(line)]


def _text_of(line: str) -> str:
    """Return the text of a line that restic may have printed as JSON."""
    try:
        message = json.loads(line)
        return str(message.get("error", message)["message"])
    except (ValueError, KeyError, TypeError, AttributeError):
        return line
