"""Opens the states of one mailbox in a history like unpacked backups. The methods raise HamailError or OSError.

The history is on a less trusted machine. So every byte is checked against its hash, only files in the owner's places
are taken, they all belong to the owner, and none is a link. They are unpacked in a private folder.
"""

import os
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path

from msgspec import structs

from hamail.admin.mail_store import room
from hamail.admin.mail_store.store import Progress, Store
from hamail.admin.mail_store.user_list import live_secrets
from hamail.disaster_recovery.backup.manifest import Manifest
from hamail.disaster_recovery.backup.unpacked import Unpacked
from hamail.disaster_recovery.far_copy import history_client, kept_folders
from hamail.disaster_recovery.far_copy.described_owner import owner_in_state, places_of
from hamail.disaster_recovery.far_copy.history.file_kinds import FileKind, kind_of
from hamail.disaster_recovery.far_copy.history.format import ATTACHMENTS_UNIT, Entry, State, escape, unescape
from hamail.disaster_recovery.far_copy.history.messages import BEFORE_MERGE, Destination, Replaced, ReplacedQuery
from hamail.disaster_recovery.far_copy.history.searches import attachment_of
from hamail.disaster_recovery.far_copy.history_client import Fetcher, Wanted
from hamail.disaster_recovery.far_copy.sending.sender import read_description
from hamail.disaster_recovery.mailbox.mail_import import BATCH_BYTES
from hamail.disaster_recovery.mailbox.scratch import scratch_folder
from hamail.services.dovecot.mailboxes.mail_reader import Mailbox
from hamail.services.dovecot.mailboxes.mails import Mail
from hamail.services.dovecot.mailboxes.users import ATTACHMENTS, ATTRIBUTES, User, printable
from hamail.system.changed_paths import path_and_parents
from hamail.system.errors import SetupError
from hamail.system.text import lists

PURPOSE = "to unpack the far copy"
NAMED_MAX = 3
CORRUPTED = "Corrupted dbox file"
# A mail of dbox names its attachments in a line that begins with X, each as in "ab/cd/HASH-GUID".
_ATTACHMENT_NAME = re.compile(rb"/([0-9a-f]{32,}-[0-9a-f]{32})")


def _is_in(path: str, places: Collection[str]) -> bool:
    return any(place in places for place in path_and_parents(path))


def holds_mail(path: str, entry: Entry) -> bool:
    return entry.kind == "file" and kind_of(path).holds_mail


def is_one_mail(path: str, entry: Entry) -> bool:
    return entry.kind == "file" and kind_of(path) is FileKind.MAIL


@dataclass(frozen=True, kw_only=True)
class Listing:
    """The files of one state by their real paths. A caller may open another choice of files in its place."""

    unit: str
    state: State
    user: User  # How the files are read.
    files: Mapping[str, Entry]  # Those in the user's places.
    others: Mapping[str, Entry]  # The rest of the unit, such as the other files of the home.

    def with_empty_mails(self) -> "Listing":
        mails = [path for path, entry in self.files.items() if is_one_mail(path, entry)]
        emptied = {path: structs.replace(self.files[path], objects=()) for path in mails}
        return replace(self, files={**self.files, **emptied})


@dataclass(frozen=True, kw_only=True)
class OpenState:
    """A listing that Dovecot can read."""

    listing: Listing
    mailbox: Mailbox
    unpacked: Unpacked
    guids: dict[Mail, bytes]  # Its mails, including the damaged ones.
    listing_error: str
    problems: list[str]  # A sentence about the files that are missing or damaged in the history, if there are any.
    resources: ExitStack  # Closing this removes the files.


class _UnpackedState(Unpacked):
    """Keys and attachments that are not in the history are read where they are. Links exist only as text."""

    shared: Collection[str] = ()
    links: Mapping[str, str] = {}

    def find(self, real_path: str) -> Path | None:
        unpacked = super().find(real_path)
        if unpacked is None and real_path in self.shared and Path(real_path).exists():
            return Path(real_path)
        return unpacked

    def link_target(self, real_path: str) -> str:
        return self.links.get(real_path, "")


