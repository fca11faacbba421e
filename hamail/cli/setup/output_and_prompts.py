"""Print plans and copy progress, and ask single questions, for `init` and `join`."""

import sys
import time
from collections.abc import Callable
from typing import TypeVar

import click

from hamail.admin.setup.answers import Answers, CorrectableAnswer
from hamail.admin.setup.init import InitPlan
from hamail.admin.setup.migration.plan import MigrationPlan
from hamail.admin.setup.migration.progress_record import MigrationRecord
from hamail.cli.app import App
from hamail.cli.views import layout
from hamail.cli.views.text_formatting import join_with_and, pluralize
from hamail.core.model.cluster_spec import ClusterSpec, RequiredProof
from hamail.core.timing import timings_of
from hamail.core.wording.render import format_bytes, format_elapsed, format_exact_duration, format_two_units
from hamail.services.filesystem.setup import CandidateDisk
from hamail.services.mail.setup import BACKUP_FOLDER, MailPlan
from hamail.system.errors import SetupError
from hamail.system.text.shell import shell_words

# How many folders are listed in the details of a plan, and in its summary.
FOLDERS_SHOWN = 12
FOLDERS_IN_SUMMARY = 3
# How often the progress of a copy is shown on a terminal, and in other output.
TERMINAL_EVERY_S = 0.5
LOG_EVERY_S = 10.0


def show_answers(app: App, answers: Answers, me: str) -> None:
    app.print(f"\nThis machine becomes {me} of cluster {answers.cluster}:", "bold")
    rows = {
        "mail servers": [f"{name} ({address})" for name, address in answers.nodes.items()],
        "witness": [f"{name} ({address})" for name, address in answers.witness.items()],
        "floating address": list(answers.vips),
    }
    if provider := answers.provider:
        rows["moved by"] = [f"{provider.parameters['provider']} ({provider.parameters['servers']})"]
    if answers.sites:
        rows["sites"] = [f"{name} in {site}" for name, site in answers.sites.items()]
    if answers.public:
        rows["public addresses"] = [f"{name} ({address})" for name, address in answers.public.items()]
    rows |= {
        "disk for mail": [f"{answers.device}, mounted at {answers.mount}"],
        "fence device": [f"{fence.name} ({fence.agent})" for fence in answers.fences],
        "watchdog": [answers.watchdog],
        "test account": [answers.probe.user] if answers.probe else [],
    }
    if answers.detection_ms:
        rows["detection"] = [format_exact_duration(answers.detection_ms)]
    for title, values in rows.items():
        app.print(f"  {title:<18}{', '.join(values) or 'none'}")


def show_protection(app: App, answers: Answers, spec: ClusterSpec) -> None:
    """Print how a pair with `requires = "copies"` fails over, and how long that takes."""
    if not answers.relies_on_copies:
        return
    wait = format_elapsed(timings_of(spec).wait_ms)
    when = f"once it is fenced, or after {wait} if the device fails" if answers.fences else f"after {wait}"
    app.print(f'\nFailover is automatic, and loses no acknowledged mail (requires = "{RequiredProof.COPIES}").', "bold")
    app.print(f"  If the active server dies, the other one starts mail {when}.")
    if answers.virtual and not answers.detection_ms:
        app.print("  That wait rests on a guess. After two weeks, hamailctl doctor shows if a shorter one is safe.")
    app.print("  To let a further service move with the mail, use hamailctl storage adopt --service.")


def show_details(app: App, setup: InitPlan, plan: MigrationPlan) -> None:
    app.print("This is written to /etc/hamail/cluster.toml:", "bold")
    app.print("\n".join(f"  {line}" for line in setup.configuration.splitlines()), "dim")
    _show_diffs(app, setup.mail)
    if len(plan.record.moved_folders) > FOLDERS_IN_SUMMARY:
        show_folders(app, plan)


def show_mail_changes(app: App, mail: MailPlan, *, diffs: bool = True) -> None:
    app.warn(f"by hand: {line}" for line in mail.by_hand)
    if mail.containers:
        app.print("\nAll containers of this server will move with the mail:", "bold")
        app.print("\n".join(f"  {line}" for line in mail.containers))
    if mail.is_empty:
        app.print("The mail programs need no change.", "dim")
        return
    if mail.reasons or mail.changes:
        app.print("\nA pair needs these changes to the mail programs:", "bold")
    for reason in mail.reasons:
        app.print(f"  {reason}")
    if diffs:
        _show_diffs(app, mail)
    elif mail.changes:
        app.print(f"These files change, and their originals are kept in {BACKUP_FOLDER}:", "bold")
        app.print("\n".join(f"  {change.path}" for change in mail.changes))


def _show_diffs(app: App, mail: MailPlan) -> None:
    for change in mail.changes:
        app.print("\n" + change.diff().rstrip("\n"), "cyan")
    if mail.disable:
        app.print(f"\n  systemctl disable {shell_words(*mail.disable)}", "cyan")


def show_drbd_plan(app: App, record: MigrationRecord) -> None:
    if record.drbd is None:
        return
    mirrored = record.drbd
    disk = record.drbd.disk
    app.print(f"\nDRBD will mirror {disk.device} ({format_bytes(disk.size)}) as {mirrored.device}:", "bold")
    if not record.first:
        app.print("  The first server's data overwrites the whole disk, while mail runs.")
    elif record.is_disk_blank:
        app.print(f"  No signature is on the disk. It will be formatted with {record.storage.fstype}.")
    else:
        app.print("  Its file system and all files stay.")
    if disk.shrink:
        app.print(
            "  The file system gives up its unused end to DRBD's meta-data. Have a backup. It is checked first, and "
            "on a large disk that adds minutes to the outage.",
            "yellow",
        )
    elif disk.meta:
        app.print(f"  DRBD's meta-data goes to {disk.meta}.")
    for device, what in disk.erase.items():
        app.print(f"  EVERYTHING ON {device} ({what}) WILL BE LOST.", "yellow")
    app.print(f"  {mirrored.file} will be written. TCP port {mirrored.port} must be open between the mail servers.")


