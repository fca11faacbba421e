"""The commands of a scenario about bans, standby and maintenance."""

from hamail.core.model import log_commands as c
from simulator.scenario.scene import Commands, Scene
from simulator.scenario.settings import UNITS_MS


def _end_time_ms(scene: Scene, duration: str | None) -> int:
    number = (duration or "0s").rstrip("mhs")
    lasts_ms = int(number) * UNITS_MS[(duration or "0s")[len(number) :]]
    return scene.world.wall_ms + lasts_ms if duration else 0


def _ban(scene: Scene, group: str, node: str, duration: str, reason: str | None) -> None:
    who = scene.issuer(reason)
    scene.order(c.SetBan(group=group, node=node, until_ms=_end_time_ms(scene, duration), **who))


def _standby(scene: Scene, node: str, duration: str) -> None:
    scene.order(c.SetStandby(node=node, standby=True, until_ms=_end_time_ms(scene, duration), **scene.issuer()))


def _maintenance(scene: Scene, duration: str) -> None:
    scene.order(c.SetMaintenance(on=True, until_ms=_end_time_ms(scene, duration), **scene.issuer()))


def _scoped_maintenance(scene: Scene, on: str, scope: str, name: str, duration: str | None) -> None:
    until_ms = _end_time_ms(scene, duration)
    scene.order(c.SetScopedMaintenance(on=on == "on", until_ms=until_ms, **{scope: name}, **scene.issuer()))  # type: ignore[arg-type]


def _preview_end_of_maintenance(scene: Scene, scope: str | None, name: str | None) -> None:
    """Print what would happen if this maintenance ended now."""
    world = scene.world
    daemon = world.machines[world.log.leader or "n1"].daemon
    assert daemon is not None, "nobody leads the log"
    for line in daemon.engine.maintenance_preview(**({scope: name} if scope and name else {})).sentences:
        scene.show(line)


COMMANDS: Commands = (
    (r'ban (\S+) (\S+) for (\S+)(?: "(.*)")?', _ban),
    (r"unban (\S+) (\S+)", lambda scene, g, n: scene.order(c.Unban(group=g, node=n, **scene.issuer()))),
    (r"quarantine clear (\S+)", lambda scene, n: scene.order(c.ClearQuarantine(node=n, **scene.issuer()))),
    (r"standby (\S+) for (\S+)", _standby),
    (r"maintenance on for (\S+)", _maintenance),
    (r"maintenance (on|off) (group|node) (\S+)(?: for (\S+))?", _scoped_maintenance),
    (r"leaving maintenance(?: (group|node) (\S+))?", _preview_end_of_maintenance),
)
