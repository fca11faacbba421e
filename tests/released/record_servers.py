"""Record what hamail writes on a twin, a far server, a single server and a stack. servers.py describes the archives.

    python -m tests.released.record_servers pair
    python -m tests.released.record_servers single
    HAMAIL_LAB_SUITE=trixie python -m tests.released.record_servers stack

It needs root, and a checkout whose product is that of the release. It writes the archives beside itself.
"""

import imaplib
import io
import json
import re
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

from hamail import __version__
from tests.cluster.ask import ask as ask_hamaild
from tests.cluster.containers.stack_kit import Stack
from tests.cluster.single import kit as single
from tests.lab import containers, ordinary, profile
from tests.lab.clients import Client, message, ok, read_folder, selectable
from tests.lab.lab import NEWCOMER, Lab
from tests.lab.node import Node
from tests.lab.waiting import until
from tests.profiles import administrator
from tests.profiles.administrator import run, witness

SUITE = profile.load("suite")
INIT_OPTIONS = ("--detection", "30s", "--service", "all", "--database", "mariadb")
PATIENCE_S = 600
FAR = NEWCOMER
ALICE, BOB, CAROL, DORA = "alice@example.test", "bob@example.test", "carol@example.test", "dora@example.test"
FAR_USERS = (*SUITE.users, CAROL, DORA)
HOMES = "/var/vmail/boxes/example.test"
SETUP_GUARD = "etc/systemd/system/hamail-setup-guard.service"

# These are patterns of the shell. A folder is saved with all that is in it, and a link is saved as a link.
OWN_PLACES = """
etc/hamail* var/lib/hamail* var/backups/hamail* etc/systemd/system etc/fstab etc/passwd etc/group
root/.ssh/authorized_keys var/cache/hamail-* etc/letsencrypt var/spool/cron/crontabs srv/mail
"""
PAIR_PLACES = f"""{OWN_PLACES}
etc/postfix/main.cf etc/postfix/master.cf etc/dovecot/dovecot.conf etc/mysql var/lib/mysql/hamail-*
"""
STACK_PLACES = f"{OWN_PLACES} etc/docker etc/containerd opt/mail data/docker var/lib/docker var/lib/containerd"
SECRETS = (
    "*.key",
    "*/key",
    "*/secrets/*",
    "*.password",
    "*/debian.cnf",
    "*/dovecot-sql.conf.ext",
    "*.sql",
    "*.aof",
    "*.rdb",
)
# A mounted folder is on the mail disk, which is saved anyway, or it has a cover that cannot be read.
WITHOUT_MOUNTS = 'while read -r place; do [ "$place" != srv/mail ] && mountpoint -q "$place" || echo "$place"; done'
TAR = "tar -c --sort=name --one-file-system --warning=no-file-ignored --exclude='*/docker/overlay2/*' -T -"
PRIVATE_KEY = re.compile(rb"(?s)-----BEGIN ([A-Z ]*PRIVATE KEY)-----.*?-----END \1-----\n")  # node.pem has one too
ARCHIVE_BYTES_MAX = 1_000_000

ADD_TIMER = """
printf '[Service]\\nType=oneshot\\nExecStart=/usr/bin/touch /run/reported\\n' >/etc/systemd/system/report.service
printf '[Timer]\\nOnCalendar=daily\\n[Install]\\nWantedBy=timers.target\\n' >/etc/systemd/system/report.timer
systemctl enable --now report.timer
"""
# Dora's mail is in mdbox, with one file for each mail.
ADD_USERS = """
for name in carol dora; do
    mariadb -e "INSERT INTO mail.users VALUES ('$name@example.test', 'example.test', '$name', '{PLAIN}secret')"
done
fields="IF(name = 'dora', 'mdbox:~/mdbox', NULL) AS mail, 100 AS mdbox_rotate_size"
sed -i "s|5000 AS gid|&, $fields|" /etc/dovecot/dovecot-sql.conf.ext
doveadm reload
"""
ALLOW_LOGIN = """
mkdir -p /root/.ssh
ssh-keygen -q -t ed25519 -N '' -C administrator -f /root/.ssh/id_ed25519
echo StrictHostKeyChecking accept-new >/root/.ssh/config
cat /root/.ssh/id_ed25519.pub
"""

Mails = list[dict[str, Any]]


