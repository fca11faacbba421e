"""The alert for a network that is down while the nodes still hear each other over their other one."""

from collections.abc import Iterator

from hamail.model.alert import Alert, alert
from hamail.model.status import Status


def of_all(status: Status) -> Iterator[Alert]:
    """One for each network, however many pairs of nodes a cut cable separates."""
    alive = {node.name for node in status.nodes if node.alive}
    for network, other in (("first", "second"), ("second", "first")):
        pairs = [path.nodes for path in status.dead_paths if path.network == network and alive.issuperset(path.nodes)]
        if not pairs:
            continue
        suspects = set(pairs[0]).intersection(*pairs) or {node for pair in pairs for node in pair}
        between = ", and between ".join(" and ".join(pair) for pair in pairs)
        text = f"the {network} network is down between {between}; heartbeats still pass over the {other}"
        yield alert("path-down", f"{network}-network", text, network=network, nodes=" and ".join(sorted(suspects)))
