"""Lists one user's folders and mails on the main site ("our") and on the far server ("their").

It also sends the far server the requests that `repairs` answers.

A folder is called closed if all listings and syncs leave it out, usually because one side cannot open it.
"""

from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from itertools import pairwise

from msgspec.structs import replace

from hamail.admin.ssh.session import Arguments, Result, Session, SessionRequest
from hamail.disaster_recovery.far_copy import dsync, protocol
from hamail.disaster_recovery.far_copy.dsync import UserSync
from hamail.disaster_recovery.far_copy.mirror.comparison import Folders, Listing, Place
from hamail.services import dovecot_commands
from hamail.services.dovecot.mailboxes.folders import STATUS_FIELDS, Folder, all_folders
from hamail.services.dovecot.mailboxes.mail_reader import Mailbox
from hamail.services.dovecot.mailboxes.mails import (
    MAIL_FIELDS,
    ListedMail,
    Mail,
    mails_without_guid,
    parse_mails,
)

UID_SET_CHARACTERS = 50_000  # The longest list of UIDs that is sent in a search.
LISTING_TRIES = 3


def unused_uids(uids: Iterable[int], next_uid: int) -> str:
    """Return the other UIDs below `next_uid` as an IMAP set, which is empty if there are none."""
    limits = [0, *sorted(uid for uid in uids if uid < next_uid), next_uid]
    return ",".join(f"{low + 1}:{high - 1}" for low, high in pairwise(limits) if high - low > 1)


