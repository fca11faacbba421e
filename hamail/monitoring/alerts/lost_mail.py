"""Builds the alerts about mail that has vanished.

"mail-dropped" reports a sharp drop in the number of mails, and "mail-lost" the noted losses of single users.
"""

from collections.abc import Iterator, Sequence

from hamail.core.model.alerts import Alert
from hamail.core.model.jobs import DropAdvice
from hamail.core.model.lost_mail import ACCEPT_COMMAND, FAR_COPY, LossReport, UserLoss
from hamail.core.model.status import GroupView, Status
from hamail.core.wording.render import quote
from hamail.monitoring.alerts.kinds import make_alert
from hamail.system.text import lists
from hamail.system.text.shell import shell_words
from hamail.system.text.times import format_time

USERS_NAMED_MAX = 5  # An alert names at most this many users.


def lost_mail_alerts(group: GroupView, status: Status) -> Iterator[Alert]:
    """Yield a group's alerts about vanished mail.

    The repositories and the far copy of a group all see the same drop, so it raises one alert.
    """
    jobs = [job for job in status.jobs if job.group == group.name]
    copies_with_drop = []  # The repositories and far copies that have noticed a drop.
    for job in jobs:
        copies_with_drop += [copy for copy in (job.backup, job.far) if copy and copy.drop]
    first = copies_with_drop[0] if copies_with_drop else None
    node = group.owner or "the active node"
    has_several_groups = len(status.groups) > 1
    if first:
        yield _drop_alert(group.name, node, first.drop, first.drop_advice, has_several_groups)
    for report in status.losses:
        is_part_of_drop = first and all(_is_restored_with(first.drop_advice, loss) for loss in report.users)
        if report.group == group.name and report.users and not is_part_of_drop:
            yield _loss_alert(report, node, has_several_groups)


def _is_restored_with(advice: DropAdvice, loss: UserLoss) -> bool:
    """True if the restore that a drop's alert advises also brings this mail back."""
    domain = loss.user.partition("@")[2]
    # The targets are users and "@domain"s. Without any, all mail is restored.
    is_target = not advice.targets or loss.user in advice.targets or f"@{domain}" in advice.targets
    return loss.kept_in == FAR_COPY and is_target and not advice.moved_to


def _list_first_names(names: Sequence[str], total: int) -> str:
    """List the first names, and count the rest of `total`, as in "ann, bob and 3 more"."""
    return lists.some_of(names, USERS_NAMED_MAX, total=total)


def _drop_alert(group: str, node: str, drop: str, advice: DropAdvice, has_several_groups: bool) -> Alert:
    accept = f"{ACCEPT_COMMAND} {group}" if has_several_groups else ACCEPT_COMMAND
    why = f"the last count shows {quote(drop)}"
    if advice.users:
        why += f"; it affects {_list_first_names(advice.users, advice.users_total)}"
    if advice.moved_to:
        why += f"; as much mail has appeared in {_list_first_names(advice.moved_to, len(advice.moved_to))}"
        step = f"if the mailboxes were renamed, on {node}, run {accept}"
        return make_alert("mail-dropped", group, why, impact="mailboxes have vanished", step=step, accept=accept)
    restore_arguments = ["--all", "--group", group]
    if advice.targets:
        restore_arguments = [*advice.targets, "--in-place"]
        restore_arguments += ["--at", format_time(advice.before_ms)] if advice.before_ms else []
        restore_arguments += ["--group", group] if has_several_groups else []
    return make_alert("mail-dropped", group, why, node=node, accept=accept, restore=shell_words(*restore_arguments))


def _format_mail_count(mails: int) -> str:
    """Return "1 mail" or "12 mails", or "mail" for 0, which stands for an unknown number."""
    return {0: "mail", 1: "1 mail"}.get(mails, f"{mails:,} mails")


def _describe_loss(loss: UserLoss) -> str:
    folders = f" in {', '.join(map(quote, loss.folders))}" if loss.folders else ""
    count = f"{loss.mails:,}" if loss.mails else "some"
    return f"{loss.user or 'somebody'} lacks {count}{folders}"


def _shared_restore_command(shown: Sequence[UserLoss]) -> tuple[str, list[str]]:
    """Return the command that restores the first, largest loss, and the users whose mail it restores.

    Users whose commands differ only in the user's name are combined into that one command.
    """
    first = shown[0]
    start = f"hamailctl restore {shell_words(first.user)} "
    if not first.command.startswith(start):
        return first.command, [first.user]
    rest = first.command.removeprefix(start)
    users = [loss.user for loss in shown if loss.command == f"hamailctl restore {shell_words(loss.user)} {rest}"]
    return f"hamailctl restore {shell_words(*users)} {rest}", users


def _loss_alert(report: LossReport, node: str, has_several_groups: bool) -> Alert:
    shown = report.users[:USERS_NAMED_MAX]
    names = list(dict.fromkeys(loss.user or "unknown users" for loss in shown))
    is_counted = all(loss.mails for loss in report.users)
    amount = _format_mail_count(report.mails) if is_counted else "mail"
    verb = "are" if is_counted and report.mails > 1 else "is"
    impact = f"{amount} of {_list_first_names(names, report.users_total)} {verb} MISSING"
    largest, *smaller = shown
    why = "; ".join([f"{_describe_loss(largest)}, because {quote(largest.cause)}", *map(_describe_loss, smaller)])
    command, users = _shared_restore_command(shown)
    accept = [ACCEPT_COMMAND, *([report.group] if has_several_groups else [])]
    accept += [f"--user {shell_words(user)}" for user in users if user]
    if has_several_groups and command.startswith("hamailctl ") and " --group " not in command:
        command += f" --group {report.group}"
    keeps = "keeps the last copy" if largest.kept_in else "knows of no copy, and keeps the older backups"
    return make_alert(
        "mail-lost", report.group, why, impact=impact, node=node, command=command, keeps=keeps, accept=" ".join(accept)
    )
