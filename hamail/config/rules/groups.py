"""Rules for groups and their resources: nodes, agents, start order, parameters and replication."""

import re

from hamail.config.problem import ProblemCollector, dotted
from hamail.config.toml_reader import did_you_mean_hint, path_problem
from hamail.core import resource_order
from hamail.core.model.cluster_spec import ClusterSpec, GroupSpec, ResourceSpec
from hamail.core.model.counterparts import counterpart_of
from hamail.core.model.group_parts import (
    GroupParts,
    folders_of,
    is_far_copy,
    is_file_system,
    is_job,
    is_mirror,
    is_own_file_system,
    is_scheduled,
    own_service_of,
)
from hamail.system.text.names import is_always_refused_secret

# Matches an agent in the form provider:type, such as hamail:postfix.
_AGENT = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}:[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}")
# Matches a device as /etc/fstab names it, such as LABEL=mail.
_FSTAB_TAG = re.compile(r'(UUID|LABEL|PARTUUID|PARTLABEL|ID)="?([^"]+)"?', re.IGNORECASE)
_PATH_PARAMETERS = ("device", "directory")


def check_group_nodes(spec: ClusterSpec, problems: ProblemCollector) -> None:
    for name, group in sorted(spec.groups.items()):
        path = ("groups", name, "nodes")
        for node in group.nodes:
            if node not in spec.nodes:
                problems.add(path, f"no node is called {node!r}{did_you_mean_hint(node, tuple(spec.nodes))}")
            elif spec.nodes[node].witness:
                problems.add(path, f"{node} is a witness: it votes and never runs a group")


def check_resources(spec: ClusterSpec, problems: ProblemCollector) -> None:
    """Require nodes and resources in each group, and the form provider:type for each agent."""
    for name, group in sorted(spec.groups.items()):
        if not group.nodes:
            problems.add(("groups", name, "nodes"), "names no node that may run the group")
        if not group.resources:
            problems.add(("groups", name, "resources"), "there is nothing in this group")
        for resource in group.resources:
            if resource.agent and not _AGENT.fullmatch(resource.agent):
                short = resource.agent.removeprefix("ocf:")
                hint = f" (did you mean {short!r}?)" if _AGENT.fullmatch(short) else ", as in hamail:postfix"
                problems.add(
                    ("groups", name, "resources", resource.name, "agent"),
                    f"{resource.agent!r} is not of the form provider:type{hint}",
                )


def check_start_order(spec: ClusterSpec, problems: ProblemCollector) -> None:
    """Refuse `after` lists that name an unknown resource or form a cycle."""
    for name, group in sorted(spec.groups.items()):
        if _report_unknown_dependencies(group, problems):
            continue
        try:
            resource_order.start_batches(group.resources)
        except ValueError as error:
            problems.add(("groups", name, "resources"), f"{error}; none of them could ever start")


def _report_unknown_dependencies(group: GroupSpec, problems: ProblemCollector) -> bool:
    """Report each `after` entry that is unknown or names its own resource. Return True if there was one."""
    names = tuple(resource.name for resource in group.resources)
    has_problem = False
    for resource in group.resources:
        path = ("groups", group.name, "resources", resource.name, "after")
        for other in resource.after:
            if other == resource.name:
                problems.add(path, f"{other} cannot wait for itself")
            elif other not in names:
                problems.add(path, f"no resource of this group is called {other!r}{did_you_mean_hint(other, names)}")
            else:
                continue
            has_problem = True
    return has_problem


