"""Decides when a spare next rehearses a takeover or compares itself with the active node (ADR 77).

Both kinds of check are called "examinations". The module also decides what their last results still prove. A "subject"
is a checksum of all that a result depends on, so a new subject means that the result may no longer be true.
"""

from msgspec import Struct, field

from hamail.core.model.base import GroupName
from hamail.core.model.rehearsals import REHEARSAL_FAILED, Examination, Finding, SpareProof, Verdict
from hamail.core.model.resource_reports import SpareFlaw

DAY_MS = 86_400_000
REPEAT_MS = 23 * 3_600_000  # An examination is repeated after this time, even if nothing has changed.
VALID_MS = 2 * DAY_MS  # How long a result counts. It outlasts a day on which no rehearsal was possible.
RETRY_MS = 120_000  # The pause before a retry. It doubles with each further result that is not a pass.
# Examinations that follow a change or an inconclusive result may use this much processor time in a day. The budget does
# not delay an administrator's command, the daily repetition, or the retry of a failed rehearsal.
DAILY_BUDGET_MS = 240_000
# The reasons why a spare counts as untested.
FIRST = "it has not rehearsed a takeover yet"
CHANGED = "it has changed since its last rehearsal"
OLD = "its last rehearsal is more than two days old"


class Record(Struct, frozen=True, kw_only=True):
    """The last result of one kind of examination for one group."""

    finding: Finding
    subject: str  # A checksum of what was examined.
    failures: int = 0  # How many results in a row were not a pass.
    is_confirmed: bool = False  # True for a failure that has occurred twice, or in front of an administrator.


class Schedule(Struct, kw_only=True):
    """The last rehearsals and comparisons, and the processor time that they took. hamaild keeps this on its disk."""

    records: dict[str, Record] = field(default_factory=dict)  # The keys are like "rehearse mail" or "compare mail".
    spent_ms: int = 0  # The processor time that the budget has not made up for yet.
    spent_at_ms: int = 0  # When `spent_ms` was last updated.

    def last(self, what: Examination, group: GroupName) -> Record | None:
        return self.records.get(f"{what} {group}")

    def is_due(self, what: Examination, group: GroupName, subject: str, now_ms: int) -> bool:
        """True if the examination should run now.

        It always runs the first time, and after REPEAT_MS. After a change it runs if the budget allows. After a result
        that was not a pass it is retried with a growing pause, except for a comparison that has failed.
        """
        record = self.last(what, group)
        if record is None:
            return True
        age_ms = abs(now_ms - record.finding.at_ms)
        if age_ms >= REPEAT_MS:
            return True
        if record.subject != subject:
            return self._debt_ms(now_ms) < DAILY_BUDGET_MS
        if not record.failures:
            return False
        retry_pause_ms = RETRY_MS * 2 ** min(record.failures - 1, 10)
        if age_ms < retry_pause_ms:
            return False
        # A failed rehearsal holds up moves, and its cause may be gone. So it is retried whatever the budget.
        if record.finding.verdict is Verdict.FAILED:
            return what == "rehearse"
        return self._debt_ms(now_ms) < DAILY_BUDGET_MS // 2  # The other half is left to changes.

    def _debt_ms(self, now_ms: int) -> int:
        """Return the processor time that still counts against the budget. It shrinks by DAILY_BUDGET_MS a day."""
        return max(0, self.spent_ms - abs(now_ms - self.spent_at_ms) * DAILY_BUDGET_MS // DAY_MS)

    def note(self, what: Examination, group: GroupName, subject: str, finding: Finding, *, is_wanted: bool) -> None:
        """Record a result. `is_wanted` means that an administrator has asked for it, which costs no budget."""
        last = self.last(what, group)
        has_failed_before = last is not None and last.finding.verdict is Verdict.FAILED
        failures = last.failures if last and last.subject == subject else 0
        self.records[f"{what} {group}"] = Record(
            finding=finding,
            subject=subject,
            failures=0 if finding.verdict is Verdict.PASSED else failures + 1,
            is_confirmed=finding.verdict is Verdict.FAILED and (is_wanted or has_failed_before),
        )
        if not is_wanted:
            self.spent_ms = self._debt_ms(finding.at_ms) + finding.processor_ms
            self.spent_at_ms = finding.at_ms

    def flaw(self, group: GroupName) -> SpareFlaw | None:
        """Return the flaw if the last rehearsal is a confirmed failure, or else None.

        A failure stands until another rehearsal has ended, whatever has changed since.
        """
        record = self.last("rehearse", group)
        if record is None or not record.is_confirmed:
            return None
        # The outage names what no user could do after a move. It is empty if only some users would be affected.
        outage = "delivery" if record.finding.shuts_out_users else ""
        return SpareFlaw(text=f"{REHEARSAL_FAILED}: {record.finding.why}", outage=outage)

    def proof(self, group: GroupName, subject: str, now_ms: int) -> SpareProof:
        """Summarize what the last rehearsal and the last comparison still prove about this spare."""
        rehearsal = self.last("rehearse", group)
        untested = _why_untested(rehearsal, subject, now_ms)
        has_passed = rehearsal is not None and rehearsal.finding.verdict is Verdict.PASSED and not untested
        is_current = rehearsal is not None and not _why_outdated(rehearsal, subject, now_ms)
        comparison = self.last("compare", group)
        is_compared = comparison is not None and comparison.finding.verdict is not Verdict.UNTESTED
        return SpareProof(
            rehearsed_ms=rehearsal.finding.at_ms if rehearsal and has_passed else 0,
            served_mail_ms=rehearsal.finding.at_ms
            if rehearsal and is_current and rehearsal.finding.has_served_mail
            else 0,
            untested=untested,
            is_due=untested in (FIRST, CHANGED),
            compared=is_compared,
            unsettled=comparison.finding.why if comparison else "",
        )


def _why_untested(record: Record | None, subject: str, now_ms: int) -> str:
    """Return why the last rehearsal proves nothing, or "" if it is a current pass or a confirmed failure."""
    if record is None:
        return FIRST
    if record.is_confirmed:
        return ""
    if record.finding.verdict is Verdict.FAILED:
        return f"its rehearsal has failed once, and is being repeated: {record.finding.why}"
    if record.finding.verdict is Verdict.UNTESTED:
        return record.finding.why
    return _why_outdated(record, subject, now_ms)


def _why_outdated(record: Record, subject: str, now_ms: int) -> str:
    if subject and record.subject != subject:
        return CHANGED
    return OLD if abs(now_ms - record.finding.at_ms) > VALID_MS else ""
