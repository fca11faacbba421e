"""Puts together and stores the secret: a repository's address, its password, and the keys that give access to it."""

import os
import re
import shlex
import tempfile
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import TypeAlias
from urllib.parse import quote, urlsplit

from hamail.admin.backup.repository import read_secret
from hamail.admin.backup.restic import memory_file
from hamail.services.backup import secret_format
from hamail.system import programs
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import SetupError

Secret: TypeAlias = dict[str, str]
ADDRESS = "RESTIC_REPOSITORY"
PASSWORD = "RESTIC_PASSWORD"  # noqa: S105 - This is the name of a variable.
SSH_KEY = "HAMAIL_SSH_KEY"
SSH_HOSTS = "HAMAIL_SSH_HOSTS"
CA = "HAMAIL_CA"
S3_KEYS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
HEADING = "# Without this file, hamail's backups cannot be read. Keep a copy away from the mail servers.\n"
FORMS = "Write /FOLDER, sftp:USER@HOST:/FOLDER, rest:https://USER@HOST:PORT/NAME or s3:https://HOST/BUCKET"
SSH_S = 30
_SFTP = re.compile(r"sftp:(?://\w[^@/:]*@(\w[\w.-]*|\[[\w:]+\])(?::(\d{1,5}))?/|\w[^@/:]*@(\w[\w.-]*):).+")
_WEB = re.compile(r"(rest:https?://(?:[^/]*@)?|s3:(?:https?://)?)(\w[\w.-]*|\[[\w:]+\])(:\d{1,5})?(/[^@\s]*)?")


def public_address(address: str) -> str:
    """Return the address without a REST server's user and password, so that it may be shown and compared."""
    return re.sub(r"^(rest:\w+://).*@", r"\1", address).rstrip("/")


def is_for(secret: Secret, address: str) -> bool:
    return public_address(secret.get(ADDRESS, "")) == public_address(address)


def checked_address(text: str) -> str:
    """Return the address that was typed, in its usual form. An error never repeats it: it may hold a password."""
    text = text.removeprefix("local:")
    if re.match(r"\w+:(\w+:)?//[^/@]*:.*@", text):
        hint = "Leave it out. The command asks for it, or takes it from the environment"
        raise SetupError("the address contains a password, which other users can see in the list of processes", hint)
    if not text.isprintable() or not (text.startswith("/") or _SFTP.fullmatch(text) or _WEB.fullmatch(text)):
        raise SetupError("that is not the address of a repository", FORMS)
    return os.path.normpath(text) if text.startswith("/") else text


def load(file: Path) -> Secret:
    """Read a secret, or return an empty one if the file is missing. Raises SetupError."""
    secret = read_secret(file) if file.exists() else {}
    if secret and not (secret.get(ADDRESS) and secret.get(PASSWORD)):
        raise SetupError(f"{file} must contain the address and the password themselves, as {ADDRESS} and {PASSWORD}")
    return secret


def write(file: Path, secret: Secret) -> None:
    names = sorted(secret, key=lambda name: (name.startswith("HAMAIL_"), name))  # The long keys come last.
    text = HEADING + "".join(f"{name}={shlex.quote(secret[name])}\n" for name in names)
    file.parent.mkdir(0o700, exist_ok=True)
    write_atomically(RealDisk(), file, text.encode(), mode=0o600)


def require_replaceable(file: Path, new: Secret) -> None:
    """Raise SetupError if the file has another repository or password, whose backups would become unreadable."""
    old = load(file) or new
    if not is_for(old, new[ADDRESS]) or old[PASSWORD] != new[PASSWORD]:
        raise SetupError(
            f"{file} already holds another secret, for {public_address(old[ADDRESS])}. To give it up, add --replace",
            "For a second repository, add --name NAME",
        )


def install(file: Path, secret: Secret) -> None:
    """Write the secret. A different one is kept beside it, because it may be the only key to older backups."""
    try:
        differs = load(file) not in ({}, secret)
    except SetupError:
        differs = True
    if differs:
        write_atomically(RealDisk(), Path(f"{file}.until-{datetime.now(UTC):%Y%m%d-%H%M%S}"), file.read_bytes())
    write(file, secret)


def digest_of(secret: Secret) -> str:
    return secret_format.digest(f"{name}={value}" for name, value in secret.items())


def add_credentials(secret: Secret, ask: Callable[[str, str], str]) -> None:
    """Add what a REST or S3 server needs. `ask` gets a variable's name and its description, and returns its value."""
    if secret[ADDRESS].startswith("s3:"):
        secret |= {name: os.environ[name] for name in (*S3_KEYS, "AWS_DEFAULT_REGION") if os.environ.get(name)}
        for name, what in zip(S3_KEYS, ("the S3 access key", "the S3 secret key"), strict=True):
            secret[name] = secret.get(name) or ask(name, what)
    elif secret[ADDRESS].startswith("rest:"):
        # restic 0.14 accepts these credentials only as a part of the address.
        url = urlsplit(secret[ADDRESS].removeprefix("rest:"))
        user = url.username or quote(os.environ.get("RESTIC_REST_USERNAME", ""), safe="")
        if user and (not url.password or os.environ.get("RESTIC_REST_PASSWORD")):
            password = quote(ask("RESTIC_REST_PASSWORD", f"the REST server's password for {user}"), safe="")
            secret[ADDRESS] = f"rest:{url.scheme}://{user}:{password}@{url.netloc.rpartition('@')[2]}{url.path}"


def new_ssh_key() -> str:
    with tempfile.TemporaryDirectory(dir="/run") as folder:
        programs.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "", "-f", f"{folder}/key"], SSH_S).check()
        return Path(folder, "key").read_text()


def authorized_line(key: str) -> str:
    """Return the line for authorized_keys that lets this private key use SFTP and nothing else."""
    with memory_file(key) as file:
        done = programs.run(["ssh-keygen", "-y", "-P", "", "-f", file], SSH_S)
    if done.code:
        raise SetupError("the SSH key must be a private key without a passphrase")
    return f'restrict,command="internal-sftp" {" ".join(done.stdout.split()[:2])} hamail-backup'


def host_keys(address: str) -> tuple[str, str]:
    """Return the SFTP server's lines for known_hosts, and their fingerprints unless root already trusts them."""
    found = _SFTP.fullmatch(address)
    if found is None:
        raise SetupError("the SFTP address must name a user and a host", FORMS)
    host = (found[1] or found[3]).strip("[]")
    port = found[2] or "22"
    name = host if port == "22" else f"[{host}]:{port}"
    if known := re.sub(r"(?m)^#.*\n", "", programs.run(["ssh-keygen", "-F", name], SSH_S).stdout):
        return known, ""
    lines = programs.run(["ssh-keyscan", "-p", port, host], SSH_S).stdout.splitlines(keepends=True)
    if not (scanned := "".join(sorted(line for line in lines if not line.startswith("#")))):
        raise SetupError(f"no SSH server answers at {host}, port {port}")
    return scanned, programs.run(["ssh-keygen", "-lf", "-"], SSH_S, stdin=scanned.encode()).check().stdout.strip()
