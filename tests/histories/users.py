"""The steps of a history that users take."""

import time
from collections.abc import Callable
from contextlib import suppress

from tests.histories.clients import FAILURES, Refused, SeenMail
from tests.histories.ledger import FAR, MAIN, Ledger, Violation
from tests.histories.world import USERS, World

FOLDERS = ("INBOX", "Archive", "Projects")
FLAG_CHANGES = (r"+\Seen", r"-\Seen", r"+\Flagged", "+work", "-work")
SENDER_PAUSE_S = 0.25


class Users:
    """After a takeover they use the far server, unless a `stray` one still has the old address."""

    def __init__(self, world: World, ledger: Ledger):
        self._world = world
        self._ledger = ledger

    def _site(self, *, stray: bool) -> str:
        return FAR if self._world.far_serves() and not stray else MAIN

    def look(self, site: str, user: str, *, revives: bool = False) -> list[SeenMail]:
        try:
            mails = self._world.mail_program(site, user).read_everything()
        except FAILURES as error:
            raise Violation("not served", f"{user} cannot read the mailbox on the {site} site: {error!r}") from None
        self._ledger.check_view(site, user, mails, revives=revives)
        return mails

    def look_at_all(self, site: str, *, revives: bool = False) -> list[SeenMail]:
        return [mail for user in USERS for mail in self.look(site, user, revives=revives)]

    def send(self, site: str, user: str, folder: str) -> None:
        token = f"m{len(self._ledger.owners)}"
        self._ledger.owners[token] = user
        with suppress(*FAILURES):
            self._world.mail_program(site, user).append(folder, token)
            self._ledger.places[site].add(token)

    def send_any(self) -> None:
        self.send(self._site(stray=False), USERS[len(self._ledger.owners) % len(USERS)], "INBOX")

    def sender(self) -> Callable[[], None]:
        """Return a function to be called often while a command runs. Its pauses grow, in case the machine is slow."""
        began_s = time.monotonic()
        due_s = began_s

        def send_if_due() -> None:
            nonlocal due_s
            if time.monotonic() >= due_s:
                self.send_any()
                due_s = time.monotonic() + max(SENDER_PAUSE_S, (time.monotonic() - began_s) / 2)

        return send_if_due

    def deliver(self, user: str, folder: str, stray: bool) -> None:
        site = self._site(stray=stray)
        known = {(mail.folder, mail.uid_validity) for mail in self.look(site, user)}
        self.send(site, user, folder)
        if folder not in {name for name, _ in known}:
            self._note_new_folder(site, user, folder)
        self.look(site, user)

    def _note_new_folder(self, site: str, user: str, folder: str) -> None:
        for mail in self._world.mail_program(site, user).read_everything():
            if mail.folder == folder and mail.uid == 1:
                self._ledger.note_new_folder(user, folder, mail.uid_validity)

    def _pick(self, site: str, user: str, pick: int) -> SeenMail | None:
        mails = sorted((mail for mail in self.look(site, user) if mail.token), key=lambda mail: mail.token)
        return mails[pick % len(mails)] if mails else None

    def flag(self, user: str, pick: int, change: str, stray: bool) -> None:
        site = self._site(stray=stray)
        if mail := self._pick(site, user, pick):
            self._world.mail_program(site, user).set_flag(mail, change)

    def move(self, user: str, pick: int, folder: str, stray: bool) -> None:
        site = self._site(stray=stray)
        mail = self._pick(site, user, pick)
        if mail and mail.folder != folder:
            was_empty = all(seen.folder != folder for seen in self.look(site, user))
            self._ledger.note_move(site, mail.token)
            try:
                self._world.mail_program(site, user).move(mail, folder)
            except Refused:  # sdbox notices a lost index only when a new mail collides with an old file.
                if (site, user) not in self._ledger.have_lost_indexes:
                    raise
            if was_empty:
                self._note_new_folder(site, user, folder)
            self.look(site, user)

    def delete(self, user: str, pick: int, purge: bool, stray: bool) -> None:
        site = self._site(stray=stray)
        if mail := self._pick(site, user, pick):
            self._ledger.note_deletion(site, {mail.token})
            self._world.mail_program(site, user).delete(mail)
            if purge:
                (self._world.main if site == MAIN else self._world.far).doveadm("purge", "-u", user, check=False)
            self.look(site, user)

    def recreate_folder(self, user: str, folder: str, stray: bool) -> None:
        site = self._site(stray=stray)
        tokens = {mail.token for mail in self.look(site, user) if mail.folder == folder}
        self._ledger.note_deletion(site, tokens - {""})
        self._world.mail_program(site, user).recreate(folder)
        self.deliver(user, folder, stray)
