"""Compares the files of two servers, and copies them.

Only the source's own settings decide which files leave it. A path that only the target names can at most be deleted,
and only if the source has once had that file.

The source is the server whose files are copied, and the target receives them.
"""

import stat
from collections import defaultdict
from typing import Literal

from msgspec import Struct

from hamail.admin.ssh import peers
from hamail.admin.sync import conflicts, trial
from hamail.admin.sync.answers import checked_answer
from hamail.admin.sync.conflicts import Conflict
from hamail.admin.sync.diffs import render_diff
from hamail.admin.sync.files import Entry
from hamail.admin.sync.grants import Grants
from hamail.admin.sync.messages import SYNC, Answer, FilesRefused, SyncRequest, Version, Versions
from hamail.admin.sync.server import Server, services_of
from hamail.services.shared_settings import by_products, release_bound
from hamail.system.errors import HamailError
from hamail.system.host import is_below
from hamail.system.text import lists

PATHS_NAMED_MAX = 5


class Change(Struct, kw_only=True):
    """A file that differs, and what the target has to do about it."""

    path: str
    action: Literal["add", "replace", "delete", "compile"]
    # "newer" if only the target has changed the file, and "both" if it is not known which file is the newer one.
    conflict: Conflict = ""
    diff: str = ""


class Transfer(Struct, kw_only=True):
    """What differs between two nodes, and what was done about it."""

    source: str
    target: str
    groups: list[str]
    changes: list[Change] = []
    accounts: list[str] = []  # For each system user that differs on a far server, the command that fixes it.
    own_files: list[str] = []  # The files that only a far server's own settings name. They are left alone.
    releases: dict[str, str] = {}  # Each server's release of the operating system, if the two differ.
    paused: list[str] = []  # The settings that differ, and are not copied because of those releases.
    copied: bool = False
    backup: str = ""  # The folder on the target that holds the replaced files.
    error: str = ""


