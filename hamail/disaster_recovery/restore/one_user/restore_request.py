"""What `restore USER` is asked for, and what it reports."""

from collections.abc import Sequence

from msgspec import Struct

from hamail.disaster_recovery.backup.choices import command_line
from hamail.disaster_recovery.backup.repositories.catalogue import Backup
from hamail.disaster_recovery.mailbox.missing_mail import LostMail
from hamail.disaster_recovery.restore.one_user.saved_mail import Origin
from hamail.disaster_recovery.restore.one_user.selection import Selection
from hamail.system.text.shell import shell_words
from hamail.system.text.times import format_time


class UserRestoreRequest(Struct, frozen=True, kw_only=True):
    """The options of `restore USER`."""

    user: str = ""
    users: Sequence[str] = ()  # Instead of `user`: several users, and domains in the form @DOMAIN.
    public: bool = False
    to: str = ""  # The user who gets the mail, if that is another one.
    folder: str = ""
    search: Sequence[str] = ()  # The words of a doveadm search query.
    group: str = ""
    resource: str = ""  # The name of the repository.
    at_ms: int | None = None
    since_ms: int | None = None  # If this is set, many backups and the set-aside mail are searched.
    backup_name: str = ""  # This may also name an entry of set-aside mail.
    in_place: bool | None = None  # With None, only a lost mailbox comes back in place.

    @property
    def selection(self) -> Selection:
        return Selection(folder=self.folder, search=self.search)

    def covers(self, at_ms: int) -> bool:
        """True if a time is between --since and --at. --at is compared in whole seconds, as it is shown and typed."""
        is_early_enough = self.at_ms is None or at_ms // 1000 <= self.at_ms // 1000
        return is_early_enough and at_ms >= (self.since_ms or 0)

    @property
    def command(self) -> str:
        return command_line(
            "restore",
            *filter(None, (self.user, *self.users)),
            public=self.public,
            to=self.to,
            folder=self.folder,
            search=shell_words(*self.search),
            group=self.group,
            repository=self.resource,
            in_place=self.in_place is True,
            no_in_place=self.in_place is False,
            since=_as_typed(self.since_ms),
            at=_as_typed(self.at_ms),
            backup=self.backup_name,
        )


def _as_typed(at_ms: int | None) -> str:
    return "" if at_ms is None else format_time(at_ms)


class Sighting(Struct, frozen=True, kw_only=True):
    """How many of the missing mails were last seen in one backup, set-aside entry or far copy."""

    origin: Origin
    mails: int


class FolderPlan(Struct, kw_only=True):
    """The numbers that the plan of a restore shows for one saved folder."""

    folder: str
    mails: int = 0  # The saved mails that were asked for. Of older backups, a search counts only those that are gone.
    missing: int = 0
    missing_bytes: int = 0
    moved: dict[str, int] = {}  # The mails that are now in other folders, by folder.
    unreadable: int = 0  # The mails that are damaged in the backup.
    last_seen: list[Sighting] = []  # The newest comes first.


class Extras(Struct, frozen=True, kw_only=True):
    """What comes back beside the mail, if that is restored in place."""

    folders: list[str] = []
    subscriptions: list[str] = []
    acls: list[str] = []  # The folders whose ACLs come back.
    sieve_scripts: list[str] = []
    active_script: str = ""
    metadata: list[str] = []  # The folders whose IMAP metadata comes back.
    files: list[str] = []  # The other files of a lost mailbox and its home.


class RestoreDocument(Struct, frozen=True, kw_only=True):
    """The plan or the result of restoring one mailbox, which is also its JSON output."""

    user: str  # For public folders, this is the prefix of their namespace.
    to: str
    backup: Backup | None  # The newest backup that was used. It is null if only set-aside mail was.
    folders: list[FolderPlan]
    missing: int
    restored: int  # This is 0 with --dry-run.
    into: str  # The folder that holds the restored mails, or "" if they return to their own folders.
    damage: str  # Why some mails cannot be restored, or "". The exit code is then 1.
    lost: list[LostMail] = []  # Each of those mails, as far as it can be named.
    extras: Extras = Extras()
    is_lost_mailbox: bool = False
    searched: list[Origin] = []  # The backups and the set-aside mail that were looked through, the newest first.
    warnings: list[str] = []
    search_command: str = ""  # If nothing is missing, this command searches further back.

    @property
    def has_work(self) -> bool:
        return bool(self.missing) or self.extras != Extras()


class Failure(Struct, frozen=True, kw_only=True):
    """A mailbox or domain that could not be restored, and why."""

    user: str
    error: str
    hint: str = ""


class SeveralDocument(Struct, frozen=True, kw_only=True):
    """The plan or the result of restoring several mailboxes."""

    mailboxes: list[RestoreDocument]
    failures: list[Failure]  # The mailboxes that could not be restored at all. The exit code is then 1.
    missing: int
    restored: int
    search_command: str = ""
