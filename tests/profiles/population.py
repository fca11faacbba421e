"""Fills a lab's mail server with many users, their mail, and the administrator's files. A seed decides all of it."""

import base64
import random
import shutil

from tests.lab.node import Node
from tests.lab.profile import DOMAIN, Profile

PILE = "/var/tmp/pile"  # It has one Maildir for each user, from which the mail is imported.
SIZES = {1_500: 40, 6_000: 30, 25_000: 20, 120_000: 9, 1_500_000: 1}  # The percentage of mails near each size.
FOLDERS = ("Sent", "Drafts", "Junk", "Trash", "Archive.2025", "Archive.2026", "Old letters", "Entw&APw-rfe", "Lists")
FLAGS = ("", "S", "S", "S", "RS", "FS", "PS")
LIMIT_S = 3600
ADD_SYSTEM_USERS = 'for user in "$@"; do useradd --create-home "$user"; done'
ADD_VIRTUAL_USERS = """for user in "$@"; do
    home=${user#*@}/${user%@*}
    echo "$user:{PLAIN}secret:5000:5000::/var/vmail/$home::" >>/etc/dovecot/users
    echo "$user $home/" >>/etc/postfix/vmailbox
done; postmap /etc/postfix/vmailbox; doveadm reload"""


def user_names(profile: Profile, count: int) -> list[str]:
    return [f"user{number}@{DOMAIN}" if "@" in profile.users[0] else f"user{number}" for number in range(count)]


def add_users(server: Node, users: list[str]) -> None:
    script = ADD_VIRTUAL_USERS if "@" in users[0] else ADD_SYSTEM_USERS
    server.run(["sh", "-ec", script, "-", *users], timeout_s=LIMIT_S)


def import_command(user: str, source: str) -> str:
    """Return the command that copies the pile of `source` into a user's mailbox."""
    return f"doveadm import -u {user} maildir:{PILE}/{source} '' all"


def add_mail(server: Node, users: list[str], mails: int, chance: random.Random) -> None:
    """The first user has a tenth of the mails. The others have unequal shares of the rest."""
    filler = base64.encodebytes(chance.randbytes(4 * max(SIZES)))
    weights = [chance.lognormvariate(0, 1) for _ in users[1:]]
    owners = [users[0]] * (mails // 10) + chance.choices(users[1:], weights, k=mails - mails // 10)
    folders = {user: chance.sample(FOLDERS, chance.randint(1, len(FOLDERS))) for user in users}
    for number, user in enumerate(owners):
        maildir = server.root / PILE[1:] / user
        folder = maildir if chance.random() < 0.5 else maildir / f".{chance.choice(folders[user])}"
        for part in ("cur", "new", "tmp"):
            (maildir / part).mkdir(parents=True, exist_ok=True)
            (folder / part).mkdir(parents=True, exist_ok=True)
        size = int(chance.choices([*SIZES], [*SIZES.values()])[0] * chance.uniform(0.5, 1.5))
        head = f"From: friend@client.lab\nSubject: pile-{number}\nMessage-ID: <{number}@pile.lab>\n\n".encode()
        start = chance.randrange(len(filler) - size)
        file = folder / f"cur/{1_700_000_000 + number}.M{number}P1.old:2,{chance.choice(FLAGS)}"
        file.write_bytes(head + filler[start : start + size] + b"\n")
    script = f"chmod -R a+rwX {PILE}\n" + "\n".join(import_command(user, user) for user in sorted(set(owners)))
    server.run(["sh", "-e"], input=script, timeout_s=LIMIT_S)
    for user in set(owners) - {users[0]}:
        shutil.rmtree(server.root / PILE[1:] / user)


def add_files(server: Node, count: int, chance: random.Random) -> None:
    """Write a fifth of the files to /etc, and the others to /opt."""
    for number in range(count):
        top = "etc/panel" if number % 5 == 0 else f"opt/tool{number % 3}"
        lines = (f"key{line} = {chance.random()}\n" for line in range(int(chance.lognormvariate(4, 1))))
        file = server.root / top / f"part{chance.randrange(1 + count // 40)}/file{number}.conf"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("".join(lines))
