"""The logic of one node without I/O: the engine takes events and returns effects.

The caller is hamaild or the simulator, and is also called the shell. The caller reads the clocks, carries out the
effects in order, and delivers all pending events before each `wake`. Pure functions in other modules make the
decisions. The engine keeps the state that those functions need between events.

An effect is a request for I/O, such as sending a message. A proposal is a command that this node wants to append to the
Raft log. A lease is a node's time-limited permission, from a majority of the voters, to run a group.
"""

from msgspec.structs import replace

from hamail.core.decide.cluster_facts import Facts
from hamail.core.decide.start_retries import RetryTimers
from hamail.core.engine import peer_view, upgrade_compatibility
from hamail.core.engine.heartbeats import HeartbeatSender
from hamail.core.engine.leader import Leader
from hamail.core.engine.local_node import LocalNode
from hamail.core.engine.voter_changes import VoterChanges
from hamail.core.engine.wakeup_schedule import Pace, WakeupScheduler
from hamail.core.explain import why
from hamail.core.model import log_commands as c
from hamail.core.model.base import EDITION, Edition, Epoch, GroupName, LogIndex, NodeName
from hamail.core.model.cluster_spec import ClusterSpec, Timings
from hamail.core.model.executor_messages import Accepted, AnyNotice, ExtendDeadlines, FenceChecked
from hamail.core.model.peer_messages import (
    AnyMessage,
    Heartbeat,
    LeaseAnswer,
    LeaseRequest,
    RaftMessage,
    ReleaseAnswer,
    ReleaseRequest,
)
from hamail.core.model.preflight import MaintenanceEndPreview
from hamail.core.model.reason import Reason
from hamail.core.model.state import ClusterState, ExpiringSetting
from hamail.core.node import boot_cleanup
from hamail.core.node.engine_interfaces import AskExecutor, Effect, LogMessage, Propose, SaveRevokedEpochs, Send
from hamail.core.orders import maintenance_end_preview
from hamail.core.quorum import failure_detector, lease
from hamail.core.quorum.cluster_clock import ClusterClock
from hamail.core.quorum.lease import MS, Voter
from hamail.core.state.apply import apply, empty_state
from hamail.core.timing import timings_of
from hamail.core.wording import render_reason

REFUSED_PAUSE_MS = 500  # A proposal that the log has just refused is not repeated for this long.


class ProposalThrottle:
    """Prevents duplicate proposals to the Raft log: a proposal is repeated only after its result or a time-out."""

    def __init__(self) -> None:
        self._inflight: dict[str, int] = {}  # The deadline of each unanswered proposal, by proposal key.
        # When each refused proposal may be repeated. Any change of the cluster state lifts these pauses.
        self._refused_until_ns: dict[str, int] = {}

    @property
    def busy(self) -> bool:
        """True if any proposal is still unanswered, or was just refused and is waiting to be repeated."""
        return bool(self._inflight or self._refused_until_ns)

    def may_propose(self, key: str, now_ns: int) -> bool:
        return key not in self._inflight and now_ns >= self._refused_until_ns.get(key, 0)

    def mark_sent(self, key: str, until_ns: int) -> None:
        self._inflight[key] = until_ns

    def mark_answered(self, key: str) -> None:
        self._inflight.pop(key, None)

    def mark_refused(self, key: str, now_ns: int) -> None:
        self._refused_until_ns[key] = now_ns + REFUSED_PAUSE_MS * MS

    def forget_refusals(self) -> None:
        self._refused_until_ns.clear()

    def expire(self, now_ns: int) -> None:
        self._inflight = {key: until for key, until in self._inflight.items() if until > now_ns}
        self._refused_until_ns = {key: until for key, until in self._refused_until_ns.items() if until > now_ns}


# With at most this many groups, the engine acts on each event at once. See `Engine.reacts_at_once`.
FEW_GROUPS = 8
# The proposal key of the marker entry that shows when this node has caught up with the log.
BARRIER = "barrier"


