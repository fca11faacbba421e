"""`hamailctl far merge`: merge the mail of a far server that has taken over with that of the returned main site.

1. `mailbox_merge` compares both sides for the plan, and `left_behind` names what a merge does not carry.
2. While the far server serves, `mailbox_merge` merges each changed user with `two_way`, in two passes.
3. The far server closes (`merge_session`), and a last pass merges the rest.
4. `queue_transfer` fetches the mail that still waits in its queue.
5. `names` points the DNS at this site, the far server becomes a copy again, and the ports here open.

Clients may come home only when each far mail has the same UID here, so that no UID they know can mean another mail.

The far server keeps the record of an unfinished merge. If this session ends early or falls silent, that server returns
to its earlier mode, so that its clients are not shut out. A merge can be repeated from the start at any point.

A user whose mail cannot be merged is left for a later merge. Until then, the copier leaves that user's far mail alone.
With --give-up-unmerged, that mail is noted as a loss instead, and is held in the history while the copy goes on.
"""

from contextlib import suppress
from functools import reduce

from msgspec import Struct
from msgspec.structs import replace

from hamail.admin import local_node
from hamail.admin.mail_store import room
from hamail.admin.mail_store.store import join_store
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.unfinished_work import work_in_log
from hamail.core.wording.render import format_bytes, format_time
from hamail.disaster_recovery.far_copy import changes, dovecot_versions, holds, link, names, protocol, restores
from hamail.disaster_recovery.far_copy.document import FarDocument
from hamail.disaster_recovery.far_copy.history.format import KEPT_DAYS
from hamail.disaster_recovery.far_copy.main_site import MainSite
from hamail.disaster_recovery.far_copy.merging import merge_notes
from hamail.disaster_recovery.far_copy.merging.differences import Counts
from hamail.disaster_recovery.far_copy.merging.heartbeat import SharedSession
from hamail.disaster_recovery.far_copy.merging.left_behind import LeftBehind
from hamail.disaster_recovery.far_copy.merging.mailbox_merge import Forecast, MailboxMerge
from hamail.disaster_recovery.far_copy.merging.queue_transfer import QueueTransfer
from hamail.disaster_recovery.far_copy.sending.units import UnitKind
from hamail.disaster_recovery.far_copy.unmerged import save_unmerged_users, unmerged_users
from hamail.disaster_recovery.far_copy.users_to_copy import some_of
from hamail.monitoring.far_copies import MERGE, MERGE_AS_TYPED, merge_command
from hamail.services.companions.model import companions_in, titles
from hamail.services.dovecot import uid_raise
from hamail.services.dovecot.mailboxes.mail_reader import Mailbox
from hamail.services.dovecot.mailboxes.users import find_user
from hamail.services.mail import losses
from hamail.services.mail.losses import FAR_COPY, Loss
from hamail.system.errors import HamailError, SetupError
from hamail.system.text import lists
from hamail.system.waiting import wait_until

USERS_SHOWN = 10
DELIVERY_S = 10.0  # Nobody is served meanwhile, and mail for other servers may take much longer.
GIVE_UP = "--give-up-unmerged"


class MergeResult(Struct, frozen=True, kw_only=True):
    document: FarDocument
    users: int
    queued_mails: int
    is_complete: bool  # False if some mail could not be merged. The warnings name it.


