"""What the tests in `test_client_outages` share with other tests."""

from hamail.core.model import log_commands as c
from hamail.core.model.base import Evidence
from tests.unit.core.states import run


def moved(state, at_ms, why=""):
    """The state after an orderly move to the other node."""
    g, start = state.group("mail"), state.applied + 1
    to = "n2" if g.owner == "n1" else "n1"
    return run(
        state,
        c.RequestSwitchover(at_ms=at_ms, group="mail", target=to, expected_epoch=g.epoch, reason=why),
        c.GroupReleased(at_ms=at_ms, group="mail", node=g.owner, epoch=g.epoch),
        c.Grant(at_ms=at_ms, group="mail", node=to, expected_epoch=g.epoch, evidence=Evidence.RELEASED),
        c.GroupStarted(at_ms=at_ms, group="mail", node=to, epoch=start + 2),
        start=start,
    )
