"""The versions of Dovecot whose private formats hamail knows, and the version that is installed.

Dovecot promises nothing about these formats, and may change their meaning without changing their own version fields.
So with any other Dovecot, nothing is deleted or rewritten because of what hamail reads in them. Each has one reader:

    dovecot.index.log, dovecot.map.index.log    index_log.py
    dovecot.index, dovecot.map.index            index_files.py
    dovecot.mailbox.log                         folder_log.py
    subscriptions, dictionaries in files        record_files.py
    dovecot-uidlist                             uidlist.py
    the mail files of sdbox and mdbox           mailboxes/dbox_files.py
"""

import os
import re
from functools import cache

from hamail.services import dovecot_commands
from hamail.services.docker import inside
from hamail.system import programs
from hamail.system.errors import SetupError

KNOWN = ("2.3", "2.4")
KNOWN_TEXT = " and ".join(KNOWN)
REMEDY = f"Upgrade hamail, or install Dovecot {' or '.join(KNOWN)}"
ANSWER_S = 60
SHOW_VERSION = ("dovecot", "--version")


class UnknownVersion(SetupError):
    """A step was refused, because it would rely on the private formats of a Dovecot that hamail does not know."""


def installed() -> str:
    """Return the version of Dovecot, such as 2.3.19.1. Raises NotInstalled or ProgramError.

    A process may outlive an upgrade of Dovecot, so the answer is kept only while the program's file stays the same.
    """
    return inside.remembered("dovecot-version", _present_version)


def _present_version() -> str:
    installation = dovecot_commands.installation()
    for folder in programs.SYSTEM_PATH.split(":"):
        program = f"{folder}/{dovecot_commands.SERVER}"
        file = installation.file(program)
        if os.access(file, os.X_OK):
            status = file.stat()
            return _printed_version(program, (status.st_ino, status.st_ctime_ns))
    raise programs.NotInstalled("dovecot is not installed")


@cache
def _printed_version(program: str, _identity: tuple[int, int]) -> str:
    """Ask the program for its version. `_identity` only makes the cached answer expire when its file changes."""
    command = dovecot_commands.installation().command(program, "--version")
    printed = programs.run(command, ANSWER_S, env=programs.CLEAN_ENVIRONMENT).check().stdout
    version, _, _ = number_in(printed).partition("-")
    return version or "without a version number"


def number_in(printed: str) -> str:
    """Return the version in the output of SHOW_VERSION."""
    return printed.strip().partition(" ")[0]


def is_known(version: str) -> bool:
    series = re.match(r"\d+\.\d+", version)
    return series is not None and series[0] in KNOWN


def settings_version() -> str:
    """Return the known version whose settings this Dovecot takes. Raises NotInstalled or ProgramError."""
    version = installed()
    return version if is_known(version) else _version_like(version)


def is_2_3() -> bool:
    """True if settings and options must be written for Dovecot 2.3. That says nothing of its files."""
    return settings_version().startswith("2.3.")


@cache
def _version_like(_unknown_version: str) -> str:
    """Return "2.3.0" if this unknown Dovecot still has the setting mail_location, or else "2.4.0".

    2.4 has renamed the settings. A later version is expected to take them if a configuration names 2.4.
    """
    asked = dovecot_commands.run(dovecot_commands.doveconf("-d", "mail_location"), ANSWER_S)
    return "2.3.0" if asked.stdout.startswith("mail_location") else "2.4.0"


def describe_unknown(version: str) -> str:
    return f"hamail knows the files of Dovecot {KNOWN_TEXT}, but not those of Dovecot {version}"


def doubt() -> str:
    """Return why the readers cannot be relied on here, or "". Without Dovecot, only the files' own versions count."""
    try:
        version = installed()
    except programs.NotInstalled:
        return ""
    except (programs.ProgramError, OSError) as error:
        return f"Dovecot's version cannot be determined: {error}"
    return "" if is_known(version) else describe_unknown(version)


def require_known(consequence: str) -> None:
    """Raise UnknownVersion if there is a doubt. `consequence` is a clause such as "nothing is merged"."""
    if cause := doubt():
        raise UnknownVersion(f"{consequence}, because {cause}", REMEDY)
