"""The SSH connection to a far server, and what is sent over it.

The key lies on the group's storage. So it moves with the mail, and a new or replaced node needs no set-up.
"""

import os
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

import msgspec
from msgspec import Struct

from hamail.admin.mail_store.store import Store
from hamail.admin.sync.files import Entries
from hamail.admin.sync.peers import SSH_OPTIONS
from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.core.model.jobs import FarFacts
from hamail.pki.enrolment.messages import MailFolders
from hamail.registry import FAR_AGENT
from hamail.services.backup.settings import RECORDS, make_private_folder
from hamail.system.errors import SetupError

PREFIX = b"hamail-far:"  # This marks an answer, because root's shell may print something first.
HOST_ALIAS = "hamail-far"
CHUNK_BYTES = 4 << 20


class Refusal(SetupError):
    """The far server has answered with an error."""


class Plan(Struct, frozen=True, kw_only=True):
    """What a far server must know to hold a group's mail, and to serve it alone."""

    cluster: str
    group: GroupSpec
    server: str
    addresses: list[str]  # Its public addresses.
    mounts: list[str]
    links: MailFolders
    files: Entries  # The folders above the mailboxes, and the few files that sync does not copy.
    packages: list[str]
    dovecot: str  # The version.


class Standing(Struct, frozen=True, kw_only=True):
    """What the far server keeps beside the mail. Its times are Unix times by its own clock."""

    owner: str = ""  # The cluster and the group.
    turn: int = 0  # This counts the reports, so that the copier notices a store that was set back.
    heard_ms: int = 0
    facts: FarFacts = FarFacts()


def far_resource(group: GroupSpec) -> ResourceSpec | None:
    return next((one for one in group.resources if one.agent == FAR_AGENT), None)


def own_folder(store: Store) -> Path:
    """Return the folder with the key, the far server's host key and the copier's record."""
    for folder in (store.mounts[0] / RECORDS, store.mounts[0] / RECORDS / "far"):
        make_private_folder(folder)
    return folder


def ssh_command(store: Store, server: str, *options: str) -> list[str]:
    folder = own_folder(store)
    if not (folder / "known_hosts").exists():
        raise SetupError(
            f"the storage lacks the key for {server}. If its mail is complete: hamailctl copies add {server}"
        )
    options += (f'UserKnownHostsFile="{folder}/known_hosts"', f"HostKeyAlias={HOST_ALIAS}", *SSH_OPTIONS)
    return ["/usr/bin/ssh", "-Ta", "-i", str(folder / "key"), "-l", "root", *(f"-o{one}" for one in options), server]


class Link:
    """A session with the module `server` on the far server."""

    def __init__(self, server: str, command: list[str]) -> None:
        self.server = server
        self._errors = os.fdopen(os.memfd_create("errors"), "w+b")
        pipe = subprocess.PIPE
        self._child = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=self._errors, cwd="/")

    @classmethod
    def to(cls, store: Store, server: str) -> Self:
        return cls(server, [*ssh_command(store, server), "ask"])

    def ask(self, action: str, *arguments: object, kind: Any = None) -> Any:
        """Call a method of `FarServer`, and return its result, which is a `kind`. Raises SetupError."""
        assert self._child.stdin and self._child.stdout
        with suppress(BrokenPipeError):
            self._child.stdin.write(msgspec.json.encode((action, arguments)) + b"\n")
            self._child.stdin.flush()
        for line in self._child.stdout:
            if line.startswith(PREFIX):
                error, hint, result = msgspec.json.decode(line[len(PREFIX) :], type=tuple[str, str, msgspec.Raw])
                if error:
                    raise Refusal(f"{self.server}: {error}", hint)
                return msgspec.json.decode(result, type=kind)
        self._child.wait()
        self._errors.seek(0)
        cause = self._errors.read().decode(errors="replace").strip().rpartition("\n")[2] or "the connection has ended"
        if "No module named" in cause or "python: No such file" in cause:
            cause = "it needs this version of hamail"
        raise SetupError(f"{self.server}: {cause}")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._child.kill()
        self._child.communicate()
        self._errors.close()
