"""Size limits: what the executors would refuse is refused here, before it takes effect."""

from hamail.config.problem import Problems
from hamail.model.limits import GROUPS_MAX, RESOURCES_MAX
from hamail.model.spec import ClusterSpec


def sizes(spec: ClusterSpec, problems: Problems) -> None:
    if len(spec.groups) > GROUPS_MAX:
        problems.add(("groups",), f"{len(spec.groups)} groups are more than the {GROUPS_MAX} that a cluster can have")
    for name, group in sorted(spec.groups.items()):
        if len(group.resources) > RESOURCES_MAX:
            much = f"{len(group.resources)} resources are more than the {RESOURCES_MAX} that a group can have"
            problems.add(("groups", name, "resources"), much)
