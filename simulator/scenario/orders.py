"""The commands of a scenario that an administrator would give."""

from hamail.core.model import log_commands as c
from hamail.core.orders import preflight
from simulator.context import Hazard
from simulator.scenario.scene import Commands, Scene, ScriptError, duration_ms
from simulator.scenario.settings import changed


def _switchover(scene: Scene, group: str, target: str, reason: str | None) -> None:
    epoch = scene.world.state.group(group).epoch
    scene.order(c.RequestSwitchover(group=group, target=target, expected_epoch=epoch, **scene.issuer(reason)))


def _failover(scene: Scene, group: str, target: str) -> None:
    epoch = scene.world.state.group(group).epoch
    scene.order(c.RequestFailover(group=group, target=target, expected_epoch=epoch, **scene.issuer()))


def _restart(scene: Scene, resource: str | None, group: str) -> None:
    epoch = scene.world.state.group(group).epoch
    scene.order(c.RequestRestart(group=group, resource=resource or "", expected_epoch=epoch, **scene.issuer()))


def _schedule(scene: Scene, group: str, target: str | None, when: str) -> None:
    due_ms = scene.world.wall_ms + int(duration_ms(when))
    scene.order(c.ScheduleSwitchover(group=group, target=target, due_ms=due_ms, **scene.issuer()))


def _cancel(scene: Scene, what: str, group: str) -> None:
    """Cancel the group's latest move or scheduled move."""
    state = scene.world.state
    found = [s.id for s in state.scheduled if s.group == group] if what == "scheduled" else []
    found += [m.id for m in state.moves if m.group == group] if what == "move" else []
    scene.order(c.CancelMove(order=found[-1] if found else 0, **scene.issuer()))


def _preflight(scene: Scene, order: str, group: str) -> None:
    engine = scene.engine()
    ask = preflight.check_failover if order == "failover" else preflight.check_switchover
    scene.print_checks(ask(engine.state, engine.facts(), engine.timings, group))


def _preflight_standby(scene: Scene, node: str) -> None:
    engine = scene.engine()
    scene.print_checks(preflight.check_standby(engine.state, engine.facts(), node))


def _nothing_left(scene: Scene, group: str) -> None:
    """Expect that no earlier command still affects the group."""
    state = scene.world.state
    g = state.group(group)
    left: dict[str, object] = {
        "target": g.target,
        "failed_on": g.failed_on,
        "move": g.move,
        "bans": g.bans,
        "restart": g.restart,
    }
    left["scheduled"] = tuple(s for s in state.scheduled if s.group == group)
    if any(left.values()):
        raise ScriptError(f"left behind: {left}")


def _confirm(scene: Scene, node: str) -> None:
    machine = scene.machine(node)
    if any(machine.running.values()):
        scene.world.checker.hazard(Hazard.FALSE_CONFIRMATION)
    life = scene.world.state.node(node).incarnation_index
    scene.order(c.FenceConfirmed(target=node, life=life, **scene.issuer()))


def _config(scene: Scene, text: str) -> None:
    given = dict(word.partition("=")[::2] for word in text.split())
    revision = int(given.pop("revision", str(scene.world.state.config.revision)))
    spec = changed(scene.world.state.spec, given)
    scene.world.groups |= set(spec.groups)
    scene.order(c.ApplyConfig(spec=spec, source="", expected_revision=revision, **scene.issuer()))


COMMANDS: Commands = (
    (r'switchover (\S+) to (\S+)(?: "(.*)")?', _switchover),
    (r"failover (\S+) to (\S+)", _failover),
    (r"restart (?:(\S+) of )?(\S+)", _restart),
    (r"schedule (\S+)(?: to (\S+))? in (\S+)", _schedule),
    (r"cancel (scheduled|move) (\S+)", _cancel),
    (r"preflight (switchover|failover) (\S+)", _preflight),
    (r"preflight standby (\S+)", _preflight_standby),
    (r"nothing is left behind for (\S+)", _nothing_left),
    (r"standby (\S+)", lambda scene, n: scene.order(c.SetStandby(node=n, standby=True, **scene.issuer()))),
    (r"unstandby (\S+)", lambda scene, n: scene.order(c.SetStandby(node=n, standby=False, **scene.issuer()))),
    (r"maintenance (on|off)", lambda scene, on: scene.order(c.SetMaintenance(on=on == "on", **scene.issuer()))),
    (r"clear (\S+)", lambda scene, g: scene.order(c.ClearFailures(group=g, **scene.issuer()))),
    (r"fence (\S+)", lambda scene, n: scene.order(c.RequestFence(target=n, **scene.issuer()))),
    (r"fence confirm (\S+)", _confirm),
    (r"fence on (\S+)", lambda scene, n: scene.order(c.RequestPowerOn(target=n, **scene.issuer()))),
    (r"fence trust (\S+)", lambda scene, n: scene.order(c.TrustFence(target=n, **scene.issuer()))),
    (r"config (.+)", _config),
)
