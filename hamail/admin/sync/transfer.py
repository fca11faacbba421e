"""Compares the files of two mail servers, decides which may be copied, and copies them."""

import difflib
import re
import stat
from typing import Any, Literal

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from hamail.admin.sync import peers
from hamail.admin.sync.files import Entry
from hamail.admin.sync.server import Answer, Request, Server, Version
from hamail.system.errors import HamailError

# Matches a line of a diff that names a secret, holds a password's hash, or has `user:password` outside a setting.
_SECRET = re.compile(r"(?im)passw|secret|token|pw\b|dnpass|\$\w+\$|^[^=\n]*\w:[^\s/]|\w:\S+@")
Conflict = Literal["", "newer", "both"]


class Change(Struct, kw_only=True):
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
    accounts: list[str] = []  # For each system user that differs, the command that fixes it.
    copied: bool = False
    backup: str = ""  # The folder on the target that holds the replaced files.
    error: str = ""


def find_conflict(source: Version, target: Version, *, trust_times: bool) -> Conflict:
    """Return why a file must not replace its different counterpart on the target, or "" if it is the newer one."""

    def follows(one: Version, other: Version) -> bool:
        return one.seen != other.seen and all(one.seen.get(node, 0) >= n for node, n in other.seen.items())

    # A file that the target has already agreed on with another node never gives way to a new server's younger one.
    never_equal = source.digest and len(target.seen) == 1 and not source.seen.keys() & target.seen.keys()
    if follows(source, target) or (trust_times and never_equal and source.mtime_s > target.mtime_s):
        return ""
    return "newer" if follows(target, source) else "both"


def render_diff(path: str, old: Entry, new: Entry) -> str:
    """Return the changed lines, unless they may hold a secret."""
    before, after = (entry.content.decode(errors="replace").splitlines() for entry in (old, new))
    text = "\n".join(line for line in list(difflib.unified_diff(before, after, n=0))[2:] if not line.startswith("@@"))
    closed = any((e.mode and not e.mode & stat.S_IROTH) or re.search(b"\0|PRIVATE KEY", e.content) for e in (old, new))
    if text and (closed or _SECRET.search(f"{path}\n{text}")):
        return "(not shown, because it may hold secrets)"
    return text or f"{stat.filemode(new.mode)} {new.owner}:{new.group}"


class Pair:
    """Carries out one Transfer. Either node, or both, may be reached over SSH. The methods raise HamailError."""

    def __init__(self, here: Server, transfer: Transfer) -> None:
        self._here = here
        self.transfer = transfer
        self.ours: dict[str, Version] = {}
        self._theirs: dict[str, Version] = {}

    def _address(self, node: str) -> str:
        return self._here.state.spec.nodes[node].address

    def _send(self, node: str, request: bytes) -> bytes:
        return peers.ask(node, self._address(node), request)

    def _ask(self, node: str, action: Any, **fields: Any) -> Answer:
        request = Request(action=action, groups=self.transfer.groups, **fields)
        try:
            if node == self._here.name:
                answer = self._here.answer(request)
            else:
                answer = msgspec.json.decode(self._send(node, msgspec.json.encode(request)), type=Answer)
        except (HamailError, msgspec.DecodeError) as error:
            answer = Answer(error=str(error))
        if answer.error and not answer.installed:
            raise HamailError(f"{node}: {answer.error}")
        return answer

    def compare(self, only: list[str], *, trust_times: bool) -> None:
        """Find the changes. Both nodes also record which files are equal, so that they later know who changed one."""
        source = self.transfer.source
        target = self.transfer.target
        ours = self._ask(source, "describe", only=only)
        theirs = self._ask(target, "describe", only=only, digests=dict.fromkeys(ours.versions, ""))
        if theirs.versions.keys() - ours.versions.keys():
            ours = self._ask(source, "describe", only=only, digests=dict.fromkeys(theirs.versions, ""))
        self.ours = ours.versions
        self._theirs = theirs.versions
        equal = []
        for path in sorted(self.ours.keys() & self._theirs.keys()):
            new = self.ours[path]
            old = self._theirs[path]
            if new.digest != old.digest:
                action: Any = "replace" if new.digest and old.digest else "add" if new.digest else "delete"
                conflict = find_conflict(new, old, trust_times=trust_times)
                self.transfer.changes.append(Change(path=path, action=action, conflict=conflict))
            elif new.seen != old.seen:
                equal.append(path)
        self.transfer.changes += [Change(path=path, action="compile") for path in theirs.outdated]
        for node in (source, target) if equal else ():
            self._ask(node, "install", versions=self._agreed(equal))
        for name, (uid, gid, password) in ours.accounts.items():
            there = theirs.accounts.get(name)
            if there is None:
                self.transfer.accounts.append(
                    f"on {target}: groupadd -g {gid} {name}; useradd -mu {uid} -g {gid} {name}"
                )
            elif there[:2] != (uid, gid):
                self.transfer.accounts.append(f"on {target}: usermod -u {uid} -g {gid} {name}, and chown its files")
            if there is None or there[2] != password:
                pipe = f"getent shadow {name} | cut -d: -f1,2 | ssh {self._address(target)}"
                self.transfer.accounts.append(f"on {source}: {pipe} chpasswd -e")

    def _agreed(self, paths: list[str]) -> dict[str, Version]:
        """Return versions with the source's content that follow the changes of both nodes."""
        both = {path: [*self.ours[path].seen.items(), *self._theirs[path].seen.items()] for path in paths}
        return {path: replace(self.ours[path], seen=dict(sorted(seen))) for path, seen in both.items()}

    def is_disputed(self, path: str, pairs: list["Pair"]) -> bool:
        """True if another group's active node has a different version of this file, which is not known to be older."""
        ours = self.ours.get(path, Version())
        others = (pair.ours[path] for pair in pairs if path in pair.ours)
        return any(other.digest != ours.digest and find_conflict(ours, other, trust_times=False) for other in others)

    def require_all_compared(self) -> None:
        """Raise HamailError if the source has a file for which the target has no place."""
        if paths := sorted(path for path in self.ours.keys() - self._theirs.keys() if self.ours[path].digest):
            raise HamailError(
                f"{self.transfer.target}: {', '.join(paths)} cannot be copied, because a skip rule, "
                "or a folder, file or link that the other server does not have, is in the way"
            )

    def add_diffs(self) -> None:
        changes = {change.path: change for change in self.transfer.changes if change.action != "compile"}
        new, old = (
            self._ask(node, "read", digests={path: versions[path].digest for path in changes}).entries
            for node, versions in ((self.transfer.source, self.ours), (self.transfer.target, self._theirs))
        )
        for path, change in changes.items():
            change.diff = render_diff(path, old[path], new[path])

    def copy(self, changes: list[Change], *, despite_outage: bool) -> None:
        source = self.transfer.source
        target = self.transfer.target
        paths = [change.path for change in changes if change.action != "compile"]
        new, old = ({path: versions[path].digest for path in paths} for versions in (self.ours, self._theirs))
        read = self._ask(source, "test and read", digests=new, despite_outage=despite_outage) if paths else Answer()
        content = {"entries": read.entries, "keep": read.keep, "versions": self._agreed(paths)}
        answer = self._ask(target, "install", digests=old, compile=True, **content)
        self.transfer.copied = True
        self.transfer.backup = answer.backup
        self.transfer.error = answer.error and f"{target}: {answer.error}"
        self._ask(source, "install", versions=self._agreed(paths))
