"""What the commands for backups and restores share: the mail store and the progress line."""

from collections.abc import Iterator
from contextlib import contextmanager

from hamail.admin.mail_store.store import Progress, Store, join_store
from hamail.cli.app import App
from hamail.cli.procedures import Terminal
from hamail.cli.root_command_helpers import running_as_root
from hamail.disaster_recovery.backup.choices import choose_group


@contextmanager
def progress_line(app: App) -> Iterator[Progress]:
    """Yield a function that shows a line of progress, and clear that line at the end.

    This is for commands that do not go through `run_procedure`, which has a progress line of its own.
    """
    terminal = Terminal(app)
    try:
        yield terminal.progress
    finally:
        terminal.progress("")


@contextmanager
def working_on_store(app: App, command: str, group: str) -> Iterator[tuple[Store, Progress]]:
    """Yield the group's mail store and a progress line. This needs root, and works only on the active node.

    The process is killed when the group stops. It does not take the store's lock.
    """
    with running_as_root(command), progress_line(app) as progress:
        yield join_store(app.client, choose_group(app.client.state(), group)), progress
