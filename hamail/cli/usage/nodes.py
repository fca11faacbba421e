"""The options and the help of `hamailctl node`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import LazyCommands, format_examples, json_command, stack_decorators
from hamail.cli.usage.options import with_cluster_change_options, yes_option

if TYPE_CHECKING:
    from hamail.cli.app import App
    from hamail.cli.order_options import OrderOptions


def _parse_plugs(
    _context: click.Context, _option: click.Parameter, given: tuple[str, ...]
) -> dict[str, tuple[str, ...]]:
    plugs_by_device: dict[str, tuple[str, ...]] = {}
    for text in given:
        device, _, plug = text.partition("=")
        if not device or not plug:
            raise click.BadParameter(f"{text!r} is not DEVICE=PLUG, as in pdu=3")
        plugs_by_device[device] = (*plugs_by_device.get(device, ()), plug)
    return plugs_by_device


address_options = stack_decorators(
    click.option("--address", metavar="IP", help="The address at which the other nodes reach it."),
    click.option("--port", type=click.IntRange(1, 65_535), help="The port of its hamaild."),
    click.option("--second-address", metavar="IP", help='Its address in a second network; "" for none.'),
    click.option("--site", metavar="NAME", help='The name of its data centre; "" for none.'),
    click.option("--public-address", metavar="IP", help='Where the Internet reaches it, or "IPV4 IPV6"; "" for none.'),
)
hardware_options = stack_decorators(
    click.option(
        "--plug",
        "plugs",
        metavar="DEVICE=PLUG",
        multiple=True,
        callback=_parse_plugs,
        help="Its plug on a fence device. Repeat it for each device and each power supply.",
    ),
    click.option(
        "--watchdog-device",
        metavar="PATH",
        help='Its watchdog device. Default: as on the existing servers; "" for none.',
    ),
    click.option(
        "--virtual/--physical", default=None, help="Whether it is a virtual machine. Default: as the existing servers."
    ),
)
node_change_options = stack_decorators(
    click.option(
        "--file",
        type=click.Path(path_type=Path),
        help="The whole configuration after the change, if the options cannot express it.",
    ),
    click.option("--dry-run", is_flag=True, help="Only show what would change."),
    click.option("--force", is_flag=True, help="Go ahead despite warnings."),
    with_cluster_change_options(yes_option),
)


@click.group(
    commands=LazyCommands({name: f"hamail.cli.usage.local_machine:{name}" for name in ("erase", "reset")}),
    epilog=format_examples("hamailctl node add n4 --address 10.0.0.14 --plug pdu=3", "hamailctl node remove n1"),
)
def node() -> None:
    """Change the nodes while mail runs, one at a time. Run it on a mail server.

    Each command shows what it would change and asks first. Fence devices and groups are updated in the same step.
    Only `erase` and `reset` are different: they change the machine on which you run them.
    """


@node.command(
    epilog=format_examples(
        "hamailctl node add n4 --address 10.0.0.14 --plug pdu=3", "hamailctl node add w2 --address 10.0.0.20 --witness"
    )
)
@click.argument("name")
@address_options
@click.option("--witness", is_flag=True, help="Add a witness, which only votes.")
@click.option("--group", "groups", metavar="GROUP", multiple=True, help="A group that it may run. Default: all.")
@click.option("--no-group", is_flag=True, help="Do not put it into any group yet.")
@hardware_options
@node_change_options
def add(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Add the machine NAME. It votes only after it has joined and caught up; `node remove` cancels that."""
    from hamail.cli.commands import nodes as work

    work.add(app, options, **given)


@node.command(epilog=format_examples('hamailctl node remove n1 --reason "end of its lease"'))
@click.argument("name")
@node_change_options
def remove(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Remove the node NAME. It must not run a group. Its certificate and its key for sync stop working."""
    from hamail.cli.commands import nodes as work

    work.remove(app, options, **given)


@node.command(epilog=format_examples("hamailctl node replace n2", "hamailctl node replace n3 --address 192.0.2.7"))
@click.argument("name")
@address_options
@hardware_options
@click.option(
    "--i-know-it-is-off",
    "typed",
    metavar="NAME",
    default="",
    help="Repeat its name here to confirm that it is off, if it was not fenced.",
)
@node_change_options
def replace(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Replace NAME, which must be off, with a new machine. The old certificate and key for sync stop working."""
    from hamail.cli.commands import nodes as work

    work.replace(app, options, **given)


@node.command(
    epilog=format_examples("hamailctl node renumber n2 --address 10.0.1.12", "hamailctl node renumber n2 --port 7500")
)
@click.argument("name")
@address_options
@node_change_options
def renumber(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Give NAME other addresses, port or site. Add an address to the machine first, next to the old one."""
    from hamail.cli.commands import nodes as work

    work.renumber(app, options, **given)


@node.command(name="list", epilog=format_examples("hamailctl node list"))
@json_command
def list_command(app: App) -> None:
    """List the nodes with their addresses, and show which of them vote."""
    from hamail.cli.commands import nodes as work

    work.list_command(app)


@node.command("status", epilog=format_examples("hamailctl node status"))
@json_command
def node_status(app: App) -> None:
    """Show the role, state, watchdog and fence devices of each node."""
    from hamail.cli.commands import nodes as work

    work.node_status(app)
