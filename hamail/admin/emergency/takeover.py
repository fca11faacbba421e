"""`hamailctl takeover` runs mail on the last server without a majority (ADR 52).

Without a majority, hamail cannot prove that the other mail server has stopped, and two active servers destroy mail. So
the administrator must name each other server to confirm that it is off. The command also refuses if another machine
still answers on the floating address. If this server's copy is out of date, the administrator must accept the loss of
the missing writes.
"""

from msgspec import Struct

from hamail.admin.emergency import other_servers
from hamail.admin.own_units import EXECUTOR
from hamail.admin.procedure.exit_codes import CommandFailed, ExitCode
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.api.client import RequestRefused, SurelyNotDone
from hamail.config.cluster import parse_cluster
from hamail.config.problem import ConfigError
from hamail.core.model.base import NodeName
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.manual_takeover import API_PATH, TakeoverPlan, TakeoverProgress, TakeoverRequest
from hamail.core.model.state import CopyRecord
from hamail.core.wording.render import format_time
from hamail.system import work_records
from hamail.system.errors import HamailError, SetupError
from hamail.system.text.shell import shell_words
from hamail.system.waiting import wait_until

TAKEOVER = "takeover"
HAND_BACK = "takeover --end"
START_LIMIT_S = 3600.0  # A start may include the check of a large file system.


class TakeoverDocument(Struct, frozen=True, kw_only=True):
    """`takeover --json` prints this document.

    `copies` describes this node's replicas before the takeover. After `takeover --end`, `copies` is empty.
    """

    result: str
    node: NodeName
    groups: tuple[str, ...]
    copies: dict[str, dict[str, CopyRecord]]


class Takeover(Procedure[TakeoverDocument]):
    """The procedure of `hamailctl takeover`. `off` lists the nodes that the administrator confirms to be off."""

    name = TAKEOVER
    detached = True

    _plan: TakeoverPlan

    def __init__(
        self, context: Context, groups: tuple[str, ...] = (), off: tuple[str, ...] = (), *, force: bool = False
    ) -> None:
        super().__init__(context)
        self._groups = groups
        self._off = off
        self._force = force
        self._may_have_begun = False
        # An outcome that leaves nothing to finish, and is therefore reported only after the last step.
        self._failure: HamailError | None = None

    @property
    def command(self) -> str:
        """Return the command that repeats this takeover.

        The confirmation that a server is off is left out, because it may no longer be true after a power cut.
        """
        words = ["hamailctl", "takeover", *self._groups]
        if self._force:
            words.append("--force")
        return shell_words(*words)

    def check(self) -> Plan:
        # An earlier run was interrupted, and hamaild may still be starting the groups for it.
        if work_records.find(self.name):
            self._wait_for_start()
        try:
            self._plan = self.cluster.post(API_PATH, TakeoverRequest(action="look", groups=self._groups), TakeoverPlan)
        except RequestRefused as refusal:
            if not self._is_overtaken_by_majority():
                raise
            # The takeover is no longer needed. Clean up after the interrupted run, and then report the refusal.
            self._failure = refusal
            return Plan(steps=[Step("Giving up the interrupted takeover", self._return_unused_executor)])
        self._describe_data()
        self._require_addresses_unused()
        copies = [copy for group in self._plan.copies.values() for copy in group.values()]
        loses_writes = self._force or not all(copy.current for copy in copies)
        start = "Accept the loss of those writes, and start" if loses_writes else "Start"
        return Plan(
            steps=[
                Step("Checking the addresses again", self._require_addresses_unused, changes=False),
                Step("Starting the groups", self._start, no_return=True),
            ],
            warnings=self._plan.warnings,
            question=f"{start} {', '.join(self._plan.copies)} on {self._plan.node}?",
        )

    def confirm(self, *, yes: bool) -> None:
        if self._failure:
            return
        for node in self._plan.must_be_off:
            if node not in self._off:
                is_running = node in self._plan.rejoining
                other_servers.require_confirmed_off(self.console, node, may_ask=not yes, is_running=is_running)

    def undo(self) -> bool:
        return not self._may_have_begun

    def result(self) -> TakeoverDocument:
        if self._failure:
            raise self._failure
        return TakeoverDocument(
            result="done", node=self._plan.node, groups=tuple(self._plan.copies), copies=self._plan.copies
        )

    def _progress(self) -> TakeoverProgress:
        return self.cluster.get(API_PATH, TakeoverProgress)

    def _wait_for_start(self) -> None:
        if not wait_until(lambda: not self._progress().starting, START_LIMIT_S):
            raise SetupError("the groups are still starting", "See: journalctl -u hamail-executor")

    def _is_overtaken_by_majority(self) -> bool:
        """True if an interrupted run has started nothing, and the cluster has a majority again."""
        return bool(work_records.find(self.name)) and not self._progress().groups and self.cluster.status().quorum

    def _describe_data(self) -> None:
        plan = self._plan
        for group, copies in plan.copies.items():
            if not copies:
                self.console.say(f"{group} has no replicated data, so this server has no copy that could be old.")
            for resource, copy in copies.items():
                self.console.say(f"{group}: the copy of {resource} on {plan.node} {_describe_copy(copy)}.")
        if plan.known_at_ms and any(plan.copies.values()):
            self.console.say(f"The last entry in this node's log is from {format_time(plan.known_at_ms)}.")
            self.console.say("If this server was off or cut off while the others went on, it lacks their later mail.")

    def _newest_configuration(self) -> ClusterSpec:
        """Return the configuration in the state file, or else hamaild's.

        The file is preferred, because after a reboot hamaild's state in memory has no configuration.
        """
        try:
            return parse_cluster(self._plan.source, "the state file")
        except ConfigError:
            return self.cluster.state().spec

    def _require_addresses_unused(self) -> None:
        spec = self._newest_configuration()
        groups = [group for name, group in spec.groups.items() if name in self._plan.copies]
        other_servers.require_addresses_unused(spec, groups, self._plan.node)

    def _start(self) -> None:
        names = tuple(self._plan.copies)
        request = TakeoverRequest(action="begin", groups=names, off=self._plan.must_be_off, force=self._force)
        self._may_have_begun = True
        try:
            self.cluster.post(API_PATH, request, TakeoverProgress)
        except (RequestRefused, SurelyNotDone):
            self._may_have_begun = False
            raise
        self._wait_for_start()
        progress = self._progress()
        if set(names) <= set(progress.running):
            work_records.forget(HAND_BACK)  # This takeover has replaced an interrupted attempt to end the last one.
            return
        if not progress.groups:
            self._restart_executor()
        hint = "Fix that, and run this again. If a copy lacks writes and you accept their loss, add --force."
        self._failure = CommandFailed(ExitCode.FAILED, "the takeover did not succeed", hint, progress.problems)

    def _return_unused_executor(self) -> None:
        if self._progress().has_executor:
            self._restart_executor()

    def _restart_executor(self) -> None:
        """Restart the executor, which puts it under the cluster's control again."""
        self.machine.systemd.restart(EXECUTOR)


def _describe_copy(copy: CopyRecord) -> str:
    if copy.current:
        return "is current, as far as this node knows"
    if copy.since_ms:
        return f"is OLD: it lacks everything written since {format_time(copy.since_ms)}"
    return "is not known to be complete, and may lack any amount of mail"
