"""Defines the interface that each hosting provider's client implements.

It also has what all clients share: the errors, the state that is saved between actions, and the credentials parser.

A hosting provider's network ignores ARP announcements, so a floating address moves only when the provider is asked to
route it to another server.
"""

import contextlib
import ipaddress
import re
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol, TypeVar

from msgspec import Struct

from hamail.ocf.agent import Call
from hamail.ocf.notes import Note
from hamail.ocf.saved_state import note_path
from hamail.system.errors import HamailError
from hamail.system.processes import boottime_s
from hamail.system.trusted_files import Untrusted, read_secret

# T stands for any of the records below. The agent keeps them between actions in files in /run, which are named after
# the record's class. All times in these records are CLOCK_BOOTTIME values.
T = TypeVar("T", bound=Struct)


class Active(Struct):
    """The active node's record of where the provider routes the address, kept from start to stop."""

    epoch: int | None = None
    mark: int = 0  # The checksum of the settings at the last request.
    here: bool = False  # True if the provider last reported that it routes the address to this node.
    since_s: float = 0.0  # When the address last arrived at this node or left it, or 0 before the resource has started.
    due_s: float = 0.0  # When to ask the provider next.
    task: str = ""  # The provider's id of the pending move, or "".
    sent_s: float = 0.0  # When the pending move was requested, or 0 if none is pending.
    error: str = ""
    failing_s: float = 0.0  # When the current series of failed requests to the provider began.
    # The number of failed requests since the provider last reported that it routes the address to this node.
    failures: int = 0


class Spare(Struct):
    """The result of a spare's last test of whether it could get the address."""

    mark: int = 0  # The checksum of the settings that were tested.
    tested_s: float = 0.0
    due_s: float = 0.0  # When to test again.
    error: str = ""
    refused: bool = False  # True if the error needs an administrator, as wrong credentials do.
    # The end of a pause that the provider has demanded. Not even a test that an administrator requests runs earlier.
    barred_until_s: float = 0.0
    failures: int = 0


class Seen(Struct):
    """What this node last learnt about the address from the provider."""

    where: str | None = None  # The server that had the address when this node last asked.
    # The group's assignment number (epoch, raised at each takeover) when the address last arrived at this node.
    epoch: int | None = None
    block: str = ""  # The provider's name for the subnet that the address is in.
    group: str = ""
    # When this record expires. Each check extends it, so it expires only once the address is no longer configured.
    valid_until_s: float = 0.0
    # When the agent last failed a start on purpose, to send the group back to the node that still had the address.
    declined_s: float = 0.0


def load_note(name: str, kind: type[T]) -> T:
    """Return the saved record of this `kind`, or a new one if it is missing or damaged."""
    return Note(kind).read(f"{name}.{kind.__name__}") or kind()


def load_all_notes(kind: type[T]) -> dict[str, T]:
    """Return the saved record of this `kind` for every floating address on this node, by name."""
    # `note_path("any").parent` is the folder that holds all notes.
    return {path.stem: load_note(path.stem, kind) for path in note_path("any").parent.glob(f"*.{kind.__name__}")}


def save_notes(name: str, *records: Struct) -> None:
    for record in records:
        Note(type(record)).write(f"{name}.{type(record).__name__}", record)


IP = ipaddress.IPv4Address | ipaddress.IPv6Address
REQUEST_TIMEOUT_S = 8.0
# The time limit for a move request. It is long, because some providers answer only when the address has moved.
MOVE_TIMEOUT_S = 150.0
RESERVE_S = 2.0
REASON_CHARS_MAX = 200
PROGRESS_EVERY_S = 5.0


class ProviderError(HamailError):
    """A request to the provider has failed. `wait_s` is the least time to wait before the next one."""

    def __init__(self, reason: str, wait_s: float = 0.0) -> None:
        super().__init__(reason)
        self.wait_s = wait_s


class ProviderMisconfigured(ProviderError):
    """An administrator has to fix something, such as credentials, rights or a name."""


class ProviderBusy(ProviderError):
    """Another move of the address is under way."""


class RateLimited(ProviderError):
    """The provider has received too many requests of this kind."""


class MoveFailed(ProviderError):
    """The provider accepted the move, but could not complete it."""


class RequestUnanswered(ProviderError):
    """The request was sent but not answered, and may still take effect."""


class ActionTimer:
    """Lets the agent wait for the provider without exceeding the current action's time limit.

    During a start, it reports progress to hamail, which extends the time limit.
    """

    def __init__(self, call: Call, progress_text: str) -> None:
        self._call = call
        self._progress_text = progress_text
        self._reported_s = boottime_s()

    def left_s(self) -> float:
        if boottime_s() - self._reported_s >= PROGRESS_EVERY_S or self._call.remaining_s(RESERVE_S) < 1:
            self._call.progress(self._progress_text)
            self._reported_s = boottime_s()
        return self._call.remaining_s(0.0) - RESERVE_S

    def sleep(self, seconds: float) -> None:
        self.wait_until(time.sleep, seconds)

    def wait_until(self, ended: Callable[[float], object], limit_s: float) -> bool:
        """Call `ended(seconds)`, which may block that long, until it returns true. Return False if time runs out."""
        end_s = boottime_s() + limit_s
        while (left_s := min(end_s - boottime_s(), self.left_s())) > 0:
            if ended(min(left_s, 0.5)):
                return True
        return False


