"""Report the status as a Nagios or Icinga plug-in: one line with performance data, and an exit code of 0 to 3."""

from collections.abc import Callable
from typing import NoReturn

import click

from hamail.core.model.state import Severity
from hamail.core.model.status import Status
from hamail.monitoring.status_summary import Level, counted_alerts, summarize

STATES = ("OK", "WARNING", "CRITICAL", "UNKNOWN")  # In the order of their exit codes.
UNKNOWN = 3
# A headline is a note during planned work that interrupts mail or leaves it unprotected. That is not "OK".
EXIT_CODES = {Level.GOOD: 0, Level.NOTE: 1, Level.WARNING: 1, Level.CRITICAL: 2}
TIMEOUT_MS = 5000  # NRPE gives up after ten seconds.
TEXT_BYTES_MAX = 600  # NRPE 2 passes on 1024 bytes, which must include the performance data.


def report(status: Status, convert_times: Callable[[str], str]) -> NoReturn:
    """Print the status as one line, with the worst problem first, and exit with the code of that problem."""
    summary = summarize(status)
    problems = [line for line in summary.causes if line.level is not Level.NOTE]
    lines = sorted((*summary.headlines, *problems), key=lambda line: line.level.rank)
    alerts = [alert.severity for alert in counted_alerts(summary, status)]
    # Each figure has Nagios's form NAME=VALUE;WARNING;CRITICAL;MINIMUM;MAXIMUM.
    figures = (
        f"critical={alerts.count(Severity.CRITICAL)};;;0 warnings={alerts.count(Severity.WARNING)};;;0 "
        f"nodes_online={sum(node.alive for node in status.nodes)};;;0;{len(status.nodes)}"
    )
    if not status.is_single:
        figures += f" spares={min((len(group.reliable_spares) for group in status.groups), default=0)};;;0"
    text = convert_times(". ".join(line.whole_text.rstrip(".") for line in lines))
    finish(EXIT_CODES[lines[0].level], text, figures)


def finish(code: int, text: str, performance_data: str = "") -> NoReturn:
    """Print the line and exit. Nagios reads everything after a `|` as performance data, so the text must have none."""
    whole = " ".join(text.replace("|", "/").split()).encode(errors="replace")
    shown = whole[:TEXT_BYTES_MAX].decode(errors="ignore") + ("..." if len(whole) > TEXT_BYTES_MAX else "")
    click.echo(f"HAMAIL {STATES[code]} - {shown}" + (f" | {performance_data}" if performance_data else ""))
    raise SystemExit(code)
