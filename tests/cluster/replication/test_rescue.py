"""The manual's recipe brings back the mail that only a diverged disk has."""

import imaplib
import re
import shutil
import smtplib
from pathlib import Path

from tests.cluster.databases import PATIENCE_S
from tests.cluster.two_sites import TwoSites, two_sites
from tests.lab.cluster import WITNESS
from tests.lab.instruments import netns
from tests.lab.kernel import in_netns

GUIDE = Path(__file__).parents[3] / "docs/reference/copies.md"
USER = "rescued@example.test"
TIME = r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d UTC"


def send(pair: TwoSites, node: str, subject: str) -> None:
    with in_netns(netns(pair.lab, "client")), smtplib.SMTP(pair.lab.addresses.v4(node), 25, "client.test", 60) as smtp:
        smtp.sendmail("a@client.test", USER, f"Subject: {subject}\r\n\r\ntext\r\n")


def mails(pair: TwoSites, node: str) -> dict[tuple[str, int, int], str]:
    """Return the subjects that a mail client sees, by folder, UIDVALIDITY and UID."""
    found = {}
    with in_netns(netns(pair.lab, "client")), imaplib.IMAP4(pair.lab.addresses.v4(node), timeout=60) as imap:
        imap.login(USER, "any")
        for folder in (line.decode().split()[-1] for line in imap.list()[1]):
            imap.select(folder, readonly=True)
            validity = int(imap.response("UIDVALIDITY")[1][0])
            parts = imap.uid("FETCH", "1:*", "(BODY.PEEK[HEADER.FIELDS (SUBJECT)])")[1]
            for head, text in (part for part in parts if isinstance(part, tuple)):
                found[folder, validity, int(re.search(rb"UID (\d+)", head)[1])] = text.decode().split()[1]
    return found


def deliver(pair: TwoSites, node: str, *subjects: str) -> None:
    for subject in subjects:
        send(pair, node, subject)
    pair.patiently(lambda: set(subjects) <= set(mails(pair, node).values()), f"{subjects} are delivered")


def copy_on(pair: TwoSites, node: str) -> dict:
    return next((copy for copy in pair.group(WITNESS).get("copies", ()) if copy["node"] == node), {})


def test_the_recipe_rescues_every_acknowledged_mail_and_reuses_no_uid() -> None:
    pack, merge = re.findall(r"```sh\n(.*?)```", GUIDE.read_text().partition("## Rescue")[2], flags=re.DOTALL)
    with two_sites(0) as pair:
        lab, old, new = pair.lab, pair.nodes["n1"], pair.nodes["n2"]
        assert pair.active == "n1"
        deliver(pair, "n1", "kept", "deleted")
        lab.cut("n2")
        pair.patiently(lambda: copy_on(pair, "n2").get("current") is False, "the copy is old")
        deliver(pair, "n1", "lost1", "lost2")
        old.run(f"doveadm mailbox create -u {USER} Sent; echo Subject: sent | doveadm save -u {USER} -m Sent")
        old.run("postconf defer_transports=lmtp; sync; postfix reload")
        send(pair, "n1", "queued")
        before = mails(pair, "n1")
        assert "queued" not in before.values()

        lab.cut("n1")
        lab.on("n2")
        pair.patiently(lambda: "only-old-copy mail" in pair.alerts(WITNESS), "only the old copy is left")
        said = pair.ctl("n2", "copies use mail n2 --yes", timeout_s=PATIENCE_S).stdout
        print(said)
        pair.ctl("n2", "fence confirm n1 --i-know-it-is-off n1", timeout_s=PATIENCE_S)
        pair.until_active("n2", PATIENCE_S)
        deliver(pair, "n2", "new1", "new2")
        new.run(f"doveadm expunge -u {USER} mailbox INBOX subject deleted")
        between = mails(pair, "n2")
        assert sorted(between.values()) == ["kept", "new1", "new2"]

        lab.on("n1")
        pair.patiently(lambda: "copy-diverged" in str(pair.alerts(WITNESS)), "the old disk is diverged")
        old.run(["sh", "-ec", pack.replace("/dev/vg/mail", "/dev/lun")], timeout_s=PATIENCE_S)
        shutil.copy(old.root / "var/tmp/old.tar", new.root / "var/tmp")
        new.run(["sh", "-ec", re.sub(TIME, re.search(TIME, " ".join(said.split()))[0], merge)], timeout_s=PATIENCE_S)
        pair.patiently(lambda: "queued" in mails(pair, "n2").values(), "the old queue is delivered")
        after = mails(pair, "n2")
        assert sorted(after.values()) == ["kept", "lost1", "lost2", "new1", "new2", "queued", "sent"]
        for seen in (before, between):
            assert all(after.get(uid, subject) == subject for uid, subject in seen.items()), (seen, after)

        pair.ctl("n2", "copies seed mail n1 --yes", timeout_s=PATIENCE_S)
        pair.until_whole()
