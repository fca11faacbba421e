"""Raft's rule for entries that a follower holds already."""

from hamail.consensus.codec import Append
from hamail.consensus.journal import Journal
from hamail.model.ids import LogIndex


class BrokenInvariant(Exception):
    """Something that Raft rules out has happened."""


def keep_what_agrees(journal: Journal, applied: LogIndex, body: Append) -> Append:
    """The same message without what the log holds already.

    PySyncObj deletes everything after the message's first entry even if it agrees, and so forgets entries that it
    has acknowledged. Only what contradicts the leader may go. The part of the log after the message is not
    confirmed: it is neither committed (`commit`) nor acknowledged (`Link.ack_limit`) by it.
    """
    if journal.term_at(body.previous_index) != body.previous_term:
        return body  # PySyncObj asks the leader to go back
    vouched = body.previous_index + len(body.entries)
    commit = min(body.commit, vouched)
    for position, entry in enumerate(body.entries):
        held = journal.term_at(entry.index)
        if held == entry.term:
            continue
        if held is not None and entry.index <= applied:
            raise BrokenInvariant(f"the leader would replace log entry {entry.index}, which is applied here")
        previous_term = body.entries[position - 1].term if position else body.previous_term
        return Append(body.term, commit, entry.index - 1, previous_term, body.entries[position:])
    return Append(body.term, commit, journal.last_index, journal.last_term, [])
