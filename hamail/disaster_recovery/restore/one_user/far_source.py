"""Provides `restore USER` with the mail in the far server's history.

A hold marks an accident in that history, such as a loss of mail. Every restore gets the mail of the open holds, and
good copies of the live mails that cannot be read. --at adds the state of that time, and --since every state since then.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

from hamail.admin.mail_store.store import Store
from hamail.admin.mail_store.user_list import all_accounts
from hamail.disaster_recovery.backup.unpacked import Unpacked
from hamail.disaster_recovery.far_copy import held_mail, holds, known_accounts, mail_search
from hamail.disaster_recovery.far_copy.history.format import Hold, State
from hamail.disaster_recovery.far_copy.history.messages import BEFORE_MERGE
from hamail.disaster_recovery.far_copy.mail_search import Offer as StateOffer
from hamail.disaster_recovery.far_copy.saved_states import Listing, OpenState, SavedStates
from hamail.disaster_recovery.far_copy.sending.units import UnitKind
from hamail.disaster_recovery.mailbox.missing_mail import MissingMail
from hamail.disaster_recovery.restore.one_user.mailboxes_to_restore import Target
from hamail.disaster_recovery.restore.one_user.restore_sources import Mode, Sources
from hamail.disaster_recovery.restore.one_user.saved_mail import Notes, Offer, Origin, SavedMail, Source
from hamail.services.dovecot.mailboxes.mails import Mail
from hamail.services.dovecot.mailboxes.users import User
from hamail.services.mail import losses
from hamail.system.errors import HamailError
from hamail.system.text.times import format_time

# The kinds of holds whose mail is restored.
WITH_MAIL = (holds.LOSS, holds.DROP, holds.RESTORE, holds.UNMERGED, holds.LEFT_OVER)
ACCIDENT_MS = 3600_000  # Holds within this time count as one accident, such as the slow removal of a home.


def _newest_up_to(states: Sequence[State], at_ms: int) -> State | None:
    """Times are shown and typed in whole seconds."""
    return next((state for state in reversed(states) if state.at_ms // 1000 <= at_ms // 1000), None)


def _first_since(states: Sequence[State], since_ms: int) -> State:
    """Return the state that was the newest at a time, or the first one. If the clock was set back, it is an earlier."""
    position = next((position for position, state in enumerate(states) if state.at_ms >= since_ms), len(states))
    return states[max(0, position - 1)]


def _holder_of(store: Store, name: str, user: User | None) -> str:
    """Return the name under which the history has a mailbox. That is the first one, if several accounts share it."""
    accounts = known_accounts.remembered(store)
    if user is None or name not in accounts:
        return name
    return min([name, *(other for other, account in accounts.items() if account.namespaces == user.namespaces)])


def _held_in_place_of(user: User, heads: Mapping[str, State]) -> Iterator[str]:
    """Yield the units with a hold that had no known user, and lay where this one's mail does."""
    prefix = UnitKind.OWNERLESS.name_for("")
    for unit, head in heads.items():
        place = Path(unit.removeprefix(prefix))
        if head.label.holds and unit.startswith(prefix) and any(map(place.is_relative_to, user.paths)):
            yield unit


class _HomeInState(NamedTuple):
    """The `SavedHome` of a mailbox in the far copy."""

    store: Store
    states: SavedStates
    listing: Listing
    resources: ExitStack

    def users(self) -> Collection[User]:
        return all_accounts(self.store).values()

    def unpack(self, home: Path, mail_places: Collection[Path]) -> tuple[Path | None, list[str]]:
        return self.states.unpack_home(self.listing, home, self.resources)


