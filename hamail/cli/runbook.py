"""`hamailctl runbook`: what an administrator needs on paper, from the current configuration."""

import sys
from datetime import UTC, datetime
from pathlib import Path

import click

from hamail.cli.app import JSON_SCHEMA, App, Exit, examples, json_option, pass_app
from hamail.text.times import format_time


@click.command(
    short_help="Write an emergency runbook to print.",
    epilog=examples("hamailctl runbook --format html -o runbook.html", "hamailctl runbook > runbook.md"),
)
@click.option("--format", "form", type=click.Choice(["md", "html"]), default="md", show_default=True)
@click.option("-o", "output", type=click.Path(path_type=Path), help="Output file.  [default: standard output]")
@json_option
@pass_app
def runbook(app: App, form: str, output: Path | None) -> None:
    """Write a runbook: topology, contacts, start order, scenarios, manual failover without hamail, and recent drills.

    It is made from the applied configuration and contains its checksum, which shows whether a printed copy is still
    valid. It names the files with secrets, but not their contents.
    """
    from hamail.runbook import content, paper, topology

    client = app.client
    state = client.state()
    if not state.config.revision:
        app.end(Exit.REFUSED, "no configuration is in effect yet, so there is no runbook")
    made_at = format_time(datetime.now(UTC).timestamp() * 1000, UTC)
    book = content.make(state, client.timings().timings, made_at)
    on_screen = form != "html" and output is None and not app.json and sys.stdout.isatty()  # which shows no SVG
    text = (paper.html if form == "html" else paper.markdown)(book, "" if on_screen else topology.draw(state))
    if output is not None:
        try:
            output.write_text(text, encoding="utf-8")
        except OSError as error:
            app.end(Exit.USAGE, f"{output}: {error.strerror}")
    if app.json:
        digest = content.checksum(state)
        app.emit({"schema": JSON_SCHEMA, "file": str(output or ""), "checksum": digest, "text": "" if output else text})
    elif output is None:
        click.echo(text, nl=False)
    else:
        app.say(
            f"{output}: configuration revision {state.config.revision}. Print it, so that you have it during a power "
            "cut."
        )
