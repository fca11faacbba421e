"""`hamailctl claim-name` lets a group take over its DNS names from another holder, such as a former cluster."""

from msgspec import Struct

from hamail.admin.name_claim import NameClaim
from hamail.cli.app import App


class ClaimDocument(Struct, frozen=True, kw_only=True):
    group: str
    claimed: dict[str, str]  # The former holder of each name that was taken.


def claim_name(app: App, group: str, force: bool, yes: bool) -> None:
    app.require_known("group", group, list(app.client.state().spec.groups))
    claim = NameClaim(app.client, group)
    holders = claim.holders
    for name, holder in holders.items():
        app.print(f"{name} is held by {holder}.")
    if not force:
        claim.refuse_to_take_from_far_copy()
    if holders:
        app.confirm(f"Send all clients to {group} of this cluster instead?", yes)
    claim.carry_out()
    app.print_json(ClaimDocument(group=group, claimed=holders))
    result = f"{group} holds its names now" if holders else f"{group} holds its names"
    app.print(f"{result}. To see where they point: hamailctl status")
