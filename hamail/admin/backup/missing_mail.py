"""Finds the mails of a backup that a mailbox lacks, and adds only those.

Mails are compared by their content. GUIDs would not do: mbox has no stable ones, a mail that a client uploads again
gets a new one, and a damaged mail keeps its old one.
"""

import re
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

from msgspec import Struct

from hamail.admin.backup.mail_reader import TRIES, Mail, Mailbox
from hamail.admin.backup.reader_config import OUTBOX
from hamail.admin.backup.scratch import handed_over, room_in, space_for
from hamail.admin.mail_store.users import has_dotted_folders
from hamail.core.wording.render import format_bytes
from hamail.system.errors import HamailError, SetupError
from hamail.system.text.names import did_you_mean

# The limits of one import, for the command line and the scratch folder.
BATCH_MAILS = 2000
BATCH_BYTES = 256 << 20
# Quotas count each line break as two bytes, which makes ordinary mail about two per cent larger.
QUOTA_FACTOR = 1.03
AGAIN = "Fix the cause, and run the restore again. It adds no mail twice"
OLDER = "See the other backups with hamailctl backup list, and choose one with --at TIME"
RESTORE_LESS = "or restore less with --folder or --search"


class FolderPlan(Struct, kw_only=True):
    folder: str
    mails: int = 0  # The mails in the backup that were asked for.
    missing: int = 0
    missing_bytes: int = 0
    moved: dict[str, int] = {}  # The mails that are now in other folders, by folder.
    unreadable: int = 0  # The mails that are damaged in the backup.


class Differences(NamedTuple):
    missing: set[Mail]
    moved: dict[Mail, str]  # The folder in which each of the moved mails is now.


