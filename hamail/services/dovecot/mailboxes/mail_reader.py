"""Lists and reads one user's mails through doveadm, on the storage or in an unpacked backup."""

import hashlib
import os
import re
import subprocess
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import IO, NamedTuple

from hamail.services import dovecot_commands
from hamail.services.dovecot.mailboxes import dbox_files, overrides
from hamail.services.dovecot.mailboxes.folders import Folder, readable_folders
from hamail.services.dovecot.mailboxes.mails import Mail, queries_for
from hamail.services.dovecot.mailboxes.users import PUBLIC, KnownUser, User
from hamail.services.dovecot_commands import first_error
from hamail.system import programs
from hamail.system.errors import SetupError
from hamail.system.libc import memfd_create

READ_BYTES = 1 << 20
TRIES = 5  # A listing fails if a client renames a folder or deletes a mail at the wrong moment.
# mbox keeps flags and UIDs in these headers, so they can differ between two copies of the same mail.
_BOOKKEEPING = re.compile(
    rb"(?im)^(?:status|x-status|x-keywords|x-uid|x-imap|x-imapbase|content-length):.*\n(?:[ \t].*\n)*"
)
# A mail begins with a header, or in an mbox with "From ". Neither has these control characters.
_CONTROL = rb"\x00-\x08\x0e-\x1a\x1c-\x1f"
_FIRST_LINE = re.compile(rb"(?:From |[A-Za-z][\w.-]*[ \t]*:)[^\n" + _CONTROL + rb"]*\n")
_BINARY = re.compile(rb"[" + _CONTROL + rb"]")
HEAD_BYTES = 1024  # So much of a mail shows whether it is garbled.
# This setting makes Dovecot ignore the size in a Maildir file's name.
_IGNORE_SIZES = "maildir_broken_filename_sizes=yes"
# The fields that `doveadm fetch` prints, with the wanted one at {}. The folder's GUID is repeated as a delimiter.
_FIELDS = "mailbox-guid mailbox mailbox-guid uid {} mailbox-guid"
# Matches the output for _FIELDS up to the wanted value: "=GUID mailbox=INBOX mailbox-guid=GUID uid=7 text=".
# The labels are ignored, because they shift after a field that doveadm could not read.
_RECORD_HEAD = re.compile(
    rb"=(?P<folder_guid>[0-9a-f]{32})\s[a-z0-9.-]+=(?P<folder>[^\n]+?)\s[a-z0-9.-]+=(?P=folder_guid)"
    rb"\s[a-z0-9.-]+=(?P<uid>\d+)\s[a-z0-9.-]+="
)
# These match a line of `doveadm acl get`, of `quota get`, of a fetch of saving times, and an error about one mail.
_RIGHTS = re.compile(r"(?im)^ID=(?P<who>.+?) Global=(?P<is_global>\S*) Rights=(?P<rights>.*)$")
_QUOTA = re.compile(r"(?i)type=(STORAGE|MESSAGE) value=(\d+) limit=(\d+)")
_SAVED = re.compile(r"(?m)^uid=(\d+) date\.saved\.unixtime=(\d+)$")
_FAILED = re.compile(r"failed for box=(.*?) uid=(\d+)")


class Content(NamedTuple):
    """What is kept of a mail that has been read."""

    digest: bytes  # This is the same for all copies of a mail, whatever their formats.
    size: int
    ends_with_line_break: bool = True  # A file that was cut off rarely does.
    is_garbled: bool = False


