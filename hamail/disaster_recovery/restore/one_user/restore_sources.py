"""Chooses the backups, the set-aside mail and the far copy from which `restore USER` takes mail.

Set-aside mail is mail that an earlier command has removed from the mailboxes, and that is kept on the storage for a
while, in one entry for each command. A search is a restore with --since, which looks through many sources.
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from datetime import datetime
from enum import Enum, auto
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from hamail.admin.mail_store.store import Store
from hamail.core.model.group_parts import GroupParts
from hamail.disaster_recovery.backup.manifest import Manifest
from hamail.disaster_recovery.backup.protection import describe_pointer, last_before_drop
from hamail.disaster_recovery.backup.relocation import as_of_today
from hamail.disaster_recovery.backup.repositories.catalogue import Backup
from hamail.disaster_recovery.backup.repositories.repository import Repository
from hamail.disaster_recovery.backup.repositories.restic_errors import RepositoryError
from hamail.disaster_recovery.far_copy import link, protocol
from hamail.disaster_recovery.far_copy.history.format import KEPT_DAYS, State
from hamail.disaster_recovery.far_copy.remote_history import RemoteHistory
from hamail.disaster_recovery.far_copy.sending.units import UnitKind
from hamail.disaster_recovery.restore.one_user.restore_request import UserRestoreRequest
from hamail.disaster_recovery.restore.one_user.saved_mail import Origin
from hamail.disaster_recovery.set_aside.entries import Entry, list_entries
from hamail.services.dovecot.mailboxes.users import User
from hamail.services.mail import losses
from hamail.system.errors import HamailError, SetupError
from hamail.system.running_time import DAY_S

OLDER = "See the other backups with hamailctl backup list, and choose one with --at TIME"


class Mode(Enum):
    """How a request chooses its sources. Unless it names a time or the far copy, that adds only lost mail."""

    NEWEST = auto()  # Without options: the newest good backup, and those that have the last copy of lost mail.
    AT_TIME = auto()  # --at: the newest good backup and the far copy's state of that time.
    SEARCH = auto()  # --since: all backups, set-aside mail and states of the far copy in a range of time.
    BACKUP = auto()  # --backup with the name or the ID of a backup.
    SET_ASIDE = auto()  # --backup with the name of an entry. Only this mode does without the far copy.
    FAR_COPY = auto()  # --backup far-copy.

    @property
    def has_time(self) -> bool:
        return self in (Mode.AT_TIME, Mode.SEARCH)

    @property
    def uses_backups(self) -> bool:
        return self not in (Mode.SET_ASIDE, Mode.FAR_COPY)


class Connected(NamedTuple):
    history: RemoteHistory
    heads: Mapping[str, State]  # The newest state of each unit.


class FarCopy:
    """A restore's connection to the far server.

    It is opened when it is first needed, and only once, so that a dead far server is not tried for each user.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._resources = ExitStack()
        self._connected: Connected | None = None
        self._error = ""

    def close(self) -> None:
        self._resources.close()

    def connected(self) -> Connected:
        """Raises SetupError if the history cannot be read."""
        if self._connected is None and not self._error:
            try:
                self._connected = self._connect()
            except HamailError as error:
                self._error = str(error)
        if self._connected is None:
            raise SetupError(self._error)
        return self._connected

    def _connect(self) -> Connected:
        server = link.far_server_of(self._store)
        session = self._resources.enter_context(link.connect(self._store, server))
        if session.ask(protocol.IS_SERVING):
            raise SetupError(f"{server} has taken over, so its mail comes home with hamailctl far merge")
        link.greet(session, self._store)
        history = RemoteHistory(session)
        heads = history.heads()
        if not heads.is_ready:
            raise SetupError(f"{server} is still recording the mail that it has")
        return Connected(history, heads.states)

    def has_user(self, name: str) -> bool:
        with suppress(SetupError):
            return UnitKind.USER.name_for(name) in self.connected().heads
        return False


def origin_of(entry: Entry) -> Origin:
    return Origin(name=entry.name, at_ms=entry.time_ms, set_aside_by=entry.reason)


