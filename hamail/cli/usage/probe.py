"""The options and the help of `hamailctl probe`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hamail.cli.option_values import SERVICE_FLAGS
from hamail.cli.usage.base import format_examples, pass_app, stack_decorators
from hamail.cli.usage.options import DurationMs

if TYPE_CHECKING:
    from hamail.cli.app import App


password_options = stack_decorators(
    click.option("--password-file", type=click.Path(path_type=Path), help="File whose first line is the password."),
    click.option("--plain", is_flag=True, help="Send the password even without TLS."),
)


@click.command(
    epilog=format_examples(
        "hamailctl probe mail.example.org --for 10m",
        "hamailctl probe mail.example.org --smtp --imaps --to probe@example.org \\",
        "    --user probe@example.org --password-file ~/.probe --json probe.jsonl",
        "hamailctl probe 192.0.2.10 --lmtp-through 192.0.2.10:24 --every 50ms",
    )
)
@click.argument("target")
@stack_decorators(*(click.option(f"--{name}", is_flag=True, help=text) for name, text in SERVICE_FLAGS.items()))
@click.option("--lmtp-through", metavar="PLACE", help="LMTP as well: HOST:PORT, or the path of a socket.")
@click.option("--port", "ports", metavar="NAME=PORT", multiple=True, help="Use another port, such as smtp=2525.")
@click.option("--to", "recipient", metavar="ADDRESS", help="Send mail to this mailbox.  [default: --user]")
@click.option("--from", "sender", metavar="ADDRESS", default="", help="Sender of that mail.  [default: <>]")
@click.option("--user", default="", help="Login for submission and for reading the mailbox.")
@password_options
@click.option("--tls-name", metavar="NAME", default="", help="Name to expect in the certificate.  [default: TARGET]")
@click.option(
    "--for",
    "for_ms",
    type=DurationMs(),
    default="5m",
    show_default=True,
    help="How long to probe; 0ms means until Ctrl-C.",
)
@click.option("--every", "every_ms", type=DurationMs(), default="200ms", show_default=True, help="Between connections.")
@click.option(
    "--mail-every", "mail_every_ms", type=DurationMs(), default="1s", show_default=True, help="Between mails."
)
@click.option("--detail", is_flag=True, help="Record every connection, not only those that failed.")
@click.option("--keep-mail", is_flag=True, help="Leave the probe's mails in the mailbox.")
@click.option("--until-eof", is_flag=True, help="Also end when standard input ends: for use through ssh.")
@click.option(
    "--json", "file", metavar="FILE", help="Write records to this file, one JSON object per line; - is standard output."
)
@pass_app
def probe(app: App, /, **given: Any) -> None:
    """Connect to the mail service at TARGET repeatedly, send mail through it and read it back.

    Shows each outage, and whether acknowledged mail was lost. Exit code 1 if mail was lost, no mail was accepted, the
    mailbox could not be read, or a service did not answer at the end.
    """
    from hamail.cli.commands import probe as work

    work.probe(app, **given)