class MergeFarCopy(Procedure[MergeResult]):
    """The procedure `far merge`. It runs on the active node."""

    name = MERGE
    detached = True

    def __init__(self, context: Context, group: str, *, give_up_unmerged: bool) -> None:
        super().__init__(context)
        self.group = group
        self._gives_up = give_up_unmerged
        self._has_merged = False  # True once a pass has begun, after which the merge cannot be undone.
        self._losses_of_unmerged_users: dict[str, Loss] = {}

    @property
    def title(self) -> str:
        return MERGE_AS_TYPED

    @property
    def command(self) -> str:
        return merge_command(self.group)

    @property
    def choices(self) -> str:
        return GIVE_UP if self._gives_up else ""

    def check(self) -> Plan:
        self._store = join_store(self.cluster, self.group)
        server = link.far_server_of(self._store)
        other_work = work_in_log(self.cluster.state().group(self.group), self.group)
        if other_work is not None:  # The mailboxes may be half replaced, and the merge would take that for deletions.
            hint = f"Finish it first: {other_work.command}"
            raise SetupError(f"{other_work.procedure} is unfinished on {self.group}", hint)
        names.check_access(self._store.group)
        session = link.connect(self._store, server)
        self._session = self.resources.enter_context(SharedSession(session))
        link.greet(session, self._store)
        dovecot_versions.require_known(dovecot_versions.far_version(self._session), "nothing is merged")
        left_earlier = unmerged_users(self._store)
        self._mailboxes = MailboxMerge(self._store, self._session, self.console.progress, left_earlier)
        self._forecast = self._mailboxes.forecast()
        self._served_at_ms = self._session.ask(protocol.SERVED_TIME)
        self._left_behind = LeftBehind(self._store, self._session, self._mailboxes.local_users)
        self._queue = QueueTransfer(self._store, self._session, self.machine)
        self._site = MainSite.of(self._store, self.machine)
        self._names = names.names_of(self._store.group)
        steps = [
            Step("Beginning the merge", self._begin),
            Step("Merging the mailboxes", self._merge),
            Step("Merging what has changed meanwhile", self._merge_again),
            Step(f"Closing {server}", self._mailboxes.close_far_server, no_return=True),
            Step("Merging the rest", self._merge),
            Step("Noting what has been merged", self._note_result),
            Step("Fetching the queue", self._fetch_queue),
            Step("Pointing the names here", self._point_names_home),
            Step(f"Making {server} a copy again", self._resume),
            Step("Opening the mail ports", self._site.open),
        ]
        actions = [
            *_describe_mail(self._forecast, server),
            "merge folders, subscriptions, flags, ACLs, metadata and Sieve scripts; "
            "where both sides have changed the same thing, or one has lost its indexes, the state of either may stay",
            _describe_the_rest(self._store.group, server),
            *([_describe_giving_up(server)] if self._gives_up else []),
            f"stop mail and logins on {server}, and merge what has changed meanwhile",
            "point the names at this site" if self._names else "then you must point the DNS at this site",
            f"make {server} a copy again, and open the mail ports here",
        ]
        question = f"Bring {self.group} home from {server}?"
        return Plan(steps=steps, actions=actions, warnings=self._plan_warnings(), question=question)

    def _plan_warnings(self) -> list[str]:
        server = self._session.server
        warnings = []
        if merge_notes.is_restored_since_beginning(self._store):
            warnings.append(
                f"A full restore has changed the mail here since the last merge began. So mail that users have "
                f"deleted on {server} is not deleted here."
            )
        elif restores.pending_restore(self._store):
            warnings.append(
                f"A full restore has changed the mail here, and {server} has not followed it. The restored mail stays, "
                f"unless a user has deleted it there since the takeover. Newer mail comes back from {server}. "
                "Where the flags of a mail differ, those of either side may stay. "
                "Sieve scripts and rights that are missing here may come back, even if a user has removed them."
            )
        if (at_ms := self._served_at_ms) is not None:
            warnings.append(
                f"The takeover has served the mail of {format_time(at_ms)}. What clients have deleted here since then "
                "is deleted on both sides. To get it back after the merge, run: "
                f"hamailctl restore USER --since @{at_ms // 1000} --in-place"
            )
        if self._forecast.failure:
            warnings.append(f"The mail cannot be counted: {self._forecast.failure}")
        for name, reason in self._forecast.problems.items():
            warnings.append(f"The mail of {name} is not counted, and may be left on {server}: {reason}")
        needed = sum(tally.needed_bytes for tally in self._forecast.tallies.values())
        spare = sum(map(room.room_in, self._store.mounts))
        if needed > spare:
            warnings.append(
                f"The merge needs {format_bytes(needed)}, and the storage can spare {format_bytes(spare)} beside its "
                f"reserve for new mail. The mail of users who do not fit is left on {server}."
            )
        if self._forecast.tallies:
            warnings += self._left_behind.conflicts()
        return [*warnings, *self._left_behind.warnings()]

    def _begin(self) -> None:
        self._session.start_heartbeat()
        self._mailboxes.survey()

    def _merge(self) -> None:
        self._has_merged = True
        merge_notes.note_beginning(self._store)
        restores.note_merge(self._store)
        self._queue.flush()
        self._mailboxes.merge_changed_users()

    def _merge_again(self) -> None:
        """Run the second pass. Raise SetupError if no user could be merged, unless such users are given up.

        The cause is then no single user's, and the far server had better go on serving.
        """
        self._merge()
        unmerged = self._mailboxes.unmerged
        if unmerged and not self._mailboxes.merged_names and not self._gives_up:
            reasons = tuple(f"{name}: {reason}" for name, reason in unmerged.items())
            hint = f"Fix the cause first. To finish without the far mail of these users, add {GIVE_UP}"
            raise SetupError("the mail of no user could be merged", hint, reasons[:USERS_SHOWN])

    def _note_result(self) -> None:
        for mount in self._store.mounts:  # A later restore must raise the UIDs above those of the far server.
            uid_raise.note_present_uids(str(mount))
        mailboxes = self._mailboxes
        mount = self._store.mounts[0]
        self._left_behind = LeftBehind(self._store, self._session, self._mailboxes.local_users)
        self._left_behind.keep()
        far_only = mailboxes.count_far_only(mailboxes.unmerged) if self._gives_up else {}
        self._hold_unmerged_mail(far_only)
        self._end_losses()
        earlier = {loss.place: loss.command for loss in losses.kept_in(mount, FAR_COPY) if loss.place}
        for loss in self._left_behind.losses():
            losses.note(mount, _with_earlier_command(loss, earlier.get(loss.place, "")))
        if self._gives_up:
            self._keep_unmerged_mail(far_only)
        save_unmerged_users(self._store, {} if self._gives_up else mailboxes.unmerged)

    def _hold_unmerged_mail(self, far_only: dict[str, int]) -> None:
        """Have the far server hold the mail that only it may have, before the copier may replace that."""
        mailboxes = self._mailboxes
        held = {name: far_only.get(name, 0) for name in mailboxes.unmerged if far_only.get(name) != 0}
        units = {UnitKind.USER.name_for(name): mails for name, mails in held.items()}
        units |= {UnitKind.PUBLIC.name_for(name): mails for name, mails in self._left_behind.public.items()}
        merged = (mailboxes.merged_names | far_only.keys()) - held.keys()
        self._session.ask(protocol.HOLD_UNMERGED, units, [UnitKind.USER.name_for(name) for name in merged])

    def _end_losses(self) -> None:
        """End the losses of the merged users, unless the history still holds mail of theirs."""
        mailboxes = self._mailboxes
        mount = self._store.mounts[0]
        ended = holds.ended(self._store)
        held = {unit for unit, listed in mailboxes.states.holds().items() for one in listed if (unit, one) not in ended}
        for loss in losses.kept_in(mount, FAR_COPY):
            if loss.user in mailboxes.merged_names and loss.user not in mailboxes.unmerged:
                self._subscribe(loss)
                if UnitKind.USER.name_for(loss.user) not in held:
                    losses.end(mount, FAR_COPY, loss.key)

    def _subscribe(self, loss: Loss) -> None:
        """Subscribe the user to the folders in which lost mail has come back. Many clients show no others."""
        with suppress(HamailError):  # The mail is safe, so this must not stop the merge.
            known = find_user(self._store.configs("dovecot"), loss.user)
            if known is not None and loss.far_folders:
                mailbox = Mailbox.live(known, lambda _: None)
                for folder in mailbox.folders().keys() & set(loss.far_folders):
                    mailbox.change("mailbox subscribe", folder)

    def _keep_unmerged_mail(self, counts: dict[str, int]) -> None:
        """Record the far mail of each unmerged user as a loss, before the copier may touch these users."""
        unmerged = self._mailboxes.unmerged
        for name in unmerged:
            if counts.get(name) != 0:
                cause = f"it could not be merged: {unmerged[name]}"
                loss = Loss(user=name, kept_in=FAR_COPY, mails=counts.get(name, 0), cause=cause)
                self._losses_of_unmerged_users[name] = loss
                losses.note(self._store.mounts[0], loss)

    def _fetch_queue(self) -> None:
        """Users who come home are to find the fetched mail in their mailboxes, so its delivery gets a moment."""
        self._queue.fetch()
        if self._site.is_closed:
            wait_until(lambda: changes.is_settled(self._store, self.machine.ask), DELIVERY_S)

    def _resume(self) -> None:
        if self._gives_up or not self._mailboxes.unmerged:
            merge_notes.forget_all(self._store)
        self._session.ask(protocol.RESUME)

    def _point_names_home(self) -> None:
        names.point_home(self.cluster.state(), self._store.group, local_node.own_name())

    def undo(self) -> bool:
        if self._has_merged:
            return False
        self._session.ask(protocol.ABANDON_MERGE)
        return True

    @property
    def _counts(self) -> Counts | None:
        """The forecast's totals, or None if they could suggest that no far mail waits, although some is not counted."""
        forecast = self._forecast
        total = _total(forecast)
        could_mislead = forecast.failure or (forecast.problems and not total.added)
        return None if could_mislead else total

    def document(self) -> FarDocument:
        """Return what the command reports before it has moved anything."""
        return FarDocument(
            group=self.group,
            server=self._session.server,
            warnings=self._plan_warnings(),
            mails=self._counts,
            unmerged=self._forecast.problems,
            files_not_merged=self._left_behind.files,
        )

    def result(self) -> MergeResult:
        mailboxes = self._mailboxes
        problems = [self._describe_unmerged(name, reason) for name, reason in mailboxes.unmerged.items()]
        problems += [
            f"Mail of {name} is unreadable or lost here: {mails}" for name, mails in mailboxes.unreadable.items()
        ]
        document = FarDocument(
            group=self.group,
            server=self._session.server,
            names=self._names,
            warnings=[*self._queue.warnings(), *self._left_behind.warnings(), *problems],
            mails=self._counts,
            unmerged={} if self._gives_up else mailboxes.unmerged,
            files_not_merged=self._left_behind.files,
        )
        return MergeResult(
            document=document,
            users=len(mailboxes.merged_names - mailboxes.unmerged.keys()),
            queued_mails=self._queue.fetched,
            is_complete=not problems and not any(self._left_behind.losses()),
        )

    def _describe_unmerged(self, name: str, reason: str) -> str:
        if name in self._losses_of_unmerged_users:
            return self._losses_of_unmerged_users[name].describe()
        if self._gives_up:
            return f"{name} is not merged, but has no mail that only {self._session.server} has: {reason}"
        return f"The far mail of {name} is left for later: {reason}"


