"""Planted in the executor, hunted by its chaos in virtual time (tests/simulation/executor)."""

import asyncio

from hamail.core import resource_order
from hamail.core.executor import deadman
from hamail.core.executor import effects as fx
from hamail.core.executor.checkpoint import SavedState
from hamail.core.executor.group import RunningGroup
from hamail.core.executor.group_holder import ExecutorStateMachine
from hamail.core.executor.resources import GroupResources, LeftoverCleaner
from hamail.executor import clock, executor
from hamail.executor.fencing.agent_calls import FenceAgentResult
from hamail.executor.fencing.power import FenceAgents
from hamail.executor.resources import resource
from hamail.executor.runner import agents, job_runner, metadata
from tests.simulation.executor.__main__ import agent_folder
from tests.simulation.executor.world import World
from tests.simulation.mutants.mutant import Mutant


def hunt(seed):
    _run(seed)


def hunt_isolated(seed):
    _run(seed, isolation=True)


def hunt_attacked(seed):
    _run(seed, isolation=False, events=["daemon"], pace_s=2.0)


def hunt_maintained(seed):
    _run(seed, isolation=False, maintenance_share=0.2, events=["kill", "terminate", "daemon"], pace_s=3.0)


def hunt_blinded(seed):
    _run(seed, isolation=False, events=["blind", "daemon"], pace_s=2.0, stop_share=0.1)


def hunt_stopped(seed):
    _run(seed, isolation=False, events=[], stop_share=0.1, restart_after_stop=True)


def hunt_overdue(seed):
    _run(seed, isolation=False, events=["daemon", "hung_storage", "blind"], pace_s=3.0)


def _run(seed, **how):
    with agent_folder() as folder:
        World(seed, folder, **how).run()


def wrong_clock(m):
    m.setattr(executor, "boottime_ns", lambda: clock.time.monotonic_ns())  # noqa: PLW0108 - looked up in the world


def any_epoch_extends(m):
    right = deadman.DeadmanSwitch.extend

    def extend(self, group, _epoch, *rest):
        held = self.get(group)
        return right(self, group, held.epoch if held else 0, *rest)

    m.setattr(deadman.DeadmanSwitch, "extend", extend)


def no_verification(m):
    async def left_over(_self):
        return []

    m.setattr(resource.Resource, "leftovers", left_over)


def start_is_believed(m):
    async def missing(_self, _start):
        return ""

    m.setattr(resource.Resource, "_verify_start", missing)


def failed_stop_is_stopped(m):
    right = GroupResources.stop_ordered

    async def stop_ordered(self, *given, **named):
        await right(self, *given, **named)
        return {}

    async def verify(_self):
        return []

    m.setattr(GroupResources, "stop_ordered", stop_ordered)
    m.setattr(GroupResources, "verify_stopped", verify)


def nothing_written_down(m):
    m.setattr(SavedState, "save", lambda _self, then=None: then and then(""))


def only_the_main_process_is_killed(m):
    async def sweep(_self, _job, *, keep):
        return (), ()

    async def kill_left_over(_self, _grace_ms):
        return

    m.setattr(job_runner.JobRunner, "_kill_leftovers", sweep)
    m.setattr(resource.Resource, "_kill_leftovers", kill_left_over)


def fed_while_overdue(m):
    m.setattr(ExecutorStateMachine, "_require_reset", lambda _self, _why: None)
    m.setattr(ExecutorStateMachine, "feed_until_ns", lambda _self: None)


def stopped_in_start_order(m):
    m.setattr(
        resource_order, "ready_to_stop", lambda all_, _stopped, begun: tuple(r for r in all_ if r.name not in begun)
    )


def started_all_at_once(m):
    m.setattr(resource_order, "ready_to_start", lambda all_, _up, begun: tuple(r for r in all_ if r.name not in begun))


def any_parameter(m):
    m.setattr(metadata.Metadata, "parameter_problem", lambda _self, _given: "")


def any_agent(m):
    for module in (agents, job_runner):
        m.setattr(module, "trusted_executable", lambda path: path.stat())


def fenced_without_a_look(m):
    async def status(self, plug, _clock):
        return FenceAgentResult(exit_code=2 if plug.key in self._cut else 0, why="", stdout="", stderr="")

    m.setattr(FenceAgents, "_status", status)


def epochs_come_again(m):
    right = ExecutorStateMachine._why_start_refused

    def may_not_start(self, request):
        self.memory.epochs = {}
        return right(self, request)

    m.setattr(ExecutorStateMachine, "_why_start_refused", may_not_start)


