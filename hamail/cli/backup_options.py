"""What the commands for backups and restores share: the choice of group and repository, and the progress line."""

import time
from collections.abc import Iterator
from contextlib import contextmanager

import click

from hamail.admin.backup.repository import Repository, read_secret
from hamail.admin.backup.store import Progress, Store, open_store
from hamail.admin.sync.peers import own_name
from hamail.cli.app import App, stack_decorators
from hamail.cli.root_command_helpers import running_as_root
from hamail.cli.views import layout
from hamail.services.backup.settings import FIRST, secret_file

group_and_repository_options = stack_decorators(
    click.option("--group", default="", help="The group, if there are several."),
    click.option("--repository", "resource", metavar="NAME", default="", help="The repository, if there are several."),
)


@contextmanager
def progress_line(app: App) -> Iterator[Progress]:
    """On a terminal, keep the current step in the last line. Elsewhere, print a line when the step has changed."""
    last = {"text": "", "at": 0.0}

    def show(text: str) -> None:
        if app.json or text == last["text"]:
            return
        last.update(text=text, at=time.monotonic())
        click.echo(text, err=True) if not layout.can_redraw() else click.echo(layout.ERASE_LINE + text, nl=False)

    app.progress_shown = layout.can_redraw() and not app.json
    try:
        yield show
    finally:
        if app.progress_shown:
            click.echo(layout.ERASE_LINE, nl=False)
        app.progress_shown = False


@contextmanager
def working_on_store(app: App, command: str, group: str) -> Iterator[tuple[Store, Progress]]:
    """Run the block as root on the active node. It does not take the store's lock."""
    with running_as_root(app, command), progress_line(app) as progress:
        state = app.client.state()
        group = group or next(iter(state.spec.groups))
        app.require_known("group", group, list(state.spec.groups))
        yield open_store(state, group, own_name()), progress


def open_repository(resource: str, progress: Progress) -> Repository:
    return Repository(read_secret(secret_file(resource or FIRST)), progress)
