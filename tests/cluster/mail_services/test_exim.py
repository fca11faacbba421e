"""Debian's Exim becomes a pair by the steps in docs/reference/services.md."""

import re
import shutil
import smtplib
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests import ROOT
from tests.cluster.conftest import NAME, SAY, missing
from tests.cluster.world import PATIENT_DETECTION
from tests.lab import apt, debian
from tests.lab.clients import TIMEOUT_S, message
from tests.lab.cluster import MAIL_NODES, NODES, WITNESS
from tests.lab.instruments import netns, other
from tests.lab.kernel import in_netns
from tests.lab.lab import Lab, Missing
from tests.lab.waiting import PATIENCE_S, until
from tests.profiles.administrator import SPEED_CHECK, ask

pytestmark = pytest.mark.debian(13)

GUIDE = ROOT / "docs/reference/services.md"
NOT_SERVED = "clients-not-served"
SENDER = "friend@client.lab"
FAR_DOMAIN = "far.test"  # The lab has no DNS, so mail to this domain stays in the queue.
REPLACE_POSTFIX = """
export DEBIAN_FRONTEND=noninteractive
apt-get -qy -o Dpkg::Options::=--force-unsafe-io purge 'postfix*' 'dovecot*'
apt-get -qy -o Dpkg::Options::=--force-unsafe-io install /root/exim/*.deb
useradd --create-home alice
"""


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    """Exim runs on n1 and n2, and hamail has neither certificates nor a state."""
    lab = Lab(f"{NAME[:7]}x", **SAY)
    try:
        *_, base = lab.build()
        apt.update(tmp_path / "lists", debian.chosen())
        (tmp_path / "exim").mkdir()
        apt.download(tmp_path / "lists", base, ["exim4-daemon-light"], tmp_path / "exim")
        lab.up(detection=PATIENT_DETECTION, hamail=False)
        for name in NODES:
            lab.run(name, "rm /etc/hamail/pki/*")
        for name in MAIL_NODES:
            shutil.copytree(tmp_path / "exim", lab.nodes[name].root / "root/exim")
            run_script(lab, name, REPLACE_POSTFIX)
            settings = {"eximconfig_configtype": "internet", "other_hostnames": "example.test"}
            configure_exim(lab, name, **settings, relay_nets=lab.addresses.v4("client"), local_interfaces="")
        yield lab
    except Missing as error:
        missing(error)
    finally:
        lab.down()


def run_script(lab: Lab, node: str, script: str) -> None:
    lab.nodes[node].run(["bash", "-e", "-c", script], timeout_s=PATIENCE_S, input="")


def configure_exim(lab: Lab, node: str, **settings: str) -> None:
    for name, value in settings.items():
        lab.run(node, f"sed -i \"s/^dc_{name}=.*/dc_{name}='{value}'/\" /etc/exim4/update-exim4.conf.conf")
    run_script(lab, node, "update-exim4.conf; systemctl restart exim4")


def follow_the_guide(lab: Lab) -> None:
    section = GUIDE.read_text().partition("## Exim and other mail servers")[2]  # not wording: a heading
    text = section.replace("/dev/mapper/mail", "/dev/lun").replace("10.0.0.100", lab.addresses.vip)
    stop_exim, copy_mail, link_mailboxes, group, start_hamail = re.findall(r"(?ms)^```\w+\n(.*?)^```$", text)
    for name in MAIL_NODES:
        run_script(lab, name, stop_exim)
    run_script(lab, "n1", copy_mail)
    for name in MAIL_NODES:
        run_script(lab, name, link_mailboxes)
    without_group = lab.cluster_toml().partition("[groups.mail]")[0]
    for node in lab.nodes.values():
        (node.root / "etc/hamail/cluster.toml").write_text(without_group + group)
    run_script(lab, "n1", "hamailctl pki create /root/pki; systemctl enable --now hamail-issuer.socket")
    for name in ("n2", WITNESS):
        shutil.copytree(lab.nodes["n1"].root / "root/pki" / name, lab.nodes[name].root / "root/pki" / name)
    for name in NODES:
        script = start_hamail.replace(" hamail-executor", "") if name == WITNESS else start_hamail
        run_script(lab, name, script.replace("NODE", name))
    for name in NODES:
        lab.run(name, "sync")  # A real server would have written its set-up to the disk long before a power cut.


