"""The lines of sync.conf by which sync copies the settings of the services that move, but not their folders."""

import re
from collections.abc import Sequence

from hamail.services.companions import key_access
from hamail.services.companions.discovery import Survey
from hamail.services.companions.model import Companion, all_folders
from hamail.services.companions.table import Kind
from hamail.services.mail.shared_files import RULES
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.host import Host

BEGIN = b"# hamailctl storage adopt rewrites the following lines, for the services that move with the mail."
END = b"# The lines of hamailctl storage adopt end here."
_UNUSUAL_USER = re.compile(r"SLAPD_(USER|GROUP)=(?!\W?openldap\b)")
_OWN_LINES = re.compile(rb"(?s)%s.*?%s[^\n]*\n?" % (re.escape(BEGIN), re.escape(END)))


def settings_and_keys(host: Host, kind: Kind) -> list[str]:
    return [*kind.settings, *Survey(host).key_files(kind)]


def _keys_with_remarks(host: Host, companion: Companion) -> list[str]:
    kind = companion.kind
    survey = Survey(host)
    keys = survey.key_files(kind)
    if not keys or any(map(_UNUSUAL_USER.match, survey.settings_of(kind))):
        return keys
    return [key + key_access.REMARK.format(unit=companion.service, user=kind.user) for key in keys]


def _rules(host: Host, companions: Sequence[Companion]) -> list[str]:
    paths = set[str]()
    for companion in companions:
        paths.update(companion.kind.settings, _keys_with_remarks(host, companion))
        paths.add(f"/etc/systemd/system/{companion.service}.d")
    return sorted([*(f"add {path}" for path in paths), *(f"skip {folder}" for folder in all_folders(companions))])


def _content(host: Host) -> bytes:
    file = host.path(str(RULES))
    return file.read_bytes() if file.exists() else b""


def are_written(host: Host) -> bool:
    return bool(_OWN_LINES.search(_content(host)))


def are_current(host: Host, companions: Sequence[Companion]) -> bool:
    found = _OWN_LINES.search(_content(host))
    lines = found[0].decode(errors="replace").splitlines()[1:-1] if found else []
    return [line.strip() for line in lines if line.strip()] == _rules(host, companions)


def write(host: Host, companions: Sequence[Companion]) -> None:
    """The administrator's own lines stay as they are. Raises OSError."""
    if are_current(host, companions):
        return
    content = _OWN_LINES.sub(b"", _content(host))
    if content and not content.endswith(b"\n"):
        content += b"\n"
    if companions:
        content += b"\n".join([BEGIN, *(rule.encode() for rule in _rules(host, companions)), END, b""])
    write_atomically(RealDisk(), host.path(str(RULES)), content, mode=0o644)
