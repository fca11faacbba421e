"""Lists and reads one user's mails through doveadm, on the storage or in an unpacked backup."""

import hashlib
import re
import subprocess
import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import IO, NamedTuple

from hamail.admin.mail_store.store import Progress
from hamail.admin.mail_store.users import User
from hamail.system import programs
from hamail.system.errors import SetupError

TRIES = 5  # A listing fails if a client renames a folder or deletes a mail at the wrong moment.
# mbox keeps flags and UIDs in these headers, so they can differ between two copies of the same mail.
_BOOKKEEPING = re.compile(
    rb"(?im)^(?:status|x-status|x-keywords|x-uid|x-imap|x-imapbase|content-length):.*\n(?:[ \t].*\n)*"
)
_FIELDS = "mailbox-guid mailbox mailbox-guid uid {} mailbox-guid"
# The labels are ignored, because they shift after a field that doveadm could not read.
_RECORD = re.compile(rb"=([0-9a-f]{32})\s[a-z-]+=([^\n]+?)\s[a-z-]+=\1\s[a-z-]+=(\d+)\s[a-z-]+=")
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
    return (
        programs.run(["dovecot", "--version"], 60, env=programs.CLEAN_ENVIRONMENT)
        .check()
        .stdout.split()[0]
        .partition("-")[0]
    )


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

    def run(self, command: str, *arguments: str) -> programs.Result:
        return programs.run(self._words(command, *arguments), None, env=self._environment(), cwd="/")

    def change(self, command: str, *arguments: str) -> None:
        if (done := self.run(command, *arguments)).code:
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
            head, gap, body = text.replace(b"\r\n", b"\n").partition(b"\n\n")
            plain = _BOOKKEEPING.sub(b"", head + gap) + body
            self.contents[mail] = Content(hashlib.sha256(plain.rstrip(b"\n")).digest()[:16], len(text))
            if len(self.contents) % 1000 == 0:
                self.progress(f"Reading the mail of {self.name}: {len(self.contents):,}")

    def _words(self, command: str, *arguments: str) -> list[str]:
        who = (["--no-userdb-lookup"] * (not is_2_3())) if self.environment else ["-u", self.name]
        return ["doveadm", "-c", self.config, "-f", "flow", *command.split(), *who, "--", *arguments]

    def _environment(self) -> dict[str, str]:
        return {**programs.CLEAN_ENVIRONMENT, **self.environment}

    def _fetch(self, what: str, *query: str) -> Iterator[tuple[Mail, bytes]]:
        # A mail in a virtual folder is reported under the name of its real folder, so only the query can leave it out.
        # That makes doveadm open every folder, which is needless if the query names one.
        skipped = () if query[:1] == ("mailbox",) else self.user.ignored
        others = [word for prefix in skipped for word in ("not", "mailbox", f"{prefix}*")]
        words = self._words("fetch", _FIELDS.format(what), "all", *others, *query)
        separator = self.user.namespaces[0]["separator"]
        with tempfile.TemporaryFile("w+", errors="replace", dir="/run") as log:
            options = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": log}
            with subprocess.Popen(words, env=self._environment(), cwd="/", **options) as child:  # type: ignore[call-overload]
                for mail, value in _records(child.stdout):
                    if not (mail.folder + separator).startswith(tuple(self.user.ignored)):
                        yield mail, value
            log.seek(0)
            errors = log.read()
        self.error = first_error(errors, child.returncode) if child.returncode else ""
        failed = {(folder, int(uid)) for folder, uid in _FAILED.findall(errors)}
        if failed and what == "text":
            self.contents = {mail: one for mail, one in self.contents.items() if (mail.folder, mail.uid) not in failed}


def first_error(log: str, code: int) -> str:
    found = re.search(r"(?:Error|Fatal|Panic): (.*)", log)
    return found[1][:400] if found else f"doveadm ended with {code}"


def _records(stream: IO[bytes]) -> Iterator[tuple[Mail, bytes]]:
    """Split doveadm's output, which escapes nothing. A record ends with its folder's GUID, which no sender knows."""
    data = bytearray()
    searched = 0
    while piece := stream.read(1 << 20):
        data += piece
        while head := _RECORD.search(data):
            mail = Mail(head[2].decode(errors="surrogateescape"), head[1].decode(), int(head[3]))
            start = head.end()
            if (end := data.find(mail.folder_id.encode(), max(start, searched))) < 0:
                searched = len(data) - len(mail.folder_id)
                break
            label = max(data.rfind(b" ", start, end), data.rfind(b"\n", start, end), start)
            yield mail, bytes(data[start:label])
            del data[: end + len(mail.folder_id)]
            searched = 0
