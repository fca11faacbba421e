"""The ordinary mail servers in `profiles/`: what each one needs and how its users reach it."""

import tomllib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

PROFILES = Path(__file__).parent / "profiles"
PASSWORD = "secret"  # of every user, as in common.sh
DOMAIN = "example.test"


@dataclass(frozen=True)
class Profile:
    """The keys of a profile.toml."""

    name: str
    users: Sequence[str]  # login names
    packages: Sequence[str] = ()  # besides Postfix and Dovecot
    units: Sequence[str] = ()  # further services of a mail server
    local_ports: Sequence[int] = ()  # where those services listen once they are ready
    smtp: int = 25  # for incoming mail
    submission: int = 0  # for outgoing mail; 0: users call sendmail on the server
    imap: int = 143
    pop3: int = 0
    families: Sequence[int] = (4,)  # of the floating addresses
    proxy: bool = False  # clients connect to HAProxy, which runs on the witness
    mount: str = "/srv/mail"
    mounted: bool = False  # the first server already has the LUN there, through fstab
    postfix: Sequence[str] = ("/etc/postfix",)  # all instances; the last one sends to the outside
    incoming_headers: Sequence[str] = ()  # patterns that show that the filters have seen a mail
    outgoing_headers: Sequence[str] = ()
    sieve: bool = False  # users have a script that files newsletters
    housekeeping: str = ""  # a shell command that has run on the filled mailboxes

    def files(self) -> list[Path]:
        """Everything that the server's configuration is made from."""
        own = (file for file in (PROFILES / self.name).iterdir() if file.name != "profile.toml")
        return [PROFILES / "common.sh", *sorted(own)]


def address(user: str) -> str:
    return user if "@" in user else f"{user}@{DOMAIN}"


def names() -> list[str]:
    return sorted(file.parent.name for file in PROFILES.glob("*/profile.toml"))


def load(name: str) -> Profile:
    return Profile(name, **tomllib.loads((PROFILES / name / "profile.toml").read_text()))
