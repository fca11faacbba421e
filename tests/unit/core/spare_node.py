"""An engine on the spare node, and the answers to its checks."""

from hamail.core.model import log_commands as c
from hamail.core.model.base import Evidence, Incarnation
from hamail.core.model.executor_messages import CheckSpare, SpareChecked
from hamail.core.model.resource_reports import SpareFault
from hamail.core.node import spare_readiness
from tests.unit.core.bench import Bench


def spare_node():
    """n1 is the spare node; mail runs on n2."""
    made = Bench().joined()
    grant = c.Grant(at_ms=0, group="mail", node="n2", expected_epoch=0, evidence=Evidence.NEVER_OWNED)
    made.commit(c.Join(at_ms=0, node="n2", incarnation=Incarnation("boot-2", "x2"), after=0))
    assert made.commit(grant).accepted
    made.tick(2000)
    assert not made.take(CheckSpare)  # it still starts there
    epoch = made.e.state.group("mail").epoch
    assert made.commit(c.GroupStarted(at_ms=0, group="mail", node="n2", epoch=epoch)).accepted
    made.peers_are_there()
    return made


def asked(bench, ms=spare_readiness.IDLE_POLL_MS):
    """The checks that were asked for within this time."""
    for _ in range(max(1, ms // 1000)):
        bench.tick(min(ms, 1000))
    found = bench.take(CheckSpare)
    bench.forget()
    return found


def answer(bench, request, *faults, **fields):
    told = {group.name: faults for group in request.groups}
    bench.notice(SpareChecked(id=request.id, faults=told, **fields))


def fault(detail="main.cf is wrong", **fields):
    return SpareFault(resource="smtp", detail=detail, **fields)
