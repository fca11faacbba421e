"""Finds the mails of a backup that a mailbox lacks, and adds only those.

Mails are compared by their content. GUIDs would not do: mbox has no stable ones, a mail that a client uploads again
gets a new one, and a damaged mail keeps its old one.
"""

import re
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path

from msgspec import Struct

from hamail.admin.backup.mail_reader import TRIES, Mail, Mailbox
from hamail.admin.backup.mailboxes import live_secrets
from hamail.admin.backup.repository import Backup, Repository
from hamail.admin.backup.unpacked import (
    OUTBOX,
    Unpacked,
    handed_over,
    paths_to_fetch,
    room_in,
    scratch_folder,
    space_for,
)
from hamail.admin.mail_store.store import Progress, Store
from hamail.admin.mail_store.users import find_user, mail_places
from hamail.core.wording.render import format_bytes
from hamail.system.errors import HamailError, SetupError
from hamail.system.text.names import did_you_mean

# The limits of one import, for the command line and the scratch folder.
BATCH_MAILS = 2000
BATCH_BYTES = 256 << 20
AGAIN = "Fix the cause, and run the restore again. It adds no mail twice"
OLDER = "See the other backups with hamailctl backup list, and choose one with --at TIME"


class Request(Struct, frozen=True, kw_only=True):
    user: str
    to: str = ""
    folder: str = ""
    search: Sequence[str] = ()


class FolderPlan(Struct, kw_only=True):
    folder: str
    mails: int = 0  # The mails in the backup that were asked for.
    missing: int = 0
    missing_bytes: int = 0
    moved: dict[str, int] = {}  # The mails that are now in other folders, by folder.
    unreadable: int = 0  # The mails that are damaged in the backup.


