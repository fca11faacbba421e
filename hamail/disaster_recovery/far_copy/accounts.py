"""Gives a far server the group's settings, accounts and databases. The copier runs this module as a program.

The far server is a distant machine that has a copy of all mail and can take over. For that, it needs the same settings
and logins. The files are compared and sent with the code of `hamailctl sync`.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from hamail.admin import local_node
from hamail.admin.mail_store import databases, sql_scripts
from hamail.admin.mail_store.store import Store, open_store
from hamail.admin.ssh.session import Session
from hamail.admin.sync import peers
from hamail.admin.sync.far_transfer import FarPair
from hamail.admin.sync.server import Server
from hamail.admin.sync.transfer import Change, Transfer
from hamail.api.client import ControlClient
from hamail.core.model.group_parts import GroupParts
from hamail.disaster_recovery.far_copy import changes, known_accounts, link, protocol, system_users, unsent_files
from hamail.disaster_recovery.far_copy.containers import supply
from hamail.disaster_recovery.far_copy.plan import make_plan
from hamail.disaster_recovery.far_copy.protocol import FarPlan
from hamail.services.base.setup_host import Machine
from hamail.services.dovecot.mailboxes.users import mail_places
from hamail.services.shared_settings import shared_files
from hamail.system import locks
from hamail.system.errors import HamailError

LOCK_WAIT_S = 300.0


class SessionPair(FarPair):
    """A sync to the far server, through an SSH session."""

    def __init__(self, here: Server, group: str, session: Session, *, is_stack: bool = False) -> None:
        super().__init__(here, Transfer(source=here.name, target=session.server, groups=[group]))
        self.session = session
        self._is_stack = is_stack
        self.copied_paths: set[str] = set()

    def _send(self, node: str, request: bytes) -> bytes:
        return self.session.ask(protocol.SYNC, request)

    def compare(self, only: list[str], *, trust_times: bool) -> None:
        """Compare the files and system users of both sides, except for the user postfix.

        That user may have another UID there, because the queue is not copied.
        """
        if self._is_stack:  # Its settings are on the storage, and the plan has the files of the machine.
            return
        super().compare(only, trust_times=trust_times)
        self.transfer.accounts = [command for command in self.transfer.accounts if " postfix" not in command]

    def copy(self, changes: list[Change], *, despite_outage: bool, force: bool = False) -> None:
        super().copy(changes, despite_outage=despite_outage, force=force)
        if not self.transfer.error:
            self.copied_paths.update(change.path for change in changes)


@contextmanager
def far_pair(here: Server, group: str, server: str) -> Iterator[SessionPair]:
    """Connect to the far server, and yield a sync with it, under a lock.

    The lock keeps the copier from sending the very files that `hamailctl sync` is asking about.
    """
    store = open_store(here.state, group, here.name)
    peers.STATE.mkdir(0o700, exist_ok=True)
    with locks.locked(peers.STATE / f"far-{group}.lock", wait_s=LOCK_WAIT_S), link.connect(store, server) as session:
        pair = SessionPair(here.sharing(store.places), group, session, is_stack=store.is_stack)
        try:
            yield pair
        finally:
            unsent_files.note(store, set(unsent_files.read(store)) - pair.copied_paths)


def _send_databases(store: Store, session: Session) -> None:
    for database, _ in databases.needed_databases(store, databases.live_folders(store)):
        offset = 0
        chunk = b""
        for part in sql_scripts.server(database.kind, database.parameters).script():
            chunk += part
            if len(chunk) >= protocol.CHUNK_BYTES:
                session.ask(protocol.WRITE_DUMP, offset, chunk, None)
                offset += len(chunk)
                chunk = b""
        # Only the last chunk names the database. That tells the far server to load the dump.
        session.ask(protocol.WRITE_DUMP, offset, chunk, database)


def _send_system_users(store: Store, session: Session) -> None:
    mail_users = known_accounts.remembered(store) or changes.list_users(store)
    session.ask(protocol.SYSTEM_USERS, system_users.describe(Machine(), mail_users, store.places))


def refresh(cluster: ControlClient, store: Store, plan: FarPlan, *, only: list[str]) -> SessionPair:
    """Bring everything but the mail up to date on the far server.

    If `only` has paths, only the files below them are compared. Files that may be newer on the far server stay, and the
    transfer's error names them. Raises HamailError or OSError.
    """
    with far_pair(Server(local_node.own_name(), cluster), store.group.name, plan.server) as pair:
        if store.is_stack:
            pair.session.ask(protocol.PREPARE, plan)
            pair.session.ask(protocol.STAND_BY)
            supply.send(store, pair.session)
            return pair
        _send_system_users(store, pair.session)  # They may own folders of the plan.
        pair.session.ask(protocol.PREPARE, plan)
        _send_databases(store, pair.session)
        pair.compare(only, trust_times=False)
        if pair.transfer.changes:
            pair.copy(pair.transfer.changes, despite_outage=False)
        if not only:
            pair.session.ask(protocol.STAND_BY)
        pair.require_all_compared()
    return pair


def first_refresh(cluster: ControlClient, store: Store, plan: FarPlan) -> list[str]:
    """Give a far server its settings, and return any warnings. One that was a far server before keeps newer files."""
    transfer = refresh(cluster, store, plan, only=[]).transfer
    warnings = [f"A system user differs. If it has mail, run {command}" for command in transfer.accounts]
    if transfer.error:
        warnings.append(transfer.error)
    return warnings


def _outdated_system_users(store: Store, pair: SessionPair) -> str:
    """Return an error if a system user with mail differs on the far server, or else "".

    That is an administrator, or a user whose name or ID the far server has given to an account of its own. Such a user
    could not log in after a takeover.
    """
    if not pair.transfer.accounts:
        return ""
    users = changes.list_users(store)
    with_mail = {name: user.uid for name, user in users.items() if any(map(Path.is_dir, mail_places(user)))}
    commands = pair.commands_for_accounts(with_mail)
    if not commands:
        return ""
    return f"a system user with mail differs. Run {commands[0]}. For all such users, see: hamailctl sync"


def _note_unsent_files(cluster: ControlClient, store: Store, server: str, *, is_sync_manual: bool) -> None:
    """Record which files differ on the far server.

    With manual sync, the far server's settings are compared like those of a spare, and nothing is copied.
    """
    if not is_sync_manual and not unsent_files.read(store):
        return
    with far_pair(Server(local_node.own_name(), cluster), store.group.name, server) as pair:
        pair.compare([], trust_times=False)
        unsent_files.note(store, [change.path for change in pair.transfer.changes])


def _refresh_group(group: str) -> str:
    cluster = ControlClient()
    store = open_store(cluster.state(), group, local_node.own_name())
    resource = GroupParts(store.group).far_copy
    if resource is None:
        return ""
    is_sync_manual = shared_files.KNOWN_HOSTS.exists() and not Machine().is_unit_enabled(peers.TIMER)
    addresses = resource.parameters.get("public_address", "")
    plan = make_plan(store, resource.parameters["server"], addresses, known_accounts.remembered(store))
    # With manual sync, the spare still gets each change on the storage at once. So the far server does too.
    only = plan.mail_disks if is_sync_manual else []
    pair = refresh(cluster, store, plan, only=only)
    _note_unsent_files(cluster, store, plan.server, is_sync_manual=is_sync_manual)
    return pair.transfer.error or _outdated_system_users(store, pair)


def refresh_for_copier(group: str) -> str:
    """Refresh the group's far server, and return the error, or ""."""
    try:
        return _refresh_group(group)
    except (HamailError, OSError) as failure:
        return str(failure)


if __name__ == "__main__":
    sys.exit(refresh_for_copier(sys.argv[1]) or 0)