class FarMail:
    """One mailbox in the far server's history. Creating this raises HamailError if that cannot be reached.

    It is two sources: `state_at_time` comes before all others, and `other_mail` after them. What they open stays until
    `resources` is closed.
    """

    def __init__(self, sources: Sources, target: Target, mail: MissingMail, resources: ExitStack) -> None:
        assert sources.far is not None
        name, user = target.name, target.user
        self._problems: list[str] = []  # A sentence for each part of the history that cannot be read.
        self._warnings: list[str] = []
        self._sources = sources
        self._store = sources.store
        self._target = target
        self._name = _holder_of(self._store, name, user)
        self._mail = mail
        self._resources = resources
        history, self._heads = sources.far.connected()
        self._saved = SavedStates(self._store, history, name, user, mail.live.user, mail.live.progress)
        self._unit = (UnitKind.PUBLIC if target.is_public else UnitKind.USER).name_for(self._name)
        self._units = [unit for unit in (self._unit, BEFORE_MERGE + self._unit) if unit in self._heads]
        if user is not None and sources.mode is Mode.FAR_COPY:
            self._units += _held_in_place_of(user, self._heads)
        self._holds: list[tuple[str, Hold]] = []  # The open holds whose mail is offered, the newest first.
        self._leaves_holds = False
        self._held: list[OpenState] = []  # What has been opened for them.
        self._is_noted = _is_noted(self._store, self._name)

    def state_at_time(self) -> Source:
        """Yield the mail that --at asks for, unless that is the end of a search."""
        at_ms = self._target.request.at_ms
        if at_ms is not None and self._sources.mode is not Mode.SEARCH:
            for unit in self._units:
                yield from map(self._offer, self._guarded(self._state_at(unit, at_ms)))

    def other_mail(self, nearby: Sequence[Unpacked]) -> Source:
        """Yield all other mail, and the notes on the whole history. What `nearby` has is not fetched."""
        self._saved.nearby = list(nearby)
        for part in self._other_parts():
            yield from map(self._offer, self._guarded(part))
        yield Notes(problems=tuple(self._problems), warnings=tuple(self._warnings))

    def _other_parts(self) -> Iterator[Iterator[StateOffer]]:
        yield from map(self._held_mail, self._units)
        if self._sources.mode is Mode.SEARCH:
            yield from map(self._search, self._units)
        elif self._unit in self._units:
            is_without_hold = not self._holds and (self._sources.is_only_far_copy or self._is_noted)
            if (self._target.is_deleted or is_without_hold) and self._sources.mode is not Mode.AT_TIME:
                yield self._newest_with_mail()
            if self._target.is_own:
                yield self._good_copies()

    def _guarded(self, offers: Iterator[StateOffer]) -> Iterator[StateOffer]:
        """Note the problems of one part of the history, so that the others are still used."""
        try:
            for offer in offers:
                self._problems += [problem for problem in offer.state.problems if problem not in self._problems]
                yield offer
        except (HamailError, OSError) as error:
            self._problems.append(f"the far copy cannot be read: {error}")

    def _former_until(self, unit: str) -> int:
        """Return the last state of a removed account whose name is in use again, or 0."""
        return 0 if self._target.is_deleted or unit != self._unit else self._heads[unit].label.former_until

    def _may_use(self, unit: str, number: int) -> bool:
        """False for a state of an earlier account of this name, unless the request names a time or a receiver."""
        if number > self._former_until(unit):
            return True
        is_asked_for = bool(self._target.request.to) or self._sources.mode.has_time
        fate = "is restored too." if is_asked_for else "is left out. To restore it, add: --to USER"
        warning = (
            f"An account named {self._name} was removed earlier, and may have been somebody else's. "
            f"The far copy's mail from before that {fate}"
        )
        if warning not in self._warnings:
            self._warnings.append(warning)
        return is_asked_for

    def _states_from(self, unit: str, at_ms: int) -> list[State]:
        """Return a unit's states, and warn if those of a time have expired."""
        states = self._saved.states(unit)
        if states and unit == self._unit and states[0].number > 1 and at_ms < states[0].at_ms:
            self._warnings.append(f"The far copy of {self._name} only reaches back to {format_time(states[0].at_ms)}.")
        return states

    def _whole(self, unit: str, number: int) -> Iterator[StateOffer]:
        if self._may_use(unit, number):
            yield mail_search.open_whole(self._saved, self._saved.listing(unit, number), self._resources)

    def _state_at(self, unit: str, at_ms: int) -> Iterator[StateOffer]:
        state = _newest_up_to(self._states_from(unit, at_ms), at_ms)
        if state is not None and state.label.about:
            yield from self._whole(unit, state.number)

    def _newest_with_mail(self) -> Iterator[StateOffer]:
        """That has the mail of a deleted user, and mail whose loss the copier has not seen yet."""
        numbers = [state.number for state in self._saved.states(self._unit) if state.label.about]
        if numbers:
            yield from self._whole(self._unit, numbers[-1])

    def _held_mail(self, unit: str) -> Iterator[StateOffer]:
        ended = holds.ended(self._store)
        for hold in reversed(self._heads[unit].label.holds):
            if hold.kind not in WITH_MAIL or (unit, hold) in ended:
                continue
            if not self._may_use(unit, hold.before):
                self._leaves_holds = True
                continue
            self._holds.append((unit, hold))
            span = held_mail.span_of(unit, hold)
            for offer in self._guarded(held_mail.open_span(self._saved, span, self._mail, self._resources)):
                self._held.append(offer.state)
                yield offer

    def _search(self, unit: str) -> Iterator[StateOffer]:
        request = self._target.request
        states = self._states_from(unit, request.since_ms or 0)
        if not states:
            return
        first = _first_since(states, request.since_ms or 0)
        last = states[-1] if request.at_ms is None else _newest_up_to(states, request.at_ms)
        if last is not None and self._may_use(unit, first.number):
            yield from mail_search.search(self._saved, unit, first.number, last.number, self._resources)

    def _good_copies(self) -> Iterator[StateOffer]:
        """Yield the live mails that cannot be read, from the newest state that has them intact."""
        if not held_mail.still_unreadable(self._mail):
            return
        states = self._saved.states(self._unit)
        first = max(self._former_until(self._unit), states[0].number)
        for offer in mail_search.search(self._saved, self._unit, first, states[-1].number, self._resources):
            yield held_mail.with_guids(offer, held_mail.still_unreadable(self._mail))
            if not held_mail.still_unreadable(self._mail):
                return

    def _offer(self, offer: StateOffer) -> Offer:
        return Offer(self._saved_mail(offer.state), offer.mails, partial(self._with_all_folders, offer.state))

    def _saved_mail(self, state: OpenState) -> SavedMail:
        return SavedMail(
            Origin(name=losses.FAR_COPY, at_ms=state.listing.state.at_ms),
            state.mailbox,
            _HomeInState(self._store, self._saved, state.listing, self._resources),
            state.resources,
            state.unpacked if state.mailbox.has_real_uids else None,
            listed=(state.guids, state.listing_error),
        )

    def _with_all_folders(self, state: OpenState) -> SavedMail:
        """Return a state of which only some files may be open, with all its mails listed."""
        listing = self._saved.listing(state.listing.unit, state.listing.state.number)
        return self._saved_mail(state) if listing == state.listing else self._outline(listing)

    def before_accident(self, later_than_ms: int) -> SavedMail | None:
        """Return the mailbox as it was before its latest accident, if that has happened after a time."""
        own = [hold for unit, hold in self._holds if unit == self._unit and hold.noticed_ms >= later_than_ms]
        if not own or self._problems:
            return None
        began_ms = max(hold.noticed_ms for hold in own) - ACCIDENT_MS
        number = min(hold.before for hold in own if hold.noticed_ms >= began_ms)
        return self._outline(self._saved.listing(self._unit, number))

    def _outline(self, listing: Listing) -> SavedMail:
        """Open a state for its folders and settings. A Maildir lists its mails even if their files are empty."""
        if all(space["mail_driver"] == "maildir" for space in listing.user.namespaces):
            listing = listing.with_empty_mails()
        return self._saved_mail(self._saved.open(listing, self._resources))

    @property
    def is_settled(self) -> bool:
        """True if there is an open hold or a noted loss, and the live mailbox has all its mail that was offered."""
        if self._problems or not (self._holds or self._is_noted) or any(state.listing_error for state in self._held):
            return False
        comparisons = self._mail.comparisons
        intact: set[bytes | Mail] = set(self._mail.live_guids.values())
        for comparison in comparisons:  # A damaged mail may have lost its GUID, and is then known by its UID.
            intact.update(comparison.wanted - comparison.unreadable)
        for comparison in comparisons:
            is_held = any(comparison.saved is state.mailbox for state in self._held)
            if is_held and not intact.issuperset(comparison.guids[mail] or mail for mail in comparison.unreadable):
                return False
        return not self._mail.sizes

    def settle(self) -> None:
        """End the holds whose mail is back, and then the loss."""
        if self._holds:
            holds.end(self._store, self._holds)
        if not self._leaves_holds:
            losses.end(self._store.mounts[0], losses.FAR_COPY, self._name)


def notes_on_unreachable(sources: Sources, name: str, error: HamailError) -> Notes:
    """Report a far copy that cannot be reached. That is a problem if it is known or needed to have the mail."""
    if _is_noted(sources.store, name) or sources.is_only_far_copy:
        return Notes(problems=[f"the far copy cannot be read: {error}"])
    return Notes(warnings=[f"The far copy may have more of the lost mail, but cannot be read: {error}"])


def _is_noted(store: Store, name: str) -> bool:
    """True if the alert mail-lost says that only the far server has some mail of this mailbox."""
    return any(loss.key == name for loss in losses.kept_in(store.mounts[0], losses.FAR_COPY))
