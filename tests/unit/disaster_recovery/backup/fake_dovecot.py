"""A Dovecot for quick tests, which reads and writes real Maildirs. The tests in room.py's rooms use the real one."""

import hashlib
import os
import re
from pathlib import Path

from hamail.admin.mail_store import user_list
from hamail.services.dovecot import versions
from hamail.services.dovecot.mailbox_paths import UserListing
from hamail.services.dovecot.mailboxes import users
from hamail.services.dovecot.mailboxes.folders import Folder
from hamail.services.dovecot.mailboxes.mail_reader import Mailbox
from hamail.services.dovecot.mailboxes.mails import Mail
from hamail.services.dovecot.mailboxes.reader_config import OUTBOX
from hamail.services.dovecot.settings import ConfigBlock
from hamail.system.programs import ProgramError, Result

UID = os.getuid() or 5000
GID = os.getgid() or 5000
UNREADABLE = b"UNREADABLE"  # A mail with this text is listed, but cannot be read.


def folder_path(root: Path, folder: str) -> Path:
    return root if folder == "INBOX" else root / f".{folder.replace('/', '.')}"


def folder_guid(folder: str) -> str:
    return hashlib.md5(folder.encode()).hexdigest()


def _matches(mail: Mail, query) -> bool:
    if query[:1] != ("mailbox",):
        return True
    uids = query[-1]
    is_listed = mail.uid >= int(uids.removesuffix(":*")) if uids.endswith(":*") else str(mail.uid) in uids.split(",")
    return mail.folder_name == query[1] and is_listed


def mails_in(root: Path) -> dict[Mail, Path]:
    found = {}
    for file in sorted([*root.glob("cur/*"), *root.glob(".*/cur/*")]):
        box = file.parent.parent
        folder = "INBOX" if box == root else box.name[1:].replace(".", "/")
        found[Mail(folder, folder_guid(folder), int(re.match(r"(?:\d+\.)?(\d+)", file.name)[1]))] = file
    return found


def deliver(root: Path, folder: str, text: bytes) -> Path:
    box = folder_path(root, folder)
    for part in ("cur", "new", "tmp"):
        if not (box / part).is_dir():
            (box / part).mkdir(parents=True)
    uid = 1 + max((mail.uid for mail in mails_in(root)), default=0)
    draft = box / "tmp" / f"1700000000.{uid}.{os.urandom(4).hex()}:2,S"
    draft.write_bytes(text)
    return draft.rename(box / "cur" / draft.name)


def _as_method(function):
    def method(mailbox, *words):
        return function(mailbox, *words)

    return method


class FakeDovecot:
    """`homes` is the user database. Each user's mail is in the folder `mail` of the home."""

    def __init__(self, patch):
        self.homes: dict[str, Path] = {}
        self.settings = {"mail_location": "maildir:~/mail"}
        self.listing_problem = ""
        self.quota = ""
        self.refused_folders: set[str] = set()  # An import into these fails.
        self.unlistable: set[str] = set()  # The live mailboxes of these users cannot be listed.
        patch.setattr(users, "read_settings", lambda *_: self._config())
        patch.setattr(users.paths, "look_up_users", lambda _host, _file, names: self._look_up(names))
        patch.setattr(user_list, "list_users", lambda *_, **__: self._list())
        patch.setattr(versions, "settings_version", lambda: "2.3.19")
        patch.setattr(Mailbox, "status", _as_method(self._status))
        patch.setattr(Mailbox, "fetch", _as_method(self._fetch))
        patch.setattr(Mailbox, "run", _as_method(self._run))

    def _config(self):
        inbox = ConfigBlock("namespace", "inbox", {"inbox": "yes", "separator": "/"})
        return ConfigBlock(values=dict(self.settings), blocks=[inbox])

    def _look_up(self, names):
        if self.listing_problem:
            raise ProgramError(self.listing_problem)
        known = (name for name in names if name in self.homes)
        return {name: {"uid": str(UID), "gid": str(GID), "home": str(self.homes[name])} for name in known}

    def _list(self):
        if self.listing_problem:
            return UserListing({}, self.listing_problem)
        return UserListing(self._look_up(self.homes))

    def _root(self, mailbox):
        if mailbox.environment:
            return Path(re.search(r'location = "maildir:([^:"]+)', Path(mailbox.config).read_text())[1])
        return self.homes.get(mailbox.name, Path(mailbox.user.home)) / "mail"

    def _fetch(self, mailbox, what, *query):
        mailbox.error = ""
        if not mailbox.environment and mailbox.name in self.unlistable:
            mailbox.error = "the index is broken"
            return
        for mail, file in mails_in(self._root(mailbox)).items():
            text = file.read_bytes()
            if not _matches(mail, query):
                continue
            if query[:2] == ("(", "body") and query[2].encode() not in text:
                continue
            if what == "guid":
                yield mail, file.name.partition(":")[0].encode()
            elif what.startswith("hdr."):
                yield mail, b""
            elif UNREADABLE in text:
                mailbox.error = "a mail is broken"
            else:
                yield mail, text

    def _run(self, mailbox, command, *arguments):
        """No command that removes mail is known here."""
        harmless = ("quota get", "quota recalc", "force-resync", "mailbox create", "flags remove", "mailbox list -s")
        if command == "acl get":
            return Result("doveadm", 64, b"", "Fatal: Unknown command 'acl'")
        if command == "mailbox metadata get":
            return Result("doveadm", 75, b"", "Error: Mailbox attributes not enabled")
        if command == "mailbox create" and not mailbox.environment:
            (folder_path(self._root(mailbox), arguments[0]) / "cur").mkdir(parents=True)
        assert command in (*harmless, "copy", "import", "import -s")
        if command == "mailbox list -s":
            return Result("doveadm", 0)
        if command == "copy":
            self._copy(mailbox, target=arguments[0], folder=arguments[2], uids=arguments[-1].split(","))
        elif command.startswith("import"):
            return self._import(mailbox, Path(arguments[0].removeprefix("mdbox:")), parent=arguments[1])
        return Result("doveadm", 0, self.quota.encode())

    def _status(self, mailbox, *_):
        root = self._root(mailbox)
        next_uid = 1 + max((mail.uid for mail in mails_in(root)), default=0)
        names = ["INBOX"] if (root / "cur").is_dir() else []
        names += [box.parent.name[1:].replace(".", "/") for box in root.glob(".*/cur")]
        return [Folder(name=name, guid=folder_guid(name), next_uid=next_uid) for name in names]

    def _copy(self, mailbox, target, folder, uids):
        assert mailbox.environment and target.startswith(OUTBOX)
        outbox = Path(mailbox.environment["HOME"], target)
        outbox.mkdir(parents=True, exist_ok=True)
        for mail, file in mails_in(self._root(mailbox)).items():
            if mail.folder_name == folder and str(mail.uid) in uids:
                (outbox / str(mail.uid)).write_bytes(file.read_bytes())

    def _import(self, mailbox, source, parent):
        assert not mailbox.environment
        assert (source.stat().st_uid, source.stat().st_mode & 0o077) == (UID, 0), "only the user may read the mail"
        for file in sorted(source.glob("*/*")):
            if file.parent.name in self.refused_folders:
                return Result("doveadm", 75, b"", "Error: the name is too long")
            deliver(self._root(mailbox), f"{parent}/{file.parent.name}".lstrip("/"), file.read_bytes())
        return Result("doveadm", 0)
