"""Keeps a far copy up to date. The agent hamail:far runs this on the active node, and kills it when the group stops.

It takes a turn every few seconds:

1. It stops if a site's Dovecot is of an unknown version (`dovecot_versions`), or during a full restore (`restores`).
2. `mirror.users_to_copy` lists the users, and `user_files` shows whose files have changed.
3. It reports to the far server (`protocol`), and learns whether that has taken over. If so, nothing is copied.
4. In the background, `account_refresh` sends the settings and databases, `readiness` tests the far server,
   `mirror.counting` counts the mail here, and `mirror.watch` has the far files checked.
5. `user_copies` queues the changed users, and those whose daily comparison is due (`comparison_times`).
   `mirror.user_mirror` copies each of them with `dsync`.

For each user it knows a moment before which all their mail has been copied. The earliest of these gives the lag.
"""

import sys
import time
from collections.abc import Collection, Iterator, Mapping
from concurrent.futures import Future, wait
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

import msgspec
from msgspec.structs import replace

from hamail.admin.local_node import own_name
from hamail.admin.mail_store.store import Store, open_store
from hamail.admin.ssh.session import Refusal, Session
from hamail.admin.ssh.wire import harmless
from hamail.api.client import ControlClient
from hamail.core.model.jobs import INCOMPLETE, DropAdvice, FarFacts
from hamail.disaster_recovery.far_copy import (
    changes,
    dovecot_versions,
    dsync,
    link,
    protocol,
    restores,
    unmerged,
    unsent_files,
)
from hamail.disaster_recovery.far_copy.account_refresh import AccountRefresh
from hamail.disaster_recovery.far_copy.key_renewal import KeyWatch
from hamail.disaster_recovery.far_copy.mirror.counting import StoreCount
from hamail.disaster_recovery.far_copy.mirror.users_to_copy import UsersToCopy, some_of
from hamail.disaster_recovery.far_copy.mirror.vanished_mailboxes import VanishedMailboxes
from hamail.disaster_recovery.far_copy.mirror.watch import FarWatch
from hamail.disaster_recovery.far_copy.protocol import StoreRecord
from hamail.disaster_recovery.far_copy.readiness.periodic_test import RegularTest
from hamail.disaster_recovery.far_copy.user_copies import Changes, UserCopies
from hamail.disaster_recovery.far_copy.user_files import UserFiles
from hamail.ocf.codes import Failure
from hamail.services.base.records import one_line
from hamail.services.far.agent import CopierNote
from hamail.services.job import scheduler
from hamail.services.job.schedule import Job
from hamail.services.mail import drops
from hamail.services.mail.drops import Amount
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import HamailError, SetupError
from hamail.system.processes import boottime_s
from hamail.system.text import lists

TURN_S = 3  # The shortest pause between two turns.
SAVE_S = 30  # How often the record of copied users is saved.
PAUSE_FACTOR = 10  # A turn is followed by a pause that is at least this many times as long as its processor time.
SETTLE_TURNS_MAX = 100  # `settle` gives up after this many turns.
FAILING_MAX = 50  # The most failing users that a report names, each with at most FAILING_CHARACTERS.
FAILING_CHARACTERS = 200
# hamail 0.3.0 left this file beside the key when it stopped copying because most mail had vanished.
EMPTIED = "emptied"