def restart_outlives_stop(m):
    def stop(self, why, epoch, **_how):
        self._stop_epoch, self._must_report_failure = epoch, True
        self._replace_operation(lambda: self._stop(why, "planned"))

    right = executor.Executor._perform

    def perform(self, effect):
        if not isinstance(effect, fx.CloseGroup):  # The restart needs the group's driver to start anything.
            right(self, effect)

    m.setattr(RunningGroup, "stop", stop)
    m.setattr(executor.Executor, "_perform", perform)


def unseen_is_gone(m):
    right = resource.Resource.leftovers

    async def left_over(self):
        return [words for words in await right(self) if "cannot check" not in words]

    m.setattr(resource.Resource, "leftovers", left_over)


def left_over_of_maintenance_goes_on(m):
    right = ExecutorStateMachine._recover

    async def recover(self):
        left = await right(self)
        self.memory.inherited_groups = ()
        return left

    m.setattr(ExecutorStateMachine, "_recover", recover)


def one_at_a_time(m):
    right = resource.Resource.start

    async def start(self):
        loop = asyncio.get_running_loop()
        loop.one = getattr(loop, "one", None) or asyncio.Lock()
        async with loop.one:
            return await right(self)

    m.setattr(resource.Resource, "start", start)


def maintenance_is_only_a_word(m):
    m.setattr(RunningGroup, "set_maintenance", lambda _self, on: None)
    right = ExecutorStateMachine._stop_group

    def stop_group(self, request):
        before, self.memory.maintenance = self.memory.maintenance, False
        try:
            return right(self, request)
        finally:
            self.memory.maintenance = before

    m.setattr(ExecutorStateMachine, "_stop_group", stop_group)


def new_life_leaves_what_ran(m):
    async def clean_one(_self, _spec):
        return ""

    m.setattr(LeftoverCleaner, "clean", clean_one)


MUTANTS = [
    Mutant("dead_man_on_the_wrong_clock", "Deadlines count time in suspend.", wrong_clock, hunt, quick=(2,)),
    Mutant("extend_under_any_epoch", "Only the held epoch is extended.", any_epoch_extends, hunt_attacked),
    Mutant(
        "stop_not_verified", "A stop is verified whatever the agent's exit code.", no_verification, hunt, quick=(1,)
    ),
    Mutant("start_is_believed", "A start is verified whatever it says.", start_is_believed, hunt, quick=(12,)),
    Mutant(
        "failed_stop_is_stopped", "A failed or timed-out stop is not stopped.", failed_stop_is_stopped, hunt, quick=(1,)
    ),
    Mutant("start_not_written_down", "What is held is written down before it starts.", nothing_written_down, hunt),
    Mutant(
        "kill_only_the_main_process",
        "Whatever an agent leaves is killed.",
        only_the_main_process_is_killed,
        hunt,
        quick=(4,),
    ),
    Mutant("fed_while_overdue", "The watchdog starves once a group is overdue.", fed_while_overdue, hunt_overdue),
    Mutant("stop_order_forward", "Nothing is stopped under what stands on it.", stopped_in_start_order, hunt),
    Mutant("start_order_ignored", "Nothing starts before what it needs.", started_all_at_once, hunt),
    Mutant(
        "any_parameter_passed_on",
        "Only parameters of the meta-data are passed on.",
        any_parameter,
        hunt_attacked,
        quick=(0, 3, 4, 5),
    ),
    Mutant("writable_agent_run", "Only what root alone can write is run.", any_agent, hunt),
    Mutant("fence_ok_without_status", "A fence is confirmed by its status.", fenced_without_a_look, hunt),
    Mutant("epoch_started_twice", "No epoch is started twice or after its end.", epochs_come_again, hunt_attacked),
    Mutant(
        "restart_outlives_stop", "Nothing of a group starts after its stop.", restart_outlives_stop, hunt_stopped, 200
    ),
    Mutant(
        "what_is_not_seen_is_gone",
        "What cannot be seen counts as there.",
        unseen_is_gone,
        hunt_blinded,
        200,
        quick=(38,),
    ),
    Mutant(
        "left_in_maintenance",
        "Nothing runs without a deadline.",
        left_over_of_maintenance_goes_on,
        hunt_maintained,
        200,
        quick=(16,),
    ),
    Mutant(
        "hung_agent_holds_up_all",
        "A hung agent holds up only its own group.",
        one_at_a_time,
        hunt_isolated,
        seeds_max=150,
        quick=(1,),
    ),
    Mutant(
        "maintenance_not_hands_off",
        "Nothing is stopped in maintenance.",
        maintenance_is_only_a_word,
        hunt_maintained,
        quick=(0,),
    ),
    Mutant(
        "new_life_leaves_what_ran",
        "A new executor stops what a dead one left.",
        new_life_leaves_what_ran,
        hunt,
        quick=(7,),
    ),
]
