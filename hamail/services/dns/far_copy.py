"""Keeps the main site from pointing a DNS name back at itself after its far copy has taken over.

The far copy is a copy of the mailboxes on a distant server, and the copier is the process here that keeps it current.

A TXT record, the guard, normally shows who holds a name. But if the far server cannot reach the DNS when it takes over,
the administrator points the name at it by hand, and the guard still names the main site. Then only the copier's report
shows that the name must stay where it is.
"""

from collections.abc import Collection, Mapping
from enum import Enum, auto

from hamail.core.model.jobs import FarMode
from hamail.ocf import saved_state
from hamail.ocf.agent import Call
from hamail.registry import FAR_AGENT
from hamail.services.dns.settings import Records
from hamail.services.far.agent import CopierNote
from hamail.system.processes import boottime_s
from hamail.system.stored_records import HintRecord

FRESH_S = 15.0  # The far server may have taken over since a report that is older than this.

_COPIER_NOTE = HintRecord(CopierNote)


class FarState(Enum):
    """Whether the group's far copy serves mail, as far as this node knows."""

    NOT_SERVING = auto()  # The group has no far copy, or the far server has just answered that it is only a copy.
    UNKNOWN = auto()
    TAKEN_OVER = auto()


def state_of(call: Call) -> FarState:
    """Return what this node knows about the group's far copy. This reads only notes in /run, so it cannot hang."""
    # The copier's report is the note "job:GROUP:RESOURCE:far". The note "job:GROUP:RESOURCE:up" exists while that
    # resource is started.
    for file in saved_state.RUN.glob(f"job:{call.meta('hamail_group')}:*:far"):
        is_started = saved_state.read_note(file.name.removesuffix("far") + "up")
        if is_started:  # The note of a far copy that was removed stays behind.
            return _state_in(_COPIER_NOTE.read(file))
    if FAR_AGENT in call.meta("hamail_resources").split():
        return FarState.UNKNOWN  # The copier has not reported since the group's start.
    return FarState.NOT_SERVING


def _state_in(note: CopierNote | None) -> FarState:
    if note is None:
        return FarState.UNKNOWN
    # A copier that has lost its connection repeats the last answer, together with an error.
    is_current = not note.facts.error and boottime_s() - note.at_s <= FRESH_S
    if not is_current or note.facts.mode is FarMode.UNKNOWN:
        return FarState.UNKNOWN
    return FarState.TAKEN_OVER if note.facts.mode.has_taken_over else FarState.NOT_SERVING


def names_to_leave(state: FarState, seen: Mapping[str, Records], own_addresses: Collection[str]) -> list[str]:
    """Return the names that the main site must not change. `own_addresses` are those of all its nodes.

    A name that points at these nodes always moves between them. So neither a dead far server nor a merge that was
    interrupted after it had moved the names home holds up a failover.
    """
    if state is FarState.NOT_SERVING:
        return []
    return [name for name, records in seen.items() if not records.addresses.issubset(own_addresses)]
