"""In a cluster with one group, its name need not be typed."""

import click

from hamail.cli.app import App


def only_group(ctx: click.Context, param: click.Parameter, value: str | None) -> str | None:
    """The callback of an argument that is not required."""
    if value is not None or ctx.resilient_parsing:
        return value
    names = [group.name for group in ctx.ensure_object(App).client.status().groups]
    if len(names) != 1:
        raise click.MissingParameter(f"Groups: {', '.join(names) or 'none'}.", ctx, param, param_hint="'GROUP'")
    return names[0]


def group_or_resource(app: App, word: str) -> tuple[str, str]:
    """Group and resource for a lone word: `restart postfix`. The name of the group wins."""
    groups = app.client.status().groups
    if len(groups) == 1 and word != groups[0].name and word in groups[0].resources:
        return groups[0].name, word
    return word, ""
