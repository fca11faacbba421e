"""The alerts about single nodes, their certificates and their fence devices."""

from collections.abc import Iterator

from hamail.core.model import manual_takeover
from hamail.core.model.alerts import REFUTED_FENCE_ADVICE, Alert, make_alert, with_next_step
from hamail.core.model.base import DAY_MS, MINUTE_MS, DeviceName, NodeName
from hamail.core.model.reason import Reason, as_reason, reason_code
from hamail.core.model.status import NodeView, Status
from hamail.core.state.shutdown_reasons import describe_finished
from hamail.core.wording import render_reason, render_statement
from hamail.core.wording.render import format_rough_duration, format_time
from hamail.monitoring.alerts import missing_spares

# Warn this long before a node's certificate expires. Certificates are normally renewed months earlier.
CERTIFICATE_WARNING_MS = 60 * DAY_MS


def node_alerts(node: NodeView, status: Status) -> Iterator[Alert]:
    name = node.name
    here = node.name == status.node
    if tuple(sorted((name, status.node))) in status.broken_links:
        pass  # Only the link from here to that node is down, and a broken link has its own alert.
    elif not node.alive and (node.joining or reason_code(node.cause) == "unready.joining"):
        found = make_alert("node-not-ready", name, f"{name} has not joined yet", node.cause)
        yield with_next_step(
            found, f"run the join command on {name}; for a new one: hamailctl token create --node {name}"
        )
    elif node.left is not None:
        if status.at_ms - node.left.since_ms > missing_spares.FORGOTTEN_MS:
            yield make_alert(
                "witness-lost" if node.witness else "node-not-heard",
                name,
                f"{name} {render_reason(describe_finished(node.left))}",
            )
    elif not node.alive and not node.restarting:
        lasted = (
            f"{node.silent_ms / 1000:.1f} s" if node.silent_ms < MINUTE_MS else format_rough_duration(node.silent_ms)
        )
        role = "witness " if node.witness else ""
        kind = "witness-lost" if node.witness else "node-not-heard"
        found = make_alert(kind, name, f"{role}{name} has been silent for {lasted}")
        power_off = _power_off_text_and_advice(node)
        if power_off:
            text, advice = power_off
            found = with_next_step(make_alert(kind, name, f"{found.text}: {text}", node.power_cause), advice)
        elif node.witness and missing_spares.has_bare_majority(status):
            found = make_alert(kind, name, f"{found.text}: if another node fails, mail stops")
        yield found
    elif node.alive and not node.ready and reason_code(node.cause) != manual_takeover.UNREADY_CODE:
        yield make_alert("node-not-ready", name, f"{name} is not ready: {node.detail or 'no reason given'}", node.cause)
    if node.fence_failure:
        text = f"{name} could not be fenced, and hamail keeps trying: {node.fence_failure}"
        yield make_alert("fence-failed", name, text, node.fence_failure_cause)
    if node.ran_on:
        refuted = make_alert("fence-refuted", name, node.ran_on, node.ran_on_cause)
        yield (
            with_next_step(refuted, REFUTED_FENCE_ADVICE.format(subject=name))
            if _rejoined_or_fenced_again(node)
            else refuted
        )
    if node.alive and node.ready and node.watchdog == "not armed":
        whose = "this node's watchdog" if here else f"the watchdog of {name}"
        yield make_alert("watchdog-not-armed", name, f"{whose} is not armed: it would not reset {name} in time")
    if node.quarantine is not None:
        text = (
            f"{name} is in quarantine until {format_time(node.quarantine.until_ms)}: "
            f"{render_reason(node.quarantine.reason)}"
        )
        yield make_alert("quarantined", name, text, node.quarantine.reason_cause or as_reason(node.quarantine.reason))


def _rejoined_or_fenced_again(node: NodeView) -> bool:
    """True if a node that survived being fenced has since rejoined the cluster, or has been fenced successfully."""
    cut = node.cut
    refuted = node.refuted
    return node.joined or (cut is not None and refuted is not None and cut.since > refuted.since)


def _power_off_text_and_advice(node: NodeView) -> tuple[str, str] | None:
    """Return (text, advice) for the alert about a powered-off node.

    The text shows who switched the node off and what happens next.
    """
    match node.power_cause:
        case Reason(values={"who": Reason() as who, "at_ms": int(at_ms), "then": Reason() as then}):
            why = then.values.get("why")
            if then.code != "power.stays_off" or not isinstance(why, Reason):
                return f"{render_statement(who)} at {format_time(at_ms)}; {render_statement(then)}", _booting_advice(
                    node.name, then
                )
            # True if the fence device cannot tell a suspended machine from one that is off.
            doubt = "step" in why.values
            stays = (
                "it stays off, because it may be only suspended" if doubt else f"it stays off: {render_statement(why)}"
            )
            return f"{render_statement(who)} at {format_time(at_ms)}; {stays}", _switch_on_advice(node, why, doubt)
    return None


