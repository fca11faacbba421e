"""Checks a repository's address, and stores its secret: the address, the password, and the keys that give access."""

import os
import re
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple, TypeAlias

from hamail.disaster_recovery.backup.repositories.repository import read_secret
from hamail.services.backup.secret_format import ADDRESS, PASSWORD
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import SetupError
from hamail.system.text.shell import shell_words

Secret: TypeAlias = dict[str, str]
HEADING = "# Without this file, hamail's backups cannot be read. Keep a copy away from the mail servers.\n"
FORMS = "Write /FOLDER, sftp:USER@HOST:/FOLDER, rest:https://USER@HOST:PORT/NAME or s3:https://HOST/BUCKET"
# Matches "sftp://user@host:2222/folder", where the port is optional.
_SFTP_URL = re.compile(r"sftp://\w[^@/:]*@(?P<host>\w[\w.-]*|\[[\w:]+\])(?::(?P<port>\d{1,5}))?/.+")
_SFTP_SHORT = re.compile(r"sftp:\w[^@/:]*@(?P<host>\w[\w.-]*):.+")  # Matches "sftp:user@host:/folder".
# Matches "rest:https://user@host:8000/name" and "s3:https://host/bucket".
_WEB = re.compile(r"(rest:https?://(?:[^/]*@)?|s3:(?:https?://)?)(\w[\w.-]*|\[[\w:]+\])(:\d{1,5})?(/[^@\s]*)?")
_WITH_PASSWORD = re.compile(r"\w+:(\w+:)?//[^/@]*:.*@")  # Matches "rest:https://user:password@host".


class SftpServer(NamedTuple):
    host: str
    port: str


def sftp_server(address: str) -> SftpServer | None:
    parts = _SFTP_URL.fullmatch(address) or _SFTP_SHORT.fullmatch(address)
    if parts is None:
        return None
    return SftpServer(host=parts["host"].strip("[]"), port=parts.groupdict().get("port") or "22")


def public_address(address: str) -> str:
    """Return the address without a REST server's user and password, so that it may be shown and compared."""
    return re.sub(r"^(rest:\w+://).*@", r"\1", address).rstrip("/")


def is_for(secret: Secret, address: str) -> bool:
    return public_address(secret.get(ADDRESS, "")) == public_address(address)


def checked_address(text: str) -> str:
    """Return the address that was typed, in its usual form. An error never repeats it: it may hold a password."""
    text = text.removeprefix("local:")
    if _WITH_PASSWORD.match(text):
        hint = "Leave it out. The command asks for it, or takes it from the environment"
        raise SetupError("the address contains a password, which other users can see in the list of processes", hint)
    if text.isprintable():
        if text.startswith("/"):
            return os.path.normpath(text)
        if sftp_server(text) or _WEB.fullmatch(text):
            return text
    raise SetupError("that is not the address of a repository", FORMS)


def load(file: Path) -> Secret:
    """Read a secret, or return an empty one if the file is missing. Raises SetupError."""
    if not file.exists():
        return {}
    secret = read_secret(file)
    if not secret.get(PASSWORD):
        raise SetupError(f"{file} must contain the address and the password themselves, as {ADDRESS} and {PASSWORD}")
    return secret


def write(file: Path, secret: Secret) -> None:
    names = sorted(secret, key=lambda name: (name.startswith("HAMAIL_"), name))  # The long keys come last.
    text = HEADING + "".join(f"{name}={shell_words(secret[name])}\n" for name in names)
    file.parent.mkdir(0o700, exist_ok=True)
    write_atomically(RealDisk(), file, text.encode(), mode=0o600)


def require_replaceable(file: Path, new: Secret) -> None:
    """Raise SetupError if the file has another repository or password, whose backups would become unreadable."""
    old = load(file)
    if not old:
        return
    if not is_for(old, new[ADDRESS]) or old[PASSWORD] != new[PASSWORD]:
        raise SetupError(
            f"{file} already holds another secret, for {public_address(old[ADDRESS])}. To give it up, add --replace",
            "For a second repository, add --name NAME",
        )


def is_installed(file: Path, secret: Secret) -> bool:
    try:
        return load(file) == secret
    except SetupError:
        return False


def install(file: Path, secret: Secret) -> None:
    """Write the secret. A different one is kept beside it, because it may be the only key to older backups."""
    if file.exists() and not is_installed(file, secret):
        kept = Path(f"{file}.until-{datetime.now(UTC):%Y%m%d-%H%M%S}")
        write_atomically(RealDisk(), kept, file.read_bytes(), mode=0o600)
    write(file, secret)