class Engine:
    """The state of one node between events.

    `bootstrap` is the parsed configuration file and `source` is its text. They apply until the Raft log contains a
    configuration. `edition` is the version of the log's rules to use for the first entries, which an older hamail may
    have written.
    """

    def __init__(
        self,
        *,
        me: NodeName,
        bootstrap: ClusterSpec,
        source: str,
        revoked_epochs: dict[GroupName, Epoch],
        life: str,
        now_ns: int,
        version: str = "",
        served: dict[GroupName, int] | None = None,
        edition: Edition = EDITION,
    ) -> None:
        self.me = me
        # An id unique to this hamaild process. The process proposes a log entry (`Barrier`) with this id, and has
        # caught up with the log once it applies that entry.
        self.run_id = life
        self.version = version
        self.state: ClusterState = empty_state(edition)
        self.bootstrap = bootstrap
        self.source = source
        self.timings: Timings = timings_of(bootstrap)
        # This node's promises to the holders of leases.
        self.voter = Voter(started_ns=now_ns, revoked_epochs=dict(revoked_epochs))
        # Which peers are alive, according to their heartbeats.
        self.members = failure_detector.initial_membership(me, bootstrap.voters(), now_ns)
        self.now_ns = now_ns
        self.clocks = ClusterClock(me, len(bootstrap.voters()))
        self.wall_ms = 0  # Unix time by this node's own clock.
        self.at_ms = 0  # Unix time as agreed by the cluster.
        self.local = LocalNode(self, self.clocks, self.ask_voters, served or {})
        self.served = self.local.served  # When each group last served clients.
        self.leading = False  # True while this node is the coordinator, which leads the Raft log.
        # Why the state file or the Raft log cannot be trusted, or "". While this is set, the node runs no groups and
        # sends no heartbeats.
        self.fatal_problem = ""
        # True while this node rejoins after losing its state file. It may also have forgotten which leases it promised
        # never to renew (`revoked_epochs`).
        self.rejoining = False
        # A temporary problem with the Raft log, or "". While it is set, the node is given no new work.
        self.log_problem = ""
        # True if this node's disk is nearly full. The node then gives up its groups while it can still write the log.
        self.disk_full = False
        self.stalled_ms = 0  # How long the Raft log has been blocked by a slow disk.
        self._effects: list[Effect] = []
        self._proposer = ProposalThrottle()
        # For each group, the last lease request that has arrived before the grant in the log, and its sender.
        self._premature_requests: dict[GroupName, tuple[NodeName, LeaseRequest]] = {}
        # The last result of `missed_nodes`, after the three inputs from which it was computed.
        self._missed_cache = (self.members, now_ns, self.timings, frozenset[NodeName]())
        self.heartbeats = HeartbeatSender(self, self.local, version)
        self.lead = Leader(self, self.local, self.served, self.answer_release_request)
        self.pacer = WakeupScheduler(self, self.local, self.lead, self.heartbeats)
        self.retries = RetryTimers()
        self.roster = VoterChanges(self, self.local, self.lead, self.clocks, bootstrap, self.fail)

    def wake(self, now_ns: int, at_ms: int) -> list[Effect]:
        """Do the work that is due. Call this at `pacer.due_ns`, after delivering all pending events."""
        self.clocks.update(at_ms, now_ns, self.timings.detection_ms)
        self._read_clocks(now_ns, at_ms)
        self.served.step()
        self.members = failure_detector.tick(self.members, now_ns, self.timings)
        if not self.fatal_problem and upgrade_compatibility.records_early_losses(self.state):
            self.local.fences.early.step()
        if self.pacer.is_full_tick_due():
            self._full_tick()
        else:
            self.local.renew_leases()
            if now_ns >= self.heartbeats.due_ns:
                self.heartbeats.send_now(at_ms)
        self.pacer.schedule_wake()
        return self._take_effects()

    def tick(self, now_ns: int, at_ms: int) -> list[Effect]:
        """Wake the engine and run all its checks (a full tick), whether they are due or not."""
        self.pacer.pace = Pace.BUSY
        return self.wake(now_ns, at_ms)

    def request_tick(self) -> None:
        self.pacer.request_tick()

    def on_message(self, sender: NodeName, message: AnyMessage, now_ns: int, at_ms: int) -> list[Effect]:
        """Handle a message from an authenticated peer."""
        self._read_clocks(now_ns, at_ms)
        if sender not in self.members.peers:
            return self._take_effects()
        match message:
            case Heartbeat():
                self._on_heartbeat(sender, upgrade_compatibility.as_unready_if_too_old(message), now_ns)
            case LeaseRequest():
                self.emit(*self._answer_lease_request(sender, message))
                if message.epoch > self.state.applied and message.group in self.state.spec.groups:
                    self._premature_requests[message.group] = (sender, message)
            case LeaseAnswer():
                if not message.promised:
                    self._begin_event(now_ns, at_ms)
                if not self.fatal_problem:
                    self.local.on_lease_answer(sender, message)
            case ReleaseRequest():
                self.emit(*self.answer_release_request(sender, message))
            case ReleaseAnswer():
                self.lead.count_expiry_confirmation(sender, message)
                self.pacer.on_release_answer(message)
            case RaftMessage():
                raise AssertionError("raft messages go to the consensus adapter")
        return self._take_effects()

    def on_connection_refused(self, peer: NodeName) -> None:
        """Record that a peer has refused a connection, which shows that hamaild is not running on that peer."""
        self.members = failure_detector.allow_time_for_daemon_restart(self.members, peer, self.timings)

    def on_notice(self, notice: AnyNotice, now_ns: int, at_ms: int) -> list[Effect]:
        """Handle a notice from the executor on this node."""
        if isinstance(notice, Accepted) and not self.local.awaits_answer(notice.id):
            return self._take_effects()  # Ignore the acknowledgement of a routine lease renewal.
        self._begin_event(now_ns, at_ms)
        self.served.on_notice(notice)
        self.local.on_notice(notice)
        if isinstance(notice, FenceChecked):
            self.pacer.on_device_checked()
        if self.reacts_at_once and not self.fatal_problem:
            self.local.step()
        return self._take_effects()

    def on_executor_lost(self, now_ns: int, at_ms: int) -> list[Effect]:
        self._begin_event(now_ns, at_ms)
        self.local.on_disconnected()
        return self._take_effects()

    def apply(self, index: LogIndex, command: c.AnyCommand) -> c.Outcome:
        """Apply the next committed log entry. The caller must then call `react` before the next tick."""
        self.request_tick()
        self.state, outcome = apply(self.state, index, command)
        if outcome.accepted:
            self._proposer.forget_refusals()
            self._on_applied(command)
        return outcome

    def restore(self, state: ClusterState) -> None:
        """Replace the state with a snapshot."""
        self.request_tick()
        self.state = state
        self._reconfigure()

    def react(self, now_ns: int, at_ms: int) -> list[Effect]:
        """Act on the log entries that have just been applied, at once or at the next tick."""
        self._begin_event(now_ns, at_ms)
        self._answer_premature_requests()
        if self.reacts_at_once and not self.fatal_problem:
            self.local.step()
            if self.leading:
                self._coordinate()
        return self._take_effects()

    def on_proposal_result(self, key: str, result: c.Outcome | c.UnknownOutcome) -> None:
        """Handle the result of a proposal. If the outcome is unknown, the next tick proposes again if still needed."""
        self.request_tick()
        self._proposer.mark_answered(key)
        if key == BARRIER and isinstance(result, c.Outcome) and result.accepted:
            # This node's marker entry (`Barrier`) was accepted, so the node has caught up. Record that here too,
            # because `apply` never sees an entry that arrives inside a snapshot.
            self._mark_caught_up()
        if isinstance(result, c.Outcome) and not result.accepted:
            self._proposer.mark_refused(key, self.now_ns)
            self.note("info", f"the log refused {key}: {'; '.join(map(render_reason, result.reasons))}")

    def set_leading(self, leading: bool) -> None:
        """Record whether this node leads the log and has committed an entry of its own term."""
        if leading != self.leading:
            self.request_tick()
            self.leading = leading
            self.note(
                "info", "this node is now the coordinator" if leading else "this node is no longer the coordinator"
            )
            self.lead.reset()

    def set_log_health(self, *, hindrance: str, crowded: bool, rejoining: bool, stalled_ms: int) -> None:
        health = (hindrance, crowded, rejoining, stalled_ms)
        if health != (self.log_problem, self.disk_full, self.rejoining, self.stalled_ms):
            self.log_problem, self.disk_full, self.rejoining, self.stalled_ms = health
            self.request_tick()

    def fail(self, problem: str) -> None:
        """Give up all groups and fall silent, because the state file or the log cannot be trusted any more.

        No more heartbeats are sent, so the other nodes take over as if this node had died. Local status shows the
        problem.
        """
        if not self.fatal_problem:
            self.note("warning", problem)
            self.request_tick()
            self.fatal_problem = problem
            self.local.stop_all_groups(problem)

    def announce_restart(self, now_ns: int, at_ms: int) -> list[Effect]:
        """Ask the other nodes not to treat this node as lost while hamaild restarts. The lease limits this period."""
        self._begin_event(now_ns, at_ms)
        self.heartbeats.away_until_ns = now_ns + self.timings.restart_grace_ms * MS
        self.heartbeats.step(at_ms, force=True)
        return self._take_effects()

    # The members below implement `EngineContext`.

    @property
    def spec(self) -> ClusterSpec:
        """The configuration in force: the one in the Raft log, or the configuration file until the log contains one."""
        return self.state.spec if self.state.config.revision else self.bootstrap

    @property
    def caught_up(self) -> bool:
        """True once this process has applied the marker entry that it proposed at startup, and all earlier entries.

        It is never true while the gate is closed.
        """
        return self.voter.past_barrier

    @property
    def why_gate_is_closed(self) -> Reason | None:
        """Why this node does nothing but adopt a newer edition of the log, or None. See `upgrade_compatibility`."""
        return upgrade_compatibility.why_gate_is_closed(self.state)

    @property
    def reacts_at_once(self) -> bool:
        """True if all groups are checked after each event, and not just once at the next tick.

        With many groups, events come by the hundred, and a check after each would hold up the heartbeats.
        """
        return len(self.state.spec.groups) <= FEW_GROUPS

    def emit(self, *effects: Effect) -> None:
        self._effects.extend(effects)

    def note(self, level: str, text: str) -> None:
        self._effects.append(LogMessage(level, text))

    def propose(self, key: str, command: c.AnyCommand) -> None:
        """Propose the command, unless a proposal with this key is still unanswered or was just refused."""
        if self.why_gate_is_closed and not isinstance(command, c.AdoptEdition):
            return
        if self._proposer.may_propose(key, self.now_ns):
            self._proposer.mark_sent(key, self.now_ns + 2 * self.timings.propose_ms * MS)
            self._effects.append(Propose(key, command))

    def ask_voters(self, request: LeaseRequest) -> None:
        """Send a lease request to all voters, including this node."""
        for peer in self.members.peers:
            self.emit(Send(peer, request))
        self.voter, answer = lease.answer_lease_request(
            self.voter, self.state, self.me, request, self.now_ns, self.timings
        )
        self.local.on_lease_answer(self.me, answer)

    def majority(self) -> int:
        return self.members.majority

    def missed_nodes(self) -> frozenset[NodeName]:
        """Return the nodes whose heartbeats are overdue."""
        members, now_ns, timings, missed = self._missed_cache
        if members is not self.members or now_ns != self.now_ns or timings is not self.timings:
            missed = failure_detector.silent_nodes(self.members, self.now_ns, self.timings)
            self._missed_cache = (self.members, self.now_ns, self.timings, missed)
        return missed

    def facts(self) -> Facts:
        """Return this node's view of the cluster, for decisions and for display."""
        accused = failure_detector.accusers(self.members, self.me, self.now_ns, self.timings)
        own_facts = replace(self.local.own_facts(), accusers=accused, clock_ms=self.clocks.ahead_ms(self.me))
        return Facts(
            now_ns=self.now_ns,
            at_ms=self.at_ms,
            me=self.me,
            nodes={
                self.me: own_facts,
                **{name: peer_view.peer_facts(self, self.clocks, name) for name in self.members.peers},
            },
            settled=self.now_ns - self.members.began_ns >= self.timings.settle_ms * MS,
            retry_in_ms=self.retries.remaining_ms(self.state, self.now_ns),
            **self.lead.facts(),
        )

    def maintenance_preview(self, group: GroupName = "", node: NodeName = "") -> MaintenanceEndPreview:
        """Return what would happen if this maintenance ended now."""
        resources = peer_view.reported_resource_states(self, self.local.resources())
        return maintenance_end_preview.preview(
            self.state, self.facts(), self.timings, resources, group=group, node=node
        )

    def _read_clocks(self, now_ns: int, at_ms: int) -> None:
        self.now_ns = max(self.now_ns, now_ns)
        self.wall_ms, self.at_ms = at_ms, self.clocks.time_ms(at_ms, now_ns)

    def _begin_event(self, now_ns: int, at_ms: int) -> None:
        """Read the clocks and schedule all the engine's checks. Handlers of all but routine events call this first."""
        self._read_clocks(now_ns, at_ms)
        self.served.step()
        self.request_tick()

    def _full_tick(self) -> None:
        self._proposer.expire(self.now_ns)
        if not self.fatal_problem:
            self._propose_barrier()
            self.local.step()
            self.roster.step()
            self.retries.step(self.state, self.facts, self.now_ns)
            if self.leading:
                self._coordinate()
        self.heartbeats.step(self.wall_ms)
        self.pacer.after_full_tick(proposing=self._proposer.busy or self.roster.has_pending_step)

    def _on_heartbeat(self, sender: NodeName, beat: Heartbeat, now_ns: int) -> None:
        self.pacer.on_heartbeat(sender, beat, now_ns)
        members = failure_detector.record_heartbeat(self.members, sender, beat, now_ns)
        if failure_detector.was_long_silent(self.members, sender, now_ns, self.timings):
            members = failure_detector.extend_timeouts_after_outage(self.members, members, now_ns, self.timings)
        for node, found in beat.found_off.items():
            members = failure_detector.record_found_off(members, node, found)
        self.members = members
        if sender in members.voters:
            self.clocks.record_peer_clock(sender, beat.at_ms, now_ns)
        self.served.on_heartbeat(beat)
        if beat.resources:
            self.emit(*boot_cleanup.warn_outdated_owner(self.state, sender, beat))

    def _take_effects(self) -> list[Effect]:
        effects, self._effects = self._effects, []
        return effects

    def _propose_barrier(self) -> None:
        """Propose a `Barrier`, a marker entry that shows when this node has caught up with the log.

        Until it is applied, the state may be outdated, so this node confirms no leases and starts nothing.
        """
        if not self.voter.past_barrier:
            self.propose(BARRIER, c.Barrier(at_ms=self.at_ms, node=self.me, reason=self.run_id))

    def _mark_caught_up(self) -> None:
        if not self.voter.past_barrier and not self.why_gate_is_closed:
            self.voter = replace(self.voter, past_barrier=True)
            self.note("info", "caught up with the log")
            self.roster.sync_with_log()

    def _on_applied(self, command: c.AnyCommand) -> None:
        match command:
            case c.Barrier(node=self.me, reason=self.run_id):
                self._mark_caught_up()
            case c.ApplyConfig() | c.ChangeNodes():
                self._reconfigure()
            case c.GiveVote():
                self.roster.sync_with_log()
            case c.SetMaintenance(on=False) | c.ExpireSetting(lapse=ExpiringSetting.MAINTENANCE):
                # Maintenance has ended, and network links may only just be coming back. So restart the heartbeat
                # time-outs. A node that is really lost is noticed again after the `detection` time.
                self.members = failure_detector.reset_silence(self.members, self.now_ns)
            case c.FenceDone():
                self.lead.fence_pauses.on_fence_done(command)
            case c.ClearFailures():
                self.lead.fence_pauses.end_all()
                self.local.repairs.on_group_cleared(command.group)
            case _:
                pass
        if self.caught_up:  # Report only new events, not those replayed while catching up.
            for event in why.events_of_entry(self.state, self.state.applied):
                self.note("info", render_reason(event.sentence))

    def _reconfigure(self) -> None:
        state, spec = self.state, self.state.spec
        if self.why_gate_is_closed:
            # The node may have caught up with an empty log, before an older coordinator wrote the first configuration.
            self.voter = replace(self.voter, past_barrier=False)
        if state.config.revision:
            before, self.timings = self.timings, timings_of(spec)
            self.members = failure_detector.allow_for_shorter_detection(self.members, before, self.now_ns, self.timings)
            self.roster.sync_with_log()
        self.local.reconfigure()

    def _answer_lease_request(self, sender: NodeName, request: LeaseRequest) -> tuple[Effect, ...]:
        # Do not answer if the state is untrusted or was lost. A node that has lost its disk may have forgotten which
        # leases it promised never to renew.
        if self.fatal_problem or self.rejoining:
            return ()
        self.voter, answer = lease.answer_lease_request(
            self.voter, self.state, sender, request, self.now_ns, self.timings
        )
        return (Send(sender, answer),)

    def _answer_premature_requests(self) -> None:
        """Answer each lease request again whose grant has now been applied, so that its sender need not repeat it.

        That is as safe as a request which the network has delayed.
        """
        for group, (sender, request) in list(self._premature_requests.items()):
            if request.epoch <= self.state.applied:
                del self._premature_requests[group]
                if sender in self.members.peers:
                    self.emit(*self._answer_lease_request(sender, request))

    def answer_release_request(self, sender: NodeName, request: ReleaseRequest) -> tuple[Effect, ...]:
        """Answer the coordinator's request to confirm that a lease has expired."""
        if self.fatal_problem:
            return ()
        # The longest lease that this voter may have confirmed before it restarted.
        hold_ms = lease.longest_promise_ms(self.state, self.timings)
        self.voter, answer = lease.answer_release_request(self.voter, self.state, request, self.now_ns, hold_ms)
        # A "yes" promises never to renew this lease, so save the promise before sending it. Save it even for a repeated
        # answer, because the first save may have failed.
        save = (SaveRevokedEpochs(self.voter.revoked_epochs),) if answer.yes else ()
        return (*save, Send(sender, answer))

    def _coordinate(self) -> None:
        if not self.state.config.revision:
            self.propose(
                "first configuration",
                upgrade_compatibility.initial_config_entry(self.bootstrap, self.source, self.at_ms),
            )
            return
        adoption = upgrade_compatibility.due_adoption(
            self.state, self.members, self.at_ms, self.local.older_version, self.missed_nodes()
        )
        if adoption is not None:
            self.propose(f"edition {adoption.edition}", adoption)
        if self.caught_up:
            self.lead.coordinate(clock_is_sure=self.clocks.has_majority)


