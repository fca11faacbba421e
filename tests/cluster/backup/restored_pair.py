"""A pair with mail, a queue, databases and backups, and the changes that a restore has to undo."""

import hashlib
import os
import re
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from tests.cluster.backups import Backups, lend_restic, serving
from tests.cluster.conftest import NAME, SAY, missing
from tests.lab import ordinary, profile
from tests.lab.clients import Folder, message
from tests.lab.image import SOURCE
from tests.lab.lab import Lab, Missing
from tests.lab.mailhost import SYSTEM_MAIL_QUEUE
from tests.lab.node import PGREP, Node
from tests.lab.profile import Profile, address
from tests.lab.waiting import until
from tests.profiles import administrator

MAILS = int(os.environ.get("HAMAIL_MAILS", "0"))
DISK_BYTES = (64 << 20) + MAILS * 8192
SQL = {"postgresql": "cd /; runuser -u postgres -- psql -XAt {} -c", "mariadb": "mariadb -N {} -e"}
WEBMAIL = {
    "postgresql": "PGPASSWORD=webmail psql -XAt -h 127.0.0.1 -U webmail webmail -c",
    "mariadb": "mariadb -N -h 127.0.0.1 -u webmail -pbrowser webmail -e",
}
# Things that an ordinary database has, and that a simple dump trips over.
ODDITIES = {
    "postgresql": """CREATE DATABASE "-a b='c" """,
    "mariadb": "CREATE DATABASE `-a b`; CREATE ROLE reader; GRANT SELECT ON mail.* TO reader; "
    "CREATE USER `o'dd`@localhost; GRANT reader TO `o'dd`@localhost; "
    "CREATE TABLE gone (a INT); GRANT SELECT ON gone TO `o'dd`@localhost; DROP TABLE gone",
}
# The command calls postsuper when the mail is in place and the databases are not.
GATE = """#!/bin/sh
if [ "$4" = hold ] && [ -e /run/gate ]; then
    echo $PPID >/run/waiting
    while [ -e /run/gate ]; do sleep 0.1; done
fi
exec /usr/sbin/postsuper.real "$@"
"""


class Site(Backups):
    """A pair that was an ordinary server, with what its users see."""

    profile: Profile
    newer: list[str]  # The digests of the mails that are newer than the backup, and that a restore must carry over.

    def folders(self) -> dict[str, Folder]:
        return ordinary.clients(self.lab, self.profile, floating=True)[0].folders(self.profile.users[0])

    def deliver(self, subject: str) -> int:
        """Return the UID of the new mail."""
        before, to = self.folders()["INBOX"].mails, address(self.profile.users[0])
        client = ordinary.clients(self.lab, self.profile, floating=True)[0]
        client.send(25, "friend@client.lab", to, message("friend@client.lab", to, subject))
        return until(lambda: self.folders()["INBOX"].mails.keys() - before.keys(), "the mail is delivered").pop()

    def sql(self, database: str, statement: str) -> None:
        if self.profile.name in SQL:
            self.active.run(f'{SQL[self.profile.name].format(database)} "$(cat)"', input=statement)

    def contacts(self) -> str:
        login = WEBMAIL.get(self.profile.name)
        return self.active.run(f"{login} 'SELECT email FROM contacts ORDER BY id'").stdout if login else ""

    def group(self) -> dict:
        return next(iter((self.lab.status("n3") or {}).get("groups", ())), {})

    def until_whole(self) -> dict:
        def whole() -> dict:
            group = self.group()
            able = [one for one in group.get("candidates", ()) if one["eligible"] and not one["doubt"]]
            well = group.get("phase") == "active" and len(able) == 2 and set(group["resources"].values()) == {"up"}
            return group if well and all(copy["current"] for copy in group.get("copies", ())) else {}

        return until(whole, "both servers can run mail")

    def switch_over(self) -> None:
        self.until_whole()
        self.ctl("switchover mail --yes")
        self.until_whole()


