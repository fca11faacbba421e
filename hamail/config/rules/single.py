"""Rules for a single server, which is a cluster of one node, and for its plain disks."""

from hamail.config.problem import ProblemCollector
from hamail.core.model import group_parts
from hamail.core.model.cluster_spec import ClusterSpec, ResourceSpec
from hamail.core.model.group_parts import GroupParts

ONLY_IN_A_PAIR = "a single server has no use for this; remove it, or make a pair with `hamailctl init`"


def check_single_server(spec: ClusterSpec, problems: ProblemCollector) -> None:
    """Refuse all that would make a single server's mail depend on hamail, or that could reset the machine."""
    if not spec.is_single:
        return
    if len(spec.groups) > 1:
        problems.add(("groups",), "a single server has one group; put all resources into it")
    for name in spec.fencing:
        problems.add(("fencing", name), ONLY_IN_A_PAIR)
    for name, node in spec.nodes.items():
        if node.watchdog_device is not None:
            problems.add(("nodes", name, "watchdog_device"), ONLY_IN_A_PAIR)
    for name, group in sorted(spec.groups.items()):
        if not group.is_single:
            problems.add(("groups", name, "requires"), ONLY_IN_A_PAIR)
        for resource in group.resources:
            if not _runs_without_hamail(resource) and not _serves_no_client(resource):
                why = "on a single server, mail must start without hamail, and this resource would not"
                problems.add(("groups", name, "resources", resource.name), f"{why}; leave it to systemd")


def _runs_without_hamail(resource: ResourceSpec) -> bool:
    disk = group_parts.file_system_of(resource)
    if disk is not None:
        return disk.is_plain
    is_plain_unit = group_parts.is_unit(resource) and not group_parts.folders_of(resource)
    return is_plain_unit or group_parts.has_own_mail_agent(resource) or group_parts.is_stack(resource)


def _serves_no_client(resource: ResourceSpec) -> bool:
    return group_parts.is_scheduled(resource) or group_parts.is_dns_name(resource)


def check_plain_disks(spec: ClusterSpec, problems: ProblemCollector) -> None:
    """Require a device for each file system of a cluster of several nodes, because only a device can move."""
    if spec.is_single:
        return
    for name, group in sorted(spec.groups.items()):
        for disk in GroupParts(group).file_systems:
            if disk.is_plain:
                problems.add(("groups", name, "resources", disk.resource.name, "parameters"), "needs a `device`")
