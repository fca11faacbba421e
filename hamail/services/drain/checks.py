"""doctor's rule that each group with Postfix or a stack has a drain, and starts in the order that the drain needs.

A drain is the resource that lets mail under way finish before a planned move.
"""

from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.group_parts import GroupParts, has_own_agent
from hamail.core.resource_order import all_dependencies
from hamail.registry import DRAIN_AGENT
from hamail.services.base.checks import CheckResults, Findings, Scope, check, ok, warn


@check(
    "postfix-drain",
    "whether each group with Postfix has a hamail:drain, and whether a move can refuse senders",
    "a switchover breaks off the mail under way, and idle IMAP clients do not notice a move",
    Scope.PAIR,
)
def check_drain(findings: Findings) -> CheckResults:
    for name, group in sorted(findings.spec.groups.items()):
        if not _drainable_servers(group):
            continue
        without_nft = _nodes_without_nft(findings, group)
        if without_nft:
            text = f"nft is missing on {' and '.join(without_nft)}, so a drain cannot hold new connections"
            yield warn(name, text, "install the package nftables")
        edits = _missing_edits(group)
        if edits:
            problem = "has no drain, so a switchover breaks off the mail under way"
            if GroupParts(group).drains:
                problem = "its resources start in an order in which a move can refuse senders or delay queued mail"
            yield warn(name, problem, f"in cluster.toml, {'; '.join(edits)}; then: hamailctl config apply FILE")
        elif not without_nft:
            yield ok(name, "has a drain for planned moves")


@check(
    "containers-drain",
    "whether each group with a stack has a hamail:drain, which starts after the stack and its addresses",
    "a switchover breaks off the mail under way",
    Scope.PAIR,
)
def check_drain_of_stack(findings: Findings) -> CheckResults:
    for name, group in sorted(findings.spec.groups.items()):
        parts = GroupParts(group)
        if parts.stack is None:
            continue
        earlier = [*(address.resource.name for address in parts.address_resources), parts.stack.name]
        if edits := _edits_for_order(group, {drain.name: earlier for drain in parts.drains}, earlier):
            problem = "its drain starts too early" if parts.drains else "has no drain"
            remedy = f"in cluster.toml, {'; '.join(edits)}; then: hamailctl config apply FILE"
            yield warn(name, f"{problem}, so a switchover breaks off the mail under way", remedy)
        else:
            yield ok(name, "has a drain for planned moves")


def _drainable_servers(group: GroupSpec) -> list[str]:
    """Return the names of the Postfix resources that use hamail's own agent.

    A drain finds a Postfix through the settings that hamail's own agent saves, so it cannot help any other.
    """
    return [server.resource.name for server in GroupParts(group).postfix if has_own_agent(server.resource)]


def _nodes_without_nft(findings: Findings, group: GroupSpec) -> list[str]:
    nodes = []
    for node in group.nodes:
        machine = findings.machine(node)
        if machine and machine.lacks_nft:
            nodes.append(node)
    return nodes


def _missing_edits(group: GroupSpec) -> list[str]:
    """Return the changes to cluster.toml after which each address waits for Postfix or holds its clients."""
    parts = GroupParts(group)
    servers = _drainable_servers(group)
    addresses = [address.resource.name for address in parts.address_resources]
    starts_after = {resource.name: all_dependencies(group.resources, resource.name) for resource in group.resources}
    # An address with `hold_s` makes its clients wait until a service listens, so it need not start after Postfix.
    holding_clients = {resource.name for resource in group.resources if resource.parameters.get("hold_s", "0") != "0"}
    must_start_after = {}  # For each address and each drain, the resources that must start before it.
    for address in addresses:
        # A Postfix that starts after an address needs that address, so that order must stay.
        awaited = [server for server in servers if address not in starts_after[server]]
        must_start_after[address] = [] if address in holding_clients else awaited
    before_an_address = {server for earlier in must_start_after.values() for server in earlier}
    # A drain starts last. A Postfix that starts before an address is covered by naming that address.
    before_the_drain = addresses + [server for server in servers if server not in before_an_address]
    for drain in parts.drains:
        must_start_after[drain.name] = before_the_drain
    return _edits_for_order(group, must_start_after, before_the_drain)


def _edits_for_order(
    group: GroupSpec, must_start_after: dict[str, list[str]], before_the_drain: list[str]
) -> list[str]:
    """Return the changes to cluster.toml that bring about this order, and that add a drain if there is none."""
    edits = []
    for resource, earlier in must_start_after.items():
        lacking = [other for other in earlier if other not in all_dependencies(group.resources, resource)]
        if lacking:
            edits.append(f"add {_quoted(lacking)} to `after` of {resource}")
    if not GroupParts(group).drains:
        table = f"[groups.{group.name}.resources.drain]"
        edits.append(f'add {table} with agent = "{DRAIN_AGENT}" and after = [{_quoted(before_the_drain)}]')
    return edits


def _quoted(names: list[str]) -> str:
    return ", ".join(f'"{name}"' for name in names)