def mails_of(folders: dict[str, Folder]) -> dict:
    return {name: (one.uidvalidity, one.subscribed, one.mails) for name, one in folders.items()}


def furnish(lab: Lab, node: Node, chosen: Profile) -> None:
    ordinary.furnish(lab, node, chosen)
    lend_restic(node)


@contextmanager
def machines(
    lab: Lab, chosen: Profile, folder: Path, storage: str = "lun", disk_bytes: int = DISK_BYTES
) -> Iterator[Site]:
    try:
        options = {"profile": chosen, "lun_bytes": disk_bytes, "storage": storage}
        lab.up(hamail=False, furnish=lambda node: furnish(lab, node, chosen), volatile=True, **options)
        with serving(lab, folder) as server:
            site = Site(lab, server)
            site.profile = chosen
            site.newer = []
            yield site
    except Missing as error:
        missing(error)
    except Exception:
        for node in (node for node in lab.nodes.values() if node.powered):
            print(node.run("hamailctl status; hamailctl events | tail -n 25; journalctl -n 25", check=False).stdout)
        raise
    finally:
        lab.down()


@contextmanager
def pair(name: str, folder: Path, storage: str = "lun") -> Iterator[Site]:
    """Yield a pair with some mail, a mail in its queue, and backups."""
    lab, chosen = Lab(f"{NAME[:7]}w", **SAY), replace(profile.load(name), mount="/srv/mail", mounted=False)
    with machines(lab, chosen, folder, storage) as site:
        first, mirrored = lab.nodes["n1"], storage != "lun"
        first.run("mkfs.ext4 -q -F -i 4096 /dev/lun")
        client = ordinary.clients(lab, chosen, floating=False)[0]
        ordinary.fill(client, chosen.users[0])
        join = "{} --set-databases-aside --yes" + (" --device /dev/lun" if mirrored else "")
        administrator.make_pair(lab, chosen, options=["--drbd", "--shrink"] if mirrored else [], join=join)
        site.until_whole()
        site.sql("mail", ODDITIES.get(name, ""))
        ordinary.send_out(ordinary.clients(lab, chosen, floating=True)[0], first, ordinary.DEFERRED, "deferred")
        until(lambda: ordinary.waiting(first, chosen) == [(ordinary.DEFERRED, "deferred")], "a mail is deferred")
        site.set_up()
        # A run that a restore interrupts is repeated, and could then save the damage that a test has just done.
        until(lambda: site.record(kind="job").get("ended_at"), "the first backup has run to its end")
        assert site.record()["tested_at"]
        yield site


def damage(site: Site) -> int:
    """Make changes that a restore has to undo, and return the highest UID that a client has seen."""
    uid = site.deliver("newer")
    site.active.run(["doveadm", "expunge", "-u", site.profile.users[0], "mailbox", "Sent", "all"])
    site.sql("webmail", "DELETE FROM contacts")
    site.sql("mail", f"DELETE FROM users WHERE email = '{site.profile.users[1]}'")
    site.newer.append(site.folders()["INBOX"].mails[uid].digest)
    return uid


def check(site: Site, mails: dict, contacts: str, seen_uid: int) -> None:
    now = site.folders()
    inbox = now["INBOX"].mails
    newer = [inbox.pop(uid).digest for uid in inbox.keys() - mails["INBOX"][2].keys()]
    for name in now.keys() | mails.keys():
        found = mails_of(now).get(name)
        assert found == mails.get(name), (name, found, mails.get(name))
    assert sorted(newer) == sorted(site.newer)
    assert site.contacts() == contacts
    assert site.folders()["INBOX"].uidnext > seen_uid
    assert ordinary.clients(site.lab, site.profile, floating=True)[0].folders(site.profile.users[1])


