"""All mail and the databases come back from a backup, on a running pair and on new machines.

HAMAIL_MAILS adds that many mails before all machines are lost. HAMAIL_RESTIC names the restic program for the nodes.
"""

import json
import os
import re
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from tests.cluster.backups import Backups, serving
from tests.cluster.conftest import NAME, SAY, missing
from tests.lab import ordinary, profile
from tests.lab.clients import Folder, message
from tests.lab.cluster import MAIL_NODES
from tests.lab.image import SOURCE
from tests.lab.lab import Lab, Missing
from tests.lab.node import Node
from tests.lab.ordinary import until
from tests.lab.profile import Profile, address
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
HOLD = """#!/bin/sh
if [ "$4" = hold ] && rm /run/hold 2>/dev/null; then echo $PPID >/run/held; exec sleep 600; fi
exec /usr/sbin/postsuper.real "$@"
"""
FILL = """
import os, sys
for number in range(int(sys.argv[2])):
    path = f"{sys.argv[1]}/cur/{1700000000 + number}.M1P1.lab:2,S"
    open(path, "w").write(f"Subject: {number}\\n\\n{os.urandom(1500).hex()}\\n")
    os.chown(path, *os.stat(sys.argv[1])[4:6])
"""


class Site(Backups):
    """A pair that was an ordinary server, with what its users see."""

    profile: Profile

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
        return next(iter(administrator.ask(self.lab, "n3", "status").get("groups", ())), {})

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
    """The host lends its restic, which saves building another layer for each profile."""
    ordinary.furnish(lab, node, chosen)
    shutil.copy(os.environ.get("HAMAIL_RESTIC") or shutil.which("restic"), node.root / "usr/bin/restic")


@contextmanager
def machines(lab: Lab, chosen: Profile, folder: Path, storage: str = "lun") -> Iterator[Site]:
    try:
        options = {"profile": chosen, "lun_bytes": DISK_BYTES, "storage": storage}
        lab.up(hamail=False, furnish=lambda node: furnish(lab, node, chosen), volatile=True, **options)
        with serving(lab, folder) as server:
            site = Site(lab, server)
            site.profile = chosen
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
        until(lambda: site.record().get("tested_at"), "the first backup is made")
        yield site


def damage(site: Site) -> int:
    """Make changes that a restore has to undo, and return the highest UID that a client has seen."""
    uid = site.deliver("newer")
    site.active.run(["doveadm", "expunge", "-u", site.profile.users[0], "mailbox", "Sent", "all"])
    site.sql("webmail", "DELETE FROM contacts")
    site.sql("mail", f"DELETE FROM users WHERE email = '{site.profile.users[1]}'")
    return uid


def check(site: Site, mails: dict, contacts: str, seen_uid: int) -> None:
    assert mails_of(site.folders()) == mails
    assert site.contacts() == contacts
    assert site.folders()["INBOX"].uidnext > seen_uid
    assert ordinary.clients(site.lab, site.profile, floating=True)[0].folders(site.profile.users[1])


@pytest.mark.parametrize(("name", "storage"), [("postgresql", "lun"), ("mariadb", "lun"), ("maildir", "drbd-empty")])
def test_a_running_pair_goes_back_to_its_backup(name: str, storage: str, tmp_path: Path) -> None:
    with pair(name, tmp_path, storage) as site:
        mails, contacts, epoch = mails_of(site.folders()), site.contacts(), site.group()["epoch"]
        uid, damaged = damage(site), mails_of(site.folders())
        drill = site.ctl_json("drill restore --yes")
        assert drill["mails"] >= ordinary.MAILS_PER_USER and drill["databases"] == [name] * (name in SQL)
        assert site.record()["restore_s"] == drill["restore_ms"] / 1000
        site.ctl("restore --all", code=2)
        site.ctl("restore --all --dry-run")
        assert mails_of(site.folders()) == damaged

        done = site.ctl_json("restore --all --yes")
        print(f"mail was down for {done['outage_ms']} ms")
        check(site, mails, contacts, uid)
        assert site.until_whole()["epoch"] == epoch
        assert ordinary.waiting(site.active, site.profile) == [(ordinary.DEFERRED, "deferred")]
        site.active.run(f"grep -rq 'Subject: newer' {done['set_aside'][0]} && test -f {done['unpacked']}/etc/passwd")
        site.ctl("backup run")
        assert ".hamail-restore" not in site.restic("ls latest /srv --recursive")
        site.switch_over()
        check(site, mails, contacts, uid)
        assert site.deliver("afterwards") > uid


def interrupted(site: Site) -> None:
    """Start a restore, and return when it has replaced the mail."""
    node = site.active
    node.run("cd /usr/sbin; mv -n postsuper postsuper.real; cat >postsuper; chmod +x postsuper", input=HOLD)
    node.run("rm -f /run/held; touch /run/hold; systemd-run hamailctl restore --all --queue --yes")
    until(lambda: node.run("cat /run/held", check=False).stdout, "the restore has stopped mail")


