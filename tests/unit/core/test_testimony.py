"""What fence devices say of nodes that are heard: who is found to be wrong, and who is not."""

import pytest
from msgspec.structs import replace

from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.base import Evidence
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.model.state import Phase
from hamail.core.state import proof_of_stop
from tests.unit.core.testimony_world import LIFE, NEXT, World, behind
from tests.unit.reasons import because


def test_a_hypervisor_that_says_off_of_a_node_that_goes_on_is_wrong_until_it_says_on():
    w = behind("fence_virsh")
    w.ask()
    w.say(on=False)
    w.heard(times=3)
    assert not w.accused(), "what n2 had sent before it was switched off could still arrive"
    w.heard(times=6)
    (found,) = {(x.device, x.target, x.life) for x in w.accused()}
    assert found == ("pdu", "n2", "x1")
    assert w.commit(w.accused()[-1]).accepted
    assert proof_of_stop.why_no_trusted_device(w.e.state.spec, w.e.state.node, "n2") == because(
        "proof.device_wrong", node="n2"
    )
    w.ask()
    w.say(on=True)
    w.tick(20_000)  # the same was proposed before, and nobody has answered that here
    assert w.commit(w.take(c.FenceDeviceReported)[-1]).accepted
    assert proof_of_stop.trusted_devices(w.e.state.spec, w.e.state.node, "n2")


def test_a_node_that_is_truly_switched_off_accuses_nobody():
    w = World()
    w.ask()
    w.heard()  # sent before the cut
    w.say(on=False)
    w.tick(5000)
    assert not w.accused()
    w.heard(NEXT, times=20)
    assert not w.accused(), "it is another life"


def test_a_machine_that_stood_still_was_not_off():
    w = World()
    w.ask()
    w.say(on=False)
    w.tick(30_000)
    assert not w.accused()
    w.heard(times=3)
    assert w.accused()


def test_a_check_that_began_while_the_node_was_missed_says_nothing():
    w = World()
    for _ in range(60):  # a single long step would be a stall of this node
        w.tick(50)
    w.ask()
    w.say(on=False)
    w.heard(times=12)
    assert not w.accused()


def test_a_device_is_asked_again_about_a_node_that_was_not_there_yet():
    """Else a power cut in the minute after a start finds nobody who knows that its plug feeds the node."""
    w = World()
    known = w.e.state.node("n2")
    w.e.state = replace(w.e.state, nodes={**w.e.state.nodes, "n2": replace(known, said={})})
    for _ in range(60):
        w.tick(50)
    w.ask()
    w.say(on=True)
    w.tick(1000)
    assert not w.take(a.CheckFence) and not w.take(c.FenceDeviceReported)
    w.heard(NEXT)
    assert len(w.take(a.CheckFence)) == 1
    w.say(on=True)
    w.tick(20_000)  # the same was proposed before, and nobody has answered that here
    assert w.commit(w.take(c.FenceDeviceReported)[-1]).accepted
    assert w.e.state.node("n2").said["pdu"].on


def test_a_device_found_wrong_after_the_fence_that_relied_on_it():
    """The check is older than the fence, and its verdict comes later."""
    w = World()
    grant = c.Grant(at_ms=0, group="mail", node="n2", expected_epoch=0, evidence=Evidence.NEVER_OWNED)
    assert w.commit(grant).accepted
    epoch = w.index
    lost = c.OwnerLost(at_ms=0, group="mail", node="n2", epoch=epoch, silent_ms=1000, voters=("n1", "n3"))
    assert w.commit(lost).accepted
    assert w.commit(c.OrderFence(at_ms=0, target="n2", device="pdu", by="n1")).accepted
    assert w.commit(c.FenceDone(at_ms=0, target="n2", order=w.index, ok=True, detail="off")).accepted
    said = c.FenceDeviceReported(at_ms=0, node="n1", device="pdu", target="n2", on=False, life="x1")
    assert w.commit(said).accepted
    refuted = w.e.state.node("n2").refuted
    assert refuted is not None and not refuted.heard and refuted.devices == ("pdu",)


