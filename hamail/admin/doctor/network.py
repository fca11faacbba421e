"""Check the network between the nodes: reachability, round-trip time, packet size and clock offsets."""

from hamail.config import sites
from hamail.core.model.base import NodeName
from hamail.core.model.client_access import describe_outages, describe_ports
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.group_parts import GroupParts, mail_program_of
from hamail.core.model.node_report import LinkFacts
from hamail.core.model.status import GroupView, Status
from hamail.services.base.checks import CheckResults, Findings, Scope, advise, check, fail, ok, unknown, warn

RTT_WARN_US = 50_000  # The round-trip times and clock offsets, in microseconds, at which a check warns or fails.
RTT_FAIL_US = 200_000
CLOCK_WARN_US = 100_000
CLOCK_FAIL_US = 1_000_000
OPEN_PORT_REMEDY = (
    "open TCP port {port} of {to} ({address}) for {of}, in both directions; then: hamailctl status on both"
)
LOST_NODE_REMEDY = "is {node} on, and does hamaild run there? Check the machine and its cable; then: hamailctl status"
# The remedy for ports that hamail does not check.
OWN_TEST = "if this group serves mail, let your own monitoring test logins and deliveries"
NTP_REMEDY = "let chrony or systemd-timesyncd run on both, with the same servers: timedatectl"


def check_reachability(findings: Findings) -> CheckResults:
    """Check that each node receives the heartbeats of all others. Before the start, try their ports instead."""
    if findings.before_start:
        yield from _check_ports_before_start(findings)
        return
    lost = _unreachable_nodes(findings)  # For each node that nobody hears, how long that has lasted, in ms.
    for node in sorted(findings.spec.nodes):
        report = findings.reports.get(node)
        if node in lost:
            yield fail(
                node, f"no other node can reach it ({lost[node] / 1000:.1f} s)", LOST_NODE_REMEDY.format(node=node)
            )
            continue
        if report is None:
            why = findings.silent.get(node, "it was not asked")
            yield unknown(node, f"its links are unknown: {why}", "hamailctl status shows which nodes reach it")
            continue
        others = [name for name in sorted(findings.spec.nodes) if name != node]
        silent_peers = [
            peer
            for peer in others
            if peer not in report.links or report.links[peer].silent_ms >= findings.timings.detection_ms
        ]
        for name in silent_peers:
            if name in lost:
                continue  # That node gets one result of its own, not one for each link.
            seconds = report.links[name].silent_ms / 1000 if name in report.links else 0
            spec = findings.spec.nodes[node]
            since = f"for {seconds:.1f} s" if seconds else "at all"
            remedy = OPEN_PORT_REMEDY.format(port=spec.port, to=node, address=spec.address, of=name)
            yield fail(f"{name} to {node}", f"{node} has had no heartbeat from {name} {since}", remedy)
        # These peers have got a new address, which does not work.
        outdated = [peer for peer in others if peer not in silent_peers and report.links[peer].outdated is True]
        for name in outdated:
            spec = findings.spec.nodes[name]
            remedy = OPEN_PORT_REMEDY.format(port=spec.port, to=name, address=spec.address, of=node)
            yield fail(f"{node} to {name}", "only the old address works; keep it for now", remedy)
        if not silent_peers and not outdated:
            yield ok(node, f"receives heartbeats from {' and '.join(others)}")


def check_clients(findings: Findings) -> CheckResults:
    """Report whether the other nodes can reach each group's mail ports as a client would."""
    if not findings.status:
        return
    for group in findings.status.groups:
        view = group.clients
        if view is None:
            continue
        has_client_address = group.addresses or group.owner in findings.public_addresses().values()
        if not has_client_address:
            continue
        if view.outages:
            yield fail(group.name, f"{describe_outages(view.outages)}: {view.outages[0].text}", "hamailctl status")
        elif view.access.unchecked or view.access.all_unchecked:
            which = "its mail ports" if view.access.all_unchecked else describe_ports(view.access.unchecked)
            text = f"no other node can check {which}, so a fault there goes unnoticed"
            remedy = _remedy_for_unchecked_ports(findings.status, group, view.access.unchecked)
            yield warn(group.name, text, remedy) if view.access.all_unchecked else unknown(group.name, text, remedy)
        elif _has_stack(findings.spec.groups.get(group.name)):
            if not view.access.other_server:
                yield unknown(group.name, "no other node has checked a port of its containers yet", "hamailctl status")
            elif view.state == "served":
                yield ok(group.name, f"no check of {describe_ports(view.access.other_server)} has found a fault")
        elif view.access.other_server:
            text = f"on {describe_ports(view.access.other_server)}, only the greeting and TLS are checked"
            yield unknown(group.name, f"{text}, because the group's Postfix or Dovecot does not listen there", OWN_TEST)
        elif not _has_critical_mail_server(findings.spec.groups.get(group.name)):
            text = "none of its ports is checked, because it has no critical Postfix or Dovecot"
            yield unknown(group.name, f"{text}, and no other mail server listens on a standard port", OWN_TEST)
        elif view.state == "served":
            yield ok(group.name, "no check of its ports has found a fault")
        for node, ports in view.access.closed.items():
            yield fail(node, f"a firewall blocks {describe_ports(ports)} there", "allow that; see nft list ruleset")


