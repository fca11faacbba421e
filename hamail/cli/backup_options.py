"""What the commands for backups and restores share: the choice of group and repository, and the progress line."""

import math
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager

import click

from hamail.admin.backup.repository import Repository, read_secret
from hamail.admin.backup.store import Progress, Store, describe_store, open_store
from hamail.admin.sync.peers import own_name
from hamail.cli.app import App, ExitCode, stack_decorators
from hamail.cli.root_command_helpers import running_as_root
from hamail.cli.views import layout
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.state import ClusterState
from hamail.core.wording.render import format_two_units
from hamail.services.backup.settings import AGENT_NAME, FIRST, Policy, read_policy, secret_file
from hamail.services.job.units import join_group
from hamail.system.errors import SetupError
from hamail.system.trusted_files import trusted_path

group_option = click.option("--group", default="", help="The group, if there are several.")
group_and_repository_options = stack_decorators(
    group_option,
    click.option("--repository", "resource", metavar="NAME", default="", help="The repository, if there are several."),
)


QUIET_S = 300  # Without a terminal, a step that goes on is reported only this often.


@contextmanager
def progress_line(app: App) -> Iterator[Progress]:
    """On a terminal, keep the current step in the last line; "" clears it. Elsewhere, print a line for each step.

    A step's name is its text up to the first colon or digit.
    """
    began_s = time.monotonic()
    printed_at = dict[str, float]()

    def show(text: str) -> None:
        now_s = time.monotonic()
        step = re.split(r"[:\d]", text)[0]
        if app.json:
            return
        if layout.can_redraw():
            line = f"{text} ({format_two_units(int(now_s - began_s) * 1000)})" if text and now_s > began_s + 1 else text
            if line or app.progress_shown:
                click.echo(layout.ERASE_LINE + line[: layout.terminal_size()[0] - 1], nl=False, color=True)
            app.progress_shown = bool(line)
        elif text and now_s - printed_at.get(step, -math.inf) > QUIET_S:
            printed_at[step] = now_s
            click.echo(text, err=True)

    try:
        yield show
    finally:
        show("")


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
        state = app.client.state()
        group = choose_group(app, state, group)
        open_store(state, group, own_name())
        join_group(group)
        yield open_store(state, group, own_name()), progress  # The group may have stopped before we joined it.


def open_repository(resource: str, progress: Progress, group: GroupSpec | None = None) -> Repository:
    file = secret_file(choose_resource(group, resource)[0] if group else resource or FIRST)
    secret = read_secret(file)
    trusted_path(file)  # It can name a command, which restic would run as root.
    return Repository(secret, progress)
