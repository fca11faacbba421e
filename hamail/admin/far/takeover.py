"""`hamailctl takeover` on a far server: serve the group's mail there, and point its names there."""

import time

import msgspec
from msgspec.structs import replace

from hamail.admin.far import modes, names, recovery
from hamail.admin.far.document import FarDocument
from hamail.admin.far.state import FarState, remove_file, write_file
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.services.dns.settings import GUARD_PREFIX
from hamail.system import locks
from hamail.system.errors import HamailError, SetupError

RECENTLY_MS = 30_000


class FarTakeover(Procedure[FarDocument]):
    name = recovery.TAKEOVER
    detached = True

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._state = FarState(self.machine)
        self._warnings: list[str] = []

    def check(self) -> Plan:
        self._plan = self._state.plan
        self._record = self._state.store_record()
        warnings = []
        if time.time() * 1000 - self._record.heard_ms < RECENTLY_MS:
            warnings.append(
                "The main site was running a moment ago. If it still is, mail arrives on both sides until a merge."
            )
        if self._record.facts.merge_running:
            warnings.append("The main site is merging just now, and a takeover ends that merge.")
        steps = [
            Step("Recording the takeover", self._begin, no_return=True),
            Step("Starting mail", self._serve),
            Step("Pointing the names here", self._point_names_here),
        ]
        question = f"Serve {self._plan.group.name} here, until the main site merges both sides?"
        return Plan(steps=steps, warnings=warnings, question=question)

    def _begin(self) -> None:
        state = self._state
        with state.locked():
            self.resources.enter_context(locks.published(state.takeover_file, b""))
            merge = state.merge_record()
            if merge is not None:  # The session of that merge loses its record, and with it the right to close.
                write_file(state.merge_file, msgspec.json.encode(replace(merge, was_serving=True)))
            try:
                recovery.start(state)
            except (HamailError, OSError) as error:
                self._warn(f"If this takeover is interrupted, it is not finished automatically: {error}")

    def _serve(self) -> None:
        with self._state.locked():
            warnings = modes.serve(self._state, self.console.progress)
        group = self._plan.group.name
        self.console.say(f"This server now accepts mail and logins for {group}, also after a reboot.", "bold green")
        for warning in warnings:
            self._warn(warning)

    def _warn(self, warning: str) -> None:
        self._warnings.append(warning)
        self.console.warn(warning)

    def _point_names_here(self) -> None:
        with self._state.locked():
            try:
                names.point_at_far_server(self._plan)
            except HamailError as error:
                reason = f"mail is served here, but the DNS is unchanged: {error}"
                raise SetupError(reason, self._advice_for_dns()) from None
            remove_file(self._state.takeover_file)

    def _advice_for_dns(self) -> str:
        all_names = names.names_of(self._plan.group)
        guard_names = " and ".join(GUARD_PREFIX + name for name in all_names)
        return (
            f"This server keeps trying. To do it by hand, point {' and '.join(all_names)} at "
            f"{' and '.join(self._plan.addresses)}, and set the TXT record of {guard_names} to "
            f'"{names.far_guard(self._plan)}"'
        )

    def result(self) -> FarDocument:
        plan = self._plan
        moved = names.names_of(plan.group) if plan.addresses else []
        facts = self._record.facts
        return FarDocument(group=plan.group.name, server=plan.server, names=moved, warnings=self._warnings, far=facts)
