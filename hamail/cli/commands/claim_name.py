"""`hamailctl claim-name` gives a group its names in the DNS, if they have another holder or a higher epoch."""

import click
from msgspec import Struct

from hamail.cli.app import App, ExitCode, format_examples, json_command, yes_option
from hamail.registry import DNS_AGENT
from hamail.services.dns import zone
from hamail.services.dns.settings import Guard, Settings
from hamail.services.vip.provider.api import ProviderError


class ClaimDocument(Struct, frozen=True, kw_only=True):
    group: str
    claimed: dict[str, str]  # The former holder of each name that was taken.


@click.command("claim-name", epilog=format_examples("hamailctl claim-name mail"))
@click.argument("group")
@click.option("--force", is_flag=True, help="Even from a far copy, whose new mail then stays there.")
@yes_option
@json_command
def claim_name(app: App, group: str, force: bool, yes: bool) -> None:
    """Give GROUP the names of its hamail:dns resources, even if they have another holder.

    hamail never takes a name that another group, cluster or far copy holds, or that has a higher epoch. That happens
    after a cluster was rebuilt or restored. Run this as root on a mail server. The active node then points the names at
    itself within seconds.
    """
    state = app.client.state()
    app.require_known("group", group, list(state.spec.groups))
    resources = [Settings.of(r.parameters) for r in state.spec.groups[group].resources if r.agent == DNS_AGENT]
    if not resources:
        app.abort(ExitCode.USAGE, f"{group} has no resource with the agent {DNS_AGENT}")
    ours = Guard(state.spec.name, group, state.group(group).epoch)
    hint = "This needs root on a mail server"
    with app.abort_on(ExitCode.NOT_DONE, ProviderError, hint=hint):
        seen = {one: zone.held_by_others(zone.read(one), ours) for one in resources}
    held = {name: found.guards[0] for names in seen.values() for name, found in names.items()}
    for name, guard in held.items():
        app.print(f"{name} is held by {guard.holder}.")
    if not force and any(guard.far for guard in held.values()):
        why = "the far copy may have mail that this cluster lacks"
        app.abort(
            ExitCode.REFUSED, why, hint="Bring it home: hamailctl copies merge. If it is permanently lost: --force"
        )
    if held:
        app.confirm(f"Send all clients to {group} of this cluster instead?", yes)
    with app.abort_on(ExitCode.FAILED, ProviderError):
        for one, names in seen.items():
            zone.claim(one, ours, force=True, seen=names)
    app.print_json(ClaimDocument(group=group, claimed={name: guard.holder for name, guard in held.items()}))
    app.print(f"{group} holds its names{' now' * bool(held)}. To see where they point: hamailctl status")
