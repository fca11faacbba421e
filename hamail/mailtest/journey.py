"""The path of one test mail: into Postfix, into a mailbox, and out again."""

import secrets
import time
from email.utils import formatdate

from hamail.mailtest.dovecot import Dovecot, Stored
from hamail.mailtest.postfix import Postfix, Queued
from hamail.mailtest.programs import Failed
from hamail.mailtest.recipient import Recipient, Recipients, Unsuitable
from hamail.mailtest.submit import submit
from hamail.model.mailtest import LIMIT_S, MailTest, MailTestOrder

DELIVERY_S = LIMIT_S - 20  # the rest is for cleaning up
PAUSE_S = 0.3
MISSES_MAX = 8  # a listing of the queue misses a mail that is just moving, but not this often in a row
RETRIES_MAX = 10  # for some seconds after a restart of Postfix, each amavis process defers one mail
WHY_CHARS_MAX = 1000
# Its envelope sender is empty, so it causes neither a bounce nor a vacation reply.
MESSAGE = """\
From: hamail <postmaster@{domain}>
To: <{address}>
Subject: Test mail from hamail
Date: {date}
Message-ID: {message_id}
Auto-Submitted: auto-generated
MIME-Version: 1.0
Content-Type: text/plain; charset=us-ascii

Your administrator is testing whether mail is delivered.
This message is normally removed at once. You can delete it.

{token}
"""


class Journey:
    def __init__(self, order: MailTestOrder) -> None:
        self._to = order.to
        self._instances = [Postfix(folder) for folder in order.postfix]
        self._dovecot = Dovecot(order.dovecot)
        self._token = secrets.token_hex(12)
        self._message_id = ""
        self._steps: list[str] = []
        self._began_s = time.monotonic()
        self._since_s = time.time()

    def run(self) -> MailTest:
        recipients, address, why = Recipients(self._instances, self._dovecot), self._to, ""
        try:
            recipient = recipients.resolve(self._to) if self._to else recipients.choose()
            address = recipient.address
            self._travel(recipient)
        except Unsuitable as error:
            return MailTest(result="skipped", why=str(error), recipient=address)
        except (Failed, OSError, ValueError) as error:
            why = str(error)[:WHY_CHARS_MAX] or repr(error)
        return MailTest(
            result="failed" if why else "passed",
            why=why,
            recipient=address,
            steps=tuple(self._steps),
            took_ms=round((time.monotonic() - self._began_s) * 1000),
        )

    def _travel(self, recipient: Recipient) -> None:
        address, user = recipient.address, recipient.user
        domain = address.partition("@")[2].encode("idna").decode()
        self._message_id = f"<hamail-test.{self._token}@{domain}>"
        text = MESSAGE.format(
            domain=domain, address=address, date=formatdate(), message_id=self._message_id, token=self._token
        )
        before = self._dovecot.next_uids(user)
        self._steps.append(submit(self._instances, address, text))
        copies = self._delivered(user, before)
        self._steps.append(f"delivered to {copies[0].folder} of {user}")
        try:
            if self._token not in self._dovecot.body(user, copies[0]):
                raise Failed("Dovecot returns the mail without its text")
            self._steps.append("read back through Dovecot")
        finally:
            for copy in copies:
                self._dovecot.remove(user, copy)
        left = self._dovecot.find(user, self._message_id, before)
        self._steps.append(f"a copy remains in {left[0].folder}" if left else "removed again")

    def _delivered(self, user: str, before: dict[str, int]) -> list[Stored]:
        """Waits for the mail. Raises Failed as soon as it is clear that it does not come."""
        misses, retries, deferral = 0, 0, ""
        while True:
            time.sleep(PAUSE_S * (1 + retries))
            if copies := self._dovecot.find(user, self._message_id, before):
                if retries:
                    self._steps.append(f"deferred at first, and tried again: {deferral[:WHY_CHARS_MAX]}")
                return copies
            late = time.monotonic() - self._began_s > DELIVERY_S
            waiting = [(p, mail) for p in self._instances for mail in p.queued(self._message_id, self._since_s)]
            for postfix, mail in waiting:
                if mail.queue == "deferred" and retries < RETRIES_MAX and not late:
                    retries, deferral = retries + 1, mail.reason
                    postfix.retry(mail)
                elif late or mail.queue in ("deferred", "hold"):
                    postfix.remove(mail)
                    raise Failed(_stuck(postfix, mail))
            misses = 0 if waiting else misses + 1
            if late or misses > MISSES_MAX:
                raise Failed(self._lost(user))

    def _lost(self, user: str) -> str:
        lines = dict.fromkeys(filter(None, (p.logged(self._message_id, self._since_s) for p in self._instances)))
        clue = f"Postfix logged: {'; '.join(lines)}" if lines else f"Search the mail log for {self._message_id}"
        return f"the mail has left the queue, but Dovecot does not find it in any folder of {user}. {clue}"


def _stuck(postfix: Postfix, mail: Queued) -> str:
    where = f"the mail was stuck in the {mail.queue} queue of {postfix.folder} as {mail.id}, and was removed from it"
    return f"{where}. Postfix reports: {mail.reason}" if mail.reason else where
