"""Provides `restore USER` with the mail that a mailbox has lost, and that the far copy still has.

Mail is lost if it has vanished from the mailbox although no client has deleted it. The far server, a distant machine
with a copy of all mail, keeps such mail until it is restored. "Ours" is the main site, and "theirs" the far server.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

from hamail.admin.mail_store.room import NoRoom
from hamail.admin.mail_store.store import Store
from hamail.core.model.group_parts import GroupParts
from hamail.disaster_recovery.far_copy import dsync, link, protocol
from hamail.disaster_recovery.far_copy.mirror import acceptances, comparison, kept_folders, last_copies, rescue
from hamail.disaster_recovery.far_copy.mirror.acceptances import Acceptance
from hamail.disaster_recovery.far_copy.mirror.comparison import Folders
from hamail.disaster_recovery.far_copy.mirror.deletions import account_for_surplus
from hamail.disaster_recovery.far_copy.mirror.last_copies import LastCopies, Terms
from hamail.disaster_recovery.far_copy.mirror.sides import Sides
from hamail.disaster_recovery.mailbox.missing_mail import MissingMail
from hamail.services.dovecot.mailboxes.mail_reader import Mailbox
from hamail.services.dovecot.mailboxes.mails import ListedMail
from hamail.services.dovecot.mailboxes.users import User
from hamail.services.mail import losses
from hamail.system.errors import HamailError, SetupError

TRIES = 3  # How often a fetch is tried. The copier may just be moving the same mail into the folders of lost mail.


def has_far_copy(store: Store) -> bool:
    return GroupParts(store.group).far_copy is not None


class FarConnection:
    """A restore's connection to the far server.

    It is opened when it is first needed, and only once, so that a dead far server is not tried for each user.
    """

    def __init__(self, store: Store) -> None:
        self.store = store
        self._syncer: dsync.Dsync | None = None
        self._error = ""

    def _connect(self) -> dsync.Dsync:
        server = link.far_server_of(self.store)
        with link.connect(self.store, server) as session:
            if session.ask(protocol.IS_SERVING):
                raise SetupError(f"{server} has taken over, so its mail comes home with hamailctl far merge")
            link.greet(session)
        return dsync.connect(self.store, server, "restore", 1)

    @contextmanager
    def sides(self, name: str, user: User) -> Iterator[Sides]:
        """Provide a user's mail on both sides during the block. Raises HamailError."""
        if self._syncer is None and not self._error:
            try:
                self._syncer = self._connect()
            except HamailError as error:
                self._error = str(error)
        if self._syncer is None:
            raise SetupError(self._error)
        with self._syncer.user_sync(name, user) as sync:
            yield Sides(sync, link.far_server_of(self.store))


