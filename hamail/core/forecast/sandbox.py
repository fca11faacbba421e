"""Simulates the cluster by running the real state machine and coordinator on assumed facts until nothing changes.

The simulation has no side effects. The module `node_model` supplies the durations and assumed results of resource
agents, fence devices and votes. Nothing is random, and no message is lost or late. Such faults are covered by the
separate test simulator.

It is the basis of `hamailctl plan`. A hypothesis is a fault or a command that the administrator asks about, and the
coordinator is the leader of the Raft log.
"""

import heapq
from collections.abc import Callable, Iterable

from msgspec import Struct
from msgspec.structs import replace

from hamail.core.decide import (
    coordinator,
    failover_blockers,
    network_loss_moves,
    phase_durations,
    placement,
)
from hamail.core.decide.cluster_facts import Facts
from hamail.core.decide.connectivity import Connectivity
from hamail.core.decide.phase_durations import UsualDuration
from hamail.core.forecast.hypotheses import EVERYWHERE, Hypothesis, HypothesisKind
from hamail.core.model import log_commands
from hamail.core.model.base import Epoch, GroupName, NodeName, ResourceName
from hamail.core.model.plan import NodeFacts, Situation
from hamail.core.model.reason import Reason, reason
from hamail.core.model.resource_reports import CopyReport, Link, Role
from hamail.core.model.state import ClusterState, Event, Phase, Severity
from hamail.core.model.thresholds import Reachability
from hamail.core.quorum.lease import MS
from hamail.core.state.apply import apply
from hamail.core.timing import timings_of
from hamail.core.wording import render_reason

# The assumed duration of a group's start. Such defaults apply until the cluster has recorded a real move.
ASSUMED_START_MS = 2000
ASSUMED_STOP_MS = 1000
ASSUMED_FENCE_MS = 2000
ASSUMED_RESTART_MS = 1500  # The assumed time from the start of a local restart until the service fails again.

# The steps whose durations are estimated.
START = "start"
STOP = "stop"
FENCE = "fence"
RESTART = "restart"


class DurationEstimates(Struct, frozen=True, kw_only=True):
    """How long the steps of a group's move are expected to take."""

    start_ms: int
    stop_ms: int
    fence_ms: int
    restart_ms: int = ASSUMED_RESTART_MS
    # The steps whose duration is only assumed, because no real duration has been recorded.
    assumed: frozenset[str] = frozenset({RESTART})
    seen: int = 0  # The number of real moves that the estimates are based on.


def estimates_for(state: ClusterState, group: GroupName) -> DurationEstimates:
    """Return the usual durations from the group's past moves, or assumed ones where none was recorded."""
    usual_durations = {
        START: phase_durations.usual_start_time(state, group),
        STOP: phase_durations.usual_stop_time(state, group),
        FENCE: phase_durations.usual_fence_time(state, group),
    }
    unmeasured = [step for step, usual in usual_durations.items() if usual.ms is None]
    return DurationEstimates(
        start_ms=_usual_or_assumed_ms(usual_durations[START], ASSUMED_START_MS),
        stop_ms=_usual_or_assumed_ms(usual_durations[STOP], ASSUMED_STOP_MS),
        fence_ms=_usual_or_assumed_ms(usual_durations[FENCE], ASSUMED_FENCE_MS),
        assumed=frozenset({RESTART, *unmeasured}),
        seen=usual_durations[START].seen,
    )


def _usual_or_assumed_ms(usual: UsualDuration, assumed_ms: int) -> int:
    return assumed_ms if usual.ms is None else usual.ms


HORIZON_MS = 1_800_000  # The simulation looks this far ahead.
# A supposed event happens once nothing else is due for this long. That outlasts every wait of a failover.
SETTLED_MS = 45_000
NEVER_MS = 10**9  # A time that stands for "never". The simulation ends much earlier, at `HORIZON_MS`.

