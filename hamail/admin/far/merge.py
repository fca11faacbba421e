"""`hamailctl copies merge`: merge the mail of a far server that has taken over with that of the returned main site.

Most of the work is done while both sides serve. Then the far server closes, and the rest follows. Only when each of its
mails has the same UID here may its clients come home, because no UID that they know can then mean another mail.

The far server keeps the record of an unfinished merge. If this session ends early or falls silent, that server returns
to its earlier mode, so that its clients are not shut out. A merge can be repeated from the start at any point.
"""

from collections.abc import Callable

from msgspec import Struct

from hamail.admin import local_node
from hamail.admin.far import link, names, protocol
from hamail.admin.far.document import FarDocument
from hamail.admin.far.heartbeat import SharedSession
from hamail.admin.far.mailbox_merge import MailboxMerge
from hamail.admin.far.queue_transfer import QueueTransfer
from hamail.admin.mail_store.store import join_store
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.admin.ssh.session import UnknownRequest
from hamail.core.model.unfinished_work import work_in_log
from hamail.monitoring.far_copies import MERGE, merge_command
from hamail.system.errors import SetupError


class MergeResult(Struct, frozen=True, kw_only=True):
    document: FarDocument
    users: int
    queued_mails: int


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
        self._mailboxes = MailboxMerge(self._store, self._session, self.console.progress)
        self._queue = QueueTransfer(self._store, self._session, self.machine)
        self._names = names.names_of(self._store.group)
        steps = [
            Step("Comparing both sides", self._begin),
            Step("Merging the mailboxes", self._merging(last=False)),
            Step("Merging what has changed meanwhile", self._merging(last=False)),
            Step(f"Closing {server}", lambda: self._session.ask(protocol.CLOSE), no_return=True),
            Step("Merging the rest", self._merging(last=True)),
            Step("Fetching the queue", self._queue.fetch),
            Step("Pointing the names here", self._point_names_home),
            Step(f"Making {server} a copy again", lambda: self._session.ask(protocol.RESUME)),
        ]
        actions = [
            "merge the mailboxes of both sides; a mail that was deleted on one side is deleted on both",
            f"stop mail and logins on {server}, and merge the rest",
            "point the names at this site" if self._names else "then you must point the DNS at this site",
            f"make {server} a copy again; its databases are replaced, and files that were changed there are named",
        ]
        return Plan(steps=steps, actions=actions, question=f"Bring {self.group} home from {server}?")

    def _begin(self) -> None:
        self._session.start_heartbeat()
        users = self._mailboxes.survey()
        if not self._force:
            self._mailboxes.refuse_emptied(users)

    def _merging(self, *, last: bool) -> Callable[[], None]:
        def merge() -> None:
            self._has_merged = True
            self._queue.flush()
            self._mailboxes.merge_changed_users(last=last)

        return merge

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

    def document(self) -> FarDocument:
        """Return what the command reports before it has moved anything."""
        return FarDocument(group=self.group, server=self._session.server)

    def result(self) -> MergeResult:
        server = self._session.server
        document = FarDocument(group=self.group, server=server, names=self._names, warnings=self._queue.warnings())
        return MergeResult(document=document, users=self._mailboxes.merged_users, queued_mails=self._queue.fetched)
