"""doctor on the files that `init` leaves, and on what goes wrong with them later."""

from dataclasses import replace
from pathlib import Path

import pytest

from hamail.admin.doctor import node_differences
from hamail.admin.doctor.checklist import run_checks
from hamail.core.model.machine_facts import Account, DovecotSurvey, unpack_survey
from hamail.services.base.checks import Verdict
from hamail.services.dovecot.mailbox_paths import UserListing
from hamail.services.dovecot.stray_mail import stray_mail_problem
from hamail.services.mail import facts as mail_facts
from tests.unit.admin.doctor.support import SPEC, VIP, findings, machine
from tests.unit.services.mail.mail_server_support import DOVECOT_CONF, MAIN_CF, MASTER_CF, Server

pytestmark = pytest.mark.needs("postconf", "doveconf")
SYSTEM_USERS = "mail_location = maildir:~/Maildir\nuserdb {\ndriver = passwd\n}\n"


@pytest.fixture
def pair(tmp_path: Path) -> list[Server]:
    return [Server(tmp_path / name, f"{VIP}/24") for name in ("n1", "n2")]


def complaints(pair: list[Server], check: str = "") -> list[str]:
    facts, usual = [], machine("n1")
    for server in pair:
        smtp, imap = mail_facts.with_ports_and_surveys(
            tuple(SPEC.groups.values()), usual.postfix, usual.dovecot, replace(server.host)
        )
        facts.append({"postfix": smtp, "dovecot": imap})
    lines = [line for line in run_checks(findings(*facts), ("postfix", "dovecot")) if line.verdict is not Verdict.OK]
    return [f"{line.verdict} {line.check} {line.subject}" for line in lines if check in line.check]


@pytest.mark.slow
def test_doctor_agrees_with_init_until_something_changes(pair: list[Server]) -> None:
    for server in pair:
        server.add_user("anna", 1000)
        server.add(DOVECOT_CONF, SYSTEM_USERS)
        server.add(MAIN_CF, "content_filter = smtp:[127.0.0.1]:10024\n")
        server.listen(10024)
    assert {"fail postfix-queue n1", "fail dovecot-mailboxes n2", "warn postfix-source n1"} <= set(complaints(pair))
    for server in pair:
        server.convert()
    assert complaints(pair) == []
    pair[0].add_user("new", 1001)
    pair[1].path("/proc/net/tcp").unlink()
    pair[1].add(MASTER_CF, "  -o inet_protocols=all\n")
    *of_one_node, of_both = complaints(pair)
    assert of_one_node == ["warn postfix-source n2", "fail postfix-filters n2", "fail dovecot-mailboxes n1"]
    assert of_both.split()[:2] == ["fail", "dovecot-users"]


def test_a_queue_that_is_a_dangling_link(pair: list[Server]) -> None:
    pair[0].link("/var/spool/postfix")
    assert complaints(pair, "queue") == ["fail postfix-queue n2"]


def test_a_link_that_only_the_active_node_knows_of(pair: list[Server], monkeypatch: pytest.MonkeyPatch) -> None:
    answers = {
        pair[0].root: UserListing({"a@x": {"home": "/var/vmail/x/a"}}),
        pair[1].root: UserListing(problem="not running"),
    }
    monkeypatch.setattr("hamail.services.dovecot.mailbox_paths.list_users", lambda host, *_: answers[host.root])
    for server in pair:
        server.add(DOVECOT_CONF, SYSTEM_USERS.replace("passwd", "passwd-file"))
    pair[0].link("/var/vmail")
    assert complaints(pair, "mailboxes") == ["fail dovecot-mailboxes n2"]
    pair[1].link("/var/vmail")
    assert complaints(pair, "mailboxes") == []


@pytest.mark.parametrize("where", ["", "/srv/mail"], ids=["new user", "linked on the other node only"])
def test_mail_out_of_reach_is_reported_to_the_agent(tmp_path: Path, where: str, expect_message) -> None:
    server = Server(tmp_path)
    server.add_user("anna", 1000)
    server.add(DOVECOT_CONF, SYSTEM_USERS)
    assert not stray_mail_problem(DOVECOT_CONF, "/srv/mail", server.host)
    server.add(f"{where}/home/anna/Maildir/new/1", "Subject: hello\n")
    expect_message(stray_mail_problem(DOVECOT_CONF, "/srv/mail", server.host), "/home/anna/Maildir")


def test_mbox_needs_its_own_setting_to_be_synced(pair: list[Server]) -> None:
    for server in pair:
        server.add(DOVECOT_CONF, "mail_location = mbox:/var/vmail/%u\n")
    pair[0].add(DOVECOT_CONF, "mail_nfs_storage = yes\n")
    assert complaints(pair, "fsync") == ["warn dovecot-fsync n2"]
    pair[0].add(DOVECOT_CONF, "protocol imap {\nmail_nfs_storage = no\n}\n")
    assert len(complaints(pair, "fsync")) == 2


@pytest.mark.parametrize(("name", "verdict"), [("_rspamd", "ok"), ("vmail", "fail")])
def test_ids_may_differ_for_a_filter_that_keeps_its_files_on_the_node(name: str, verdict: str) -> None:
    facts = ({"users": {name: Account(uid=number, gid=number)}, "groups": {name: number}} for number in (110, 111))
    assert {opinion.verdict for opinion in node_differences.check_users(findings(*facts))} == {verdict}


def test_links_are_not_searched_on_network_storage_whatever_its_name(tmp_path: Path) -> None:
    server, usual = Server(tmp_path), machine("n1")
    server.add("/proc/self/mountinfo", "")
    server.path("/proc/self/mountinfo").write_text("40 1 0:50 / /srv/Büro\\040mail rw - nfs4 far:/mail rw\n")
    for link in ("/srv/Büro mail/box", "/srv/local/box"):
        server.link(link)
    _, imap = mail_facts.with_ports_and_surveys(tuple(SPEC.groups.values()), None, usual.dovecot, server.host)
    assert list(unpack_survey(imap.settings, DovecotSurvey).links) == ["/srv/local/box"]
