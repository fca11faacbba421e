"""As many groups as are allowed start at once on small machines, while a client keeps asking for the status."""

from collections.abc import Iterator

import pytest

from tests.cluster.conftest import NAME, SAY, missing
from tests.lab import bench_groups
from tests.lab.bench_clients import until
from tests.lab.bench_faults import MASTER_PID
from tests.lab.instruments import other
from tests.lab.lab import Lab, Missing

CORES = 0.3


@pytest.fixture
def lab() -> Iterator[Lab]:
    lab = Lab(NAME, **SAY)
    try:
        lab.up(detection="1s")
        yield lab
    except Missing as error:
        missing(error)
    finally:
        lab.down()


def executor_errors(lab: Lab, node: str) -> str:
    """An expired lease is such an error."""
    return lab.run(node, "journalctl -b -q -o cat -p err -u hamail-executor").stdout


def test_no_healthy_node_is_fenced_or_loses_a_lease(lab: Lab) -> None:
    active = lab.wait_healthy()
    spare = other(active)
    postfix = lab.run(active, f"cat {MASTER_PID}").stdout
    for node in lab.nodes.values():
        node.machine.limit_processor(CORES)

    bench_groups.add_groups(lab)
    assert all(node.powered and node.generation == 1 for node in lab.nodes.values())
    assert lab.run(active, f"cat {MASTER_PID}").stdout == postfix
    assert not executor_errors(lab, active)

    lab.cut(active)
    until(lambda: bench_groups.are_all_on(lab, spare), f"all groups run on {spare}")
    assert lab.nodes[spare].generation == 1
    assert not executor_errors(lab, spare)
