"""A lab for journeys that do not measure time. Its cluster takes no node for lost just because the machine is busy."""

from collections.abc import Iterator
from contextlib import contextmanager

from tests.cluster.conftest import SAY, check_whole_run, missing
from tests.cluster.world import World
from tests.harness.labs import NAME
from tests.lab.lab import Lab, Missing


@contextmanager
def patient_worlds() -> Iterator[list[World]]:
    """Return the value for a file's own fixture `worlds`. In the end, all mail that was sent is checked."""
    worlds = [World(Lab(NAME, **SAY))]
    try:
        worlds[0].start(detection="5s")
        yield worlds
        check_whole_run(worlds[-1])
    except Missing as error:
        missing(error)
    finally:
        worlds[-1].stop()
        worlds[0].lab.down()
