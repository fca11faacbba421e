"""Records in the history when this node's groups do not serve their clients, and restarts or moves such a group.

An "outage" means that users are shut out of something, such as logins, although the group runs. An "epoch" is the
number of one assignment of a group to a node. The decisions are made in `client_outages`. This module runs on the
active node and proposes them to the log.
"""

from msgspec.structs import replace

from hamail.core.decide import client_outages, outage_history, placement
from hamail.core.decide.cluster_facts import Facts
from hamail.core.model import log_commands as c
from hamail.core.model.base import Epoch, GroupName, NodeName
from hamail.core.model.client_access import ClientAccess, ClientOutage, ClientView, OutageRestart, describe_outages
from hamail.core.model.reason import Reason, reason, reason_code
from hamail.core.model.state import ClusterState
from hamail.core.node.engine_interfaces import EngineContext, LocalMachine

UNNOTICED_MS_MAX = 45_000  # The checks notice an outage within this time.
# These reasons against a remedy may also be the cause of the outage, such as storage that hangs.
OBSTACLES = ("clients.risky", "clients.stopped", "clients.paused")


def _began_ms(outage: ClientOutage, active_since_ms: int) -> int:
    """Return when users were last known to be served, which is earlier than the check that has noticed the outage.

    That is never before the group's start. The outage would seem to have followed the group, and get no remedy.
    """
    if not outage.served_ms:
        return outage.since_ms
    return min(outage.since_ms, max(outage.served_ms, outage.since_ms - UNNOTICED_MS_MAX, active_since_ms))


class ClientService:
    """Tracks whether clients can use this node's groups, and reacts to outages."""

    def __init__(self, ctx: EngineContext, host: LocalMachine) -> None:
        self.ctx = ctx
        self.host = host
        self._reports: dict[GroupName, tuple[Epoch, ClientAccess]] = {}
        self._obstructed: set[GroupName] = set()  # The groups whose outage has one of the OBSTACLES.
        self._unobstructed_ms: dict[GroupName, int] = {}  # When each group's last obstacle ended.

    def record(self, group: GroupName, epoch: Epoch, access: ClientAccess) -> None:
        """Store what other nodes have found at the group's ports. The engine's caller makes these checks."""
        if self._reports.get(group) != (epoch, access):
            self._reports[group] = (epoch, access)
            self.ctx.request_tick()

    def by_group(self) -> dict[GroupName, ClientAccess]:
        """Return the result of the port checks for each group that runs here. Results of other epochs are ignored."""
        access_by_epoch = {(group, epoch): access for group, (epoch, access) in self._reports.items()}
        return {
            group: self._with_end_of_obstacle(group, access_by_epoch.get((group, status.epoch), ClientAccess()))
            for group, status in self.host.held.items()
        }

    def _with_end_of_obstacle(self, group: GroupName, access: ClientAccess) -> ClientAccess:
        """Let the wait for a remedy begin again. The reports that remain may only be older than the recovery."""
        ended_ms = self._unobstructed_ms.get(group, 0)
        return replace(access, disturbed_ms=ended_ms) if access.disturbed_ms < ended_ms <= self.ctx.at_ms else access

    def _has_obstacle_just_ended(self, group: GroupName, view: ClientView) -> bool:
        if reason_code(view.why_not_moved) in OBSTACLES:
            self._obstructed.add(group)
            return False
        if group not in self._obstructed:
            return False
        self._obstructed.remove(group)
        self._unobstructed_ms[group] = self.ctx.at_ms
        return True

    def step(self) -> None:
        """For each of this node's groups, update the history, or else propose a restart or a move that is due."""
        ctx, state = self.ctx, self.ctx.state
        own_groups = [group for group in self._reports if state.group(group).owner == ctx.me]
        if not own_groups:
            return
        facts = ctx.facts()
        # This becomes the state plus the moves proposed so far, which affect the target of the next group.
        planned_state = state
        for group in own_groups:
            view = client_outages.client_view(state, facts, group)
            if view is None or self._has_obstacle_just_ended(group, view) or self._update_history(group, view):
                continue
            if view.restart:
                self._restart_if_due(group, view.restart)
            elif view.target:
                target = self._move_if_due(planned_state, group, view, facts)
                planned_state = placement.assume_moving(planned_state, group, target)

    def _update_history(self, group: GroupName, view: ClientView) -> bool:
        """Record the start or the end of an outage. Return False if the history is up to date."""
        ctx = self.ctx
        is_recorded = outage_history.open_outage_began_ms(ctx.state.events, group) is not None
        outages = tuple(outage for outage in view.outages if not outage.partial)
        if is_recorded and not outages and view.state in ("served", "not served"):
            self._annotate(group, "note", reason("clients.served", group=group, node=ctx.me))
            return True
        if is_recorded or not outages:
            return False
        oldest_outage = min(outages, key=lambda each: each.since_ms)
        why = reason(
            "clients.outage",
            group=group,
            node=ctx.me,
            what=describe_outages(outages),
            detail=oldest_outage.text,
            since_ms=min(_began_ms(outage, ctx.state.group(group).since_ms) for outage in outages),
            kind=oldest_outage.kind,
            queued=oldest_outage.queued,
            resource=oldest_outage.resource,
        )
        self._annotate(group, "trouble", why)
        return True

    def _restart_if_due(self, group: GroupName, restart: OutageRestart) -> None:
        ctx = self.ctx
        if ctx.at_ms >= restart.due_ms:
            epoch = ctx.state.group(group).epoch
            command = c.RequestRestart(
                at_ms=ctx.at_ms, group=group, resource=restart.resource, expected_epoch=epoch, reason=restart.why
            )
            ctx.propose(f"restart for the clients of {group} {epoch}", command)

    def _move_if_due(self, state: ClusterState, group: GroupName, view: ClientView, facts: Facts) -> NodeName | None:
        """Propose to move the group if its outage is confirmed and has lasted long enough.

        Return the target of the move, or None if none was proposed.
        """
        ctx = self.ctx
        epoch = state.group(group).epoch
        verdict = client_outages.outage_verdict(state, facts, group, view.outages)
        if verdict.target and verdict.is_confirmed and ctx.at_ms >= verdict.due_ms:
            move = c.RequestSwitchover(
                at_ms=ctx.at_ms, group=group, target=verdict.target, expected_epoch=epoch, reason=verdict.why
            )
            ctx.propose(f"move for the clients of {group} {epoch}", move)
            return verdict.target
        return None

    def _annotate(self, group: GroupName, event: str, why: Reason) -> None:
        note = c.Annotate(at_ms=self.ctx.at_ms, group=group, node=self.ctx.me, event=event, sentence=why)
        self.ctx.propose(f"{event} on the clients of {group}", note)
