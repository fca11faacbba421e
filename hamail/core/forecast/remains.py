"""Would a group still be useful if one resource could not start? Only for plans: the executor checks for itself."""

from hamail.core.ordering import left_out
from hamail.model.ids import ResourceName
from hamail.model.kinds import Kind, kind_of
from hamail.model.spec import ResourceSpec


def serves_without(resources: tuple[ResourceSpec, ...], missing: ResourceName) -> bool:
    """Is there a service left, and an address to reach it at, where the group has one?"""
    kinds = {kind: frozenset(r.name for r in resources if kind_of(r) is kind) for kind in Kind}
    out = left_out(resources, frozenset({missing}), kinds[Kind.STORAGE], kinds[Kind.ADDRESS])
    return bool(kinds[Kind.SERVICE] - out) and (not kinds[Kind.ADDRESS] or bool(kinds[Kind.ADDRESS] - out))
