"""Describes far copies for `status`, `copies` and the status page, and builds their alerts.

A far copy is a copy of a group's mail on a server at another site, which can take over if this site is lost.

The main site copies new mail there again and again. The "lag" is the time since the last complete copy. After a
takeover by the far server, a "merge" brings its new mail back to the main site.
"""

from collections.abc import Callable, Iterator

from hamail.core.model.alerts import Alert
from hamail.core.model.jobs import FarFacts
from hamail.core.model.status import Status
from hamail.core.model.unfinished_work import UnfinishedWork
from hamail.core.wording.render import format_rough_duration, format_two_units, quote

RPO_MS = 300_000  # The limit for the lag, unless `rpo` in [objectives] is a duration.
UNTESTED_MS = 600_000  # A far server that has not been tested for this long raises an alert.
# The name of `far merge` in records of unfinished work and in JSON. Earlier releases write it, and programs read it.
MERGE = "copies merge"
MERGE_AS_TYPED = "far merge"
OPEN_AFTER_TAKEOVER = "the mail is in two places, and the ports here are open"
PLAN_AFTER_TAKEOVER = "hamail copies nothing until you merge the two"


def merge_command(group: str) -> str:
    return f"hamailctl {MERGE_AS_TYPED} --group {group}"


def unfinished_merges(status: Status) -> Iterator[UnfinishedWork]:
    """Yield the merges of which a far server has a record. Any node on which the group is active can finish them."""
    owners = {group.name: group.owner for group in status.groups}
    for job in status.jobs:
        if job.far and job.far.merge_unfinished:
            yield UnfinishedWork(
                procedure=MERGE,
                command=merge_command(job.group),
                node=owners.get(job.group) or "",
                group=job.group,
                running=job.far.merge_running and job.current,
            )


def lag_ms(far: FarFacts, at_ms: int) -> int:
    """Return the lag or, without a complete copy, the time since the set-up.

    The difference is absolute, so that a date in the future, caused by a wrong clock, does not look fresh.
    """
    return abs(at_ms - (far.good_ms or far.expected_ms))


def format_rounded_up(duration_ms: int) -> str:
    return format_two_units((duration_ms // 1000 + 1) * 1000)


def describe(far: FarFacts, at_ms: int) -> str:
    """Return a sentence about the state of the far copy, such as how far it is behind."""
    if far.mode.is_closed:
        cause = "an unfinished takeover" if far.mode.is_in_takeover else "a merge"
        return f"{far.server} is CLOSED in {cause}, and serves nobody"
    if far.mode.has_taken_over:
        return f"{far.server} has TAKEN OVER, and nothing is copied"
    if far.good_ms:
        return f"{far.server} is at most {format_rounded_up(lag_ms(far, at_ms))} behind"
    if far.waiting:
        return f"{far.server} has no complete copy; {far.waiting:,} of {far.users:,} users are left"
    return f"{far.server} has no complete copy"


def describe_test(far: FarFacts, at_ms: int) -> str:
    if far.unfit:
        return f"it has FAILED its test: {far.unfit}"
    if not far.tested_ms:
        return "it has not been tested whether it would serve"
    return f"it passed its test {format_rough_duration(max(1000, at_ms - far.tested_ms))} ago"


def describe_alerting(far: FarFacts) -> str:
    if far.cannot_alert:
        return f"it could not report a silent main site: {far.cannot_alert}"
    return "it would report a silent main site"


def not_copied(far: FarFacts) -> Iterator[str]:
    """Yield a line for each kind of data that the far copy lacks."""
    if far.lacking:
        yield f"not copied: {far.lacking}"
    if far.differences:
        yield f"not copied until you run hamailctl sync: {far.differences}"
    if far.queued:
        mails = "mail" if far.queued == 1 else "mails"
        yield f"not copied: {far.queued:,} deferred or held {mails} in Postfix's queue"
    if far.ownerless and far.ownerless not in far.lacking:
        yield f"not copied, because it belongs to no user: {far.ownerless}"


def far_details(group: str, status: Status) -> Iterator[tuple[str, str]]:
    """Yield the rows about a group's far copies, each as a label and a text. Only a copy's first row has a label."""
    for job in status.jobs:
        if job.group != group or job.far is None:
            continue
        yield "far copy", describe(job.far, status.at_ms)
        if job.far.ports_closed:
            yield "", "the mail ports of the main site are CLOSED"
        for text in not_copied(job.far):
            yield "", text
        if job.far.error:
            yield "", job.far.error
        for line in job.far.failing:
            yield "", line
        if job.far.left_over:
            yield "", f"left over on the far server, because it belongs to no user: {job.far.left_over}"
            yield "", "to let such a mailbox expire, run: hamailctl storage accept-drop --user NAME"
        if not job.far.mode.has_taken_over:
            yield "", describe_test(job.far, status.at_ms)
            if job.far.cannot_alert:
                yield "", describe_alerting(job.far)


def _takeover_alert(subject: str, far: FarFacts, make: Callable[..., Alert]) -> Alert:
    why = f"the far copy {far.server} has taken over, and has mail that is not here"
    if not far.mode.has_taken_over:
        why = f"the far copy {far.server} is taking over"
    if far.mode.is_closed:
        why += f"; {far.server} is closed now, and serves nobody"
    if far.error:
        why += f"; the last error is {quote(far.error)}"
    if not far.ports_closed:
        return make("far-copy-active", subject, why, impact=OPEN_AFTER_TAKEOVER, plan=PLAN_AFTER_TAKEOVER)
    step = ""
    if far.error:
        remove = f"hamailctl far remove --group {subject.partition('/')[0]}"
        step = f"check {far.server}; if it is permanently lost, open the ports on the active node with {remove}"
    return make("far-copy-active", subject, why, step=step)


def far_alerts(subject: str, far: FarFacts, status: Status, make: Callable[..., Alert]) -> Iterator[Alert]:
    """Yield the alerts about one far copy. `make` is `make_alert` with the placeholders of the job that copies."""
    limit_ms = status.objectives.rpo_ms or RPO_MS
    if far.mode.has_taken_over or far.ports_closed:
        yield _takeover_alert(subject, far, make)
        return
    is_behind = lag_ms(far, status.at_ms) > limit_ms
    if is_behind:
        why = f"the far copy {describe(far, status.at_ms)} (limit {format_two_units(limit_ms)})"
        if far.error:
            why += f"; copying fails with {quote(far.error)}"
        yield make("far-copy-behind", subject, why)
    if far.lacking:
        yield make("far-copy-lacks-mail", subject, f"the far copy {far.server} is incomplete ({quote(far.lacking)})")
    if far.differences:
        yield make("far-copy-differs", subject, f"files differ on {far.server} ({quote(far.differences)})")
    if far.cannot_alert and status.notify and not is_behind:  # Without any channel, `protect` has an open step.
        yield make("far-cannot-alert", subject, f"no channel works from {far.server} ({quote(far.cannot_alert)})")
    untested_ms = abs(status.at_ms - (far.tested_ms or far.expected_ms))
    if far.unfit:
        yield make("far-copy-unfit", subject, f"{far.server} has failed its test with {quote(far.unfit)}")
    elif untested_ms > UNTESTED_MS and not is_behind:  # A far server that cannot be reached needs only one alert.
        why = f"{far.server} has not been tested for {format_rough_duration(untested_ms)}"
        yield make("far-copy-unfit", subject, why)