class Restore:
    """A comparison of a user's mail in a backup, `old`, with a mailbox on the storage, `live`."""

    def __init__(self, old: Mailbox, live: Mailbox, request: Request) -> None:
        self.old = old
        self.live = live
        self.parent = f"{live.user.namespaces[0].get('prefix', '')}Restored {datetime.now().astimezone():%Y-%m-%d}"
        self._separator = live.user.namespaces[0]["separator"]
        old.progress(f"Reading the backup of {old.name}")
        listed = old.guids()
        self.damage = old.error  # If this is set, the backup has mail that cannot be restored.
        self._folders = {mail.folder for mail in listed}
        if not listed:
            raise SetupError(f"this backup has no mail of {old.name}" + (old.error and f": {old.error}"), OLDER)
        self._wanted = self._select(list(listed), request)
        old.read()
        self.damage = self.damage or old.error
        self._missing, self._moved = self._compare()

    def _select(self, mails: list[Mail], request: Request) -> set[Mail]:
        if request.search:
            mails = list(self.old.guids("(", *request.search, ")"))  # Otherwise an OR would match every mail.
            if self.old.error and not mails:
                raise SetupError(f"the search cannot be used: {self.old.error}", "See: man doveadm-search-query")
        if request.folder:
            space = self.old.user.namespaces[0]
            name = unicodedata.normalize("NFC", request.folder).removesuffix(space["separator"])
            name = "INBOX" if name.upper() == "INBOX" else name
            below = () if name + space["separator"] == space.get("prefix") else (name + space["separator"],)
            folders = {
                one for one in self._folders if (f := unicodedata.normalize("NFC", one)) == name or f.startswith(below)
            }
            if not folders:
                similar = did_you_mean(name, sorted(self._folders))
                raise SetupError(f"this backup has no mail of {self.old.name} in a folder {name!r}{similar}", OLDER)
            mails = [mail for mail in mails if mail.folder in folders]
        return set(mails)

    def plan(self) -> list[FolderPlan]:
        plans = {name: FolderPlan(folder=name) for name in sorted({mail.folder for mail in self._wanted})}
        for mail in self._wanted:
            plans[mail.folder].mails += 1
            plans[mail.folder].unreadable += mail not in self.old.contents
        for mail in self._missing:
            plans[mail.folder].missing += 1
            plans[mail.folder].missing_bytes += self.old.contents[mail].size
        for (folder, now_in), count in sorted(self._moved.items()):
            plans[folder].moved[now_in] = count
        return list(plans.values())

    def _live_mails(self) -> list[Mail]:
        """Return the live mails that can be read. Any other is damaged, and so counts as missing."""
        live = self.live
        live.progress(f"Reading the mail of {live.name}")
        if not live.contents:
            live.read()
        for _ in range(TRIES):
            listed = live.guids()
            if live.error:
                raise SetupError(
                    f"Dovecot cannot list the mail of {live.name}: {live.error}",
                    "If the mailbox is damaged, repair it first with doveadm force-resync",
                )
            unread = {mail.folder: mail.uid for mail in sorted(listed.keys() - live.contents.keys(), reverse=True)}
            if not unread:
                break
            for folder, first in unread.items():
                live.read("mailbox", folder, "uid", f"{first}:*")
        return [mail for mail in listed if mail in live.contents]

    def _compare(self) -> tuple[set[Mail], Counter[tuple[str, str]]]:
        """Return the missing mails, and how many have moved from one folder to another.

        Each live mail stands for one in the backup. It is matched in its own folder if possible, then as the result of
        an earlier restore, and then anywhere.
        """
        copies: dict[bytes, Counter[str]] = defaultdict(Counter)
        for mail in self._live_mails():
            copies[self.live.contents[mail].digest][mail.folder] += 1
        restored = re.compile(rf".*?Restored \d{{4}}-\d\d-\d\d{re.escape(self._separator)}")
        names = {folder: self._separator.join(self._new_name(folder)) for folder in self._folders}
        rules: tuple[Callable[[str, str], bool], ...] = (
            lambda then, now: then == now,
            lambda then, now: restored.subn("", now, count=1) == (names.get(then), 1),
            lambda _then, _now: True,
        )
        left = set(self.old.contents)
        moved: Counter[tuple[str, str]] = Counter()
        for rule in rules:
            for mail in sorted(left, key=lambda mail: (mail not in self._wanted, mail)):
                folders = copies[self.old.contents[mail].digest]
                if now := next((folder for folder in +folders if rule(mail.folder, folder)), None):
                    folders[now] -= 1
                    left.remove(mail)
                    moved.update([(mail.folder, now)] if now != mail.folder and mail in self._wanted else [])
        return left & self._wanted, moved

    def _new_name(self, folder: str) -> list[str]:
        """Return the parts of a folder's name below `parent`, without what the live mailbox cannot store."""
        old = self.old.user.namespaces[0]
        new = self.live.user.namespaces[0]
        dotted = new.get("mailbox_list_layout", new["mail_driver"]).lower().startswith("maildir")
        forbidden = re.escape("/" + self._separator + "." * dotted)
        parts = folder.removeprefix(old.get("prefix", "")).split(old["separator"])
        parts = [re.sub(rf"[{forbidden}]|^~", "_", part) or "_" for part in parts]
        if new["mail_driver"] == "mbox" and any(one.startswith(folder + old["separator"]) for one in self._folders):
            parts[-1] += " (mails)"  # With mbox, a folder holds either mails or other folders.
        return ["INBOX" if part.upper() == "INBOX" else part for part in parts]

    def check_room(self) -> None:
        """Raise SetupError unless the missing mails fit into the quota and onto the disk."""
        sizes = [self.old.contents[mail].size for mail in self._missing]
        # Quotas count each line break as two bytes, which makes ordinary mail about two per cent larger.
        needed = {"STORAGE": round(sum(sizes) * 1.03), "MESSAGE": len(sizes)}
        quotas = self.live.run("quota get").stdout  # This is empty without the quota plugin.
        for kind, used, limit in re.findall(r"(?i)type=(STORAGE|MESSAGE) value=(\d+) limit=(\d+)", quotas):
            free = max(0, int(limit) - int(used)) * (1024 if kind == "STORAGE" else 1)
            if needed[kind] > free:
                show = format_bytes if kind == "STORAGE" else "{:,} mails".format
                raise SetupError(
                    f"the quota of {self.live.name} has room for {show(free)}, and {show(needed[kind])} are missing",
                    "Raise the quota, or restore less with --folder or --search",
                )
        place = Path(self.live.user.namespaces[0]["mail_path"])
        if space_for(sizes) > room_in(place):
            raise SetupError(
                f"the missing mails need {format_bytes(space_for(sizes))}, and the disk of {place} cannot spare that",
                "Free some space, or restore less with --folder or --search",
            )

    def add_missing(self) -> int:
        """Import what was missing and still is, check that it has arrived, and return the number of mails."""
        self._missing &= self._compare()[0]
        self.check_room()
        done = 0
        cause = ""
        for batch in self._batches():
            self.live.progress(f"Restoring mail: {done:,} of {len(self._missing):,}")
            try:
                self._import(batch)
            except (HamailError, OSError) as error:  # One folder must not keep the others from coming back.
                cause = cause or str(error)
            done += len(batch)
        try:
            absent = self._missing & self._compare()[0]
        except SetupError as error:  # Some mails may have been added, so this is more than a refusal.
            raise HamailError(error.reason, AGAIN) from error
        if absent:
            why = f": {cause}" if cause else ", or were deleted at once"
            raise HamailError(f"{len(absent)} of {done} mails have not arrived{why}", AGAIN)
        return done

    def _batches(self) -> Iterator[list[Mail]]:
        batch: list[Mail] = []
        size = 0
        for mail in sorted(self._missing):
            if batch and (mail.folder != batch[0].folder or len(batch) == BATCH_MAILS or size > BATCH_BYTES):
                yield batch
                batch = []
                size = 0
            batch.append(mail)
            size += self.old.contents[mail].size
        yield from filter(None, [batch])

    def _import(self, batch: list[Mail]) -> None:
        """Pass mails through a plain mailbox, so that the live settings never apply to the backup's files."""
        *above, name = self._new_name(batch[0].folder)
        outbox = Path(self.old.environment["HOME"], OUTBOX)
        uids = ",".join(str(mail.uid) for mail in batch)
        self.old.change("mailbox create", OUTBOX + name)
        # A folder's name is taken as a pattern, so its GUID is needed too.
        self.old.change(
            "copy", OUTBOX + name, "mailbox", batch[0].folder, "mailbox-guid", batch[0].folder_id, "uid", uids
        )
        with handed_over(outbox, self.live.user) as source:
            self.live.change("import -s", f"mdbox:{source}", self._separator.join([self.parent, *above]), "all")


