"""`hamailctl far takeover`: start the group's mail on the far server, and point its DNS names at that server.

The names move last, and only after a mail was delivered and read. A sender gives up on a server that refuses a
recipient, but it keeps trying one that is down. Mail that `serving` adds to the mailboxes comes after that.

If the main site is alive, the takeover is a planned one: that site first hands over (`handover_request`).
"""

import time
from collections.abc import Sequence

from msgspec.structs import replace

from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.core.wording.render import format_time
from hamail.disaster_recovery.far_copy import handover_request, modes, names, own_tree, recovery, takeover_test
from hamail.disaster_recovery.far_copy.document import FarDocument
from hamail.disaster_recovery.far_copy.history import checks
from hamail.disaster_recovery.far_copy.history.replay import listing_files
from hamail.disaster_recovery.far_copy.history.tree import Tree
from hamail.disaster_recovery.far_copy.readiness.messages import Readiness
from hamail.disaster_recovery.far_copy.serving import additions, choice, descriptions
from hamail.disaster_recovery.far_copy.state import MERGE, FarState, Mode, remove_file
from hamail.services.dns.settings import GUARD_PREFIX
from hamail.system import locks
from hamail.system.errors import HamailError, SetupError

HANDOVER_ACTIONS = (
    "have the main site close its mail ports and finish the copy, so that its newest mail is here too",
    "start mail here, and move the main site's queue to this server",
)


class FarTakeoverDocument(FarDocument, frozen=True, kw_only=True):
    failures: Sequence[str] = ()  # Why users are not served. The names have then moved only because of --force.
    delivered_to: str = ""  # The recipient of the test mail, which was read and removed.
    name_servers_behind: Sequence[str] = ()  # The answers of name servers that do not lead clients here yet.
    at_ms: int | None = None  # The time whose states are served, if --at has chosen one.
    accidents: Sequence[str] = ()  # The unsettled accidents whose mail is served anyway.
    added_mails: int = 0  # How many mails were added to the mailboxes for that.
    is_planned: bool = False  # True if the main site has handed over, so that its newest mail is here.
    queued_mails: int | None = None  # How many mails have moved from its queue, or None if that has not moved.