@contextmanager
def sending(site: Site) -> Iterator[None]:
    """Send mail during the block, until the first is acknowledged after it. Then wait until all of it is delivered."""
    client = ordinary.clients(site.lab, site.profile, floating=True)[0]
    recipient = address(site.profile.users[0])
    acknowledged = []
    ended = threading.Event()

    def send() -> None:
        while not ended.wait(0.5):
            subject = f"sent-{os.urandom(6).hex()}"
            with suppress(OSError):  # This includes the errors of SMTP.
                client.send(25, "friend@client.lab", recipient, message("friend@client.lab", recipient, subject))
                acknowledged.append(subject)

    def delivered() -> dict[str, list[str]]:
        with client.imap(site.profile.users[0]) as imap:
            imap.select("INBOX", readonly=True)
            texts = [part[1] for part in imap.uid("FETCH", "1:*", "BODY.PEEK[]")[1] if isinstance(part, tuple)]
        found = {}
        for text in texts:
            for subject in re.findall(r"Subject: (sent-\w+)", text.decode(errors="replace")):
                found.setdefault(subject, []).append(hashlib.sha256(text).hexdigest())
        return found

    def has_all() -> bool:
        site.active.run("postqueue -f", check=False)
        return delivered().keys() >= set(acknowledged)

    with ThreadPoolExecutor(1) as pool:
        sender = pool.submit(send)
        try:
            yield
            count = len(acknowledged)
            until(lambda: len(acknowledged) > count, "mail is accepted")
        finally:
            ended.set()
            sender.result()
    until(has_all, "all acknowledged mail is delivered")
    found = delivered()
    print(f"{len(acknowledged)} mails were acknowledged")
    assert all(len(digests) == 1 for digests in found.values())
    site.newer += [digest for (digest,) in found.values() if digest not in site.newer]


def documented_commands(heading: str) -> list[str]:
    """The chapter on emergencies shows commands after a prompt, and its reference page in numbered lists."""
    text = "".join((SOURCE / "docs" / page).read_text() for page in ("11-emergencies.md", "reference/recovery.md"))
    section = text.partition(f"# {heading}\n")[2].partition("\n#")[0]
    commands = re.findall(r"(?m)^n\d# (.*)", section) or re.findall(r"(?m)^\d+\. Run `([^`]+)`", section)
    assert commands
    return commands


def follow(node: Node, heading: str) -> None:
    """Run the commands of a section of the manual."""
    for shown in documented_commands(heading):
        command = shown.replace("/dev/mapper/mail", "/dev/lun").replace("mkfs.ext4", "mkfs.ext4 -F -i 4096")
        print(node.run(command + " --yes" * command.startswith("hamailctl"), timeout_s=300).stdout)


def begin_restore(node: Node) -> None:
    """Start a restore in the unit "login", and return when it waits with its work half done. /run/gate holds it."""
    node.run("cd /usr/sbin; mv -n postsuper postsuper.real; cat >postsuper; chmod +x postsuper", input=GATE)
    node.run("rm -f /run/waiting; touch /run/gate")
    node.run("systemd-run --collect --unit=login hamailctl restore --all --queue --yes")
    until(lambda: node.run("cat /run/waiting", check=False).stdout, "the restore has stopped mail")


def mail_processes(node: Node) -> list[str]:
    """Return the working directory of each master of Postfix and Dovecot, without the relay of system mail.

    The paths are needed, because Dovecot's agent is also called dovecot.
    """
    masters = f"{PGREP} -f '^/usr/(sbin/dovecot|lib/postfix/sbin/master)'"
    folders = node.run(f"for pid in $({masters}); do readlink /proc/$pid/cwd; done", check=False).stdout.splitlines()
    return [folder for folder in folders if folder != SYSTEM_MAIL_QUEUE]


def first_advice(site: Site, node: Node) -> str:
    """Wait until `status` on the node begins with an interrupted command, and return its advice."""

    def advice() -> str:
        status = site.lab.status(node.name) or {}
        interrupted = [work for work in status.get("unfinished", ()) if not work["running"]]
        return status["alerts"][0]["next_step"] if interrupted and status["quorum"] else ""

    step = until(advice, "status names the unfinished work")
    shown = site.ctl("status", code=1, node=node).stdout
    assert step in "".join(shown.splitlines()[:4]), shown
    return step