def test_the_word_of_a_device_found_wrong_during_the_fence_proves_nothing():
    w = World()
    grant = c.Grant(at_ms=0, group="mail", node="n2", expected_epoch=0, evidence=Evidence.NEVER_OWNED)
    assert w.commit(grant).accepted
    lost = c.OwnerLost(at_ms=0, group="mail", node="n2", epoch=w.index, silent_ms=1000, voters=("n1", "n3"))
    assert w.commit(lost).accepted
    assert w.commit(c.OrderFence(at_ms=0, target="n2", device="pdu", by="n1")).accepted
    order = w.index
    said = c.FenceDeviceReported(at_ms=0, node="n1", device="pdu", target="n2", on=False, life="x1")
    assert w.commit(said).accepted
    assert w.e.state.group("mail").phase is Phase.BLOCKED
    assert w.commit(c.FenceDone(at_ms=0, target="n2", order=order, ok=True, detail="off")).accepted
    assert w.e.state.group("mail").owner == "n2" and w.e.state.group("mail").phase is Phase.BLOCKED
    assert w.e.state.events[-1].sentence == because("fence.proves_nothing")


@pytest.mark.parametrize("requires", [RequiredProof.FENCING, RequiredProof.LEASE])
def test_who_is_off_already_may_be_switched_on_while_only_a_fence_frees_what_it_has(requires):
    w = World()
    spec = w.e.state.spec
    groups = {name: replace(g, requires=requires) for name, g in spec.groups.items()}
    w.e.state = replace(w.e.state, spec=replace(spec, groups=groups))
    grant = c.Grant(at_ms=0, group="mail", node="n2", expected_epoch=0, evidence=Evidence.NEVER_OWNED)
    assert w.commit(grant).accepted
    lost = c.OwnerLost(at_ms=0, group="mail", node="n2", epoch=w.index, silent_ms=1000, voters=("n1", "n3"))
    assert w.commit(lost).accepted
    by_hand = c.RequestPowerOn(at_ms=0, target="n2", actor="anna")
    assert w.commit(by_hand).accepted is (requires is RequiredProof.FENCING)
    w.forget()
    assert w.commit(c.OrderFence(at_ms=0, target="n2", device="pdu", by="n1")).accepted
    [order] = w.take(a.RunFence)[-1:]
    assert order.revive is (requires is RequiredProof.FENCING)
    assert order.joined == w.e.state.node("n2").joined_at > 0, "a cut before that proves nothing"


# ---- devices that cut a node off from its storage, and leave it running ----------------------------------------------


@pytest.mark.parametrize("agent", ["fence_mpath", "/usr/sbin/fence_scsi"])
def test_a_node_without_its_storage_may_run(agent):
    w = behind(agent)
    w.ask()
    w.say(on=False)
    w.heard(times=10)
    assert not w.accused()


@pytest.mark.parametrize(("agent", "lies"), [("fence_mpath", False), ("fence_apc", True)])
def test_who_was_cut_off_from_its_storage_refutes_nothing_by_living_on(agent, lies):
    w = behind(agent)
    grant = c.Grant(at_ms=0, group="mail", node="n2", expected_epoch=0, evidence=Evidence.NEVER_OWNED)
    assert w.commit(grant).accepted
    lost = c.OwnerLost(at_ms=0, group="mail", node="n2", epoch=w.index, silent_ms=1000, voters=("n1", "n3"))
    assert w.commit(lost).accepted
    assert w.commit(c.OrderFence(at_ms=0, target="n2", device="pdu", by="n1")).accepted
    assert w.commit(c.FenceDone(at_ms=0, target="n2", order=w.index, ok=True, detail="off")).accepted
    assert w.e.state.group("mail").phase is Phase.IDLE
    assert w.commit(c.Join(at_ms=0, node="n2", incarnation=LIFE, after=w.index)).accepted
    assert (w.e.state.node("n2").refuted is not None) is lies
    assert bool(proof_of_stop.trusted_devices(w.e.state.spec, w.e.state.node, "n2")) is not lies


