"""Lists the users who have a mailbox, even if Dovecot's user database cannot list them."""

from collections.abc import Callable, Mapping
from pathlib import Path

from hamail.admin.mail_store.users import Dovecot, User, mail_places
from hamail.services.dovecot.mailbox_paths import list_users, mailbox_owners
from hamail.services.dovecot.settings import password_files
from hamail.services.dovecot.user_probe import MAILBOX_MARKS
from hamail.system.programs import ProgramError, read_head


def users_of(
    dovecot: Dovecot,
    *,
    strict: bool = False,
    earlier: Mapping[str, User] | None = None,
    on_doubt: Callable[[str], None] = lambda _: None,
) -> dict[str, User]:
    """Return the users who have a mailbox. Raises ProgramError if nothing shows who they are.

    If the user database fails, the `earlier` users and those who can still be found are returned instead, and
    `on_doubt` receives its error. With `strict`, that is an error too.
    """
    listing = list_users(dovecot.host, dovecot.file)
    is_static = any(block.get("driver", block.name) == "static" for block in dovecot.config.walk("userdb"))
    if listing.problem or is_static:
        listing = list_users(dovecot.host, dovecot.file, more=_possible_names(dovecot))
    users: dict[str, User] = {}
    if listing.problem:
        if not strict:
            users.update(earlier or {})
        has_substitute = not strict and bool(listing.fields or users)
        if not is_static and not has_substitute:
            raise ProgramError(listing.problem)
        if not is_static:
            on_doubt(listing.problem)
    daemons = {account.name for account in dovecot.host.accounts if not account.is_person}
    people = {}
    for name, fields in listing.fields.items():
        is_daemon = name in daemons and "system_groups_user" in fields
        if not is_daemon:
            people[name] = fields
    users.update(dovecot.describe(people))
    return {name: user for name, user in users.items() if _has_mailbox(user)}


def _possible_names(dovecot: Dovecot) -> list[str]:
    """Return the names in the password files, and those of the mailboxes on the disk."""
    names = []
    for file in filter(None, password_files(dovecot.config)):
        for line in read_head(Path(file)).splitlines():
            if ":" in line and not line.startswith("#"):
                names.append(line.partition(":")[0])
    return [*names, *mailbox_owners(dovecot.host, dovecot.config, MAILBOX_MARKS)]


def _has_mailbox(user: User) -> bool:
    """Dovecot serves no mail as root, so a user with the number 0 has none."""
    return user.uid != 0 and any(place.exists() for place in mail_places(user))
