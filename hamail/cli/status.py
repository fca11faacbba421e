"""hamailctl status: the whole picture, once or live."""

import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hamail.cli.app import App, Exit, examples, json_option, pass_app

if TYPE_CHECKING:
    from hamail.cli.glance import Glance
    from hamail.model.situation import Situation
    from hamail.model.status import Status

WATCH_MS = 1000
MOVING_MS = 250  # while a group is on the move
FOLLOW_MS = 10_000
RETRY_S = 0.5


@click.command(epilog=examples("hamailctl status", "hamailctl status --watch", "hamailctl status --json | jq .alerts"))
@click.option("--watch", "-w", is_flag=True, help="Keep showing it, as it changes; Ctrl-C ends.")
@click.option("--save", type=click.Path(path_type=Path), help="Save the state, for hamailctl plan --state.")
@json_option
@pass_app
def status(app: App, watch: bool, save: Path | None) -> None:
    """The active node, since when and why; who could take over; single failures that would end in an outage; alerts.

    Exit code 1 while a critical alert is pending, for example because mail is not served; otherwise 0, also with
    warnings. What each alert means: docs/reference/alerts.md.
    """
    if save is not None:
        from hamail.cli.plan import save_situation

        save_situation(app, app.client.situation(), save)
    if watch:
        _watch(app)
        return
    now, glance = app.client.status(), Glances().look(app)
    if app.json:
        app.emit(as_json(now, glance))
    else:
        app.write(_rendered(app, now, glance))
    if any(alert.severity == "critical" for alert in now.alerts):
        sys.exit(Exit.FAILED)


class Glances:
    """Looks again only when something has changed that the picture depends on."""

    def __init__(self) -> None:
        self._known: tuple[object, ...] = ()
        self._seen: Glance | None = None

    def look(self, app: App) -> "Glance | None":
        """None where hamaild is older, or cannot tell."""
        from hamail.control.client import ControlError

        try:
            return self.of(app, app.client.situation())
        except ControlError:
            return None

    def of(self, app: App, situation: "Situation") -> "Glance":
        from hamail.cli import glance

        if self._seen is None or self._known != _fingerprint(situation):
            app.times.learn(situation.state)
            self._seen, self._known = glance.look(situation), _fingerprint(situation)
        return self._seen


def as_json(now: "Status", glance: "Glance | None") -> dict[str, Any]:
    import msgspec

    return {**msgspec.to_builtins(now), **(msgspec.to_builtins(glance) if glance is not None else {})}


def _rendered(app: App, now: "Status", seen: "Glance | None") -> str:
    from hamail.cli import glance, layout
    from hamail.cli.status_view import render

    blocks = render(now, glance.render(seen, now) if seen is not None and now.quorum else ())
    return layout.printable(blocks, app.times.convert)


def _watch(app: App) -> None:
    shown = app.client.status()  # a hamaild that is down from the start is an error; later it is part of the picture
    if app.json or not app.console.is_terminal:
        glances = Glances()
        while True:
            if app.json:
                app.emit_line(as_json(shown, glances.look(app)))
            else:
                app.write(_rendered(app, shown, glances.look(app)) + "\n")
            shown = _next_status(app, shown.applied)
    _live(app, shown)


def _live(app: App, shown: "Status") -> None:
    """One screen, redrawn in place when something changes, and a few times a second while a group moves."""
    from rich.live import Live
    from rich.text import Text

    from hamail.cli.watch_view import Screen
    from hamail.control.client import Failed, SurelyNotDone

    client = app.client
    with Live(Text(""), console=app.console, screen=True, auto_refresh=False) as live:
        glances = Glances()
        while True:
            try:
                situation, recent = client.situation(), client.events()
                screen = Screen(shown, situation, glances.of(app, situation), recent.events, app.times.convert)
                live.update(screen, refresh=True)
                client.events(shown.applied, MOVING_MS if _moving(situation) else WATCH_MS)
                shown = client.status()
            except (Failed, SurelyNotDone) as error:
                live.update(Text(f"{error.error}\n\n(watching on)", style="bold red"), refresh=True)
                time.sleep(RETRY_S)


def _fingerprint(situation: "Situation") -> tuple[object, ...]:
    """What the risks depend on, without what changes with every heartbeat."""
    heard = situation.heard.items()
    facts = tuple((n, h.alive, h.suspected, h.ready, h.fence_ready, h.spare) for n, h in heard)
    return situation.state.applied, facts


def _moving(situation: "Situation") -> bool:
    return any(g.move for g in situation.state.groups.values())


def _next_status(app: App, applied: int) -> "Status":
    """The next status after something was applied; bears a hamaild that restarts."""
    from hamail.control.client import Failed, SurelyNotDone

    while True:
        try:
            app.client.events(applied, FOLLOW_MS)
            return app.client.status()
        except (Failed, SurelyNotDone):
            time.sleep(RETRY_S)
