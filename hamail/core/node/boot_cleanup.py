"""Ensures that nothing of a group runs on this node unless the node owns the group.

A service or mount may be left from before a crash, or may have been started by hand. If another node then started the
group, both nodes would write. So after each start, the executor receives the list of groups and verifies that none of
their resources is left here. Only then does the node join the cluster.

The check is repeated for a group that was added or changed. Such a group is not assigned to any node until its nodes
have reported that they have no leftovers. An executor that has refused the configuration cannot run the check, so its
node takes no groups and reports why.

The module also stops a group that still runs here after it was reassigned to another node.
"""

from msgspec.structs import replace

from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.base import Epoch, GroupName, LogIndex, NodeName
from hamail.core.model.disk_keys import reservations_for
from hamail.core.model.peer_messages import Heartbeat, LeaseAnswer
from hamail.core.model.reason import Reason, reason
from hamail.core.model.state import ClusterState
from hamail.core.node.engine_interfaces import EngineContext, LocalMachine, Send
from hamail.core.node.maintenance import MaintenanceSwitch
from hamail.core.quorum.lease import MS
from hamail.core.state import placement_vetoes

# The pause before a search for leftovers, or a refused configuration, is repeated.
RETRY_MS = 5000


class BootCleanup:
    """Asks the executor to search for leftover resources, and tracks the groups that have none on this node."""

    def __init__(self, ctx: EngineContext, host: LocalMachine, maintenance: MaintenanceSwitch) -> None:
        self.ctx = ctx
        self.host = host
        self.maintenance = maintenance
        self._boot_check_passed = False
        self.failed = False  # True if the search for leftovers after the executor's start has failed.
        self._leftovers_reason = reason("unready.cleaning")
        self._refused = ""  # Why the executor refuses the configuration.
        # For each group, the log index of the configuration under which this node was found to have no leftover
        # resources.
        self.cleaned: dict[GroupName, LogIndex] = {}
        # The last configuration (by log index) for which a failed search was written to the history.
        self._failure_reported_config: LogIndex = 0
        # The log index of the configuration that was last sent to the executor, or None if it must be sent again.
        self._configured: LogIndex | None = None
        self._sent_maintenance_groups: tuple[GroupName, ...] = ()
        self._asked_ns: int | None = None  # When the last search was requested. None allows the next one at once.
        # True once a search for leftover resources was repeated at once, which is allowed only once per configuration.
        self._repeated = False
        self.request = 0  # The id of the last request that sent the configuration to the executor.
        self._retry_ns = 0  # The time at which to resend a configuration that the executor has refused.

    @property
    def done(self) -> bool:
        """True once the executor has accepted the configuration and found no leftover resources on this node."""
        return self._boot_check_passed and not self._refused

    @property
    def why_not_done(self) -> Reason:
        return reason("unready.config_refused", detail=self._refused) if self._refused else self._leftovers_reason

    def on_reconnected(self, done: bool) -> None:
        self._boot_check_passed, self.failed, self._refused = done, False, ""
        # A new executor has connected, so discard the previous executor's report about leftover resources.
        self._leftovers_reason = reason("unready.cleaning")
        self.cleaned, self._failure_reported_config = {}, 0
        self.reconfigure()

    def reconfigure(self) -> None:
        self._configured = None
        self._repeated = False
        self._asked_ns = None

    def on_answer(self, request: int, refused: str) -> None:
        """Record the executor's answer to the configuration. `refused` is "" if it was accepted."""
        if request == self.request:
            self._refused = refused

    def on_cleaned(self, n: a.CleanUpResult) -> None:
        ctx = self.ctx
        # Once any search has passed, leftovers that a later search finds block only their own groups. A failure that
        # names no configuration (0) blocks the whole node again: the executor sends one when it shuts down.
        self._boot_check_passed = n.ok or (self._boot_check_passed and n.config != 0)
        self.failed = not self._boot_check_passed
        self._leftovers_reason = reason("unready.leftovers", detail=n.detail)
        self.cleaned = {**self.cleaned, **dict.fromkeys(n.groups, n.config)}
        if n.config != self._configured and not self._repeated:
            # Search for leftovers again at once, because the configuration changed during the search. Do so only once.
            self._asked_ns, self._repeated = None, True
        if n.ok:
            return
        ctx.note("warning", f"cleaning up failed: {n.detail}")
        if self._boot_check_passed and self._failure_reported_config != n.config and self._unverified_groups():
            self._failure_reported_config = n.config
            sentence = reason("duty.cleaning_failed", node=ctx.me, detail=n.detail)
            ctx.propose(
                f"unclean {n.config}", c.Annotate(at_ms=ctx.at_ms, node=ctx.me, event="node", sentence=sentence)
            )

    def _unverified_groups(self) -> tuple[GroupName, ...]:
        """Return the reconfigured groups that this node has yet to report as free of leftover resources."""
        state, me = self.ctx.state, self.ctx.me
        logged_cleanups = state.node(me).cleaned
        return tuple(
            name
            for name, spec in sorted(state.spec.groups.items())
            if me in spec.nodes
            and logged_cleanups.get(name, 0) < state.group(name).changed_at
            and name not in self.host.held
        )

    @property
    def busy(self) -> bool:
        """True if a group still has to be searched for leftovers."""
        return not self.done or bool(self._unverified_groups())

    def step(self) -> None:
        """Keep the executor's configuration current, report clean groups, and request a search if one is due."""
        self._send_configuration()
        if self.host.joined:
            self._report_clean_groups()
        if self.ctx.state.maintenance.on or self.maintenance.suspended:
            return  # Clean up nothing in maintenance, not even what a previous executor left running.
        state, now_ns = self.ctx.state, self.ctx.now_ns
        unchecked_groups = [
            name for name in self._unverified_groups() if self.cleaned.get(name, 0) < state.group(name).changed_at
        ]
        due = self._asked_ns is None or now_ns - self._asked_ns >= RETRY_MS * MS
        if due and not self._refused and (not self._boot_check_passed or (self.host.joined and unchecked_groups)):
            self._asked_ns = now_ns
            self.host.ask_executor(
                a.CleanUp(
                    id=self.host.next_id(),
                    only=tuple(unchecked_groups) if self._boot_check_passed else (),
                )
            )

    def _send_configuration(self) -> None:
        state, now_ns = self.ctx.state, self.ctx.now_ns
        # The configuration version is the newest log index that changed the configuration or any group. Starting a
        # stopped group counts as such a change, so it forces a fresh search for leftover resources.
        spec, config = state.spec, max([state.config.index, *(group.changed_at for group in state.groups.values())])
        maintenance_groups = self._groups_in_maintenance()
        changed = (self._configured, self._sent_maintenance_groups) != (config, maintenance_groups)
        if self._configured != config:
            self._asked_ns, self._repeated = None, False
        if changed or (self._refused and now_ns >= self._retry_ns):
            self._sent_maintenance_groups = maintenance_groups
            self._configured, self._retry_ns = config, now_ns + RETRY_MS * MS
            groups = tuple(spec.groups[group] for group in sorted(spec.groups))
            self.request = self.host.next_id()
            request = a.Configure(
                id=self.request,
                cluster=spec.name,
                groups=groups,
                config=config,
                detection_ms=spec.detection_ms,
                hands_off=maintenance_groups,
                reservations=reservations_for(spec, self.ctx.me),
            )
            self.host.ask_executor(request)

    def _groups_in_maintenance(self) -> tuple[GroupName, ...]:
        """Return the groups that an administrator may run here by hand, because the group or node is in maintenance."""
        state = self.ctx.state
        is_node_in_maintenance = state.node(self.ctx.me).maintenance is not None
        return tuple(
            name
            for name in sorted(state.spec.groups)
            if is_node_in_maintenance or placement_vetoes.maintenance_reason(state, name)
        )

    def _report_clean_groups(self) -> None:
        ctx = self.ctx
        clean_groups = {
            name: self.cleaned[name]
            for name in self._unverified_groups()
            if self.cleaned.get(name, 0) >= ctx.state.group(name).changed_at
        }
        if clean_groups and self.host.incarnation is not None:
            command = c.CleanedUp(at_ms=ctx.at_ms, node=ctx.me, incarnation=self.host.incarnation, cleaned=clean_groups)
            ctx.propose(f"cleaned up {sorted(clean_groups.items())}", command)


