"""Record the stored data of a cluster that has used most of hamail. pack.py describes the archives.

    python -m tests.released.record_cluster

It needs root, and a checkout whose product is that of the release. It ends by printing `Stored` for releases.py.
"""

import imaplib
import json
import subprocess
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Any

from hamail import __version__
from hamail.core.model.api_requests import MaintenanceRequest
from hamail.daemon.consensus.snapshots import COMPACT_ENTRIES
from hamail.system.errors import HamailError
from tests.cluster.ask import ask as ask_hamaild
from tests.cluster.backups import Backups, serving
from tests.cluster.setup.new_administrator_kit import bare, init
from tests.cluster.single.kit import allow_ssh
from tests.lab.clients import message, ok
from tests.lab.cluster import MAIL_NODES, NODES
from tests.lab.instruments import netns, other
from tests.lab.kernel import in_netns
from tests.lab.lab import Lab
from tests.lab.node import Node
from tests.lab.switch import ip_batch
from tests.lab.waiting import until
from tests.manual_labs.protect import NEW_HOST_KEY, surroundings, webhook_url
from tests.profiles.administrator import COMMAND_S, ask, run, witness
from tests.released import pack
from tests.released.lab import JOB_UNITS, RESTORE_UNIT
from tests.released.record_servers import PATIENCE_S, Mails, mails_of
from tests.released.releases import Stored

FIRST, SECOND, EMPTY = USERS = ("user1@example.test", "user2@example.test", "empty@example.test")
# The user, the folder and the flags of the mails released-1 to released-9.
MAILS = (
    (FIRST, "INBOX", r"(\Seen \Flagged private)"),
    (FIRST, "INBOX", ""),
    (FIRST, "INBOX", r"(\Answered)"),
    (FIRST, "Sent", r"(\Seen)"),
    (FIRST, "Archive.2026", ""),
    (FIRST, "Archive.2026", r"(\Seen)"),
    (FIRST, "Entw&APw-rfe", r"(\Draft)"),
    (SECOND, "INBOX", ""),
    (SECOND, "INBOX", r"(\Seen)"),
)
REMOVED_NODE = "n5"
WAITING_CHANNEL = "chat"

KEEP = """
mkdir -p /etc/hamail/notify.d
printf '#!/bin/sh\\ncat >>/var/lib/hamail-notify/sent\\n' >/etc/hamail/notify.d/keep
chmod 755 /etc/hamail/notify.d/keep
"""
SYNC_RULES = "printf 'add /etc/released.cf\\nskip /etc/postfix/local-*\\nkeep relayhost\\n' >>/etc/hamail/sync.conf"
SECOND_GROUP = """
[groups.lists]
nodes = ["n2", "n1"]
avoid = ["mail"]
failback = ["Mon-Fri 02:00-04:00 Europe/Berlin", "Sun 03:00-04:00 UTC"]

[groups.lists.resources.vip]
agent = "hamail:vip"
parameters = {{ address = ["{address}/24"], arp_refresh_s = "2m" }}
"""
JOBS = """
[groups.mail.resources.hourly]
agent = "hamail:job"
parameters = { unit = "dovecot-good.service", every = "hourly" }
after = ["dovecot"]

[groups.mail.resources.failing]
agent = "hamail:job"
parameters = { unit = "dovecot-bad.service", every = "6h" }
after = ["dovecot"]
"""
FIRST_BACKUP_HAS_ENDED = """grep -q '"pruned_at": *[1-9]' /srv/mail/.hamail-jobs/backup.backup.json"""
# The command forks a worker, which would go on without it.
KILLED_RESTORE = """
hamailctl restore --all --exact --yes </dev/null & pid=$!
until [ -e /srv/mail/.hamail-hold ]; do kill -0 $pid || exit 1; sleep 0.01; done
kill -KILL $(pgrep -P $pid) $pid
"""


def ctl(lab: Lab, words: str) -> None:
    run(lab, "n1", f"hamailctl {words}")


def add_to_configuration(lab: Lab, tables: str) -> None:
    source = lab.run("n1", "hamailctl config show").stdout
    lab.nodes["n1"].run("cat >/root/new.toml", input=source + tables)
    ctl(lab, "config apply /root/new.toml --yes")


def until_mail_runs_on(lab: Lab, node: str) -> None:
    def is_ready() -> bool:
        (group,) = (group for group in witness(lab).status().groups if group.name == "mail")
        has_spare = all(candidate.eligible for candidate in group.candidates if candidate.node in MAIL_NODES)
        return (group.owner, group.phase) == (node, "active") and has_spare

    until(is_ready, f"mail runs on {node}, and has a spare", PATIENCE_S)


