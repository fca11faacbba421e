"""Dumps the directories of OpenLDAP, and adds the entries of a dump that they lack. Functions raise ProgramError."""

import re
from pathlib import Path

from hamail.services.companions import discovery, table
from hamail.system import programs
from hamail.system.host import Host

TIMEOUT_S = 600
DUMPS = "openldap-*.ldif"
_SUFFIX = re.compile(r"(?:olcSuffix:|suffix)\s+\"?([^\"]+)")
_NAME = re.compile(rb"(?m)^dn:.*")


def suffixes() -> list[str]:
    settings = ("/etc/ldap/slapd.d/cn=config/olcDatabase=*mdb.ldif", "/etc/ldap/slapd.conf")
    found = map(_SUFFIX.match, discovery.lines_of(Host(), settings))
    return sorted({match[1] for match in found if match})


def dump(suffix: str) -> bytes:
    """The result shows one instant, even while slapd runs."""
    return _run(["slapcat", "-b", suffix, "-o", "ldif-wrap=no"]).check().data


def add_missing(ldif: bytes) -> bool:
    """Return whether the directory now has every entry of the dump. slapd must be stopped."""
    names = _NAME.findall(ldif)
    if not names:
        return True
    suffix = min(names, key=len).removeprefix(b"dn: ").decode(errors="replace")
    present = set(_NAME.findall(dump(suffix).lower()))
    missing = [entry for entry in ldif.split(b"\n\n") if not present.issuperset(_NAME.findall(entry.lower()))]
    if missing:
        _run(["slapadd", "-b", suffix], b"\n\n".join([*missing, b""])).check()
    return set(_NAME.findall(dump(suffix).lower())).issuperset(_NAME.findall(ldif.lower()))


def _run(words: list[str], stdin: bytes = b"") -> programs.Result:
    """The tools load the modules that slapd's settings name, and may create files. So they run as its user."""
    owner = Path(table.OPENLDAP.folders[0]).stat()
    return programs.run(
        words, TIMEOUT_S, stdin=stdin, env=programs.CLEAN_ENVIRONMENT, user=owner.st_uid, group=owner.st_gid, cwd="/"
    )