@check(
    "nodes-ports",
    "on a single server: whether its mail ports answer on the server itself",
    "a closed port or a broken certificate shuts out all clients",
    Scope.SINGLE,
)
def check_own_ports(findings: Findings) -> CheckResults:
    for group in findings.status.groups if findings.status else ():
        view = group.clients
        if view is None or not _has_critical_mail_server(findings.spec.groups.get(group.name)):
            continue
        jobs = findings.status.jobs if findings.status else ()
        if any(job.group == group.name and job.far and job.far.ports_closed for job in jobs):
            continue  # They answer only the server itself, which the check of the far copy reports.
        down = [name for name, trouble in group.troubles.items() if trouble.down and name not in group.optional]
        if view.outages:
            yield fail(group.name, f"{describe_outages(view.outages)}: {view.outages[0].text}", "hamailctl status")
        elif down:  # Their closed ports do not count as an outage, because another alert reports them.
            yield fail(group.name, f"it runs without {' and '.join(down)}", "hamailctl status")
        elif view.access.unchecked or view.access.all_unchecked:
            which = "its mail ports" if view.access.all_unchecked else describe_ports(view.access.unchecked)
            text = f"hamail cannot check {which}, so a fault there goes unnoticed"
            verdict = warn if view.access.all_unchecked else unknown
            yield verdict(group.name, text, "to see what listens, run ss -ltnp")
        elif view.state == "served":
            text = "its ports answer, but the server itself cannot see whether a firewall keeps clients out"
            yield advise(group.name, text, "to watch from outside, run hamailctl probe on another machine")
        else:
            yield unknown(group.name, "the checks of its ports have not passed yet", "hamailctl status")


def _has_stack(group: GroupSpec | None) -> bool:
    return group is not None and GroupParts(group).stack is not None


def _has_critical_mail_server(group: GroupSpec | None) -> bool:
    return group is not None and any(resource.critical and mail_program_of(resource) for resource in group.resources)


def _remedy_for_unchecked_ports(status: Status, group: GroupView, tried: tuple[int, ...]) -> str:
    """Return advice for mail ports that no other node can check.

    A firewall is suspected only if another node has tried the ports in vain.
    """
    if not any(node.alive and node.name != group.owner for node in status.nodes):
        return "bring the spare or the witness back, because the checks need a second node"
    kind = "floating" if group.addresses else "public"
    if not tried:
        return f"{group.owner} has found no mail port at the {kind} addresses yet. See there: ss -ltnp"
    return (
        "no check from the spare or the witness has ever succeeded. "
        f"Try the {kind} addresses from there. If that fails too, allow it in the firewall and in fail2ban"
    )


def _unreachable_nodes(findings: Findings) -> dict[NodeName, int]:
    """Map each node that is off or isolated to the time in ms since any other node received a message from it."""
    silent: dict[NodeName, int] = {}
    for node in findings.spec.nodes:
        links = [report.links.get(node) for name, report in findings.reports.items() if name != node]
        silences_ms = [link.silent_ms for link in links if link is not None]
        if node in findings.reports or len(silences_ms) < 2:
            continue  # It has answered, or the fault may lie with its only observer.
        if min(silences_ms) >= findings.timings.detection_ms:
            silent[node] = min(silences_ms)
    return silent


def _check_ports_before_start(findings: Findings) -> CheckResults:
    for node, connect_error in sorted(findings.reach.items()):
        spec = findings.spec.nodes[node]
        place = f"{spec.address}, TCP port {spec.port}"
        if connect_error == "":
            yield ok(f"to {node}", f"{place} is reachable")
        elif connect_error == "refused":
            yield ok(f"to {node}", f"{place}: the machine answers; hamaild does not run there yet")
        else:
            remedy = OPEN_PORT_REMEDY.format(
                port=spec.port, to=node, address=spec.address, of=findings.me or "this machine"
            )
            yield fail(f"to {node}", f"{place}: {connect_error}", remedy)


