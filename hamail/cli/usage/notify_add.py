"""The options and the help of `hamailctl notify add`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command
from hamail.cli.usage.options import dry_run_option
from hamail.core.model.channel_choices import SMTP_PORTS, WEBHOOK_FORMATS

if TYPE_CHECKING:
    from hamail.cli.app import App


EXAMPLES = (
    "hamailctl notify add",
    "hamailctl notify add chat --webhook slack",
    "hamailctl notify add admins --relay smtp.example.net --from ha@example.org --to anna@example.net --username ha",
)


@click.command(short_help="Add a channel, and test it from every node.", epilog=format_examples(*EXAMPLES))
@click.argument("name", default="")
@click.option("--webhook", "format", type=click.Choice(WEBHOOK_FORMATS), help="Post to a webhook in this format.")
@click.option("--chat-id", metavar="ID", help="For Telegram, the chat.")
@click.option("--relay", metavar="HOST", help="Send mail through this relay, which must not be this cluster.")
@click.option("--from", metavar="ADDRESS", help="The sender of the mail.")
@click.option("--to", metavar="ADDRESS", multiple=True, help="A recipient. Repeatable.")
@click.option("--username", metavar="NAME", help="Log in to the relay as this user.")
@click.option("--port", type=click.IntRange(1, 65_535), help="The relay's port.  [default: 587]")
@click.option("--tls", type=click.Choice(tuple(SMTP_PORTS)), help="How to encrypt.  [default: tls on 465, or starttls]")
@click.option("--program", metavar="PATH", help="Run this program, which every node must have.")
@click.option("--with-token", is_flag=True, help="Also ask for a webhook's bearer token, or a program's secret.")
@click.option("--ca-file", metavar="PATH", help="Trust this certificate authority. Every node must have the file.")
@click.option("--severity", type=click.Choice(["warning", "critical"]), help="The least severe alerts to send.")
@click.option("--replace", is_flag=True, help="Replace the channel of this name, for example to change its secret.")
@dry_run_option
@json_command
def add(app: App, /, **given: Any) -> None:
    """Add the channel NAME. Run it as root on the node where you ran `init`. Without options, it asks for them.

    You type the URL or password once, and every node gets it. A script passes it as a line on standard input.
    Nothing is changed unless a first message is accepted. The exit code is 1 if some node could not send.
    """
    from hamail.cli.commands import notify_add as work

    work.add(app, **given)
