"""What the tests in `test_orders` share with other tests."""

from hamail.core.model import log_commands as c
from hamail.core.model.plan import NodeFacts

SICK = NodeFacts(alive=True, ready=False, detail="its executor is not running")
EPOCH = 10


def failover(target="n2", epoch=EPOCH):
    return c.RequestFailover(at_ms=5, group="mail", target=target, expected_epoch=epoch, actor="anna")


def restart(resource="postfix", epoch=EPOCH, at_ms=0):
    return c.RequestRestart(at_ms=at_ms, group="mail", resource=resource, expected_epoch=epoch, actor="anna")


MOVE = c.RequestSwitchover(at_ms=0, group="mail", target="n2", expected_epoch=EPOCH)
