"""How planted bugs are hunted: short trials of the kinds of faults that concern their rule."""

from simulator.faults import Fault
from simulator.trial.draw import focused
from simulator.trial.plan import Plan
from simulator.trial.run import Run
from simulator.trial.settings import Settings


def hunted(requires, *only, given=None, faults=12, **settings):
    """`given`: parameters of the faults that are not to be drawn. `settings`: of the cluster."""

    def hunt(seed):
        Run(focused(Settings(seed=seed, requires=requires, **settings), only, faults, **(given or {}))).go()

    return hunt


def planned(requires, *faults, chaos_ms=20_000, **settings):
    """For a bug that only one sequence shows. `faults`: (at_ms, kind, parameters); the seed shifts their start."""

    def hunt(seed):
        series = tuple(Fault(500 + 130 * (seed % 10) + at_ms, kind, given) for at_ms, kind, given in faults)
        Run(Plan(settings=Settings(seed=seed, requires=requires, **settings), faults=series, chaos_ms=chaos_ms)).go()

    return hunt
