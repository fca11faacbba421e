"""What a configuration must obey beyond its shape. Each rule notes every breach with its place and reason."""

from hamail.config import placement
from hamail.config.problem import Problems
from hamail.config.rules import addresses, cluster, fencing, groups, limits, protection, replication, typography
from hamail.config.rules.gateway import outside
from hamail.model.spec import ClusterSpec

RULES = (
    cluster.voters,
    cluster.timings,
    cluster.node_addresses,
    fencing.agents,
    fencing.targets,
    fencing.executors,
    fencing.together,
    fencing.parameters,
    groups.members,
    groups.resources,
    groups.order,
    groups.parameters,
    groups.shared_devices,
    placement.other_groups,
    replication.resources,
    protection.shared_storage,
    protection.requirement,
    addresses.floating,
    outside,
)

# Versions before have accepted what these refuse. A cluster that has it must still start after an upgrade.
RULES_FOR_NEW = (fencing.proofs, replication.drbd_devices, limits.sizes, typography.quotes, placement.zones)


def check(spec: ClusterSpec, problems: Problems) -> None:
    """Stand-ins of values that were refused before (empty texts, no entries) are passed over in silence."""
    for rule in RULES:
        rule(spec, problems)


def check_new(spec: ClusterSpec, problems: Problems) -> None:
    """What only a configuration that is not in use yet must obey."""
    for rule in RULES_FOR_NEW:
        rule(spec, problems)