# The functions below handle a former owner that does not know that its group was reassigned, because it was cut off,
# suspended, or never really fenced. The former owner would soon find out from the log, but that is too slow while
# another node writes to the same storage. So any node that sees the group in the former owner's heartbeat notifies it
# at once. The former owner then makes an emergency stop.


def warn_outdated_owner(state: ClusterState, sender: NodeName, beat: Heartbeat) -> tuple[Send, ...]:
    """Return a warning message for each group that the sender of the heartbeat still runs but no longer owns.

    The warning is a lease refusal that names the group's current epoch (assignment number).
    """
    return tuple(
        Send(
            sender,
            LeaseAnswer(
                group=name, epoch=group_state.epoch, nonce=0, promised=False, why=f"{group_state.owner} owns {name}"
            ),
        )
        for name in sorted(beat.resources)
        if name in state.spec.groups and (group_state := state.group(name)).owner not in (None, sender)
    )


def stop_outdated_group(ctx: EngineContext, host: LocalMachine, group: GroupName, epoch: Epoch) -> None:
    """Stop the group at once if it has been reassigned.

    That is the case if another node reports a newer `epoch` (assignment number) than the one under which the group runs
    here.
    """
    held = host.held.get(group)
    if held is None or held.epoch >= epoch or held.state in ("stopping", "stop_failed"):
        return
    why = f"epoch {held.epoch} of {group} is over: another node owns epoch {epoch}"
    ctx.note("warning", f"{why}; {group} is stopped here at once")
    host.held[group] = replace(held, state="stopping")
    host.ask_executor(a.StopGroup(id=host.next_id(), group=group, epoch=held.epoch, why=why, at_once=True))
