"""Brings home the mail of RESTORE holds, which the storage lacks because it has gone back to older data.

The mail of the LOSS and DROP holds before such a hold comes with it. This work runs in the background of the copier.
A mailbox is tried again after an error, which the copier reports. What can never arrive becomes a LOSS hold.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor  # noqa: TID251 - There is no event loop, and every result is read.
from itertools import islice
from typing import NamedTuple

from msgspec.structs import replace

from hamail.admin.mail_store.store import Store
from hamail.admin.mail_store.user_list import account_beside, find_account
from hamail.disaster_recovery.backup.public_folders import live_folders, saved_owner
from hamail.disaster_recovery.far_copy import changes, held_mail, history_client, holds, link, restores
from hamail.disaster_recovery.far_copy.history.format import ATTACHMENTS_UNIT, Hold, State
from hamail.disaster_recovery.far_copy.history.messages import Destination
from hamail.disaster_recovery.far_copy.remote_history import RemoteHistory
from hamail.disaster_recovery.far_copy.saved_states import holds_mail
from hamail.disaster_recovery.far_copy.sending.sender import Sender, read_description
from hamail.disaster_recovery.far_copy.sending.units import Unit, UnitKind
from hamail.disaster_recovery.mailbox.returned_mail import ReturnedMail
from hamail.services.dovecot.mailboxes.mail_reader import Mailbox
from hamail.services.dovecot.mailboxes.users import User, public_folders
from hamail.system.errors import HamailError, SetupError
from hamail.system.processes import boottime_s
from hamail.system.text import lists

ACCIDENTS = (holds.LOSS, holds.DROP)
MAILBOXES_AT_ONCE = 50  # So many share a connection.
RETRY_S = 120
CAUSE_CHARACTERS = 500
NOT_HOME = "it could not be brought home after the storage had gone back to older data"


def is_mailbox(unit: str) -> bool:
    return unit.startswith((UnitKind.USER.name_for(""), UnitKind.PUBLIC.name_for("")))


def _restore_holds(head: State) -> list[Hold]:
    return [hold for hold in head.label.holds if hold.kind == holds.RESTORE]


def _quiet(_step: str) -> None:
    """Nobody watches the progress."""


class _Result(NamedTuple):
    """What has become of one unit's RESTORE holds. If the texts are empty, all mail is home."""

    unit: str
    holds: Sequence[Hold]
    error: str = ""  # Why the unit must be tried again.
    loss: str = ""  # Why some of its mail cannot come home.


class NewerMail:
    """The copier calls `advance` in each turn."""

    def __init__(self, store: Store, server: str) -> None:
        self._store = store
        self._server = server
        self._pool = ThreadPoolExecutor(1)
        self._errors: dict[str, str] = {}
        self._retry_s: dict[str, float] = {}
        self.running: Future[list[_Result]] | None = None

    @property
    def error(self) -> str:
        """Why newer mail is not home yet, or ""."""
        if not self._errors:
            return ""
        unit, cause = min(self._errors.items())
        more = f" ({lists.and_more(len(self._errors) - 1)})" if len(self._errors) > 1 else ""
        return f"the newer mail of {unit.partition('/')[2]}{more} is not back from the far copy yet: {cause}"

    def make_due(self) -> None:
        self._retry_s.clear()

    def advance(self, sender: Sender, users: Mapping[str, User], awaited: Collection[str]) -> None:
        """Record what has been done, and begin more. The `awaited` units have no state from after the restore yet.

        Raises HamailError or OSError.
        """
        if self.running is not None:
            if not self.running.done():
                return
            finished = self.running
            self.running = None
            for result in finished.result():
                self._record(sender, result)
            holds.send_ended(self._store, sender)
        held = [unit for unit, head in sender.heads.items() if head.label.holds and _restore_holds(head)]
        self._errors = {unit: error for unit, error in self._errors.items() if unit in held}
        if held == [ATTACHMENTS_UNIT] and not awaited:
            head = sender.heads[ATTACHMENTS_UNIT]
            sender.replace_holds(ATTACHMENTS_UNIT, [hold for hold in head.label.holds if hold.kind != holds.RESTORE])
        ready = (unit for unit in filter(is_mailbox, held) if unit not in awaited)
        due = (unit for unit in ready if boottime_s() >= self._retry_s.get(unit, 0))
        if heads := {unit: sender.heads[unit] for unit in islice(due, MAILBOXES_AT_ONCE)}:
            self.running = self._pool.submit(self._bring_home, heads, dict(users))

    def _record(self, sender: Sender, result: _Result) -> None:
        self._errors.pop(result.unit, None)
        if result.error:
            self._errors[result.unit] = result.error
            self._retry_s[result.unit] = boottime_s() + RETRY_S
        elif result.loss and result.unit in sender.heads:
            cause = result.loss[:CAUSE_CHARACTERS]
            as_losses = {hold: replace(hold, kind=holds.LOSS, cause=cause) for hold in result.holds}
            sender.replace_holds(
                result.unit, [as_losses.get(hold, hold) for hold in sender.heads[result.unit].label.holds]
            )

    def _bring_home(self, heads: Mapping[str, State], users: Mapping[str, User]) -> list[_Result]:
        """This runs in the background, with a session of its own."""
        results = []
        store = self._store.refreshed()
        try:
            with link.connect(self._store, self._server) as session:
                for unit, head in heads.items():
                    results.append(_Return(store, RemoteHistory(session), unit, head).run(users))
        except (HamailError, OSError) as error:
            results += [_Result(unit, (), error=str(error)) for unit in islice(heads, len(results), None)]
        return results


