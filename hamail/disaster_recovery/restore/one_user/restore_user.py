"""The procedures of `restore USER`, which add the mails that mailboxes have lost, and never remove one.

1. `restore_sources` chooses the sources, and `mailboxes_to_restore` finds the mailboxes.
2. `backup_source`, `set_aside_source` and `far_source` each yield saved mailboxes, as `saved_mail` defines them.
   With --since, `backup_search` finds the backups that are worth opening.
3. `mail_finder` compares those with the live mailbox (`mailbox.missing_mail`).
4. `restore_plan` decides where the missing mail goes, and what comes back with it. The administrator confirms that.
5. `mailbox_restore` carries the plan out: first `sieve_scripts`, `folder_settings` and `home_files`, and then the mail.

The store's lock is taken only after the question, so an unanswered question holds up nothing else.
"""

from abc import ABC
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from hamail.admin.mail_store.store import join_store
from hamail.admin.procedure.exit_codes import CommandFailed, ExitCode
from hamail.admin.procedure.model import Context, Plan, Procedure, Result, Step
from hamail.disaster_recovery.backup import turns
from hamail.disaster_recovery.backup.audit import audited
from hamail.disaster_recovery.backup.choices import choose_group, open_repository
from hamail.disaster_recovery.restore.one_user.mailbox_restore import carry_out, ends_loss
from hamail.disaster_recovery.restore.one_user.mailboxes_to_restore import Target, Targets, require_dovecot
from hamail.disaster_recovery.restore.one_user.restore_plan import NothingSaved, RestorePlan, plan_restore
from hamail.disaster_recovery.restore.one_user.restore_request import (
    Failure,
    RestoreDocument,
    SeveralDocument,
    UserRestoreRequest,
)
from hamail.disaster_recovery.restore.one_user.restore_sources import Mode, sources_without_backups, with_backups
from hamail.system.errors import HamailError, SetupError
from hamail.system.text.shell import shell_words

AGAIN = "Fix the cause, and run the restore again. It adds no mail twice"


class Unfinished(CommandFailed):
    """Something that is intact in the backup has not arrived. The reasons name each loss."""

    def __init__(self, document: RestoreDocument) -> None:
        self.document = document
        reason = f"{document.restored:,} of {document.missing:,} mails of {document.user} have arrived"
        super().__init__(ExitCode.FAILED, reason, AGAIN, tuple(map(str, document.lost)))


class _Restore(Procedure[Result], ABC):
    """The base class of the procedures that restore one mailbox or several. `show` prints the plan."""

    name = "restore"

    def __init__(self, context: Context, request: UserRestoreRequest, show: Callable[[Result], None]) -> None:
        super().__init__(context)
        self._request = request
        self._show = show
        # The latest message of progress.
        self._step = ""

    @property
    def command(self) -> str:
        return self._request.command

    @property
    def lock_name(self) -> str:
        return ""

    def _open_sources(self) -> None:
        request = self._request
        self._store = join_store(self.cluster, choose_group(self.cluster.state(), request.group))
        self._sources = sources_without_backups(self._store, request, self.resources)
        require_dovecot(self._store)
        if self._sources.mode.uses_backups:
            self.resources.enter_context(turns.reading_backups())
            opener = partial(open_repository, request.resource, self._fetching, self._store.group)
            self._sources = with_backups(self._sources, request, opener)
        self._targets = Targets(self._sources, request, self._progress)
        # Name the chosen backup in the request, so that the command for repeating this restore uses the same one.
        # A newer backup may no longer have the mail by then. A time stays, if it also chooses the far copy's state.
        if self._sources.mode is not Mode.SEARCH and (request.at_ms is None or self._sources.far is None):
            self._request = replace(request, at_ms=None, backup_name=self._sources.origins[0].name)

    def _progress(self, text: str) -> None:
        self._step = text
        self.console.progress(text)

    def _fetching(self, text: str) -> None:
        """Show the progress of a call of restic, unless a search has a count of its own to show.

        A search runs restic many times, so its own progress is more useful than that of one call.
        """
        # Only a message with a count, such as "...: 3 of 9", has a colon.
        is_counted = self._sources.mode is Mode.SEARCH and ":" in self._step
        self.console.progress(self._step if is_counted else text)

    def _lock(self) -> None:
        self.resources.enter_context(self._store.locked(self.console.progress))

    def _add(self, plan: RestorePlan) -> RestoreDocument:
        """Carry out the plan for one mailbox, record that in the audit trail, and return the result.

        Raises Unfinished, which has the result too.
        """
        request = self._request
        origins = [sighting.origin for folder in plan.document.folders for sighting in folder.last_seen]
        with audited(
            self.cluster,
            self.console,
            backup=max(origins, key=lambda origin: origin.at_ms, default=self._sources.origins[0]).name,
            group=self._store.group.name,
            user=plan.target.name,
            to=request.to,
            folder=request.folder,
            search=shell_words(*request.search),
            mails=plan.document.missing,
        ):
            outcome = carry_out(plan)
            if not outcome.is_finished:
                raise Unfinished(outcome.document)
        return outcome.document


def _count(number: int, one: str, many: str) -> str:
    return f"1 {one}" if number == 1 else f"{number:,} {many}"


