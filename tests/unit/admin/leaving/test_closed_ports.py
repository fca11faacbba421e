"""A single server that is dissolved without hamaild, which would refuse that after a takeover of the far server."""

import pytest

from hamail.services.far import ports
from tests.unit.procedures.single_scenes import SingleServerLeaves


@pytest.mark.parametrize("are_closed", [False, True])
def test_the_plan_warns_of_a_takeover(tmp_path, monkeypatch, are_closed):
    scene = SingleServerLeaves(tmp_path.resolve(), monkeypatch)
    scene.machine.units.discard("hamaild.service")
    monkeypatch.setattr(ports, "are_closed", lambda *_: are_closed)
    warnings = scene.make(scene.context()).check().warnings
    assert any("TAKEN OVER" in warning for warning in warnings) == are_closed
