"""Keeps a far copy up to date. The agent hamail:far runs this on the active node, and kills it when the group stops.

It takes a turn about every second:

1. It pauses during a full restore (`restores`), and while the far server has taken over.
2. `follower` finds the units that have changed, and `sending` gives their files to the far server's `history`.
3. It reports to the far server (`protocol`), and learns whether that has taken over or wants a `handover`.
4. In the background, `account_refresh` sends the settings and databases, and `readiness` tests the far server.
   `alarm` sends the notification channels.

The sender knows a moment before which all files are copied, which gives the lag.
"""

import sys
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import Any, NoReturn

from msgspec.structs import replace

from hamail.admin.local_node import GROWING, own_name
from hamail.admin.mail_store.store import Store, open_store
from hamail.admin.ssh.session import FullDisk, Refusal, Session
from hamail.api.client import ControlClient
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.jobs import INCOMPLETE, DropAdvice, FarFacts
from hamail.disaster_recovery.far_copy import (
    changes,
    dovecot_versions,
    holds,
    known_accounts,
    link,
    protocol,
    restores,
    service_units,
    unmerged,
    unsent_files,
)
from hamail.disaster_recovery.far_copy.accidents.watch import Accidents
from hamail.disaster_recovery.far_copy.account_refresh import AccountRefresh
from hamail.disaster_recovery.far_copy.alarm.supply import ChannelSupply
from hamail.disaster_recovery.far_copy.follower import Follower
from hamail.disaster_recovery.far_copy.handover import Handover
from hamail.disaster_recovery.far_copy.held_queue import stranded_mail
from hamail.disaster_recovery.far_copy.history.format import Hold
from hamail.disaster_recovery.far_copy.key_renewal import KeyWatch
from hamail.disaster_recovery.far_copy.merging import unmerged_holds
from hamail.disaster_recovery.far_copy.migration import judge as migration_judge
from hamail.disaster_recovery.far_copy.migration.progress import Migration, left_over
from hamail.disaster_recovery.far_copy.newer_mail import NewerMail
from hamail.disaster_recovery.far_copy.plan import make_plan
from hamail.disaster_recovery.far_copy.protocol import StoreRecord
from hamail.disaster_recovery.far_copy.readiness.periodic_test import RegularTest
from hamail.disaster_recovery.far_copy.remote_history import RemoteHistory
from hamail.disaster_recovery.far_copy.restore_watch import RestoreWatch
from hamail.disaster_recovery.far_copy.sending.sender import Sender, Step
from hamail.disaster_recovery.far_copy.sending.units import Unit, UnitKind
from hamail.disaster_recovery.far_copy.users_to_copy import some_of
from hamail.ocf.codes import Failure
from hamail.services.base.records import one_line
from hamail.services.base.setup_host import Machine
from hamail.services.dovecot.mailboxes.users import User
from hamail.services.far.agent import COPIER_NOTE, CopierNote
from hamail.services.job import scheduler
from hamail.services.job.schedule import SETTINGS, Job
from hamail.services.mail import drops
from hamail.system.errors import HamailError, SetupError
from hamail.system.processes import boottime_s
from hamail.system.text import lists

TURN_S = 1.0  # A turn begins this often, unless more is left to send.
REPORT_S = 3  # How often the far server gets a report.
HEADS_S = 60  # How often it is asked whether its history has lost anything.
RETRY_S = 6
POLLING_PAUSE_FACTOR = 10  # Without the kernel's reports, a pause is this many times a turn's processor time.
SETTLE_TURNS_MAX = 1000  # `settle` gives up after this many turns.
FAILING_MAX = 50  # The most failing users that a report names, each with at most FAILING_CHARACTERS.
FAILING_CHARACTERS = 200
FILE_LIST = "files.sqlite"
LACKS_ON_FULL_DISK = "all new mail, as its disk is full. Enlarge it, or run there: hamailctl far prune --keep-days DAYS"


class StoreRefused(SetupError):
    """The far server has not even returned its record, so its store may be gone."""


