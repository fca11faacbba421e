"""Carries out the plan for one mailbox, and ends the noted losses whose mail is back. This may raise HamailError."""

from typing import NamedTuple

from hamail.disaster_recovery.mailbox.returned_mail import ReturnedMail
from hamail.disaster_recovery.restore.one_user.restore_plan import RestorePlan
from hamail.disaster_recovery.restore.one_user.restore_request import RestoreDocument
from hamail.services.mail import losses


class Outcome(NamedTuple):
    document: RestoreDocument
    is_finished: bool  # True if all that is intact has arrived.


def carry_out(plan: RestorePlan) -> Outcome:
    """Restore the scripts, folder settings, other files and mails.

    The mail comes last. So a folder has its ACL first, and a mailbox counts as lost until all else is back.
    """
    placement = plan.placement
    problems = []
    for part in (placement.scripts, placement.settings, placement.home):
        if part:
            problems += part.restore()
    restored = plan.mail.add()
    if placement.home and placement.home.files:
        plan.target.live.run("quota recalc")  # One of the files may be the old count. This fails without the plugin.
    is_finished = not plan.mail.sizes and not problems
    if is_finished and plan.takes_everything:
        if plan.findings.far and plan.findings.is_far_mail_back:
            plan.findings.far.settle()
        for loss in _losses_to_end(plan):
            losses.end(plan.sources.store.mounts[0], loss.kept_in, loss.key)
    if returned := _returned_mail(plan):
        returned.record()
    return Outcome(plan.report(restored, problems), is_finished)


def ends_loss(plan: RestorePlan) -> bool:
    """True if carrying out the plan would end or reduce a noted loss, even without adding anything."""
    has_everything = plan.takes_everything and not plan.mail.sizes
    if has_everything and (_losses_to_end(plan) or plan.findings.is_far_mail_back):
        return True
    return _returned_mail(plan) is not None


def _losses_to_end(plan: RestorePlan) -> list[losses.Loss]:
    """Return the noted losses whose last copy has been compared in full. They end if the mailbox lacks nothing."""
    sources = plan.sources
    if plan.findings.notes.problems or plan.findings.listing_errors or plan.unopened_folders():
        return []
    if sources.problem or plan.findings.has_lost_files:
        seen = {entry.name for entry in sources.entries}
    else:
        seen = {origin.name for origin in sources.origins} - {losses.FAR_COPY}
    noted = losses.current(sources.store.mounts[0])
    return [loss for loss in noted if loss.kept_in in seen and plan.target.has_suffered(loss)]


def _returned_mail(plan: RestorePlan) -> ReturnedMail | None:
    """Return the lost mail without a known copy that is in its mailbox again, if there is any."""
    returned = ReturnedMail(plan.sources.store.mounts[0], plan.target.name, plan.target.live.user.paths)
    return returned if plan.target.is_own and returned.find_in(plan.mail.live) else None
