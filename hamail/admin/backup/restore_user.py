"""The procedure `restore USER`, which adds the mails that a mailbox has lost, and never removes one."""

import shlex
from collections.abc import Callable, Sequence
from typing import NamedTuple

from msgspec import Struct

from hamail.admin.backup.audit import audited
from hamail.admin.backup.choices import choose_group, command_line, open_repository
from hamail.admin.backup.folder_names import restored_parent
from hamail.admin.backup.mail_import import BATCH_BYTES, quota_shortage
from hamail.admin.backup.mail_reader import Mailbox
from hamail.admin.backup.mailboxes import live_secrets
from hamail.admin.backup.manifest import Manifest
from hamail.admin.backup.missing_mail import RESTORE_LESS, MissingMail
from hamail.admin.backup.repository import Backup, Repository
from hamail.admin.backup.scratch import scratch_folder, space_for
from hamail.admin.backup.selection import Selection
from hamail.admin.backup.unpacked import Unpacked, paths_to_fetch
from hamail.admin.mail_store.store import join_store
from hamail.admin.mail_store.users import KnownUser, User, find_user, mail_places
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.system.errors import HamailError, SetupError
from hamail.system.text.names import did_you_mean

OLDER = "See the other backups with hamailctl backup list, and choose one with --at TIME"


class FolderPlan(Struct, kw_only=True):
    folder: str
    mails: int = 0  # The mails in the backup that were asked for.
    missing: int = 0
    missing_bytes: int = 0
    moved: dict[str, int] = {}  # The mails that are now in other folders, by folder.
    unreadable: int = 0  # The mails that are damaged in the backup.


class Request(Struct, frozen=True, kw_only=True):
    user: str
    to: str = ""  # The user who gets the mail, if that is another one.
    folder: str = ""
    search: Sequence[str] = ()
    group: str = ""
    resource: str = ""
    at_ms: int | None = None
    backup_name: str = ""


class RestoreDocument(Struct, frozen=True, kw_only=True):
    user: str
    to: str
    backup: Backup
    folders: list[FolderPlan]
    missing: int
    restored: int  # This is 0 with --dry-run.
    into: str  # The folder that holds the restored mails.
    damage: str  # Why some mails cannot be read from the backup, or "". The exit code is then 1.


class SavedUser(NamedTuple):
    name: str
    user: User