@contextmanager
def prepare(
    store: Store, repository: Repository, backup: Backup, request: Request, progress: Progress
) -> Iterator[Restore]:
    """Unpack the user's mail for the duration of the block, and compare it. This changes nothing on the storage."""
    manifest = repository.manifest(backup)
    configs = store.configs("dovecot")
    if not configs:
        raise SetupError(f"{store.group.name} has no Dovecot, which a restore of one user needs")
    now = find_user(configs, request.user)
    name = now[1] if now else request.user
    # If the user database cannot be listed, the backup may have the mail of a user whom the manifest lacks.
    user = manifest.users.get(name) or (now[2] if now else None)
    if user is None:
        similar = did_you_mean(name, list(manifest.users))
        raise SetupError(f"neither Dovecot nor this backup knows a user {name!r}{similar}", OLDER)
    target = find_user(configs, request.to) if request.to else now
    if target is None:
        hint = "" if request.to else "Create the account again, or restore into another mailbox with --to USER"
        raise SetupError(f"Dovecot does not know a user {request.to or name!r}", hint)
    live = Mailbox(target[1], target[2], target[0].file, progress)
    if not live.user.namespaces or not manifest.in_tree(mail_places(live.user)[0]):
        raise SetupError(f"the mailbox of {live.name} is not on the storage of {store.group.name}")
    paths = paths_to_fetch(manifest, user)
    sizes = repository.files(backup, paths).values()
    if not sizes:
        raise SetupError(f"this backup has no mail of {name}", OLDER)
    with scratch_folder(store.mounts, space_for(sizes) + min(BATCH_BYTES, space_for(sizes))) as root:
        repository.restore(backup, paths, root)
        with Unpacked(manifest, root, progress).mailbox(name, user, live_secrets(store, name)) as old:
            yield Restore(old, live, request)