class MissingMail:
    """A comparison of a user's mail in a backup, `saved`, with a mailbox on the storage, `live`.

    `folder` and `search` limit the mails that are wanted.
    """

    def __init__(self, saved: Mailbox, live: Mailbox, *, folder: str = "", search: Sequence[str] = ()) -> None:
        self.saved = saved
        self.live = live
        live_space = live.user.namespaces[0]
        self.parent = f"{live_space.get('prefix', '')}Restored {datetime.now().astimezone():%Y-%m-%d}"
        self._separator = live_space["separator"]
        saved.progress(f"Reading the backup of {saved.name}")
        listed = saved.guids()
        self.damage = saved.error  # If this is set, the backup has mail that cannot be restored.
        if not listed:
            cause = f": {saved.error}" if saved.error else ""
            raise SetupError(f"this backup has no mail of {saved.name}{cause}", OLDER)
        self._folders = {mail.folder for mail in listed}
        self._wanted = self._matching(search) if search else set(listed)
        if folder:
            folders = self._folders_at(folder)
            self._wanted = {mail for mail in self._wanted if mail.folder in folders}
        saved.read()
        self.damage = self.damage or saved.error
        self._missing, self._moved = self._compare()

    def _matching(self, search: Sequence[str]) -> set[Mail]:
        mails = self.saved.guids("(", *search, ")")  # Without the brackets, an OR would match every mail.
        if self.saved.error and not mails:
            raise SetupError(f"the search cannot be used: {self.saved.error}", "See: man doveadm-search-query")
        return set(mails)

    def _folders_at(self, typed: str) -> set[str]:
        """Return the backup's folder of this name, and its subfolders."""
        space = self.saved.user.namespaces[0]
        name = _with_usual_inbox(unicodedata.normalize("NFC", typed).removesuffix(space["separator"]))
        below = name + space["separator"]
        has_subfolders = below != space.get("prefix")  # With the prefix "INBOX.", all folders only seem to be in INBOX.
        folders = set()
        for folder in self._folders:
            normal = unicodedata.normalize("NFC", folder)
            if normal == name or (has_subfolders and normal.startswith(below)):
                folders.add(folder)
        if not folders:
            similar = did_you_mean(name, sorted(self._folders))
            raise SetupError(f"this backup has no mail of {self.saved.name} in a folder {name!r}{similar}", OLDER)
        return folders

    def by_folder(self) -> list[FolderPlan]:
        plans = {name: FolderPlan(folder=name) for name in sorted({mail.folder for mail in self._wanted})}
        for mail in self._wanted:
            plan = plans[mail.folder]
            plan.mails += 1
            if mail not in self.saved.contents:
                plan.unreadable += 1
            elif mail in self._missing:
                plan.missing += 1
                plan.missing_bytes += self.saved.contents[mail].size
            elif mail in self._moved:
                now_in = self._moved[mail]
                plan.moved[now_in] = plan.moved.get(now_in, 0) + 1
        for plan in plans.values():
            plan.moved = dict(sorted(plan.moved.items()))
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
            first_unread_uids: dict[str, int] = {}
            for mail in listed.keys() - live.contents.keys():
                first_unread_uids[mail.folder] = min(mail.uid, first_unread_uids.get(mail.folder, mail.uid))
            if not first_unread_uids:
                break
            for folder, uid in first_unread_uids.items():
                live.read("mailbox", folder, "uid", f"{uid}:*")
        return [mail for mail in listed if mail in live.contents]

    def _compare(self) -> Differences:
        """Each live mail stands for one in the backup.

        It is matched in its own folder if possible, then as the result of an earlier restore, and then anywhere.
        """
        unmatched_copies: dict[bytes, Counter[str]] = defaultdict(Counter)  # For each digest, their number by folder.
        for mail in self._live_mails():
            unmatched_copies[self.live.contents[mail].digest][mail.folder] += 1
        restored_parent = re.compile(rf".*?Restored \d{{4}}-\d\d-\d\d{re.escape(self._separator)}")
        new_names = {folder: self._separator.join(self._new_name(folder)) for folder in self._folders}

        def is_same_folder(then: str, now: str) -> bool:
            return then == now

        def is_earlier_restore(then: str, now: str) -> bool:
            parent = restored_parent.match(now)
            return parent is not None and now[parent.end() :] == new_names.get(then)

        def is_any_folder(_then: str, _now: str) -> bool:
            return True

        unmatched = set(self.saved.contents)
        moved = {}
        for fits in (is_same_folder, is_earlier_restore, is_any_folder):
            # The wanted mails come first, so that a copy is not used up for a mail that nobody has asked for.
            for mail in sorted(unmatched, key=lambda mail: (mail not in self._wanted, mail)):
                copies = unmatched_copies[self.saved.contents[mail].digest]
                folders = [folder for folder, count in copies.items() if count and fits(mail.folder, folder)]
                if not folders:
                    continue
                copies[folders[0]] -= 1
                unmatched.remove(mail)
                if folders[0] != mail.folder:
                    moved[mail] = folders[0]
        return Differences(missing=unmatched & self._wanted, moved=moved)

    def _new_name(self, folder: str) -> list[str]:
        """Return the parts of a folder's name below `parent`, without what the live mailbox cannot store."""
        saved_space = self.saved.user.namespaces[0]
        live_space = self.live.user.namespaces[0]
        forbidden = "/" + self._separator
        if has_dotted_folders(live_space):
            forbidden += "."
        parts = folder.removeprefix(saved_space.get("prefix", "")).split(saved_space["separator"])
        parts = [re.sub(rf"[{re.escape(forbidden)}]|^~", "_", part) or "_" for part in parts]
        below = folder + saved_space["separator"]
        if live_space["mail_driver"] == "mbox" and any(other.startswith(below) for other in self._folders):
            parts[-1] += " (mails)"  # With mbox, a folder holds either mails or other folders.
        return [_with_usual_inbox(part) for part in parts]

    def check_room(self) -> None:
        """Raise SetupError unless the missing mails fit into the quota and onto the disk."""
        sizes = [self.saved.contents[mail].size for mail in self._missing]
        quotas = self.live.run("quota get").stdout  # This is empty without the quota plugin.
        for kind, used, limit in re.findall(r"(?i)type=(STORAGE|MESSAGE) value=(\d+) limit=(\d+)", quotas):
            free = max(0, int(limit) - int(used))
            if kind == "STORAGE":
                needed_bytes = round(sum(sizes) * QUOTA_FACTOR)
                if needed_bytes > free * 1024:
                    raise self._over_quota(format_bytes(free * 1024), format_bytes(needed_bytes))
            elif len(sizes) > free:
                raise self._over_quota(f"{free:,} mails", f"{len(sizes):,} mails")
        place = Path(self.live.user.namespaces[0]["mail_path"])
        if space_for(sizes) > room_in(place):
            raise SetupError(
                f"the missing mails need {format_bytes(space_for(sizes))}, and the disk of {place} cannot spare that",
                f"Free some space, {RESTORE_LESS}",
            )

    def _over_quota(self, free: str, needed: str) -> SetupError:
        reason = f"the quota of {self.live.name} has room for {free}, and {needed} are missing"
        return SetupError(reason, f"Raise the quota, {RESTORE_LESS}")

    def compare_again(self) -> None:
        """Leave out the mails that have come back since the first comparison, and check the room for the others."""
        self._missing &= self._compare().missing
        self.check_room()

    def add(self) -> int:
        """Import the missing mails, check that they have arrived, and return their number."""
        done = 0
        first_error = ""
        for batch in self._batches():
            self.live.progress(f"Restoring mail: {done:,} of {len(self._missing):,}")
            try:
                self._import(batch)
            except (HamailError, OSError) as error:  # One folder must not keep the others from coming back.
                first_error = first_error or str(error)
            done += len(batch)
        absent = self._missing & self._compare().missing
        if absent:
            cause = f": {first_error}" if first_error else ", or were deleted at once"
            raise HamailError(f"{len(absent)} of {done} mails have not arrived{cause}", AGAIN)
        return done

    def _batches(self) -> Iterator[list[Mail]]:
        """Each batch has mails of one folder."""
        batch: list[Mail] = []
        size = 0
        for mail in sorted(self._missing):
            is_full = len(batch) == BATCH_MAILS or size > BATCH_BYTES
            if batch and (is_full or mail.folder != batch[0].folder):
                yield batch
                batch = []
                size = 0
            batch.append(mail)
            size += self.saved.contents[mail].size
        if batch:
            yield batch

    def _import(self, batch: list[Mail]) -> None:
        """Pass mails through a plain mailbox, so that the live settings never apply to the backup's files."""
        first = batch[0]
        *parents, name = self._new_name(first.folder)
        uids = ",".join(str(mail.uid) for mail in batch)
        self.saved.change("mailbox create", OUTBOX + name)
        # A folder's name is taken as a pattern, so its GUID is needed too.
        self.saved.change("copy", OUTBOX + name, "mailbox", first.folder, "mailbox-guid", first.folder_id, "uid", uids)
        outbox = Path(self.saved.environment["HOME"], OUTBOX)
        with handed_over(outbox, self.live.user) as source:
            self.live.change("import -s", f"mdbox:{source}", self._separator.join([self.parent, *parents]), "all")


def _with_usual_inbox(name: str) -> str:
    return "INBOX" if name.upper() == "INBOX" else name
