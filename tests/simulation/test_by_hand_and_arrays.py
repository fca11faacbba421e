"""Work by hand, and arrays that fail for all nodes, in the middle of other faults."""

import pytest

from hamail.core.model.cluster_spec import RequiredProof
from simulator.checkers import liveness
from simulator.faults.groups import array_fails
from simulator.trial.draw import focused
from simulator.trial.run import run
from simulator.trial.settings import Settings

MIXTURES = (
    ("work_by_hand", "work_by_hand", "power_cut", "kill_daemon", "clear"),
    ("array_fails", "array_fails", "switchover", "storage_hangs", "kill_daemon"),
)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_mixture(seed: int) -> None:
    three = seed % 3 == 2
    settings = Settings(
        seed=seed,
        requires=RequiredProof.WATCHDOG if seed >= 6 else RequiredProof.FENCING,
        mail=("n1", "n2", "n3") if three else ("n1", "n2"),
        witnesses=() if three else ("n3",),
        groups=("lists", "mail") if three else ("mail",),
    )
    run(focused(settings, MIXTURES[seed % 2], faults=10))


@pytest.mark.slow
def test_a_failed_array_causes_no_fence() -> None:
    world = Settings(seed=1, requires=RequiredProof.FENCING).world()
    world.start_all()
    liveness.expect_served(world, "mail")
    array_fails(world, "mail", hangs=True, for_ms=120_000)
    assert not world.run_until(lambda: not world.machines["n1"].powered, 90_000)
