"""`hamailctl notify`, `readings`, `metrics` and `backup` cover notifications, measurements and backup reports."""

from pathlib import Path

import click

from hamail.admin.metrics_file import write_metrics
from hamail.api.client import ControlClient, ControlError
from hamail.cli.app import App, ExitCode
from hamail.cli.order_options import OrderOptions
from hamail.cli.order_progress import print_order_json, send_order
from hamail.cli.views.layout import Table, Text
from hamail.core.model.api_requests import RecordBackupRequest
from hamail.core.model.backup_reports import has_mail
from hamail.core.model.cluster_spec import ADD_CHANNEL_HINT, NO_CHANNEL_WARNING, NotifyView
from hamail.core.model.notifications import SEND_LIMIT_S, TEST_PATH, NotifyTest, NotifyTestRequest
from hamail.core.model.thresholds import MEASURES, Reading, ReadingsDocument, Threshold
from hamail.monitoring.metrics import render_up
from hamail.monitoring.status_summary import format_reading

DOUBTFUL_REPORT = (
    "! {node} does not have the mail, so this backup may be empty, and the alert backup-doubtful is raised. "
    "Guard your backup with `hamailctl is-active GROUP`. If it fetches the mail from the active node, add --from-spare."
)


def test(app: App, channel: str, node: str) -> None:
    status = app.client.status()
    channels = [view.name for view in status.notify.channels] if status.notify else []
    if not channels:
        app.abort(ExitCode.REFUSED, NO_CHANNEL_WARNING, hint=ADD_CHANNEL_HINT)
    if channel:
        app.require_known("channel", channel, channels)
    if node:
        app.require_known("node", node, [view.name for view in status.nodes])
    client = ControlClient(app.socket, timeout_ms=(SEND_LIMIT_S + 20) * 1000)
    print_test_result(app, client.post(TEST_PATH, NotifyTestRequest(channel=channel, node=node), NotifyTest))


def print_test_result(app: App, result: NotifyTest) -> None:
    """Print each attempt, and exit if one has failed."""
    app.print_json(result)
    for attempt in result.attempts:
        words = "sent"
        if attempt.error:
            words = f"sent, but {attempt.error}" if attempt.sent else f"FAILED: {attempt.error}"
        app.print(f"{attempt.channel} from {attempt.node}: {words}", "bold red" if attempt.error else "")
    if any(attempt.error for attempt in result.attempts):
        raise SystemExit(int(ExitCode.FAILED))
    app.print("Every message was accepted. Check that they have arrived.", "bold green")


def show(app: App) -> None:
    status = app.client.status()
    view = status.notify or NotifyView()
    app.print_json(view)
    if not view.channels:
        app.print(f"{NO_CHANNEL_WARNING}; {ADD_CHANNEL_HINT}", "yellow")
    for channel in view.channels:
        app.print(f"{channel.name} ({channel.kind}): {channel.waiting or 'nothing'} waiting", "bold")
        for node in status.nodes:
            why = channel.nodes.get(node.name, "not checked yet") if node.alive else "the node does not answer"
            app.print(f"  {node.name}: {why or 'reachable'}", "yellow" if why else "")
    if view.channels:
        app.print("Only a real message shows whether it arrives: hamailctl notify test", "dim")


def readings(app: App) -> None:
    status = app.client.status()
    configured_limits = app.client.state().spec.thresholds
    all_readings = status.readings
    backup_limits = {("backup_age", job.group, job.resource): job.limits for job in status.jobs}
    limits = {name: configured_limits.get(name, measure.default) for name, measure in MEASURES.items()}
    app.print_json(ReadingsDocument(readings=all_readings, thresholds=limits))
    order = {name: place for place, name in enumerate(MEASURES)}
    table = Table("NAME", "OF", "VALUE", "WARNING", "CRITICAL", "")

    def position(reading: Reading) -> tuple[int, str, str, str]:
        return order.get(reading.measure, len(order)), reading.group, reading.resource, reading.node

    for reading in sorted(all_readings, key=position):
        own_limits = backup_limits.get((reading.measure, reading.group, reading.resource))
        table.add_row(*_cells(reading, own_limits or limits.get(reading.measure)))
    app.print_blocks(table)
    measured = {reading.measure for reading in all_readings}
    missing = [name for name in MEASURES if name not in measured]
    if missing:
        app.print(f"Not measured, or not yet: {', '.join(missing)}", "dim")


def _cells(reading: Reading, limits: Threshold | None) -> list[Text]:
    limit_texts = ["", ""]
    if limits:
        limit_texts = [limit.text if limit else "off" for limit in (limits.warning, limits.critical)]
    resource = f"{reading.group}/{reading.resource}" if reading.group else ""
    place = "@".join(filter(None, (resource, reading.node))) or "cluster"
    style = {"warning": "yellow", "critical": "bold red"}.get(reading.level, "")
    cells = (reading.measure, place, format_reading(reading), *limit_texts, reading.level)
    return [Text(cell, style) for cell in cells]


def metrics(app: App, file: Path | None) -> None:
    if file is None:
        click.echo(app.client.metrics(), nl=False)
        return
    try:
        text = app.client.metrics()
    except ControlError:
        _replace_file(app, file, render_up(False))
        raise
    _replace_file(app, file, text)


def _replace_file(app: App, file: Path, text: str) -> None:
    with app.abort_on_file_error(file, ExitCode.FAILED):
        write_metrics(file, text)


def done(app: App, options: OrderOptions, from_spare: bool) -> None:
    from hamail.disaster_recovery.backup.setting_up import stack_script

    stack_script.judge_own_run()
    node = app.client.status().node
    is_trusted = from_spare or has_mail(app.client.state(), node)
    print_order_json(app, send_order(app, options, RecordBackupRequest(from_spare=from_spare)))
    app.print("The backup is recorded.")
    if not is_trusted:
        click.echo(DOUBTFUL_REPORT.format(node=node), err=True)  # This also shows with --json.