def _booting_advice(name: str, then: Reason) -> str:
    if reason_code(then) == "power.failed":
        return f"switch {name} on by hand, or try again: hamailctl fence on {name}"
    return f"wait until {name} has booted; if it does not come back, check its console and network"


def _switch_on_advice(node: NodeView, why: Reason, doubt: bool) -> str:
    command = f"hamailctl fence on {node.name}"
    if doubt:
        return f"make sure that {node.name} is really off, then: {command}"
    if why.code == "power.storage_only":
        return f"reboot {node.name}"
    return command if why.remedy is not None else f"switch {node.name} on"


def manual_takeover_alerts(status: Status) -> Iterator[Alert]:
    for node in status.nodes:
        if reason_code(node.cause) == manual_takeover.UNREADY_CODE:
            yield make_alert(
                "taken-over", node.name, f"{node.name} has taken over by hand, and runs without protection"
            )


def certificate_alerts(status: Status) -> Iterator[Alert]:
    for node in status.nodes:
        if node.certificate_revoked:
            text = f"the certificate of {node.name} was revoked: the other nodes refuse its connections"
            yield make_alert("certificate-revoked", node.name, text)
        ends_ms = node.certificate_expires_ms
        left_ms = ends_ms - status.at_ms
        if not ends_ms or left_ms >= CERTIFICATE_WARNING_MS:
            continue
        day = format_time(ends_ms)[:10]
        if left_ms < 0:
            yield make_alert("certificate-expired", node.name, f"the certificate of {node.name} EXPIRED on {day}")
        else:
            days = f"expires in {left_ms // DAY_MS} days, on {day}"
            yield make_alert("certificate-expires", node.name, f"the certificate of {node.name} {days}")


DeviceProblems = dict[NodeName, dict[DeviceName, str]]


def fence_device_alerts(status: Status, awaited: frozenset[NodeName]) -> Iterator[Alert]:
    """Yield one alert for each cause of fence device failure, even if several nodes are affected.

    The devices of the `awaited` nodes are left out. A group is waiting for those nodes to be fenced, so the group's own
    alert already reports the failure.
    """
    yield from _wrong_device_alerts(status)
    for nodes, devices in _group_devices_by_nodes(_failing_devices(status, awaited)):
        whose = " and ".join(nodes)
        sentences = []
        for device, errors in devices.items():
            sentences.append(f"{device} does not work for {whose} ({', '.join(dict.fromkeys(errors))})")
        unprovable = {group.owner for group in status.groups if group.unprovable}
        owners = [name for name in nodes if name in unprovable]
        if owners:
            sentences.append(f"if {' or '.join(owners)} dies, mail stays down until you confirm that it is off")
        found = make_alert("fence-not-ready", "-".join(nodes), "; ".join(sentences))
        step = f"fix {' and '.join(devices)}, its address or its password, then: {found.next_step}"
        yield with_next_step(found, step)


def _wrong_device_alerts(status: Status) -> Iterator[Alert]:
    """A device whose fence a node has survived is left out, because it has an alert of its own."""
    refuted: set[DeviceName] = set()
    for node in status.nodes:
        if node.ran_on and node.refuted is not None:
            refuted.update(node.refuted.devices)
    wrong = {}
    for node in status.nodes:
        wrong[node.name] = {device: why for device, why in node.wrong_devices.items() if device not in refuted}
    for nodes, devices in _group_devices_by_nodes(wrong):
        whys = "; ".join(dict.fromkeys(why for found in devices.values() for why in found))
        text = f"no failover from {' or '.join(nodes)} relies on {' and '.join(devices)}: {whys}"
        yield make_alert("fence-wrong", "-".join(nodes), text, nodes=" and ".join(nodes), node=nodes[0])


def _failing_devices(status: Status, awaited: frozenset[NodeName]) -> DeviceProblems:
    """The devices of a node that is down raise no alert, because they may have lost power too."""
    reported = {device for node in status.nodes if node.name in awaited for device in node.fence_devices}
    failing = {}
    for node in status.nodes:
        if node.alive and node.name not in awaited:
            ignored = {*reported, *node.wrong_devices, *node.unchecked_devices}
            errors = node.fence_devices.items()
            failing[node.name] = {device: error for device, error in errors if error and device not in ignored}
    return failing


def _group_devices_by_nodes(
    problems: DeviceProblems,
) -> Iterator[tuple[tuple[NodeName, ...], dict[DeviceName, list[str]]]]:
    """Group the failing fence devices by the nodes for which they fail.

    Yield pairs of (node names, mapping from each device to its error messages).
    """
    found: dict[tuple[NodeName, ...], dict[DeviceName, list[str]]] = {}
    for device in sorted({device for devices in problems.values() for device in devices}):
        nodes = tuple(sorted(name for name, devices in problems.items() if device in devices))
        found.setdefault(nodes, {})[device] = [problems[name][device] for name in nodes]
    yield from found.items()
