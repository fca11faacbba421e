"""A stand-in for the user database, with which doveadm opens the mailbox of a suspended account.

It is a configuration of Dovecot that includes the real one, and sends the lookups to `stand_in_server`. The running
Dovecot does not know of it, so the account can still neither log in nor receive mail.
"""

import hashlib
import os
import socket
import subprocess
import sys
import tempfile
import threading
from contextlib import ExitStack
from pathlib import Path

from hamail.services.docker import inside
from hamail.services.dovecot.mailboxes import stand_in_server
from hamail.services.dovecot.mailboxes.users import Dovecot, User
from hamail.system import programs
from hamail.system.disk import RealDisk, write_atomically

PREFIX = "hamail-accounts-"
# How Dovecot's authentication protocol escapes tabs, line breaks and its escape character.
_ESCAPES = str.maketrans({"\x01": "\x011", "\t": "\x01t", "\r": "\x01r", "\n": "\x01n"})


class _Server:
    """The process that answers the lookups of suspended accounts.

    The server exits when its standard input ends. That input is a pipe whose other end, `lifeline`, is never closed
    here, and is inherited across fork and exec. So the server runs until the last process that holds it has ended.
    """

    def __init__(self) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix=PREFIX))
        self.folder.chmod(0o711)
        _shown.enter_context(inside.showing(self.folder))
        self.socket = self.folder / "auth-userdb"
        server_stdin, lifeline = os.pipe()
        os.set_inheritable(lifeline, True)
        with socket.socket(socket.AF_UNIX) as listener, os.fdopen(server_stdin) as stdin:
            listener.bind(str(self.socket))
            listener.listen(socket.SOMAXCONN)
            self.socket.chmod(0o666)
            self._process = subprocess.Popen(
                [sys.executable, "-I", "-S", stand_in_server.__file__, self.folder, str(listener.fileno())],
                stdin=stdin,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                pass_fds=[listener.fileno()],
                env=programs.CLEAN_ENVIRONMENT,
                cwd="/",
                start_new_session=True,
            )

    def answers(self) -> bool:
        with socket.socket(socket.AF_UNIX) as link:
            return link.connect_ex(str(self.socket)) == 0

    def add_account(self, name: str, user: User) -> None:
        fields = user.fields | {"uid": str(user.uid), "gid": str(user.gid)}
        words = [name, *(f"{key}={value}" for key, value in fields.items())]
        answer = "\t".join(word.translate(_ESCAPES) for word in words)
        _write(stand_in_server.answer_file(self.folder, name.encode()), answer)

    def including(self, config: str) -> str:
        """Return a configuration file that includes `config`, but sends the lookups of users to this server."""
        file = self.folder / f"{hashlib.sha256(os.fsencode(config)).hexdigest()}.conf"
        if not file.exists():
            version = Dovecot(config).config.get("dovecot_config_version")
            lines = [f"dovecot_config_version = {version}"] if version else []
            lines += [f"!include {config}", f"auth_socket_path = {self.socket}", "doveadm_worker_count = 0"]
            _write(file, "".join(f"{line}\n" for line in lines))
        return str(file)


_lock = threading.Lock()
_shown = ExitStack()  # A container sees the servers' folders for as long as this process runs.
_servers: list[_Server] = []  # Only the last one still answers.


def _write(file: Path, text: str) -> None:
    write_atomically(RealDisk(), file, text.encode(), mode=0o600, durable=False)


def config_for(config: str, name: str, user: User) -> str:
    """Return the configuration with which `doveadm -u NAME` opens this mailbox. Raises ProgramError or OSError."""
    if not user.is_suspended or _is_stand_in(config):
        return config
    with _lock:
        if not _servers or not _servers[-1].answers():
            _servers.append(_Server())
        _servers[-1].add_account(name, user)
        return _servers[-1].including(config)


def _is_stand_in(config: str) -> bool:
    return any(Path(config).parent == server.folder for server in _servers)
