"""The options and the help of `hamailctl backup repair` and `backup restic`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command, pass_app
from hamail.cli.usage.options import dry_run_option, group_and_repository_options, yes_option

if TYPE_CHECKING:
    from hamail.cli.app import App


@click.command(short_help="Repair a damaged repository.", epilog=format_examples("hamailctl backup repair"))
@group_and_repository_options
@dry_run_option
@yes_option
@json_command
def repair(app: App, /, **given: Any) -> None:
    """Read the whole repository, and let restic repair it. Run it as root on the active node. Mail keeps running.

    Lost data is taken from the live mail. The command names what it finds nowhere, and then ends with 1.
    A damaged pack needs restic 0.17 or later.
    """
    from hamail.cli.commands import backup_repair as work

    work.repair(app, **given)


@click.command(
    short_help="Run restic with the repository's secret.",
    context_settings={"allow_interspersed_args": False, "ignore_unknown_options": True},
    epilog=format_examples(
        "hamailctl backup restic forget 1a2b3c4d",
        "hamailctl backup restic --repository offsite check",
        "hamailctl backup restic --secret kept-secret snapshots",
    ),
)
@click.argument("arguments", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option("--repository", "resource", metavar="NAME", default="", help="The repository, if there are several.")
@click.option(
    "--secret",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Use this copy of a secret, as on a machine that is not set up.",
)
@pass_app
def restic(app: App, /, **given: Any) -> None:
    """Run restic with the repository's address, password, SSH key and certificate authority. Run it as root.

    The ARGUMENTS go to restic, and its output and exit code are passed on. hamaild does not have to run.
    """
    from hamail.cli.commands import backup_repair as work

    work.restic(app, **given)
