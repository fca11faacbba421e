"""A fault of the soak that cannot be applied leaves nothing behind."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.lab.node import NodeOff
from tests.soak import nemesis


def test_no_disk_stays_full_if_the_active_node_is_off(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nemesis, "state_folder", lambda _: tmp_path)
    monkeypatch.setattr(nemesis, "fill", Path.touch)
    monkeypatch.setattr(nemesis, "ask", Mock(side_effect=NodeOff("n1 is off")))
    lab = SimpleNamespace(nodes={"n1": Mock(), "n2": Mock()})
    with pytest.raises(NodeOff):
        nemesis.Nemesis._state_full(SimpleNamespace(lab=lab), None, ("n2",), "n1")
    assert not list(tmp_path.iterdir())