class RestoreUser(Procedure[RestoreDocument]):
    """The check unpacks the user's mail into a scratch folder, and passes the comparison to `show`.

    It takes only the store's lock, and only after the question, so an unanswered question holds up no backup.
    """

    name = "restore"

    def __init__(self, context: Context, request: Request, show: Callable[[RestoreDocument], None]) -> None:
        super().__init__(context)
        self._request = request
        self._show = show
        self._backup_id = ""
        self._restored = 0

    @property
    def command(self) -> str:
        """This names the backup that was chosen, because a newer one may no longer have the mail."""
        request = self._request
        return command_line(
            "restore",
            request.user,
            to=request.to,
            folder=request.folder,
            search=shlex.join(request.search),
            group=request.group,
            repository=request.resource,
            backup=self._backup_id or request.backup_name,
        )

    @property
    def lock_name(self) -> str:
        return ""

    def check(self) -> Plan:
        request = self._request
        self._store = join_store(self.cluster, choose_group(self.cluster.state(), request.group))
        repository = open_repository(request.resource, self.console.progress, self._store.group)
        self._backup = repository.choose(
            self._store.cluster, self._store.group.name, request.at_ms, request.backup_name
        )
        self._backup_id = self._backup.short_id
        self._mail = self._compare(repository)
        self._folders = self._by_folder()
        self._damage = "; ".join(map(str, self._mail.lost()))
        self.console.progress("")
        self._show(self.result())
        missing = self._missing_count()
        if not missing:
            return Plan(steps=[])
        self._check_room()
        mails = "1 mail" if missing == 1 else f"{missing} mails"
        return Plan(
            question=f'Add {mails} to "{self._mail.parent}" in the mailbox of {self._mail.live.name}?',
            steps=[
                Step("Comparing the mail once more", self._lock_and_compare, changes=False),
                Step("Restoring mail", self._add),
            ],
        )

    def result(self) -> RestoreDocument:
        return RestoreDocument(
            user=self._mail.comparisons[0].saved.name,
            to=self._mail.live.name,
            backup=self._backup,
            folders=self._folders,
            missing=self._missing_count(),
            restored=self._restored,
            into=self._mail.parent,
            damage=self._damage,
        )

    def _missing_count(self) -> int:
        return sum(folder.missing for folder in self._folders)

    def _compare(self, repository: Repository) -> MissingMail:
        manifest = repository.manifest(self._backup)
        configs = self._store.configs("dovecot")
        if not configs:
            raise SetupError(f"{self._store.group.name} has no Dovecot, which a restore of one user needs")
        owner = find_user(configs, self._request.user)
        saved_user = self._saved_user(manifest, owner)
        receiver = find_user(configs, self._request.to) if self._request.to else owner
        live = self._live_mailbox(manifest, receiver)
        saved = self._unpack(repository, manifest, saved_user)
        mail = MissingMail(live, parent=restored_parent(live.user), obey_limits=True)
        listed = saved.all_guids()
        selection = Selection(folder=self._request.folder, search=self._request.search)
        if not any(selection.has_folder(saved.user, one.folder) for one in listed):
            raise SetupError(f"this backup has no such mail of {saved.name}", OLDER)
        mail.compare(saved, selection.wanted(saved, listed), guids=listed)
        return mail

    def _by_folder(self) -> list[FolderPlan]:
        (found,) = self._mail.comparisons
        plans = {name: FolderPlan(folder=name) for name in sorted({mail.folder for mail in found.wanted})}
        for mail in sorted(found.wanted):
            plan = plans[mail.folder]
            plan.mails += 1
            if mail not in found.saved.contents:
                plan.unreadable += 1
            elif mail in found.missing:
                plan.missing += 1
                plan.missing_bytes += found.saved.contents[mail].size
            elif mail in found.moved:
                plan.moved[found.moved[mail]] = plan.moved.get(found.moved[mail], 0) + 1
        return list(plans.values())

    def _check_room(self) -> None:
        shortage = quota_shortage(self._mail.live, self._mail.sizes)
        if shortage:
            raise SetupError(shortage, f"Raise the quota, {RESTORE_LESS}")
        self._mail.check_room()

    def _saved_user(self, manifest: Manifest, owner: KnownUser | None) -> SavedUser:
        name = owner.name if owner else self._request.user
        if name in manifest.users:
            return SavedUser(name, manifest.users[name])
        if owner:  # If the user database cannot be listed, the backup may have mail of a user whom the manifest lacks.
            return SavedUser(name, owner.user)
        similar = did_you_mean(name, list(manifest.users))
        raise SetupError(f"neither Dovecot nor this backup knows a user {name!r}{similar}", OLDER)

    def _live_mailbox(self, manifest: Manifest, receiver: KnownUser | None) -> Mailbox:
        if receiver is None and self._request.to:
            raise SetupError(f"Dovecot does not know a user {self._request.to!r}")
        if receiver is None:
            hint = "Create the account again, or restore into another mailbox with --to USER"
            raise SetupError(f"Dovecot does not know a user {self._request.user!r}", hint)
        places = mail_places(receiver.user)
        if not places or not manifest.in_tree(places[0]):
            raise SetupError(f"the mailbox of {receiver.name} is not on the storage of {self._store.group.name}")
        return Mailbox.live(receiver, self.console.progress)

    def _unpack(self, repository: Repository, manifest: Manifest, saved: SavedUser) -> Mailbox:
        paths = paths_to_fetch(manifest, saved.user)
        sizes = repository.files(self._backup, paths).values()
        if not sizes:
            raise SetupError(f"this backup has no mail of {saved.name}", OLDER)
        unpacked_bytes = space_for(sizes)
        outbox_bytes = min(BATCH_BYTES, unpacked_bytes)
        root = self.resources.enter_context(scratch_folder(self._store.mounts, unpacked_bytes + outbox_bytes))
        repository.restore(self._backup, paths, root)
        unpacked = Unpacked(manifest, root, self.console.progress)
        secrets = live_secrets(self._store, saved.name)
        return self.resources.enter_context(unpacked.mailbox(saved.name, saved.user, secrets))

    def _lock_and_compare(self) -> None:
        self.resources.enter_context(self._store.locked(self.console.progress))
        self._mail.compare_again()
        self._check_room()

    def _add(self) -> None:
        with audited(
            self.cluster,
            self.console,
            backup=self._backup.short_id,
            group=self._store.group.name,
            user=self._mail.comparisons[0].saved.name,
            to=self._request.to,
            folder=self._request.folder,
            search=shlex.join(self._request.search),
            mails=self._missing_count(),
        ):
            self._restored = self._mail.add()
            if self._mail.sizes:
                raise HamailError("; ".join(map(str, self._mail.lost())))
