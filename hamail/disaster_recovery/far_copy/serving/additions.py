"""Completes a far server's tree for a takeover, and then adds the mail of other states to the running Dovecot.

A record lists what is left, so that any later process can go on. It stays until the server is a copy again. The caller
must hold the lock of the server's state. The functions raise HamailError or OSError.
"""

import errno
from pathlib import Path

from msgspec import Struct

from hamail.admin.mail_store.store import Progress
from hamail.disaster_recovery.backup import public_folders as live_public
from hamail.disaster_recovery.far_copy import changes, held_mail, known_accounts, own_tree
from hamail.disaster_recovery.far_copy.held_mail import Outcome, Span
from hamail.disaster_recovery.far_copy.history.format import ATTACHMENTS_UNIT, Hold
from hamail.disaster_recovery.far_copy.history.replay import listing_files
from hamail.disaster_recovery.far_copy.history.service import HistoryService
from hamail.disaster_recovery.far_copy.history.store import History
from hamail.disaster_recovery.far_copy.history.tree import Tree
from hamail.disaster_recovery.far_copy.sending.sender import read_description
from hamail.disaster_recovery.far_copy.sending.units import UnitKind
from hamail.disaster_recovery.far_copy.serving import choice, held_files, older_states
from hamail.disaster_recovery.far_copy.state import FarState, Mode, remove_file
from hamail.services.dovecot.mailboxes.mail_reader import Mailbox
from hamail.services.dovecot.mailboxes.users import public_folders
from hamail.system import locks
from hamail.system.errors import HamailError, SetupError
from hamail.system.stored_records import EssentialRecord
from hamail.system.text import lists

FILE = "additions.json"
FREE_SOME_ROOM = "Enlarge the disk, or run: hamailctl far prune --keep-days DAYS"


class Additions(Struct, kw_only=True):
    """What a takeover has chosen, and how far it has come."""

    at_ms: int | None = None
    served: dict[str, int] = {}  # The state in the tree, for each unit that has spans.
    spans: dict[str, list[Span]] = {}  # What is still to be added to each unit.
    failures: dict[str, str] = {}  # For each of those units that has been tried, why mail is still missing.
    attachments_from: int = 0
    holds: list[tuple[str, Hold]] = []
    is_tree_complete: bool = False
    damaged: set[str] = set()  # The units that lack files, because the history has lost them.
    added: int = 0  # The number of mails.

    @property
    def waiting(self) -> list[str]:
        return [unit for unit in self.spans if unit not in self.failures]


_ADDITIONS = EssentialRecord(
    Additions, "Remove it. Mail of other states may then be missing here, but stays in the history", makes_folder=True
)


def file_of(state: FarState) -> Path:
    return state.folder / FILE


def load(state: FarState) -> Additions:
    return _ADDITIONS.read(file_of(state)) or Additions()


def _save(state: FarState, additions: Additions) -> None:
    _ADDITIONS.write(file_of(state), additions)


def forget(state: FarState) -> None:
    remove_file(file_of(state))


def served_holds(state: FarState) -> list[tuple[str, Hold]]:
    """Return the holds whose mail the present takeover has put into the tree completely, each with its unit."""
    additions = load(state)
    incomplete = {*additions.spans, *additions.damaged}
    return [(unit, hold) for unit, hold in additions.holds if additions.is_tree_complete and unit not in incomplete]


def complete_tree(state: FarState) -> None:
    """Make the tree the far server's own, with the states that a takeover serves. Dovecot must be stopped."""
    history = own_tree.history_of(state)
    try:
        with listing_files(), history.locked():
            _complete_tree(state, history)
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        raise SetupError("the mailboxes cannot be completed, because the disk is full", FREE_SOME_ROOM) from None


def _complete_tree(state: FarState, history: History) -> None:
    """The copier may commit for as long as the tree follows, so the choice counts only under the same lock."""
    tree = Tree(history)
    additions = load(state)
    if tree.follows or not file_of(state).exists():
        at_ms = choice.chosen_time(state) if tree.follows else None
        chosen = choice.choose(history, at_ms)
        numbers = tree.newest_states() | chosen.older
        additions = Additions(
            at_ms=at_ms,
            served={unit: numbers[unit] for unit in chosen.spans},
            spans=chosen.spans,
            attachments_from=chosen.attachments_from,
            holds=chosen.holds,
        )
        if tree.follows:
            older_states.note(state, history, chosen.older)
        _save(state, additions)
        if tree.follows:
            additions.damaged = set(tree.fill(numbers))
            _save(state, additions)  # This comes first, because a tree that is the server's own is not filled again.
            tree.make_own()
    if not additions.is_tree_complete:
        _put_back_files(history, additions)
        additions.is_tree_complete = True
        _save(state, additions)


def _put_back_files(history: History, additions: Additions) -> None:
    if additions.attachments_from and held_files.put_back_all(history, ATTACHMENTS_UNIT, additions.attachments_from):
        additions.damaged.add(ATTACHMENTS_UNIT)
    for unit in list(additions.spans):
        if choice.kind_of_unit(unit) not in (UnitKind.USER, UnitKind.PUBLIC):
            for span in additions.spans.pop(unit):
                if held_files.put_back(history, span, additions.served[unit]):
                    additions.damaged.add(unit)
    history.sync()


def retry_failures(state: FarState) -> None:
    additions = load(state)
    if additions.failures:
        additions.failures = {}
        _save(state, additions)


def is_due(state: FarState) -> bool:
    """True if a mailbox waits for mail. A merge moves mail too, so nothing is added while one runs."""
    return state.mode is Mode.SERVING and not locks.is_locked(state.merge_file) and bool(load(state).waiting)


def add_next(state: FarState, progress: Progress = lambda _: None) -> bool:
    """Add the mail of one mailbox, or note why that fails. Return False if none was waiting."""
    if not is_due(state):
        return False
    additions = load(state)
    unit = additions.waiting[0]
    spans = additions.spans[unit]
    history = own_tree.history_of(state)
    try:
        with history.locked():
            older_states.record(state, history)
        outcome = _add(state, history, unit, spans, progress)
        additions.added += outcome.added
        if outcome.lost:
            raise SetupError(lists.some_of(list(map(str, outcome.lost)), 1))
        with history.locked():
            older_states.end_hold(history, unit, spans[0].before)
        del additions.spans[unit]
    except (HamailError, OSError) as error:
        additions.failures[unit] = str(error)
    _save(state, additions)
    return True


def _add(state: FarState, history: History, unit: str, spans: list[Span], progress: Progress) -> Outcome:
    store = state.store
    service = HistoryService(history)
    numbers = {span.before for span in spans}
    states = [stored.state for stored in history.states(unit) if stored.state.number in numbers]
    description = next(filter(None, (read_description(service, earlier) for earlier in states)), None)
    if description is None:
        raise SetupError("the history has lost its earlier states")
    progress(f"Adding mail of {description.owner}")
    if description.kind is UnitKind.USER:
        live = Mailbox.live(known_accounts.find_on_far_server(state, description.owner), progress)
        return held_mail.add_mail(store, service, live, spans)
    folders = public_folders(changes.list_users(store)).get(description.owner)
    if folders is None:
        raise SetupError("Dovecot shows these public folders to no user")
    live = live_public.live_folders(store.configs("dovecot"), folders, progress)
    return held_mail.add_mail(store, service, live, spans, owner=live_public.saved_owner(folders))
