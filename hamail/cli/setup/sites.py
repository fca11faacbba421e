"""Shows how far apart the servers of a pair in two sites are, before `init` or `join` asks for consent."""

import time

from hamail.admin.doctor.local_facts import try_connect
from hamail.admin.setup.join import mail_group
from hamail.cli.app import App
from hamail.config import sites
from hamail.core.model.cluster_spec import ClusterSpec, NodeSpec

HANDSHAKES = 5


def measure_round_trip_ms(node: NodeSpec) -> float | None:
    """Return the time of the fastest TCP handshake, or None without an answer. A refusal takes just as long."""
    times_s = []
    for _ in range(HANDSHAKES):
        began_s = time.monotonic()
        if try_connect(node.address, node.port) not in ("", "refused"):
            break
        times_s.append(time.monotonic() - began_s)
    return min(times_s) * 1000 if times_s else None


def show_distance(app: App, spec: ClusterSpec, me: str) -> None:
    group = mail_group(spec, me)
    if app.json or group is None or me not in group.nodes or not sites.spans_sites(spec, group):
        return
    others = [spec.nodes[name] for name in group.nodes if name != me]
    for other in others:
        ms = measure_round_trip_ms(other)
        if ms is None:
            app.warn([f"the round trip is not known, because {other.name} does not answer on TCP port {other.port}"])
            continue
        app.print(f"\nThe round trip to {other.name} takes {ms:.0f} ms: {sites.describe_cost(ms)}.")
        if sites.is_too_far(ms):
            app.warn([sites.TOO_FAR])
