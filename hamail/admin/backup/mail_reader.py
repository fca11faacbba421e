"""Lists and reads one user's mails through doveadm, on the storage or in an unpacked backup."""

import hashlib
import os
import re
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import IO, NamedTuple

from hamail.admin.mail_store.store import Progress
from hamail.admin.mail_store.users import KnownUser, User
from hamail.system import programs
from hamail.system.errors import SetupError

READ_BYTES = 1 << 20
TRIES = 5  # A listing fails if a client renames a folder or deletes a mail at the wrong moment.
# mbox keeps flags and UIDs in these headers, so they can differ between two copies of the same mail.
_BOOKKEEPING = re.compile(
    rb"(?im)^(?:status|x-status|x-keywords|x-uid|x-imap|x-imapbase|content-length):.*\n(?:[ \t].*\n)*"
)
_FIELDS = "mailbox-guid mailbox mailbox-guid uid {} mailbox-guid"
# The labels are ignored, because they shift after a field that doveadm could not read.
_RECORD_HEAD = re.compile(
    rb"=(?P<folder_id>[0-9a-f]{32})\s[a-z-]+=(?P<folder>[^\n]+?)\s[a-z-]+=(?P=folder_id)"
    rb"\s[a-z-]+=(?P<uid>\d+)\s[a-z-]+="
)
_FAILED = re.compile(r"failed for box=(.*?) uid=(\d+)")


class Mail(NamedTuple):
    folder: str
    folder_id: str
    uid: int


class Content(NamedTuple):
    digest: bytes  # This is the same for all copies of a mail, whatever their formats.
    size: int


@cache
def version() -> str:
    printed = programs.run(["dovecot", "--version"], 60, env=programs.CLEAN_ENVIRONMENT).check().stdout
    return printed.split()[0].partition("-")[0]


def is_2_3() -> bool:
    return version().startswith("2.3.")


@dataclass
class Mailbox:
    """`environment` is set for an unpacked backup, which Dovecot reads without its user database."""

    name: str
    user: User
    config: str
    progress: Progress
    environment: Mapping[str, str] = field(default_factory=dict)
    contents: dict[Mail, Content] = field(default_factory=dict)  # The mails that have been read without an error.
    error: str = ""  # Dovecot's first error in the latest listing or reading.

    @classmethod
    def live(cls, known: KnownUser, progress: Progress) -> "Mailbox":
        return cls(known.name, known.user, known.dovecot.file, progress)

    def run(self, command: str, *arguments: str) -> programs.Result:
        return programs.run(self._words(command, *arguments), None, env=self._environment(), cwd="/")

    def change(self, command: str, *arguments: str) -> None:
        done = self.run(command, *arguments)
        if done.code:
            raise SetupError(f"doveadm {command} failed for {self.name}: {first_error(done.stderr, done.code)}")

    def guids(self, *query: str) -> dict[Mail, bytes]:
        """List the mails that match a search, with their GUIDs. If `error` is set afterwards, some may be missing."""
        for _ in range(TRIES):
            found = dict(self._fetch("guid", *query))
            if not self.error:
                break
        return found

    def read(self, *query: str) -> None:
        """Read the mails that match a search to their ends, and add them to `contents`."""
        for mail, text in self._fetch("text", *query):
            self.contents[mail] = Content(digest=digest_of(text), size=len(text))
            if len(self.contents) % 1000 == 0:
                self.progress(f"Reading the mail of {self.name}: {len(self.contents):,}")

    def _words(self, command: str, *arguments: str) -> list[str]:
        if not self.environment:
            who = ["-u", self.name]
        elif is_2_3():
            who = []
        else:
            who = ["--no-userdb-lookup"]
        return ["doveadm", "-c", self.config, "-f", "flow", *command.split(), *who, "--", *arguments]

    def _environment(self) -> dict[str, str]:
        return {**programs.CLEAN_ENVIRONMENT, **self.environment}

    def _fetch(self, what: str, *query: str) -> Iterator[tuple[Mail, bytes]]:
        words = self._words("fetch", _FIELDS.format(what), "all", *self._without_foreign_folders(query), *query)
        separator = self.user.namespaces[0]["separator"]
        with os.fdopen(os.memfd_create("errors"), "w+", errors="replace") as log:
            with subprocess.Popen(
                words, env=self._environment(), cwd="/", stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log
            ) as child:
                assert child.stdout is not None
                for mail, value in _records(child.stdout):
                    if not (mail.folder + separator).startswith(tuple(self.user.ignored)):
                        yield mail, value
            log.seek(0)
            errors = log.read()
        self.error = first_error(errors, child.returncode) if child.returncode else ""
        if what == "text":
            self._forget_damaged(errors)

    def _without_foreign_folders(self, query: Sequence[str]) -> list[str]:
        """A mail in a virtual folder is reported under its real folder's name, so only the query can leave it out.

        That makes doveadm open every folder, which is needless if the query names one.
        """
        if query and query[0] == "mailbox":
            return []
        words = []
        for prefix in self.user.ignored:
            words += ["not", "mailbox", f"{prefix}*"]
        return words

    def _forget_damaged(self, errors: str) -> None:
        """doveadm prints as much of a damaged mail as it can read, and names the mail among its errors."""
        damaged = {(folder, int(uid)) for folder, uid in _FAILED.findall(errors)}
        if damaged:
            for mail in list(self.contents):
                if (mail.folder, mail.uid) in damaged:
                    del self.contents[mail]


def digest_of(text: bytes) -> bytes:
    head, gap, body = text.replace(b"\r\n", b"\n").partition(b"\n\n")
    plain = _BOOKKEEPING.sub(b"", head + gap) + body
    return hashlib.sha256(plain.rstrip(b"\n")).digest()[:16]


def first_error(log: str, code: int) -> str:
    found = re.search(r"(?:Error|Fatal|Panic): (.*)", log)
    return found[1][:400] if found else f"doveadm ended with {code}"


def _records(stream: IO[bytes]) -> Iterator[tuple[Mail, bytes]]:
    """Split doveadm's output, which escapes nothing. A record ends with its folder's GUID, which no sender knows."""
    data = bytearray()
    searched = 0  # The end of the first record does not begin before this position.
    while piece := stream.read(READ_BYTES):
        data += piece
        while head := _RECORD_HEAD.search(data):
            folder_id = bytes(head["folder_id"])
            start = head.end()
            end = data.find(folder_id, max(start, searched))
            if end < 0:
                searched = len(data) - len(folder_id)
                break
            mail = Mail(head["folder"].decode(errors="surrogateescape"), folder_id.decode(), int(head["uid"]))
            last_label = max(data.rfind(b" ", start, end), data.rfind(b"\n", start, end), start)
            yield mail, bytes(data[start:last_label])
            del data[: end + len(folder_id)]
            searched = 0