class Sources(Struct, frozen=True, kw_only=True):
    """The backups, the set-aside mail and the far copy that a restore uses. The lists come newest first."""

    store: Store
    mode: Mode
    backups: Sequence[Backup] = ()
    passed_over: Sequence[Backup] = ()  # The incomplete backups that are newer than the chosen one.
    entries: Sequence[Entry]
    all_entries: Sequence[Entry]  # These include the entries that are not used.
    far: FarCopy | None
    far_origin: Origin
    open_losses: Sequence[losses.Loss]
    warnings: Sequence[str] = ()
    problem: str = ""  # Why some or all backups cannot be searched, although the restore goes on.
    opened_repository: Repository | None = None
    manifests: dict[str, Manifest] = {}  # The cache of `manifest`.

    @property
    def repository(self) -> Repository:
        assert self.opened_repository is not None
        return self.opened_repository

    @property
    def origins(self) -> list[Origin]:
        origins = [*map(Origin.of, self.backups), *map(origin_of, self.entries)]
        return sorted(origins, key=lambda origin: origin.at_ms, reverse=True) or [self.far_origin]

    @property
    def is_only_far_copy(self) -> bool:
        return not self.backups and not self.entries

    def losses_in(self, backup: Backup) -> list[losses.Loss]:
        """Return the open losses whose last copy is in this backup, such as those of overwritten mail."""
        return [loss for loss in self.open_losses if losses.is_backup(loss.kept_in) and backup.has_id(loss.kept_in)]

    def manifest(self, backup: Backup) -> Manifest:
        if backup.id not in self.manifests:
            self.manifests[backup.id] = as_of_today(self.repository.manifest(backup), self.store)
        return self.manifests[backup.id]

    def sample_manifests(self, backups: Sequence[Backup]) -> Iterator[Manifest]:
        """Yield the manifests of the first and the last backup, and a few in between. Each takes a call of restic."""
        positions = {0, len(backups) - 1, *(2**power for power in range(len(backups).bit_length()))}
        for position in sorted(positions & set(range(len(backups)))):
            try:
                yield self.manifest(backups[position])
            except RepositoryError as error:
                if error.kind != "damaged":
                    raise

    def saved_users(self) -> dict[str, User]:
        """Return the users whose mail is saved here, as far as a sample of the manifests shows."""
        users = {name: user for entry in self.entries for name, user in entry.users.items()}
        with suppress(RepositoryError):
            for manifest in self.sample_manifests(self.backups):
                users = manifest.users | users
        return users

    def user_names(self) -> set[str]:
        lost = losses.kept_in(self.store.mounts[0], losses.FAR_COPY)
        return {*self.saved_users(), *(loss.user for loss in lost if loss.user)}

    def knows_user(self, name: str) -> bool:
        return name in self.user_names() or (self.far is not None and self.far.has_user(name))

    def search_command(self, request: UserRestoreRequest) -> str:
        """Return the command that searches everything that there is, or "" if that would look at nothing new."""
        listed = self.opened_repository.listed if self.opened_repository else []
        times = {backup.at_ms for backup in listed if not backup.is_in_future}
        times.update(entry.time_ms for entry in self.all_entries)
        if self.far is not None and self.mode is not Mode.SEARCH:
            times.add(self.far_origin.at_ms - KEPT_DAYS * DAY_S * 1000)
        unsearched_times = times - {origin.at_ms for origin in self.origins}
        if not unsearched_times:
            return ""
        first_day = datetime.fromtimestamp(min(times) / 1000).astimezone().date()
        plain = replace(request, at_ms=None, since_ms=None, backup_name="")
        return f"{plain.command} --since {first_day}"


def sources_without_backups(store: Store, request: UserRestoreRequest, resources: ExitStack) -> Sources:
    """Choose the set-aside mail and the far copy, whose connection ends with `resources`. Raises SetupError."""
    open_losses = losses.current(store.mounts[0])
    all_entries = list_entries(store.mounts)
    entries = [entry for entry in all_entries if entry.name == request.backup_name]
    if request.since_ms is not None:
        mode = Mode.SEARCH
        entries = [entry for entry in all_entries if request.covers(entry.time_ms)]
    elif entries:
        mode = Mode.SET_ASIDE
    elif request.backup_name:
        mode = Mode.FAR_COPY if request.backup_name == losses.FAR_COPY else Mode.BACKUP
    else:
        mode = Mode.NEWEST if request.at_ms is None else Mode.AT_TIME
    far = None
    if GroupParts(store.group).far_copy and mode is not Mode.SET_ASIDE:
        far = FarCopy(store)
        resources.callback(far.close)
    elif request.backup_name == losses.FAR_COPY:
        raise SetupError(f"{store.group.name} has no far copy")
    return Sources(
        store=store,
        mode=mode,
        entries=entries,
        all_entries=all_entries,
        far=far,
        far_origin=Origin(name=losses.FAR_COPY, at_ms=int(time.time() * 1000)),
        open_losses=open_losses,
    )


