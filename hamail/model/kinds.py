"""What a resource is, as far as hamail must know for itself: an address, a storage, or a service."""

from enum import StrEnum

from hamail.model.ids import ResourceName
from hamail.model.spec import ResourceSpec

_ADDRESS_TYPES = frozenset({"vip", "ipaddr", "ipaddr2"})
_STORAGE_TYPES = frozenset(
    {"filesystem", "lvm-activate", "lvm", "zfs", "drbd", "iscsi", "mdraid", "raid1", "rbd", "crypt", "vdo-vol"}
)


class Kind(StrEnum):
    ADDRESS = "address"
    STORAGE = "storage"
    SERVICE = "service"


def kind_of(spec: ResourceSpec) -> Kind:
    kind = spec.agent.rpartition(":")[2].lower()
    if kind in _ADDRESS_TYPES:
        return Kind.ADDRESS
    return Kind.STORAGE if kind in _STORAGE_TYPES else Kind.SERVICE


def parts_of(resources: tuple[ResourceSpec, ...]) -> dict[ResourceName, Kind]:
    """The part that each has in its group: a service on which storage stands, such as the unit that opens an encrypted
    volume, belongs to the storage."""
    parts = {r.name: kind_of(r) for r in resources}
    needs = {r.name: r.after for r in resources}
    storage = [name for name, kind in parts.items() if kind is Kind.STORAGE]
    while storage:
        for under in needs[storage.pop()]:
            if parts.get(under) is Kind.SERVICE:
                parts[under] = Kind.STORAGE
                storage.append(under)
    return parts


def essentials(resources: tuple[ResourceSpec, ...]) -> set[ResourceName]:
    """The group is unusable without any one of these. Services differ: the others run without a failed one."""
    parts = parts_of(resources)
    return {r.name for r in resources if r.critical and parts[r.name] is not Kind.SERVICE}


def services(resources: tuple[ResourceSpec, ...]) -> set[ResourceName]:
    """What serves clients, as long as the essentials are there."""
    return {name for name, part in parts_of(resources).items() if part is Kind.SERVICE}
