"""Finds on a far server what has changed since its takeover, and is not a user's mail or folder.

Any changed file counts, unless it is known that dsync carries its content or that Dovecot makes it again. So a merge
can name all that it leaves behind, whichever program has written it.
"""

import os
import re
import time
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hamail.admin.mail_store.census import is_mail_file
from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.far_copy import changes, store_layout
from hamail.disaster_recovery.far_copy.far_files import FarSyncServer
from hamail.disaster_recovery.far_copy.merging import scripts
from hamail.disaster_recovery.far_copy.merging.takeover_marks import TakeoverMarks
from hamail.disaster_recovery.far_copy.protocol import FarChanges
from hamail.disaster_recovery.far_copy.state import FarState
from hamail.services.companions import bind_mounts
from hamail.services.dovecot.mailboxes.users import ATTACHMENTS, ATTRIBUTES, User, printable, public_folders
from hamail.services.dovecot.stale_locks import OWN_PREFIX

FILES_MAX = 1000  # The most changed files that are named.
SYSTEM_PASSWORDS = "/etc/shadow"
MAIL_FOLDERS = frozenset([*changes.MAILDIR, "tmp"])
SEARCH_INDEXES = frozenset(["fts-flatcurve", "xapian-indexes", "lucene-indexes"])
# Matches the names of indexes, caches, logs and locks, such as dovecot.index, maildirsize and filter.svbin. A private
# index (dovecot.index.pvt) does not match, because it has the read marks in shared folders.
_MADE_AGAIN = re.compile(
    r"dovecot\.(?!index\.pvt).*|dovecot-(uid.*|keywords|acl-list)|maildir(size|folder)|dbox-alt-root"
    r"|\.dovecot[.-](lda-dupes|sieve\.log.*|sync\.lock)|.*\.(svbin|lock|before-merge)"
)
_CARRIED_WITH_MAIL = ("dovecot-acl", "subscriptions")  # dsync carries the content of these files.


class Changed(NamedTuple):
    """What has changed since the takeover, and is not a user's mail."""

    files: list[Path]
    scripts: dict[str, str]  # A digest of each Sieve script of a user, by its path.
    public: Counter[str]  # For each public namespace, the number of its changed files of mail.
    ownerless: dict[str, int]  # The same for each other folder with mail.


def since_takeover(state: FarState, marks: TakeoverMarks, users: Mapping[str, User], *, takes_all: bool) -> FarChanges:
    """Describe what has changed on this far server since its takeover. Raises HamailError or OSError."""
    changed = find(state, marks, users, takes_all=takes_all)
    return FarChanges(
        files=[printable(str(path)) for path in changed.files[:FILES_MAX]],
        more_files=max(0, len(changed.files) - FILES_MAX),
        databases=sorted(file.stem for file in state.folder.glob("*.database")),
        mail={printable(place): mails for place, mails in changed.ownerless.items()},
        public=dict(changed.public),
        scripts=changed.scripts,
        copy_age_ms=max(0, int(time.time() * 1000) - marks.copied_ms) if marks.copied_ms > 0 else None,
        takeover_s=int(marks.at_s),
    )