class WriteBarrier:
    """Delays the engine's effects until a voter's promise not to renew a lease is on disk.

    Both hamaild and the simulator use this class.
    """

    def __init__(self) -> None:
        self._held: list[Effect] | None = None  # The delayed effects, or None if no write is under way.

    def close(self) -> None:
        """Start delaying effects, because a write to disk begins."""
        self._held = []

    def admit_or_hold(self, effect: Effect) -> bool:
        """Return True if the effect may run now. Otherwise queue it until the pending disk write ends (`open`)."""
        if self._held is None or _bypasses_write_barrier(effect):
            return True
        self._held.append(effect)
        return False

    def open(self, *, durable: bool) -> list[Effect]:
        """Stop delaying effects after a disk write. Return the queued effects in order, or drop them if it failed."""
        held, self._held = self._held or [], None
        return held if durable else []


def _bypasses_write_barrier(effect: Effect) -> bool:
    """True if the effect need not wait for a pending disk write.

    Heartbeats, lease renewals and log messages do not depend on that write, and a slow disk must not delay them.
    """
    match effect:
        case (
            Send(message=Heartbeat() | LeaseRequest() | LeaseAnswer())
            | AskExecutor(request=ExtendDeadlines())
            | LogMessage()
        ):
            return True
        case _:
            return False
