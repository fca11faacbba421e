"""Whose business it is to give a fenced node its power back."""

import pytest
from msgspec.structs import replace

from hamail.core.decide import power_restore
from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.base import Evidence
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.model.state import FenceRecord, NodeState
from tests.unit.core.testimony_world import World, behind
from tests.unit.reasons import because


def whose(agent="fence_x", requires=RequiredProof.FENCING, never_suspended=False, **cut):
    spec = World().e.state.spec
    groups = {name: replace(g, requires=requires) for name, g in spec.groups.items()}
    pdu = replace(spec.fencing["pdu"], agent=agent, never_suspended=never_suspended)
    spec = replace(spec, groups=groups, fencing=spec.fencing | {"pdu": pdu}, power_on_after_fence=True)
    node = NodeState(cut=FenceRecord(since=5, at_ms=0, devices=("pdu",), **cut))
    return power_restore.why_needs_manual_power_on(spec, node, "n2", 0)


def test_hamail_gives_back_what_it_has_cut():
    assert whose() is None
    assert whose("fence_ipmilan", was_off=True) is None, "a server without power is not suspended"
    assert whose(shut_down=True) == because("power.shut_down")


@pytest.mark.parametrize("agent", ["fence_pve", "fence_vmware_soap"])
def test_what_may_only_be_suspended_is_not_resumed_beside_the_new_owner(agent):
    """Such a fence is certain only where the machine could be switched on and off again before the takeover."""
    assert whose(agent) is None
    why = whose(agent, RequiredProof.LEASE)
    assert why == because("power.maybe_suspended", "remedy.fence_on", node="n2")
    assert whose(agent, RequiredProof.LEASE, never_suspended=True) is None
    assert whose("fence_vmware_rest", RequiredProof.LEASE) is None


def test_who_was_off_already_is_left_to_a_person():
    """An administrator has said that nobody suspends it. If he is wrong, hamail does not make it worse."""
    w = behind("fence_vmware_rest")
    grant = c.Grant(at_ms=0, group="mail", node="n2", expected_epoch=0, evidence=Evidence.NEVER_OWNED)
    assert w.commit(grant).accepted
    lost = c.OwnerLost(at_ms=0, group="mail", node="n2", epoch=w.index, silent_ms=1000, voters=("n1", "n3"))
    assert w.commit(lost).accepted
    w.forget()
    assert w.commit(c.OrderFence(at_ms=0, target="n2", device="pdu", by="n1")).accepted
    order = w.take(a.RunFence)[-1].order
    w.notice(a.FenceResult(order=order, target="n2", ok=True, detail="off", took_ms=5, was_off=True))
    w.tick(1000)  # it is silent
    assert w.commit(w.take(c.FenceDone)[-1]).accepted and w.e.state.group("mail").owner is None, "it is taken over"
    words = power_restore.describe_power_state(w.e.state, "n2", 0)
    assert words == because("remedy.fence_on", "power.was_off", node="n2", devices=("pdu",))
    assert words == because("power.stays_off", "power.off_or_suspended", "remedy.fence_on", node="n2")
