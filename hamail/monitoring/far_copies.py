"""Describes far copies for `status`, `copies` and the status page, and builds their alerts."""

from collections.abc import Iterator

from hamail.core.model.alerts import Alert, make_alert
from hamail.core.model.jobs import FarFacts
from hamail.core.model.status import Status
from hamail.core.wording.render import format_two_units

RPO_MS = 300_000  # The limit for the lag, unless `rpo` in [objectives] is a duration.


def lag_ms(far: FarFacts, at_ms: int) -> int:
    """Return the lag or, without a complete copy, the time since the set-up. A future date must not look fresh."""
    return abs(at_ms - (far.good_ms or far.expected_ms))


def describe(far: FarFacts, at_ms: int) -> str:
    if far.taken_over:
        return f"{far.server} has TAKEN OVER, and nothing is copied"
    if not far.good_ms:
        left = f"; {far.waiting:,} of {far.users:,} users are left" if far.waiting else ""
        return f"{far.server} has no complete copy{left}"
    return f"{far.server} is at most {format_two_units(lag_ms(far, at_ms) // 1000 * 1000 + 1000)} behind"


def not_copied(far: FarFacts) -> Iterator[str]:
    if far.queued:
        yield f"not copied: {far.queued:,} deferred or held mail{'s' * (far.queued != 1)} in Postfix's queue"
    if far.ownerless:
        yield f"not copied, because it belongs to no user: {far.ownerless}"


def far_details(group: str, status: Status) -> Iterator[tuple[str, str]]:
    for far in (job.far for job in status.jobs if job.group == group and job.far):
        yield "far copy", describe(far, status.at_ms)
        yield from (("", text) for text in (*not_copied(far), far.error) if text)


def far_alerts(subject: str, far: FarFacts, status: Status, **words: str) -> Iterator[Alert]:
    limit_ms = status.objectives.rpo_ms or RPO_MS
    if far.taken_over:
        text = f"the far copy {far.server} has taken over {words['group']}, and has mail that is not here"
        yield make_alert("far-copy-active", subject, text, **words)
    elif lag_ms(far, status.at_ms) > limit_ms:
        text = f"the far copy {describe(far, status.at_ms)} (limit {format_two_units(limit_ms)})"
        yield make_alert("far-copy-behind", subject, text + (f": {far.error}" if far.error else ""), **words)
