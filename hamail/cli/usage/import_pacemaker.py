"""The options and the help of `hamailctl import`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command

if TYPE_CHECKING:
    from hamail.cli.app import App


@click.group("import", epilog=format_examples("hamailctl import pacemaker cib.xml --out cluster.toml"))
def importer() -> None:
    """Convert the configuration of another cluster manager into one for hamail."""


@importer.command(
    short_help="Import a CIB from `pcs cluster cib` or `cibadmin --query`.",
    epilog=format_examples(
        "pcs cluster cib >cib.xml",
        "hamailctl import pacemaker cib.xml --corosync /etc/corosync/corosync.conf --out cluster.toml",
        "hamailctl import pacemaker cib.xml --address n1=10.0.0.11 --witness n3=10.0.0.13",
    )
    + "\n\nExit code 1 if something could not be carried over, 3 if the conversion is not possible.",
)
@click.argument("files", metavar="FILE...", nargs=-1, required=True, type=click.Path(path_type=Path))
@click.option(
    "--out", metavar="FILE", type=click.Path(path_type=Path), help="Write to this file, which must not exist yet."
)
@click.option("--corosync", metavar="FILE", type=click.Path(path_type=Path), help="corosync.conf, for the addresses.")
@click.option(
    "--address", "given", metavar="NODE=ADDRESS", multiple=True, help="The address of a node; may be repeated."
)
@click.option(
    "--witness", metavar="NAME=ADDRESS", default="", help="The third voter: a new machine, or one of three nodes."
)
@json_command
def pacemaker(app: App, /, **given: Any) -> None:
    """Write a cluster.toml from FILE, and list what could not be carried over.

    FILE is the CIB, as `pcs cluster cib` or `cibadmin --query` prints it; it may be compressed. The JSON of
    `pcs resource config`, `pcs stonith config`, `pcs constraint config` and the like works too, one file each.
    Nothing is changed on any cluster. The configuration goes to standard output, or to --out.
    """
    from hamail.cli.commands import import_pacemaker as work

    work.pacemaker(app, **given)
