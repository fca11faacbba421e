"""The machines for chapter 12's upgrade of Debian: a pair on Debian 12, with sync, backups and a far copy.

One client sends and reads mail all the time. It may fail only during the page's moves.
"""

import os
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from unittest.mock import patch

from tests.cluster.backups import Backups, serving
from tests.cluster.far_copy.far_copy_kit import ACCESS, REFUSED
from tests.cluster.sync.kit import is_active_on
from tests.lab import debian, fenced, instruments, ordinary, profile
from tests.lab.cluster import MAIL_NODES, WITNESS
from tests.lab.image import Images
from tests.lab.lab import NEWCOMER, Lab, top_folder
from tests.lab.node import UNIFIED_HIERARCHY
from tests.lab.recorder import Recorder
from tests.lab.waiting import until
from tests.manual.reader import Reader
from tests.manual_labs import protect
from tests.profiles import administrator
from tests.profiles.outside import Sink, Traffic
from tests.profiles.users import Users

SERVER = replace(profile.load("tls-only"), packages=("openssh-server", "restic"))
FAR_SERVER = NEWCOMER
MIRROR = "/var/local/debian-13"  # This folder stands in for Debian's mirrors.
# apt takes the default answer to each question, which keeps the changed configuration files.
USE_MIRROR = f"""set -e
echo 'deb [trusted=yes] file:{MIRROR} ./' >/etc/apt/sources.list
echo 'APT::Get::Assume-Yes "true"; Dpkg::Use-Pty "false"; quiet "1";' >/etc/apt/apt.conf.d/lab
printf 'force-unsafe-io\\nforce-confold\\n' >/etc/dpkg/dpkg.cfg.d/lab
echo 'debconf debconf/frontend select Noninteractive' | debconf-set-selections
apt-get update -qq
"""
# What the administrator does by hand. The page's own block is appended to local.conf afterwards.
CONVERT_DOVECOT = """set -e
cd /etc/dovecot
for new in $(find . -name '*.ucf-dist'); do mv "$new" "${new%.ucf-dist}"; done
sed -i 's/^!include auth-system/#&/' conf.d/10-auth.conf
sed -i '/^dovecot_storage_version/d' dovecot.conf
cat - >local.conf
cat >>local.conf <<'END'
ssl = required
passdb passwd-file {
  passwd_file_path = /etc/dovecot/users
}
userdb passwd-file {
  passwd_file_path = /etc/dovecot/users
}
service imap-login {
  inet_listener imap {
    port = 0
  }
}
service lmtp {
  unix_listener /srv/mail/queue/private/dovecot-lmtp {
    mode = 0660
    user = postfix
    group = postfix
  }
}
service auth {
  unix_listener /srv/mail/queue/private/auth {
    mode = 0660
    user = postfix
    group = postfix
  }
}
END
"""
# Each is an edit of the spare's settings, with a word that hamail must then name.
SLIPS = (
    ("s,^mail_path.*,mail_path = ~/mail,", "~/mail"),
    ("/^mail_alt_path/d", "/var/archive"),
    ("s/^virtual_mailbox_domains.*/& new.test/", "virtual_mailbox_domains"),
)
UNDO_SLIP = "cp /root/local.conf /etc/dovecot; cp /root/main.cf /etc/postfix"
ADD_USER = (
    "sed -n 's/^alice@example.test\\(.*\\)alice/{0}@example.test\\1{0}/p' /etc/dovecot/users >>/etc/dovecot/users"
)


@dataclass
class Observers:
    """Those who judge the upgrade from outside."""

    users: Users
    traffic: Traffic
    recorder: Recorder
    boots: dict[str, int]  # How often each machine had been switched on when it was last looked at.
    healthy_since_ns: int = 0


_observers: dict[str, Observers] = {}  # by the lab's name


def set_up_pair(lab: Lab) -> None:
    ordinary.up(lab, SERVER, newcomer=True)
    lab.nodes[WITNESS].run("dpkg --force-unsafe-io --purge dovecot-imapd dovecot-lmtpd dovecot-sieve dovecot-core")
    for name in (*MAIL_NODES, FAR_SERVER):
        lab.run(name, ACCESS)
    for node in lab.nodes.values():
        node.run(f"{protect.NEW_HOST_KEY}; systemctl restart ssh")
    administrator.make_pair(lab, SERVER, options=("--detection", "10s"))
    administrator.wait_for_status(lab, "n1")
    administrator.run(lab, "n1", f"hamailctl sync enable {lab.addresses.v4('n2')} && hamailctl sync --force --yes")
    administrator.run(lab, "n1", f"hamailctl far add {lab.addresses.v4(FAR_SERVER)} --yes")


def offer_debian_13(lab: Lab) -> None:
    """Give each machine the packages of Debian 13, and hamail's package for that release."""
    images = top_folder() / "images"
    software = Images(images, lab.say, debian.BOOKWORM).software(SERVER.packages)[0]
    newer = Images(images, lab.say, debian.TRIXIE)
    archive = newer.upgrade_archive(software)
    (package,) = newer.package().glob("*.deb")
    for node in lab.nodes.values():
        shutil.copy(package, node.root / "root")
        shutil.copytree(archive, node.root / MIRROR.lstrip("/"))
        node.run(USE_MIRROR)


