"""The options and the help of `hamailctl config`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command
from hamail.cli.usage.options import with_cluster_change_options, yes_option

if TYPE_CHECKING:
    from hamail.cli.app import App
    from hamail.cli.order_options import OrderOptions

interrupt_option = click.option(
    "--interrupt", is_flag=True, help="Also restart changed resources and stop removed ones, without asking."
)


@click.group(epilog=format_examples("hamailctl config check /etc/hamail/cluster.toml"))
def config() -> None:
    """The configuration of the cluster: one TOML file, the same on every node."""


@config.command(epilog=format_examples("hamailctl config check /etc/hamail/cluster.toml"))
@click.argument("file", type=click.Path(path_type=Path))
@json_command
def check(app: App, /, **given: Any) -> None:
    """Check FILE; nothing is changed. Works without a running hamaild.

    If hamaild runs, every mail server checks whether it could use FILE: its agents, its [allow], its interfaces, and
    whether it could start what FILE changes. Nodes that do not answer in time are listed. Without hamaild, the
    parameters of hamail's own agents are checked, but not whether their devices and files exist.
    """
    from hamail.cli.commands import config as work

    work.check(app, **given)


@config.command(epilog=format_examples('hamailctl config apply /etc/hamail/cluster.toml --reason "longer timeouts"'))
@click.argument("file", type=click.Path(path_type=Path))
@with_cluster_change_options(yes_option, interrupt_option)
def apply(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Make FILE the configuration of the whole cluster, after showing the changes and their effects.

    Changes that interrupt nothing take effect at once. For a restart or a stop you are asked separately; --yes does not
    answer that question, --interrupt does.
    """
    from hamail.cli.commands import config as work

    work.apply(app, options, **given)


@config.command(epilog=format_examples("hamailctl config show > cluster.toml", "hamailctl config show --revision 3"))
@click.option("--revision", "number", type=click.IntRange(min=1), help="Show this earlier revision.")
@json_command
def show(app: App, /, **given: Any) -> None:
    """Print the applied configuration as it was written."""
    from hamail.cli.commands import config as work

    work.show(app, **given)


@config.command(epilog=format_examples("hamailctl config activate mail"))
@click.argument("group")
@with_cluster_change_options(yes_option)
def activate(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Make GROUP run as configured: restart what has changed, stop what was removed, start what is missing.

    Use it if you said no to a restart when you applied the configuration, or after fixing a resource that did not
    start. Resources that have not changed keep running, unless they depend on storage that has.
    """
    from hamail.cli.commands import config as work

    work.activate(app, options, **given)


@config.command(
    epilog=format_examples(
        "hamailctl config diff                     # what the last change was",
        "hamailctl config diff cluster.toml        # what this file would change",
        "hamailctl config diff 3 5",
    )
)
@click.argument("old", required=False)
@click.argument("new", required=False)
@json_command
def diff(app: App, /, **given: Any) -> None:
    """Compare two revisions, or a file with the applied configuration.

    OLD and NEW are revision numbers or files. Without arguments, it compares the current revision with the previous
    one. A single number or file is compared with the current revision.
    """
    from hamail.cli.commands import config as work

    work.diff(app, **given)


@config.command(epilog=format_examples("hamailctl config history"))
@json_command
def history(app: App) -> None:
    """List the kept revisions: when, by whom and why each was applied."""
    from hamail.cli.commands import config as work

    work.history(app)


@config.command(
    epilog=format_examples("hamailctl config rollback", 'hamailctl config rollback 3 --reason "wrong address"')
)
@click.argument("revision", required=False, type=click.IntRange(min=1))
@with_cluster_change_options(yes_option, interrupt_option)
def rollback(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Apply an earlier revision again, as a new one. Without REVISION: the one before the last change."""
    from hamail.cli.commands import config as work

    work.rollback(app, options, **given)


@config.command(epilog=format_examples("hamailctl config edit", "EDITOR=nano hamailctl config edit"))
@with_cluster_change_options(yes_option, interrupt_option)
def edit(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Open the applied configuration in $EDITOR, check it, show the changes and apply them.

    If there are problems, you can edit the file again. It is applied completely or not at all.
    """
    from hamail.cli.commands import config as work

    work.edit(app, options, **given)
