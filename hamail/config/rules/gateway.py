"""What is pinged as the gateway must lie outside the cluster: otherwise one node would always reach it."""

from hamail.config.problem import Problems
from hamail.config.rules.cluster import numeric
from hamail.model.ports import addresses
from hamail.model.spec import ClusterSpec


def outside(spec: ClusterSpec, problems: Problems) -> None:
    if spec.gateway is None:
        return
    servers = [node for node in spec.nodes.values() if not node.witness]
    own = [text for node in servers for text in (node.address, node.second or "")]
    own += [text for group in spec.groups.values() for text in addresses(group)]
    for text in spec.gateway.addresses:
        if numeric(text) is not None and numeric(text) in map(numeric, own):
            problems.add(("gateway", "ping"), f"{text} belongs to this cluster; name a router or a machine beyond it")