def with_backups(sources: Sources, request: UserRestoreRequest, open_repository: Callable[[], Repository]) -> Sources:
    """Add the backups that the request means. Raises HamailError, unless the other sources can do without them."""
    try:
        sources = replace(sources, opened_repository=open_repository())
        if sources.mode is Mode.SEARCH:
            sources = _with_range(sources, request)
        elif not _is_before_all_backups(sources, request):
            sources = _with_one(sources, request)
    except HamailError as error:
        return _despite(error, sources, request)
    names = ", ".join(sources.repository.unreadable)
    if not names:
        return sources
    warning = f"These backups cannot be read at all: {names}. Run: hamailctl backup repair"
    problem = "" if sources.mode is Mode.BACKUP else f"mail that only a damaged backup has is lost: {names}"
    return replace(sources, warnings=(*sources.warnings, warning), problem=problem)


def _with_range(sources: Sources, request: UserRestoreRequest) -> Sources:
    """Choose the backups in the searched time range, and the last complete one before it.

    That one shows what was there when the range began.
    """
    assert request.since_ms is not None
    listed = sources.repository.backups(sources.store.cluster, sources.store.group.name)
    in_future = [Origin.of(backup) for backup in listed if backup.is_in_future]
    warnings = [f"The {origin} is dated in the future, and is not searched." for origin in in_future]
    listed = [backup for backup in listed if not backup.is_in_future]
    earlier = [backup for backup in listed if backup.at_ms < request.since_ms and backup.was_complete]
    backups = [backup for backup in reversed(listed) if backup in earlier[-1:] or request.covers(backup.at_ms)]
    if not backups and not sources.entries and sources.far is None:
        reason = "there is neither a backup nor set-aside mail from that time"
        raise SetupError(reason, "See the backups: hamailctl backup list")
    return replace(sources, backups=backups, warnings=warnings)


def _is_before_all_backups(sources: Sources, request: UserRestoreRequest) -> bool:
    """True if only the far copy can have the state that is asked for, because no backup is that old."""
    if sources.far is None or sources.mode is Mode.BACKUP:
        return False
    listed = sources.repository.backups(sources.store.cluster, sources.store.group.name)
    return not any(backup.is_in_future or request.covers(backup.at_ms) for backup in listed)


def _with_one(sources: Sources, request: UserRestoreRequest) -> Sources:
    repository = sources.repository
    chosen = repository.choose(sources.store.cluster, sources.store.group.name, request.at_ms, request.backup_name)
    backups = [chosen]
    if sources.mode is Mode.NEWEST:
        earlier = [backup for backup in reversed(repository.listed) if backup.at_ms < chosen.at_ms]
        backups += filter(sources.losses_in, earlier)
    passed_over = [] if sources.mode is Mode.BACKUP else repository.passed_over(chosen, request.at_ms)[::-1]
    warnings = [] if chosen.was_complete else ["This backup is incomplete."]
    before = last_before_drop(repository.listed, chosen)
    if before is not None:
        warnings.append(describe_pointer(before, chosen))
    return replace(sources, backups=backups, passed_over=passed_over, warnings=warnings)


def _despite(error: HamailError, sources: Sources, request: UserRestoreRequest) -> Sources:
    """Go on with the set-aside mail or the far copy. Otherwise raise the error, with what else can be tried."""
    if sources.mode is Mode.BACKUP:
        raise error
    has_backups = sources.opened_repository or request.resource or GroupParts(sources.store.group).backups
    has_loss = losses.kept_in(sources.store.mounts[0], losses.FAR_COPY)
    has_far_mail = sources.far and (not has_backups or sources.mode.has_time or has_loss)
    if sources.entries or has_far_mail:
        return replace(sources, problem=f"the backups cannot be searched: {error.reason}" if has_backups else "")
    if command := sources.search_command(request):
        error.hint = ". ".join(filter(None, (error.hint, f"To search all saved mail, run: {command}")))
    raise error