def make_pair(lab: Lab) -> None:
    lab.up(hamail=False, furnish=bare, newcomer=True, packages=("restic", "openssh-server"))
    for node in MAIL_NODES:
        lab.run(node, f"{NEW_HOST_KEY}; systemctl restart ssh")
    commands = init(lab)
    run(lab, "n2", f"{commands['n2']} --yes --apply-mail-settings")
    run(lab, "n3", f"{commands['n3']} --yes")
    until_mail_runs_on(lab, "n1")


def move_mail(lab: Lab) -> None:
    """Make two switchovers and two failovers, which leave mail on n1."""
    for target in ("n2", "n1"):
        ctl(lab, f"switchover mail --to {target} --yes --force")
        until_mail_runs_on(lab, target)
    for lost in MAIL_NODES:
        lab.cut(lost)
        until_mail_runs_on(lab, other(lost))
    run(lab, "n1", "hamailctl clear mail")


def add_channels(lab: Lab) -> None:
    for node in NODES:
        lab.run(node, KEEP)
    ctl(lab, "notify add keep --program /etc/hamail/notify.d/keep")
    add = f"hamailctl notify add {WAITING_CHANNEL} --webhook json"
    lab.nodes["n1"].run(add, input=f"{webhook_url(lab)}\n", timeout_s=COMMAND_S)


def change_nodes(lab: Lab) -> None:
    """Give the mail servers second addresses, and add a node and remove it."""
    here, there = map(lab.switch.namespace_of, MAIL_NODES)
    ip_batch(here, f"link add eth1 type veth peer name eth1 netns {there}")
    for node in MAIL_NODES:
        address = lab.addresses.v4(node).replace("10.88.", "10.89.")
        ip_batch(lab.switch.namespace_of(node), f"addr add {address}/24 dev eth1", "link set eth1 up")
        ctl(lab, f"node renumber {node} --second-address {address} --yes --force")
    ctl(lab, f"node add {REMOVED_NODE} --witness --address {lab.addresses.vip.replace('.100', '.15')} --yes --force")
    ctl(lab, f"node remove {REMOVED_NODE} --yes")


def fill_the_log(lab: Lab) -> None:
    """A refused command is an entry too. With enough of them, each node makes a snapshot."""
    client = witness(lab)
    for _ in range(COMPACT_ENTRIES):
        with suppress(HamailError):
            client.send_order(MaintenanceRequest(on=False))
    assert client.state().applied > COMPACT_ENTRIES


def leave_orders(lab: Lab) -> None:
    add_to_configuration(lab, SECOND_GROUP.format(address=lab.addresses.vip.replace(".100", ".101")))
    until(lambda: all(group.phase == "active" for group in witness(lab).status().groups), "both groups run")
    ctl(lab, "protect --decline fence-test --reason 'It has failed over twice.'")
    ctl(lab, "protect --decline test-account --reason 'Any password is accepted.'")
    ctl(lab, "incident open 'An incident that stays open'")
    ctl(lab, "incident note 'A note on it'")
    ctl(lab, "stop lists --yes --reason 'It stays stopped.'")
    ctl(lab, "ban lists n1 --for 30d --yes --force --reason 'It stays banned.'")


def add_services(lab: Lab) -> None:
    """Add a job that succeeds, one that fails, and a service whose folder moves with the mail."""
    for node in MAIL_NODES:
        lab.run(node, f"{JOB_UNITS}{RESTORE_UNIT}systemctl daemon-reload")
    run(lab, "n1", f"echo Monday >/var/lib/radicale/calendar; echo released >/etc/released.cf; {SYNC_RULES}")
    allow_ssh(lab, "n2")
    ctl(lab, f"sync enable {lab.addresses.v4('n2')}")
    run(lab, "n1", "rm /root/.ssh/id_ed25519*; hamailctl sync --yes")
    ctl(lab, "storage adopt --service radicale=/var/lib/radicale --yes")
    until_mail_runs_on(lab, "n1")
    add_to_configuration(lab, JOBS)


def log_in(lab: Lab, user: str) -> imaplib.IMAP4:
    with in_netns(netns(lab, "client")):
        imap = imaplib.IMAP4(lab.addresses.vip)
    ok(imap.login(user, "any"))
    return imap


def store_mail(lab: Lab, number: int, user: str, folder: str = "INBOX", flags: str = "") -> None:
    with log_in(lab, user) as imap:
        imap.create(folder)  # It may exist already.
        text = message("friend@client.lab", user, f"released-{number}")
        ok(imap.append(folder, flags, 1_700_000_000 + number, text))


def all_mails(lab: Lab) -> Mails:
    mails = []
    for user in USERS:
        with log_in(lab, user) as imap:
            mails += mails_of(imap, user)
    return mails


