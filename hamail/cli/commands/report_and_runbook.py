"""`hamailctl report` collects an archive for troubleshooting. `runbook` writes printable emergency instructions."""

import os
import re
import sys
import time
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import click
from msgspec import Struct

from hamail.admin import runbook as admin_runbook
from hamail.admin.troubleshooting_archive import Redactor, archive_parts, known_secrets, write_archive
from hamail.cli.app import App, ExitCode
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.state import ClusterState
from hamail.disaster_recovery.backup.repositories.repository import Repository, read_secret
from hamail.disaster_recovery.backup.repositories.restic_errors import RepositoryError
from hamail.services.backup.settings import secret_file
from hamail.system.text.times import format_time, parse_time

# Matches the time formats that journalctl parses (systemd.time(7)) but hamail does not. Such times are passed to
# journalctl unchanged, because scripts use these formats.
# Examples: "@1700000000", "-2h", "3 days ago" and "Mon 2026-03-02 14:00".
JOURNALCTL_ONLY_TIME = re.compile(
    r"[@-][0-9][\w. ]*|[0-9][\w. ]* ago|(?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]* |[0-9]{2}-)[0-9][\w:./+ -]*",
    re.IGNORECASE,
)


class ReportDocument(Struct, frozen=True, kw_only=True):
    result: str
    file: str
    bytes: int
    missing: tuple[str, ...]


class RunbookDocument(Struct, frozen=True, kw_only=True):
    file: str
    checksum: str  # The SHA-256 of the configuration from which the runbook was made.
    text: str = ""  # The runbook itself, if no output file was given.


def report(app: App, output: Path | None, since: str, with_addresses: bool) -> None:
    file = output or Path(f"hamail-report-{time.strftime('%Y%m%d-%H%M%S')}.tar.gz")
    since = _journalctl_since(app, since)
    redactor = Redactor(known_secrets(), hide_addresses=not with_addresses)
    with app.abort_on_file_error(file):
        entries = write_archive(
            file, archive_parts(app.client, since), redactor, lambda name: app.print(f"  {name}", "dim")
        )
    missing = [part for part in entries if part.missing]
    lacking = tuple(f"{part.name}: {part.note}" for part in missing)
    app.print_json(ReportDocument(result="done", file=str(file), bytes=file.stat().st_size, missing=lacking))
    for part in missing:
        app.print(f"  {part.name} {part.note}", "yellow")
    if os.geteuid() != 0:
        app.print("Not run as root: the archive could not be searched for secrets that only root can read.", "yellow")
    app.print(f"{file}: {file.stat().st_size} bytes, {len(entries) - len(missing)} parts. Check it before you send it.")


def _journalctl_since(app: App, since: str) -> str:
    try:
        return f"@{max(0, int(parse_time(since, datetime.now(UTC), future=False).timestamp()))}"
    except ValueError as error:
        if not JOURNALCTL_ONLY_TIME.fullmatch(since):
            app.abort(ExitCode.USAGE, f"--since: {error}")
        return since


def runbook(app: App, form: str, output: Path | None) -> None:
    client = app.client
    state = client.state()
    if not state.config.revision:
        app.abort(ExitCode.REFUSED, "no configuration is in effect yet, so there is no runbook")
    made_at = format_time(datetime.now(UTC).timestamp() * 1000, UTC)
    book = admin_runbook.build_runbook(state, client.timings().timings, made_at, _repository_addresses(state))
    # The runbook's SVG diagram is left out on a terminal, which cannot show it.
    goes_to_terminal = output is None and not app.json and sys.stdout.isatty()
    on_screen = form != "html" and goes_to_terminal
    diagram = "" if on_screen else admin_runbook.draw_topology(state)
    render = admin_runbook.render_html if form == "html" else admin_runbook.render_markdown
    text = render(book, diagram)
    if output is not None:
        with app.abort_on_file_error(output):
            output.write_text(text, encoding="utf-8")
    if app.json:
        digest = admin_runbook.config_checksum(state)
        app.print_json(RunbookDocument(file=str(output or ""), checksum=digest, text="" if output else text))
    elif output is None:
        click.echo(text, nl=False)
    else:
        app.print(
            f"{output}: configuration revision {state.config.revision}. Print it, so that you have it during a power "
            "cut."
        )


def _repository_addresses(state: ClusterState) -> dict[str, str]:
    """Return each backup repository's address without its password. Only root on a mail server can read them."""
    addresses = {}
    names = {backup.name for group in state.spec.groups.values() for backup in GroupParts(group).backups}
    for name in names:
        with suppress(RepositoryError):
            addresses[name] = Repository(read_secret(secret_file(name))).address
    return addresses