@contextmanager
def up(lab: Lab) -> Iterator[None]:
    with ExitStack() as cleanup:
        folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        cleanup.enter_context(patch.dict(os.environ, UNIFIED_HIERARCHY))  # systemd is upgraded while it runs.
        set_up_pair(lab)
        offer_debian_13(lab)
        Backups(lab, cleanup.enter_context(serving(lab, folder))).set_up()
        clients = ordinary.clients(lab, SERVER, floating=True)
        _observers[lab.name] = Observers(
            users=Users(clients, cleanup.enter_context(Sink(lab, "client"))),
            traffic=cleanup.enter_context(Traffic(clients[0], pause_s=1.0)),
            recorder=cleanup.enter_context(instruments.recorder(lab, folder / "evidence.jsonl", MAIL_NODES)),
            boots={name: node.generation for name, node in lab.nodes.items()},
        )
        _observers[lab.name].users.compare()
        yield


def is_unchanged(reader: Reader, name: str) -> None:
    reader.lab.run(name, "grep -q ^12 /etc/debian_version && hamailctl version")


def has_rebooted(reader: Reader, name: str) -> None:
    node = reader.lab.nodes[name]
    boots = _observers[reader.lab.name].boots
    until(lambda: node.generation > boots[name], f"{name} boots again")
    node.wait_booted()
    boots[name] = node.generation
    node.run("grep -q ^13 /etc/debian_version && dpkg-query -W hamail | grep -q +deb13")


def convert_dovecot(reader: Reader, name: str) -> None:
    reader.lab.nodes[name].run(CONVERT_DOVECOT, input=reader.block)


def wrong_settings_stop_a_switchover(reader: Reader) -> None:
    """Each slip would pass a rehearsal. It raises an alert even in standby, and a switchover is refused for it."""
    lab = reader.lab

    def differences() -> str:
        candidates = administrator.witness(lab).status().groups[0].candidates
        return next(each.differences for each in candidates if each.node == "n2")

    def code_of_switchover() -> int:
        return lab.nodes["n1"].run("hamailctl switchover mail --to n2 --dry-run", check=False).returncode

    until(lambda: not differences(), "the right settings do not differ")
    lab.run("n2", "cp /etc/dovecot/local.conf /etc/postfix/main.cf /root")
    lab.run("n2", f"sed -i '{SLIPS[0][0]}' /etc/dovecot/local.conf")
    until(lambda: SLIPS[0][1] in differences(), "the slip is named")
    assert "spare-differs" in {alert.name for alert in administrator.witness(lab).status().alerts}
    lab.run("n2", "hamailctl unstandby n2")
    for edit, named in SLIPS:
        lab.run("n2", f"{UNDO_SLIP}; sed -i '{edit}' /etc/dovecot/local.conf /etc/postfix/main.cf")
        lab.run("n2", "hamailctl test spare n2")
        assert code_of_switchover() == REFUSED
        until(lambda: named in differences(), f"{named} is named")
    lab.run("n2", f"hamailctl standby n2 --yes; {UNDO_SLIP}; hamailctl test spare n2")
    until(lambda: not differences(), "the right settings do not differ")


def nobody_was_disturbed(reader: Reader) -> None:
    """No client has failed since the last move."""
    traffic = _observers[reader.lab.name].traffic
    traffic.wait_flowing()
    assert not traffic.failures, f"mail was interrupted: {traffic.failures}"


def mail_has_moved(reader: Reader, name: str) -> None:
    """The users find all their mail on that server, with its UIDs and flags, and new mail flows."""
    lab = reader.lab
    observers = _observers[lab.name]
    administrator.wait_for_status(lab, name)
    observers.traffic.wait_flowing()
    observers.traffic.failures.clear()
    observers.users.check(lab.nodes[name], ordinary.floating_addresses(lab, SERVER))
    until(lambda: not observers.traffic.missing(), "all acknowledged mail has arrived")
    assert not observers.recorder.read().overlaps(), "both servers were active"
    assert not fenced.since(lab, observers.healthy_since_ns), "a healthy server was fenced"


def power_is_cut(reader: Reader, name: str) -> None:
    """The active server loses its power, and returns as the spare."""
    lab = reader.lab
    observers = _observers[lab.name]
    successor = instruments.other(name)
    lab.cut(name)
    until(lambda: is_active_on(lab, successor), f"{successor} is active")
    lab.on(name)
    observers.boots[name] = lab.nodes[name].generation
    observers.healthy_since_ns = time.monotonic_ns()
    mail_has_moved(reader, successor)


def accounts_and_mail_spread(reader: Reader, active: str, user: str) -> None:
    """A new account reaches the spare and the far server by itself, and its mail reaches the far server."""
    lab = reader.lab
    mailbox = f"{user}@example.test"
    lab.run(active, ADD_USER.format(user))
    until(lambda: _succeeds(reader, active, f"echo Subject: hello | doveadm save -u {mailbox}"), "the account works")
    for name in (instruments.other(active), FAR_SERVER):
        until(lambda: _succeeds(reader, name, f"grep -q ^{mailbox} /etc/dovecot/users"), f"{name} has the account")
    has_mail = f"grep -rqs 'Subject: hello' /var/vmail/example.test/{user}/"
    until(lambda: _succeeds(reader, FAR_SERVER, has_mail), f"its mail is on {FAR_SERVER}")


def _succeeds(reader: Reader, name: str, command: str) -> bool:
    return not reader.lab.nodes[name].run(command, check=False).returncode
