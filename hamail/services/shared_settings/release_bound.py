"""Tells which shared files belong to one release of the operating system, such as Debian 12.

A program's settings may have another format in the next release, as those of Dovecot have. So these files are
neither compared nor copied between different releases. Accounts, lookup tables, keys and Sieve scripts still are.
"""

import os
import re
from collections.abc import Iterable

from hamail.services.shared_settings import shared_files
from hamail.system.packages import dpkg

# Matches the usual names of settings. It covers those that the administrator has added, which no package knows.
_SETTINGS = re.compile(r".*(/main\.cf|/master\.cf|\.conf|\.conf\.ext)")


def settings_among(paths: Iterable[str]) -> list[str]:
    """Return those of the paths that are a program's settings on this server, or are links to such settings."""
    packaged = dpkg.settings_files()

    def is_setting(path: str) -> bool:
        return bool(_SETTINGS.fullmatch(path)) or path in packaged or os.path.realpath(path) in packaged

    return sorted(path for path in paths if is_setting(path) and path != str(shared_files.RULES))


def are_different(release: str, other: str) -> bool:
    """True if both releases are known, and differ."""
    return bool(release and other) and release != other