def back_up(lab: Lab, options: str = "") -> dict[str, Mails]:
    """Return the mails of a new backup under its short ID."""
    mails = all_mails(lab)
    ctl(lab, f"backup run {options}")
    return {ask(lab, "n1", "backup list")["backups"][-1]["id"][:8]: mails}


def fill_mailboxes(lab: Lab) -> None:
    for number, place in enumerate(MAILS, 1):
        store_mail(lab, number, *place)
    all_mails(lab)  # A login creates the empty mailbox.


def make_backups(backups: Backups, folder: Path) -> None:
    """The last backup lacks released-2, which its user has deleted, and has released-10."""
    lab = backups.lab
    ctl(lab, f"backup setup {backups.server.address()} --yes")
    until(lambda: not lab.run("n1", FIRST_BACKUP_HAS_ENDED, check=False).returncode, "a first backup", PATIENCE_S)
    listed = back_up(lab, "--keep released")
    with log_in(lab, FIRST) as imap:
        ok(imap.select("INBOX"))
        ok(imap.store("2", "+FLAGS", r"(\Deleted)"))
        ok(imap.expunge())
    store_mail(lab, 10, SECOND)
    listed |= back_up(lab)
    ctl(lab, "backup test")
    ctl(lab, "protect --confirm saved-secret --reason 'in the password manager'")
    write_json(folder / "backup-mails.json", listed)


def write_json(file: Path, document: Any) -> None:
    file.write_text(json.dumps(document, indent=1))


def save_files(node: Node, parent: str, words: str, target: Path) -> None:
    """The node runs tar, so the owners have its names."""
    script = f"cd {parent}; tar -cz --warning=no-file-ignored {words}"
    target.write_bytes(subprocess.run(node.enter(["sh", "-c", script]), check=True, stdout=subprocess.PIPE).stdout)


def restore_in_two_attempts(lab: Lab, folder: Path) -> None:
    """Save the disk while the restore is unfinished. Its end sets aside released-11, which no backup has."""
    node = lab.nodes["n1"]
    store_mail(lab, 11, FIRST)
    write_json(folder / "set-aside-mails.json", all_mails(lab))
    run(lab, "n1", KILLED_RESTORE)
    until(lambda: not node.run("pgrep -f '^/usr/sbin/dovecot'", check=False).stdout, "Dovecot has stopped")
    save_files(node, "/", "--exclude=srv/mail/queue srv/mail var/lib/hamail-work", folder / "unfinished-restore.tgz")
    ctl(lab, "restore --all --yes")
    until_mail_runs_on(lab, "n1")


def save(backups: Backups, folder: Path) -> Stored:
    lab = backups.lab
    ctl(lab, "switchover mail --in 80d --yes --force --reason 'It stays scheduled.'")
    ctl(lab, "maintenance on --yes")
    write_json(folder / "backup-list.json", ask(lab, "n1", "backup list"))
    password = lab.run("n1", '. /etc/hamail/secrets/backup; echo "$RESTIC_PASSWORD"').stdout
    (folder / "backup-password").write_text(password)
    repository = backups.server.folder / "backup"
    subprocess.run(["tar", "-czf", folder / "backup-repository.tgz", "-C", repository, "."], check=True)

    state = witness(lab).state()
    for name in ("status", "situation"):
        write_json(folder / f"{name}.json", ask_hamaild(lab.nodes["n2"], name))
    for node in NODES:
        save_files(lab.nodes[node], "/", f"$(ls -d {' '.join(pack.PLACES)} 2>/dev/null)", folder / f"{node}.tgz")
    save_files(lab.nodes["n1"], "/srv/mail", "$(ls -A | grep -vx -e queue -e lost+found)", folder / "mail-disk.tgz")
    assert witness(lab).state().applied == state.applied, "the log has grown while it was saved"
    trail = lab.run("n1", "cat /var/lib/hamail/audit.jsonl").stdout.splitlines()
    last_entry = max(json.loads(line)["index"] for line in trail)
    return Stored(last_entry, state.maintenance.since, len(state.events), (REMOVED_NODE,), (WAITING_CHANNEL,))


def record(lab: Lab, folder: Path) -> Stored:
    make_pair(lab)
    move_mail(lab)
    change_nodes(lab)
    fill_the_log(lab)
    with surroundings(lab):
        add_channels(lab)
    leave_orders(lab)
    add_services(lab)
    fill_mailboxes(lab)
    (folder / "server").mkdir()
    with serving(lab, folder / "server") as server:
        backups = Backups(lab, server)
        make_backups(backups, folder)
        restore_in_two_attempts(lab, folder)
        return save(backups, folder)


def main() -> None:
    lab = Lab("record", say=print)
    with tempfile.TemporaryDirectory() as folder:
        try:
            stored = record(lab, Path(folder))
        finally:
            lab.down()
        pack.main(Path(folder), __version__)
    print(stored)


if __name__ == "__main__":
    main()