class Sides:
    """One user's mailbox on the main site and on the far server. The methods raise HamailError."""

    def __init__(self, sync: UserSync, server: str) -> None:
        self.sync = sync
        self.name = sync.name
        self.user = sync.user
        self.kept: frozenset[str] = frozenset()  # The names of the far folders of lost mail. They count as closed.
        self._server = server

    @property
    def has_mdbox(self) -> bool:
        return any(space["mail_driver"] == "mdbox" for space in self.user.namespaces)

    def leave_out_kept(self, names: Collection[str]) -> None:
        self.kept |= set(names)
        self.sync.closed |= self.kept

    @contextmanager
    def including_kept(self) -> Iterator[None]:
        closed = self.sync.closed
        self.sync.closed -= self.kept
        try:
            yield
        finally:
            self.sync.closed = closed

    def our_mailbox(self) -> Mailbox:
        return Mailbox(self.name, self.user, self.sync.config, lambda _: None, closed=self.sync.closed)

    def repair(
        self, request: SessionRequest[Arguments, Result], /, *arguments: Arguments.args, **named: Arguments.kwargs
    ) -> Result:
        """Send one request to the far server's module `repairs`, and return its answer."""
        with Session(self._server, [*self.sync.far, protocol.REPAIR], prefix=protocol.PREFIX) as session:
            return session.ask(request, *arguments, **named)

    def _here(self, command: str, *arguments: str) -> list[str]:
        return [*self.sync.doveadm, "-f", "tab", *command.split(), "-u", self.name, "--", *arguments]

    def _there(self, verb: str, *arguments: str) -> str:
        return dsync.run([*self.sync.far, verb, "\n".join([self.name, *arguments])])

    def _is_own(self, folder: str) -> bool:
        return self.user.owns(folder) and folder not in self.sync.closed

    def own_closed_folders(self) -> list[str]:
        return sorted(name for name in self.sync.closed - self.kept if self.user.owns(name))

    def _parse_status(self, table: str) -> Folders:
        folders: Folders = {}
        for folder in all_folders(table, STATUS_FIELDS):
            if not self._is_own(folder.name):
                continue
            known = folders.get(folder.guid)
            if known:  # The same folder is listed under a second name.
                folders[folder.guid] = replace(known, aliases=(*known.aliases, folder.name))
            else:
                folders[folder.guid] = folder
        return folders

    def our_folders(self) -> Folders:
        words = self._here("mailbox status", STATUS_FIELDS, *self.user.folder_patterns())
        return self._parse_status(dsync.with_retries(LISTING_TRIES, lambda: dsync.run_status(words, self.sync.closed)))

    def their_folders(self) -> Folders:
        words = [*self.sync.far, "status", "\n".join([self.name, *self.user.folder_patterns()])]
        return self._parse_status(dsync.run_status(words, self.sync.closed))

    def their_listing(self) -> Listing:
        """List the far folders and mails.

        Dovecot repairs a damaged index when it first stumbles over it, so a second attempt may succeed.
        """
        table = dsync.with_retries(LISTING_TRIES, lambda: self._there("mails", *self.sync.search_own()))
        folders = self.their_folders()
        return Listing(folders, {mail for mail in parse_mails(table, self.user) if mail.folder_guid in folders})

    def our_listing(self) -> Listing:
        mails, left_out = self._our_mails()
        folders = self.our_folders()
        guids = {folder.name: guid for guid, folder in folders.items()}
        without_guid = frozenset(Place(guids[name], uid) for name, uid in left_out if name in guids)
        return Listing(folders, {mail for mail in mails if mail.folder_guid in folders}, without_guid)

    def _our_mails(self) -> tuple[set[ListedMail], set[tuple[str, int]]]:
        """Return the mails here, and the folder's name and the UID of each mail whose GUID cannot be read."""
        left_out: set[tuple[str, int]] = set()
        for attempt in range(LISTING_TRIES):
            words = self._here("fetch", MAIL_FIELDS, *self.sync.search_own(), *_without(left_out))
            done = dovecot_commands.run(words, dsync.LISTING_S)
            if not done.code:
                break
            # From the second failure on, leave out the mails that doveadm has complained of. The first attempt is
            # simply repeated, because Dovecot may have repaired its index meanwhile.
            if attempt:
                left_out |= mails_without_guid(done.stderr)
        return parse_mails(dsync.output_of(done), self.user), left_out

    def our_uids(self, folder: Folder) -> set[int]:
        return set(map(int, dovecot_commands.table_rows(dsync.run(self._here("fetch", "uid", *_in_folder(folder))))))

    def our_mails_from(self, folder: Folder, first_uid: int) -> set[ListedMail]:
        words = self._here("fetch", MAIL_FIELDS, *_in_folder(folder), "uid", f"{first_uid}:{folder.next_uid}")
        return parse_mails(dsync.run(words), self.user)

    def their_mails_without(self, folder: Folder, uids: Collection[int]) -> set[ListedMail]:
        """Return the mails of a far folder that have none of these UIDs. Usually only they cross the line."""
        others = unused_uids(uids, folder.next_uid)
        if not others:
            return set()
        if len(others) > UID_SET_CHARACTERS:
            others = f"1:{folder.next_uid}"
        mails = parse_mails(self._there("mails", *_in_folder(folder), "uid", others), self.user)
        return {mail for mail in mails if mail.uid not in uids}

    def unreadable_here(self, mails: Iterable[ListedMail], folders: Folders) -> set[ListedMail]:
        by_place = {in_mailbox(mail, folders): mail for mail in mails}
        readable = dsync.readable_mails(self.our_mailbox(), by_place.keys())
        return {mail for place, mail in by_place.items() if place not in readable}


def in_mailbox(mail: ListedMail | Place, folders: Folders) -> Mail:
    """Return a mail in the form that a `Mailbox` uses."""
    return Mail(folders[mail.folder_guid].name, mail.folder_guid, mail.uid)


def _in_folder(folder: Folder) -> list[str]:
    """A folder's name is taken as a pattern, so its GUID is given too."""
    return ["mailbox", folder.name, "mailbox-guid", folder.guid]


def _without(mails: Collection[tuple[str, int]]) -> Iterator[str]:
    """Yield the words of a doveadm search that leaves out these mails, each given by its folder's name and UID."""
    for folder in sorted({name for name, _ in mails}):
        uids = ",".join(str(uid) for name, uid in sorted(mails) if name == folder)
        yield from ("not", "(", "mailbox", folder, "uid", uids, ")")
