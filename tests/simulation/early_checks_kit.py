"""Stories about a fence device that is asked early. Each fails if hamail does the wrong thing."""

from msgspec.structs import replace

from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.state import Phase
from hamail.core.node.engine_interfaces import AskExecutor
from simulator.checked_world import CheckedWorld
from simulator.event_queue import MS
from simulator.faults import KINDS
from simulator.infrastructure.fence_device import DeviceMode
from simulator.spec import cluster

DETECTION_MS = 5000
CHECK_MS = 61_000  # Each device is checked within this time.
FULL_WAIT_MS = DETECTION_MS - 300


def until_settled(world, owner):
    assert world.run_until(
        lambda: world.active_on("mail") == owner and all(map(is_ready, world.machines.values())), 90_000
    )
    world.run_ms(3000)


def is_ready(machine):
    return machine.daemon is not None and not machine.daemon.engine.local.why_unready()


def serving(seed=1, *, tested=True, device=None, strips=False, **world_settings):
    """Return a cluster in which n1 is active. With `tested`, both mail servers have passed their fence test."""
    spec = cluster(detection_ms=DETECTION_MS, levels=0 if strips else 1, strips=strips, failovers=(), quarantine=None)
    if device:
        spec = replace(spec, fencing={"pdu": replace(spec.fencing["pdu"], **device)})
    world = CheckedWorld(spec, seed=seed, **world_settings)
    world.start_all()
    until_settled(world, "n1")
    for node, spare in (("n1", "n2"), ("n2", "n1")) if tested else ():
        assert world.order(c.RequestFence(at_ms=world.wall_ms, target=node, actor="anna")).accepted
        assert world.run_until(lambda spare=spare: world.active_on("mail") == spare, 30_000)
        world.machines[node].power_on()
        until_settled(world, spare)
    world.run_ms(15_000 + 37 * seed)
    return world


def wait_after_cut_ms(world):
    """Cut the power of n1, and return the time until the log has its loss. Mail must then start on n2."""
    world.power_off("n1")
    cut_ns = world.now_ns
    assert world.run_until(lambda: world.state.group("mail").phase is not Phase.ACTIVE, 30_000)
    waited_ms = (world.now_ns - cut_ns) // MS
    assert world.run_until(lambda: world.active_on("mail") == "n2", 30_000)
    return waited_ms


def record_checks(world):
    """Return a list that gets each further check of a device by n2."""
    checks = []

    def record(machine, effect):
        if machine.name == "n2" and isinstance(effect, AskExecutor) and isinstance(effect.request, a.CheckFence):
            checks.append(effect.request)

    world.failpoints.append(record)
    return checks


def pause_moves_nothing(world, meanwhile=lambda: None):
    epoch = world.state.group("mail").epoch
    KINDS["pause_node"].inject(world, node="n1", for_ms=4000)
    meanwhile()
    assert not world.run_until(lambda: world.state.group("mail").phase is not Phase.ACTIVE, 15_000)
    assert (world.active_on("mail"), world.state.group("mail").epoch) == ("n1", epoch)


def paused(seed):
    world = serving(seed)
    checks = record_checks(world)
    pause_moves_nothing(world)
    assert checks


def suspended(seed, agent="fence_vmware_rest", **device):
    world = serving(seed, device={"agent": agent, **device})
    world.devices["pdu"].suspends = True
    pause_moves_nothing(world)


def plug_of_another_machine(seed):
    """The device has only ever reported "on". Its machine is switched off just when n1 pauses."""
    world = serving(seed, tested=False)
    world.devices["pdu"].mode = DeviceMode.UNUSED
    pause_moves_nothing(world)


def moved_to_another_plug(seed):
    """A check has found the plug off, but the log does not yet distrust the device."""
    world = serving(seed)
    world.devices["pdu"].mode = DeviceMode.UNUSED
    checks = record_checks(world)
    assert world.run_until(lambda: bool(checks), CHECK_MS)
    world.run_ms(500)
    pause_moves_nothing(world)


def one_supply_off(seed):
    world = serving(seed, strips=True)
    world.grid.cut("strip-a", "n1")
    pause_moves_nothing(world)


def answer_of_an_older_check(seed):
    """The executor answers the question with the result of a check that began before the last heartbeat."""
    world = serving(seed)
    checks = record_checks(world)

    def answer():
        assert world.run_until(lambda: bool(checks), 2000)
        old = a.FenceChecked(device="pdu", ok=True, detail="", off={"n1": ("n1",)}, id=checks[0].id - 1)
        world.machines["n2"].daemon.notice(old)

    pause_moves_nothing(world, answer)


def report_about_an_earlier_boot(seed):
    """n2 has found n1 off, and never hears it again. The witness does, so a later pause must get the full wait."""
    world = serving(seed)
    assert world.order(c.SetStandby(at_ms=world.wall_ms, node="n2", standby=True)).accepted
    world.power_off("n1")
    world.run_ms(2000)
    assert world.machines["n2"].daemon.engine.missed_nodes() == {"n1"}
    world.network.block("n1", "n2")
    world.machines["n1"].power_on()
    world.run_ms(20_000)
    witness = world.machines["n3"].daemon.engine
    KINDS["pause_node"].inject(world, node="n1", for_ms=4000)
    assert not world.run_until(lambda: "n1" in witness.missed_nodes(), 10_000)


def flapping(seed):
    world = serving(seed)
    checks = record_checks(world)
    for _ in range(30):
        world.isolate("n1")
        world.run_ms(1200)
        world.network.heal()
        world.run_ms(800)
    assert 1 < len(checks) <= 8
    assert world.active_on("mail") == "n1"
