"""The active node's SSH access to a far server.

The key lies on the group's storage. So it moves with the mail, and a new or replaced node needs no set-up.
"""

from collections.abc import Sequence
from pathlib import Path

from hamail.admin.mail_store.store import Store
from hamail.admin.ssh import commands, keys
from hamail.admin.ssh.session import Refusal, Session, UnknownRequest
from hamail.core.model.group_parts import GroupParts
from hamail.disaster_recovery.far_copy import protocol
from hamail.entry_points import EntryPoint
from hamail.services.base.records import make_private_folder
from hamail.services.far import ports
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import SetupError
from hamail.system.text.shell import shell_words

HOST_ALIAS = "hamail-far"  # The far server's name in KNOWN_HOSTS, whatever its address is.
KEY = "key"
KNOWN_HOSTS = "known_hosts"


class StorageMoved(SetupError):
    """The far server was set up for other mount points, as it is after a single server has become a pair."""


def far_server_of(store: Store) -> str:
    resource = GroupParts(store.group).far_copy
    if resource is None:
        raise SetupError(f"{store.group.name} has no far copy", "Set one up: hamailctl far add SERVER")
    return resource.parameters["server"]


def folder_path(store: Store) -> Path:
    return ports.folder_on(store.mounts[0])


def own_folder(store: Store) -> Path:
    """Return the folder with the key, the far server's host keys and the copier's record. It is made if necessary."""
    folder = folder_path(store)
    make_private_folder(folder.parent)
    make_private_folder(folder)
    return folder


def trust_host_keys(store: Store, server: str, host_keys: Sequence[str]) -> None:
    """Accept only these keys from now on. The far server has sent them, so nothing else of their text is kept."""
    if not host_keys:
        raise SetupError(f"{server} has no SSH host key in /etc/ssh")
    try:
        lines = [f"{HOST_ALIAS} {keys.checked_public_key(key)}\n" for key in host_keys]
    except SetupError as error:
        raise SetupError(f"{server} has sent a wrong host key: {error}") from None
    write_atomically(RealDisk(), own_folder(store) / KNOWN_HOSTS, "".join(lines).encode())


def ssh_command(store: Store, server: str, *options: str) -> list[str]:
    folder = own_folder(store)
    known_hosts = folder / KNOWN_HOSTS
    if not known_hosts.exists():
        command = f"hamailctl far add {server} --group {store.group.name}"
        raise SetupError(f"the storage lacks the key for {server}. Run: {command}. That keeps the mail that is there")
    return _login(folder, server, options)


def _login(folder: Path, server: str, options: Sequence[str]) -> list[str]:
    known_hosts = folder / KNOWN_HOSTS
    return commands.with_key(server, key=folder / KEY, known_hosts=known_hosts, host_alias=HOST_ALIAS, options=options)


def connect(store: Store, server: str) -> Session:
    """Open a session with the cluster's key."""
    return Session(server, [*ssh_command(store, server), protocol.ASK], prefix=protocol.PREFIX)


def connect_from(folder: Path, server: str, *options: str) -> Session:
    """Open a session with the key in this folder, for a caller that cannot open the store."""
    return Session(server, [*_login(folder, server, options), protocol.ASK], prefix=protocol.PREFIX)


def require_supported(session: Session) -> None:
    """Refuse a far server whose hamail is older than 0.6.0. It keeps no history."""
    try:
        session.ask(protocol.DOVECOT_VERSION)
    except UnknownRequest:
        raise Refusal(f"hamail on {session.server} is older than 0.6.0, so you must upgrade it there") from None
    except Refusal:
        return  # It knows the request. A fault of its Dovecot is reported where that matters.


def greet(session: Session, store: Store) -> None:
    """Prepare the far server for work on its mail. This must come before any mail is copied, fetched or merged.

    Its gate is written again, because it may date from before an upgrade.
    """
    require_supported(session)
    if not session.ask(protocol.HAS_STORAGE, list(map(str, store.mounts)), store.is_plain):
        command = shell_words("hamailctl", "far", "add", session.server, "--group", store.group.name)
        raise StorageMoved(f"the storage has moved, so run: {command}", "That keeps the mail and the history there")
    session.ask(protocol.RENEW_GATE)


def connect_with_own_login(server: str, options: Sequence[str] = ()) -> Session:
    """Open a session with the administrator's own SSH login, as the set-up needs."""
    command = commands.with_own_login(server, EntryPoint.FAR_SERVER.installed(), options)
    return Session(server, command, prefix=protocol.PREFIX)