class FarTakeover(Procedure[FarTakeoverDocument]):
    """The procedure `far takeover`. It runs on the far server."""

    name = recovery.TAKEOVER
    detached = True

    def __init__(
        self, context: Context, *, force: bool = False, at_ms: int | None = None, at_once: bool = False
    ) -> None:
        super().__init__(context)
        self._at_once = at_once or at_ms is not None  # The newest mail is of no use for an earlier time.
        self._is_planned = False
        self._queued_mails: int | None = None
        self._force = force
        self._test = Readiness()
        self._asked_ms = at_ms
        self._lagging_name_servers: list[str] = []
        self._state = FarState(self.machine)
        self._warnings: list[str] = []

    @property
    def title(self) -> str:
        return "far takeover"

    @property
    def command(self) -> str:
        return "hamailctl far takeover --force" if self._force else "hamailctl far takeover"

    @property
    def choices(self) -> str:
        return "" if self._asked_ms is None else f"--at @{self._asked_ms // 1000}"

    def check(self) -> Plan:
        self._plan = self._state.plan
        self._record = self._state.store_record()
        if self._asked_ms is not None and self._asked_ms > time.time() * 1000:
            raise SetupError(f"{format_time(self._asked_ms)} is in the future")
        self._history = own_tree.history_of(self._state)
        at_ms = self._time_to_serve()
        self._chosen = choice.Choice()
        if self._state.mode is not Mode.SERVING:
            with listing_files():
                self._chosen = choice.choose(self._history, at_ms)
        self._omissions = list(descriptions.warnings(self._history, self._chosen, at_ms))
        warnings = [*self._omissions, *self._damage()]
        is_new = self._state.is_mere_copy
        hands_over = (
            is_new and not self._at_once and handover_request.is_main_site_alive(self._state, self.console.progress)
        )
        self._is_planned = hands_over or (not is_new and handover_request.is_queue_due(self._state))
        if is_new and not hands_over:
            warnings.append("The main site does not hand over, so its newest mail is missing here until a merge.")
        if self._record.facts.merge_running:
            warnings.append("The main site is merging just now, and a takeover ends that merge.")
        steps = []
        if self._state.mode is Mode.COPY and not self._force:
            steps.append(Step("Rehearsing it", self._rehearse, changes=False))
        if hands_over:
            steps.append(Step("Asking the main site to hand over", self._wait_for_handover, changes=False))
        steps += [
            Step("Recording the takeover", self._begin, no_return=True),
            Step("Starting mail", self._serve),
            Step("Delivering a test mail", self._deliver_test_mail),
            Step("Pointing the names here", self._point_names_here),
            Step("Adding mail from the history", self._add_mail),
        ]
        if self._is_planned:
            steps.append(Step("Waiting for the queue of the main site", self._wait_for_queue))
        question = f"Serve {self._plan.group.name} here, until the main site merges both sides?"
        actions = [*(HANDOVER_ACTIONS if hands_over else ()), *descriptions.actions(self._history, self._chosen, at_ms)]
        return Plan(steps=steps, actions=actions, warnings=warnings, question=question)

    def _time_to_serve(self) -> int | None:
        """Return the time that this command, or else an interrupted one, has chosen, unless that is served already."""
        state = self._state
        if Tree(self._history).follows:
            return choice.chosen_time(state) if self._asked_ms is None else self._asked_ms
        is_repeated = state.takeover_file.exists() and self._asked_ms == additions.load(state).at_ms
        if self._asked_ms is not None and not is_repeated:
            reason = "the mailboxes here are this server's own now, so they cannot go back to an earlier time"
            raise SetupError(reason, "Leave out --at")
        return None

    def _damage(self) -> list[str]:
        units = {*checks.damaged_units(self._history), *additions.load(self._state).damaged}
        return list(descriptions.damage(units))

    def _rehearse(self) -> None:
        with self._state.locked():
            readiness = takeover_test.rehearse(self._state, self._chosen.older)
        if readiness.failures:
            reason = (
                f"nothing was started, because this server would not serve its users: {'; '.join(readiness.failures)}"
            )
            raise SetupError(reason, "Senders keep their mail meanwhile. Fix that and try again, or add --force")

    def _wait_for_handover(self) -> None:
        request = self.resources.enter_context(handover_request.asking(self._state))
        handover_request.wait_for_all_mail(self._state, request, self.console.progress)
        self._record = self._state.store_record()

    def _wait_for_queue(self) -> None:
        progress = handover_request.wait_for_queue(self._state)
        if progress is None:
            self._warn("The main site has fallen silent, and the rest of its queue waits there until it is back.")
            return
        self._queued_mails = progress.mails
        if progress.problem:
            self._warn(progress.problem)

    def _begin(self) -> None:
        state = self._state
        with state.locked():
            if state.is_mere_copy and not self._is_planned:
                handover_request.forget(state)
            record = choice.TakeoverRecord(at_ms=self._time_to_serve())
            remove_file(state.names_allowed_file)
            if self._force:
                takeover_test.allow_names(state)
            if self._is_planned:  # Once the takeover is recorded, the main site stays closed until it is finished.
                self._start_recovery()
            self.resources.enter_context(locks.published(state.takeover_file, choice.TAKEOVER.encode(record)))
            additions.retry_failures(state)
            merge = state.merge_record()
            if merge is not None:  # The session of that merge loses its record, and with it the right to close.
                MERGE.write(state.merge_file, replace(merge, was_serving=True))
            self._start_recovery()

    def _start_recovery(self) -> None:
        try:
            recovery.start(self._state)
        except (HamailError, OSError) as error:
            self._warn(f"If this takeover is interrupted, it is not finished automatically: {error}")

    def _serve(self) -> None:
        with self._state.locked():
            warnings = modes.serve(self._state, self.console.progress)
        for warning in warnings:
            self._warn(warning)

    def _deliver_test_mail(self) -> None:
        with self._state.locked():
            self._test = takeover_test.test_live(self._state)
            if not self._test.failures:
                takeover_test.allow_names(self._state)
        for flaw in self._test.flaws:
            self._warn(flaw)
        if self._test.failures and not self._force:
            hint = "The DNS is unchanged until a test passes. To change it anyway: hamailctl far takeover --force"
            raise SetupError(takeover_test.failure_of(self._test).reason, hint)
        if self._test.failures:
            return
        for address in self._test.delivered:
            self.console.say(f"A test mail to {address} was delivered, read and removed.")
        group = self._plan.group.name
        self.console.say(f"This server now accepts mail and logins for {group}, also after a reboot.", "bold green")

    def _warn(self, warning: str) -> None:
        self._warnings.append(warning)
        self.console.warn(warning)

    def _point_names_here(self) -> None:
        with self._state.locked():
            try:
                names.point_at_far_server(self._plan)
            except HamailError as error:
                reason = f"mail runs here, but the DNS is unchanged: {error}"
                raise SetupError(reason, self._advice_for_dns()) from None
            remove_file(self._state.takeover_file)
        if self._plan.addresses:
            self.console.progress("Asking the name servers")
            self._lagging_name_servers = names.wait_for_name_servers(self._plan)

    def _add_mail(self) -> None:
        while additions.is_due(self._state):
            with self._state.locked():
                additions.add_next(self._state, self.console.progress)
        outcome = additions.load(self._state)
        if outcome.added:
            self.console.say(f"Mails added from the history: {outcome.added:,}.")
        for warning in self._damage():
            self.console.warn(warning)
        for warning in descriptions.unadded(outcome):
            self._warn(warning)
        if outcome.failures:
            self.console.say("To try that again: hamailctl far takeover")

    def _advice_for_dns(self) -> str:
        all_names = names.names_of(self._plan.group)
        guard_names = " and ".join(GUARD_PREFIX + name for name in all_names)
        return (
            f"This server keeps trying. To do it by hand, point {' and '.join(all_names)} at "
            f"its public address, and set the TXT record of {guard_names} to "
            f'"{names.far_guard(self._plan)}"'
        )

    def result(self) -> FarTakeoverDocument:
        plan = self._plan
        moved = names.names_of(plan.group) if plan.addresses else []
        outcome = additions.load(self._state)
        return FarTakeoverDocument(
            group=plan.group.name,
            server=plan.server,
            names=moved,
            warnings=[*self._omissions, *self._damage(), *self._warnings],
            far=self._record.facts,
            failures=self._test.failures,
            delivered_to="".join(self._test.delivered),
            name_servers_behind=self._lagging_name_servers,
            at_ms=outcome.at_ms,
            accidents=descriptions.hold_lines(self._history, outcome.holds),
            added_mails=outcome.added,
            is_planned=self._is_planned,
            queued_mails=self._queued_mails,
        )