def test_one_plug_of_two_that_is_off_is_named():
    """A power supply is being replaced: the device has not said that the node is off."""
    w = World()
    device = replace(w.spec.fencing["pdu"], targets={"n1": "n1", "n2": ("1", "3")})
    spec = replace(w.spec, fencing={"pdu": device})
    assert w.commit(c.ApplyConfig(at_ms=0, spec=spec, source="", expected_revision=1)).accepted

    def found(*off):
        w.tick()
        w.forget()
        w.e.local.fences.reconfigure()
        w.tick()
        w.notice(a.FenceChecked(device="pdu", ok=True, detail="", off={"n2": off}))
        w.heard(times=9)
        assert w.commit(w.accused()[-1]).accepted
        return w.e.state.events[-1].sentence, proof_of_stop.why_no_trusted_device(spec, w.e.state.node, "n2")

    told, why = found("3")
    assert told == because("event.plugs_off", device="pdu", plugs=("3",), node="n2")
    assert why == because("proof.plugs_off", device="pdu", plugs=("3",), node="n2")
    assert found("1")[1] == because("proof.plugs_off", device="pdu", plugs=("1",), node="n2")
    assert found("1", "3")[1] == because("proof.device_wrong", device="pdu", node="n2")


def test_a_node_that_serves_mail_is_not_cut_off_from_its_storage():
    """Its cable was moved to another port of the switch."""
    w = behind("fence_brocade")
    active = replace(w.e.state.group("mail"), owner="n2", epoch=w.index, phase=Phase.ACTIVE)
    w.e.state = replace(w.e.state, groups={"mail": active})
    w.ask()
    w.say(on=False)
    w.heard(times=10)
    assert w.accused()


# ---- what ends the distrust of a device ------------------------------------------------------------------------------


def says(w, device="pdu", **what):
    return w.commit(c.FenceDeviceReported(at_ms=0, node="n1", device=device, target="n2", life="x1", **what)).accepted


def believed(w):
    return bool(proof_of_stop.trusted_devices(w.e.state.spec, w.e.state.node, "n2"))


def configure(w, *changes):
    devices = [replace(w.spec.fencing["pdu"], **change) for change in changes]
    spec = replace(w.spec, fencing={d.name: d for d in devices})
    assert w.commit(c.ApplyConfig(at_ms=0, spec=spec, source="", expected_revision=w.e.state.config.revision)).accepted


STRIPS = ({"together": "both"}, {"together": "both", "name": "b", "parameters": {"ip": "b"}})


def test_a_plug_without_which_the_server_ran_is_no_better_when_it_is_on_again():
    w = World()
    assert says(w, on=False, plugs=("n2",))
    assert not says(w, on=True) and not believed(w)
    w.tick()
    w.forget()
    assert w.commit(c.TrustFence(at_ms=0, target="n2", actor="anna")).accepted and believed(w)
    w.tick()
    assert w.take(a.CheckFence), "it is asked at once whether it says on"


def test_one_of_two_strips_may_be_off_for_a_while_but_not_both():
    w = World()
    configure(w, *STRIPS)
    assert says(w, on=False, plugs=("n2",)) and says(w, on=True) and believed(w)
    assert says(w, on=False, plugs=("n2",)) and says(w, "b", on=False, plugs=("n2",))
    assert not says(w, on=True) and not says(w, "b", on=True) and not believed(w)


@pytest.mark.parametrize(
    ("changes", "same_wiring"),
    [
        ([{"timeout_ms": 20_000}], True),
        ([{"level": 2}], True),
        ([{"name": "rack"}], True),
        ([{"parameters": {"power_timeout": "40", "username": "other"}}], True),
        ([{"targets": {"n1": "7", "n2": "n2"}}], True),
        ([{"targets": {"n1": "n1", "n2": ("n2", "8")}}], False),
        ([{"parameters": {"ip": "another"}}], False),
        (STRIPS, False),
    ],
)
def test_what_is_known_of_a_device_holds_until_it_switches_something_else(changes, same_wiring):
    right, wrong = World(), World()
    assert says(wrong, on=False, fence=1)
    for w in (right, wrong):
        configure(w, *changes)
    assert believed(wrong) is not same_wiring
    state = right.e.state
    assert (
        proof_of_stop.was_reported_powered_on(state.spec, state.node("n2"), state.spec.fence_devices_for("n2")[0], "n2")
        is same_wiring
    )


def test_a_restarted_executor_is_asked_about_the_devices_at_once():
    """An executor of 0.1.0 never says that a plug is on, and its successor must not wait a minute to do so."""
    w = World()
    w.ask()
    w.tick()
    assert not w.take(a.CheckFence)
    w.e.local.fences.on_reconnected()
    w.tick()
    assert w.take(a.CheckFence)
