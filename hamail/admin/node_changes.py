"""Checks and sends the commands that change the cluster's nodes, and waits for what has to follow them."""

import socket
import time
from concurrent.futures import ThreadPoolExecutor  # noqa: TID251 - Only hamailctl runs this.
from enum import Enum, auto

from msgspec.structs import replace

from hamail.api.client import ControlClient, OutcomeUnknown
from hamail.api.messages import OrderResult
from hamail.config.machine_checks import Interfaces
from hamail.config.toml_reader import parse_ip
from hamail.core.model.api_requests import NodeRequest
from hamail.core.model.cluster_spec import TUNNEL_INTERFACE, ClusterSpec
from hamail.core.model.preflight import NodesPreview
from hamail.core.model.status import NodeView
from hamail.core.timing import derive
from hamail.system.errors import SetupError
from hamail.system.waiting import wait_until

POLL_S = 0.5
# How long a node may take to become reachable again after `node renumber` has changed its network settings.
RECONNECT_TIMEOUT_S = 15.0
ISSUER_TIMEOUT_S = 2.0


class Links(Enum):
    """The state of the connections to a node whose network settings `hamailctl node renumber` has changed."""

    RENEWED = auto()  # All connections use the new settings.
    OUTDATED = auto()  # Some connection still uses the old ones.
    UNREACHABLE = auto()


def preview(cluster: ControlClient, order: NodeRequest) -> NodesPreview:
    return cluster.post("nodes/check", order, NodesPreview)


def require_address_in_tunnel(spec: ClusterSpec, order: NodeRequest, interfaces: Interfaces) -> None:
    """Refuse a new machine's real address if all nodes are in hamail's tunnel, where nobody could reach it."""
    wanted = parse_ip(order.address or "")
    if order.what == "renumber" or wanted is None:
        return
    taken = {parse_ip(node.address) for node in spec.nodes.values()}
    for own in interfaces.get(TUNNEL_INTERFACE, ()):
        if wanted not in own.network and all(ip is not None and ip in own.network for ip in taken):
            free = next((ip for ip in own.network.hosts() if ip not in taken), "ADDRESS")
            advice = f"Give it a free one: --address {free}" if order.what == "add" else "Leave --address out"
            raise SetupError(
                f"the nodes have addresses in the tunnel {own.network}, and {wanted} is none; nothing was changed",
                f"{advice}. The machine's real address is noted when it joins",
            )


def wait_for_last_change(cluster: ControlClient, order: NodeRequest) -> None:
    """Wait until an earlier change of the nodes no longer stands in the way of this one."""
    # The wait is limited by the times that follow from the longest `detection` that the cluster remembers.
    longest_timings = derive(cluster.state().detection_ms_max, 0)
    limit_s = longest_timings.wait_ms / 1000 + RECONNECT_TIMEOUT_S
    # `early` is True until the previous change has taken effect.
    wait_until(lambda: not preview(cluster, order).early, limit_s, POLL_S)


def send(cluster: ControlClient, order: NodeRequest) -> OrderResult:
    """Send the command. If its outcome is unknown, send it once more with the same request id.

    The first reply can be lost when the command removes the node that is the coordinator.
    """
    try:
        return cluster.send_order(order)
    except OutcomeUnknown as error:
        time.sleep(POLL_S)
        return cluster.send_order(replace(order, request=error.request))


def warning_about_ca(cluster: ControlClient, order: NodeRequest) -> str:
    """Warn if the command removes the only certificate authority, which renewals and joins depend on."""
    if order.what != "remove":
        return ""
    nodes = cluster.status().nodes
    with ThreadPoolExecutor() as pool:
        answers = list(pool.map(has_ca, nodes))
    ca_nodes = [view.name for view, answer in zip(nodes, answers, strict=True) if answer]
    if ca_nodes != [order.node]:
        return ""
    return (
        f"{order.node} has the cluster's certificate authority. Move it first; on another mail server, as root: "
        f"ssh {order.node} tar -C /var/lib -c hamail-issuer | tar -C /var/lib -x && "
        "systemctl enable --now hamail-issuer.socket && hamailctl pki renew"
    )


def has_ca(view: NodeView) -> bool:
    """True if the node is alive and accepts connections on the certificate issuer's port."""
    # Imported late, because this module loads the slow certificate library.
    from hamail.pki.enrolment.messages import DEFAULT_PORT

    if not view.alive:
        return False
    try:
        socket.create_connection((view.address, DEFAULT_PORT), ISSUER_TIMEOUT_S).close()
    except OSError:
        return False
    return True


def wait_for_renumbered_links(cluster: ControlClient, name: str, index: int) -> Links:
    """Wait until all connections to the node use the settings from the log entry `index`.

    Heartbeats from the node are no proof, because they could still arrive over an old connection.
    """
    links = Links.OUTDATED

    def has_final_state() -> bool:
        nonlocal links
        links = _links_to(cluster, name, index)
        return links is not Links.OUTDATED

    wait_until(has_final_state, RECONNECT_TIMEOUT_S, POLL_S)
    return links


def _links_to(cluster: ControlClient, name: str, index: int) -> Links:
    # The log index that each node has reached.
    applied = {view.name: view.applied for view in cluster.status().nodes if view.alive}
    if name not in applied:
        return Links.UNREACHABLE
    if min(applied.values()) < index:  # Some node does not know the new settings yet.
        return Links.OUTDATED
    reports = cluster.reports().reports
    if not applied.keys() <= reports.keys():  # Some live node has not reported on its connections.
        return Links.OUTDATED
    for report in reports.values():
        for peer, link in report.links.items():
            # A connection without a measured round-trip time is not known to work.
            if peer in applied and (link.rtt_us is None or link.outdated):
                return Links.OUTDATED
    return Links.RENEWED
