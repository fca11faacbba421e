"""The results of a spare's two examinations (ADR 77 and 78).

A spare is a node that could take over a group from the active node.

A rehearsal is a trial run of the group's services on the spare. A comparison finds the differences between the spare's
machine and the active node's.
"""

from enum import StrEnum
from typing import Literal, TypeAlias

from msgspec import Struct

from hamail.core.model.base import GroupName, NodeName

API_PATH = "test-spare"
REHEARSAL_FAILED = "its rehearsal has failed"  # The report on a spare whose rehearsal failed begins with this.
SETTLE_MACHINE = "hamailctl sync machine"  # The report on a spare names this if an item of the twin has not arrived.
# The time limit of an examination.
LIMIT_S = 600  # ClamAV alone can take minutes to load its signatures on a small machine.

Examination: TypeAlias = Literal["rehearse", "compare"]


class Verdict(StrEnum):
    PASSED = "passed"
    FAILED = "failed"
    UNTESTED = "untested"


class Finding(Struct, frozen=True, kw_only=True):
    """The result of a rehearsal or a comparison. A comparison fails if it finds differences."""

    verdict: Verdict
    why: str = ""  # The program's own error, what could not be tested, or what differs.
    steps: tuple[str, ...] = ()  # What has worked.
    shuts_out_users: bool = False  # False if only a service has failed that mail does not need.
    has_served_mail: bool = False  # True if all has passed, except perhaps the comparison with the last good state.
    processor_ms: int = 0
    node: NodeName = ""
    at_ms: int = 0


class Releases(Struct, frozen=True, kw_only=True):
    """The different releases of the operating system on a spare and on the active node."""

    spare: str
    active: str


class SpareProof(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a spare reports about one group. A failed rehearsal is reported as one of its flaws."""

    rehearsed_ms: int = 0  # When the last rehearsal passed, or 0 if no such result is valid.
    served_mail_ms: int = 0  # The same, but the rehearsal may have lacked a part of the last good state.
    untested: str = ""  # Why the spare has neither passed nor failed.
    is_due: bool = False  # True if that is only because the next rehearsal has not taken place yet.
    compared: bool = False  # True if the comparison with the active node has a result.
    unsettled: str = ""  # What differs from the active node, and has been neither copied nor dismissed.
    cannot_rehearse: bool = False  # Only hamail 0.5.0 sets this, for a stack.
    releases: Releases | None = None  # Set while they differ. Settings are then not copied.

    @property
    def good_for_outage_ms(self) -> int:
        """When a rehearsal has shown that this spare is better than an outage, even without a site or a signature."""
        return self.served_mail_ms or self.rehearsed_ms  # A spare with hamail 0.5.0 reports only the latter.


class ExaminationRequest(Struct, frozen=True, kw_only=True):
    group: GroupName
    what: Examination = "rehearse"
    node: NodeName = ""  # The spare. It may be left out if the group has only one.
