"""Keeps a far copy up to date. The agent hamail:far runs this on the active node, and kills it when the group stops.

In each turn it checks every user's files, and queues those who have changed. For each user it knows a moment before
which all of that user's mail has been copied. The earliest of these moments gives the lag.
"""

import sys
import time
from pathlib import Path
from typing import NamedTuple, NoReturn

import msgspec
from msgspec.structs import replace

from hamail.admin.far import changes, dsync, link, protocol
from hamail.admin.far.account_refresh import AccountRefresh
from hamail.admin.far.protocol import StoreRecord
from hamail.admin.far.user_copies import UserCopies
from hamail.admin.local_node import own_name
from hamail.admin.mail_store.store import Store, open_store
from hamail.admin.ssh.session import Refusal, Session
from hamail.api.client import ControlClient
from hamail.core.model.jobs import INCOMPLETE, FarFacts
from hamail.ocf.codes import Failure
from hamail.services.backup.readings import one_line
from hamail.services.far.agent import CopierNote
from hamail.services.job import scheduler
from hamail.services.job.schedule import Job
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import HamailError, SetupError
from hamail.system.processes import boottime_s

TURN_S = 3
SAVE_S = 30
LIST_USERS_S = 300
PAUSE_FACTOR = 10  # A turn is followed by a pause that is at least this many times as long as its processor time.


class OwnerlessMail(NamedTuple):
    paths: list[str]
    is_certain: bool  # False if some of it has appeared since the users were listed, and may belong to a new one.


class Copier:
    """Times ending in _s are boot times."""

    def __init__(self, store: Store, server: str, parallel: int) -> None:
        self.store = store
        self.facts = FarFacts(server=server)
        self.copies = UserCopies(link.own_folder(store), parallel)
        self.accounts = AccountRefresh(store)
        self._parallel = parallel
        self._queues = changes.queue_folders(store)
        self._saved_s = 0.0
        self._listed_s = 0.0
        self._ownerless_digest = ""
        self._new_since_s = 0.0  # A user who is not known yet had no mail at this time.

    def connect(self, session: Session) -> None:
        self._note_answer(session, session.ask(protocol.BEGIN))
        self._dsync = dsync.connect(self.store, session.server, "copy", self._parallel)

    def _note_answer(self, session: Session, answer: StoreRecord) -> None:
        """Take the far server's clock and its mode from an answer, and nothing else.

        Its clock was read before now. So a time that is converted with this offset is too early, never too late.
        """
        self._far_offset_ms = answer.heard_ms - round(boottime_s() * 1000)
        mode = answer.facts
        if mode.taken_over and mode.closed is None:  # 0.3.0 reports no more than that, and a merge also reopens it.
            is_closed = not session.ask(protocol.IS_SERVING)
            mode = replace(mode, closed=is_closed, merge_unfinished=is_closed)
        self.facts = self.facts.with_mode_of(mode)

    def turn(self, session: Session) -> None:
        copies = self.copies
        copies.collect()
        queues = changes.survey_queues(self._queues)
        copies.settled_s = queues.settled_s
        ownerless = self._reload_users_if_needed()
        if ownerless.is_certain:
            self._new_since_s = queues.settled_s
        found = copies.find_changes()
        facts = self._describe(found.changed, queues.resting, ownerless)
        answer = session.ask(protocol.REPORT, self._in_far_time(facts), copies.record.turn)
        self._note_answer(session, answer)
        if answer.facts.taken_over:
            self.facts = replace(self.facts, error="")
            copies.forget_sync_states()
            self.accounts.make_due()
        elif answer.turn <= copies.record.turn:  # The far store is older than the record says.
            self.facts = replace(facts, good_ms=INCOMPLETE).with_mode_of(self.facts)
            copies.start_again(answer.turn)
            self._saved_s = 0.0
        else:
            self.facts = facts.with_mode_of(self.facts)
            copies.record.turn = answer.turn
            self.accounts.advance(copies.users.keys(), copies.record.users.keys())
            copies.launch(self._dsync, found, self.accounts.introduced)
        if not self._saved_s or boottime_s() - self._saved_s > SAVE_S:
            copies.save()
            self._saved_s = boottime_s()

    def _describe(self, changed: list[str], queued: int, ownerless: OwnerlessMail) -> FarFacts:
        good_s = min([self._new_since_s, *self.copies.good_s.values()])
        folders = sorted({str(Path(path).parent) for path in ownerless.paths})
        errors = filter(None, [self.accounts.error, *self.copies.errors()])
        return replace(
            self.facts,
            good_ms=int(good_s * 1000) if good_s > 0 else int(good_s),
            users=len(self.copies.users),
            waiting=len({*changed, *self.copies.running}),
            syncs=self.copies.syncs,
            queued=queued,
            ownerless=one_line(", ".join(folders)),
            error=one_line("; ".join(errors)),
        )

    def _in_far_time(self, facts: FarFacts) -> FarFacts:
        if facts.good_ms <= 0:
            return facts
        return replace(facts, good_ms=facts.good_ms + self._far_offset_ms)

    def _reload_users_if_needed(self) -> OwnerlessMail:
        """Ask Dovecot for its users regularly, and when the mail that belongs to no known user has changed."""
        before = changes.ownerless(self.store, self.copies.users.values(), self._queues)
        digest = changes.digest(before)
        if digest == self._ownerless_digest and boottime_s() - self._listed_s < LIST_USERS_S:
            return OwnerlessMail(before, is_certain=True)
        users = changes.list_users(self.store)
        self.copies.set_users(users, self._new_since_s)
        left = changes.ownerless(self.store, users.values(), self._queues)
        if left and not users:
            self._ownerless_digest = ""
            raise SetupError(f"Dovecot knows no user for the mail in {Path(left[0]).parent}")
        self._ownerless_digest = digest
        self._listed_s = boottime_s()
        return OwnerlessMail(left, is_certain=set(left) <= set(before))


