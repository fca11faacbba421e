"""`hamailctl backup setup` on an ordinary pair, with SFTP to the witness. The tests build on each other."""

import json
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from tests.cluster.conftest import NAME, SAY, missing
from tests.lab import ordinary, profile
from tests.lab.lab import Lab, Missing
from tests.lab.node import PGREP, Node
from tests.lab.waiting import until
from tests.profiles.administrator import make_pair, wait_for_status

pytestmark = pytest.mark.debian(13)  # The restic of Debian 12 cannot replace a damaged pack.

PROFILE = replace(profile.load("maildir"), packages=("openssh-server", "restic"))
SECRET = "/etc/hamail/secrets/backup"
SERVICES = f"cat /run/dovecot/master.pid /var/spool/postfix/pid/master.pid 2>&1; {PGREP} -x 'master|dovecot'"
REFUSED, UNFINISHED = 3, 1
# A lab cannot reach Debian's archive, so this stands in for apt-get.
WITHOUT_RESTIC = """
mv /usr/bin/restic /root/restic
printf '#!/bin/sh\\ncase "$*" in install*restic) mv /root/restic /usr/bin;; esac\\n' >/usr/local/bin/apt-get
chmod +x /usr/local/bin/apt-get
"""


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    lab = Lab(f"{NAME[:6]}u", **SAY)
    try:
        lab.up(hamail=False, furnish=lambda node: ordinary.furnish(lab, node, PROFILE), profile=PROFILE)
        make_pair(lab, PROFILE)
        wait_for_status(lab, "n1")
        for node in lab.nodes.values():
            node.run("rm /etc/ssh/ssh_host_*; ssh-keygen -q -t ed25519 -N '' -f /etc/ssh/ssh_host_ed25519_key")
            node.run("systemctl restart ssh")
        lab.nodes["n3"].run("useradd -m -p '*' vault; install -d -o vault /home/vault/.ssh")
        yield lab
    except Missing as error:
        missing(error)
    finally:
        lab.down()


@pytest.fixture
def n1(lab: Lab) -> Node:
    return lab.nodes["n1"]


@pytest.fixture
def n2(lab: Lab) -> Node:
    return lab.nodes["n2"]


def vault(lab: Lab, folder: str = "mail") -> str:
    return f"sftp:vault@{lab.addresses.v4('n3')}:/home/vault/{folder}"


def setup(node: Node, words: str = "", code: int = 0) -> dict[str, Any]:
    done = node.run(f"hamailctl backup setup {words} --yes --json", check=False, timeout_s=180)
    assert done.returncode == code, done.stdout + done.stderr
    return json.loads(done.stdout)


def doctor(node: Node) -> list[tuple[str, str]]:
    lines = json.loads(node.run("hamailctl doctor --only backup --json").stdout)["lines"]
    return [(line["subject"], line["verdict"]) for line in lines if line["check"] == "backup-ready"]


def is_configured(node: Node, name: str = "backup") -> bool:
    return f"resources.{name}]" in node.run("hamailctl config show").stdout


def content(node: Node, file: str = SECRET) -> str:
    return node.run(["cat", file], check=False).stdout


def test_a_folder_on_the_mail_disk_or_on_one_server_is_refused(n1: Node) -> None:
    assert doctor(n1) == [("mail", "unknown")]
    for folder in ("/srv/mail/backups", "/var/backups/mail"):
        setup(n1, folder, REFUSED)
        n1.run(f"test ! -e {folder} -a ! -e {SECRET}")


