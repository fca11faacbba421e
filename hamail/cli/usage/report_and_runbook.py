"""The options and the help of `hamailctl report` and `runbook`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command
from hamail.cli.usage.options import output_option

if TYPE_CHECKING:
    from hamail.cli.app import App


DEFAULT_SINCE = "24h"


@click.command(
    epilog=format_examples("sudo hamailctl report", "sudo hamailctl report -o /tmp/report.tar.gz --since 2h")
)
@click.option(
    "-o", "output", type=click.Path(path_type=Path), help="Output file.  [default: hamail-report-TIME.tar.gz]"
)
@click.option(
    "--since", metavar="TIME", default=DEFAULT_SINCE, show_default=True, help="How far back the logs go: 2h, yesterday."
)
@click.option("--with-addresses", is_flag=True, help="Leave the local parts of mail addresses as they are.")
@json_command
def report(app: App, /, **given: Any) -> None:
    """Collect status, configuration, history, logs and facts about this machine into one file.

    Passwords, keys and tokens are removed, and mail addresses are replaced by codes. Check the archive anyway
    before you send it. Works without hamaild; CONTENTS.txt lists what is missing. Run it as root, on each node.
    """
    from hamail.cli.commands import report_and_runbook as work

    work.report(app, **given)


@click.command(
    epilog=format_examples("hamailctl runbook --format html -o runbook.html", "hamailctl runbook > runbook.md")
)
@click.option("--format", "form", type=click.Choice(["md", "html"]), default="md", show_default=True)
@output_option
@json_command
def runbook(app: App, /, **given: Any) -> None:
    """Write a runbook: topology, contacts, start order, scenarios, manual failover without hamail, and recent drills.

    It is made from the applied configuration and contains its checksum, which shows whether a printed copy is still
    valid. It names the files with secrets, but not their contents.
    """
    from hamail.cli.commands import report_and_runbook as work

    work.runbook(app, **given)