class Copier:
    """Copies a group's changed mail to the far server, turn by turn. Times ending in _s are boot times."""

    def __init__(self, store: Store, server: str, parallel: int) -> None:
        self.store = store
        self.facts = FarFacts(server=server)
        self._queues = changes.queue_folders(store)
        self.to_copy = UsersToCopy(store, self._queues)
        self.files = UserFiles(store)
        self.watch = FarWatch(store, server)
        self.count = StoreCount(store, self.files, self._far_amounts)
        self.copies = UserCopies(store, server, self.files, self.watch, parallel)
        self.vanished = VanishedMailboxes(store)
        self.accounts = AccountRefresh(store)
        self.test = RegularTest(store, server)
        self._saved_s = 0.0
        self._new_since_s = 0.0  # A user who is not known yet had no mail at this time.

    def connect(self, session: Session) -> None:
        self._note_answer(session.ask(protocol.BEGIN))  # A takeover must be noticed even if the server is refused.
        link.greet(session)
        self.to_copy.send_again()
        self._dsync = dsync.connect(self.store, session.server, "copy", self.copies.workers)

    def _note_answer(self, answer: StoreRecord) -> None:
        """Note the offset of the far server's clock, and its mode, such as whether it has taken over.

        The answer has taken a while to arrive. So a time that is converted with this offset is a little too early,
        and the copy never seems newer than it is.
        """
        self._far_offset_ms = answer.heard_ms - round(boottime_s() * 1000)
        self.facts = self.facts.with_mode_of(answer.facts)

    def turn(self, session: Session) -> None:
        """Do one round of the steps that the docstring of this module lists."""
        copies = self.copies
        self._collect()
        self._require_known_dovecots(session)
        self._require_whole_store()
        self._notice_rollback()
        queues = changes.survey_queues(self._queues)
        copies.settled_s = queues.settled_s
        # The events are read after the queues, so they show each delivery that was made before `settled_s`.
        self.to_copy.note_changed(self.files.notice_changes())
        left_alone = unmerged.unmerged_users(self.store)  # A merge has left these users for later.
        drop = drops.current(self.store.mounts[0])  # A drop is a sharp fall in the amount of mail.
        self._update_users(queues.settled_s, left_alone)
        if drop is None:
            copies.release_held()
        copies.follow_acceptances()
        user_changes = copies.find_changes(left_alone)
        facts = self._describe(user_changes, queues.resting, left_alone, drop)
        # The far server counts the reports in `turn`, and the record has its last count. So a normal answer is higher.
        answer = session.ask(protocol.REPORT, self._in_far_time(facts), copies.record.turn)
        self._note_answer(answer)
        # After a takeover, nothing is copied. Everything is made due for the time when the server is a copy again.
        if answer.facts.taken_over:
            self.facts = replace(self.facts, error="", failing=[])
            copies.forget_sync_states()
            self.accounts.make_due()
            self.to_copy.send_again()
            self.watch.make_due()
        elif answer.turn <= copies.record.turn:  # The far store is older than the record says.
            self.facts = replace(facts, good_ms=INCOMPLETE).with_mode_of(self.facts)
            copies.start_again(answer.turn)
            self.to_copy.send_again()
        else:
            self.facts = facts.with_mode_of(self.facts)
            copies.record.turn = answer.turn
            self.vanished.check(copies.without_mailbox(), left_alone)
            self._launch(user_changes, is_dropped=drop is not None)
        if copies.must_save or self._is_save_due():
            copies.save()
            self._saved_s = boottime_s()

    def _is_save_due(self) -> bool:
        return not self._saved_s or boottime_s() - self._saved_s > SAVE_S

    def settle(self, session: Session) -> FarFacts:
        """Make every check and retry due, and take turns without pauses until nothing is left to do."""
        self.to_copy.make_due()
        self.watch.make_due()
        self.count.make_due()
        self.vanished.make_due()
        self.copies.retry_now()
        self.copies.inspects_each_sync = True
        idle_turns = 0
        for _ in range(SETTLE_TURNS_MAX):
            self.turn(session)
            work = self.unfinished()
            wait(work)
            idle_turns = 0 if work else idle_turns + 1
            if idle_turns == 2:
                return self.facts
        raise HamailError("the copy does not come to rest")

    def unfinished(self) -> list[Future[Any]]:
        """Return the work in the background whose result no turn has seen yet, but for the far server's test."""
        others: list[Future[Any] | None] = [self.watch.running, self.count.running, self.accounts.running]
        return [*self.copies.unfinished(), *filter(None, others)]

    def _collect(self) -> None:
        self.copies.collect()
        self.copies.note_count(self.count.collect())
        check = self.watch.collect()
        if check is not None:
            self.copies.note_check(check)

    def _require_known_dovecots(self, session: Session) -> None:
        """Raise an error unless hamail knows the Dovecot versions of both sides.

        Either side may be upgraded at any time. Even dsync's copying of new mail follows what its logs show.
        """
        self.facts = replace(self.facts, dovecot=dovecot_versions.far_version(session))
        dovecot_versions.require_known(self.facts.dovecot, "nothing is copied")

    def _require_whole_store(self) -> None:
        emptied = link.folder_path(self.store) / EMPTIED
        if emptied.exists():
            drops.observe(self.store.mounts[0], drops.FAR_COPY, {})  # So removing the file accepts that drop.
            raise SetupError(f"most mail files have vanished here. To copy even that, remove {emptied}")
        if restores.is_restore_unfinished(self.store):
            raise SetupError("nothing is copied until the full restore has ended")

    def _notice_rollback(self) -> None:
        """Notice that the storage has gone back to older data.

        Older data counts like a restore, so that the newer mail comes home. A merge changes the stamp too.
        """
        record = self.copies.record
        stamp = restores.rollback_stamp(self.store)
        if stamp == record.rollback:
            return
        if record.rollback and not self.facts.taken_over and restores.pending_restore(self.store) is None:
            restores.note_restore(self.store, exact=False)
        record.rollback = stamp
        self.copies.must_save = True

    def _update_users(self, settled_s: float, left_alone: Collection[str]) -> None:
        """Refresh the list of users to copy.

        After a restore, the far server may have mail of users who have no mailbox here.
        """
        copies = self.copies
        note = restores.pending_restore(self.store)
        overview = self.watch.overview
        self.to_copy.refresh(copies.failed.keys())
        brings_home = note is not None and not note.exact
        on_far_server = overview.users if overview and brings_home else ()
        self.to_copy.expect(copies.record.users if brings_home else (), on_far_server)
        self.to_copy.send(self.facts.server, keeps_others=brings_home or bool(left_alone))
        copies.set_users(self.to_copy.users, self._new_since_s)
        if self.to_copy.is_certain:
            self._new_since_s = settled_s
        awaiting = copies.follow_restore(note, left_alone)
        if note is not None and not awaiting and overview:
            copies.save()
            restores.forget_restore(self.store, note)

    def _launch(self, user_changes: Changes, *, is_dropped: bool) -> None:
        copies = self.copies
        self.accounts.advance(copies.users.keys(), copies.record.users.keys())
        self.test.advance(copies.users, self.accounts.introduced)
        self.count.launch(copies.users, copies.awaiting_count, is_dropped=is_dropped)
        if self.watch.is_due():
            self.watch.launch(copies.users, copies.far_stamps([*user_changes.changed, *user_changes.unchanged]))
        copies.launch(self._dsync, user_changes, self.accounts.introduced)

    def _far_amounts(self) -> Mapping[str, Amount]:
        """Return how much mail the far server has for each user, or should have if it refuses to answer.

        This runs in the thread that counts.
        """
        with suppress(Refusal):
            return self.watch.far_amounts()
        recorded = dict(self.copies.record.users)
        return {name: Amount(recorded[name].mails) for name in recorded.keys() & self.copies.users.keys()}

    def _describe(
        self, user_changes: Changes, queued: int, left_alone: Collection[str], drop: drops.Drop | None
    ) -> FarFacts:
        copies = self.copies
        good_s = min([self._new_since_s, *copies.good_s.values()])
        late = self._describe_late_comparisons()
        errors = filter(None, [self.accounts.error, *copies.errors(), self.count.error, self.watch.error, late])
        failing = [one_line(f"{name}: {cause}")[:FAILING_CHARACTERS] for name, cause in copies.problems().items()]
        if len(failing) > FAILING_MAX:
            failing[FAILING_MAX:] = [f"{lists.and_more(len(failing) - FAILING_MAX)} users, whom the journal names"]
        facts = replace(
            self.facts,
            good_ms=int(good_s * 1000) if good_s > 0 else int(good_s),
            users=len(copies.users),
            waiting=len({*user_changes.changed, *copies.running}),
            syncs=copies.syncs,
            queued=queued,
            ownerless=one_line(", ".join(self.to_copy.ownerless)),
            error=one_line("; ".join(errors)),
            failing=failing,
            lacking=one_line("; ".join(self._describe_uncopied_mail(left_alone))),
            drop=one_line(drop.describe()) if drop else "",
            drop_advice=drop.advice if drop else DropAdvice(),
            differences=one_line(some_of(unsent_files.read(self.store))),
            left_over=one_line(self._left_over(left_alone)),
        )
        return self.test.added_to(facts)

    def _describe_late_comparisons(self) -> str:
        late = self.copies.not_compared_in_time()
        if not late:
            return ""
        return (
            f"the mail of {some_of(late)} has not been compared in full for more than a day. "
            "If that lasts, raise the parameter parallel"
        )

    def _describe_uncopied_mail(self, left_alone: Collection[str]) -> Iterator[str]:
        if left_alone:
            yield f"new mail of {some_of(left_alone)}, who must first be merged with hamailctl far merge"
        yield from self.to_copy.lacking()
        if suspended := self._suspended_with_unreadable_mail():
            yield (
                f"mail of the suspended {some_of(suspended)}. If it is encrypted with keys from the user database, "
                "enable the account until it is copied"
            )
        yield from self.copies.lacking()

    def _suspended_with_unreadable_mail(self) -> list[str]:
        recorded = self.copies.record.users
        suspended = [name for name, user in self.copies.users.items() if user.is_suspended]
        return [name for name in suspended if name in recorded and recorded[name].skipped]

    def _left_over(self, left_alone: Collection[str]) -> str:
        """Name some of the mailboxes and folders that the far server has, but that belong to no user here."""
        overview = self.watch.overview
        if overview is None:
            return ""
        users = overview.users.keys() - self.copies.users.keys() - set(left_alone)
        places = self.to_copy.without_known_mail(overview.ownerless) | {f"the mailbox of {name}" for name in users}
        return some_of(list(map(harmless, places)))

    def _in_far_time(self, facts: FarFacts) -> FarFacts:
        """Return the facts with their boot time converted to a Unix time by the far server's clock."""
        if facts.good_ms <= 0:
            return facts
        return replace(facts, good_ms=facts.good_ms + self._far_offset_ms)


def facts_after_error(facts: FarFacts, error: Exception) -> FarFacts:
    """Return the facts to report after an error.

    Without an answer, it is not known that a merge still runs. After a refusal, the far store may be gone.
    """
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


def pause_after(turn_s: float) -> float:
    """Return the pause after a turn that has taken this much processor time."""
    return max(TURN_S, PAUSE_FACTOR * turn_s)


def _copy_until_error(job: Job, copier: Copier, reporter: Reporter) -> NoReturn:
    with link.connect(copier.store, copier.facts.server) as session:
        copier.connect(session)
        key_watch = KeyWatch(copier.store, ControlClient())
        while True:
            began_s = time.thread_time()
            scheduler.require_storage(job)
            key_watch.advance(session)
            copier.turn(session)
            reporter.report(copier.facts)
            time.sleep(pause_after(time.thread_time() - began_s))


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