def check_parameters(spec: ClusterSpec, problems: ProblemCollector) -> None:
    """Refuse secrets in parameters, and a hamail:filesystem whose device or directory is not an absolute path."""
    for name, group in sorted(spec.groups.items()):
        for resource in group.resources:
            path = ("groups", name, "resources", resource.name, "parameters")
            for key, value in sorted(resource.parameters.items()):
                if is_always_refused_secret(key):
                    problems.add(
                        (*path, key), "a secret must not be written here; give the agent a file that only root reads"
                    )
                elif is_own_file_system(resource) and key == "device" and (tag := _FSTAB_TAG.fullmatch(value)):
                    tag_name, tag_value = tag.groups()
                    link = f"/dev/disk/by-{tag_name.lower()}/{tag_value}"
                    problems.add((*path, key), f"{value!r} only works in fstab; write {link!r}")
                elif is_own_file_system(resource) and key in _PATH_PARAMETERS and (why := path_problem(value)):
                    problems.add((*path, key), why)


def check_no_shared_devices(spec: ClusterSpec, problems: ProblemCollector) -> None:
    """Refuse two file systems of the cluster that have the same device or the same mount point."""
    resource_by_value: dict[tuple[str, str], str] = {}
    for name, group in sorted(spec.groups.items()):
        for resource in group.resources:
            if not is_own_file_system(resource):
                continue
            path = ("groups", name, "resources", resource.name)
            for key in _PATH_PARAMETERS:
                value = resource.parameters.get(key)
                if value is None:
                    continue
                other = resource_by_value.setdefault((key, value.rstrip("/")), dotted(path))
                if other != dotted(path):
                    problems.add((*path, "parameters", key), f"{value} is also the {key} of {other}")


def check_devices_of_other_agents(spec: ClusterSpec, problems: ProblemCollector) -> None:
    """Refuse a disk that another agent mounts if a second group has it too, because two nodes could mount it."""
    disks = [(group, disk) for _, group in sorted(spec.groups.items()) for disk in GroupParts(group).file_systems]
    for group, disk in disks:
        # Check only shared disks that another agent mounts. Those have a "counterpart", which is the equivalent
        # resource with hamail's own agent.
        if not group.shared_storage or counterpart_of(disk.resource) is None:
            continue
        rivals = [other.name for other, its_disk in disks if other is not group and its_disk.device == disk.device]
        if rivals:
            path = ("groups", group.name, "resources", disk.resource.name, "parameters", "device")
            problems.add(path, f"group {rivals[0]} mounts {disk.device} too")


def check_jobs(spec: ClusterSpec, problems: ProblemCollector) -> None:
    """Refuse a job that has no schedule or no place for its record, or that could hold up its group."""
    all_resources = [resource for group in spec.groups.values() for resource in group.resources]
    units = [resource.parameters.get("unit", "").removesuffix(".service") for resource in all_resources]
    for name, group in sorted(spec.groups.items()):
        for job in filter(is_scheduled, group.resources):
            path = ("groups", name, "resources", job.name)
            if job.critical:
                problems.add((*path, "critical"), "a job never moves its group: remove `critical`")
            if not any(map(is_file_system, group.resources)):
                problems.add(path, f"a job records its runs on its group's file system, and {name} has none")
            for other in resource_order.direct_dependents(group.resources, job.name):
                problems.add((*path[:-1], other.name, "after"), f"{job.name} is a job, and nothing can wait for a job")
            if is_far_copy(job) and sum(map(is_far_copy, group.resources)) > 1:
                problems.add(path, "a group can have only one far copy")
            if job.parameters.get("at") and job.parameters.get("every"):
                problems.add((*path, "parameters"), "has both `at` and `every`; remove one of them")
            # Backups and far copies are scheduled too, but the remaining rules are only for hamail:job.
            if not is_job(job):
                continue
            if not job.parameters.get("at") and not job.parameters.get("every"):
                problems.add((*path, "parameters"), 'needs either `at`, such as "03:30", or `every`, such as "1h"')
            unit = job.parameters.get("unit", "").removesuffix(".service")
            if unit and units.count(unit) > 1:
                problems.add((*path, "parameters", "unit"), f"another resource uses {unit} too")