def send(lab: Lab, host: str, subject: str) -> str:
    """Send one mail to Alice and one that stays in the queue, and return the subject."""
    with in_netns(netns(lab, "client")):
        smtp = smtplib.SMTP(host, local_hostname="client.lab", timeout=TIMEOUT_S)
    with smtp:
        for recipient in ("alice@example.test", f"{subject}@{FAR_DOMAIN}"):
            smtp.sendmail(SENDER, [recipient], message(SENDER, recipient, subject))
    return subject


def require_all_mail(lab: Lab, node: str, subjects: list[str]) -> None:
    def is_all_delivered() -> bool:
        mailbox = lab.run(node, "exim4 -Rff alice@; cat /var/mail/alice", check=False).stdout
        return all(f"Line 2 of {subject}." in mailbox for subject in subjects)

    until(is_all_delivered, f"Alice has {subjects} on {node}")
    queue = lab.run(node, "exim4 -bp").stdout
    assert sorted(re.findall(rf"(\S+)@{FAR_DOMAIN}", queue)) == sorted(subjects)


def alerts(lab: Lab) -> dict[str, str]:
    return {alert["name"]: alert["severity"] for alert in lab.status(WITNESS)["alerts"]}


def wait_until_served(lab: Lab) -> None:
    def is_served() -> bool:
        access = (lab.status(WITNESS)["groups"][0]["clients"] or {}).get("access", {})
        checked_ports = set(access.get("other_server", ())) - set(access.get("unchecked", ()))
        return smtplib.SMTP_PORT in checked_ports and not alerts(lab)

    until(is_served, lambda: f"port 25 is checked without an alert: {lab.status(WITNESS)}")


def wait_for_alert(lab: Lab) -> None:
    until(lambda: alerts(lab).get(NOT_SERVED) == "critical", lambda: f"{NOT_SERVED}: {lab.status(WITNESS)}")


def test_exim_keeps_its_mail_in_moves_and_is_checked_from_outside(lab: Lab) -> None:
    subjects = [send(lab, lab.addresses.v4("n1"), "before-hamail")]
    until(lambda: lab.run("n1", "pgrep -c exim", check=False).stdout.strip() == "1", "Exim's deliveries have ended")
    follow_the_guide(lab)
    first = lab.wait_healthy(PATIENCE_S)
    second = other(first)
    wait_until_served(lab)
    checks = ask(lab, first, "doctor --no-dns")["lines"]
    assert not [check for check in checks if check["verdict"] == "fail" and check["check"] != SPEED_CHECK]

    subjects.append(send(lab, lab.addresses.vip, "before-switchover"))
    require_all_mail(lab, first, subjects)
    lab.run(first, "hamailctl switchover mail --yes", timeout_s=PATIENCE_S)
    assert lab.wait_healthy(PATIENCE_S) == second
    assert lab.run(first, "pgrep exim", check=False).returncode
    subjects.append(send(lab, lab.addresses.vip, "before-cut"))
    require_all_mail(lab, second, subjects)

    lab.cut(second)
    until(lambda: lab.active() == first, "the failover")
    subjects.append(send(lab, lab.addresses.vip, "after-cut"))
    require_all_mail(lab, first, subjects)
    lab.on(second)
    lab.wait_healthy(PATIENCE_S)
    wait_until_served(lab)

    lab.run(first, "systemctl kill --signal=STOP exim4")
    wait_for_alert(lab)
    lab.run(first, "systemctl kill --signal=CONT exim4")
    wait_until_served(lab)

    configure_exim(lab, lab.active(), local_interfaces="127.0.0.1")
    wait_for_alert(lab)
