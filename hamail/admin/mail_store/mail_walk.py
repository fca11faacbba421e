"""Walks cheaply over mailboxes without listing their mails, and finds those that belong to no known user.

A "sign" is a file or folder that only a mailbox has, such as Maildir's cur or an index log. Maildir, sdbox and mdbox
are Dovecot's storage formats, and "dbox" means the last two.
"""

import os
import re
from collections import Counter
from collections.abc import Collection, Container, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from hamail.admin.mail_store.census import is_mail_file
from hamail.services.dovecot.mailboxes.users import ATTACHMENTS, User
from hamail.services.dovecot.stale_locks import OWN_PREFIX
from hamail.services.dovecot.uid_reuse_guard import LOG, UIDLIST

MAILDIR = ("cur", "new")
MESSAGE_FOLDERS = ("/cur", "/new")
SDBOX = "dbox-Mails"  # The folder in which dbox keeps one mail folder's index and, for sdbox, its mails.
MDBOX = "storage"  # The folder in which mdbox keeps all of a user's mails.
# Matches the files that `walk` skips: caches, locks, and the message files of dbox (such as "u.7" or "m.2"), whose
# changes the index log shows.
_IRRELEVANT = re.compile(
    r"dovecot\.(list\.|map\.|index(?!\.log$)).*|\.dovecot\.lda-dupes|maildirsize|[um]\.\d+|.*\.lock"
)
DEPTH_MAX = 100


def walk(top: str, skipped: Container[str] = ()) -> Iterator[str]:
    """Yield the files below `top`, and the folders that hold messages. Of those folders, only mdbox's is entered."""
    try:
        with os.scandir(top) as listing:
            entries = {entry.name: entry.is_dir(follow_symlinks=False) for entry in listing}
    except (FileNotFoundError, NotADirectoryError):
        yield top  # It is a file, or it is missing.
        return
    is_maildir = all(entries.get(name) for name in MAILDIR)
    for name, is_folder in entries.items():
        path = f"{top}/{name}"
        # In a Maildir, tmp holds unfinished deliveries. Elsewhere, names with OWN_PREFIX are hamail's own files.
        is_left_out = name == "tmp" if is_maildir else name.startswith(OWN_PREFIX)
        if is_left_out or path in skipped:
            continue
        if not is_folder:
            if not _IRRELEVANT.fullmatch(name):
                yield path
        elif is_maildir and name in MAILDIR:
            yield path
        elif name == SDBOX:
            yield path
            yield f"{path}/{LOG}"
        elif path.count("/") <= DEPTH_MAX:
            if name == MDBOX:  # A purge or the loss of a file shows only in the folder's time.
                yield path
            yield from walk(path, skipped)


def signs_of_other_mail(places: Iterable[Path], users: Iterable[User], skipped: Iterable[str] = ()) -> list[str]:
    """Return the paths that reveal a mailbox outside these users' folders: cur, new, index logs and UID lists."""
    left_out = set(skipped)
    for user in users:
        left_out.update(user.paths, user.side_paths)
        left_out.add(user.settings.get(ATTACHMENTS, ""))
    mailbox_suffixes = (*MESSAGE_FOLDERS, f"/{LOG}", f"/{UIDLIST}")
    paths = []
    for place in map(str, places):
        if place not in left_out:
            paths += [path for path in walk(place, left_out) if path.endswith(mailbox_suffixes)]
    return sorted(paths)


def outermost_folders(signs: Iterable[str]) -> list[str]:
    """Return the mailboxes that these signs belong to, without their subfolders."""
    folders = set()
    for sign in signs:
        top, dbox_marker, _ = sign.partition("/mailboxes/")  # dbox keeps all of a user's folders in this one.
        folders.add(Path(top) if dbox_marker else Path(sign).parent)
    return sorted(str(folder) for folder in folders if folders.isdisjoint(folder.parents))


def in_private_homes(folders: Iterable[str], users: Collection[User]) -> set[str]:
    """Return those of `folders` that lie in a home folder which belongs to only one user."""
    # For each folder, this counts the users whose home is that folder or lies below it.
    users_below = Counter(path for user in users for path in (Path(user.home), *Path(user.home).parents))
    private_homes = set()
    for user in users:
        home = Path(user.home)
        if users_below[home] == 1 and not _may_share_home(user):
            private_homes.add(home)
    return {folder for folder in folders if not private_homes.isdisjoint((Path(folder), *Path(folder).parents))}


def _may_share_home(user: User) -> bool:
    """True if the user's mail lies at least two levels below the home, so that the home may be shared.

    A home that is the same for all users cannot be recognised in another way while there is only one user.
    """
    home = Path(user.home)
    return any(home in Path(space["mail_path"]).parents[1:] for space in user.namespaces[:1])


def holds_mail(folder: str, since_s: float = 0) -> bool:
    """True if the folder has a mail file. With `since_s`, the file must have changed after that Unix time."""
    for parent, _, names in os.walk(folder):
        for file in filter(is_mail_file, (Path(parent, name) for name in names)):
            with suppress(FileNotFoundError):
                if not since_s or file.lstat().st_mtime > since_s:
                    return True
    return False
