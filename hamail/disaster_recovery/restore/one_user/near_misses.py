"""Finds the user or the folder that an administrator has probably meant, for "did you mean" hints."""

import difflib
import re
import unicodedata
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress

from hamail.services.dovecot.mailboxes import utf_7
from hamail.services.postfix.mailtest import PostfixTools, run_checked
from hamail.system.errors import HamailError

SHOWN_MAX = 5  # A hint shows at most this many names.
SIMILARITY_MIN = 0.75  # The similarity, from 0 to 1, that a name needs to count as a typo.
ALIAS_DEPTH_MAX = 5  # Aliases of aliases are followed this many times.


def suggestion(names: Sequence[str]) -> str:
    """Return a phrase such as " (did you mean 'a' or 'b'?)", or ""."""
    if not names:
        return ""
    return f" (did you mean {' or '.join(map(repr, names[:SHOWN_MAX]))}?)"


def similar_users(typed: str, known: Collection[str], postfix_folders: Iterable[str] = ()) -> list[str]:
    """Return the known users, or a domain in the form @DOMAIN, that fit best."""
    others = [name for name in known if name != typed]
    # Reduce "Bob <bob@example.org>" and "mailto:bob@example.org" to the address.
    address = _plain(re.sub(r"^.*<|>$|^mailto:", "", typed))
    name = re.sub(r"\+.*", "", _local_part(address))  # The local part without an extension such as "+news".
    domains = {f"@{other.rpartition('@')[2]}" for other in others if "@" in other} - {typed}
    # "@example.org" and "*@example.org" mean a domain.
    if not name.strip("*"):
        return _matching(domains, lambda domain: _plain(domain) == address.lstrip("*")) or _typos(address, domains)
    # The first of these that finds anything counts: the same address without its extension, the target of an alias,
    # the same local part in another domain, a domain that was typed without "@", and a misspelt local part.
    return (
        _matching(others, lambda other: _plain(other) == re.sub(r"\+[^@]*", "", address))
        or _matching(others, _alias_targets(address, postfix_folders).__contains__)
        or _matching(others, lambda other: _plain(_local_part(other)) == name)
        or _matching(domains, lambda domain: _plain(domain) == f"@{address}")
        or _with_similar_local_part(address, others)
    )


def _local_part(address: str) -> str:
    return address.partition("@")[0]


def _with_similar_local_part(address: str, known: Collection[str]) -> list[str]:
    """Return the known users whose local part is similar, preferring those in the same domain.

    Only the local parts are compared, because a long common domain would make all addresses look alike.
    """
    close = _typos(_local_part(address), {_local_part(name) for name in known})
    fitting = _matching(known, lambda name: _local_part(name) in close)
    return _matching(fitting, lambda name: _plain(name).partition("@")[2] == address.partition("@")[2]) or fitting


def _alias_targets(address: str, postfix_folders: Iterable[str]) -> set[str]:
    """Return where Postfix sends mail for an address, through any number of aliases."""
    targets: set[str] = set()
    with suppress(HamailError):
        for folder in postfix_folders:
            postfix = PostfixTools(folder, run_checked)
            next_aliases = {address}
            for _ in range(ALIAS_DEPTH_MAX):
                answers = " ".join(_look_up_alias(postfix, alias) for alias in sorted(next_aliases)[:SHOWN_MAX])
                next_aliases = set(re.findall(r"[^\s,]+", answers)) - targets
                targets |= next_aliases
    return targets


def _look_up_alias(postfix: PostfixTools, address: str) -> str:
    return postfix.lookup("virtual_alias_maps", address) or postfix.lookup("alias_maps", _local_part(address))


def similar_folders(typed: str, known: Collection[str]) -> list[str]:
    """Return the known folders that fit best, whatever their case, accents, separator or parents."""
    others = [name for name in known if name != typed]
    path = _folder_path(utf_7.decode(typed))
    name = path.rpartition("/")[2]
    last_parts = {other: _folder_path(other).rpartition("/")[2] for other in others}
    close = _typos(name, set(last_parts.values()))
    # The first of these that finds anything counts: the same path, a path that contains it, the same last part,
    # a word of the last part, a misspelt last part, and any misspelt part.
    return (
        _matching(others, lambda other: _folder_path(other) == path)
        or _matching(others, lambda other: f"/{path}/" in f"/{_folder_path(other)}/")
        or _matching(others, lambda other: last_parts[other] == name)
        or _matching(others, lambda other: name in last_parts[other].split() or last_parts[other] in name.split())
        or _matching(others, lambda other: last_parts[other] in close)
        or _matching(others, lambda other: bool(_typos(name, _folder_path(other).split("/"))))
    )


def _folder_path(name: str) -> str:
    """Normalise a folder's name, with "/" in place of any usual separator."""
    return re.sub(r"\s*[./\\|>^]\s*", "/", _plain(name)).strip("/")


def _plain(text: str) -> str:
    """Return the text in lower case, without accents, and with single spaces."""
    letters = unicodedata.normalize("NFKD", text).casefold()
    return " ".join("".join(letter for letter in letters if not unicodedata.combining(letter)).split())


def _matching(names: Iterable[str], fits: Callable[[str], bool]) -> list[str]:
    return sorted(filter(fits, names))


def _typos(plain: str, names: Collection[str]) -> list[str]:
    """Return the names that the normalised text `plain` may be a misspelling of.

    Two swapped letters make a short name look very different, so the same letters in another order fit too.
    """
    by_plain = {_plain(name): name for name in names}
    close = [other for other in by_plain if sorted(other) == sorted(plain)]
    close += difflib.get_close_matches(plain, by_plain, n=SHOWN_MAX, cutoff=SIMILARITY_MIN)
    if len(plain) == len("bob"):  # In a name that is this short, one wrong letter is below the usual limit.
        close += difflib.get_close_matches(plain, by_plain, n=1, cutoff=0.6)
    return [by_plain[other] for other in dict.fromkeys(close)]