class SavedStates:
    """The states of the user or the public namespace `name`.

    `own` is this site's description of that owner, or None for a deleted user. `receiver` is to get the mail.
    """

    def __init__(
        self, store: Store, history: Destination, name: str, own: User | None, receiver: User, progress: Progress
    ) -> None:
        self.name = name
        self.progress = progress
        self.nearby: list[Unpacked] = []  # Open backups of the same mailbox, whose files need not be fetched.
        self._store = store
        self._mounts = [str(mount) for mount in store.mounts]
        self._manifest = Manifest.of(store)
        self._history = history
        self._own = own
        self._receiver = receiver
        self._fetcher = Fetcher(history, progress)
        self._states: dict[str, list[State]] = {}
        self._users: dict[str | None, User] = {}  # By the name of their description.

    def states(self, unit: str) -> list[State]:
        """Return a unit's intact states, the oldest first."""
        if unit not in self._states:
            self._states[unit] = history_client.states_of(self._history, unit)
        return self._states[unit]

    def listing(self, unit: str, number: int) -> Listing:
        state = next((state for state in self.states(unit) if state.number == number), None)
        if state is None:
            raise SetupError(f"the state {number} of {unit} has expired or is damaged")
        user = self._user_in(state)
        places = places_of(user)
        listed = history_client.files_of(self._history, self._mounts, unit, number)
        files = {path: entry for path, entry in listed.items() if _is_in(path, places)}
        others = {path: entry for path, entry in listed.items() if path not in files}
        return Listing(unit=unit, state=state, user=user, files=files, others=others)

    def _user_in(self, state: State) -> User:
        about = state.label.about
        if about is None:  # The state is empty.
            return self._own or self._receiver
        if about not in self._users:
            unit = read_description(self._history, state)
            if unit is None:  # Its files could be in other places, and would then be left out without a word.
                raise SetupError(f"the far copy's description of {self.name} is damaged")
            self._users[about] = owner_in_state(self._store, self.name, unit.user, self._own, self._receiver)
        return self._users[about]

    def replaced(self, first: int, last: Listing) -> list[Replaced]:
        """Return what was removed or overwritten in the user's places since a state, the oldest first."""
        places = places_of(last.user)
        query = ReplacedQuery(last.unit, first, last.state.number, escape(self.folder_keys_file(last.user)))
        files = history_client.replaced_in(self._history, self._mounts, query)
        return [file for file in files if _is_in(file.path, places)]

    def folder_keys_file(self, user: User) -> str:
        """Return the file that has a key for each of the user's folders, or "" if mail is not encrypted like that."""
        return user.settings.get(ATTRIBUTES, "") if any(name.endswith("curve") for name in self._secrets) else ""

    def open(self, listing: Listing, resources: ExitStack, *, rebuilds: bool = False) -> OpenState:
        """Unpack a listing, which stays until `resources` is closed. With `rebuilds`, its indexes do not fit it."""
        own_resources = resources.enter_context(ExitStack())
        user = listing.user
        root = self._scratch(listing.files, own_resources, for_import=True)
        damaged = self._write(root, user, listing.files)
        damaged += self._write_attachments(root, listing)
        unpacked = _UnpackedState(self._manifest, root, self.progress)
        unpacked.shared = self._read_in_place()
        entries = {**listing.files, **listing.others}
        unpacked.links = {path: unescape(entry.target) for path, entry in entries.items() if entry.kind == "link"}
        mailbox = own_resources.enter_context(unpacked.mailbox(self.name, user, self._secrets))
        must_rebuild = user.has_dbox and (rebuilds or bool(damaged) or unpacked.has_hidden_mail(user))
        has_met_damage = must_rebuild and bool(mailbox.rebuild())
        if listing.state.label.is_inherited:
            _empty_kept_folders(mailbox)
        guids = mailbox.all_guids()
        if has_met_damage:
            guids = _list_after_repair(mailbox, {})
        elif user.has_dbox and mailbox.error:
            guids = _list_after_repair(mailbox, guids)
        return OpenState(
            listing=listing,
            mailbox=mailbox,
            unpacked=unpacked,
            guids=guids,
            listing_error=mailbox.error,
            problems=_describe_damage(path for path in damaged if kind_of(path) is not FileKind.INDEX),
            resources=own_resources,
        )

    def unpack_home(self, listing: Listing, home: Path, resources: ExitStack) -> tuple[Path, list[str]]:
        """Unpack what a state has in a home beside the mailbox. Return that folder, and sentences about any damage."""
        keys = {path: entry for path, entry in listing.files.items() if path in listing.user.keys}
        files = {path: entry for path, entry in {**listing.others, **keys}.items() if _is_in(path, [str(home)])}
        root = self._scratch(files, resources, for_import=False)
        return self._target(root, str(home)), _describe_damage(self._write(root, listing.user, files))

    @cached_property
    def _secrets(self) -> dict[str, str]:
        return live_secrets(self._store, self.name)

    def _read_in_place(self) -> set[str]:
        """Return the paths of this site's own keys, and of its attachments if no far copy has them."""
        model = self._own or self._receiver
        attachments = model.settings.get(ATTACHMENTS)
        is_outside = attachments and not self._store.holds(Path(attachments))
        return {*model.keys, *([attachments] if attachments and is_outside else [])}

    def _scratch(self, files: Mapping[str, Entry], resources: ExitStack, *, for_import: bool) -> Path:
        needed = room.space_for(entry.size for entry in files.values())
        on_the_way_out = min(BATCH_BYTES, needed) if for_import else 0
        return resources.enter_context(scratch_folder(self._store.mounts, needed + on_the_way_out))

    def _target(self, root: Path, path: str) -> Path:
        return root / self._manifest.in_backup(path).relative_to("/")

    def _write(self, root: Path, user: User, entries: Mapping[str, Entry]) -> list[str]:
        """Write files and folders below `root`, and return the paths of those that the history has lost."""
        room.require(root, room.space_for(entry.size for entry in entries.values()), PURPOSE, files=len(entries))
        wanted = {}
        paths = {}
        for path, entry in entries.items():
            target = self._target(root, path)
            if entry.kind == "folder":
                _make_folder(target, user, entry.mode)
        for path, entry in entries.items():
            target = self._target(root, path)
            if entry.kind == "file":
                _make_folder(target.parent, user, 0o700)
                wanted[target] = Wanted(entry, self._similar_to(path))
                paths[target] = path
        damaged = self._fetcher.write(wanted)
        for target in wanted.keys() - damaged:
            entry = wanted[target].entry
            os.chown(target, user.uid, user.gid)
            target.chmod(entry.mode & 0o777 | 0o600)
            os.utime(target, ns=(entry.mtime_ns, entry.mtime_ns))  # In a Maildir, this is the time of arrival.
        return sorted(paths[target] for target in damaged)

    def _local_copies(self, path: str) -> list[Path]:
        """Return where a real path is in the live store and in the open backups."""
        live = [Path(path)] if self._store.holds(Path(path)) else []  # The far server must learn of no other file.
        return [*live, *filter(None, (unpacked.find(path) for unpacked in self.nearby))]

    def _similar_to(self, path: str) -> Iterator[Path]:
        """Yield the files here that may have the bytes of a saved one. A Maildir's mail may have other flags by now."""
        yield from self._local_copies(path)
        if Path(path).parent.name in ("cur", "new"):
            yield from self._local_maildir_files.get(_unique_name(path), ())

    @cached_property
    def _local_maildir_files(self) -> dict[str, list[Path]]:
        files = defaultdict(list)
        spaces = self._own.namespaces if self._own else ()
        for folder in (folder for space in spaces for folder in self._local_copies(space["mail_path"])):
            for parent, _, names in os.walk(folder):
                for name in names:
                    files[_unique_name(name)].append(Path(parent, name))
        return files

    def _write_attachments(self, root: Path, listing: Listing) -> list[str]:
        """Write those attachments to which the unpacked mails refer, because all users may share their folder."""
        folder = listing.user.settings.get(ATTACHMENTS)
        if not folder or not self._store.holds(Path(folder)):
            return []
        names: set[str] = set()
        for path, entry in listing.files.items():
            if holds_mail(path, entry) and self._target(root, path).exists():
                names.update(_attachments_named_in(self._target(root, path)))
        files: dict[str, Entry] = {}
        for unit in (ATTACHMENTS_UNIT, BEFORE_MERGE + ATTACHMENTS_UNIT):
            files = history_client.attachments_in(self._history, self._mounts, unit, names) | files
        own = {path: entry for path, entry in files.items() if _is_in(path, [folder]) and attachment_of(path) in names}
        return self._write(root, listing.user, {path: own[path] for path in own.keys() - listing.files.keys()})


