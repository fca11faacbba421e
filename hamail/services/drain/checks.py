"""doctor's rule that each group with Postfix has a drain, and starts in the order that the drain needs."""

from hamail.core.model.resource_kinds import ResourceKind, resource_kind
from hamail.core.resource_order import all_dependencies
from hamail.registry import DRAIN_AGENT
from hamail.services.base.checks import CheckResults, Findings, check, ok, warn


@check(
    "postfix-drain",
    "whether each group with Postfix has a hamail:drain, which starts after the address, which starts after Postfix",
    "a switchover breaks off the mail under way, and idle IMAP clients do not notice it",
)
def check_drain(f: Findings) -> CheckResults:
    for name, group in sorted(f.spec.groups.items()):
        if not (servers := [r.name for r in group.resources if r.agent == "hamail:postfix"]):
            continue
        below = {r.name: all_dependencies(group.resources, r.name) for r in group.resources}
        # A Postfix that starts after an address needs that address, so that order must stay.
        addresses = [r.name for r in group.resources if resource_kind(r) is ResourceKind.ADDRESS]
        needs = {address: [s for s in servers if address not in below[s]] for address in addresses}
        last = [*addresses, *(s for s in servers if not any(s in first for first in needs.values()))]
        drains = [r.name for r in group.resources if r.agent == DRAIN_AGENT]
        steps = [
            f"add {_quoted(lacking)} to `after` of {one}"
            for one, first in (needs | dict.fromkeys(drains, last)).items()
            if (lacking := [other for other in first if other not in below[one]])
        ]
        problem = "its resources start in an order in which a move can refuse senders or delay queued mail"
        if not drains:
            problem = "has no drain, so a switchover breaks off the mail under way"
            table = f"[groups.{name}.resources.drain]"
            steps.append(f'add {table} with agent = "{DRAIN_AGENT}" and after = [{_quoted(last)}]')
        if bare := [node for node in group.nodes if (machine := f.machine(node)) and machine.lacks_nft]:
            text = f"nft is missing on {' and '.join(bare)}, so a drain cannot hold new connections"
            yield warn(name, text, "install the package nftables")
        if steps:
            yield warn(name, problem, f"in cluster.toml, {'; '.join(steps)}; then: hamailctl config apply FILE")
        elif not bare:
            yield ok(name, "has a drain for planned moves")


def _quoted(names: list[str]) -> str:
    return ", ".join(f'"{name}"' for name in names)
