"""What the log knows of watchdogs follows the devices: a takeover may rely on it."""

import pytest
from msgspec.structs import replace

from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.state import Phase
from hamail.core.state.apply import apply
from simulator.scenario.script import Script
from tests.unit.reasons import because

RUNNING = """cluster nodes=n1,n2 witness=n3 devices=0 requires=watchdog watchdogs={dogs}
start
run until mail active on n1
wait 1s
"""


class Case:
    def __init__(self, dogs: str) -> None:
        self.script = Script()
        self.script.run(RUNNING.format(dogs=dogs))

    @property
    def world(self):
        return self.script.world

    def dog_of_n1(self, *, armed: bool, starved: bool = False, caused_boot: bool = False) -> None:
        machine = self.world.machines["n1"]
        machine.watchdog.armed = armed or starved
        status = a.WatchdogStatus(
            device="/dev/watchdog",
            armed=armed,
            timeout_s=self.world.spec.watchdog_timeout_s,
            detail="" if armed else "a word for people",
            starved=starved,
            caused_boot=caused_boot,
        )
        machine.daemon.notice(a.WatchdogChanged(watchdog=status))

    def state(self):
        return self.world.machines["n2"].daemon.engine.state

    def run(self, text: str) -> str:
        return self.script.run(text)


@pytest.mark.slow
def test_a_watchdog_that_has_fallen_silent_proves_nothing():
    case = Case("n1,n2")
    case.dog_of_n1(armed=False)
    case.run("wait 1s\nstops fail on n1\nisolate n1\nwait 120s\n")
    assert not case.state().node("n1").watchdog_armed
    assert case.state().group("mail").phase is Phase.BLOCKED
    assert case.state().group("mail").sentence == because("proof.no_watchdog", owner="n1")


def test_the_last_word_of_a_lost_node_counts():
    case = Case("n1,n2")
    case.run("isolate n1\nwait 3s\n")
    assert case.state().group("mail").phase is Phase.WAITING
    peer = case.world.machines["n2"].daemon.engine.members.peers["n1"]
    assert peer.heartbeat is not None and peer.heartbeat.watchdog_armed


@pytest.mark.slow
def test_a_watchdog_that_answers_late_counts_from_then_on():
    case = Case("n2")
    case.dog_of_n1(armed=True)
    case.run("wait 5s\n")
    assert not case.state().node("n1").watchdog_armed, "it may fall silent again"
    case.run("wait 10s\n")
    assert case.state().node("n1").watchdog_armed
    case.run("isolate n1\nwait 60s\nexpect mail active on n2 within 1s\n")


def test_one_that_is_not_fed_any_more_resets_the_machine_all_the_same():
    case = Case("n1,n2")
    case.dog_of_n1(armed=False, starved=True)
    case.run("wait 5s\n")
    assert case.state().node("n1").watchdog_armed


@pytest.mark.slow
@pytest.mark.parametrize("phase", [Phase.WAITING, Phase.BLOCKED])
def test_what_is_in_doubt_follows_the_watchdog(phase):
    """n1 is heard, cannot stop mail, and has no fence device."""
    case = Case("n1,n2" if phase is Phase.WAITING else "n2")
    case.run("stops fail on n1\nswitchover mail to n2\nwait 2s\n")
    assert case.state().group("mail").phase is phase
    case.dog_of_n1(armed=phase is Phase.BLOCKED)
    case.run("wait 25s\n")
    assert case.state().group("mail").phase is not phase


def test_the_history_names_each_boot_that_the_watchdog_has_caused_once():
    case = Case("n1,n2")

    def resets() -> int:
        return sum(event.sentence == because("event.watchdog_reset", node="n1") for event in case.state().events)

    assert resets() == 0
    for _report in range(2):
        case.dog_of_n1(armed=True, caused_boot=True)
        case.run("wait 1s\n")
        assert resets() == 1
    case.run("cut n1\nwait 1s\npower on n1\nwait 5s\n")
    assert resets() == 1
    case.dog_of_n1(armed=True, caused_boot=True)
    case.run("wait 1s\n")
    assert resets() == 2


def test_a_reset_is_recorded_only_for_the_current_boot():
    state = Case("n1,n2").state()
    report = c.ReportWatchdogReset(at_ms=0, node="n1", boot=state.node("n1").boot_token)
    assert not apply(state, state.applied + 1, replace(report, boot="an earlier one"))[1].accepted
    state, outcome = apply(state, state.applied + 1, report)
    assert outcome.accepted
    assert not apply(state, state.applied + 1, report)[1].accepted
