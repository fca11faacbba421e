"""`hamailctl backup done`: reports to hamail that a backup has succeeded."""

import click

from hamail.cli.app import App, examples, json_option, order_options, pass_app


@click.group(short_help="Report backups to hamail.", epilog=examples("hamailctl backup done"))
def backup() -> None:
    """hamail makes no backups, but it raises an alert when the last one is too old."""


@backup.command(
    short_help="Report that a backup has succeeded.",
    epilog=examples("hamailctl backup done", 'hamailctl backup done --reason "nightly, to the NAS"'),
)
@order_options
@json_option
@pass_app
def done(app: App, reason: str, request: str) -> None:
    """Report that a backup has just succeeded. Put this at the end of your backup script, on any node.

    From then on, the alert backup-overdue is raised when the last report is older than backup_age in [thresholds],
    by default two days.
    """
    from hamail.cli.act import report
    from hamail.model.order_requests import BackupRequest

    report(app, app.client.order(BackupRequest(reason=reason, request=request)), "done")
    app.say("The backup is recorded.")
