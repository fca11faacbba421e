"""The outage that is predicted for another `detection` is that of a simulated cluster which has this value."""

import pytest
from msgspec.structs import replace

from hamail.core.forecast.loss_outage import predict
from simulator.spec import cluster
from tests.unit.core.forecasts import FENCING, LEASE, WATCHDOG, running, situation


@pytest.mark.parametrize("spec", [FENCING, LEASE, WATCHDOG], ids=["fence", "lease", "watchdog"])
def test_the_waits_of_past_failovers_do_not_distort_the_prediction(spec) -> None:
    watchdogs = frozenset({"n1", "n2"})
    past = running(spec, watchdogs=watchdogs)
    healthy = situation(past)
    past.power_off("n1")
    assert past.run_until(lambda: past.active_on("mail") == "n2", 60_000)
    past.run_ms(500)
    experienced = replace(healthy, state=replace(healthy.state, moves=situation(past).state.moves))
    predicted = predict(experienced, 3000, spec.watchdog_timeout_s)
    assert not predicted.assumed

    world = running(replace(spec, detection_ms=3000), watchdogs=watchdogs)
    world.power_off("n1")
    assert not world.run_until(lambda: world.active_on("mail") == "n2", predicted.ms * 0.85)
    assert world.run_until(lambda: world.active_on("mail") == "n2", predicted.ms * 0.25)


def test_no_outage_is_predicted_without_an_automatic_failover() -> None:
    assert predict(situation(running(cluster(levels=0))), 2000, 5) is None


def test_a_management_board_gives_the_outage_after_a_crash() -> None:
    boards = {name: replace(device, agent="fence_ipmilan") for name, device in FENCING.fencing.items()}
    predicted = predict(situation(running(replace(FENCING, fencing=boards))), 2000, 5)
    assert predicted.assumed
    assert not predicted.power_cut
