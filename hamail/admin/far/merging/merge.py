"""`hamailctl copies merge`: merge the mail of a far server that has taken over with that of the returned main site.

Most of the work is done while both sides serve. Then the far server closes, and the rest follows. Only when each of its
mails has the same UID here may its clients come home, because no UID that they know can then mean another mail.

The far server keeps the record of an unfinished merge. If this session ends early or falls silent, that server returns
to its earlier mode, so that its clients are not shut out. A merge can be repeated from the start at any point.

A user whose mail cannot be merged is left for a later merge. Until then, the copier leaves that user's far mail alone.
"""

from functools import reduce

from msgspec import Struct

from hamail.admin import local_node
from hamail.admin.far import link, names, protocol, restores
from hamail.admin.far.document import FarDocument
from hamail.admin.far.merging import merge_notes
from hamail.admin.far.merging.differences import Counts
from hamail.admin.far.merging.heartbeat import SharedSession
from hamail.admin.far.merging.mailbox_merge import Forecast, MailboxMerge
from hamail.admin.far.merging.queue_transfer import QueueTransfer
from hamail.admin.far.unmerged import save_unmerged_users, unmerged_users
from hamail.admin.mail_store.store import join_store
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.admin.set_aside.entries import KEPT_DAYS
from hamail.admin.ssh.session import UnknownRequest
from hamail.core.model.unfinished_work import work_in_log
from hamail.monitoring.far_copies import MERGE, merge_command
from hamail.services.filesystem import restore_detection
from hamail.system.errors import SetupError

USERS_SHOWN = 10


class MergeResult(Struct, frozen=True, kw_only=True):
    document: FarDocument
    users: int
    queued_mails: int
    set_aside_mails: int
    is_complete: bool  # False if some mail could not be merged. The warnings name it.


