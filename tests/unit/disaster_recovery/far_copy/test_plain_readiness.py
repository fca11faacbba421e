"""The far server of a single server is tested and takes over, with a real Postfix and a real Dovecot."""

import json
import os
import shutil
from pathlib import Path
from unittest.mock import patch

import pytest

from hamail.admin.installation.files import AGENTS
from hamail.core.model.jobs import FarFacts, JobView
from hamail.disaster_recovery.far_copy import mail_services, takeover_test
from tests.unit.api.fake import FakeBackend
from tests.unit.disaster_recovery.backup.plain_room import QUEUE, PlainRoom
from tests.unit.disaster_recovery.backup.room import MOUNT, WORK, inside
from tests.unit.disaster_recovery.far_copy import postfix_rooms, two_rooms
from tests.unit.disaster_recovery.far_copy.postfix_rooms import USERS
from tests.unit.disaster_recovery.far_copy.single_rooms import PLAIN_FAR_SETUP
from tests.unit.services.support import sh

pytestmark = [pytest.mark.privileged, pytest.mark.slow, pytest.mark.needs("dovecot"), pytest.mark.needs("postfix")]


def room_with_postfix() -> PlainRoom:
    sh("mount", "--bind", "/", "/var/cache")  # This shows the files of the package, which the room's /etc hides.
    shutil.copytree("/var/cache/etc/postfix", WORK / "postfix", symlinks=True)
    sh("umount", "/var/cache")
    room = PlainRoom("maildir", USERS)
    postfix_rooms.add_account()
    room.reconfigure("listen = 127.0.0.1\n", postfix_rooms.DOVECOT)
    Path("/var/log/dovecot.log").chmod(0o666)
    folder = Path("/etc/postfix")
    for name in ("postfix-files", "postfix-script", "post-install", "dynamicmaps.cf"):
        shutil.copy(WORK / "postfix" / name, folder)
    services = Path("/usr/share/postfix/master.cf.dist").read_text().replace("       y       ", "       n       ")
    (folder / "master.cf").write_text(services + postfix_rooms.LDA)
    settings = postfix_rooms.MAIN_CF.replace(f"{MOUNT}/queue", str(QUEUE))
    (folder / "main.cf").write_text(settings.replace(f"hash:{postfix_rooms.TABLE}", ""))
    for name in ("main.cf", "master.cf"):
        os.utime(folder / name, (1, 1))
    shutil.rmtree(QUEUE)
    QUEUE.mkdir()
    sh("postfix", "start")
    return room


class NewFarServer(two_rooms.FarServer):
    """Its Postfix has never started, so its queue has only some of the folders."""

    def __init__(self) -> None:
        super().__init__()
        postfix_rooms.install_agents(self.path(AGENTS))
        self.run("install", "-d", "-o", "postfix", "/var/lib/postfix")
        self.run("install", "-d", "-o", "postfix", "-m", "700", QUEUE / "private")
        self.run("sh", "-c", "touch /var/log/dovecot.log; chmod 666 /var/log/dovecot.log")


def drill_and_takeover() -> None:
    real_tests = takeover_test.rehearse, takeover_test.test_live
    mail_services.unit_for = lambda _: "postfix.service"
    parts = {"Room": room_with_postfix, "FarServer": NewFarServer, "FAR_SETUP": PLAIN_FAR_SETUP}
    with patch.multiple(two_rooms, SYSTEMCTL=postfix_rooms.SYSTEMCTL + two_rooms.SYSTEMCTL, **parts):
        sites = two_rooms.TwoRooms()
    takeover_test.rehearse, takeover_test.test_live = real_tests
    tokens = sites.main.fill(3)
    (QUEUE / "hold/waiting").write_text("queued")
    facts = sites.settle()
    assert facts.good_ms > 0 and not (facts.error or facts.lacking), facts
    assert not sites.far.path(QUEUE / "hold/waiting").exists()
    current = FarFacts(server=two_rooms.SERVER, good_ms=FakeBackend().status().at_ms, taken_over=False)
    sites.cluster.jobs = (JobView(group="mail", resource="far", far=current),)
    sites.cluster.send_order = lambda _: None
    report = json.loads(sites.hamailctl("drill", "far-takeover", "--yes", "--json").check().output)
    assert sorted(report["delivered"]) == [*USERS]
    sites.far_hamailctl("far", "takeover", "--yes").check()
    assert {user: sites.far.tokens(user) for user in USERS} == tokens


def test_a_drill_and_a_takeover_deliver_their_test_mails():
    inside(drill_and_takeover)