def _list_after_repair(mailbox: Mailbox, earlier: dict[Mail, bytes]) -> dict[Mail, bytes]:
    """List a dbox whose files were damaged before they were copied. `earlier` is what its own indexes have shown.

    The mails that the repair drops stay listed, so that they are named. What it makes of mere garbage is left out.
    """
    error = mailbox.rebuild()
    if error and CORRUPTED not in error:  # Dovecot reports each file of garbage that it has left out.
        raise SetupError(f"Dovecot cannot rebuild the indexes of {mailbox.name}: {error}")
    later = mailbox.all_guids()
    error = mailbox.error
    found = {mail: guid for mail, guid in later.items() if mail not in earlier}
    mailbox.read_each(found)
    mailbox.error = error
    return earlier | {mail: guid for mail, guid in later.items() if mail in earlier or mail in mailbox.contents}


def _empty_kept_folders(mailbox: Mailbox) -> None:
    """Move the lost mail that hamail 0.5.0 has kept in folders of its own to the folders from which it came."""
    for name, folder in mailbox.folders().items():
        if origin := kept_folders.origin_of(mailbox.user, name):
            mailbox.run("mailbox create", origin)  # It may be there already.
            mailbox.run("move", origin, "mailbox-guid", folder.guid, "all")  # A damaged mail stays, and is named later.
            mailbox.run("mailbox delete -e", name)


def _unique_name(path: str) -> str:
    return path.rpartition("/")[2].partition(":")[0]


def _attachments_named_in(file: Path) -> Iterator[str]:
    with file.open("rb") as lines:
        for line in lines:
            if line.startswith(b"X"):
                yield from (name.decode() for name in _ATTACHMENT_NAME.findall(line))


def _make_folder(folder: Path, user: User, mode: int) -> None:
    """Create a folder and its parents. No link is below the private folder, and nobody can enter it yet."""
    if not folder.is_dir():
        _make_folder(folder.parent, user, 0o700)
        folder.mkdir()
        os.chown(folder, user.uid, user.gid)
        folder.chmod(mode & 0o777 | 0o700)


def _describe_damage(paths: Iterable[str]) -> list[str]:
    names = [printable(path) for path in paths]
    return [f"these files are missing or damaged in the far copy: {lists.some_of(names, NAMED_MAX)}"] if names else []
