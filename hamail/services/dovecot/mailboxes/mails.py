"""The types for a mail, the searches that find mails, and the parser of doveadm's lists of them."""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from hamail.services.dovecot.mailboxes.users import User
from hamail.services.dovecot_commands import table_rows
from hamail.system.programs import ProgramError

UIDS_AT_ONCE = 2000  # This keeps a command line short enough.
MAIL_FIELDS = "mailbox mailbox-guid guid uid flags"
_UID = re.compile(r"[0-9]{1,10}")
# Captures the first two columns of a table of MAIL_FIELDS: the folder's name and its GUID.
# Captures the folder and the UID in doveadm's error about a GUID that it cannot read.
_NO_GUID = re.compile(r"fetch\(guid\) failed for box=(.*?) uid=(\d+)")


class Mail(NamedTuple):
    """One mail in a mailbox, with all that doveadm needs to find it."""

    folder_name: str
    folder_guid: str
    uid: int


class ListedMail(NamedTuple):
    """A row in a list of mails, by which two servers are compared. The folder's name may differ, and is left out."""

    folder_guid: str
    guid: str
    uid: int
    flags: str


def queries_for(mails: Iterable[Mail]) -> Iterator[list[str]]:
    """Yield searches for exactly these mails. A folder's name is taken as a pattern, so its GUID is given too."""
    uids_by_folder = defaultdict(list)
    for mail in sorted(mails):
        uids_by_folder[mail.folder_name, mail.folder_guid].append(str(mail.uid))
    for (name, guid), uids in uids_by_folder.items():
        for first in range(0, len(uids), UIDS_AT_ONCE):
            yield ["mailbox", name, "mailbox-guid", guid, "uid", ",".join(uids[first : first + UIDS_AT_ONCE])]


def parse_mails(table: str, user: User, closed: Collection[str] = ()) -> set[ListedMail]:
    """Return the user's own mails in a table of MAIL_FIELDS, but for the `closed` folders. Raises ProgramError."""
    mails = set()
    for row in table_rows(table):
        columns = row.rsplit("\t", 4)
        if len(columns) != 5 or not _UID.fullmatch(columns[3]):
            raise ProgramError("a list of mails cannot be read")
        folder_name, folder_guid, guid, uid, flags = columns
        if user.owns(folder_name) and folder_name not in closed:
            lasting_flags = sorted(set(flags.split()) - {"\\Recent"})
            mails.add(ListedMail(folder_guid, guid, int(uid), " ".join(lasting_flags)))
    return mails


def mails_without_guid(errors: str) -> set[tuple[str, int]]:
    """Return the folder's name and the UID of each mail whose GUID doveadm has failed to read."""
    return {(name, int(uid)) for name, uid in _NO_GUID.findall(errors)}