@dataclass
class Mailbox:
    """One user's mail, as doveadm shows it.

    `environment` is set for an unpacked backup, which Dovecot reads without its user database.
    """

    name: str
    user: User
    config: str
    progress: Callable[[str], None]
    environment: Mapping[str, str] = field(default_factory=dict)
    contents: dict[Mail, Content] = field(default_factory=dict)  # The mails that have been read without an error.
    error: str = ""  # Dovecot's first error in the latest listing or reading.
    has_crashed: bool = False  # True if a signal has ended the latest listing or reading.
    has_real_uids: bool = True  # False if only some files were unpacked, so that Dovecot has numbered them again.
    options: Sequence[str] = ()  # Settings that override the configuration, as KEY=VALUE.
    closed: Collection[str] = ()  # Folders that cannot be opened, and that searches leave out.

    @classmethod
    def live(cls, known: KnownUser, progress: Callable[[str], None]) -> "Mailbox":
        """Return the user's mailbox on the storage, as opposed to one in a backup."""
        return cls(known.name, known.user, known.dovecot.file, progress)

    def run(self, command: str, *arguments: str) -> programs.Result:
        """Run a doveadm command, such as "mailbox list", for this user. The exit code is not checked."""
        return dovecot_commands.run(self._words(command, *arguments), None, environment=self.environment)

    def change(self, command: str, *arguments: str) -> None:
        """Run a doveadm command that must succeed. Raises SetupError."""
        done = self.run(command, *arguments)
        if done.code:
            raise SetupError(f"doveadm {command} failed for {self.name}: {first_error(done.stderr, done.code)}")

    def rebuild(self) -> str:
        """Have Dovecot make the indexes fit the files. Return its first error, or ""."""
        self.remove_unlisted_copies()
        patterns = [pattern for pattern in self.user.folder_patterns() if pattern.endswith("*")]
        results = [self.run("force-resync", pattern) for pattern in patterns]
        return next((first_error(done.stderr, done.code) for done in results if done.code), "")

    def remove_unlisted_copies(self) -> None:
        """Remove the files that an sdbox has kept under the former UIDs of its mails."""
        if not self.user.has_sdbox:
            return
        names = self.run("mailbox list", *self.user.folder_patterns(with_top_folders=True)).stdout.splitlines()
        for name in filter(self.user.owns, names):
            if path := self.run("mailbox path -t mailbox", name).stdout.removesuffix("\n"):
                dbox_files.remove_unlisted_copies(Path(path), self.user, partial(self._listed_among, name))

    def _listed_among(self, folder: str, uids: Iterable[int]) -> set[int]:
        mails = self.guids("mailbox", folder, "uid", ",".join(map(str, uids)))
        return set() if self.error else {mail.uid for mail in mails if mail.folder_name == folder}

    def guids(self, *query: str) -> dict[Mail, bytes]:
        """List the mails that match a search, with their GUIDs. If `error` is set afterwards, some may be missing."""
        for _ in range(TRIES):
            guids_by_mail = dict(self.fetch("guid", *query))
            if not self.error:
                break
        return guids_by_mail

    def all_guids(self) -> dict[Mail, bytes]:
        """Like `guids`, but keep the damaged mails that Dovecot drops from its index as soon as it notices them."""
        self.ignore_sizes_in_names()
        guids_by_mail = dict(self.fetch("guid"))
        if self.error:
            guids_by_mail |= self.guids()
        return guids_by_mail

    def subjects(self, mails: Iterable[Mail]) -> dict[Mail, str]:
        """Return the subjects of these mails.

        Dovecot's cache may still have the subject of a mail that cannot be read.
        """
        subjects = {}
        for query in queries_for(mails):
            for mail, subject in self.fetch("hdr.subject.utf8", *query):
                subjects[mail] = " ".join(subject.decode(errors="replace").split())
        return subjects

    def status(self, fields: str, *patterns: str) -> list[Folder]:
        """Return the folders that match these patterns and can be opened, including those of other owners."""
        words = self._words("mailbox status", fields, *patterns, output_format="tab")
        return readable_folders(dovecot_commands.run(words, None, environment=self.environment).stdout, fields)

    def folders(self) -> dict[str, Folder]:
        """Return the user's own folders that can be opened, including the empty ones."""
        # Given the name of a namespace beside a pattern, doveadm leaves that namespace out.
        patterns = self.user.folder_patterns(with_top_folders=True)
        listed = [folder for pattern in patterns for folder in self.status("uidnext guid", pattern)]
        return {folder.name: folder for folder in listed if self.user.owns(folder.name)}

    def rights(self, folder: str) -> dict[str, list[str]]:
        """Return the entries of a folder's own ACL. Global ones are part of the configuration."""
        entries = _RIGHTS.finditer(self.run("acl get", folder).stdout)
        return {entry["who"]: entry["rights"].split() for entry in entries if not entry["is_global"]}

    def free_quotas(self) -> list[tuple[str, int]]:
        """Return what is left of each quota: kibibytes for the kind "STORAGE", and mails for "MESSAGE"."""
        quotas = _QUOTA.findall(self.run("quota get").stdout)  # This is empty without the quota plugin.
        return [(kind, max(0, int(limit) - int(used))) for kind, used, limit in quotas]

    def saving_times(self, folder_guid: str) -> dict[int, int]:
        """Return for each UID in a folder the Unix time at which its mail was saved."""
        listing = self.run("fetch", "uid date.saved.unixtime", "mailbox-guid", folder_guid).stdout
        return {int(uid): int(saved_s) for uid, saved_s in _SAVED.findall(listing)}

    def subscriptions(self) -> set[str]:
        """Return the subscribed folders. A user's include shared and public ones."""
        patterns = self.user.folder_patterns(with_top_folders=True)
        patterns += [f"{prefix}*" for prefix in self.user.ignored]
        return set(self.run("mailbox list -s", *patterns).stdout.splitlines())

    def read_each(self, guids: Mapping[Mail, bytes], *, are_most: bool = False) -> None:
        """Read these mails, and go on after one at which Dovecot gives up. With `are_most`, begin by reading all.

        Mails that are empty, cut off or garbled stay out of `contents`.
        """
        self.ignore_sizes_in_names()
        if are_most:
            self.read()
        else:
            for query in queries_for(guids):
                self.read(*query)
        # Dovecot corrects a wrong size in its cache when it fails to read that mail, so a second attempt may succeed.
        self._read_in_halves(sorted(guids.keys() - self.contents.keys()))
        for mail, guid in guids.items():
            content = self.contents.get(mail)
            if content and (content.is_garbled or _is_cut_off(content, guid)):
                del self.contents[mail]

    def ignore_sizes_in_names(self) -> None:
        """Make Dovecot read a Maildir file even if its name has a wrong size, as can happen after a migration."""
        if _IGNORE_SIZES not in self.options:
            self.options = (*self.options, _IGNORE_SIZES)

    def _read_in_halves(self, mails: Sequence[Mail]) -> None:
        """Read these mails, and after a crash of doveadm, retry the unread ones in two halves.

        Unless it crashes, doveadm names each mail that it cannot read and goes on.
        """
        for query in queries_for(mails):
            self.read(*query)
            _, _, _, folder_guid, *_ = query  # It begins with: mailbox NAME mailbox-guid GUID
            unread = [mail for mail in mails if mail.folder_guid == folder_guid and mail not in self.contents]
            if self.has_crashed and len(unread) > 1:
                self._read_in_halves(unread[: len(unread) // 2])
                self._read_in_halves(unread[len(unread) // 2 :])

    def read(self, *query: str) -> None:
        """Read the mails that match a search to their ends, and add them to `contents`."""
        for mail, text in self.fetch("text", *query):
            self.contents[mail] = Content(digest_of(text), len(text), text.endswith(b"\n"), is_garbled(text))
            if len(self.contents) % 1000 == 0:
                self.progress(f"Reading the mail of {self.name}: {len(self.contents):,}")

    def _words(self, command: str, *arguments: str, output_format: str = "flow") -> list[str]:
        who = overrides.options_without_user_database() if self.environment else ["-u", self.name]
        options = [*dovecot_commands.as_options(self.options), "-f", output_format]
        return dovecot_commands.doveadm(self.config, *options, *command.split(), *who, "--", *arguments)

    def fetch(self, what: str, *query: str) -> Iterator[tuple[Mail, bytes]]:
        """Yield one field of each mail that matches a search."""
        error = ""
        for scope in self._scopes(query):
            yield from self._fetch_once(what, *scope, *query)
            error = error or self.error
        self.error = error

    def _fetch_once(self, what: str, *query: str) -> Iterator[tuple[Mail, bytes]]:
        words = self._words("fetch", _FIELDS.format(what), "all", *query)
        environment = {**programs.CLEAN_ENVIRONMENT, **self.environment}
        with os.fdopen(memfd_create("errors"), "w+", errors="replace") as log:
            with subprocess.Popen(
                words, env=environment, cwd="/", stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log
            ) as child:
                assert child.stdout is not None
                for mail, value in _records(child.stdout):
                    if self.user.owns(mail.folder_name):
                        yield mail, value
            log.seek(0)
            errors = log.read()
        self.error = first_error(errors, child.returncode) if child.returncode else ""
        self.has_crashed = child.returncode < 0
        if what == "text":
            self._forget_damaged(errors)

    def _scopes(self, query: Sequence[str]) -> list[list[str]]:
        """Return the searches that together cover this mailbox's folders.

        A mail in a virtual folder is reported under its real folder's name, so only the query can leave it out.
        That makes doveadm open every folder, which is needless if the query names one.
        """
        if query and query[0] == "mailbox":
            return [[]]
        if PUBLIC in self.user.settings:  # With an OR, doveadm would look only into the user's own namespaces.
            top, below = self.user.folder_patterns(with_top_folders=True)
            return [["mailbox", top], ["mailbox", below]] if top in self.folders() else [["mailbox", below]]
        words = []
        for prefix in self.user.ignored:
            words += ["not", "mailbox", f"{prefix}*"]
        for folder in self.closed:
            words += ["not", "mailbox", folder]
        return [words]

    def _forget_damaged(self, errors: str) -> None:
        """Remove the mails that doveadm's errors name from `contents`.

        doveadm prints as much of a damaged mail as it can read, and names the mail among its errors.
        """
        damaged = {(folder, int(uid)) for folder, uid in _FAILED.findall(errors)}
        if damaged:
            for mail in list(self.contents):
                if (mail.folder_name, mail.uid) in damaged:
                    del self.contents[mail]


def _is_cut_off(content: Content, guid: bytes) -> bool:
    """True if a mail is empty, or is shorter than on its arrival and lacks a final line break.

    A Maildir file's GUID is its name, which usually has the size with which the mail has arrived.
    """
    size = re.search(rb",S=(\d+)", guid)
    is_shorter = size is not None and content.size < int(size[1])
    return not content.size or (is_shorter and not content.ends_with_line_break)


def is_garbled(text: bytes) -> bool:
    """True for binary data in the place of a mail, as ransomware or a failing disk leaves it.

    Dovecot serves any bytes from a Maildir. Text without a header still counts as a mail, as does any body.
    """
    return not _FIRST_LINE.match(text) and bool(_BINARY.search(text, 0, HEAD_BYTES))


def digest_of(text: bytes) -> bytes:
    """Return a digest of a mail that ignores line endings and the headers in which mbox keeps flags and UIDs."""
    head, gap, body = text.replace(b"\r\n", b"\n").partition(b"\n\n")
    plain = _BOOKKEEPING.sub(b"", head + gap) + body
    return hashlib.sha256(plain.rstrip(b"\n")).digest()[:16]


def _records(stream: IO[bytes]) -> Iterator[tuple[Mail, bytes]]:
    """Split doveadm's output, which escapes nothing. A record ends with its folder's GUID, which no sender knows."""
    data = bytearray()
    searched = 0  # The end of the first record does not begin before this position.
    while piece := stream.read(READ_BYTES):
        data += piece
        while head := _RECORD_HEAD.search(data):
            folder_guid = bytes(head["folder_guid"])
            start = head.end()
            end = data.find(folder_guid, max(start, searched))
            if end < 0:
                searched = len(data) - len(folder_guid)
                break
            mail = Mail(head["folder"].decode(errors="surrogateescape"), folder_guid.decode(), int(head["uid"]))
            last_label = max(data.rfind(b" ", start, end), data.rfind(b"\n", start, end), start)
            yield mail, bytes(data[start:last_label])
            del data[: end + len(folder_guid)]
            searched = 0
