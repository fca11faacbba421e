"""Planted bugs in the core: each breaks one rule that keeps a second node from being active."""

from msgspec.structs import replace

import hamail.core.engine.engine as engine_module
from hamail.core import timing
from hamail.core.decide import coordinator
from hamail.core.engine.leader import Leader
from hamail.core.engine.local_node import LocalNode
from hamail.core.executor.group_holder import ExecutorStateMachine
from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.model.peer_messages import LeaseAnswer
from hamail.core.node.engine_interfaces import SaveRevokedEpochs
from hamail.core.node.group_runner import GroupRunner
from hamail.core.quorum import lease
from hamail.core.state import apply as apply_module
from hamail.core.state.changes import joins_and_fences
from simulator.node.daemon import Daemon
from tests.simulation.mutants.hunts import hunted, planned
from tests.simulation.mutants.mutant import Mutant

LONG_AGO = -(10**18)


def no_wait(monkeypatch):
    """Voters say that their promise has run out although it has not."""
    right = lease.answer_release_request

    def release(voter, state, request, now_ns, hold_ms):
        after, answer = right(replace(voter, promises={}, started_ns=LONG_AGO), state, request, now_ns, hold_ms)
        return replace(voter, revoked_epochs=after.revoked_epochs), answer

    monkeypatch.setattr(lease, "answer_release_request", release)


def lease_from_receipt(monkeypatch):
    """The owner counts its lease from the answer, not from before the request."""
    right = LocalNode.on_lease_answer

    def lease_answer(self, voter, answer):
        received = lease.record_promise

        def receive(o, v, x, majority, t):
            new = received(o, v, x, majority, t)
            late = self.ctx.now_ns + t.lease_ms * lease.MS
            return replace(new, until_ns=late) if new.until_ns > o.until_ns else new

        lease.record_promise = receive
        try:
            right(self, voter, answer)
        finally:
            lease.record_promise = received

    monkeypatch.setattr(LocalNode, "on_lease_answer", lease_answer)


def no_margin(monkeypatch):
    """A promise lasts exactly as long as a lease: clocks that run wrong break it."""

    def timings_of(spec):
        t = timing.timings_of(spec)
        return replace(t, wait_ms=t.lease_ms)

    monkeypatch.setattr(engine_module, "timings_of", timings_of)


def restarted_voter_does_not_hold(monkeypatch):
    """A voter that has forgotten its promises says yes at once."""
    right = lease.answer_release_request

    def release(voter, state, request, now_ns, hold_ms):
        after, answer = right(replace(voter, started_ns=LONG_AGO), state, request, now_ns, hold_ms)
        return replace(voter, revoked_epochs=after.revoked_epochs), answer

    monkeypatch.setattr(lease, "answer_release_request", release)


def fence_assumed_on_failure(monkeypatch):
    """A fence that failed or timed out is taken for one that worked."""
    right = joins_and_fences.fence_done

    def fence_done(d, command):
        right(d, replace(command, ok=True))

    monkeypatch.setitem(apply_module.HANDLERS, c.FenceDone, fence_done)


def failed_stop_taken_for_stopped(monkeypatch):
    """The owner reports a stop although the stop has failed."""

    def stop_failed(self, n):
        self.on_group_down(a.GroupDown(group=n.group, epoch=n.epoch, took_ms=0))

    monkeypatch.setattr(GroupRunner, "on_stop_failed", stop_failed)


def leader_forgets(monkeypatch):
    """A new leader does not know who has promised what, and takes that for nobody."""
    right = Leader.facts

    def facts(self):
        found = right(self)
        for name in self.ctx.state.spec.groups:
            key = (name, self.ctx.state.group(name).epoch)
            if key not in found["released_by"]:
                found["released_by"][key] = self.ctx.state.spec.voters()
        return found

    monkeypatch.setattr(Leader, "facts", facts)


def late_join_counts(monkeypatch):
    """A join of an earlier life that arrives late voids what the present life was granted."""
    right = joins_and_fences.join

    def join(d, command):
        right(d, replace(command, after=d.node(command.node).incarnation_index))

    monkeypatch.setitem(apply_module.HANDLERS, c.Join, join)


def no_fence_at_all(monkeypatch):
    """Silence is taken for death."""
    right = coordinator._declare_owner_lost

    def lost(state, facts, name, node):
        found = right(state, facts, name, node)
        gone = c.GroupReleased(at_ms=facts.at_ms, group=name, node=node, epoch=state.group(name).epoch)
        return [*found[:1], gone]

    monkeypatch.setattr(coordinator, "_declare_owner_lost", lost)