def test_without_ssh_between_the_servers_the_secret_is_copied_by_hand(lab: Lab, n1: Node, n2: Node) -> None:
    services = n1.run(SERVICES).stdout
    (line,) = setup(n1, vault(lab), REFUSED)["reasons"]
    lab.nodes["n3"].run("cat >>/home/vault/.ssh/authorized_keys", input=f"{line}\n")
    setup(n1, vault(lab), UNFINISHED)
    assert not is_configured(n1)
    setup(n2, vault(lab), REFUSED)  # It must not make up a second password.
    n2.run("cat >/root/copy", input=content(n1).replace("\n", "\r\n"))
    assert setup(n2, "--secret /root/copy")["servers"] == ["n1", "n2"]
    assert content(n2) == content(n1) and n2.run(f"stat -c %a:%U {SECRET}").stdout == "600:root\n"
    assert is_configured(n1) and n1.run(SERVICES).stdout == services
    assert doctor(n1) == [("mail/backup", "ok")]


def test_root_s_login_completes_a_server_that_has_lost_restic_and_the_secret(lab: Lab, n1: Node, n2: Node) -> None:
    n2.run(f"rm {SECRET}\n{WITHOUT_RESTIC}")
    until(lambda: doctor(n1) == [("n2", "warn")] * 2, "doctor misses both")
    n1.run("hamailctl switchover --dry-run")
    n1.run(f"mkdir -p /root/.ssh; cd /root/.ssh; ssh-keyscan {lab.addresses.v4('n2')} >>known_hosts")
    key = n1.run("ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519; cat /root/.ssh/id_ed25519.pub").stdout
    n2.run("mkdir -p /root/.ssh; cat >>/root/.ssh/authorized_keys", input=key)
    assert not setup(n1)["created"]
    assert content(n2) == content(n1)
    n2.run("restic version")


def test_sync_carries_the_secret_and_a_different_one_is_replaced_only_on_request(lab: Lab, n1: Node, n2: Node) -> None:
    n1.run(f"hamailctl sync enable --manual {lab.addresses.v4('n2')}; rm /root/.ssh/id_ed25519")
    n2.run(f"sed -i 's/^RESTIC_PASSWORD=.*/RESTIC_PASSWORD=other/' {SECRET}")
    other, right = content(n2), content(n1)
    setup(n1, vault(lab, "elsewhere"), REFUSED)
    setup(n1, code=UNFINISHED)
    assert (content(n2), doctor(n1)) == (other, [("mail", "warn")])
    setup(n1, "--replace")
    assert content(n1) == content(n2) == right and n2.run(f"cat {SECRET}.until-*").stdout == other


def test_a_folder_that_is_another_one_on_each_server_is_detected(n1: Node, n2: Node) -> None:
    for node in (n1, n2):
        node.run("mkdir -p /mnt/disk; mount -t tmpfs none /mnt/disk")
    setup(n1, "/mnt/disk/mail --name quick", UNFINISHED)
    n2.run("base64 -d | tar x -C /mnt/disk", input=n1.run("tar c -C /mnt/disk mail | base64").stdout)
    setup(n1, "/mnt/disk/mail --name quick", UNFINISHED)
    assert not is_configured(n1, "quick") and not content(n1, f"{SECRET}-quick") + content(n2, f"{SECRET}-quick")


def test_the_first_backup_follows_and_the_password_is_nowhere_else(lab: Lab, n1: Node) -> None:
    record = until(lambda: content(n1, "/srv/mail/.hamail-jobs/backup.backup.json"), "the first backup")
    assert json.loads(record)["good_at"], n1.run("journalctl -n 30 -u 'hamail-job*' -u 'hamail-backup*'").stdout
    password = n1.run(f". {SECRET}; echo $RESTIC_PASSWORD").stdout.strip()
    n1.run("cat | systemd-cat", input=f"a careless script has logged {password}\n")
    n1.run("mkdir /root/report; cd /root/report; hamailctl report; tar xf *.tar*", timeout_s=120)
    for node in lab.nodes.values():
        places = "grep -rhaFf - /var/lib/hamail* /var/log /root/report /etc/hamail/cluster.toml"
        found = node.run(f"{places} --exclude-dir=journal", check=False, input=password).stdout
        journal = node.run("journalctl -a | grep -v careless").stdout
        assert password not in journal and all("careless" in line for line in found.splitlines())
    assert not n1.run("grep -rlFf - /root/report", check=False, input=password).stdout


