"""Which command to use when a configuration that is to be applied has other nodes than the cluster."""

from msgspec.structs import replace

from hamail.model.reason import Reason, reason
from hamail.model.spec import ClusterSpec


def other_nodes(old: ClusterSpec, new: ClusterSpec) -> tuple[Reason, ...]:
    """Empty when the name and the nodes are the same."""
    found = [reason("nodes.other_name", name=old.name)] if new.name != old.name else []
    for name in sorted({*old.nodes, *new.nodes}):
        before, after = old.nodes.get(name), new.nodes.get(name)
        if after is None:
            found.append(reason("nodes.use_remove", node=name))
        elif before is None:
            found.append(reason("nodes.use_add", node=name, address=after.address, witness=after.witness))
        elif after != before:
            moved = replace(before, address=after.address, port=after.port, second_address=after.second_address)
            found.append(reason("nodes.use_renumber" if after == moved else "nodes.use_replace", node=name))
    return (*found, reason("nodes.keep_them")) if new.nodes != old.nodes else tuple(found)
