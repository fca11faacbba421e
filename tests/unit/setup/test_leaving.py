"""The order in which `dissolve` takes hamail out of service on a server."""

import pytest

from hamail.setup.dissolve import steps
from hamail.setup.dissolve.boot import Boot
from hamail.setup.problem import SetupError
from tests.unit.setup.migration_kit import write

RECORD = steps.Record(cluster="mail", node="n2", keep="n1", boot=Boot(), watchdog="/dev/watchdog")


@pytest.fixture
def machine(bench):
    write(bench.path(steps.NODE), 'node = "n2"\n')
    bench.path("/run/systemd").mkdir(parents=True)
    bench.said["systemctl",] = (0, "")
    return bench


def test_what_depends_on_the_daemons_is_dealt_with_before_they_stop(machine):
    steps.leave(machine, RECORD)
    orders = [(words[1], unit) for words in machine.ran for unit in words[2:]]
    assert orders.index(("stop", "hamail-leave.service")) < orders.index(("stop", "hamaild.service"))
    assert orders.index(("start", steps.FEEDER)) < orders.index(("stop", "hamail-executor.*"))
    assert steps.recorded(machine).finished


@pytest.mark.parametrize("verb", ["unmask", "disable", "start", "stop"])
def test_a_failed_step_leaves_a_record_from_which_to_continue(machine, verb):
    machine.said["systemctl", verb] = (1, "")
    with pytest.raises(SetupError):
        steps.leave(machine, RECORD)
    assert steps.recorded(machine) == RECORD
    del machine.said["systemctl", verb]
    steps.leave(machine, steps.recorded(machine))
    assert steps.recorded(machine).finished