def _promise(voter, request, now_ns, t):
    promises = {**voter.promises, request.group: (request.epoch, now_ns + t.wait_ms * lease.MS)}
    answer = LeaseAnswer(group=request.group, epoch=request.epoch, nonce=request.nonce, promised=True)
    return replace(voter, promises=promises), answer


def yes_bars_nothing(monkeypatch):
    """A voter that has said that its promise has run out promises the same epoch again, whatever it knows."""

    def consider(voter, state, sender, request, now_ns, t):
        return _promise(voter, request, now_ns, t)

    monkeypatch.setattr(lease, "answer_lease_request", consider)


def yes_not_durable(monkeypatch):
    """A yes is forgotten by a restart. (The phase is not looked at here: it would refuse the promise as well.)"""
    right = Daemon._carry_out

    def carry_out(self, effect):
        if not isinstance(effect, SaveRevokedEpochs):
            right(self, effect)

    monkeypatch.setattr(Daemon, "_carry_out", carry_out)
    durable_yes_and_no_phases(monkeypatch)


def durable_yes_and_no_phases(monkeypatch):
    """No bug: what is left of `yes_not_durable` when the yes is durable. Nothing may be found here."""

    def consider(voter, state, sender, request, now_ns, t):
        if voter.revoked_epochs.get(request.group, 0) >= request.epoch:
            return voter, LeaseAnswer(group=request.group, epoch=request.epoch, nonce=request.nonce, promised=False)
        return _promise(voter, request, now_ns, t)

    monkeypatch.setattr(lease, "answer_lease_request", consider)


def epoch_started_twice(monkeypatch):
    """The owner starts an epoch again after it has reported its end."""
    right = GroupRunner.start

    def start(self, step, copies):
        self._begun.discard((step.group, step.epoch))
        self.reports._pending = {}
        right(self, step, copies)

    monkeypatch.setattr(GroupRunner, "start", start)
    monkeypatch.setattr(
        ExecutorStateMachine, "_why_start_refused", lambda self, r: "held" if r.group.name in self.held else ""
    )


L, F = RequiredProof.LEASE, RequiredProof.FENCING
WORST = {"n1": -49_000, "n2": 49_000, "n3": 49_000}  # the first owner's clock is slow, the others' are fast
OWNER = {"node": "owner"}
LONG = {"node": "owner", "for_ms": 9000}


def _mutant(plant, hunt):
    quick = tuple(range(16))
    return Mutant(name=plant.__name__, breaks=plant.__doc__.strip(), plant=plant, hunt=hunt, quick=quick)


voters_die = planned(
    L,
    (0, "slow", {"pair": ["n2", "n3"], "by_ms": 800, "for_ms": 20_000}),
    (0, "die_after_yes", {"back_ms": 50}),
    (4000, "mail_nodes_apart", {"for_ms": 20_000}),
    (5300, "break_link", {"pair": ["n1", "n3"], "for_ms": 12_000}),
)
voters_restart = planned(
    L,
    (0, "isolate", LONG),
    (2000, "kill_daemon", {"node": "n2", "back_ms": 50}),
    (2000, "kill_daemon", {"node": "n3", "back_ms": 50}),
)
late_answers = planned(
    L, (0, "slow_answers", LONG | {"by_ms": 400}), (2000, "deaf_or_dumb", LONG | {"deaf": False}), rates_ppm=WORST
)
MUTANTS = [
    _mutant(no_wait, hunted(L, "isolate", given=LONG)),
    _mutant(lease_from_receipt, late_answers),
    _mutant(no_margin, hunted(L, "isolate", given=LONG, rates_ppm=WORST)),
    _mutant(restarted_voter_does_not_hold, voters_restart),
    _mutant(yes_bars_nothing, voters_die),
    _mutant(yes_not_durable, voters_die),
    _mutant(leader_forgets, hunted(L, "isolate", given=LONG)),
    _mutant(fence_assumed_on_failure, hunted(F, "needed_fence_fails")),
    _mutant(failed_stop_taken_for_stopped, hunted(F, "failing_stop_in_a_move")),
    _mutant(no_fence_at_all, hunted(F, "isolate", given=OWNER)),
    _mutant(late_join_counts, hunted(F, "power_cut", given={"back_ms": 200}, faults=24, late_share=0.5)),
    _mutant(epoch_started_twice, planned(L, (0, "isolate", OWNER | {"for_ms": 4500}))),
]
