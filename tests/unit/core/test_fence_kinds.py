"""What "off" means for each kind of device. The forecast and the real fence must agree on it."""

import asyncio
import itertools

import pytest
from msgspec.structs import replace

from hamail.config.cluster import parse_cluster
from hamail.config.lint import warnings
from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.base import Evidence
from hamail.core.model.fence_kinds import BOARD, HYPERVISOR, STRIP
from hamail.core.state.proof_of_stop import why_off_proves_nothing
from hamail.executor.fencing.requests import FenceRequests
from tests.unit.config.samples import DEVICE, changed, refused
from tests.unit.core.testimony_world import World
from tests.unit.executor.fences_kit import POLICY
from tests.unit.executor.fencing_power_kit import Strip, agents
from tests.unit.reasons import because

OWN = "fence_rack7"


def world(agent=OWN, kind="", *, virtual=False, never_suspended=False, **state):
    """n2 is active."""
    w = World()
    spec = w.e.state.spec
    device = replace(spec.fencing["pdu"], agent=agent, kind=kind, never_suspended=never_suspended)
    nodes = {**spec.nodes, "n2": replace(spec.nodes["n2"], virtual=virtual)}
    w.e.state = replace(w.e.state, spec=replace(spec, nodes=nodes, fencing={"pdu": device}), **state)
    assert w.commit(c.Grant(at_ms=0, group="mail", node="n2", expected_epoch=0, evidence=Evidence.NEVER_OWNED)).accepted
    return w


def forget_reports(w):
    w.e.state = replace(w.e.state, nodes={**w.e.state.nodes, "n2": replace(w.e.state.node("n2"), said={})})
    w.e.local.fences.reconfigure()


def forecast(w, **named):
    return why_off_proves_nothing(w.e.state, w.e.state.spec.fencing["pdu"], "n2", **named)


def fence_request(w):
    epoch = w.e.state.group("mail").epoch
    lost = c.OwnerLost(at_ms=0, group="mail", node="n2", epoch=epoch, silent_ms=1000, voters=("n1", "n3"))
    assert w.commit(lost).accepted
    assert w.commit(c.OrderFence(at_ms=0, target="n2", device="pdu", by="n1")).accepted
    return w.take(a.RunFence)[-1]


async def fence_counts(w, folder):
    """Hand the request of hamaild to the executor, whose device reports n2 as off from the start."""
    request = fence_request(w)
    device = Strip(folder, request.agent, plugs=["n2"], off=["n2"])
    results = asyncio.Queue()
    fences = FenceRequests(None, None, results.put_nowait, POLICY)
    fences._agents = agents(device)
    assert not fences.run(replace(request, agent=device.device.agent))
    return (await results.get()).ok


@pytest.mark.parametrize(
    ("agent", "kind", "virtual", "counts"),
    [
        (OWN, "", False, True),
        (OWN, "", True, False),
        (OWN, STRIP, True, True),
        (OWN, HYPERVISOR, False, False),
        (OWN, BOARD, True, True),
        ("fence_virsh", "", False, False),
        ("fence_proxmox_wrapper", "", False, False),
        ("fence_lpar", "", False, False),
        ("fence_ipmilan", HYPERVISOR, True, False),
        ("fence_apc", "", True, True),
    ],
)
async def test_whether_off_counts_for_a_server_that_was_off_before(tmp_path, agent, kind, virtual, counts):
    assert await fence_counts(world(agent, kind, virtual=virtual), tmp_path) is counts


async def test_the_forecast_agrees_with_the_executor(tmp_path):
    names = (OWN, "fence_ipmilan", "fence_virsh", "fence_pve", "fence_gce")
    for agent, vouched, seen_on in itertools.product(names, (False, True), (False, True)):
        w = world(agent, never_suspended=vouched)
        if not seen_on:
            forget_reports(w)
        promised = forecast(w, mains_lost=False) is None
        assert await fence_counts(w, tmp_path) is promised, (agent, vouched, seen_on)


@pytest.mark.parametrize(("agent", "kind"), [("fence_ipmilan", ""), (OWN, BOARD)])
def test_a_management_board_cannot_confirm_a_loss_of_power(agent, kind):
    assert forecast(world(agent, kind)) == because("proof.board_without_power", device="pdu", node="n2")


def test_a_report_counts_that_is_still_on_its_way_into_the_log():
    w = world()
    forget_reports(w)
    w.heard()
    w.ask()
    w.say(on=True)
    assert fence_request(w).seen_on


def configuration(agent, kind):
    return changed(("fence_apc_snmp", agent), (DEVICE, f'{DEVICE}\nkind = "{kind}"' if kind else DEVICE))


@pytest.mark.parametrize(("agent", "kind"), [(OWN, "strip"), ("fence_virsh", STRIP), ("fence_brocade", STRIP)])
def test_a_wrong_declaration_is_refused(agent, kind):
    assert [place.split()[-1] for place, _ in refused(configuration(agent, kind))] == ["fencing.pdu.kind"]


def test_a_declaration_ends_the_warning(screen):
    undeclared, declared = (parse_cluster(configuration(OWN, kind), "test") for kind in ("", STRIP))
    (warning,) = set(warnings(undeclared)) - set(warnings(declared))
    screen(warning)
