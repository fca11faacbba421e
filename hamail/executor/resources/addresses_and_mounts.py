"""Extracts the IP addresses and the mount from a resource's configuration, so that the executor can verify them."""

from dataclasses import dataclass

from hamail.core.model import group_parts
from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.core.model.resource_kinds import ResourceKind, resource_kind


@dataclass(frozen=True)
class MountPoint:
    device: str
    directory: str


def is_hamail_agent(agent: str) -> bool:
    """True for hamail's own agents, whose results are trusted more than those of third-party agents."""
    return group_parts.is_own_agent_name(agent)


def addresses_of(spec: ResourceSpec) -> frozenset[str]:
    """Return the IP addresses of an address resource in canonical form. Other resources have none."""
    return frozenset(group_parts.addresses_of(spec))


def mount_of(spec: ResourceSpec) -> MountPoint | None:
    """Return the device and directory of a file system resource, or None if the resource mounts nothing."""
    directory = spec.parameters.get("directory", "")
    if resource_kind(spec) is not ResourceKind.STORAGE or not directory or group_parts.is_plain_disk(spec):
        return None
    return MountPoint(spec.parameters.get("device", ""), directory)


def addresses_of_group(group: GroupSpec) -> frozenset[str]:
    return frozenset(group_parts.GroupParts(group).floating_addresses)
