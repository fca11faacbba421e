"""Dumps the directories of OpenLDAP, and adds the entries of a dump that they lack. Functions raise ProgramError."""

import re
from pathlib import Path

from hamail.services.base import companion_table
from hamail.services.companions import discovery
from hamail.system import programs
from hamail.system.host import Host

TIMEOUT_S = 600
DUMPS = "openldap-*.ldif"  # The pattern for the file names of dumps.
# Captures a directory's base name in slapd's settings, as in "olcSuffix: dc=example,dc=org".
_SUFFIX = re.compile(r"(?:olcSuffix:|suffix)\s+\"?([^\"]+)")
_NAME = re.compile(rb"(?m)^dn:.*")  # The line with an entry's distinguished name.
_CHANGE_NUMBER = re.compile(rb"(?mi)^(?:entryCSN|contextCSN):.*\n?")
# Captures the time and the server id in a line such as "contextCSN: 20250101120000.000000Z#000000#001#000000".
_LATEST_CHANGE = re.compile(rb"(?mi)^contextCSN: (?P<time>[^#]+)#[0-9a-f]+#(?P<server>[0-9a-f]+)#")


def suffixes() -> list[str]:
    """Return the base names of this server's directories, such as "dc=example,dc=org"."""
    settings = ("/etc/ldap/slapd.d/cn=config/olcDatabase=*mdb.ldif", "/etc/ldap/slapd.conf")
    matches = map(_SUFFIX.match, discovery.lines_of(Host(), settings))
    return sorted({match[1] for match in matches if match})


def dump(suffix: str) -> bytes:
    """Return a directory as LDIF. The dump is consistent, even while slapd runs."""
    return _run(["slapcat", "-b", suffix, "-o", "ldif-wrap=no"]).check().data


def may_have_replicas(ldif: bytes) -> bool:
    """True if the dump has a contextCSN, which only a directory that offers replication records."""
    return bool(_LATEST_CHANGE.search(ldif))


def _suffix_of(names: list[bytes]) -> str:
    """Every entry's name ends with the directory's base name, so the shortest name is the base itself."""
    return min(names, key=len).removeprefix(b"dn: ").decode(errors="replace")


def load(ldif: bytes) -> None:
    """Fill an empty directory from its dump. slapd must be stopped."""
    if names := _NAME.findall(ldif):
        _run(["slapadd", "-b", _suffix_of(names)], ldif).check()


def add_missing(ldif: bytes) -> bool:
    """Add the dump's entries that the directory lacks, and return whether it now has all. slapd must be stopped.

    The entries get new change numbers, because a replica asks only for what has changed since its last one.
    """
    names = _NAME.findall(ldif)
    if not names:
        return True
    suffix = _suffix_of(names)
    directory = dump(suffix)
    present = set(_NAME.findall(directory.lower()))
    missing = [entry for entry in ldif.split(b"\n\n") if not present.issuperset(_NAME.findall(entry.lower()))]
    if missing:
        changes = _LATEST_CHANGE.findall(directory) or _LATEST_CHANGE.findall(ldif)
        options = []
        if changes:
            _, latest_server_id = max(changes)
            # -w updates the directory's contextCSN, and -S is the server id for the new change numbers.
            options = ["-w", "-S", str(int(latest_server_id, 16))]
        entries = [_CHANGE_NUMBER.sub(b"", entry).strip(b"\n") for entry in missing]
        _run(["slapadd", "-b", suffix, *options], b"\n\n".join([*entries, b""])).check()
    return set(_NAME.findall(dump(suffix).lower())).issuperset(_NAME.findall(ldif.lower()))


def _run(words: list[str], stdin: bytes = b"") -> programs.Result:
    """Run one of OpenLDAP's tools as slapd's user.

    The tools must not run as root, because they load the modules that slapd's settings name, and may create files.
    """
    data, settings = map(Path, companion_table.OPENLDAP.folders)
    owner = data.stat()
    if not owner.st_uid:
        # The data belongs to root. If a file of the settings belongs to another user, run as that user instead.
        owner = next((status for status in map(Path.lstat, settings.rglob("*")) if status.st_uid), owner)
    return programs.run(
        words, TIMEOUT_S, stdin=stdin, env=programs.CLEAN_ENVIRONMENT, user=owner.st_uid, group=owner.st_gid, cwd="/"
    )
