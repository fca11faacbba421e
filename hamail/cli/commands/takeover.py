"""`hamailctl takeover` runs mail on the last server without a majority, and later hands mail back to the cluster.

This is the last resort when the other nodes are lost. The administrator confirms that the other mail server is off,
because hamail cannot prove that without a majority.
"""

from functools import partial

import click
from msgspec.structs import replace

from hamail.admin.emergency.hand_back import HandBack
from hamail.admin.emergency.takeover import Takeover
from hamail.cli.app import App, ExitCode
from hamail.cli.held_groups import fail_if_held
from hamail.cli.procedures import run_procedure, show_plan
from hamail.services.far.agent import FAR_PLAN


def takeover(
    app: App, groups: tuple[str, ...], end: bool, off: tuple[str, ...], force: bool, dry_run: bool, yes: bool
) -> None:
    if FAR_PLAN.exists():  # Only a far server, which keeps a copy of the mail at another site, has this file.
        hint = "To start mail on this server: hamailctl far takeover"
        if end:
            hint = "To end a `hamailctl far takeover`, run on the main site: hamailctl far merge"
        app.abort(ExitCode.REFUSED, "this is a far server, so nothing was done", [hint])
    if end and (groups or force):
        raise click.UsageError("--end hands back all groups, and cannot be combined with GROUP or --force")
    if end:
        _hand_back(app, off, dry_run=dry_run, yes=yes)
    else:
        _take_over(app, partial(Takeover, groups=groups, off=off, force=force), dry_run=dry_run, yes=yes)


def _take_over(app: App, make: partial[Takeover], *, dry_run: bool, yes: bool) -> None:
    if dry_run:
        app.print_json(replace(show_plan(app, make).result(), result="possible"))
        return
    done = run_procedure(app, make, yes=yes)
    fail_if_held(app, done.groups)
    app.print(f"{done.node} runs {', '.join(done.groups)} alone. Nothing is restarted or moved automatically.", "bold")
    app.print("Start the witness first, if you can. Once there is a majority: hamailctl takeover --end")
    app.print_json(done)


def _hand_back(app: App, off: tuple[str, ...], *, dry_run: bool, yes: bool) -> None:
    make = partial(HandBack, off=off)
    if dry_run:
        app.print_json(replace(show_plan(app, make).result(), result="possible"))
        return
    done = run_procedure(app, make, yes=yes)
    fail_if_held(app, done.groups)
    app.print_json(done)
    app.print(f"The cluster is in control of {', '.join(done.groups)} again. See: hamailctl status", "bold green")