def matches(name: str, patterns: Sequence[str]) -> bool:
    return any(fnmatch(name, pattern) for pattern in patterns)


def files_of(node: Node, places: str) -> Iterator[tuple[tarfile.TarInfo, bytes]]:
    """Yield a node's files under names that begin with the node's. The node runs tar, so the owners have its names."""
    script = f"cd /; ls -d {' '.join(places.split())} 2>/dev/null | {WITHOUT_MOUNTS} | {TAR}"
    packed = subprocess.run(node.enter(["sh", "-c", script]), check=True, stdout=subprocess.PIPE).stdout
    with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
        for member in archive:
            content = archive.extractfile(member).read() if member.isfile() else b""
            member.name = f"{node.name}/{member.name}"
            if member.islnk():
                member.linkname = f"{node.name}/{member.linkname}"
            yield member, content


def save(lab: Lab, kind: str, places: str, documents: Mapping[str, Any]) -> None:
    """Write an archive with the files of all machines, what the cluster reports, and these JSON documents."""
    run(lab, "n1", "hamailctl maintenance on --yes")
    reports = {name: ask_hamaild(lab.nodes["n1"], name) for name in ("status", "situation")}
    files = [file for node in lab.nodes.values() for file in files_of(node, places)]
    run(lab, "n1", "hamailctl maintenance off --yes")
    for name, document in {**reports, **documents}.items():
        files.append((tarfile.TarInfo(f"{name}.json"), json.dumps(document, indent=1).encode()))

    secrets = {content.strip() for member, content in files if matches(member.name, SECRETS)}
    secrets -= {b"", profile.PASSWORD.encode()}  # The users' password is an ordinary word.
    target = Path(__file__).with_name(f"{__version__}-{kind}.tar.xz")
    with tarfile.open(target, "w:xz", preset=9) as archive:
        for member, content in files:
            if matches(member.name, SECRETS) or member.isdev():
                continue
            public = PRIVATE_KEY.sub(b"", content)
            assert not any(secret in public for secret in secrets), f"{member.name} has a secret"
            member.size = len(public)
            archive.addfile(member, io.BytesIO(public))
    assert target.stat().st_size < ARCHIVE_BYTES_MAX, f"{target} has {target.stat().st_size} bytes"


def mails_of(imap: imaplib.IMAP4, user: str) -> Mails:
    mails = []
    for name in selectable(ok(imap.list())):
        for uid, mail in read_folder(imap, name, subscribed=False).mails.items():
            place = {"user": user, "folder": name.strip('"'), "uid": uid}
            mails.append(place | {"flags": sorted(mail.flags), "received": mail.received, "sha256": mail.digest})
    return mails


def served_mails(client: Client, users: Sequence[str]) -> Mails:
    mails = []
    for user in users:
        with client.imap(user) as imap:
            mails += mails_of(imap, user)
    return mails


def main_site(lab: Lab) -> Client:
    return ordinary.clients(lab, SUITE, floating=True)[0]


def make_pair(lab: Lab) -> str:
    """Return the text of the unit that exists only while init runs."""
    ordinary.up(lab, SUITE, bare=True, newcomer=True)
    guard = lab.nodes["n1"].root / SETUP_GUARD
    with ThreadPoolExecutor() as pool:
        unit = pool.submit(until, lambda: guard.exists() and guard.read_text(), "init writes its unit", PATIENCE_S)
        administrator.make_pair(lab, SUITE, options=INIT_OPTIONS)
    administrator.wait_for_status(lab, "n1")
    return unit.result()


def finish_twin(lab: Lab) -> None:
    (lists,) = administrator.ask(lab, "n1", "sync machine --dry-run")["spares"]["n2"]
    run(lab, "n1", f"{lists['command']} --yes && hamailctl sync --yes")
    run(lab, "n1", f"mkdir /opt/monitor; touch /opt/monitor/identity; {ADD_TIMER}")
    run(lab, "n1", "hamailctl sync machine --dismiss /opt/monitor --yes")
    run(lab, "n1", "hamailctl sync machine --yes")


def wait_until_copied(lab: Lab) -> None:
    now_ms = time.time() * 1000

    def has_caught_up() -> bool:
        return any(job.far and job.far.good_ms > now_ms for job in witness(lab).status().jobs)

    until(has_caught_up, "all mail is copied", PATIENCE_S)


