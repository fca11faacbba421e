"""The options and the help of `hamailctl backup setup`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command
from hamail.cli.usage.options import dry_run_option, yes_option
from hamail.services.backup.names import FIRST

if TYPE_CHECKING:
    from hamail.cli.app import App


EXAMPLES = (
    "hamailctl backup setup sftp:backup@vault.example.org:/srv/backups/mail",
    "hamailctl backup setup rest:https://mail@vault.example.org/mail --name offsite --every 1d --append-only",
    "hamailctl backup setup --secret kept-secret",
    "hamailctl backup setup --command './backup.sh /mnt/nas/mail'",
)
FILE = click.Path(exists=True, dir_okay=False, path_type=Path)
FOLDER = click.Path(exists=True, file_okay=False, path_type=Path)


@click.command(short_help="Set up backups on all mail servers.", epilog=format_examples(*EXAMPLES))
@click.argument("repository", default="")
@click.option("--name", default=FIRST, show_default=True, help="The resource's name. Each repository has its own.")
@click.option("--group", default="", help="Back up only this group.  [default: all that have storage]")
@click.option(
    "--every", metavar="DURATION", default="", help="The time between backups.  [default: 1h; 1d for --command]"
)
@click.option("--append-only", is_flag=True, help="Never remove old backups, because another machine does that.")
@click.option("--secret", type=FILE, help="Use this copy of a secret, as after a rebuild.")
@click.option("--ssh-key", type=FILE, help="For SFTP, use this private key instead of a new one.")
@click.option("--cacert", type=FILE, help="For REST and S3, trust this certificate authority.")
@click.option("--adopt", is_flag=True, help="Continue the backups that the repository has under this cluster's name.")
@click.option("--replace", is_flag=True, help="Give up the present repository, password or host key of this name.")
@click.option("--command", metavar="COMMAND", default="", help="For containers, the suite's own backup command.")
@click.option("--folder", type=FOLDER, help="Run COMMAND in this folder.  [default: that of the Compose project]")
@click.option("--destination", type=FOLDER, help="COMMAND writes to this folder.  [default: the one that it names]")
@dry_run_option
@yes_option
@json_command
def setup(app: App, /, **given: Any) -> None:
    """Set up regular backups to REPOSITORY. Run it as root on any mail server. Mail is not interrupted.

    REPOSITORY is a folder that all mail servers mount, or an address that starts with sftp:, rest: or s3:. Without it,
    the command completes an earlier set-up, for example for a new server.

    Passwords and keys are asked for, or taken from RESTIC_PASSWORD (for an existing repository), RESTIC_REST_PASSWORD,
    AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.

    A mail server in containers can also have its suite's own backup command run as a job. Give that with --command, on
    the active node. A run counts only if it has written to its destination, and not much less than before.
    """
    from hamail.cli.commands import backup_setup as work

    work.setup(app, **given)