def _total(forecast: Forecast) -> Counts:
    return reduce(Counts.plus, (tally.counts for tally in forecast.tallies.values()), Counts())


def _mails(count: int) -> str:
    return "1 mail" if count == 1 else f"{count:,} mails"


def _with_earlier_command(loss: Loss, earlier: str) -> Loss:
    """Each takeover keeps the mail of a place in another folder, and one note must fetch them all."""
    if not earlier:
        return loss
    return replace(loss, command=earlier if loss.command in earlier else f"{earlier} && {loss.command}")


def _describe_the_rest(group: GroupSpec, server: str) -> str:
    services = titles(companions_in([group]))
    data = f"databases, or the data of {services}" if services else "or databases"
    if GroupParts(group).stack:
        data = "or the other data of the containers, such as accounts, passwords, calendars and contacts"
    return (
        f"do not merge public folders, private read marks, other files, {data}; "
        f"those of this site replace those on {server}, which keeps its own for at least {KEPT_DAYS} days"
    )


def _describe_giving_up(server: str) -> str:
    return (
        f"copy even the users who cannot be merged; their far mail stays on {server} until you restore it, "
        "but their other changes there are given up"
    )


def _describe_mail(forecast: Forecast, server: str) -> list[str]:
    """Return the plan's lines about mail. If some mail is not counted, zeros are left out, as they may be untrue."""
    uncounted = "; mail that a user has deleted on one side is deleted on both, and stays in the history"
    if forecast.failure:
        return [f"merge the mailboxes{uncounted}"]
    total = _total(forecast)
    lines = [
        (total.added, f"add {_mails(total.added)} here"),
        (total.moved, f"move {_mails(total.moved)} to the folders that they have on {server}"),
        (total.deleted, _describe_deletions(forecast, server)),
        (total.added_there, f"add {_mails(total.added_there)} on {server}"),
        (total.deleted_there, f"delete {_mails(total.deleted_there)} on {server} that users have deleted here"),
    ]
    if not forecast.problems:
        return [line for _, line in lines]
    counted = [line for count, line in lines if count]
    return [*counted, f"try to merge the mail of {some_of(forecast.problems)}, which is NOT COUNTED{uncounted}"]


def _describe_deletions(forecast: Forecast, server: str) -> str:
    counts = {name: tally.counts.deleted for name, tally in forecast.tallies.items() if tally.counts.deleted}
    most_first = sorted(counts, key=lambda name: (counts[name], name), reverse=True)
    shares = lists.first_lines([f"{name}: {counts[name]:,}" for name in most_first], USERS_SHOWN)
    deletion = f"delete {_mails(sum(counts.values()))} here that users have deleted on {server}"
    if shares:
        deletion += f" ({', '.join(shares)}); that mail stays in its history for {KEPT_DAYS} days"
    return deletion
