"""Points a group's names in the DNS at the far server, or back at the active node. The functions raise HamailError."""

import ipaddress
from collections.abc import Collection

from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.state import ClusterState
from hamail.disaster_recovery.far_copy.protocol import FarPlan
from hamail.services.dns import servers, zone
from hamail.services.dns.settings import Guard, Settings
from hamail.system.errors import HamailError, SetupError
from hamail.system.waiting import wait_until

AGREEMENT_S = 20.0  # How long to wait for all name servers to give the new addresses.
PRIVATE_NETWORKS = ("10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7")


def settings_of(group: GroupSpec) -> list[Settings]:
    return [Settings.of(resource.parameters) for resource in GroupParts(group).dns_names]


def names_of(group: GroupSpec) -> list[str]:
    return [name for settings in settings_of(group) for name in settings.names]


def check_access(group: GroupSpec) -> None:
    for settings in settings_of(group):
        zone.provider(settings).check()


def far_guard(plan: FarPlan) -> Guard:
    """Return the content of the TXT record which shows that the far server has taken the names over."""
    return Guard(plan.cluster, plan.group.name, far=plan.server)


def _is_private(address: str) -> bool:
    return any(ipaddress.ip_address(address) in ipaddress.ip_network(network) for network in PRIVATE_NETWORKS)


def _refuse_private(server: str, addresses: Collection[str], present: Collection[str]) -> None:
    """Raise SetupError if a private address, such as a tunnel's, would replace `present` ones that are all public."""
    private = list(filter(_is_private, addresses))
    if private and present and not any(map(_is_private, present)):
        hint = f"Name its public one: hamailctl far add {server} --public-address ADDRESS"
        raise SetupError(f"{private[0]} is a private address, which clients cannot reach", hint)


def refuse_private_addresses(state: ClusterState, group: GroupSpec, addresses: str) -> None:
    """Raise SetupError if a takeover would replace the nodes' public addresses with a private one."""
    if names_of(group):
        present = [address for node in group.nodes for address in state.spec.nodes[node].public_addresses]
        _refuse_private("SERVER", addresses.split(), present)


def require_usable_addresses(plan: FarPlan) -> None:
    for settings in settings_of(plan.group):
        if not plan.addresses:
            raise SetupError(
                "its public address is not known",
                f"Name it: hamailctl far add {plan.server} --public-address ADDRESS",
            )
        for records in zone.read(settings).values():
            _refuse_private(plan.server, plan.addresses, records.addresses)


def point_at_far_server(plan: FarPlan) -> None:
    if not plan.addresses:
        return
    require_usable_addresses(plan)
    for settings in settings_of(plan.group):
        zone.claim(settings, far_guard(plan), plan.addresses, force=True)


def wait_for_name_servers(plan: FarPlan) -> list[str]:
    """Return a sentence for each name server that still does not lead clients to the far server after a short time."""
    behind: list[str] = []

    def all_agree() -> bool:
        behind.clear()
        for settings in settings_of(plan.group):
            answers = servers.survey(settings, servers.find(settings))
            behind.extend(filter(None, (answer.disagreement(plan.addresses) for answer in answers)))
        return not behind

    try:
        wait_until(all_agree, AGREEMENT_S, poll_s=1.0)
    except HamailError as error:
        return [error.reason]
    return list(dict.fromkeys(behind))


def point_home(state: ClusterState, group: GroupSpec, node: str) -> None:
    guard = Guard(state.spec.name, group.name, state.group(group.name).epoch)
    for settings in settings_of(group):
        zone.claim(settings, guard, state.spec.nodes[node].public_addresses, force=True)