ScheduledAction = Callable[[], None]


class Sandbox:
    """A simulated cluster for `node_model.run_scenario`. All times are milliseconds since the first fault."""

    def __init__(self, situation: Situation, supposed: Iterable[Hypothesis] = (), *, ends: bool = True) -> None:
        self.situation = situation
        self._settings_expire = ends  # If False, settings with a time limit, such as bans, never expire.
        self.state = replace(situation.state, events=())
        self.timings = timings_of(self.state.spec)
        self.hypotheses = tuple(supposed)
        # The supposed events that are still to come. Conditions, such as a broken fence device, hold from the start.
        self._upcoming = [each for each in self.hypotheses if not self._is_condition(each)]
        # The suppositions that hold by now, each with the node on which its group ran when it began to hold.
        conditions = filter(self._is_condition, self.hypotheses)
        self.in_force = {condition: self.state.group(condition.group).owner for condition in conditions}
        self._happened_ms = 0  # The time of the latest supposed event.
        # When each broken link, which is a pair of nodes, broke.
        self._cut_since_ms: dict[frozenset[NodeName], int] = {}
        self.now_ms = 0
        self.timeline: list[tuple[int, Event]] = []
        self.served: dict[GroupName, NodeName | None] = {}  # The node that serves each group's clients, if any.
        # The alternating start and end times of each group's outages.
        self.outage_times_ms: dict[GroupName, list[int]] = {}
        self.estimates: dict[GroupName, DurationEstimates] = {
            name: estimates_for(self.state, name) for name in self.state.spec.groups
        }
        self._links = Connectivity(self.state.spec, situation.node, situation.heard)
        self.off = self._links.off
        self._cut = self._links.cut
        self.hears = self._links.hears
        self._silent_since_ms = {node: -self._initial_facts(node).silent_ms for node in self.off}
        facts = Facts(now_ns=0, at_ms=situation.at_ms, me=situation.node, nodes=situation.heard, settled=True)
        # The nodes that have lost their main network.
        self._unplugged = {node for node in self.state.spec.nodes if placement.has_lost_first_network(facts, node)}
        # The scheduled actions, as a heap of (due time, sequence number, group, action).
        self._event_queue: list[tuple[int, int, GroupName, ScheduledAction]] = []
        self._sequence_number = 0
        # For each group and epoch: the voters that have declared the lease expired, and when they were a majority.
        self._released: dict[tuple[GroupName, Epoch], tuple[NodeName, ...]] = {}
        self._majority_ms: dict[tuple[GroupName, Epoch], int] = {}
        # The simulated time at which an assumed (not measured) duration was first used. Later times are guesses.
        self.assumed_from_ms = NEVER_MS
        self.at_rest = False  # True once nothing is left to do or to wait for.
        self.coordinator: NodeName | None = situation.coordinator
        self._elected_ms = 0  # When the election of the coordinator ends.
        # Each node's simulated view of the cluster, keyed by that node and the time.
        self._facts_cache: dict[tuple[NodeName, int], dict[NodeName, NodeFacts]] = {}
        self._with_majority: set[NodeName] = set()
        self._leaders: tuple[NodeName, ...] = ()
        self._network_changed()

    def _initial_facts(self, name: NodeName) -> NodeFacts:
        return self.situation.heard.get(name, NodeFacts())

    def _is_condition(self, hypothesis: Hypothesis) -> bool:
        """True if the hypothesis is a latent fault that holds from the start, and not an event that happens in turn."""
        if hypothesis.suppose is HypothesisKind.RESOURCE_FAILED:
            return hypothesis.node not in ("", EVERYWHERE, self.state.group(hypothesis.group).owner)
        return hypothesis.suppose in (HypothesisKind.STOP_FAILS, HypothesisKind.FENCE_FAILS)

    def begin(self) -> None:
        """Record which groups serve clients at the start, and cause the first supposed event."""
        for name in self.state.spec.groups:
            group = self.state.group(name)
            is_served = group.phase is Phase.ACTIVE and self.can_serve(group.owner) and not self.is_still_unserved(name)
            self.served[name] = group.owner if is_served else None
            self.outage_times_ms[name] = [] if self.served[name] else [0]
            if why := self.situation.unserved.get(name):
                self.add_event(reason("plan.unserved", group=name, why=why), name, group.owner or "")
        self._let_next_happen()
        if not self._settings_expire:
            return
        for *_, until_ms in coordinator.expiring_settings(self.state):
            if until_ms - self.at_ms <= HORIZON_MS:
                self.schedule(max(0, until_ms - self.at_ms), lambda: None)

    def _let_next_happen(self) -> None:
        """Cause the next supposed event, and wake the simulation whenever a wait that follows from it ends."""
        self._happened_ms = self.now_ms
        if self._upcoming:
            hypothesis = self._upcoming.pop(0)
            self.in_force[hypothesis] = self.state.group(hypothesis.group).owner
            self._inject(hypothesis)
        self._cut_since_ms = dict.fromkeys(self._cut, self.now_ms) | self._cut_since_ms
        self._network_changed()
        waits_ms = [self.timings.detection_ms, self.timings.settle_ms, failover_blockers.RISKY_FAILOVER_DELAY_MS]
        if network_loss_moves.has_second_network(self.state.spec):
            checks = (network_loss_moves.FIRST_NETWORK_CHECK, self.state.spec.gateway)
            waits_ms += [check.lost_after_ms for check in checks if check]
        for ms in waits_ms:
            self.schedule(ms, lambda: None)

    def schedule(self, ms: int, act: ScheduledAction, group: GroupName = "", *, assumed: bool = False) -> None:
        """Schedule an action `ms` from now. `group` is set if the action concerns only that group."""
        self._sequence_number += 1
        if assumed:
            self.assumed_from_ms = min(self.assumed_from_ms, self.now_ms + ms)
        heapq.heappush(self._event_queue, (self.now_ms + ms, self._sequence_number, group, act))

    def advance(self) -> GroupName | None:
        """Run the next scheduled action, and return the group that the caller must check again.

        That is the action's own group if the following action belongs to a different group, and otherwise "" for all
        groups. Return None if no action is left.
        """
        next_ms = self._event_queue[0][0] if self._event_queue else NEVER_MS
        if self._upcoming and next_ms > self.now_ms + max(SETTLED_MS, self.timings.watchdog_wait_ms):
            self._let_next_happen()
            return ""
        if next_ms > HORIZON_MS:
            self.at_rest = not self._event_queue
            return None
        due_ms, _, group, act = heapq.heappop(self._event_queue)
        self.now_ms = max(self.now_ms, due_ms)
        act()
        if not self._event_queue:
            return ""
        _, _, next_group, _ = self._event_queue[0]
        return "" if next_group in ("", group) else group

    def apply_command(self, command: log_commands.AnyCommand) -> None:
        self.state, _ = apply(replace(self.state, events=()), self.state.applied + 1, command)
        self.timeline += [(self.now_ms, event) for event in self.state.events]

    def add_event(self, sentence: Reason, group: GroupName = "", node: NodeName = "") -> None:
        """Add an event that has no Raft log entry, such as a power loss, to the simulated timeline."""
        event = Event(index=0, at_ms=self.at_ms, kind="supposed", sentence=sentence, group=group, node=node)
        self.timeline.append((self.now_ms, replace(event, severity=Severity.WARNING)))

    @property
    def at_ms(self) -> int:
        return self.situation.at_ms + self.now_ms

    def decide(self, only: GroupName = "") -> bool:
        """Apply the coordinator's proposals for one group or for all, and return whether the state has changed."""
        if not self._ensure_coordinator():
            return False
        state = self.state
        facts = self.facts()
        if only:
            commands = coordinator.decide_for_group(state, facts, only, self.timings)
        else:
            commands = coordinator.decide(state, facts, self.timings)
        before = replace(state, applied=0, requests=(), events=())
        for command in commands:
            if self._settings_expire or not isinstance(command, log_commands.ExpireSetting):
                self.apply_command(command)
        return replace(self.state, applied=0, requests=(), events=()) != before

    def _inject(self, hypothesis: Hypothesis) -> None:
        match hypothesis.suppose:
            case HypothesisKind.NODE_DOWN:
                self.switch_off(hypothesis.node)
                self.add_event(reason("plan.power_lost", node=hypothesis.node), node=hypothesis.node)
            case HypothesisKind.SITE_DOWN:
                for node in self.state.spec.sites()[hypothesis.site]:
                    self._inject(Hypothesis(suppose=HypothesisKind.NODE_DOWN, node=node))
            case HypothesisKind.NODE_CUT_OFF:
                nodes = self.state.spec.nodes
                linked = {
                    node
                    for node in nodes
                    if node != hypothesis.node and self._are_linked_by_second_network(hypothesis.node, node)
                }
                self._unplugged.add(hypothesis.node)
                self._cut |= {
                    frozenset((hypothesis.node, other)) for other in nodes.keys() - linked - {hypothesis.node}
                }
                what = (
                    reason("plan.first_network_lost", node=hypothesis.node)
                    if linked
                    else reason("plan.cut_off", node=hypothesis.node)
                )
                self.add_event(what, node=hypothesis.node)
            case HypothesisKind.LINK_DOWN:
                self._cut.add(frozenset((hypothesis.node, hypothesis.other)))
                self.add_event(
                    reason("plan.link_down", node=hypothesis.node, other=hypothesis.other), node=hypothesis.node
                )
            case HypothesisKind.SWITCHOVER:
                epoch = self.state.group(hypothesis.group).epoch
                order = log_commands.RequestSwitchover(
                    at_ms=self.at_ms, group=hypothesis.group, target=hypothesis.node, expected_epoch=epoch
                )
                self.apply_command(replace(order, actor="you", request=f"plan {hypothesis}"))
            case HypothesisKind.STANDBY:
                standby = log_commands.SetStandby(at_ms=self.at_ms, node=hypothesis.node, standby=True)
                self.apply_command(replace(standby, actor="you", request=f"plan {hypothesis}"))
            case _:
                pass

    def switch_off(self, name: NodeName) -> None:
        self.off.add(name)
        self._silent_since_ms.setdefault(name, self.now_ms)
        self._network_changed()

    def are_linked_by_main_network(self, a: NodeName, b: NodeName) -> bool:
        """True if the two nodes reach each other over the main network.

        The simulation assumes that replication needs that network.
        """
        return self.hears(a, b) and self._unplugged.isdisjoint((a, b))

    def _are_linked_by_second_network(self, a: NodeName, b: NodeName) -> bool:
        nodes = self.state.spec.nodes
        dead = any(path.network == "second" and {a, b} == set(path.nodes) for path in self.situation.dead_paths)
        return bool(nodes[a].optional_second_address and nodes[b].optional_second_address) and not dead

    def has_majority(self, name: NodeName) -> bool:
        """True if the node can reach a majority of the voters, and can therefore get a lease."""
        return name in self._with_majority

    def _network_changed(self) -> None:
        """Recompute the majorities. Call this whenever a node or a link is lost."""
        self._facts_cache.clear()
        self._with_majority = self._links.nodes_with_majority()
        self._leaders = self._links.possible_leaders()

    def can_serve(self, name: NodeName | None) -> bool:
        if name is None or name in self.off or name in self._unplugged:
            return False
        return self.state.maintenance.on or self.has_majority(name)

    def is_still_unserved(self, name: GroupName) -> bool:
        """True if the group does not serve its users in reality, and has not been started again in the simulation.

        The remedies for that depend on restarts, rehearsals and checks, whose results the simulation cannot know.
        """
        real = self.situation
        return name in real.unserved and self.state.group(name).epoch == real.state.group(name).epoch

    def can_reach_log(self, name: NodeName) -> bool:
        """True if the node can get its proposals into the Raft log.

        The simulation is optimistic: if the node can reach any possible leader, that leader is assumed to be elected.
        """
        if self.coordinator not in self._leaders or name in self._links.stalled:
            return False
        return self.has_majority(name) or any(self.hears(name, leader) for leader in self._leaders)

    def silent_ms(self, name: NodeName) -> int:
        """Return how long the node's heartbeats have been missing on the nodes that cannot reach it."""
        cuts_ms = (since_ms for link, since_ms in self._cut_since_ms.items() if name in link)
        return self.now_ms - self._silent_since_ms.get(name, max(cuts_ms, default=0))

    def _silence_ms(self, by: NodeName, of: NodeName) -> int:
        if self.hears(by, of):
            return 0
        began_ms = (self._cut_since_ms.get(frozenset((by, of))), self._silent_since_ms.get(of))
        return self.now_ms - min((ms for ms in began_ms if ms is not None), default=0)

    def _ensure_coordinator(self) -> bool:
        """True if the cluster has a working coordinator. If not, begin a simulated election that prefers a witness."""
        if self.coordinator in self._leaders:
            return self.now_ms >= self._elected_ms
        candidates = sorted(self._leaders, key=lambda node: (not self.state.spec.nodes[node].witness, node))
        self.coordinator = candidates[0] if candidates else None
        if candidates:
            self._elected_ms = self.now_ms + self.timings.election_max_ms
            self.schedule(self.timings.election_max_ms, lambda: None)
        return False

    def facts(self, me: NodeName = "") -> Facts:
        """Return what node `me`, by default the coordinator, knows now."""
        me = me or self.coordinator or self.situation.node
        if (me, self.now_ms) not in self._facts_cache:
            self._facts_cache[me, self.now_ms] = {name: self._node_facts(me, name) for name in self.state.spec.nodes}
        return Facts(
            now_ns=self.now_ms * MS,
            at_ms=self.at_ms,
            me=me,
            nodes=self._facts_cache[me, self.now_ms],
            settled=True,
            released_by=self._released,
            majority_at_ns={key: ms * MS for key, ms in self._majority_ms.items()},
            fence_retry_at_ns={node: NEVER_MS * MS for node in self.state.spec.nodes if self._all_fences_tried(node)},
            behind_ms={node: ms for node, ms in self.situation.behind_ms.items() if node not in self.off},
        )

    def _node_facts(self, me: NodeName, name: NodeName) -> NodeFacts:
        """Return what node `me` knows now about the node `name`."""
        spec = self.state.spec
        node_facts = self._initial_facts(name)
        late = self.silent_ms(name) >= self.timings.detection_ms
        missing = [
            voter for voter in spec.voters() if voter != name and self.hears(me, voter) and not self.hears(voter, name)
        ]
        accusers = tuple(voter for voter in missing if self._silence_ms(voter, name) >= self.timings.detection_ms)
        silent_ms = self._silence_ms(me, name)
        if me in node_facts.accusers:
            # This link was already broken before the assumed fault.
            silent_ms = max(silent_ms, self.timings.detection_ms)
        no_majority = late and not self.has_majority(name)
        alive = name == me or silent_ms < self.timings.detection_ms
        leader = self.coordinator or me
        copies = {
            group: {resource: self._simulated_copy_report(name, report) for resource, report in reports.items()}
            for group, reports in node_facts.copies.items()
        }
        return replace(
            self._with_simulated_reachability(name, node_facts),
            copies=copies,
            alive=alive,
            is_relayed=not alive and self.hears(me, leader) and self.hears(leader, name),
            silent_ms=silent_ms,
            accusers=accusers,
            suspected=len(accusers) >= spec.majority(),
            ready=node_facts.ready and not no_majority,
            detail=render_reason(reason("unready.no_majority")) if no_majority else node_facts.detail,
            cause=reason("unready.no_majority") if no_majority else node_facts.cause,
        )

    def _with_simulated_reachability(self, name: NodeName, node_facts: NodeFacts) -> NodeFacts:
        """Return the node's facts (`heard`) with the simulated reachability of its main network and its gateway."""
        spec = self.state.spec
        if not network_loss_moves.has_second_network(spec):
            return node_facts
        alone = not any(self.are_linked_by_main_network(name, other) for other in spec.nodes if other != name)

        def judged(before: Reachability, silent: bool, after_ms: int) -> Reachability:
            if not silent or before in (Reachability.UNKNOWN, Reachability.LOST):
                return before
            return Reachability.LOST if self.now_ms - self._happened_ms >= after_ms else Reachability.DOUBTFUL

        check = spec.gateway or network_loss_moves.FIRST_NETWORK_CHECK
        unanswered = name in self._unplugged if spec.gateway else alone
        return replace(
            node_facts,
            first_network=judged(node_facts.first_network, alone, network_loss_moves.FIRST_NETWORK_CHECK.lost_after_ms),
            gateway=judged(node_facts.gateway, unanswered, check.lost_after_ms),
        )

    def _simulated_copy_report(self, name: NodeName, report: CopyReport) -> CopyReport:
        """Return a replica's report as it would be after a move: a primary is shown as a plain replica."""
        if name in self._unplugged:
            report = replace(report, peers={node: replace(peer, link=Link.AWAY) for node, peer in report.peers.items()})
        return replace(report, role=Role.COPY) if report.role is Role.PRIMARY else report

    def _all_fences_tried(self, name: NodeName) -> bool:
        """True if every way to fence the node has been tried, so that further attempts would only repeat them."""
        attempts = self.state.node(name).fence_attempts
        return bool(attempts) and attempts % self.state.spec.count_fence_options(name) == 0

    def confirm_lease_expiry(self, name: GroupName, epoch: Epoch) -> None:
        """Simulate each reachable voter's confirmation that the group's lease has expired."""
        me = self.coordinator
        reachable = (voter for voter in self.state.spec.voters() if me is not None and self.hears(me, voter))
        self._released[name, epoch] = tuple(reachable)
        self._majority_ms[name, epoch] = self.now_ms

    def diskless_resources(self, name: GroupName, owner: NodeName) -> list[ResourceName]:
        """Return the replicated resources for which `owner` uses another node's disk, because its own has failed."""
        reports = self._initial_facts(owner).copies.get(name, {})
        return [resource for resource, report in reports.items() if report.diskless]

    def lacks_disk(self, name: GroupName, owner: NodeName) -> bool:
        """True if the owner's own disk has failed, and it can no longer reach another node's disk either."""
        others = (node for node in self.state.spec.groups[name].nodes if node != owner)
        if not self.diskless_resources(name, owner):
            return False
        return not any(self.are_linked_by_main_network(owner, node) for node in others)

    def update_service(self, name: GroupName, hurt: Callable[[GroupName, NodeName], bool]) -> None:
        """Note whether the group serves clients now. `hurt` returns True if a critical resource has failed."""
        group = self.state.group(name)
        is_up = (
            group.owner is not None
            and group.phase is Phase.ACTIVE
            and self.can_serve(group.owner)
            and not hurt(name, group.owner)
            and not self.is_still_unserved(name)
            and not self.lacks_disk(name, group.owner)
        )
        self.served[name] = group.owner if is_up else None
        was_up = len(self.outage_times_ms[name]) % 2 == 0
        if is_up != was_up:
            self.outage_times_ms[name].append(self.now_ms)
