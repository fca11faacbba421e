"""What the commands for backups and restores share: the choice of group and repository, and the progress line."""

from collections.abc import Iterator
from contextlib import contextmanager

import click

from hamail.admin.backup.repository import Repository, read_secret
from hamail.admin.mail_store.store import Progress, Store, describe_store, join_store
from hamail.cli.app import App, ExitCode, stack_decorators
from hamail.cli.procedures import Terminal
from hamail.cli.root_command_helpers import running_as_root
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.state import ClusterState
from hamail.services.backup.settings import AGENT_NAME, FIRST, Policy, read_policy, secret_file
from hamail.system.errors import SetupError
from hamail.system.trusted_files import trusted_path

group_option = click.option("--group", default="", help="The group, if there are several.")
group_and_repository_options = stack_decorators(
    group_option,
    click.option("--repository", "resource", metavar="NAME", default="", help="The repository, if there are several."),
)


@contextmanager
def progress_line(app: App) -> Iterator[Progress]:
    """Show the progress of a command that is no procedure, and clear it at the end."""
    terminal = Terminal(app)
    try:
        yield terminal.progress
    finally:
        terminal.progress("")


def choose_group(app: App, state: ClusterState, group: str) -> str:
    """Return the named group, or else the only one that has storage."""
    candidates = [name for name in state.spec.groups if describe_store(state, name).mounts] or list(state.spec.groups)
    if not group and len(candidates) != 1:
        app.abort(ExitCode.USAGE, f"choose a group with --group; groups: {', '.join(candidates) or 'none'}")
    app.require_known("group", group or candidates[0], list(state.spec.groups))
    return group or candidates[0]


def choose_resource(group: GroupSpec, resource: str) -> tuple[str, Policy]:
    """Return the name and policy of the named repository, or else of the group's first one."""
    known = {one.name: one.parameters for one in group.resources if one.agent == AGENT_NAME}
    name = resource or (FIRST if FIRST in known else next(iter(known), FIRST))
    if known and name not in known:
        raise SetupError(f"{group.name} has no repository {name!r}; repositories: {', '.join(known)}")
    # Backups stay within reach after their resource was removed, but nothing says any longer which may expire.
    return name, read_policy(known.get(name, {"expire": "false"}))


@contextmanager
def working_on_store(app: App, command: str, group: str) -> Iterator[tuple[Store, Progress]]:
    """Run the block as root on the active node, and die when the group stops. It does not take the store's lock."""
    with running_as_root(app, command), progress_line(app) as progress:
        yield join_store(app.client, choose_group(app, app.client.state(), group)), progress


def open_repository(resource: str, progress: Progress, group: GroupSpec | None = None) -> Repository:
    file = secret_file(choose_resource(group, resource)[0] if group else resource or FIRST)
    secret = read_secret(file)
    trusted_path(file)  # It can name a command, which restic would run as root.
    return Repository(secret, progress)