@dataclass(frozen=True, kw_only=True)
class RouteRequest:
    """Describes which address should be routed to which server."""

    ip: IP
    server: str  # This node's name at the provider.
    others: dict[str, str]  # Maps the other nodes to their servers' names at the provider.
    own_ips: frozenset[IP]  # All addresses that this machine has.
    waiter: ActionTimer
    seen: Seen


class ProviderApi(Protocol):
    """The operations of one hosting provider. All methods raise ProviderError."""

    def where(self) -> str | None:
        """Return the server that gets the address's packets, "" if none does, or None if the provider cannot tell."""

    def move(self) -> str:
        """Ask the provider to route the address to this node.

        Return the provider's id for the pending move, to pass to `finished`. Return "" if the move is already complete.
        """

    def finished(self, task: str) -> bool:
        """True if the provider has completed the move with the id `task`. Raises MoveFailed if the move has failed."""

    def check(self) -> None:
        """Check that this node could move the address to itself, without changing anything."""


# The optional keys in a provider's credentials file. Error messages never quote that file's content.
OPTIONAL_CREDENTIALS = ("url", "ca_file")
SECRET_CHARS_MIN = 6  # Shorter values are not hidden in messages.
# Matches name = value, with optional quotes.
_LINE = re.compile(r"""\s*(\w+)\s*=\s*(?:"(.*)"|'(.*)'|(.*?))\s*""")
# Matches a line with text after the closing quote of its value. A value may itself contain quotes, so this is either a
# line that does not end with its kind of quote, or one with a comment after such a quote.
_TEXT_AFTER_QUOTE = re.compile(r"""\s*\w+\s*=\s*(["'])(?:(?!.*\1\s*$).*\1|.*\1\s+[#;])""")


def read_credentials(path: str) -> str:
    try:
        return read_secret(Path(path))
    except Untrusted as error:
        raise ProviderMisconfigured(f"the credentials cannot be used: {error}") from None


def parse_credentials(
    text: str, path: str, required: tuple[str, ...], optional: tuple[str, ...] = ()
) -> dict[str, str]:
    """Parse lines of `name = value`. If only one value is required, its name may be left out."""
    known = (*required, *optional, *OPTIONAL_CREDENTIALS)
    values = dict[str, str]()
    for number, line in enumerate(text.split("\n"), start=1):
        if not line.strip() or line.lstrip().startswith(("#", ";", "[")):
            continue
        name, value = _parse_assignment(line) or (required[0] if len(required) == 1 else "", line.strip())
        if name not in known:
            raise ProviderMisconfigured(
                f"{path}:{number}: expected NAME = VALUE, where NAME is one of {', '.join(known)}"
            )
        if _TEXT_AFTER_QUOTE.match(line):
            raise ProviderMisconfigured(
                f"{path}:{number}: {name} has text after its closing quote; put a comment on a line of its own"
            )
        if name in values:
            raise ProviderMisconfigured(f"{path}:{number}: {name} is given twice")
        if name != "password" and not re.fullmatch(r"[!-~]*", value):
            raise ProviderMisconfigured(
                f"{path}:{number}: {name} has a space or an unusual character in it; copy it again"
            )
        values[name] = value
    if missing := [name for name in required if not values.get(name)]:
        raise ProviderMisconfigured(
            f"{path} has no line for {' and '.join(missing)}; write it as in {missing[0]} = VALUE"
        )
    return values


def without_secrets(message: str, text: str) -> str:
    """Replace the secrets from the credentials file `text` by "(secret)" in `message`, as providers may quote them."""
    pairs = (_parse_assignment(line) or ("", line.strip()) for line in text.split("\n"))
    values = (
        value for name, value in pairs if name not in (*OPTIONAL_CREDENTIALS, "endpoint", "region", "route_table")
    )
    for value in sorted((value for value in values if len(value) >= SECRET_CHARS_MIN), key=len, reverse=True):
        message = message.replace(value, "(secret)")
    return message


@contextlib.contextmanager
def errors_without_secrets(text: str) -> Iterator[None]:
    """Turn every error of the block into a ProviderError, without the secrets of the credentials file `text`."""
    try:
        yield
    except ProviderError as error:
        message = without_secrets(str(error), text)
        raise type(error)(" ".join(message.split())[:REASON_CHARS_MAX], error.wait_s) from None
    except Exception as error:  # noqa: BLE001 - the provider's answer can have any shape
        raise ProviderError(f"its answer cannot be read ({type(error).__name__})") from None


def _parse_assignment(line: str) -> tuple[str, str] | None:
    match = _LINE.fullmatch(line)
    if match is None:
        return None
    name, double_quoted, single_quoted, bare = match.groups()
    return name.lower(), double_quoted or single_quoted or bare or ""
