"""A fence device that reports a silent owner as off ends the wait, and nothing less does."""

import pytest
from msgspec.structs import replace

from hamail.core.decide import phase_durations
from hamail.core.explain import why
from hamail.core.model.base import Evidence
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.model.executor_messages import FenceChecked
from hamail.core.model.reason import reason_code
from hamail.core.wording import render_reason
from simulator.faults import Fault
from simulator.trial.draw import focused
from simulator.trial.run import Run
from simulator.trial.settings import Settings
from tests.simulation import early_checks_kit as kit


@pytest.mark.parametrize("log", ["perfect", "raft"])
@pytest.mark.parametrize("device", [None, {"agent": "fence_pve", "never_suspended": True}], ids=["strip", "hypervisor"])
def test_a_machine_that_is_off_is_fenced_early(device, log):
    world = kit.serving(device=device, log=log)
    assert kit.wait_after_cut_ms(world) < 850
    move = world.state.moves[-1]
    assert move.evidence is Evidence.FENCED
    assert reason_code(move.reason) == "move.owner_off"
    assert move.reason.values["device"] == "pdu"
    engine = world.machines["n3"].daemon.engine
    explanation = " ".join(map(render_reason, why.explain_group(engine.state, engine.facts(), "mail")))
    assert render_reason(move.reason) in explanation
    world.run_ms(1000)
    assert phase_durations.usual_detect_time(world.state, "mail").seen == 0


@pytest.mark.parametrize(
    "story",
    [
        kit.paused,
        kit.suspended,
        kit.plug_of_another_machine,
        kit.moved_to_another_plug,
        kit.one_supply_off,
        kit.answer_of_an_older_check,
        kit.report_about_an_earlier_boot,
        kit.flapping,
    ],
)
def test_a_machine_that_has_power_gets_the_whole_wait(story):
    story(1)


def test_a_hypervisor_that_knows_only_one_host_is_not_believed():
    kit.suspended(1, "fence_virsh", never_suspended=True)


def test_all_plugs_of_a_machine_must_be_off():
    world = kit.serving(device={"targets": {"n1": ("a", "b"), "n2": ("c", "d")}})
    checks = kit.record_checks(world)

    def answer():
        assert world.run_until(lambda: bool(checks), 2000)
        half = FenceChecked(device="pdu", ok=True, detail="", off={"n1": ("a",)}, id=checks[0].id)
        world.machines["n2"].daemon.notice(half)

    kit.pause_moves_nothing(world, answer)


def test_a_cluster_that_is_being_upgraded_waits_as_before():
    world = kit.serving(edition=4, release="0.5.0")
    assert kit.wait_after_cut_ms(world) > kit.FULL_WAIT_MS
    assert reason_code(world.state.moves[-1].reason) == "move.owner_silent"


def test_a_slow_device_is_left_free_for_the_fence():
    world = kit.serving()
    world.devices["pdu"].check_ms = 2000
    checks = kit.record_checks(world)
    assert world.run_until(lambda: bool(checks), kit.CHECK_MS)
    world.run_ms(3000)
    assert kit.wait_after_cut_ms(world) > kit.FULL_WAIT_MS
    assert len(checks) == 1


def test_a_failed_question_does_not_make_the_device_count_as_failing():
    world = kit.serving()
    world.devices["pdu"].unreachable_from.add("n2")
    checks = kit.record_checks(world)
    kit.pause_moves_nothing(world)
    assert len(checks) == 1
    assert world.machines["n2"].daemon.engine.local.fences.ready == {"pdu": ""}


def test_a_spare_that_is_cut_off_asks_nothing():
    world = kit.serving()
    checks = kit.record_checks(world)
    world.isolate("n2")
    world.run_ms(4000)
    assert not checks


FAULTS = (
    "power_cut",
    "pause_node",
    "isolate",
    "device",
    "rewired_device",
    "kill_daemon",
    "switch_restarts",
    "boot_loop",
)
TESTS_MS = 120_000


def early_losses_under_random_faults(seed):
    """Test both fences, mix random faults with power cuts, and count the waits that a device has ended."""
    requires = RequiredProof.COPIES if seed % 3 == 0 else RequiredProof.FENCING
    log = "raft" if seed % 4 == 0 else "perfect"
    plan = focused(Settings(seed=seed, requires=requires, detection_ms=5000, limited=False, log=log), FAULTS, 12)
    tests = [Fault(at_ms, "fence_by_hand", {"node": "owner"}) for at_ms in (1000, 30_000)]
    faults = [replace(fault, at_ms=TESTS_MS + 8 * fault.at_ms) for fault in plan.faults]
    end_ms = TESTS_MS + 8 * plan.chaos_ms
    cuts = [Fault(at_ms, "power_cut", {"node": "owner", "back_ms": 3000}) for at_ms in range(60_000, end_ms, 47_000)]
    run = Run(replace(plan, faults=(*tests, *cuts, *faults), chaos_ms=end_ms))
    run.go()
    return sum(reason_code(move.reason) == "move.owner_off" for move in run.world.state.moves)


@pytest.mark.slow
def test_random_faults_break_no_rule_with_tested_devices():
    assert sum(map(early_losses_under_random_faults, range(1, 3))) > 0