class RestoreUser(_Restore[RestoreDocument]):
    """The procedure that restores the mailbox of one user."""

    def check(self) -> Plan:
        self._open_sources()
        target = self._targets.of_user(self._request.user)
        try:
            self._plan = plan_restore(self._sources, target, self.resources)
        except NothingSaved as error:
            if error.is_about_folder:
                raise
            reason = error.reason + self._targets.user_hint(target.name)
            raise SetupError(reason, error.hint, error.reasons) from None
        self._document = document = self._plan.document
        self.console.progress("")
        self._show(document)
        if not document.has_work:
            return Plan(steps=[Step("Recording the result", self._record)] if ends_loss(self._plan) else [])
        if not document.into:
            self._request = replace(self._request, in_place=True)
        place = f'"{document.into}"' if document.into else "the original folders"
        question = f"Add {_count(document.missing, 'mail', 'mails')} to {place} in the mailbox of {document.to}?"
        return Plan(
            question=question if document.missing else f"Add this to the mailbox of {document.to}?",
            steps=[
                Step("Comparing the mail once more", self._lock_and_compare, changes=False),
                Step("Restoring mail", self._restore),
            ],
        )

    def result(self) -> RestoreDocument:
        return self._document

    def _lock_and_compare(self) -> None:
        self._lock()
        self._plan = self._plan.compared_again()

    def _restore(self) -> None:
        self._document = self._add(self._plan)

    def _record(self) -> None:
        """End the noted losses of a mailbox that lacks nothing."""
        self._document = carry_out(self._plan).document


class _Mailbox(NamedTuple):
    """One of several mailboxes to restore, and the function that looks it up."""

    name: str
    look_up: Callable[[], Target]
    is_named: bool  # False for a member of a domain or a public namespace, which may well have no saved mail.


class RestoreSeveral(_Restore[SeveralDocument]):
    """Restores lists of users, domains and public folders. One mailbox's problem never stops the others.

    Only one mailbox is unpacked at a time. So those that lack something are unpacked again after the question.
    """

    def check(self) -> Plan:
        self._open_sources()
        self._documents: dict[str, RestoreDocument] = {}
        self._failures: list[Failure] = []
        # The mailboxes with work to do, each with the digests of its missing mails.
        self._due: list[tuple[_Mailbox, set[bytes]]] = []
        self._empty: list[NothingSaved] = []
        mailboxes = list(self._mailboxes())
        for number, mailbox in enumerate(mailboxes, start=1):
            self._progress(f"Comparing the mailboxes: {number:,} of {len(mailboxes):,}")
            self._try(mailbox, partial(self._note_plan, mailbox))
        self.console.progress("")
        if not self._documents:
            raise self._refusal()
        self._show(self.result())
        if not self._due:
            return Plan(steps=[])
        mails = _count(self.result().missing, "mail", "mails")
        return Plan(
            question=f"Add {mails} to {_count(len(self._due), 'mailbox', 'mailboxes')}?",
            steps=[
                Step("Waiting for other restores", self._lock, changes=False),
                Step("Restoring mail", self._add_all),
            ],
        )

    def result(self) -> SeveralDocument:
        documents = list(self._documents.values())
        missing = sum(document.missing for document in documents)
        return SeveralDocument(
            mailboxes=documents,
            failures=self._failures,
            missing=missing,
            restored=sum(document.restored for document in documents),
            search_command="" if missing else self._sources.search_command(self._request),
        )

    def _mailboxes(self) -> Iterator[_Mailbox]:
        targets = self._targets
        is_named: dict[str, bool] = {}
        for typed in self._request.users:
            if not typed.startswith("@"):
                is_named[typed] = True
                continue
            try:
                is_named = dict.fromkeys(targets.in_domain(typed), False) | is_named
            except SetupError as error:
                self._failures.append(Failure(user=typed, error=error.reason))
        for name in sorted(is_named):
            yield _Mailbox(name, partial(targets.of_user, name), is_named[name])
        if self._request.public:
            for name, folders in targets.public_namespaces().items():
                yield _Mailbox(name, partial(targets.of_public, name, folders), is_named=False)

    def _try(self, mailbox: _Mailbox, use: Callable[[RestorePlan], None]) -> None:
        try:
            target = mailbox.look_up()
            with ExitStack() as resources:
                use(plan_restore(self._sources, target, resources))
        except (HamailError, OSError) as error:
            if isinstance(error, NothingSaved) and not mailbox.is_named and target.name not in self._documents:
                self._empty.append(error)
            else:
                self._failures.append(Failure(user=mailbox.name, error=str(error), hint=getattr(error, "hint", "")))

    def _note_plan(self, mailbox: _Mailbox, plan: RestorePlan) -> None:
        if plan.target.name in self._documents:  # It has been named in two ways.
            return
        self._documents[plan.target.name] = plan.document
        if plan.document.has_work or ends_loss(plan):
            self._due.append((mailbox, plan.digests))

    def _refusal(self) -> SetupError:
        if not self._failures and len(self._empty) == 1:
            return self._empty[0]
        reasons = [f"{failure.user}: {failure.error}" for failure in self._failures]
        reasons += [error.reason for error in self._empty]
        command = self._sources.search_command(self._request)
        hint = f"To search the older backups and the set-aside mail, run: {command}" if command else ""
        return SetupError("none of these mailboxes can be restored", hint, tuple(reasons))

    def _add_all(self) -> None:
        for number, (mailbox, digests) in enumerate(self._due, start=1):
            self._progress(f"Restoring the mailboxes: {number:,} of {len(self._due):,}")
            self._try(mailbox, partial(self._add_planned, digests))

    def _add_planned(self, digests: set[bytes], plan: RestorePlan) -> None:
        try:
            document = self._add(plan.limited_to(digests))
        except Unfinished as error:
            document = error.document
        confirmed = self._documents[plan.target.name]
        self._documents[plan.target.name] = replace(document, missing=confirmed.missing, folders=confirmed.folders)
