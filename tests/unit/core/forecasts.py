"""A simulated cluster that runs, and what `plan` says about it."""

from hamail.core.forecast import hypotheses, plan
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.model.plan import Situation
from simulator.checked_world import CheckedWorld
from simulator.checkers import forecast
from simulator.spec import cluster

HEALTHY_MS = 10_000

CHECKED_MS = 5_000  # every fence device has been asked whether it would work


def running(spec=None, quiet_ms=CHECKED_MS, **options) -> CheckedWorld:
    world = CheckedWorld(spec or cluster(), **options)
    world.start_all()
    assert world.run_until(lambda: world.active_on("mail") == "n1", HEALTHY_MS)
    world.run_ms(quiet_ms)
    return world


def situation(world: CheckedWorld, me="n3") -> Situation:
    return forecast.backend(world, me).situation()


def foretold(seen: Situation, *texts: str):
    return plan.make_plan(seen, [hypotheses.parse(text, seen.state.spec) for text in texts])


FENCING, TWO, LEASE, WATCHDOG = (
    cluster(),
    cluster(levels=2),
    cluster(requires=RequiredProof.LEASE, levels=0),
    cluster(requires=RequiredProof.WATCHDOG, levels=0),
)
