"""Asks the running Dovecot how many mails it serves to each user. One doveadm answers for all of them."""

from collections.abc import Iterator, Mapping
from typing import TypeAlias

from hamail.services import dovecot_commands
from hamail.services.dovecot.mailboxes.folders import Folder, parse_folder
from hamail.services.dovecot.mailboxes.users import LOOKUP_S, Dovecot, User

SECONDS_FOR_A_USER = 1  # Each user adds this much to doveadm's time limit.
FAILURES_MAX = 20  # doveadm is run at most this often, each time for the users after the one at which it gave up.
FIELDS = "messages uidnext guid"


Folders: TypeAlias = dict[str, Folder]  # By GUID, so that a folder with two names counts once.


def served_folders(dovecot: Dovecot, users: Mapping[str, User]) -> dict[str, Folders]:
    """Return each user's own folders. Those that Dovecot cannot open are missing. Raises ProgramError."""
    served: dict[str, Folders] = {}
    names = list(users)
    patterns = sorted({pattern for user in users.values() for pattern in user.folder_patterns()})
    for _ in range(FAILURES_MAX):
        if not names:
            break
        for name, folder in ask_status(dovecot, names, patterns):
            user = users.get(name)
            if user and user.owns(folder.name):
                served.setdefault(name, {})[folder.guid] = folder
        # doveadm gives up at the first user whom it cannot open.
        last_answered = max((number for number, name in enumerate(names) if name in served), default=-1)
        names = names[last_answered + 2 :]  # Skip the users who were answered, and the one at which it gave up.
    return served


def lasting_mails(before: Folders, after: Folders) -> int:
    """Return a lower bound on the number of mails that stayed in their folders between two answers."""
    lasting = 0
    for guid, status in after.items():
        if guid in before and status.next_uid >= before[guid].next_uid:
            # Each new mail takes one UID, so at most this many of the present mails are new.
            arrivals = status.next_uid - before[guid].next_uid
            lasting += max(0, min(before[guid].mails, status.mails - arrivals))
    return lasting


def ask_status(dovecot: Dovecot, names: list[str], patterns: list[str]) -> Iterator[tuple[str, Folder]]:
    """Yield the folders of these users that match the patterns, each with its user's name."""
    words = dovecot_commands.doveadm(dovecot.file, "-f", "tab", "mailbox", "status", "-F", "-", "--", FIELDS, *patterns)
    limit_s = LOOKUP_S + SECONDS_FOR_A_USER * len(names)
    listing = "".join(f"{name}\n" for name in names).encode()
    table = dovecot_commands.run(words, limit_s, holds_locks=True, stdin=listing).stdout
    for row in dovecot_commands.table_rows(table):
        name, _, status = row.partition("\t")
        if folder := parse_folder(status, FIELDS):
            yield name, folder