def show_databases(app: App, record: MigrationRecord) -> None:
    for replicated in record.databases:
        app.print(f"\n{replicated.database.title} will be replicated. The steps on this server:", "bold")
        for step in replicated.describe_steps(first=record.first):
            app.print(f"  {step}")


def show_folders(app: App, plan: MigrationPlan, most: int = FOLDERS_SHOWN) -> None:
    """Print the `most` largest folders that will move to the storage, and the effects of moving them."""
    record = plan.record
    app.warn(plan.remarks)
    if not record.moved_folders:
        return
    app.print(f"\nThese folders will be on the {'mirrored disk' if record.drbd else 'shared storage'}:", "bold")
    copied = {folder.path for folder in record.copies}
    folders = sorted(record.moved_folders, key=lambda folder: -plan.surveys[folder.path].size)
    for folder in folders[:most]:
        survey = plan.surveys[folder.path]
        total = (
            f"{format_bytes(survey.size)} in {pluralize(survey.files, 'file')}"
            if folder.path in copied
            else "nothing to copy"
        )
        app.print(f"  {folder.path} -> {folder.target}  ({folder.what}; {total})")
    if len(folders) > most:
        app.print(f"  and {pluralize(len(folders) - most, 'smaller one')}")
    if copied:
        total = format_bytes(sum(survey.size for path, survey in plan.surveys.items() if path in copied))
        app.print(
            f"{total} will be copied and verified before anything stops; "
            f"the storage has {format_bytes(plan.free)} free."
        )
    if any(folder.link for folder in folders):
        how = "Symbolic links take the place of" if record.is_stack else "The copies are mounted in the place of"
        app.print(f"{how} the mailbox folders. The originals stay, as NAME{record.suffix}.")
    for mount_point in record.partitions:
        app.print(f"The disk at {mount_point} will be unmounted and taken out of /etc/fstab. Its content stays on it.")
    if record.filters:
        app.print(f"{join_with_and(record.filters)} will be restarted.")


class CopyProgress:
    """Shows the progress of copying mail: as one redrawn line on a terminal, and otherwise as periodic new lines."""

    def __init__(self, app: App, work: int) -> None:
        self._app = app
        self._total_work = max(work, 1)
        self._done_work = 0
        self._began_s = self._shown_s = time.monotonic()
        self._can_redraw = layout.can_redraw() and not app.json
        self.activity = "copying"

    def advance(self, work: int) -> None:
        self._done_work += work
        now_s = time.monotonic()
        if now_s - self._shown_s < (TERMINAL_EVERY_S if self._can_redraw else LOG_EVERY_S):
            return
        self._shown_s = now_s
        # Show at most 99%, because mail keeps arriving and so the total is only an estimate.
        fraction_done = min(self._done_work / self._total_work, 0.99)
        remaining_s = max(1, round((now_s - self._began_s) * (1 - fraction_done) / fraction_done))
        line = f"  {fraction_done:4.0%}  {self.activity}, about {format_two_units(remaining_s * 1000)} left"
        if self._can_redraw:
            self._redraw(line)
        else:
            self._app.print(line)

    def finish(self) -> None:
        if self._can_redraw:
            self._redraw("")
        self._app.print(
            f"  100%  copied and verified in {format_elapsed(round((time.monotonic() - self._began_s) * 1000))}"
        )

    @staticmethod
    def _redraw(line: str) -> None:
        sys.stdout.write(layout.ERASE_LINE + line)
        sys.stdout.flush()


def begin_copy(app: App, work: int) -> CopyProgress:
    app.print("\nCopying the mail. Nothing has stopped yet, and Ctrl-C is safe.", "bold")
    return CopyProgress(app, work)


T = TypeVar("T")


def ask_until_valid(app: App, question: str, proposal: str, read: Callable[[str], T], *, empty: bool = False) -> T:
    """Repeat a question until `read` parses the answer without SetupError. With `empty`, "" is accepted too."""
    while True:
        default = proposal if proposal or empty else None
        typed = str(click.prompt(question, default=default, show_default=bool(proposal), err=True))
        text = " ".join(typed.split())  # Normalize whitespace, including no-break spaces pasted from a web page.
        invisible = [character for character in text if not character.isprintable()]
        if invisible:
            app.print(
                f"  the answer contains the invisible character U+{ord(invisible[0]):04X} (an arrow key?)", "yellow"
            )
            continue
        try:
            if text or empty:
                return read(text)
        except SetupError as error:
            suggestion = print_answer_error(app, error)
            if suggestion or proposal == text:
                proposal = suggestion


def print_answer_error(app: App, error: SetupError) -> str:
    """Print what is wrong with an answer. Return the answer that the user probably meant, or ""."""
    for line in filter(None, (error.reason, *(f"- {reason}" for reason in error.reasons), error.hint)):
        app.print(f"  {line}", "yellow")
    return error.suggestion if isinstance(error, CorrectableAnswer) else ""


def show_disks(app: App, listed: list[CandidateDisk]) -> None:
    app.print("Disks of this machine:" if listed else "No disk was found besides the system's own.")
    for number, disk in enumerate(listed, 1):
        app.print(f"  {number}  {disk.description}")
        app.print(f"     {disk.name}", "dim")
