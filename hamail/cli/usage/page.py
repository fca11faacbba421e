"""The options and the help of `hamailctl page`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command
from hamail.cli.usage.options import dry_run_option

if TYPE_CHECKING:
    from hamail.cli.app import App


@click.group(epilog=format_examples("hamailctl page enable"))
def page() -> None:
    """A read-only status page for the browser, which updates itself. It is off until you enable it.

    These commands change only the node they run on. The witness is a good place for the page, because it stays up
    when a mail server fails.
    """


@page.command(
    short_help="Switch the page on, or change its settings.",
    epilog=format_examples(
        "hamailctl page enable",
        "hamailctl page enable --listen 192.0.2.13",
        "hamailctl page enable --no-password --url https://admin.example.org/hamail/",
        "hamailctl page enable --health-only --listen 192.0.2.11",
    ),
)
@click.option("--listen", metavar="ADDRESS[:PORT]", help="Where to listen.  [default: 127.0.0.1:7463]")
@click.option(
    "--url", "urls", metavar="URL", multiple=True, help="Its URL at a reverse proxy or in DNS; may be repeated."
)
@click.option("--password-file", type=click.Path(path_type=Path), help="Use the password in this file.")
@click.option("--new-password", is_flag=True, help="Generate another password.")
@click.option("--no-password", is_flag=True, help="On loopback only, for a reverse proxy with its own login.")
@click.option("--health/--no-health", default=None, help="Also serve /active/GROUP to load balancers.")
@click.option("--health-only", is_flag=True, help="Serve that health check, but not the page.")
@dry_run_option
@json_command
def enable(app: App, /, **given: Any) -> None:
    """Switch the page on, now and at every boot. The first time, it generates a password and prints it.

    Settings that you leave out stay as they are. The page speaks plain HTTP: outside a trusted network, use an SSH
    tunnel or a reverse proxy with TLS.

    The health check needs no password, and returns only a status code: 200 on the node that serves the group, and 503
    elsewhere. After --health-only, --health switches the page on as well.
    """
    from hamail.cli.page import command as work

    work.enable(app, **given)


@page.command(short_help="Switch the page off.", epilog=format_examples("hamailctl page disable"))
@dry_run_option
@json_command
def disable(app: App, /, **given: Any) -> None:
    """Switch the page off, and remove its settings and its password."""
    from hamail.cli.page import command as work

    work.disable(app, **given)


@page.command(short_help="Show whether the page is on, and where.", epilog=format_examples("hamailctl page show"))
@json_command
def show(app: App) -> None:
    """Show whether the page is on, and under which URLs. The password cannot be shown again."""
    from hamail.cli.page import command as work

    work.show(app)