def find(state: FarState, marks: TakeoverMarks, by_name: Mapping[str, User], *, takes_all: bool) -> Changed:
    """Search the storage and the settings. `by_name` has the users whom a merge covers.

    With `takes_all`, all files on the storage count as changed, because the main site has begun with an empty one.
    """
    store = state.store
    users = by_name.values()
    namespaces = {path: name for name, public in public_folders(by_name).items() for path in public.owner.paths}
    own_paths = {path for user in users for path in user.paths}
    # dsync carries the content of these places.
    carried = {user.settings.get(key, "") for user in users for key in (ATTACHMENTS, ATTRIBUTES)}
    of_services = [str(mount / bind_mounts.TOP) for mount in store.mounts]  # The plan names these as a whole.
    skipped = {*carried, *of_services, *changes.queue_folders(store, state.machine.ask)}
    skipped.update(store_layout.own_folders(store) if store.is_stack else ())
    places = (place for place in store.places if str(place) not in skipped)
    stored = (path for place in places for path in _files_below(place, own_paths, skipped))
    limit_s = 0 if takes_all else marks.at_s
    files = []
    public = Counter[str]()
    mail = Counter[str]()
    changed_scripts = set()
    for path in {*_changed_after(marks.at_s, settings_files(state)), *_changed_after(limit_s, stored)}:
        is_in_users_folder = not own_paths.isdisjoint(map(str, path.parents))
        if is_mail_file(path):
            names = [namespaces[str(parent)] for parent in path.parents if str(parent) in namespaces]
            if names and not is_in_users_folder:
                public[names[0]] += 1
            elif not is_in_users_folder:
                mail[_mailbox_of(path)] += 1
        elif path.suffix == ".sieve":
            changed_scripts.add(path)
        elif not (is_in_users_folder and path.name in _CARRIED_WITH_MAIL):
            files.append(path)
    digests = _script_digests(store, users, changed_scripts)
    # A changed script that belongs to none of the users is reported like any other file.
    files += [path for path in changed_scripts if printable(str(path)) not in digests]
    return Changed(sorted(files, key=str), digests, public, _by_outermost_folder(mail))


def settings_files(state: FarState) -> set[Path]:
    """Return the files that the mail services read, such as their password files."""
    service_files = FarSyncServer(state.plan).listed_files([state.plan.group.name], [])
    merge = state.merge_record()
    if merge is not None and merge.is_late:  # The merge itself has changed main.cf, to close the server.
        service_files = {path for path in service_files if not path.endswith("/main.cf")}
    return {state.machine.path(SYSTEM_PASSWORDS), *map(Path, service_files)}


def _files_below(place: Path, own_paths: Collection[str], skipped: Collection[str]) -> Iterator[Path]:
    for parent, folders, names in os.walk(place):
        folder = Path(parent)
        left_out = SEARCH_INDEXES  # The subfolders that are not entered.
        # This is a Maildir. dsync carries a user's mail, so only a Maildir that belongs to no user is searched.
        if MAIL_FOLDERS.issubset(folders):
            is_in_users_folder = any(str(path) in own_paths for path in (folder, *folder.parents))
            left_out |= MAIL_FOLDERS if is_in_users_folder else {"tmp"}
        folders[:] = [name for name in folders if name not in left_out and _is_relevant(f"{parent}/{name}", skipped)]
        yield from (folder / name for name in names if _is_relevant(f"{parent}/{name}", skipped))


def _is_relevant(path: str, skipped: Collection[str]) -> bool:
    name = path.rpartition("/")[2]
    return path not in skipped and not name.startswith(OWN_PREFIX) and not _MADE_AGAIN.fullmatch(name)


def _changed_after(limit_s: float, paths: Iterable[Path]) -> Iterator[Path]:
    """Yield the files that have changed after this Unix time. The ctime counts, as a moved mail keeps its mtime."""
    for path in paths:
        with suppress(FileNotFoundError, NotADirectoryError):
            if path.lstat().st_ctime > limit_s and not path.is_dir():
                yield path


def _mailbox_of(mail_file: Path) -> str:
    top, mark, _ = str(mail_file).partition("/mailboxes/")  # dbox keeps all of a user's folders in this one.
    return top if mark else str(mail_file.parent.parent)


def _by_outermost_folder(mail: Counter[str]) -> dict[str, int]:
    """Add the count of each folder to that of its outermost parent that has mail too."""
    totals = Counter[str]()
    for folder, count in mail.items():
        outer = [str(parent) for parent in Path(folder).parents if str(parent) in mail]
        totals[outer[-1] if outer else folder] += count
    return dict(totals)


def _script_digests(store: Store, users: Iterable[User], paths: Collection[Path]) -> dict[str, str]:
    folders = {str(folder) for path in paths for folder in path.parents}
    digests: dict[str, str] = {}
    for user in users:
        if not folders.isdisjoint([user.home, *user.paths]):
            with suppress(OSError):  # The merge of that user names the cause.
                own = scripts.digests(store, user)
                digests |= {printable(path): digest for path, digest in own.items() if Path(path) in paths}
    return digests
