"""What hamail can do with each version of restic.

Backups and restores work with any version. A search through many backups is faster with one whose cache hamail knows.
"""

import re

# The oldest and the newest restic whose cache hamail reads for a search.
OLDEST = (0, 14)
NEWEST = (0, 18)
KNOWN_TEXT = "{}.{} to {}.{}".format(*OLDEST, *NEWEST)
REPAIRS = (0, 17)  # From this version on, `restic repair packs` also takes a pack that is cut off.
HOW_TO_UPGRADE = (
    "Debian 12 has restic 0.14, and Debian 13 has 0.18. On Debian 12, download restic from "
    "https://github.com/restic/restic/releases, and install it as /usr/local/bin/restic"
)


def version_in(printed: str) -> str:
    """Return the version in the output of `restic version`, or ""."""
    match = re.match(r"restic (\d+\.\d+\S{0,20})", printed)
    return match[1] if match else ""


def series_of(version: str) -> tuple[int, ...]:
    """Return the first two numbers of a version, such as (0, 17) for "0.17.3"."""
    return tuple(int(number) for number in re.findall(r"\d+", version)[:2])


def is_known(version: str) -> bool:
    return OLDEST <= series_of(version) <= NEWEST


def can_repair(version: str) -> bool:
    """True if this restic can replace a damaged pack and take files out of a backup. Each can rebuild the index."""
    return series_of(version) >= REPAIRS


def describe_too_old(version: str) -> str:
    return "needs restic {}.{} or later, but this server has {}".format(*REPAIRS, version or "an unknown version")


def describe_unknown(version: str) -> str:
    return f"hamail knows the files of restic {KNOWN_TEXT}, but not those of restic {version or 'without a version'}"
