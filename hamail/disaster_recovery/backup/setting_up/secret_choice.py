"""Decides with which secret `backup setup` begins: the installed one, a given copy, or a new one."""

import os
import secrets
from pathlib import Path
from typing import NamedTuple

from msgspec import Struct

from hamail.disaster_recovery.backup.setting_up import secret as secret_files
from hamail.disaster_recovery.backup.setting_up.secret import Secret
from hamail.services.backup.secret_format import ADDRESS, PASSWORD, SSH_HOSTS, SSH_KEY
from hamail.services.backup.settings import FIRST, secret_file, setup_command
from hamail.system.errors import SetupError


class SetupOptions(Struct, frozen=True, kw_only=True):
    """The arguments of `backup setup`, under the names of its options."""

    repository: str = ""
    name: str = FIRST
    group: str = ""
    every: str = ""
    append_only: bool = False
    secret: Path | None = None
    ssh_key: Path | None = None
    cacert: Path | None = None
    adopt: bool = False
    replace: bool = False
    # These three are only for a mail server in containers.
    command: str = ""
    folder: Path | None = None
    destination: Path | None = None


class SecretChoice(NamedTuple):
    secret: Secret
    # The password for a repository that is created. It is empty if the secret must already open its repository.
    new_password: str = ""

    @property
    def is_new(self) -> bool:
        return bool(self.new_password)


def draft_file(resource: str) -> Path:
    """Return the file that keeps a new password and SSH key for the next attempt, until the secret is in place."""
    return Path(f"{secret_file(resource)}.draft")


def choose_secret(options: SetupOptions) -> SecretChoice:
    file = secret_file(options.name)
    address = secret_files.checked_address(options.repository) if options.repository else ""
    secret = secret_files.load(options.secret or file)
    if address and not secret_files.is_for(secret, address):
        if options.secret:  # The repository has moved, perhaps to a server with another host key.
            secret[ADDRESS] = address
            secret.pop(SSH_HOSTS, None)
        else:  # The installed secret is for another repository, so nothing of it is used.
            secret = {}
    if not secret and not address:
        raise SetupError("name the repository, or give a copy of its secret with --secret FILE", secret_files.FORMS)
    secret = {name: value for name, value in secret.items() if value}
    choice = SecretChoice(secret)
    # A typed address gets a new secret if none is installed for it, or with --replace.
    if address and not options.secret and (options.replace or not secret):
        choice = _new_secret(options.name, address, secret)
    if not options.replace:
        secret_files.require_replaceable(file, choice.secret)
    return choice


def _new_secret(resource: str, address: str, installed: Secret) -> SecretChoice:
    """Return the secret for an address that has been given.

    `installed` is the present secret, if it is for the same address.
    """
    draft = secret_files.load(draft_file(resource))
    new_password = draft.get(PASSWORD) or secrets.token_urlsafe(32)
    secret = {}
    if secret_files.is_for(draft, address):
        secret = {name: draft[name] for name in (SSH_KEY, SSH_HOSTS) if draft.get(name)}
    secret.update(installed)
    secret[ADDRESS] = address
    secret[PASSWORD] = os.environ.get(PASSWORD) or installed.get(PASSWORD) or new_password
    return SecretChoice(secret, new_password)


def has_begun_here(options: SetupOptions) -> bool:
    """True if an earlier run on this server has left a draft for the same repository."""
    if not options.repository:
        return False
    draft = secret_files.load(draft_file(options.name))
    return secret_files.is_for(draft, secret_files.checked_address(options.repository))


def secret_is_elsewhere(resource: str, holder: str, me: str) -> SetupError:
    hint = f"Run this on {holder}: {setup_command(resource)}. Or give a copy of the secret with --secret FILE"
    return SetupError(f"{holder} already has a secret of this name, and {me} has none", hint)
