"""Finds the folders that Dovecot lists but cannot open, and builds the doveadm arguments that leave them out.

Such a folder, called closed, has a bad name or wrong permissions. Any doveadm that meets one fails. So each is left out
by its name. A sync leaves it out on both servers.
"""

import re
from collections.abc import Iterable
from itertools import islice, product

from hamail.services.dovecot.mailboxes import utf_7
from hamail.system import programs

# A search for this UID, which no mail has, opens every folder and reads no mail.
NO_MAIL = ("uid", "4294967294")
SSH_FAILED = 255  # The exit code of ssh for its own errors.
SPELLINGS_MAX = 100  # The most spellings of one folder's name that are passed to dsync.
# Captures the folder in an error such as "Error: Syncing mailbox NAME failed:".
_FAILED = re.compile(
    r"(?m)^.*?Error: (?:cmd [a-z ]+: )?(?:Mailbox (.+?): Failed to lookup mailbox status|Syncing mailbox (.+?) failed):"
)
# Matches the errors after which doveadm has not gone on with the other folders.
_GAVE_UP = re.compile(r"(Fatal|Panic): |Listing mailboxes failed")
_ESCAPED = re.compile(r"[^ -~]|[&%]")  # The characters that dsync writes as %XX.


def named_by(done: programs.Result) -> frozenset[str]:
    """Return the folders that a doveadm could not open, provided that it has gone on with all others."""
    if not 0 < done.code < SSH_FAILED or _GAVE_UP.search(done.stderr):
        return frozenset()
    # Only one of the pattern's two groups is filled, depending on the kind of error.
    return frozenset(in_status or in_search for in_status, in_search in _FAILED.findall(done.stderr))


def search_without(names: Iterable[str]) -> list[str]:
    """Return the words of a doveadm search query that leave out these folders."""
    return [word for name in sorted(names) for word in ("not", "mailbox", name)]


def sync_without(names: Iterable[str], separator: str) -> list[str]:
    """Return the options of dsync that leave out these folders, in each of their possible spellings.

    dsync has a spelling of its own for each level of a name that is not valid mUTF-7, or has a percent sign.
    """
    words = []
    for name in sorted(names):
        # For each level of the name, such as "a" and "b" in "a/b", the distinct ways to spell it.
        levels = [dict.fromkeys([part, part.replace("%", "%25"), _as_in_dsync(part)]) for part in name.split(separator)]
        for spelling in islice(product(*levels), SPELLINGS_MAX):
            words += ["-x", separator.join(spelling)]
    return words


def _as_in_dsync(stored: str) -> str:
    """Return a name as dsync spells it: the valid parts decoded, and the bytes of the others escaped."""
    return utf_7.decode(stored, _escaped)


def _escaped(part: str) -> str:
    return _ESCAPED.sub(lambda match: "%" + match[0].encode(errors="surrogateescape").hex("%"), part)
