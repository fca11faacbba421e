"""Points a group's names in the DNS at the far server, or at the active node. All raise ProviderError."""

from hamail.admin.far.protocol import FarPlan
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.state import ClusterState
from hamail.services.dns import zone
from hamail.services.dns.settings import Guard, Settings


def settings_of(group: GroupSpec) -> list[Settings]:
    return [Settings.of(resource.parameters) for resource in GroupParts(group).dns_names]


def names_of(group: GroupSpec) -> list[str]:
    return [name for settings in settings_of(group) for name in settings.names]


def check_access(group: GroupSpec) -> None:
    for settings in settings_of(group):
        zone.provider(settings).check()


def far_guard(plan: FarPlan) -> Guard:
    return Guard(plan.cluster, plan.group.name, far=plan.server)


def point_at_far_server(plan: FarPlan) -> None:
    if not plan.addresses:
        return
    for settings in settings_of(plan.group):
        zone.claim(settings, far_guard(plan), plan.addresses, force=True)


def point_home(state: ClusterState, group: GroupSpec, node: str) -> None:
    guard = Guard(state.spec.name, group.name, state.group(group.name).epoch)
    for settings in settings_of(group):
        zone.claim(settings, guard, state.spec.nodes[node].public_addresses, force=True)