class Pair:
    """Carries out one Transfer between two nodes, which may both be reached over SSH. The methods raise HamailError.

    `far_transfer.FarPair` has the rules that differ if the target is a far server.
    """

    def __init__(self, here: Server, transfer: Transfer, *, is_return: bool = False) -> None:
        """A pair that `is_return` carries the last changes of a former active node."""
        self.is_return = is_return
        self.is_automatic = False
        self.has_refused_files = False  # True if a node has found fault with some of the files.
        self._here = here
        self.transfer = transfer
        self._grants = Grants(here.state, self._groups_that_must_not_move())
        self.ours: Versions = {}  # The versions on the source.
        self._theirs: Versions = {}  # The versions on the target.
        self._settings: set[str] = set()  # The files that are a program's settings, and not tables or keys.
        self._trust_times = False

    def _groups_that_must_not_move(self) -> list[str]:
        return [] if self.is_return else self.transfer.groups

    def _send(self, node: str, request: bytes) -> bytes:
        self._here.require_admitted(node)
        return peers.send(node, self._here.state.spec.nodes[node].address, request)

    def _require_admitted(self) -> None:
        """Raise HamailError without a majority, because this node may then wrongly take itself for the active one."""
        node = self.transfer.target if self.transfer.source == self._here.name else self.transfer.source
        try:
            self._here.require_admitted(node)
        except HamailError as error:
            raise HamailError(f"{node}: {error.reason}") from None

    def _ask(self, node: str, request: SyncRequest) -> Answer:
        try:
            if node == self._here.name:
                answer = self._here.answer(request)
            else:
                answer = checked_answer(request, self._send(node, SYNC.encode(request)))
        except HamailError as error:
            answer = Answer(error=error.reason)
        # If the files were installed, the error is only about the reload, and the caller gets the answer.
        if answer.error and not answer.installed:
            raise (FilesRefused if answer.blames_files else HamailError)(f"{node}: {answer.error}")
        return answer

    def _describe(self, node: str, only: list[str], also: set[str]) -> Answer:
        """Ask a node for the versions of the files that its settings name, and of the paths in `also`."""
        digests = dict.fromkeys(sorted(also), "")
        return self._ask(node, SyncRequest(action="describe", groups=self.transfer.groups, only=only, digests=digests))

    def _record(self, node: str, paths: list[str]) -> None:
        """Have a node record that these files are now equal on both servers."""
        self._ask(node, SyncRequest(action="install", groups=self.transfer.groups, versions=self._agreed(paths)))

    def compare(self, only: list[str], *, trust_times: bool) -> None:
        """Find the changes. Both nodes also record which files are equal, so that they later know who changed one."""
        self._require_admitted()
        ours = self._describe(self.transfer.source, only, also=set())
        theirs = self._describe(self.transfer.target, only, also=set(ours.versions))
        self._trust_times = trust_times
        self._theirs = theirs.versions
        self._find_changes(ours, theirs, only)

    def _find_changes(self, ours: Answer, theirs: Answer, only: list[str]) -> None:
        self.ours = ours.versions | self._missing_on_source(self._theirs.keys() - ours.versions.keys(), only)
        self._settings = {*ours.settings, *theirs.settings}
        pausable = self._pausable_settings(ours, theirs)
        for path in sorted(self.ours.keys() & self._theirs.keys()):
            if self.ours[path].digest == self._theirs[path].digest:
                continue
            if path in pausable:
                self.transfer.paused.append(path)
            else:
                self.transfer.changes.append(self._change_of(path))
        self.transfer.changes += [Change(path=path, action="compile") for path in theirs.outdated]
        self._record_equal_files()
        if self.is_return:
            self.transfer.changes = [change for change in self.transfer.changes if self._may_return(change)]

    def _may_return(self, change: Change) -> bool:
        if change.action == "compile" or change.conflict:
            return False
        return self.ours[self._judged_by(change.path)].is_from_active

    @property
    def owed_paths(self) -> list[str]:
        """The files that the target has changed while it was active, and that have not reached the source."""
        newer = (change.path for change in self.transfer.changes if change.conflict == "newer")
        return [path for path in newer if self._theirs[self._judged_by(path)].is_from_active]

    def _pausable_settings(self, ours: Answer, theirs: Answer) -> set[str]:
        """Return the files that must not be copied because the releases differ, and note those in the transfer."""
        if not release_bound.are_different(ours.release, theirs.release):
            return set()
        self.transfer.releases = {self.transfer.source: ours.release, self.transfer.target: theirs.release}
        return self._settings

    def _missing_on_source(self, paths: set[str], only: list[str]) -> Versions:
        """Return the source's versions of those `paths` that it lacks, and that may be deleted on the target.

        `paths` are the files that only the target has listed. A version without a digest means that a file is missing.
        """
        if not paths:
            return {}
        versions = self._describe(self.transfer.source, only, also=paths).versions
        return {path: version for path, version in versions.items() if path in paths and not version.digest}

    def _is_on_storage(self, path: str) -> bool:
        return any(is_below(path, mount) for mount in self._here.shared_mounts)

    def has_never_had(self, path: str) -> bool:
        """True if the source has never had this file of the target. Not even --force deletes it."""
        return path in self.ours and not self.ours[path].seen

    def _change_of(self, path: str) -> Change:
        conflict = self._conflict_of(path)
        if not self._theirs[path].digest:
            return Change(path=path, action="add", conflict=conflict)
        if not self.ours[path].digest:
            return Change(path=path, action="delete", conflict=conflict)
        return Change(path=path, action="replace", conflict=conflict)

    def _judged_by(self, path: str) -> str:
        """Return the file whose history decides about this one.

        A compiled table is copied only while it has no text. If the target still has that text, its own compiled table
        is nobody's work, and so the table goes together with the removal of the text.
        """
        text = path.rpartition(".")[0]
        is_only_on_target = (
            text in self.ours and not self.ours[text].digest and self._theirs.get(text, Version()).digest
        )
        return text if path.endswith(by_products.COMPILED) and is_only_on_target else path

    def _conflict_of(self, path: str) -> Conflict:
        path = self._judged_by(path)
        if self._is_on_storage(path):
            return conflicts.find_storage_conflict(self.ours[path], self._theirs[path], self.transfer.target)
        return self._conflict_outside_storage(path)

    def _conflict_outside_storage(self, path: str) -> Conflict:
        return conflicts.find_conflict(self.ours[path], self._theirs[path], trust_times=self._trust_times)

    def _newly_equal_files(self) -> list[str]:
        paths = sorted(self.ours.keys() & self._theirs.keys())
        equal = [path for path in paths if self.ours[path].digest == self._theirs[path].digest]
        return [path for path in equal if self.ours[path].seen != self._theirs[path].seen]

    def _record_equal_files(self) -> None:
        if paths := self._newly_equal_files():
            self._record(self.transfer.source, paths)
            self._record(self.transfer.target, paths)

    def _agreed(self, paths: list[str]) -> Versions:
        """Return the versions that the target has once these files are equal."""
        return {path: conflicts.merged(self.ours[path], self._theirs[path]) for path in paths}

    def is_disputed(self, path: str, pairs: list["Pair"]) -> bool:
        """True if another group's active node has a different version of this file, which is not known to be older."""
        ours = self.ours.get(path, Version())
        others = [pair.ours[path] for pair in pairs if path in pair.ours]
        return any(other.digest != ours.digest and not conflicts.follows(ours, other) for other in others)

    def require_all_compared(self) -> None:
        """Raise HamailError if the source has a file for which the target has no place."""
        paths = sorted(path for path in self.ours.keys() - self._theirs.keys() if self.ours[path].digest)
        if paths:
            raise HamailError(
                f"{self.transfer.target}: {listed(paths)} cannot be copied, because a skip rule, "
                "or a folder, file or link that the other server does not have, is in the way"
            )

    def add_diffs(self) -> None:
        changes = [change for change in self.transfer.changes if change.action != "compile"]
        paths = [change.path for change in changes]
        groups = self.transfer.groups
        new = self._ask(
            self.transfer.source, SyncRequest(action="read", groups=groups, digests=_digests(self.ours, paths))
        )
        old_digests = _digests(self._theirs, paths)
        old = self._ask(self.transfer.target, SyncRequest(action="read", groups=groups, digests=old_digests))
        for change in changes:
            change.diff = render_diff(change.path, old.entries[change.path], new.entries[change.path])

    def copy(self, changes: list[Change], *, despite_outage: bool, force: bool = False) -> None:
        """Test and apply the changes. Without `force`, conflicts are left alone, and named in the transfer's error."""
        target = self.transfer.target
        paths = [change.path for change in changes if change.action != "compile"]
        in_conflict = [] if force else [path for path in paths if self._conflict_of(path)]
        if len(in_conflict) < len(changes):
            self._install_what_passes([path for path in paths if path not in in_conflict], despite_outage)
        if in_conflict and not self.transfer.error:
            self.transfer.error = (
                f"{target}: {listed(in_conflict)} may be newer there, and was left alone. "
                f"Fetch what you need from {target}, and then run on {self.transfer.source}: hamailctl sync --force"
            )

    def _install_what_passes(self, paths: list[str], despite_outage: bool) -> None:
        """Install all files at once. If some are refused, install the parts that pass, and note an error."""
        try:
            self._install(paths, despite_outage=despite_outage)
        except FilesRefused as refusal:
            parts = self._parts_of(paths)
            self._handle_refusal(refusal, can_split=len(parts) > 1)
            if len(parts) < 2:
                held = f"{listed(paths)} cannot be copied. {refusal.reason}" if paths else refusal.reason
                self.transfer.error = f"{self.transfer.error}; {held}" if self.transfer.error else held
                return
            for part in parts:
                self._install_what_passes(part, despite_outage)

    def _handle_refusal(self, refusal: FilesRefused, *, can_split: bool) -> None:
        if not can_split:
            self.has_refused_files = True

    def _parts_of(self, paths: list[str]) -> list[list[str]]:
        """Split files by their service. Those of one service are split into its settings and its other files."""
        groups = [self._here.state.spec.groups[name] for name in self.transfer.groups]
        folders = [str(service.main_file.parent) for group in groups for service in services_of(group)]
        by_service = defaultdict[str, list[str]](list)
        for path in paths:
            own_folders = [folder for folder in folders if is_below(path, folder)]
            top = "/".join(path.split("/")[:3])  # Such as /etc/letsencrypt, whose keys and certificates stay together.
            by_service[[*own_folders, *trial.filters_of({path: Entry()}), top][0]].append(path)
        if len(by_service) > 1:  # The mail servers come last, because their settings may name the other files.
            return [by_service[service] for service in sorted(by_service, key=folders.__contains__)]
        settings = [path for path in paths if path in self._settings]
        return [part for part in ([path for path in paths if path not in settings], settings) if part]

    def _install(self, paths: list[str], *, despite_outage: bool) -> None:
        target = self.transfer.target
        read = self._test_and_read(paths, despite_outage=despite_outage)
        request = SyncRequest(
            action="install",
            groups=self.transfer.groups,
            digests=_digests(self._theirs, paths),
            entries={path: entry for path, entry in read.entries.items() if path in paths or stat.S_ISDIR(entry.mode)},
            versions=self._agreed(self._recorded_with(paths)),
            keep=read.keep,
            compile=True,
        )
        answer = self._ask(target, request)
        self.transfer.copied = True
        self.transfer.backup = answer.backup or self.transfer.backup
        if answer.error:
            self.transfer.error = f"{target}: {answer.error}"
        self._record(self.transfer.source, paths)

    def _recorded_with(self, paths: list[str]) -> list[str]:
        """Return the files that the target records as equal when it installs `paths`."""
        return paths

    def _test_and_read(self, paths: list[str], *, despite_outage: bool) -> Answer:
        if not paths:
            return Answer()
        request = SyncRequest(
            action="test and read",
            groups=self.transfer.groups,
            digests=_digests(self.ours, paths),
            despite_outage=despite_outage,
            is_automatic=self.is_automatic,
        )
        answer = self._ask(self.transfer.source, request)
        why = "" if despite_outage else self._grants.why_outdated(self._here.client, must_be_active=self.is_automatic)
        if why:
            raise HamailError(f"{why}; try again")
        return answer


def _digests(versions: Versions, paths: list[str]) -> dict[str, str]:
    return {path: versions[path].digest for path in paths}


def listed(paths: list[str]) -> str:
    """Join the first few paths for a message, such as "/a, /b, /c, /d, /e and 3 more"."""
    return lists.some_of(paths, PATHS_NAMED_MAX)
