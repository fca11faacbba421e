"""Records the mail accounts on both sides of a far copy, so that a suspended account's mailbox can still be found.

The copier keeps its list on the storage, and sends it to the far server. That server also has a file with the names of
the suspended accounts, by which its gate knows when doveadm needs the stand-in for the user database.

A suspended account still has its mail, but Dovecot's user database no longer returns it. The gate is the script that
sshd runs on the far server for each request of the cluster.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from hamail.admin.mail_store import user_list
from hamail.admin.mail_store.store import Store
from hamail.admin.mail_store.user_list import Accounts
from hamail.disaster_recovery.backup.mailboxes import last_manifest
from hamail.disaster_recovery.far_copy import link
from hamail.disaster_recovery.far_copy.moved_users import with_moved_paths
from hamail.disaster_recovery.far_copy.state import STORE_RECORD, FarState, Mode, write_file
from hamail.services import dovecot_commands
from hamail.services.docker import inside
from hamail.services.dovecot.mailboxes import stand_in
from hamail.services.dovecot.mailboxes.users import Dovecot, KnownUser, User, find_user, mail_places
from hamail.services.far.agent import FAR_PLAN
from hamail.system import locks
from hamail.system.errors import SetupError
from hamail.system.private_folders import is_private_folder
from hamail.system.real_paths import real_path
from hamail.system.stored_records import RebuildableRecord

RECORD = "accounts.json"
SUSPENDED_NAMES = "suspended"
LOCK_WAIT_S = 60.0

_ACCOUNTS = RebuildableRecord(dict[str, User], makes_folder=True)


def _read(folder: Path) -> dict[str, User]:
    return _ACCOUNTS.read(folder / RECORD) or {}


def find(store: Store) -> Accounts:
    """Return the accounts that have a mailbox on this side. Raises HamailError or OSError."""
    if FAR_PLAN.exists():
        store.choose_programs()
        return _find_on_far_server(store, FAR_PLAN.parent)
    folder = link.folder_path(store)
    recorded = _read(folder) if is_private_folder(folder.parent) else {}
    earlier = last_manifest(store).users | recorded
    return user_list.find_accounts(store, {name: _with_present_paths(store, user) for name, user in earlier.items()})


def _with_present_paths(store: Store, user: User) -> User:
    """A record may be from before the growth into a pair, and nothing else tells where a suspended account is now."""
    return user if any(map(store.holds, mail_places(user))) else with_moved_paths(user, real_path)


def remember(store: Store, users: Mapping[str, User]) -> None:
    """Save the copier's list of accounts on the storage, if it has changed."""
    folder = link.own_folder(store)
    if users != _read(folder):
        _ACCOUNTS.write(folder / RECORD, dict(users))


def remembered(store: Store) -> dict[str, User]:
    """Return the copier's last list of the accounts on the storage. That is much quicker than asking Dovecot."""
    return _read(link.own_folder(store))


def _find_on_far_server(store: Store, folder: Path) -> Accounts:
    """Return the far server's accounts, and record which of them are suspended.

    A mailbox that the main site has not named is left over, unless it has got mail since the last report.
    """
    recorded = _read(folder)
    try:
        dovecot_commands.installation()
    except inside.NotRunning:  # A copy runs no container.
        return Accounts(recorded)
    reported_s = (store.mounts[0] / STORE_RECORD).stat().st_mtime
    accounts = user_list.find_accounts(store, recorded, new_since_s=reported_s)

    def with_suspended(present: dict[str, User]) -> dict[str, User]:
        withdrawn = recorded.keys() - present.keys()  # The main site has removed these since they were read above.
        suspended = {name: user for name, user in accounts.users.items() if user.is_suspended and name not in withdrawn}
        return present | (accounts.users if store.is_stack else suspended)

    _change_far_record(folder, with_suspended)
    return accounts


def _change_far_record(folder: Path, change: Callable[[dict[str, User]], dict[str, User]]) -> None:
    with locks.locked(folder / "accounts.lock", wait_s=LOCK_WAIT_S):
        present = _read(folder)
        users = change(present)
        if users != present:
            _ACCOUNTS.write(folder / RECORD, dict(users))
        names = "".join(f"{name}\n" for name, user in sorted(users.items()) if user.is_suspended).encode()
        file = folder / SUSPENDED_NAMES
        stored_names = file.read_bytes() if file.exists() else b""
        if names != stored_names:
            write_file(file, names)


def receive(state: FarState, users: dict[str, User], keeps_others: bool) -> None:
    """Record the main site's accounts on the far server.

    With `keeps_others`, the other recorded accounts stay, because their mail may still be brought back.
    """
    if state.mode is Mode.COPY:
        _change_far_record(state.folder, lambda present: present | users if keeps_others else users)


def find_on_far_server(state: FarState, name: str) -> KnownUser:
    """Look up one account, which may be suspended, and may have no mailbox here yet. Raises SetupError."""
    store = state.store
    configs = store.configs("dovecot")
    recorded = _read(state.folder)
    if name in recorded and recorded[name].is_suspended:
        with suppress(SetupError):
            if known := find_user(configs, name):
                return known
        return KnownUser(Dovecot(stand_in.config_for(configs[0], name, recorded[name])), name, recorded[name])
    known = find_user(configs, name)
    if known is None:
        raise SetupError(f"Dovecot does not know {name}")
    return known