class Copier:
    """Copies a group's changed files to the far server, turn by turn. Times ending in _s are boot times.

    The methods raise HamailError or OSError. After that, call `connect` again.
    """

    def __init__(self, store: Store, server: str) -> None:
        self.store = store
        self.facts = FarFacts(server=server)
        self.on_progress = lambda: None  # This is called now and then within a long turn.
        self.on_answer: Callable[[StoreRecord], None] = lambda _: None  # This learns the far server's mode.
        self._queues = changes.queue_folders(store)
        self.follower = Follower(store, self._queues)
        self.accidents = Accidents(store)
        self.accounts = AccountRefresh(store)
        self.test = RegularTest(store, server)
        self.channels = ChannelSupply(store, server, ControlClient(), Machine())
        self.migration = Migration(store, server)
        self.restore = RestoreWatch(store)
        self.newer_mail = NewerMail(store, server)
        self.sender: Sender | None = None  # None while the far server takes no copies.
        self._sent_accounts: tuple[dict[str, User], bool] | None = None
        self._next_heads_s = 0.0
        self._next_report_s = 0.0
        self._good_s = 0.0  # The far server has all mail from before this time. It may be 0 or INCOMPLETE.

    @property
    def users(self) -> dict[str, User]:
        return self.follower.to_copy.users

    def look_for_new_users(self) -> None:
        self.follower.make_all_due()

    def connect(self, session: Session) -> None:
        self._drop_sender()
        try:
            self._note_answer(session.ask(protocol.BEGIN))  # A takeover must be noticed even if nothing is copied.
        except Refusal as refusal:
            raise StoreRefused(refusal.reason, refusal.hint) from None
        try:
            link.greet(session, self.store)
        except link.StorageMoved as moved:
            self._follow_growth(session, moved)

    def _follow_growth(self, session: Session, moved: link.StorageMoved) -> None:
        """Have the far server of a former single server move its store. That cannot be undone, as `init` still can."""
        if GROWING.exists():
            raise SetupError("nothing is copied until hamailctl init has made the pair")
        resource = GroupParts(self.store.group).far_copy
        addresses = resource.parameters.get("public_address", "") if resource else ""
        try:
            session.ask(protocol.GROW, make_plan(self.store, self.facts.server, addresses))
        except Refusal as refusal:
            sys.stderr.write(f"{refusal}\n")
            raise moved from None
        link.greet(session, self.store)

    def _drop_sender(self) -> None:
        if self.sender is not None:
            self.sender.close()
        self.sender = None
        self._sent_accounts = None

    def _note_answer(self, answer: StoreRecord) -> None:
        """Note the offset of the far server's clock, and its mode, such as whether it has taken over.

        The answer has taken a while to arrive. So a time that is converted with this offset is a little too early,
        and the copy never seems newer than it is.
        """
        self._far_offset_ms = answer.heard_ms - round(boottime_s() * 1000)
        self.facts = self.facts.with_mode_of(answer.facts)
        self.on_answer(answer)

    def turn(self, session: Session) -> None:
        """Do one round of the steps that the docstring of this module lists."""
        restores.require_finished(self.store)
        restores.notice_rollback(self.store, has_taken_over=self.facts.mode.has_taken_over)
        try:
            self._copy_if_wanted(session)
        except FullDisk as error:
            self.facts = replace(self.facts, error=one_line(str(error)), lacking=LACKS_ON_FULL_DISK)
            self._report(session)
            raise
        self._report(session)

    def _copy_if_wanted(self, session: Session) -> None:
        if self.facts.mode.has_taken_over:
            self._drop_sender()
            self.accounts.make_due()
            self.facts = replace(self.facts, error="", failing=[])
        elif sender := self._ready_sender(session):
            self._copy(session, sender)
        else:
            self.facts = replace(self.facts, error="the far server is still recording the mail that it has")

    def _report(self, session: Session) -> None:
        if boottime_s() >= self._next_report_s:
            self._next_report_s = boottime_s() + REPORT_S
            self._note_answer(session.ask(protocol.REPORT, self._in_far_time(self.facts), 0))

    def _ready_sender(self, session: Session) -> Sender | None:
        """Return the sender, once the far server's tree follows its history."""
        if self.sender is None:
            self._next_heads_s = 0.0
            file = link.own_folder(self.store) / FILE_LIST
            history = RemoteHistory(session)
            self.sender = Sender(
                self.store.mounts, file, history, judge=self._judge, progress=self.on_progress, halt=self._halt
            )
        if boottime_s() >= self._next_heads_s:
            self.facts = replace(self.facts, dovecot=dovecot_versions.far_version(session))
            if not self.sender.read_heads():
                self._drop_sender()
            self._next_heads_s = boottime_s() + HEADS_S
        return self.sender

    def _copy(self, session: Session, sender: Sender) -> None:
        queues = changes.survey_queues(self._queues)
        left_alone = unmerged.unmerged_users(self.store)  # A merge has left these users for later.
        self.accidents.before_turn(sender)
        holds.send_ended(self.store, sender)
        unmerged_holds.release_attachments(sender)
        commits = sender.commits
        skipped = [UnitKind.USER.name_for(name) for name in left_alone]
        self.restore.begin_turn(sender, self.follower)
        # The kernel's events are read after the queues, so they show each delivery that was made before `settled_s`.
        self.follower.turn(sender, queues.settled_s, skipped)
        self.restore.end_turn(sender, skipped)
        self.newer_mail.advance(sender, self.users, self.restore.awaited)
        self.migration.advance(sender)
        self.accidents.after_turn(sender, skipped)
        self._send_accounts(session, keeps_others=bool(left_alone))
        self.accounts.advance(self.users.keys())
        self.test.advance(self.users, self.accounts.introduced)
        facts = self._describe(sender, queues.resting, left_alone)
        self.facts = replace(facts, syncs=self.facts.syncs + sender.commits - commits)

    def _halt(self, unit: Unit) -> AbstractContextManager[None]:
        """Halt a service. It may have joined the group since this copier has started."""
        group = self.store.group
        with suppress(HamailError):
            group = ControlClient().state().spec.groups.get(group.name, group)
        return service_units.halted(group, self.store.mounts, unit)

    def _judge(self, step: Step) -> Iterable[Hold]:
        """Return the holds for the accidents that a unit's next state shows."""
        explained = self.restore.judge(step)
        if migration_judge.is_migration(step):
            explained = list(migration_judge.holds_for(self.store, step, explained))
        is_explained = explained is not None
        accidents = self.accidents.judge(self.sender, step, is_explained=is_explained) if self.sender else []
        return [*(explained or unmerged_holds.judge(step)), *accidents]

    def _send_accounts(self, session: Session, *, keeps_others: bool) -> None:
        """Record the accounts here and on the far server, if they have changed."""
        message = (self.users, keeps_others)
        if message != self._sent_accounts:
            known_accounts.remember(self.store, self.users)
            session.ask(protocol.ACCOUNTS, *message)
            self._sent_accounts = message

    def settle(self, session: Session) -> FarFacts:
        """Make every check due, and take turns without pauses until nothing is left to do."""
        self.look_for_new_users()
        self.newer_mail.make_due()
        self.accidents.make_due()
        self._next_heads_s = 0.0
        idle_turns = 0
        for _ in range(SETTLE_TURNS_MAX):
            self._next_report_s = 0.0
            commits = self.facts.syncs
            self.turn(session)
            work = self.unfinished()
            wait(work)
            is_waiting = self.has_backlog or (
                self.accidents.has_work if self.sender else not self.facts.mode.has_taken_over
            )
            idle_turns = 0 if work or is_waiting or commits != self.facts.syncs else idle_turns + 1
            if idle_turns == 2:
                return self.facts
        raise HamailError("the copy does not come to rest")

    @property
    def has_backlog(self) -> bool:
        """True if the last turn has ended with files that could be sent at once."""
        return self.sender is not None and self.sender.has_backlog

    def unfinished(self) -> list[Future[Any]]:
        """Return the work in the background whose result no turn has seen yet, but for the far server's test."""
        others: list[Future[Any] | None] = [self.accounts.running, self.migration.running, self.newer_mail.running]
        others.append(self.accidents.drops.running)
        return list(filter(None, others))

    def _describe(self, sender: Sender, queued: int, left_alone: Collection[str]) -> FarFacts:
        drop = drops.current(self.store.mounts[0])  # A drop is a sharp fall in the amount of mail.
        failing = [one_line(f"{owner}: {cause}")[:FAILING_CHARACTERS] for owner, cause in sender.problems().items()]
        errors = [self.accounts.error, self.follower.listing_error, self.newer_mail.error, self.accidents.error]
        if len(failing) > FAILING_MAX:
            failing[FAILING_MAX:] = [f"{lists.and_more(len(failing) - FAILING_MAX)} users"]
        # A new user's mail is of no use there without the account.
        has_all_accounts = self.accounts.introduced.issuperset(self.users)
        self._good_s = sender.good_s if has_all_accounts else min(sender.good_s, max(0, self._good_s))
        facts = replace(
            self.facts,
            good_ms=int(self._good_s * 1000) if self._good_s > 0 else int(self._good_s),
            users=len(self.users),
            waiting=sum(name.startswith(UnitKind.USER.name_for("")) for name in sender.due),
            queued=queued,
            error=one_line("; ".join(filter(None, [*errors, *failing[:1]]))),
            failing=failing,
            lacking=one_line("; ".join(self._describe_uncopied_mail(sender, left_alone))),
            drop=one_line(drop.describe()) if drop else "",
            drop_advice=drop.advice if drop else DropAdvice(),
            left_over=one_line(left_over(sender.heads)),
            differences=one_line(some_of(unsent_files.read(self.store))),
        )
        return self.test.added_to(facts)

    def _describe_uncopied_mail(self, sender: Sender, left_alone: Collection[str]) -> Iterator[str]:
        if left_alone:
            yield f"new mail of {some_of(left_alone)}, who must first be merged with hamailctl far merge"
        yield from self.follower.lacking()
        if stranded := stranded_mail(link.folder_path(self.store)):
            yield stranded
        unreadable = [f"{path} ({cause})" for paths in sender.unreadable.values() for path, cause in paths.items()]
        if unreadable:
            yield f"what cannot be read: {some_of(unreadable)}"

    def _in_far_time(self, facts: FarFacts) -> FarFacts:
        """Return the facts with their boot time converted to a Unix time by the far server's clock."""
        if facts.good_ms <= 0:
            return facts
        return replace(facts, good_ms=facts.good_ms + self._far_offset_ms)