def put_script(lab: Lab, user: str, word: str) -> None:
    script = ordinary.SIEVE.replace("newsletter", word)
    lab.nodes["n1"].run(["doveadm", "sieve", "put", "-u", user, "-a", "rules"], input=script)


def add_far_copy(lab: Lab) -> None:
    run(lab, "n1", ADD_USERS)
    for user in (CAROL, DORA):
        with main_site(lab).imap(user) as imap:
            for number, flags in enumerate(ordinary.FLAGS):
                text = message("friend@client.lab", user, f"new-{number}")
                ok(imap.append("INBOX", flags, 1_700_000_000 + number, text))
        put_script(lab, user, "invoice")
    run(lab, "n1", "hamailctl sync --yes")
    public_key = lab.run("n1", ALLOW_LOGIN).stdout
    lab.nodes[FAR].run("mkdir -p /root/.ssh; cat >>/root/.ssh/authorized_keys", input=public_key)
    run(lab, "n1", f"hamailctl far add {lab.addresses.v4(FAR)} --yes")
    wait_until_copied(lab)


def take_over_and_merge(lab: Lab) -> None:
    """Bob deletes two mails after a takeover, and the merge removes them from the main site."""
    # The far server is no twin, so two of the filters do not work there. It takes over, and then reports that.
    run(lab, FAR, "hamailctl far takeover --yes --force || [ $? = 1 ]")
    with Client(main_site(lab).netns, lab.addresses.v4(FAR), SUITE).imap(BOB) as imap:
        ok(imap.select("INBOX"))
        ok(imap.uid("STORE", "2,10", "+FLAGS", r"(\Deleted)"))
        ok(imap.expunge())
    run(lab, "n1", "hamailctl far merge --yes")
    wait_until_copied(lab)


def lose_mail(lab: Lab) -> None:
    """Alice and Dora lose single files, and Carol loses her whole mailbox."""
    put_script(lab, ALICE, "offer")
    wait_until_copied(lab)
    run(lab, "n1", "hamailctl storage accept-drop --folder Junk --always --yes")
    run(lab, "n1", f"grep -rlE '^Subject: old-(0-9|0-10|2-8|4-7)\\s*$' {HOMES}/alice | xargs rm")
    run(lab, "n1", f"grep -rla '^Subject: new-3' {HOMES}/dora/mdbox/storage/m.* | xargs rm")
    run(lab, "n1", f"doveadm force-resync -u {DORA} '*'; rm -r {HOMES}/carol")

    def noted() -> dict[str, int]:
        return {loss.user: loss.mails for report in witness(lab).status().losses for loss in report.users}

    until(lambda: noted() == {ALICE: 4, CAROL: 6, DORA: 1}, lambda: f"all losses are noted: {noted()}", PATIENCE_S)
    wait_until_copied(lab)


def record_pair(lab: Lab) -> None:
    guard = make_pair(lab)
    finish_twin(lab)
    mails = served_mails(main_site(lab), SUITE.users)
    save(lab, "twin", PAIR_PLACES, {"mails": mails, "during-init": {f"/{SETUP_GUARD}": guard}})

    add_far_copy(lab)
    mails = served_mails(main_site(lab), FAR_USERS)
    take_over_and_merge(lab)
    merged = served_mails(main_site(lab), FAR_USERS)
    lose_mail(lab)
    save(lab, "far", PAIR_PLACES, {"mails": mails, "far-mails": merged})


def record_single_server(lab: Lab) -> None:
    ordinary.up(lab, single.SYSTEM_USERS, bare=True)
    run(lab, "n1", single.INIT)
    single.wait_until_watched(lab.nodes["n1"])
    save(lab, "single", OWN_PLACES, {})


def record_stack(lab: Lab) -> None:
    containers.up(lab, containers.SEVERAL)
    stack = Stack(lab, containers.SEVERAL)
    stack.make_pair()
    save(lab, "stack", STACK_PLACES, {"mails": served_mails(stack.client(), [containers.OWNER])})


def main(kind: str) -> None:
    record = {"pair": record_pair, "single": record_single_server, "stack": record_stack}[kind]
    lab = Lab(f"r{kind}", say=print)
    try:
        record(lab)
    finally:
        lab.down()


if __name__ == "__main__":
    main(sys.argv[1])