def test_a_damaged_repository_is_repaired_while_mail_runs(lab: Lab, n1: Node) -> None:
    def alerts() -> str:
        return n1.run("hamailctl status --json", check=False).stdout

    services = n1.run(SERVICES).stdout
    saved = n1.run("hamailctl backup restic ls latest /etc/hamail/secrets /etc/ssh").stdout
    assert "/etc/ssh/sshd_config" in saved and SECRET not in saved and "ed25519_key\n" not in saved
    original = content(n1, "/etc/services")
    blob = n1.run("sha256sum </etc/services").stdout.split()[0]
    index = n1.run("for id in $(hamailctl backup restic list index); do hamailctl backup restic cat index $id; done")
    packs = [pack for line in index.stdout.splitlines() if line for pack in json.loads(line)["packs"]]
    ((pack, offset),) = {(pack["id"], it["offset"]) for pack in packs for it in pack["blobs"] if it["id"] == blob}
    file = f"/home/vault/mail/data/{pack[:2]}/{pack}"
    lab.nodes["n3"].run(f"dd if=/dev/zero of={file} bs=1 seek={offset + 20} count=32 conv=notrunc")
    assert n1.run("hamailctl backup test", check=False, timeout_s=180).returncode == UNFINISHED
    until(lambda: "backup-damaged" in alerts(), "the alert about the damage")
    assert n1.run("hamailctl backup run", check=False, timeout_s=180).returncode == UNFINISHED
    result = json.loads(n1.run("hamailctl backup repair --yes --json", timeout_s=300).stdout)
    assert result["found"] and not result["losses"]
    until(lambda: "backup-damaged" not in alerts(), "no alert about damage")
    backups = json.loads(n1.run("hamailctl backup list --json").stdout)["backups"]
    assert all(backup["good"] for backup in backups)
    assert n1.run(f"hamailctl backup restic dump {backups[0]['id']} /etc/services").stdout == original
    n1.run("hamailctl backup restic check --read-data", timeout_s=180)
    assert n1.run(SERVICES).stdout == services


def test_the_interval_changes_and_backups_end_and_resume_without_touching_mail(n1: Node, n2: Node) -> None:
    services, before = n1.run(SERVICES).stdout, n1.run("hamailctl config show").stdout
    setup(n2, "--every 2h --append-only")
    assert all(text in n1.run("hamailctl config show").stdout for text in ('every = "2h"', "expire = false"))
    again = n1.run("hamailctl config show >/root/same.toml; hamailctl config apply /root/same.toml --json")
    assert json.loads(again.stdout)["pending"] == []
    first = json.loads(n1.run("hamailctl config history --json").stdout)["revisions"][-3]
    n1.run(f"hamailctl config rollback {first['revision']} --yes --interrupt")
    assert not is_configured(n1)
    kept = n1.run(f"cp {SECRET} /root/kept; cat {SECRET}").stdout
    for node in (n1, n2):
        node.run(f"rm {SECRET}")
    until(lambda: "--adopt" in n1.run("hamailctl backup setup --secret /root/kept -y", check=False).stderr, "refusal")
    setup(n1, "--secret /root/kept --adopt")
    assert (content(n2), n1.run("hamailctl config show").stdout, n1.run(SERVICES).stdout) == (kept, before, services)


def test_backups_do_not_keep_the_pair_from_being_dissolved(n1: Node, n2: Node) -> None:
    n2.run("hamailctl dissolve --keep n1 --yes", timeout_s=120)
    n1.run("hamailctl dissolve --keep n1 --yes", timeout_s=120)
    assert content(n1)
    n1.run("pgrep -x dovecot && test ! -e /srv/mail/.hamail-backup/tree")
