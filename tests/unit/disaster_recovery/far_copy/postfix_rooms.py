"""Two rooms whose sites also run a real Postfix, and whose far server has hamail's agents for its tests."""

import os
import shutil
import sys
from pathlib import Path
from unittest.mock import patch

from hamail.admin.installation.files import AGENTS
from hamail.disaster_recovery.far_copy import changes, mail_services, takeover_test
from hamail.disaster_recovery.far_copy.readiness import expectation, periodic_test
from tests import ROOT
from tests.unit.disaster_recovery.backup.room import MOUNT, UID, Room
from tests.unit.disaster_recovery.far_copy import two_rooms
from tests.unit.services.support import sh

USERS = ("ann@example.test", "bob@example.test")
TABLE = MOUNT / "tables/virtual"
MAIN_CF = f"""compatibility_level = 3.6
queue_directory = {MOUNT}/queue
myhostname = mail.example.test
mydestination = localhost
mynetworks = 127.0.0.0/8
inet_protocols = ipv4
alias_maps =
virtual_mailbox_domains = $mydomain
virtual_alias_maps = hash:{TABLE}
virtual_transport = dovecot
dovecot_destination_recipient_limit = 1
"""
LDA = "dovecot unix - n n - - pipe flags=DRhu user=vmail argv=/usr/lib/dovecot/dovecot-lda -d ${recipient}\n"
DOVECOT = """listen = *
postmaster_address = postmaster@example.test
service auth {
  unix_listener auth-userdb {
    mode = 0666
    user = vmail
  }
}
"""
SYSTEMCTL = """#!/bin/sh
case "$*" in
"enable --now postfix.service") postfix status 2>/dev/null || postfix start </dev/null >/dev/null 2>&1; exit ;;
"stop postfix.service") postfix stop 2>/dev/null; exit 0 ;;
esac
"""


def _set_up_postfix() -> None:
    folder = Path("/etc/postfix")
    sh("mount", "--bind", "/", "/var/cache")  # This shows the files of the package, which the room's /etc hides.
    for name in ("postfix-files", "postfix-script", "post-install", "dynamicmaps.cf"):
        for file in Path("/var/cache/etc/postfix").glob(name):
            shutil.copy(file, folder)
    sh("umount", "/var/cache")
    services = Path("/usr/share/postfix/master.cf.dist").read_text().replace("       y       ", "       n       ")
    (folder / "master.cf").write_text(services + LDA)
    (folder / "main.cf").write_text(MAIN_CF)
    for name in ("main.cf", "master.cf"):
        os.utime(folder / name, (1, 1))
    shutil.rmtree(MOUNT / "queue")
    (MOUNT / "queue").mkdir()
    TABLE.parent.mkdir()
    TABLE.write_text("info@example.test ann@example.test\n")
    sh("postmap", TABLE)
    sh("postfix", "start")


def add_account() -> None:
    with Path("/etc/passwd").open("a") as file:
        file.write(f"vmail:x:{UID}:{UID}::/nonexistent:/bin/false\n")
    with Path("/etc/group").open("a") as file:
        file.write(f"vmail:x:{UID}:\n")


def install_agents(folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for name in ("postfix", "dovecot"):
        (folder / name).write_text(f"#!{sys.executable} -I\n{(ROOT / 'agents' / name).read_text()}")
        (folder / name).chmod(0o755)


class FarServerWithAgents(two_rooms.FarServer):
    def __init__(self) -> None:
        super().__init__()
        install_agents(self.path(AGENTS))
        sh("cp", "-a", TABLE.parent, two_rooms.FAR_DISK / "mail")
        self.run("install", "-d", "-o", "postfix", "/var/lib/postfix")
        self.run("sh", "-c", "touch /var/log/dovecot.log; chmod 666 /var/log/dovecot.log")


class PostfixRooms(two_rooms.TwoRooms):
    """The mail is copied, and the far server would serve it."""

    def __init__(self, form: str, extra: str = "") -> None:
        def make_room() -> Room:
            add_account()
            Path("/var/log/dovecot.log").touch(0o666)
            room = Room(form, USERS, extra=DOVECOT + extra, postfix=True)
            _set_up_postfix()
            return room

        real_tests = takeover_test.rehearse, takeover_test.test_live
        mail_services.unit_for = lambda _: "postfix.service"
        systemctl = SYSTEMCTL + two_rooms.SYSTEMCTL
        with patch.multiple(two_rooms, Room=make_room, FarServer=FarServerWithAgents, SYSTEMCTL=systemctl):
            super().__init__()
        takeover_test.rehearse, takeover_test.test_live = real_tests
        self.main.fill(3)
        self.facts = self.settle()

    def set_on_far_server(self, *settings: str) -> None:
        self.far.run("postconf", "-e", *settings)
        os.utime(self.far.path("/etc/postfix/main.cf"), (1, 1))  # Postfix waits for a file that has just been written.

    def test(self, *, is_drill: bool = False):
        store = self.main.store
        expected = expectation.of_main_site(store, changes.list_users(store), is_drill=is_drill)
        return periodic_test.ask_far_server(store, two_rooms.SERVER, expected)