def link_measurements_by_pair(findings: Findings) -> dict[tuple[NodeName, NodeName], LinkFacts | None]:
    """Return one network measurement for each pair of nodes (A, B).

    Both nodes measure the link, and the measurement with the lower round-trip time is used. Its clock offset is B's
    clock minus A's clock.
    """
    links_by_pair: dict[tuple[NodeName, NodeName], LinkFacts | None] = {}
    names = sorted(findings.spec.nodes)
    for i, one in enumerate(names):
        for other in names[i + 1 :]:
            measurements = []
            for here, there, sign in ((one, other, 1), (other, one, -1)):
                link = findings.reports[here].links.get(there) if here in findings.reports else None
                if link and link.rtt_us is not None:
                    offset_us = sign * (link.offset_us or 0)
                    measurements.append(LinkFacts(silent_ms=link.silent_ms, rtt_us=link.rtt_us, offset_us=offset_us))
            links_by_pair[one, other] = min(measurements, key=lambda link: link.rtt_us or 0) if measurements else None
    return links_by_pair


def check_round_trip(findings: Findings) -> CheckResults:
    if findings.before_start:
        return
    for (one, other), link in link_measurements_by_pair(findings).items():
        subject = f"{one} - {other}"
        if link is None or link.rtt_us is None:
            yield unknown(subject, "not measured: neither of them could reach the other")
            continue
        limit_us = min(RTT_FAIL_US, findings.timings.detection_ms * 1000 // 4)
        text = f"{link.rtt_us / 1000:.2f} ms round trip"
        if link.rtt_us >= limit_us:
            remedy = "give the nodes a faster link, or raise `detection` (hamailctl timing shows the derived values)"
            yield fail(
                subject, f"{text}: with detection = {findings.timings.detection_ms} ms nodes will seem lost", remedy
            )
        elif any(
            set(group.nodes) >= {one, other} and sites.spans_sites(findings.spec, group)
            for group in findings.spec.groups.values()
        ):
            text = f"{text}: {sites.describe_cost(link.rtt_us / 1000)}"
            yield warn(subject, text, sites.TOO_FAR) if sites.is_too_far(link.rtt_us / 1000) else ok(subject, text)
        elif link.rtt_us >= RTT_WARN_US and len({findings.spec.nodes[name].site for name in (one, other)}) == 1:
            yield warn(subject, f"{text} is slow for a pair", "look for a loaded or a distant link between them")
        else:
            yield ok(subject, text)


def check_mtu(findings: Findings) -> CheckResults:
    for node, report in sorted(findings.reports.items()):
        measured_links = {name: link for name, link in sorted(report.links.items()) if link.rtt_us is not None}
        reduced_mtus = {name: link.mtu for name, link in measured_links.items() if isinstance(link.mtu, int)}
        for name, mtu in reduced_mtus.items():
            text = f"packets of more than {mtu} bytes are silently dropped, so large mails and replication may hang"
            yield fail(f"{node} to {name}", text, f"raise the MTU on the path, or set MTU {mtu} on both nodes")
        if measured_links and not reduced_mtus:
            yield ok(node, f"no loss of full-size packets was found on the way to {' and '.join(measured_links)}")


def check_clocks(findings: Findings) -> CheckResults:
    if findings.before_start:
        yield unknown("all nodes", "clocks are compared once hamaild runs", "until then: timedatectl on each node")
        return
    for (one, other), link in link_measurements_by_pair(findings).items():
        subject = f"{one} - {other}"
        if link is None or link.offset_us is None or link.rtt_us is None:
            yield unknown(subject, "not measured: neither of them could reach the other")
            continue
        # Subtract half of the round-trip time from the clock offset, because that much may be measuring error.
        min_offset_us = max(0, abs(link.offset_us) - link.rtt_us // 2)
        ahead, behind = (other, one) if link.offset_us > 0 else (one, other)
        if min_offset_us < CLOCK_WARN_US:
            yield ok(
                subject, f"the clocks agree to within {max(1, (abs(link.offset_us) + link.rtt_us // 2) // 1000)} ms"
            )
            continue
        text = f"the clock of {ahead} is {abs(link.offset_us) / 1e6:.2f} s ahead of that of {behind}"
        result = fail if min_offset_us >= CLOCK_FAIL_US else warn
        effect = "log times do not match"
        if any({one, other} <= set(group.nodes) for group in findings.spec.groups.values()):
            server = "Dovecot" if findings.uses_mail_server("dovecot") else "the mail server"
            effect = f"after a move {server} sees time jump, and {effect}"
        yield result(subject, f"{text}; {effect}", NTP_REMEDY)
