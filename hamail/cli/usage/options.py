"""Define the options and arguments that several commands share.

An "order" is a command that changes the cluster. Its "preflight" is hamaild's check of whether it would work.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hamail.cli.option_values import MOVE_TIMEOUT_MS
from hamail.cli.usage.base import Decorator, current_app, json_command, stack_decorators
from hamail.services.base import companion_table
from hamail.system.text.durations import parse_duration

if TYPE_CHECKING:
    from hamail.cli.app import App


class TimestampMs(click.ParamType):  # type: ignore[type-arg]  # ParamType is generic only in newer click.
    """This parameter type converts a time such as "2026-11-24 03:00" to Unix time in milliseconds.

    With `future`, the time must lie ahead, and a time of day means its next occurrence. Otherwise a time of day means
    its last occurrence. See `parse_time`.
    """

    name = "time"

    def __init__(self, *, future: bool) -> None:
        self._future = future

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if isinstance(value, int):
            return value
        from hamail.system.text.times import parse_time

        try:
            return round(parse_time(value, datetime.now(UTC), future=self._future).timestamp() * 1000)
        except ValueError as error:
            raise click.BadParameter(str(error), ctx, param) from error


class PastTimeMs(click.ParamType):  # type: ignore[type-arg]
    """This converts a time that has passed, such as "last Friday", to Unix time in milliseconds.

    A day or a week stands for its start, or with `end` for its end. See `parse_past`.
    """

    name = "time"

    def __init__(self, *, end: bool) -> None:
        self._end = end

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if isinstance(value, int):
            return value
        from hamail.system.text.past_times import parse_past

        try:
            period = parse_past(value, datetime.now(UTC))
        except ValueError as error:
            raise click.BadParameter(str(error), ctx, param) from error
        return round((period.end if self._end else period.start).timestamp() * 1000)


def default_to_only_group(ctx: click.Context, param: click.Parameter, value: str | None) -> str | None:
    """Return the GROUP argument, or the cluster's only group if the argument was omitted (a click callback)."""
    if value is not None or ctx.resilient_parsing:
        return value
    names = [group.name for group in current_app(ctx).client.status().groups]
    if len(names) != 1:
        raise click.MissingParameter(f"Groups: {', '.join(names) or 'none'}.", ctx, param, param_hint="'GROUP'")
    return names[0]


class DurationMs(click.ParamType):  # type: ignore[type-arg]  # ParamType is generic only in newer click.
    """This parameter type converts a duration such as "300ms", "30min" or "1h30m" to milliseconds."""

    name = "duration"

    def __init__(self, *, above_zero: bool = False) -> None:
        self._above_zero = above_zero

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        try:
            duration_ms = value if isinstance(value, int) else parse_duration(value)
        except ValueError as error:
            raise click.BadParameter(str(error), ctx, param) from error
        is_typed_by_user = not isinstance(value, int)  # A default of 0 stands for an option that was left out.
        if self._above_zero and is_typed_by_user and not duration_ms:
            raise click.BadParameter(f"{value!r} would end immediately", ctx, param)
        return duration_ms


def _mark_as_mutating(context: click.Context, _: click.Parameter, value: str) -> str:
    if not context.resilient_parsing:  # click sets this during shell completion.
        current_app(context).is_mutating = True
    return value


def _bundle_order_options(command: Callable[..., None]) -> Callable[..., None]:
    """Wrap a command, so that it receives the shared options as one OrderOptions instead of one by one."""

    @wraps(command)
    def call(app: App, /, **given: Any) -> None:
        from hamail.cli.order_options import OrderOptions

        shared = {name: given.pop(name) for name in OrderOptions.__struct_fields__ if name in given}
        command(app, OrderOptions(**shared), **given)

    return call


def with_cluster_change_options(*more: Decorator) -> Decorator:
    """Return a decorator that adds --reason, --request, --json and the options in `more` to a command.

    The command receives an App and an OrderOptions as its first two arguments.
    """
    retry = "Request id of an earlier attempt, to retry it safely."
    return stack_decorators(
        click.option("--reason", metavar="TEXT", default="", help="A reason, to be kept in the history."),
        click.option("--request", metavar="ID", default="", callback=_mark_as_mutating, help=retry),
        *more,
        json_command,
        _bundle_order_options,
    )


def with_preflight_options(timeout_ms: int = MOVE_TIMEOUT_MS) -> Decorator:
    """Add the options of a command that shows preflight checks, asks for confirmation and waits for the result."""
    return stack_decorators(preflight_options, with_cluster_change_options(yes_option, wait_options(timeout_ms)))


def timeout_option(default_ms: int = MOVE_TIMEOUT_MS) -> Decorator:
    text = "Stop waiting after this long; the command still runs."
    default = f"{default_ms // 1000}s"
    return click.option(
        "--timeout",
        "timeout_ms",
        type=DurationMs(),
        default=default,
        show_default=True,
        help=text,
        callback=_stretch_default,
    )


def _stretch_default(context: click.Context, option: click.Parameter, timeout_ms: int) -> int:
    """Lengthen the default timeout in a cluster with a long `detection`, but keep one that the user has given."""
    is_default = context.get_parameter_source(option.name or "") is click.core.ParameterSource.DEFAULT
    if context.resilient_parsing or not is_default:
        return timeout_ms
    from hamail.system.patience import stretched_limit_ms

    return stretched_limit_ms(timeout_ms)


def wait_options(timeout_ms: int = MOVE_TIMEOUT_MS) -> Decorator:
    return stack_decorators(no_wait_option, timeout_option(timeout_ms))


yes_option = click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation.")
dry_run_option = click.option("--dry-run", is_flag=True, help="Show the plan, and change nothing.")
no_wait_option = click.option("--no-wait", is_flag=True, help="Return as soon as the command is accepted.")
preflight_only_option = click.option("--dry-run", is_flag=True, help="Only show the checks.")
preflight_options = stack_decorators(
    click.option("--force", is_flag=True, help="Go ahead despite warnings. This does not override a refusal."),
    preflight_only_option,
)
group_argument = click.argument("group", required=False, callback=default_to_only_group)
group_option = click.option("--group", default="", help="The group, if there are several.")
group_and_repository_options = stack_decorators(
    group_option,
    click.option("--repository", "resource", metavar="NAME", default="", help="The repository, if there are several."),
)
output_option = click.option(
    "-o", "output", type=click.Path(path_type=Path), help="Output file.  [default: standard output]"
)


service_option = click.option(
    "--service",
    "services",
    metavar="NAME",
    multiple=True,
    help="Move another service and its data with the mail: "
    f"{', '.join(companion_table.BY_NAME)}, all, none, or UNIT=FOLDER.",
)
