"""The options and the help of `hamailctl drill`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hamail.cli.option_values import ALL_DRILLS
from hamail.cli.usage.base import format_examples, json_command
from hamail.cli.usage.options import DurationMs, yes_option
from hamail.cli.usage.probe import password_options

if TYPE_CHECKING:
    from hamail.cli.app import App


EVERY_MS = 20  # The default time between two connections of the probe.
MAIL_EVERY_MS = 200  # The default time between two of its mails.
DRILLS_HELP = """\b
  switchover    a planned move
  service-kill  a mail service dies on the active node
  node-loss     the power of the active node is cut through its fence device
  network-loss  the active node loses its network
  storage-loss  the active node loses its file system (ext4, xfs)
  site-loss     the site of the active node is cut off, and no fence device is used
  restore       a whole backup is unpacked and read, beside the live mail
  far-takeover  the far server delivers and opens mail in private, and stays a copy
"""


@click.command(
    help=f"""Cause a failure on purpose, watch it from outside, and write a report.

{DRILLS_HELP}
Asks before it does anything. Ctrl-C or a lost session undoes what can be undone. All that break something need
`drills = true` under [allow] in node.toml of the node that carries it out. Run it on the witness: a probe on a mail
server does not see what clients see. Only restore and far-takeover are run on the active node, as root. The exit code
is 1 if the drill does not pass.
""",
    epilog=format_examples(
        "hamailctl drill switchover mail",
        "hamailctl drill node-loss --user probe@example.org --password-file ~/.probe -o /root/drills",
        "hamailctl drill service-kill --resource postfix --yes",
        "hamailctl drill node-loss --prober 'ssh monitor hamailctl probe mail.example.org \\",
        "    --detail --for 0ms --until-eof --json -'",
        "hamailctl drill restore",
        "hamailctl drill far-takeover",
        "hamailctl drill --abort",
    ),
)
@click.argument("name", required=False, type=click.Choice(ALL_DRILLS), metavar="[NAME]")
@click.argument("group", required=False)
@click.option("--abort", is_flag=True, help="End the running drill, from any terminal.")
@click.option(
    "--target", metavar="HOST", help="Address to probe.  [default: the group's address, or its nodes' public ones]"
)
@click.option("--to", "recipient", metavar="ADDRESS", help="Mailbox for the probe's mails.  [default: --user]")
@click.option("--user", default="", help="Login for reading that mailbox. Without it, mail loss is not measured.")
@password_options
@click.option("--tls-name", metavar="NAME", default="", help="Name to expect in the certificate.  [default: --target]")
@click.option("--prober", metavar="COMMAND", help="Run the probe with this command, for example on another machine.")
@click.option("--every", "every_ms", type=DurationMs(), default=f"{EVERY_MS}ms", show_default=True)
@click.option("--mail-every", "mail_every_ms", type=DurationMs(), default=f"{MAIL_EVERY_MS}ms", show_default=True)
@click.option(
    "--duration",
    "duration_ms",
    type=DurationMs(),
    default="30s",
    show_default=True,
    help="How long the network or the site is lost.",
)
@click.option("--resource", default="", help="The resource that service-kill kills.  [default: the last service]")
@click.option("-o", "folder", type=click.Path(path_type=Path), default=Path(), help="Folder for the reports.")
@click.option(
    "--into",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Where restore unpacks the backup.  [default: this node's disk, or else the storage]",
)
@click.option("--repository", metavar="NAME", default="", help="The repository for restore, if there are several.")
@click.option("--dry-run", is_flag=True, help="Show the plan of restore or far-takeover, and change nothing.")
@yes_option
@json_command
def drill(app: App, /, **given: Any) -> None:
    from hamail.cli.commands import drill as work

    work.drill(app, **given)