class _Return:
    """The way home of one mailbox's newer mail."""

    def __init__(self, store: Store, history: Destination, unit: str, head: State) -> None:
        self._store = store
        self._history = history
        self._unit = unit
        self._head = head
        self._holds = _restore_holds(head)

    def run(self, users: Mapping[str, User]) -> _Result:
        try:
            with self._store.locked(_quiet):
                restores.require_finished(self._store)
                note = restores.pending_restore(self._store)
                if note is not None and note.exact:
                    raise SetupError("an exact restore has called that off")
                return _Result(self._unit, self._holds, loss=self._add(users))
        except (HamailError, OSError) as error:
            return _Result(self._unit, self._holds, error=str(error))

    def _add(self, users: Mapping[str, User]) -> str:
        """Add the mail and end its holds, or else return the cause of its loss."""
        states = history_client.states_of(self._history, self._unit)
        opened = self._open_live(states, users)
        if opened is None:
            if any(self._has_mail(hold.before) for hold in self._holds):
                return holds.NOT_RESTORED
            holds.end(self._store, [(self._unit, hold) for hold in self._holds])
            return ""
        live, owner = opened
        wanted = sorted([*self._holds, *self._accidents()], key=lambda hold: hold.before, reverse=True)
        spans = [held_mail.span_of(self._unit, hold) for hold in wanted]
        outcome = held_mail.add_mail(self._store, self._history, live, spans, owner=owner)
        returned = ReturnedMail(self._store.mounts[0], live.name, live.user.paths)
        if returned.find_in(live):
            returned.record()
        if outcome.lost:
            more = f", {lists.and_more(len(outcome.lost) - 1)}" if len(outcome.lost) > 1 else ""
            return f"{NOT_HOME} ({outcome.lost[0]}{more})"
        holds.end(self._store, [(self._unit, hold) for hold in wanted])
        return ""

    def _accidents(self) -> Iterator[Hold]:
        """Yield the open accidents from before the restore, but for those of an earlier account of the same name."""
        last = max(hold.before for hold in self._holds)
        first = self._head.label.former_until
        ended = holds.ended(self._store)
        for hold in self._head.label.holds:
            if hold.kind in ACCIDENTS and first < hold.before <= last and (self._unit, hold) not in ended:
                yield hold

    @property
    def _is_user(self) -> bool:
        return self._unit.startswith(UnitKind.USER.name_for(""))

    def _has_mail(self, number: int) -> bool:
        files = history_client.files_of(self._history, list(map(str, self._store.mounts)), self._unit, number)
        return any(holds_mail(path, entry) for path, entry in files.items())

    def _open_live(self, states: Sequence[State], users: Mapping[str, User]) -> tuple[Mailbox, User] | None:
        """Return the live mailbox and the description of its owner, or None if there is no such account or folder."""
        if not self._is_user:
            for name, folders in public_folders(users).items():
                if UnitKind.PUBLIC.name_for(name) == self._unit:
                    return live_folders(self._store.configs("dovecot"), folders, _quiet), saved_owner(folders)
            return None
        last = next((state for state in reversed(states) if state.label.about), None)
        described = read_description(self._history, last) if last else None
        name = self._name_of_user(described, users)
        if not name:
            return None
        user = users.get(name)
        if user is None and described and described.user and described.user.is_suspended:
            user = account_beside(self._store, users, name)  # The far server's description must not choose the place.
        known = find_account(self._store, name, {name: user} if user else {})
        if known is None or known.name != name or not changes.has_place_in_store(self._store, known.user):
            return None
        return Mailbox.live(known, _quiet), known.user

    def _name_of_user(self, described: Unit | None, users: Mapping[str, User]) -> str:
        """Return the name that leads to this unit, or "". Dovecot may know a user whom it cannot list."""
        names = [*users, *([described.owner] if described else [])]
        return next((name for name in names if UnitKind.USER.name_for(name) == self._unit), "")
