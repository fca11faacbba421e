"""Gives access to a machine's files, accounts and programs, through a class that tests can fake.

It is used by the set-up commands, by `hamailctl doctor` and by the agents.
"""

import contextlib
import os
import pwd
from collections.abc import Callable, Set
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from hamail.system import real_paths
from hamail.system.programs import output, read_head

HUMAN_UIDS = range(1000, 60000)  # The user ids of people, as in Debian's login.defs.
NOBODY = 65535  # User ids above this value belong to accounts from a directory service, and so count as people.
TCP_LISTEN = "0A"  # The state of a listening socket in /proc/net/tcp.
TEMPORARY_PORTS_FROM = 32768  # The kernel picks ports from here on, so a service may have another one at each start.


class User(NamedTuple):
    name: str
    uid: int
    gid: int
    home: str

    @property
    def is_person(self) -> bool:
        return self.uid in HUMAN_UIDS or self.uid > NOBODY


def is_below(path: str, folder: str) -> bool:
    """True if `path` is `folder` or lies inside it."""
    return f"{path}/".startswith(f"{folder.rstrip('/')}/")


def is_below_any(path: str, folders: Set[str]) -> bool:
    """Like `is_below` for each of `folders`, but its cost does not grow with their number, which may be the users'."""
    above = f"{path}/"
    while "/" in above:
        above = above.rpartition("/")[0]
        if above in folders or f"{above}/" in folders:
            return True
    return False


@dataclass(eq=False)
class Host:
    """Access to a machine's files, accounts and programs.

    Tests set `root` to a folder that stands in for "/". `ask` runs a program and returns its output, like
    `programs.output`.
    """

    root: Path = Path("/")
    ask: Callable[..., str] = output

    def path(self, name: str) -> Path:
        """Return where the machine's absolute path `name` is, below `root`."""
        return self.root / name.lstrip("/")

    def name(self, path: Path) -> str:
        """Return the machine's absolute path for a path below `root`. This is the reverse of `path`."""
        text, root = str(path), str(self.root).rstrip("/")  # pathlib would take ten times as long, for each user.
        return (text.removeprefix(root) or "/") if is_below(text, root) else text

    def real_path(self, name: str) -> str:
        """Resolve links and mail folders in a path. The result may be missing, as when the storage is not mounted."""
        return self.name(Path(real_paths.real_path(self.path(name), self.root)))

    def status(self, name: str) -> os.stat_result | None:
        try:
            return self.path(name).stat()
        except OSError:
            return None

    @cached_property
    def accounts(self) -> list[User]:
        if self.root != Path("/"):
            rows = (line.split(":") for line in read_head(self.path("/etc/passwd")).splitlines())
            return [User(name=row[0], uid=int(row[2]), gid=int(row[3]), home=row[5]) for row in rows]
        entries = {entry.pw_name: entry for entry in pwd.getpwall()}
        # Also look up the users that have a folder in /home, because sssd and winbind do not list their users.
        for home in self.root.glob("home/*"):
            with contextlib.suppress(KeyError):
                entries[home.name] = entries.get(home.name) or pwd.getpwnam(home.name)
        return [
            User(entry.pw_name, entry.pw_uid, entry.pw_gid, os.path.normpath(entry.pw_dir))
            for entry in entries.values()
        ]

    def account(self, name_or_number: str) -> User | None:
        return next((user for user in self.accounts if name_or_number in (user.name, str(user.uid))), None)

    def listening_ports(self) -> set[int]:
        """Return the TCP ports on which a program listens.

        Only the beginning of each table in /proc/net is read, because the kernel lists the listening sockets first.
        """
        ports = set()
        for table in ("tcp", "tcp6"):
            for line in read_head(self.path(f"/proc/net/{table}")).splitlines():
                # A line begins like "0: 0100007F:0019 00000000:0000 0A": number, local end, remote end and state.
                columns = line.split()
                if columns[3:4] == [TCP_LISTEN]:
                    _, _, hex_port = columns[1].rpartition(":")
                    ports.add(int(hex_port, 16))
        return ports
