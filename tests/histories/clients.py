"""A user's mail program. It knows nothing of hamail, and recognises each mail by the token in its body."""

import imaplib
import re
import time
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from tests.unit.admin.backup.room import mail, tokens_in

# Dovecot ends a session when it meets damage, and repairs the mailbox for the next one.
SESSIONS_MAX = 8
PADDING_BYTES = 300
_LIST_LINE = re.compile(r'\((?P<attributes>[^)]*)\) "." "?(?P<name>.*?)"?')


class SeenMail(NamedTuple):
    folder: str
    uid_validity: int
    uid: int
    token: str  # This is empty if the server lists a mail that it cannot show.


class Refused(Exception):
    """The server has not done what the client has asked for."""


def _result(answer: tuple[str, list]) -> list:
    if answer[0] != "OK":
        raise Refused(answer[1])
    return answer[1]


def _quoted(folder: str) -> str:
    return f'"{folder}"'


FAILURES = (Refused, imaplib.IMAP4.error, OSError)


class MailProgram:
    """Each method uses a session of its own, and raises one of FAILURES unless the server has acknowledged it."""

    def __init__(self, connect: Callable[[], imaplib.IMAP4]):
        self._connect = connect

    def _in_session(self, work):
        session = self._connect()
        try:
            return work(session)
        finally:
            with suppress(*FAILURES):
                session.logout()

    def read_everything(self) -> list[SeenMail]:
        for _ in range(SESSIONS_MAX - 1):
            with suppress(*FAILURES):
                return self._in_session(self._read_folders)
        return self._in_session(self._read_folders)

    def _read_folders(self, session: imaplib.IMAP4) -> list[SeenMail]:
        mails = []
        for line in _result(session.list()):
            listed = _LIST_LINE.fullmatch(line.decode())
            if "Noselect" not in listed["attributes"] and "NonExistent" not in listed["attributes"]:
                mails += self._read_folder(session, listed["name"])
        return mails

    def _read_folder(self, session: imaplib.IMAP4, folder: str) -> list[SeenMail]:
        count = int(_result(session.select(_quoted(folder), readonly=True))[-1])
        uid_validity = int(session.response("UIDVALIDITY")[1][-1])
        if not count:
            return []
        mails = []
        for part in _result(session.fetch("1:*", "(UID BODY.PEEK[TEXT])")):
            head, body = part if isinstance(part, tuple) else (part or b"", b"")
            uid = re.search(rb"UID (\d+)", head)
            if uid:
                tokens = tokens_in(body.decode(errors="replace"))
                mails.append(SeenMail(folder, uid_validity, int(uid[1]), "".join(tokens)))
        return mails

    def append(self, folder: str, token: str) -> None:
        def work(session):
            if folder != "INBOX":
                session.create(_quoted(folder))
            _result(session.append(_quoted(folder), None, time.time(), mail(token, PADDING_BYTES)))

        self._in_session(work)

    def set_flag(self, seen: SeenMail, change: str) -> None:
        def work(session):
            _result(session.select(_quoted(seen.folder)))
            _result(session.uid("STORE", str(seen.uid), f"{change[0]}FLAGS", f"({change[1:]})"))

        self._in_session(work)

    def move(self, seen: SeenMail, folder: str) -> None:
        def work(session):
            session.create(_quoted(folder))
            _result(session.select(_quoted(seen.folder)))
            _result(session.uid("MOVE", str(seen.uid), _quoted(folder)))

        self._in_session(work)

    def delete(self, seen: SeenMail) -> None:
        def work(session):
            _result(session.select(_quoted(seen.folder)))
            _result(session.uid("STORE", str(seen.uid), "+FLAGS", r"(\Deleted)"))
            _result(session.expunge())

        self._in_session(work)

    def recreate(self, folder: str) -> None:
        def work(session):
            session.delete(_quoted(folder))
            _result(session.create(_quoted(folder)))

        self._in_session(work)
