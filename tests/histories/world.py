"""The two sites of a history. They are built once, and put back to their first state before each history."""

import shutil
from pathlib import Path

from hamail.services.far.agent import FAR_PLAN
from tests.histories import quick_python
from tests.histories.clients import MailProgram
from tests.histories.damage import empty_folder
from tests.histories.ledger import MAIN
from tests.unit.admin.backup.room import MOUNT, WORK, is_2_4
from tests.unit.admin.far.two_rooms import FAR_DISK, TwoRooms
from tests.unit.services.support import sh

USERS = ("ann", "bob")
REPOSITORY = WORK / "repository"
DOVECOT_LOG = Path("/var/log/dovecot.log")
FIRST_STATE = WORK / "first-state"
# A few mails share each file of an mdbox.
SETTINGS = "mdbox_rotate_size = 2k\n"
TEMPORARY = ("/run/hamail-work", "/var/cache", "/var/backups", "/var/lib/hamail-work")


class World(TwoRooms):
    def __init__(self, form: str):
        super().__init__(form, USERS, extra=SETTINGS)
        self.name = f"{form} with Dovecot {'2.4' if is_2_4() else '2.3'}"
        quick_python.start(self.far)
        self._cluster_state = self.cluster.cluster_state
        self._folders = (MOUNT, REPOSITORY, FAR_DISK / "mail", self.far.path(FAR_PLAN.parent))
        FIRST_STATE.mkdir()
        for number, folder in enumerate(self._folders):
            sh("cp", "-a", f"{folder}/.", FIRST_STATE / str(number))

    def reset(self) -> None:
        self.kill_copier()
        was_copy = not self.far_has_taken_over()
        for number, folder in enumerate(self._folders):
            empty_folder(folder)
            sh("cp", "-a", f"{FIRST_STATE}/{number}/.", folder)
        for folder in map(Path, TEMPORARY):
            for place in filter(Path.exists, (folder, self.far.path(folder))):
                empty_folder(place)
        shutil.rmtree("/var/lib/hamail", ignore_errors=True)
        self.cluster.cluster_state = self._cluster_state
        self.cluster.react()
        self.far.run("systemctl", "start" if was_copy else "restart", "dovecot.service")

    def dovecot_errors(self) -> str:
        logs = (DOVECOT_LOG, self.far.path(DOVECOT_LOG))
        lines = [f"{log}: {line}" for log in logs for line in log.read_text(errors="replace").splitlines(keepends=True)]
        return "".join(line for line in lines if " Info: " not in line)

    def far_has_taken_over(self) -> bool:
        return self.far_serves() or self.far.path(FAR_PLAN.parent / "closed").exists()

    def far_serves(self) -> bool:
        return self.far.path(FAR_PLAN.parent / "serving").exists()

    def main_serves(self) -> bool:
        return "dovecot" in self.cluster.running

    def mail_program(self, site: str, user: str) -> MailProgram:
        server = self.main if site == MAIN else self.far
        return MailProgram(lambda: server.imap(user))

    def home(self, site: str, user: str) -> Path:
        return self.main.home(user) if site == MAIN else self.far.home(user)

    def listing(self, site: str, user: str) -> tuple[list[str], str]:
        """Return the folders, and all that a client could see in them, as doveadm shows it without a login."""
        server = self.main if site == MAIN else self.far
        status = server.doveadm("-f", "tab", "mailbox", "status", "-u", user, "uidvalidity messages", "*", check=False)
        mails = server.doveadm("fetch", "-u", user, "mailbox uid flags body", "all", check=False)
        return sorted(status.splitlines()), mails
