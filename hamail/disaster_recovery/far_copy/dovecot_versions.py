"""Checks that hamail knows the Dovecot of both sites. Copying and merging rely on its private formats on each."""

from typing import Protocol

from hamail.admin.ssh.session import SessionRequest
from hamail.admin.ssh.wire import harmless
from hamail.disaster_recovery.far_copy import protocol
from hamail.services.dovecot import versions
from hamail.system.programs import NotInstalled

VERSION_CHARACTERS = 40  # A longer answer of the far server is cut off.


class FarSession(Protocol):
    def ask(self, request: SessionRequest[[], str], /) -> str: ...


def own_version() -> str:
    """Return this machine's Dovecot version, as a far server reports it, or "" if Dovecot is not installed.

    Without Dovecot, only the versions in the mail files count, as on the main site.
    """
    try:
        return versions.installed()
    except NotInstalled:
        return ""


def far_version(session: FarSession) -> str:
    """Return the far server's `own_version`."""
    return harmless(session.ask(protocol.DOVECOT_VERSION), VERSION_CHARACTERS)


def require_known(far: str, consequence: str) -> None:
    """Raise UnknownVersion unless both are known. `far` is the result of `far_version`."""
    versions.require_known(consequence)
    if far and not versions.is_known(far):
        cause = f"{versions.describe_unknown(far)}, which the far server has"
        raise versions.UnknownVersion(f"{consequence}, because {cause}", versions.REMEDY)
