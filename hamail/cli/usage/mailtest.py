"""The options and the help of `hamailctl test`."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command

if TYPE_CHECKING:
    from hamail.cli.app import App


def validate_recipient(context: click.Context, _option: click.Parameter, value: str) -> str:
    """Check that an option's value is a mail address or a user name (a click callback)."""
    if context.resilient_parsing:
        return value
    from hamail.core.model.mailtest import RECIPIENT_PATTERN

    if not re.match(RECIPIENT_PATTERN, value):
        raise click.BadParameter(f"{value!r} is not a mail address like anna@example.org, nor a user name")
    return value


@click.group("test", epilog=format_examples("hamailctl test mail", "hamailctl test spare"))
def tests() -> None:
    """Test the service that the cluster provides."""


@tests.command(
    short_help="Send a test mail, read it back and remove it.",
    epilog=format_examples("hamailctl test mail", "hamailctl test mail --to anna@example.org"),
)
@click.option(
    "--to",
    metavar="ADDRESS",
    default="",
    callback=validate_recipient,
    help="A mailbox on this cluster.  [default: the postmaster's, or else the first user's]",
)
@click.option("--group", metavar="NAME", default="", help="The group to test.  [default: the first with a Postfix]")
@json_command
def mail(app: App, /, **given: Any) -> None:
    """Send a test mail through Postfix and its filters, read it back through Dovecot, and remove it.

    Run it as root on any node; the active node does the work. It needs no password and changes no other mail. The exit
    code is 0 if the mail arrived, 1 if the test failed, and 4 if mail is not served or there is no suitable recipient.
    """
    from hamail.cli.commands import mailtest as work

    work.mail(app, **given)


@tests.command(short_help="Rehearse a takeover on a spare.", epilog=format_examples("hamailctl test spare"))
@click.argument("node", default="")
@click.option("--group", metavar="NAME", default="", help="The group to test.  [default: the first with a Postfix]")
@json_command
def spare(app: App, /, **given: Any) -> None:
    """Start the group's services in a private copy of the spare NODE, log in, and send a mail through them.

    Run it as root on any node. Nothing is sent out, and neither the storage nor any live data is touched. Each spare
    also does this daily, and after it has changed. The exit code is 0 if the rehearsal has passed, 1 if it
    has failed, and 4 if something could not be tested.
    """
    from hamail.cli.commands import mailtest as work

    work.spare(app, **given)
