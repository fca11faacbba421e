"""Failovers under `requires = "copies"`. `make simulate REQUIRES=copies` runs many more."""

import pytest

from hamail.core.model.cluster_spec import RequiredProof
from simulator.checkers.findings import Violation
from simulator.checkers.guarantees import excused_rules
from simulator.checkers.liveness import expect_served
from simulator.checkers.storage import audit_mail
from simulator.context import Hazard
from simulator.trial.options import Options
from simulator.trial.run import Run
from simulator.trial.settings import Settings

COPIES = RequiredProof.COPIES


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 6))])
def test_a_former_owner_runs_on_and_no_mail_is_lost(seed):
    tally = Run(Options(requires=COPIES, pace="rapid", faults=8, probes=0).plan(seed)).go()
    assert tally.failovers and tally.mails > 50 and not tally.excused
    assert tally.unfenced and tally.ran_on


def test_the_seeds_draw_every_kind_of_equipment():
    drawn = [Options(requires=COPIES, pace="sparse").plan(seed).settings for seed in range(40)]
    assert {(s.has_devices, s.devices_fail) for s in drawn} == {(False, False), (True, False), (True, True)}
    assert {s.watchdogs for s in drawn} == {False, True}
    assert {s.copies for s in drawn} == {"disk", "disk+database", "disk+relay"}


def test_only_a_forked_log_excuses_lost_mail():
    assert not excused_rules(COPIES, set(Hazard) - {Hazard.FORKED_LOG}) & {"S4", "S5", "S18"}


def test_the_audit_reads_the_copy_of_the_active_node():
    world = Settings(seed=1, requires=COPIES, levels=0).world()
    world.start_all()
    expect_served(world, "mail")
    clients, replica = world.begin_mail("mail"), world.stores["mail", "data"].replicas["n1"]
    early = replica.head
    world.run_ms(5000)
    assert audit_mail(world.checker, clients).acknowledged
    world.checker.check()
    replica.head = early
    audit_mail(world.checker, clients)
    with pytest.raises(Violation, match=": S5: "):
        world.checker.check()
