"""The main site's part of a planned takeover, which the copier carries out when the far server asks for it.

1. While mail still runs, the copy and the accounts catch up.
2. The ports close, Postfix delivers what it has accepted, and the rest of its queue is put on hold.
3. The copy catches up again. The far server is then told that it has all mail, and takes over (`handover_request`).
4. Once it serves, the queue moves there.

The far server asks only for as long as its command runs. If it stops asking before it has recorded the takeover, the
ports open again. If it falls silent, or this process ends, the kernel opens them after `ports.LEASE_S`.
"""

from contextlib import suppress
from typing import Protocol

from msgspec.structs import replace

from hamail.admin.mail_store.store import Store
from hamail.admin.ssh.session import Session
from hamail.core.model.jobs import FarFacts
from hamail.disaster_recovery.far_copy import changes, main_site, protocol
from hamail.disaster_recovery.far_copy.account_refresh import AccountRefresh
from hamail.disaster_recovery.far_copy.main_site import MainSite
from hamail.disaster_recovery.far_copy.protocol import HandoverProgress, HandoverStage, StoreRecord
from hamail.services.base.records import one_line
from hamail.services.base.setup_host import Machine
from hamail.services.docker import running
from hamail.services.far import ports
from hamail.services.far.ports import Reason
from hamail.system.errors import HamailError
from hamail.system.processes import boottime_s
from hamail.system.waiting import wait_until

LISTENING_S = 30  # How often the storage gets a note that this site listens to the far server.
PREPARING_S = 900  # The time limit for catching up while mail runs.
SENDERS_S = 5.0  # How long connected senders may take to finish.
DELIVERY_S = 30  # How long Postfix may take to deliver what it has accepted.
CLOSED_S = 180  # The ports open again if the far server has not begun its takeover this long after they have closed.


class Copy(Protocol):
    """What a handover needs of the copier."""

    store: Store
    facts: FarFacts
    accounts: AccountRefresh

    def look_for_new_users(self) -> None: ...


class Handover:
    """Keeps the main site's ports in step with the far server. The methods raise HamailError or OSError."""

    def __init__(self, copy: Copy, machine: Machine) -> None:
        self._copy = copy
        self._machine = machine
        self._site = MainSite.of(copy.store, machine)
        self._answer = StoreRecord()
        self._progress = HandoverProgress(id="")
        self._since_s = 0.0  # When the handover has begun, and later when the ports have closed.
        self._held_s = 0.0  # When the queue was put on hold.
        self._next_note_s = 0.0

    def tick(self) -> None:
        """Do what needs no answer of the far server. Call this before each turn, and before each connection."""
        if boottime_s() >= self._next_note_s:
            with suppress(OSError):  # Mail must be copied from a full or failing disk too.
                if not self._next_note_s or not self._site.closure.is_known:
                    main_site.prepare_question(self._copy.store, self._machine)
                self._site.closure.note_listening()
            self._next_note_s = boottime_s() + LISTENING_S
        self._notice_expiry()

    def _notice_expiry(self) -> None:
        if self._site.closure.reason is Reason.HANDOVER and not self._site.is_closed:
            self._give_up("it had no answer of the far server for too long")

    def _give_up(self, problem: str) -> None:
        self._progress = replace(self._progress, stage=HandoverStage.FAILED, problem=one_line(problem))
        self._site.open()

    def note_answer(self, answer: StoreRecord) -> None:
        self._notice_expiry()
        if answer.facts.mode.serves and not self._answer.facts.mode.serves:
            main_site.prepare_question(self._copy.store, self._machine)  # The services may have new ports.
        self._answer = answer
        self._site.follow(answer)

    def advance(self, session: Session) -> None:
        """Take the next step of a handover, if one is under way. Call this after each turn."""
        far = self._answer.facts
        if far.mode.serves and not far.merge_running and self._site.queue.is_held:
            self._site.queue.move(self._copy.store, session)
        elif self._answer.handover and not far.mode.has_taken_over:
            if not far.mode.is_in_takeover:
                self._try_next_step(self._answer.handover)
            self.note_answer(session.ask(protocol.HAND_OVER, self._progress))

    def _try_next_step(self, request: str) -> None:
        if request != self._progress.id:
            self._progress = HandoverProgress(id=request)
            self._since_s = boottime_s()
            self._held_s = 0.0
            self._copy.accounts.make_due()
            self._copy.look_for_new_users()
        try:
            if self._progress.stage is HandoverStage.PREPARING:
                self._prepare()
            elif self._progress.stage is not HandoverStage.FAILED:
                self._finish()
        except (HamailError, OSError) as error:
            self._give_up(str(error))

    def _has_copied(self, until_s: float) -> bool:
        return self._copy.facts.good_ms > until_s * 1000

    def _require_within(self, limit_s: float) -> None:
        if boottime_s() - self._since_s > limit_s:
            cause = self._copy.facts.error
            raise HamailError(f"the copy was not finished within {limit_s:g} s{f': {cause}' if cause else ''}")

    def _prepare(self) -> None:
        self._require_within(PREPARING_S)
        if not self._copy.accounts.is_current or not self._has_copied(self._since_s):
            return
        if self._copy.accounts.error:  # The far server might refuse the mail of a new user.
            raise HamailError(self._copy.accounts.error)
        closure = self._site.closure
        main_site.prepare_question(self._copy.store, self._machine)
        if not self._site.is_closed:
            closure.hold_new_clients()
            senders = replace(closure.ports, numbers=list(main_site.ports_of_postfix(self._copy.store, self._machine)))
            is_receiving = running.is_receiving_mail if senders.are_forwarded else lambda: ports.clients_of(senders)
            wait_until(lambda: not is_receiving(), SENDERS_S)
        closure.close(Reason.HANDOVER)
        self._since_s = boottime_s()
        self._progress = replace(self._progress, stage=HandoverStage.CLOSED)

    def _finish(self) -> None:
        self._require_within(CLOSED_S)
        store = self._copy.store
        if self._held_s:
            if self._has_copied(self._held_s):
                self._progress = replace(self._progress, stage=HandoverStage.READY)
        elif boottime_s() - self._since_s > DELIVERY_S or changes.is_settled(store, self._machine.ask):
            self._site.queue.hold(store)
            self._held_s = boottime_s()
            self._copy.look_for_new_users()