class FarMail:
    """One user's lost mail on the far server. Nothing is removed there before `settle`.

    The mails with the GUIDs `unreadable` are still listed here, but count as lost.
    """

    def __init__(self, connection: FarConnection, name: str, user: User, unreadable: Collection[bytes]) -> None:
        self._connection = connection
        self._store = connection.store
        self._name = name
        self._user = user
        self._unreadable = {guid.decode(errors="replace") for guid in unreadable}
        self._damaged_here: set[ListedMail] = set()
        self._lost: set[ListedMail] = set()
        self._note_missing_copies: Callable[[], None] = lambda: None
        self.is_noted = last_copies.note_of(self._store, name) is not None  # True if a loss is recorded for this user.
        self.is_whole_mailbox = False  # True if the mailbox has none of the far server's folders any more.
        # True once all lost mail has been looked at, and none of it is damaged on the far server.
        self.is_all_seen = False
        self.damaged: list[str] = []  # A sentence for each lost mail or folder that the far server cannot read.

    def open(self, known: Collection[tuple[str, bytes]], resources: ExitStack) -> Mailbox | None:
        """Fetch the lost mail into a mailbox that lasts until `resources` is closed. Raises HamailError or OSError.

        `known` has the folder and the GUID of each mail that need not be fetched. Return None if there is no other.
        """
        with self._connection.sides(self._name, self._user) as sides:
            for _ in range(TRIES - 1):
                try:
                    return self._fetch(sides, known, resources)
                except NoRoom:
                    raise
                except HamailError:
                    continue
            return self._fetch(sides, known, resources)

    def _fetch(self, sides: Sides, known: Collection[tuple[str, bytes]], resources: ExitStack) -> Mailbox | None:
        folders = self._find(sides)

        def origin(mail: ListedMail) -> str:
            name = folders[mail.folder_guid].name
            return kept_folders.origin_of(self._user, name) or name

        to_fetch = {mail for mail in self._lost | self._damaged_here if (origin(mail), mail.guid.encode()) not in known}
        box = None
        if to_fetch:
            box, unreadable = resources.enter_context(rescue.fetched(self._store, sides, to_fetch, folders))
            self.damaged += [f"UID {mail.uid} of {origin(mail)!r} is damaged there" for mail in sorted(unreadable)]
        self.is_all_seen = not self.damaged
        return box

    def _find(self, sides: Sides) -> Folders:
        """Work out which far mails the mailbox has lost, and return the far server's folders."""
        # Include the far folders of lost mail in the listing. A "closed" folder is one that cannot be opened.
        sides.kept = frozenset()
        sides.sync.leave_out_closed_here()
        closed_there = sides.sync.leave_out_closed_there() if self.is_noted else frozenset()
        self.damaged = [f"the folder {name!r} cannot be opened there" for name in sorted(closed_there)]
        accepted = acceptances.read(self._store, self._name, acceptances.files_of(self._store, self._name))
        lost_mail_copies = LastCopies(self._store, sides, Terms(accepted), lambda: None)
        everything = sides.their_listing()
        ours = sides.our_listing()
        if lost_mail_copies.search_far_files(ours, everything):
            everything = sides.their_listing()
            ours = sides.our_listing()
        # `theirs` has only the ordinary far folders. The folders of lost mail stay in `lost_mail_copies`.
        theirs = lost_mail_copies.separate(ours, everything)
        differences = comparison.compare(ours, theirs)
        deleted: set[ListedMail] = set()  # The far mails that clients have deleted here, which are not lost.
        if not lost_mail_copies.is_unmerged:
            deleted = account_for_surplus(sides.our_mailbox(), ours, theirs, differences).deleted
        # Of the mails that only the far server has, drop those that were deleted, moved or renumbered here, and then
        # all but one instance of each mail in a folder.
        absent = comparison.without_counterpart(differences.surplus - deleted, ours.mails, theirs.mails - deleted)
        absent = comparison.without_doubles(absent, ours.mails)
        # Lost are the mails in the folders of lost mail, and the absent ones whose loss has not been accepted.
        self._lost = lost_mail_copies.mails | lost_mail_copies.give_up_accepted(
            lost_mail_copies.not_kept(absent, theirs), theirs
        )
        self._damaged_here = {mail for mail in theirs.mails if mail.guid in self._unreadable}
        self._note_missing_copies = partial(
            lost_mail_copies.note_without_copy, lost_mail_copies.on_neither_side(ours, everything)
        )
        self.is_whole_mailbox = comparison.has_no_common_folder(ours, theirs)
        return everything.folders

    @property
    def has_work_left(self) -> bool:
        """True if `settle` would change something."""
        return self.is_all_seen and (self.is_noted or bool(self._lost))

    def settle(self, added: MissingMail) -> None:
        """Let the far server drop this mail, and end the loss. `added` must have found it all in the mailbox."""
        if self.has_work_left:
            self._note_missing_copies()
            guids = {mail.guid for mail in self._lost}
            is_own_mailbox = added.live.name == self._name  # Otherwise this user's mailbox will never have that mail.
            restored = rescue.at_home(added, guids) if is_own_mailbox else set()
            acceptances.withdraw(self._store, self._name, guids)  # An earlier restore has put them elsewhere.
            acceptances.add(self._store, self._name, Acceptance(guids=guids, restored=restored))
            losses.end(self._store.mounts[0], losses.FAR_COPY, self._name)