def test_a_restore_is_completed_after_a_kill_and_a_power_cut(tmp_path: Path) -> None:
    with pair("postgresql", tmp_path) as site:
        mails, contacts, first = mails_of(site.folders()), site.contacts(), site.active
        uid = damage(site)
        first.run("postsuper -d ALL")
        interrupted(site)
        first.run("kill -KILL $(cat /run/held)")
        assert "restore --all" in site.ctl("status", code=None, node=first).stdout
        site.ctl("restore --all --yes", node=first)
        check(site, mails, contacts, uid)
        assert ordinary.waiting(first, site.profile) == [(ordinary.DEFERRED, "hold")]

        site.until_whole()
        uid = damage(site)
        interrupted(site)
        site.lab.cut(first.name)
        site.lab.on(first.name)
        until(lambda: (site.lab.status(first.name) or {}).get("quorum"), "the node is back")
        if site.ctl("restore --all --yes", code=None, node=first).returncode:
            site.ctl("restore --all --yes", node=site.lab.nodes[site.group()["owner"]])
        check(site, mails, contacts, uid)
        site.until_whole()
        kept = site.active.run("grep -rl --exclude='dovecot*' 'Subject: newer' /srv/mail/.hamail-restore").stdout
        assert len(kept.splitlines()) == 2, kept


def test_without_room_the_present_mail_goes_only_with_consent(tmp_path: Path) -> None:
    with pair("maildir", tmp_path) as site:
        node = site.active
        attachment = "0" * 32  # With such a name, the snapshot links the file instead of copying it.
        node.run(f"head -c 30M /dev/urandom >/home/alice/Maildir/{attachment}; useradd -m -u 2000 dave")
        site.spare.run("useradd -m -u 2000 dave")
        site.ctl("backup run")
        mails, uid = mails_of(site.folders()), damage(site)
        for one in (node, site.spare):
            site.ctl("storage adopt --yes", node=one)
        folder, damaged = node.run("stat -Lc '%U %a' /home/dave/Maildir").stdout, mails_of(site.folders())
        site.ctl("restore --all --yes", code=3)
        assert mails_of(site.folders()) == damaged
        site.ctl("restore --all --overwrite --yes")
        check(site, mails, "", uid)
        assert node.run("stat -Lc '%U %a' /home/dave/Maildir").stdout == folder
        site.switch_over()


class BareLab(Lab):
    """Its nodes have a profile's packages with Debian's own settings. Addresses and PDU are those of an old lab."""

    def __init__(self, old: Lab) -> None:
        super().__init__(f"{old.name[:-1]}n", **SAY)
        self._old_number, self._password = old._state()["number"], old.pdu_password_file.read_text()

    def _claim_number(self) -> int:
        self.folder.mkdir(parents=True, exist_ok=True)
        self._save(number=self._old_number)
        return self._old_number

    def start_server(self, name: str, *arguments: str) -> None:
        self.pdu_password_file.write_text(self._password)
        super().start_server(name, *arguments)

    def build(self, *arguments: object) -> list[Path]:
        installed, _configured, *below = super().build(*arguments)
        return [installed, *below]


def documented_steps() -> list[tuple[str, str]]:
    section = (SOURCE / "docs/recovery.md").read_text().partition("## All three machines are lost")[2]
    return re.findall(r"(?m)^(n\d)# (.*)", section)


def follow_the_manual(site: Site) -> None:
    said = ""
    for name, shown in documented_steps():
        command = shown
        if "..." in command or "DATE" in command:
            command = re.findall(rf"(?m)^  ({' '.join(command.split()[:2])} .*)", said)[-1]
        elif "TOKEN" in command:
            command = re.findall(rf"hamailctl join \S+ {command.split()[-1]}", said)[-1]
        elif "backup run" in command:
            until(lambda: site.ctl("is-active mail", code=None, node=site.lab.nodes["n1"]).returncode == 0, "mail runs")
            site.until_whole()
        command = command.replace("/dev/mapper/mail", "/dev/lun").replace("mkfs.ext4", "mkfs.ext4 -F -i 4096")
        asks = re.match("hamailctl (restore|init|join|config)", command)
        if "doctor" in command:
            administrator.check_doctor(site.lab, "n1", "")
        else:
            said += administrator.run(site.lab, name, command + " --yes" * bool(asks))


@pytest.mark.parametrize("name", ["maildir", "postgresql", "mariadb"])
def test_three_new_machines_become_the_lost_pair(name: str, tmp_path: Path) -> None:
    with pair(name, tmp_path) as site:
        if MAILS:
            other = site.profile.users[1]
            site.active.run(["doveadm", "mailbox", "create", "-u", other, "Many"])
            folder = site.active.run(["doveadm", "mailbox", "path", "-u", other, "Many"]).stdout.strip()
            site.active.run(["python3", "-c", FILL, folder, str(MAILS)], timeout_s=300)
        site.switch_over()
        site.ctl("backup run")
        mails, contacts, uid = mails_of(site.folders()), site.contacts(), site.deliver("newer")
        old, chosen = {one["id"] for one in json.loads(site.restic("snapshots --json"))}, site.profile
        secret, new_lab = site.server.secret(), BareLab(site.lab)
        new_lab._claim_number()

    with machines(new_lab, chosen, tmp_path) as site:
        for node in (site.lab.nodes[one] for one in MAIL_NODES):
            node.run("for user in vmail alice bob carol; do userdel $user; done; cat >/root/secret", input=secret)
        began_s = time.monotonic()
        follow_the_manual(site)
        print(f"a healthy pair with {MAILS} more mails after {time.monotonic() - began_s:.0f} s")
        check(site, mails, contacts, uid)
        assert old < {one["id"] for one in json.loads(site.restic("snapshots --json"))}
        site.switch_over()
        check(site, mails, contacts, uid)
        assert site.deliver("afterwards") > uid
        if MAILS:
            assert f"messages={MAILS}" in site.active.run(f"doveadm mailbox status -u {other} messages Many").stdout
