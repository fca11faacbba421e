"""Lists the rules that a well-formed configuration must also obey. Each records its violations as problems."""

from hamail.config import group_settings
from hamail.config.problem import ProblemCollector
from hamail.config.rules import addresses, cluster, copies, fencing, groups, names, single, stacks
from hamail.config.rules.cluster import check_gateway_is_external
from hamail.core.model.cluster_spec import ClusterSpec

RULES = (
    cluster.check_voter_count,
    single.check_single_server,
    single.check_plain_disks,
    cluster.check_timings,
    cluster.check_node_addresses,
    fencing.check_agent_names,
    fencing.check_declared_kinds,
    fencing.check_targets,
    fencing.check_executors,
    fencing.check_joint_devices,
    fencing.check_parameters,
    groups.check_group_nodes,
    groups.check_resources,
    groups.check_start_order,
    groups.check_parameters,
    groups.check_no_shared_devices,
    group_settings.check_group_references,
    groups.check_replicated_resources,
    copies.check_copies_suffice,
    fencing.check_shared_storage,
    fencing.check_required_protection,
    addresses.check_addresses,
    addresses.check_public_addresses,
    check_gateway_is_external,
)

# These rules apply only to new configurations, because a cluster must still start with a configuration that an earlier
# hamail version accepted.
RULES_FOR_NEW = (
    fencing.check_off_reports_are_reliable,
    fencing.check_disk_keys,
    fencing.check_privilege,
    fencing.check_loss_limits,
    groups.check_drbd_devices,
    groups.check_folders_of_units,
    groups.check_jobs,
    groups.check_drains,
    stacks.check_one_stack_per_node,
    names.check_names,
    cluster.check_size_limits,
    cluster.check_curly_quotes,
    group_settings.check_time_zones,
    cluster.check_fence_secrets,
    cluster.check_mail_addresses,
    addresses.check_provider_blocks,
    addresses.check_addresses_of_other_agents,
    groups.check_devices_of_other_agents,
)


def check(spec: ClusterSpec, problems: ProblemCollector) -> None:
    """Apply the rules that every configuration must obey. They skip values that the parser has already refused."""
    for rule in RULES:
        rule(spec, problems)


def check_new(spec: ClusterSpec, problems: ProblemCollector) -> None:
    """Apply the rules that only a new configuration must obey."""
    for rule in RULES_FOR_NEW:
        rule(spec, problems)