class MergeFarCopy(Procedure[MergeResult]):
    name = MERGE
    detached = True

    def __init__(self, context: Context, group: str, *, force: bool) -> None:
        super().__init__(context)
        self.group = group
        self._force = force
        self._has_merged = False

    @property
    def command(self) -> str:
        return merge_command(self.group)

    @property
    def choices(self) -> str:
        return "--force" if self._force else ""

    def check(self) -> Plan:
        self._store = join_store(self.cluster, self.group)
        server = link.far_server_of(self._store)
        other_work = work_in_log(self.cluster.state().group(self.group), self.group)
        if other_work is not None:  # The mailboxes may be half replaced, and the merge would take that for deletions.
            hint = f"Finish it first: {other_work.command}"
            raise SetupError(f"{other_work.procedure} is unfinished on {self.group}", hint)
        names.check_access(self._store.group)
        self._session = self.resources.enter_context(SharedSession(link.connect(self._store, server)))
        self._session.ask(protocol.IS_SERVING)
        left_earlier = unmerged_users(self._store)
        self._mailboxes = MailboxMerge(self._store, self._session, self.console.progress, left_earlier)
        self._forecast = self._mailboxes.forecast()
        self._queue = QueueTransfer(self._store, self._session, self.machine)
        self._names = names.names_of(self._store.group)
        steps = [
            Step("Beginning the merge", self._begin),
            Step("Merging the mailboxes", self._merge),
            Step("Merging what has changed meanwhile", self._merge_again),
            Step(f"Closing {server}", self._mailboxes.close_far_server, no_return=True),
            Step("Merging the rest", self._merge),
            Step("Noting what has been merged", self._note_result),
            Step("Fetching the queue", self._queue.fetch),
            Step("Pointing the names here", self._point_names_home),
            Step(f"Making {server} a copy again", self._resume),
        ]
        actions = [
            *_describe_mail(self._forecast, server),
            f"stop mail and logins on {server}, and merge what has changed meanwhile",
            "point the names at this site" if self._names else "then you must point the DNS at this site",
            f"make {server} a copy again; its databases are replaced, and files that were changed there are named",
        ]
        question = f"Bring {self.group} home from {server}?"
        return Plan(steps=steps, actions=actions, warnings=self._plan_warnings(), question=question)

    def _plan_warnings(self) -> list[str]:
        server = self._session.server
        warnings = []
        if merge_notes.is_restored_since_beginning(self._store):
            warnings.append(
                f"A full restore has changed the mail here since the last merge began. So mail that users have "
                f"deleted on {server} is not deleted here."
            )
        elif restores.pending_restore(self._store):
            warnings.append(
                f"A full restore has changed the mail here, and {server} has not followed it. The restored mail stays, "
                f"unless a user has deleted it there since the takeover. Newer mail comes back from {server}."
            )
        if self._forecast.failure:
            warnings.append(f"The mail cannot be counted: {self._forecast.failure}")
        if self._forecast.is_far_server_old:
            warnings.append(
                f"The hamail on {server} is too old to tell a deleted mail from a lost one. "
                "So mail that users have deleted there comes back."
            )
        for name, reason in self._forecast.problems.items():
            warnings.append(f"The mail of {name} is not counted, and may be left for later: {reason}")
        return warnings

    def _begin(self) -> None:
        self._session.start_heartbeat()
        self._mailboxes.survey()

    def _merge(self) -> None:
        self._has_merged = True
        merge_notes.note_beginning(self._store)
        self._queue.flush()
        self._mailboxes.merge_changed_users()

    def _merge_again(self) -> None:
        """If nobody can be merged, the cause is no single user's, and the far server had better go on serving."""
        self._merge()
        unmerged = self._mailboxes.unmerged
        if unmerged and not self._mailboxes.merged_names and not self._force:
            reasons = tuple(f"{name}: {reason}" for name, reason in unmerged.items())
            raise SetupError("the mail of no user could be merged", "Fix the cause first", reasons[:USERS_SHOWN])

    def _note_result(self) -> None:
        for mount in self._store.mounts:  # A later restore must raise the UIDs above those of the far server.
            restore_detection.note_present_uids(str(mount))
        save_unmerged_users(self._store, {} if self._force else self._mailboxes.unmerged)

    def _resume(self) -> None:
        if self._force or not self._mailboxes.unmerged:
            merge_notes.forget_all(self._store)
        self._session.ask(protocol.RESUME)

    def _point_names_home(self) -> None:
        names.point_home(self.cluster.state(), self._store.group, local_node.own_name())

    def undo(self) -> bool:
        if self._has_merged:
            return False
        try:
            self._session.ask(protocol.ABANDON_MERGE)
        except UnknownRequest:
            self._session.close()  # That is how 0.3.0 learns of it.
        return True

    @property
    def _counts(self) -> Counts | None:
        return None if self._forecast.failure else _total(self._forecast)

    def document(self) -> FarDocument:
        """Return what the command reports before it has moved anything."""
        return FarDocument(
            group=self.group,
            server=self._session.server,
            warnings=self._plan_warnings(),
            mails=self._counts,
            unmerged=self._forecast.problems,
        )

    def result(self) -> MergeResult:
        mailboxes = self._mailboxes
        fate = "is given up" if self._force else "is left for later"
        problems = [f"The far mail of {name} {fate}: {reason}" for name, reason in mailboxes.unmerged.items()]
        problems += [
            f"Mail of {name} is unreadable or lost here: {mails}" for name, mails in mailboxes.unreadable.items()
        ]
        document = FarDocument(
            group=self.group,
            server=self._session.server,
            names=self._names,
            warnings=[*self._queue.warnings(), *problems],
            mails=self._counts,
            unmerged={} if self._force else mailboxes.unmerged,
        )
        return MergeResult(
            document=document,
            users=len(mailboxes.merged_names - mailboxes.unmerged.keys()),
            queued_mails=self._queue.fetched,
            set_aside_mails=mailboxes.set_aside_mails,
            is_complete=not problems,
        )


def _total(forecast: Forecast) -> Counts:
    return reduce(Counts.plus, forecast.counts.values(), Counts())


def _mails(count: int) -> str:
    return "1 mail" if count == 1 else f"{count:,} mails"


def _describe_mail(forecast: Forecast, server: str) -> list[str]:
    if forecast.failure:
        return ["merge the mailboxes; mail that a user has deleted on one side is set aside, and deleted on both"]
    total = _total(forecast)
    deleted = sorted(
        ((counts.deleted, name) for name, counts in forecast.counts.items() if counts.deleted), reverse=True
    )
    shares = [f"{name}: {count:,}" for count, name in deleted[:USERS_SHOWN]]
    if len(deleted) > USERS_SHOWN:
        shares.append(f"{len(deleted) - USERS_SHOWN:,} more users")
    deletion = f"delete {_mails(total.deleted)} here that users have deleted on {server}"
    if shares:
        deletion += f" ({', '.join(shares)}); that mail is first set aside for {KEPT_DAYS} days"
    return [
        f"add {_mails(total.added)} here, and move {total.moved:,} to the folders that they have on {server}",
        deletion,
        f"add {_mails(total.added_there)} on {server}, and delete {total.deleted_there:,} that users have deleted here",
    ]
