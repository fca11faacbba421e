"""Finds the mail that one state of a history has and another one lacks, and adds it to a live mailbox.

This works on both sites. The functions raise HamailError or OSError.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import NamedTuple

from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.far_copy import holds
from hamail.disaster_recovery.far_copy.history.file_kinds import kind_of
from hamail.disaster_recovery.far_copy.history.format import Entry, Hold
from hamail.disaster_recovery.far_copy.history.messages import Destination
from hamail.disaster_recovery.far_copy.mail_search import Offer, open_whole, read_all, search
from hamail.disaster_recovery.far_copy.saved_states import Listing, SavedStates, is_one_mail
from hamail.disaster_recovery.mailbox.missing_mail import LostMail, MissingMail
from hamail.services.dovecot.mailboxes import dbox_files
from hamail.services.dovecot.mailboxes.mail_reader import Mailbox
from hamail.services.dovecot.mailboxes.users import ATTACHMENTS, ATTRIBUTES, User


class Span(NamedTuple):
    """The mail of the state `before` that the state `after` lacks, by content. Without `after`, it is all its mail."""

    unit: str
    before: int
    after: int | None
    kind: str = ""  # For a hold, this is its kind. The mail of the states between the two then counts too.


class Outcome(NamedTuple):
    added: int
    lost: list[LostMail]  # What is damaged in the history, or has not arrived. If this is empty, all mail is there.


def span_of(unit: str, hold: Hold) -> Span:
    return Span(unit, hold.before, None if hold.kind == holds.UNMERGED else hold.after, hold.kind)


def _copies_in(listing: Listing) -> Counter[tuple[str, ...]]:
    return Counter(entry.objects for path, entry in listing.files.items() if is_one_mail(path, entry))


def _with_only(listing: Listing, contents: Collection[tuple[str, ...]]) -> Listing:
    """Leave out the files of single mails that have other bytes than these."""
    files = listing.files
    chosen = [path for path, entry in files.items() if not is_one_mail(path, entry) or entry.objects in contents]
    return replace(listing, files={path: files[path] for path in chosen})


def _may_have_mail(path: str, entry: Entry) -> bool:
    """True for a file of mail, which includes one with an unusual name in a Maildir."""
    return entry.kind == "file" and (kind_of(path).holds_mail or path.split("/")[-2] in ("cur", "new"))


def _is_sdbox(listing: Listing) -> bool:
    return listing.user.has_sdbox


class _Remainder(NamedTuple):
    """The mail that the later state of a span has."""

    guids: Collection[bytes]
    digests: Counter[bytes]

    @classmethod
    def of(cls, saved: SavedStates, listing: Listing) -> "_Remainder":
        if not any(_may_have_mail(path, entry) for path, entry in listing.files.items()):
            return cls((), Counter())
        with ExitStack() as resources:
            state = saved.open(listing, resources, rebuilds=_is_sdbox(listing))
            return cls(set(state.guids.values()), Counter(read_all(state).values()))

    def taken_from(self, offer: Offer) -> Offer:
        """Return the mails of which this has fewer copies, each with all its copies, and the damaged ones it lacks."""
        state = offer.state
        digests = read_all(state)
        lacking = Counter(digests[mail] for mail in offer.mails if mail in digests) - self.digests
        readable = [mail for mail in offer.mails if digests.get(mail) in lacking]
        damaged = [mail for mail in offer.mails if mail not in digests and state.guids[mail] not in self.guids]
        return Offer(state, [*readable, *damaged])


def open_difference(saved: SavedStates, before: Listing, after: Listing, resources: ExitStack) -> Iterator[Offer]:
    """Yield the mail of one listing that another lacks. Single mails that both have equally often are not unpacked."""
    if before.files == after.files:
        return
    copies_before = _copies_in(before)
    copies_after = _copies_in(after)
    differing = {*(copies_before - copies_after), *(copies_after - copies_before)}
    before = _with_only(before, differing)
    if any(_may_have_mail(path, entry) for path, entry in before.files.items()):
        remainder = _Remainder.of(saved, _with_only(after, differing))
        state = saved.open(before, resources, rebuilds=_is_sdbox(before))
        yield remainder.taken_from(Offer(state, state.guids))


def open_span(saved: SavedStates, span: Span, missing: MissingMail, resources: ExitStack) -> Iterator[Offer]:
    """Yield the mail of a span, which stays open until `resources` is closed. Compare each offer before the next."""
    before = saved.listing(span.unit, span.before)
    if span.after is None:
        yield open_whole(saved, before, resources)
        return
    after = saved.listing(span.unit, span.after)
    if span.kind and span.after > span.before + 1:
        remainder = _Remainder.of(saved, after)
        yield from map(remainder.taken_from, search(saved, span.unit, span.before, span.after - 1, resources))
    else:
        yield from open_difference(saved, before, after, resources)
    # The loss of an attachment or a key changes no file of mail.
    needs_other_files = before.user.keys or before.user.settings.keys() & {ATTACHMENTS, ATTRIBUTES}
    if span.kind == holds.LOSS and needs_other_files and (guids := still_unreadable(missing)):
        yield with_guids(open_whole(saved, before, resources), guids)


def still_unreadable(missing: MissingMail) -> set[bytes]:
    """Return the GUIDs of the live mails that cannot be read, and of which no good copy has been found yet."""
    missing.live_copies()
    found = {comparison.guids[mail] for comparison in missing.comparisons for mail in comparison.missing}
    return missing.unreadable_guids - found


def with_guids(offer: Offer, guids: Collection[bytes]) -> Offer:
    return Offer(offer.state, [mail for mail in offer.mails if offer.state.guids[mail] in guids])


def _repair_if_damaged(live: Mailbox) -> None:
    """Rebuild a dbox whose mail cannot be listed, as after its files were overwritten. No such file is deleted."""
    if live.user.has_dbox:
        live.guids()
        if dbox_files.rename_garbled_files(live.user) or live.error:
            live.rebuild()


def add_mail(
    store: Store, history: Destination, live: Mailbox, spans: Sequence[Span], *, owner: User | None = None
) -> Outcome:
    """Add the mail of these spans to its old folders, as far as the mailbox lacks it. This can be repeated.

    The newest span comes first. `owner` describes public folders, and is otherwise the live user.
    """
    saved = SavedStates(store, history, live.name, owner or live.user, live.user, live.progress)
    missing = MissingMail(live)
    problems = []
    is_listable = False
    with ExitStack() as resources:
        for span in spans:
            for state, mails in open_span(saved, span, missing, resources):
                if mails and not is_listable:
                    _repair_if_damaged(missing.live)
                    is_listable = True
                comparison = missing.compare(state.mailbox, guids={mail: state.guids[mail] for mail in mails})
                comparison.listing_error = state.listing_error
                problems += state.problems
                if not comparison.absent:
                    state.resources.close()
        missing.check_room()
        added = missing.add()
        lost = [*missing.lost(), *(LostMail(user=live.name, reason=problem) for problem in dict.fromkeys(problems))]
    return Outcome(added, lost)
