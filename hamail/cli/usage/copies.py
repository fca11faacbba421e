"""The options and the help of `hamailctl copies`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import LazyCommands, current_app, format_examples, json_option, stack_decorators
from hamail.cli.usage.options import timeout_option, wait_options, with_cluster_change_options, yes_option

if TYPE_CHECKING:
    from hamail.cli.app import App
    from hamail.cli.order_options import OrderOptions


SEED_TIMEOUT_MS = 3_600_000


@click.group(
    invoke_without_command=True,
    commands=LazyCommands({"verify": "hamail.cli.usage.copies_verify:verify"}),
    epilog=format_examples("hamailctl copies", "hamailctl copies seed mail n2"),
)
@json_option
@click.pass_context
def copies(context: click.Context) -> None:
    """Show the role, state and lag of every copy. Only a current copy has all acknowledged writes.

    The commands below act on the copies of disks and databases. Those for a far copy are under `hamailctl far`.
    """
    if context.invoked_subcommand is not None:
        return
    from hamail.cli.commands import copies as work

    work.copies(current_app(context))


copy_arguments = stack_decorators(
    click.argument("group"),
    click.argument("node"),
    click.argument("resource", default=""),
    with_cluster_change_options(),
)


@copies.command(epilog=format_examples('hamailctl copies suspend mail n2 --reason "disk swap"'))
@timeout_option()
@copy_arguments
def suspend(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Stop the copies of GROUP on NODE, or only that of RESOURCE. NODE cannot take over until they are resumed."""
    from hamail.cli.commands import copies as work

    work.suspend(app, options, **given)


@copies.command(epilog=format_examples("hamailctl copies resume mail n2"))
@copy_arguments
def resume(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Let the suspended copies of GROUP on NODE catch up again."""
    from hamail.cli.commands import copies as work

    work.resume(app, options, **given)


@copies.command(
    epilog=format_examples("hamailctl copies seed mail n2", "hamailctl copies seed mail n2 database --no-wait")
)
@yes_option
@wait_options(SEED_TIMEOUT_MS)
@copy_arguments
def seed(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Replace the copies of GROUP on NODE, or only that of RESOURCE, with the primary's data.

    The former data of a database is kept in a folder beside it. A DRBD disk is overwritten: first save what you need.
    """
    from hamail.cli.commands import copies as work

    work.seed(app, options, **given)


@copies.command(epilog=format_examples('hamailctl copies use mail n2 --reason "n1 has burnt down"'))
@yes_option
@copy_arguments
def use(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Start GROUP on NODE although its copy is old. ALL DATA THAT THE COPY LACKS IS LOST.

    Use this only if the node with the current data will not be back in time. That node is fenced first. If it returns,
    its data is left untouched until you seed it, so that you can still save the missing mail from it.
    """
    from hamail.cli.commands import copies as work

    work.use(app, options, **given)
