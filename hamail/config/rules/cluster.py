"""Rules for the cluster as a whole: voters, timings, addresses, size limits, secrets and stray typographic quotes."""

from collections.abc import Iterator

from hamail.config.problem import KeyPath, ProblemCollector
from hamail.config.toml_reader import IPAddress, parse_ip, refuse_curly_quotes
from hamail.core import timing
from hamail.core.model import cluster_spec as c
from hamail.core.model.cluster_spec import GROUPS_MAX, RESOURCES_MAX, ClusterSpec
from hamail.core.wording import render_reason
from hamail.system.text.names import is_always_refused_secret, looks_secret

VOTERS_MIN = 3
VOTERS_MAX = 7


def check_voter_count(spec: ClusterSpec, problems: ProblemCollector) -> None:
    count = len(spec.nodes)
    if count <= 1:
        return
    if count < VOTERS_MIN:
        problems.add(
            ("nodes",),
            f"{count} nodes: the loss of one would leave no majority; "
            "add a witness (a small third machine that only votes)",
        )
    elif count > VOTERS_MAX:
        problems.add(("nodes",), f"{count} nodes: at most {VOTERS_MAX}, as every decision waits for a majority of them")


def check_timings(spec: ClusterSpec, problems: ProblemCollector) -> None:
    for key, reason in timing.setting_problems(spec.detection_ms, spec.watchdog_timeout_s).items():
        problems.add(("cluster", key), render_reason(reason))


def check_node_addresses(spec: ClusterSpec, problems: ProblemCollector) -> None:
    """Require a unique, numeric IP address for each node, and one IP version for all second addresses."""
    node_by_address: dict[IPAddress, str] = {}
    for name, key, text in _node_address_entries(spec):
        path = ("nodes", name, key)
        address = parse_ip(text)
        if address is None:
            problems.add(path, f"{text!r} is not a numeric IP address; a cluster must not wait for name servers")
        elif address.is_unspecified or address.is_multicast:
            problems.add(path, f"{text} is not the address of one machine")
        elif address in node_by_address:
            problems.add(path, f"{text} is also the address of {node_by_address[address]}")
        else:
            node_by_address[address] = name
    second_addresses = {}
    for name, node in sorted(spec.nodes.items()):
        if second := parse_ip(node.optional_second_address or ""):
            second_addresses[name] = second
    first_node = next(iter(second_addresses), "")
    for name, address in second_addresses.items():
        if address.version != second_addresses[first_node].version:
            why = (
                f"is an IPv{address.version} address, but that of {first_node} is not: they could not reach each other"
            )
            problems.add(("nodes", name, "second_address"), why)


def _node_address_entries(spec: ClusterSpec) -> list[tuple[str, str, str]]:
    """Return (node, key, address) for every address of every node."""
    entries = []
    for name, node in sorted(spec.nodes.items()):
        if node.address:
            entries.append((name, "address", node.address))
        if node.optional_second_address:
            entries.append((name, "second_address", node.optional_second_address))
    return entries


def nodes_by_address(spec: ClusterSpec) -> dict[IPAddress, str]:
    names = {parse_ip(text): name for name, _, text in _node_address_entries(spec)}
    return {address: name for address, name in names.items() if address is not None}


def reserved_addresses(spec: ClusterSpec) -> list[str]:
    """Return the floating addresses that may be neither a node's public address nor the gateway.

    This covers fewer agents than `GroupParts` does, because a configuration that was accepted must stay valid.
    """
    addresses = []
    for group in spec.groups.values():
        for resource in group.resources:
            if resource.agent.endswith((":vip", ":IPaddr2")):
                listed = resource.parameters.get("address", resource.parameters.get("ip", ""))
                addresses += [word.partition("/")[0] for word in listed.split()]
    return addresses


def check_gateway_is_external(spec: ClusterSpec, problems: ProblemCollector) -> None:
    """Refuse a gateway ping target that is an address of this cluster.

    The node that has this address could always reach it, even with a broken network.
    """
    if spec.gateway is None:
        return
    servers = [node for node in spec.nodes.values() if not node.witness]
    cluster_addresses: list[str] = []
    for node in servers:
        cluster_addresses += [node.address, node.optional_second_address or "", *node.public_addresses]
    cluster_addresses += reserved_addresses(spec)
    for text in spec.gateway.addresses:
        if parse_ip(text) is not None and parse_ip(text) in map(parse_ip, cluster_addresses):
            problems.add(("gateway", "ping"), f"{text} belongs to this cluster; name a router or a machine beyond it")


def check_mail_addresses(spec: ClusterSpec, problems: ProblemCollector) -> None:
    """Refuse a notification channel whose sender or recipient address has a misplaced dot."""
    if not spec.notify:
        return
    for name, channel in spec.notify.channels.items():
        if isinstance(channel, c.MailChannel):
            for key, address in (("from", channel.sender), *(("to", address) for address in channel.to)):
                if address and (why := c.mail_address_dot_problem(address)):
                    problems.add(("notify", "mail", name, key), why)


def check_size_limits(spec: ClusterSpec, problems: ProblemCollector) -> None:
    """Refuse a configuration with more groups or resources than a node's executor accepts."""
    if len(spec.groups) > GROUPS_MAX:
        problems.add(("groups",), f"{len(spec.groups)} groups are more than the {GROUPS_MAX} that a cluster can have")
    for name, group in sorted(spec.groups.items()):
        if len(group.resources) > RESOURCES_MAX:
            why = f"{len(group.resources)} resources are more than the {RESOURCES_MAX} that a group can have"
            problems.add(("groups", name, "resources"), why)


# Secrets do not belong in cluster.toml, which every node keeps and every local user can read.


def secret_file_advice(key: str) -> str:
    return f"a secret must not be written here; use secret_files = {{ {key} = FILE }}"


def check_fence_secrets(spec: ClusterSpec, problems: ProblemCollector) -> None:
    """Refuse a new configuration whose fence parameters contain a secret that older hamail releases allowed there.

    Secrets that no release has allowed are refused by `fencing.check_parameters`.
    """
    for name, device in sorted(spec.fencing.items()):
        for key in formerly_accepted_secrets(device.parameters):
            problems.add(("fencing", name, "parameters", key), secret_file_advice(key))


def formerly_accepted_secrets(parameters: dict[str, str]) -> list[str]:
    """Return the names of the parameters that look like secrets, but that older hamail releases accepted."""
    return [key for key in sorted(parameters) if looks_secret(key) and not is_always_refused_secret(key)]


def check_curly_quotes(spec: ClusterSpec, problems: ProblemCollector) -> None:
    """Refuse curly quotes in values that are passed to agents.

    TOML does not treat them as quotes, so `{ ip = "pdu”, username = “jo" }` silently has one parameter instead of two.
    """
    refuse_curly_quotes(agent_values(spec), problems)


def agent_values(spec: ClusterSpec) -> Iterator[tuple[KeyPath, str]]:
    """Yield every value that is passed on to an agent, with its path."""
    for name, device in spec.fencing.items():
        for table, entries in (("parameters", device.parameters), ("secret_files", device.secret_files)):
            yield from ((("fencing", name, table, key), value) for key, value in entries.items())
        for node in device.targets:
            yield from ((("fencing", name, "targets", node), plug) for plug in device.plugs(node))
    for group in spec.groups.values():
        for resource in group.resources:
            path = ("groups", group.name, "resources", resource.name, "parameters")
            yield from (((*path, key), value) for key, value in resource.parameters.items())
