"""The options and the help of `hamailctl doctor`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command
from hamail.services.base.doctor_areas import AREAS

if TYPE_CHECKING:
    from hamail.cli.app import App


CLUSTER_FILE = Path("/etc/hamail/cluster.toml")
NODE_FILE = Path("/etc/hamail/node.toml")


@click.command(
    epilog=format_examples(
        "hamailctl doctor",
        "hamailctl doctor --all",
        "hamailctl doctor --only fence --only storage",
        "hamailctl doctor --before-start",
        "hamailctl doctor --only dns --nameserver 192.0.2.53 --domain example.org",
    )
    + "\n\nExit code 1 if there is a failure, or if a node could not be inspected. Warnings are not failures."
)
@click.option("--only", "areas", multiple=True, type=click.Choice(AREAS), help="Check only this area; may be repeated.")
@click.option(
    "--before-start", is_flag=True, help="Check only this machine and the configuration file, without hamaild."
)
@click.option("--all", "show_all", is_flag=True, help="Also show the checks that are ok.")
@click.option("--quiet", "-q", is_flag=True, help="Print no advice, and leave the checks that are ok out of --json.")
@click.option(
    "--nameserver", metavar="ADDRESS", default="", help="Name server to ask, such as 192.0.2.53 or 192.0.2.53#5353."
)
@click.option(
    "--hostname", metavar="NAME", default="", help="Host name of the mail service.  [default: Postfix's myhostname]"
)
@click.option(
    "--domain", "domains", metavar="NAME", multiple=True, help="A domain that receives mail here; may be repeated."
)
@click.option("--selector", "selectors", metavar="[DOMAIN:]NAME", multiple=True, help="The selector of a DKIM key.")
@click.option("--no-dns", is_flag=True, help="Make no DNS queries.")
@click.option(
    "--config", "cluster_file", metavar="FILE", type=click.Path(path_type=Path), default=CLUSTER_FILE,
    show_default=True, help="With --before-start.",
)  # fmt: skip
@click.option(
    "--node-config", "node_file", metavar="FILE", type=click.Path(path_type=Path), default=NODE_FILE, show_default=True
)
@json_command
def doctor(app: App, /, **given: Any) -> None:
    """Check nodes, fencing, storage, mail programs and DNS.

    It prints what is wrong (warn, fail) and what could not be checked (unknown), with the reason and what to do.
    It also gives advice if a different `detection` would suit the silences and pauses of the last weeks.
    """
    from hamail.cli.commands import doctor as work

    work.doctor(app, **given)