def check_drains(spec: ClusterSpec, problems: ProblemCollector) -> None:
    """Refuse a second drain in a group, and a drain that could hold up its group."""
    for name, group in sorted(spec.groups.items()):
        path = ("groups", name, "resources")
        for number, drain in enumerate(GroupParts(group).drains):
            if number:
                problems.add(
                    (*path, drain.name), "a group needs only one drain, which covers all its Postfix instances"
                )
            if drain.critical:
                problems.add((*path, drain.name, "critical"), "a drain never moves its group: remove `critical`")
            for other in resource_order.direct_dependents(group.resources, drain.name):
                problems.add((*path, other.name, "after"), f"{drain.name} is a drain, and nothing can wait for a drain")


_DRBD_DEVICE = re.compile(r"/dev/drbd[0-9]+")


def check_replicated_resources(spec: ClusterSpec, problems: ProblemCollector) -> None:
    for name, group in sorted(spec.groups.items()):
        for resource in group.resources:
            if resource.replication is None:
                continue
            path = ("groups", name, "resources", resource.name)
            service = own_service_of(resource)
            if service is not None and service.single_copy_only and len(group.nodes) > 2:
                problems.add((*path, "agent"), f"{resource.agent} works with two nodes; {name} has {len(group.nodes)}")
            for node in resource.replication.delays_ms:
                if is_mirror(resource):
                    problems.add((*path, "delay"), "a DRBD disk cannot lag; only databases can")
                elif node not in group.nodes:
                    problems.add(
                        (*path, "delay"), f"{node!r} is not a node of {name}{did_you_mean_hint(node, group.nodes)}"
                    )
            if resource.after:
                problems.add((*path, "after"), "a copy also runs where the rest of its group does not: remove `after`")
            if not resource.critical:
                problems.add((*path, "critical"), "a replicated resource is always critical")


def check_folders_of_units(spec: ClusterSpec, problems: ProblemCollector) -> None:
    """Require that a service's `folders` come from a hamail:filesystem, and move with only one group.

    Only hamail's own agent unmounts these folders together with their storage.
    """
    groups_by_folder: dict[str, str] = {}
    for name, group in sorted(spec.groups.items()):
        storages = {resource.name for resource in group.resources if is_own_file_system(resource)}
        for resource in filter(folders_of, group.resources):
            path = ("groups", name, "resources", resource.name, "parameters", "folders")
            if storages.isdisjoint(resource_order.all_dependencies(group.resources, resource.name)):
                problems.add(path, "they come from the storage, so name the group's hamail:filesystem in `after`")
            for folder in folders_of(resource):
                if groups_by_folder.setdefault(folder, name) != name:
                    problems.add(path, f"{folder} moves with the group {groups_by_folder[folder]} already")


def check_drbd_devices(spec: ClusterSpec, problems: ProblemCollector) -> None:
    """Refuse a file system on a DRBD device that has no hamail:drbd resource.

    Without that resource, a failover could mount an outdated replica.
    """
    for name, group in sorted(spec.groups.items()):
        for resource in group.resources:
            device = resource.parameters.get("device", "")
            if is_file_system(resource) and device.startswith("/dev/drbd") and not _depends_on_drbd(group, resource):
                problems.add(
                    ("groups", name, "resources", resource.name, "parameters", "device"),
                    f"{device} is a DRBD device: a failover could mount an old copy, and mail would be lost. "
                    f"Add a resource with the agent hamail:drbd and this device, and name it in `after`",
                )


def _depends_on_drbd(group: GroupSpec, resource: ResourceSpec) -> bool:
    """True if the file system resource starts after a hamail:drbd resource for the same device.

    A device name that may be a symlink counts as a match here. `hamailctl doctor` checks such names on the nodes.
    """
    dependencies = resource_order.all_dependencies(group.resources, resource.name)
    disks = [mirror.parameters.get("device", "") for mirror in GroupParts(group).mirrors if mirror.name in dependencies]
    device = resource.parameters["device"]
    return any(
        disk == device or not (_DRBD_DEVICE.fullmatch(disk) and _DRBD_DEVICE.fullmatch(device)) for disk in disks
    )
