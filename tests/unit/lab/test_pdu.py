"""What the lab's power strip reports about a dead node."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.lab import pdu


@pytest.mark.parametrize(("sees_machines", "before_the_fence"), [(True, "ok off"), (False, "ok on")])
def test_a_strip_that_only_knows_its_outlets_reports_a_dead_node_as_on_until_the_fence(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sees_machines: bool, before_the_fence: str
) -> None:
    monkeypatch.setattr(pdu, "TIDY_AFTER_S", 0)
    (password := tmp_path / "password").write_text("secret")
    node = Mock(powered=False, generation=1)
    lab = Mock(folder=tmp_path, pdu_password_file=password, plugs=["n1"], nodes={"n1": node})
    lab.configure_mock(pdu_mode=pdu.Mode.OK, pdu_sees_machines=sees_machines)
    strip = pdu.Pdu(lab)

    def ask(command: str) -> str:
        return strip._answer(f"{pdu.USER} secret {command} n1")

    with strip.record:
        assert ask("status") == before_the_fence
        assert (ask("off"), ask("status")) == ("ok", "ok off")
        node.generation += 1  # The lab has booted the node, and it has died again.
        assert ask("status") == before_the_fence
