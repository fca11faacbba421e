"""Backups and restores of a single server, on real nodes. The tests build on each other.

One server has system users with their mail in their homes. The other has virtual users in a database, their mail on a
disk of its own, and a spam filter.
"""

import json
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from tests.cluster import backups
from tests.cluster.single import kit
from tests.lab import ordinary, profile
from tests.lab.clients import Client
from tests.lab.lab import Lab
from tests.lab.node import Node
from tests.lab.waiting import until

REFUSED = 3
FIRST_BACKUP_S = 600
ALERT_S = 150
PROFILES = {"homes": kit.SYSTEM_USERS, "virtual": profile.load("sql")}
LEARNT = "/var/lib/rspamd/learnt"
OTHER_FILES = """
mkdir -p /srv/archive/Maildir/cur /srv/archive/Maildir/new /srv/archive/Maildir/tmp
echo '3 V1 N2' >/srv/archive/Maildir/dovecot-uidlist
for home in /home/*/; do test ! -d $home || echo draft >$home/thesis.txt; done
test ! -d /var/lib/rspamd || install -o _rspamd /etc/hostname /var/lib/rspamd/learnt
"""
OTHER_STATES = "find /srv/archive /home -mindepth 2 -path '/home/*/Maildir' -prune -o -printf '%p %i %C@\\n' | sort"


@dataclass
class Site:
    lab: Lab
    mail: profile.Profile
    repository: backups.RestServer

    @property
    def server(self) -> Node:
        return self.lab.nodes["n1"]

    @property
    def client(self) -> Client:
        return kit.client_of(self.lab, self.mail)

    @property
    def user(self) -> str:
        return self.mail.users[0]

    def run(self, command: str, code: int = 0) -> str:
        done = self.server.run(command, check=False, timeout_s=kit.COMMAND_S)
        print(f"# {command}\n{done.stdout}{done.stderr}")
        assert done.returncode == code
        return done.stdout

    def record(self) -> dict[str, Any]:
        return json.loads(self.server.run("cat /.hamail-jobs/backup.backup.json", check=False).stdout or "{}")

    def inbox(self) -> list[str]:
        return sorted(kit.subjects(self.client, self.user))

    def next_uid(self) -> int:
        return int(self.run(f"doveadm mailbox status -u {self.user} uidnext INBOX").rpartition("=")[2])

    def delete_some_mail(self) -> None:
        self.run(f"doveadm expunge -u {self.user} mailbox INBOX subject old-0-1")

    def expect_good_backup(self) -> None:
        self.run("hamailctl backup run")

        def alerts() -> list[str]:
            names = (alert["name"] for alert in kit.status(self.server)["alerts"])
            return [name for name in names if name.startswith(("backup", "mail-"))]

        until(lambda: not alerts(), "no alert about backups or lost mail is left", ALERT_S)


@pytest.fixture(
    scope="module",
    params=[pytest.param(name, marks=pytest.mark.xdist_group(f"single backups, {name}")) for name in PROFILES],
)
def site(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    mail = PROFILES[request.param]
    with kit.single_server(mail, bare=False) as lab, backups.serving(lab, tmp_path_factory.mktemp("rest")) as server:
        site = Site(lab, mail, server)
        backups.lend_restic(site.server)
        site.run(OTHER_FILES)
        yield site


def test_the_first_backup_runs_by_itself_and_is_proven(site: Site) -> None:
    site.run("hamailctl backup setup /var/backups/mail --yes", REFUSED)
    site.run(f"hamailctl backup setup {site.repository.address()} --yes")
    until(lambda: site.record().get("tested_at"), "the first backup is tested", FIRST_BACKUP_S)
    record = site.record()
    assert record["tests_passed"] and not record["lacking"], record
    assert record["users"] == len(site.mail.users) and record["mails"] >= ordinary.MAILS_PER_USER * record["users"]
    saved = site.server.run("hamailctl backup restic ls latest").stdout.splitlines()
    assert not [path for path in saved if path.endswith("thesis.txt") or path.startswith("/.hamail-backup/tree/srv")]
    site.run("hamailctl drill restore --yes")


def test_a_user_gets_deleted_mail_back(site: Site) -> None:
    before = site.inbox()
    site.delete_some_mail()
    assert site.inbox() != before
    site.run(f"hamailctl restore {site.user} --in-place --yes")
    assert site.inbox() == before


def test_a_full_restore_touches_only_the_mail(site: Site) -> None:
    kit.deliver(site.client, "newer")
    before = site.inbox()
    site.delete_some_mail()
    site.run("systemd-run --unit bystander --working-directory /home sleep infinity")
    others = site.run(OTHER_STATES)
    queued = ordinary.waiting(site.server, site.mail)
    site.run("hamailctl restore --all --yes")
    assert site.inbox() == before and site.next_uid() > 1_000_000
    assert site.run(OTHER_STATES) == others
    assert {to for to, _ in ordinary.waiting(site.server, site.mail)} == {to for to, _ in queued}
    site.run("systemctl is-active bystander")
    kit.deliver(site.client, "afterwards")
    site.expect_good_backup()


def test_reclaim_raises_only_the_uids_of_the_mail(site: Site) -> None:
    others = site.run(OTHER_STATES)
    before = site.next_uid()
    site.run("hamailctl storage reclaim --yes")
    kit.deliver(site.client, "reclaimed")  # Until a mailbox changes, Dovecot answers from its list index.
    assert site.next_uid() > before + 1_000_000 and site.run(OTHER_STATES) == others


def test_a_new_machine_becomes_the_single_server(site: Site) -> None:
    site.run("hamailctl backup run")
    before = site.inbox()
    secret = site.server.run("cat /etc/hamail/secrets/backup").stdout
    site.run("test ! -d /var/vmail || (hamailctl stop mail --yes && find /var/vmail -mindepth 1 -delete && sync)")
    ordinary.reinstall(site.lab, site.server, site.mail)
    backups.lend_restic(site.server)
    site.server.run("umask 077; cat >/root/secret", input=secret)
    if site.mail.mounted:
        site.run("mariadb -e 'DELETE FROM mail.users'")
    restore = "hamailctl restore --all --secret /root/secret --yes"
    site.run(restore)
    done = json.loads(site.run(f"{restore} --json"))  # It can be repeated until mail has been started.
    for command in done["commands"]:
        site.run(command if shlex.split(command)[0] == "systemctl" else f"{command} --yes")
        if command == done["commands"][0]:
            ordinary.wait_for_filters(site.server, site.mail)
            site.run(restore, REFUSED)
    assert set(before) <= set(site.inbox())
    assert not site.mail.mounted or site.run(f"stat -c %U {LEARNT}").strip() == "_rspamd"
    kit.deliver(site.client, "on the new machine")
    site.expect_good_backup()
