"""Prints Debian's changelog, derived from CHANGELOG.md: `debian_changelog.py VERSION`.

The first entry gets the package's version. If that release has no date yet, it gets the date of the one before, so that
the same sources always make the same package.
"""

import re
import sys
import textwrap
from collections.abc import Iterator
from datetime import UTC, datetime
from email.utils import format_datetime
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
# Matches the heading of a release. The groups are its version and its date.
RELEASE = re.compile(r"^## (\d+\.\d+\.\d+) \((?:(\d{4}-\d\d-\d\d)|unreleased)\)$", re.MULTILINE)
LINK = re.compile(r"\[([^\]]*)\]\([^)]*\)")
WIDTH = 80


def entry_lines(markdown: str) -> Iterator[str]:
    for line in markdown.strip().splitlines():
        plain = LINK.sub(r"\1", line).replace("**", "")
        if plain.startswith("### "):
            yield f"  [ {plain.removeprefix('### ')} ]"
        elif plain:
            yield textwrap.fill(
                plain.removeprefix("- "), WIDTH, initial_indent="  * ", subsequent_indent="    ", break_on_hyphens=False
            )
        else:
            yield ""


def debian_changelog(markdown: str, package_version: str, maintainer: str) -> str:
    _introduction, *parts = RELEASE.split(markdown)
    versions = [package_version, *parts[3::3]]
    days = parts[1::3]
    days[0] = days[0] or days[1]
    entries = []
    for version, day, text in zip(versions, days, parts[2::3], strict=True):
        date = format_datetime(datetime.fromisoformat(day).replace(tzinfo=UTC))
        lines = "\n".join(entry_lines(text))
        entries.append(f"hamail ({version}) unstable; urgency=medium\n\n{lines}\n\n -- {maintainer}  {date}\n")
    return "\n".join(entries)


def main(package_version: str) -> None:
    (maintainer,) = re.findall(r"(?m)^Maintainer: (.*)", (ROOT / "packaging/deb/control").read_text())
    sys.stdout.write(debian_changelog((ROOT / "CHANGELOG.md").read_text(), package_version, maintainer))


if __name__ == "__main__":
    main(*sys.argv[1:])
