"""A group of Pacemaker's own agents, configured as the manual shows. The tests build on each other."""

import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from hamail.api.client import ControlClient
from hamail.services.dovecot.uid_reuse_guard import UID_GAP
from tests.cluster.ask import SOCKET
from tests.cluster.backups import Backups, serving
from tests.cluster.conftest import NAME, SAY, missing
from tests.lab import cluster, instruments, kernel, mail
from tests.lab.image import SOURCE
from tests.lab.lab import Lab, Missing
from tests.lab.node import Node
from tests.lab.oracle import Found
from tests.lab.waiting import until

pytestmark = pytest.mark.debian(13)

MAIL_RATE = 2.0
MAILS_MIN = 2 * len(mail.MAILBOXES)
USER = mail.MAILBOXES[0]


def manual_blocks() -> list[str]:
    section = (SOURCE / "docs/reference/migration.md").read_text().partition("## Keep Pacemaker's agents")[2]
    return re.findall(r"(?s)```toml\n(.*?)```", section)


def furnish(lab: Lab, node: Node) -> None:
    allow, resources = manual_blocks()
    resources = resources.replace("/dev/mapper/mail", "/dev/lun").replace("10.0.0.100", lab.addresses.vip)
    rest = lab.cluster_toml().partition("[groups.mail.resources.")[0]
    (node.root / "etc/hamail/cluster.toml").write_text(rest + resources)
    settings = node.root / "etc/hamail/node.toml"
    settings.write_text(settings.read_text().replace(cluster.ALLOW, allow))
    # Filesystem insists that modprobe exists. Unlike servers, the nodes have no kernel modules and so no kmod.
    if not os.path.lexists(modprobe := node.root / "usr/sbin/modprobe"):
        modprobe.symlink_to("/usr/bin/false")


class Pair(Backups):
    folder: Path

    def status(self) -> dict:
        return self.lab.status(cluster.WITNESS)

    def troubles(self) -> dict[str, dict]:
        return self.status()["groups"][0]["troubles"]

    def is_active_on(self, node: Node) -> bool:
        (group,) = self.status()["groups"]
        return (group["owner"], group["phase"]) == (node.name, "active")

    def doubt_about(self, node: Node) -> str:
        """Return why the spare fails its test, which this repeats."""
        ControlClient(f"/proc/{self.lab.nodes[cluster.WITNESS].init()}/root/{SOCKET}").reports()
        (group,) = self.status()["groups"]
        return next(candidate["doubt"] for candidate in group["candidates"] if candidate["node"] == node.name)

    def mailboxes(self) -> dict[str, list[Found]]:
        """Return what an IMAP client finds at the floating address."""
        with kernel.in_netns(instruments.netns(self.lab, "client")):
            found = {user: mail.fetch_all(self.lab.addresses.vip, 143, user) for user in mail.MAILBOXES}
        return {user: sorted(mails, key=lambda one: one.message_id) for user, mails in found.items()}


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    lab = Lab(f"{NAME[:7]}o", **SAY)
    try:
        lab.up(detection="5s", packages=("restic",), furnish=lambda node: furnish(lab, node))
        lab.wait_healthy()
        with serving(lab, tmp_path_factory.mktemp("repository")) as server:
            made = Pair(lab, server)
            made.folder = tmp_path_factory.mktemp("evidence")
            yield made
    except Missing as error:
        missing(error)
    finally:
        lab.down()


def test_a_power_cut_loses_no_acknowledged_mail(pair: Pair) -> None:
    lab, old, new = pair.lab, pair.active, pair.spare
    with (
        instruments.recorder(lab, pair.folder / "evidence.jsonl") as recorder,
        instruments.mail_load(lab, pair.folder / "mail.jsonl", MAIL_RATE) as load,
    ):
        until(lambda: load.progress().acknowledged >= MAILS_MIN, "mail is accepted")
        lab.cut(old.name)
        until(lambda: pair.is_active_on(new), "the spare has taken over")
        before = load.progress().acknowledged
        lab.on(old.name)
        until(lambda: load.progress().acknowledged >= before + MAILS_MIN, "mail is accepted again")
        lab.wait_healthy()
        verdict = mail.verdict(load, load.stop(), lambda script: new.run(script).stdout)
        evidence = recorder.read()
    assert verdict.passed and verdict.acknowledged >= 2 * MAILS_MIN, verdict
    assert evidence.conclusive() and not evidence.overlaps(), evidence.holds
    for component in ("mount", "postfix", "dovecot", f"vip {lab.addresses.vip}"):
        assert evidence.spans(old.name, component) and evidence.spans(new.name, component), component
    assert evidence.active_nodes(evidence.until - 10**9) == (new.name,)


def test_the_services_do_not_inherit_the_priority_of_hamail(pair: Pair) -> None:
    for program in ("master", "dovecot"):
        pid = pair.active.run(f"pgrep -ox {program}").stdout.strip()
        niceness, score = pair.active.run(f"ps -o ni= {pid}; cat /proc/{pid}/oom_score_adj").stdout.split()
        assert int(niceness) >= 0 and int(score) >= 0


def test_a_spare_on_which_postfix_would_not_start_is_reported(pair: Pair) -> None:
    """Without the storage, Pacemaker's agent gives the same answers as on a healthy spare."""
    spare = pair.spare
    assert not pair.doubt_about(spare)
    spare.run("cp /etc/postfix/master.cf /root; echo 'broken inet' >>/etc/postfix/master.cf")
    until(lambda: "master.cf" in pair.doubt_about(spare), "the spare fails its test")
    spare.run("cp /root/master.cf /etc/postfix")
    until(lambda: not pair.doubt_about(spare), "the spare passes its test")


def test_the_mail_is_backed_up_and_restored(pair: Pair) -> None:
    saved = pair.mailboxes()
    assert all(saved.values())
    pair.set_up()
    until(lambda: pair.record(kind="job").get("ended_at"), "the first backup has ended")
    assert pair.record()["tested_at"]

    pair.active.run(["doveadm", "expunge", "-u", USER, "mailbox", "INBOX", "all"])
    assert not pair.mailboxes()[USER]
    assert pair.ctl_json(f"restore {USER} --in-place --yes")["restored"] == len(saved[USER])
    assert pair.mailboxes() == saved

    node = pair.active
    node.run("rm -r /srv/mail/box/*")
    assert not any(pair.mailboxes().values())
    pair.ctl("restore --all --yes")
    assert pair.mailboxes() == saved
    assert pair.is_active_on(node) and pair.status()["unfinished"] == []
    status = node.run(f"doveadm -f flow mailbox status -u {USER} uidnext INBOX").stdout
    assert int(status.partition("uidnext=")[2].split()[0]) > UID_GAP, "no UID is used twice"
    until(lambda: not pair.troubles(), "no trouble is left")


def test_a_postfix_that_runs_but_refuses_all_mail_is_an_outage(pair: Pair) -> None:
    """Pacemaker's agent finds nothing wrong with it."""
    pair.active.run("postconf smtpd_recipient_restrictions=no_such_restriction; postfix reload")
    pair.ctl("switchover mail --dry-run", code=None)  # This runs the thorough monitors now.
    until(lambda: pair.troubles().get("postfix", {}).get("outage"), "status shows the outage")