def facts_after_error(facts: FarFacts, error: Exception) -> FarFacts:
    """Without an answer, it is not known that a merge still runs. After a refusal, the far store may be gone."""
    facts = replace(facts, error=one_line(str(error)), merge_running=False)
    if isinstance(error, Refusal):
        return replace(facts, good_ms=INCOMPLETE)
    return facts


class Reporter:
    """Leaves the copier's reports for the agent's monitor, and logs each change of the error."""

    def __init__(self, job: Job) -> None:
        self._file = scheduler.note_file(job, "far")
        self._failing_s = 0.0
        self._last_logged_error = ""

    def report(self, facts: FarFacts) -> None:
        if not facts.error:
            self._failing_s = 0.0
        elif not self._failing_s:
            self._failing_s = boottime_s()
        note = CopierNote(facts, boottime_s(), self._failing_s)
        write_atomically(RealDisk(), self._file, msgspec.json.encode(note), durable=False)
        if facts.error != self._last_logged_error:
            self._last_logged_error = facts.error
            sys.stderr.write(f"{facts.error or 'The copy works again.'}\n")


def _copy_until_error(job: Job, copier: Copier, reporter: Reporter) -> NoReturn:
    with link.connect(copier.store, copier.facts.server) as session:
        copier.connect(session)
        while True:
            began_s = time.thread_time()
            scheduler.require_storage(job)
            copier.turn(session)
            reporter.report(copier.facts)
            time.sleep(max(TURN_S, PAUSE_FACTOR * (time.thread_time() - began_s)))


def main(job: Job) -> None:
    server, parallel = job.command
    reporter = Reporter(job)
    copier = None
    while scheduler.note_file(job, "up").exists():
        try:
            if copier is None:
                store = open_store(ControlClient().state(), job.group, own_name())
                copier = Copier(store, server, int(parallel))
            _copy_until_error(job, copier, reporter)
        except (HamailError, Failure, OSError) as error:
            facts = FarFacts(server=server)
            if copier is not None:
                facts = copier.facts
                copier.copies.cancel()
            reporter.report(facts_after_error(facts, error))
            time.sleep(2 * TURN_S)


if __name__ == "__main__":
    main(msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=Job))