def facts_after_error(facts: FarFacts, error: Exception) -> FarFacts:
    """Return the facts to report after an error.

    Without an answer, it is not known that a merge still runs.
    """
    facts = replace(facts, error=one_line(str(error)), merge_running=False)
    if isinstance(error, StoreRefused):
        return replace(facts, good_ms=INCOMPLETE)
    if isinstance(error, link.StorageMoved):
        return replace(facts, lacking=f"all new mail, as {error}")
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
        COPIER_NOTE.write(self._file, note)
        if facts.error != self._last_logged_error:
            self._last_logged_error = facts.error
            sys.stderr.write(f"{facts.error or 'The copy works again.'}\n")


def _copy_until_error(job: Job, copier: Copier, handover: Handover, reporter: Reporter) -> NoReturn:
    copier.on_progress = lambda: reporter.report(copier.facts)
    copier.on_answer = handover.note_answer
    scheduler.require_storage(job)
    handover.tick()
    with link.connect(copier.store, copier.facts.server) as session:
        copier.connect(session)
        copier.channels.after_new_connection()
        key_watch = KeyWatch(copier.store, ControlClient())
        while True:
            began_s = boottime_s()
            processor_s = time.thread_time()
            scheduler.require_storage(job)
            key_watch.advance(session)
            handover.tick()
            copier.channels.advance()
            copier.facts = replace(copier.facts, cannot_alert=copier.channels.cannot_alert)
            copier.turn(session)
            handover.advance(session)
            reporter.report(copier.facts)
            if not copier.has_backlog:
                polling_s = time.thread_time() - processor_s if copier.follower.is_polling else 0
                time.sleep(max(0, began_s + TURN_S - boottime_s(), POLLING_PAUSE_FACTOR * polling_s))


def main(job: Job) -> None:
    server = job.command[0]
    reporter = Reporter(job)
    copier = None
    handover = None
    while scheduler.note_file(job, "up").exists():
        try:
            if copier is None:
                store = open_store(ControlClient().state(), job.group, own_name())
                copier = Copier(store, server)
            handover = handover or Handover(copier, Machine())
            _copy_until_error(job, copier, handover, reporter)
        except (HamailError, Failure, OSError) as error:
            facts = copier.facts if copier else FarFacts(server=server)
            reporter.report(facts_after_error(facts, error))
            time.sleep(RETRY_S)


if __name__ == "__main__":
    main(SETTINGS.require(Path(sys.argv[1])))
