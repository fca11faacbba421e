"""The alerts about a running group whose clients are shut out, or would be on a spare."""

from collections.abc import Iterator

from msgspec.structs import replace

from hamail.core.model.alerts import Alert, make_alert
from hamail.core.model.client_access import ClientOutage, ClientView, describe_outages, describe_ports
from hamail.core.model.reason import reason_code
from hamail.core.model.status import GroupView
from hamail.core.wording import render_statement

NOT_SERVED = "clients-not-served"
CAUSES_WITH_CRITICAL_ALERTS = ("storage-full", "address-elsewhere")
# For these reasons hamail does not move a group, although an administrator's switchover may well cure the outage.
WORTH_A_SWITCHOVER = ("policy.used_up", "clients.partial", "clients.upgrading")
BUSY_STEP = "see who uses up the connections (ss -tn), and check the load and the process limits"
MAIL_LOG_STEP = "fix what the error names; the mail log has more: journalctl --facility=mail -p warning -e"


def client_alerts(group: GroupView, owner: str) -> Iterator[Alert]:
    view = group.clients
    if view is None:
        return
    if outages := _outages_without_other_alert(group, view):
        details = "; ".join(outage.text.rstrip(".") for outage in outages)
        then = f"It is about to move to {view.target}" if view.target else f"It stays: {render_statement(view.stays)}"
        text = f"{group.name} runs on {owner}, but {describe_outages(outages)}: {details}. {then}"
        found = make_alert(NOT_SERVED, group.name, text, view.stays, node=owner)
        yield replace(found, next_step=_advice(group, view, outages[0], owner))
    if shut_out := view.access.shut_out:
        who = "; ".join(f"{node} can no longer connect to {describe_ports(ports)}" for node, ports in shut_out.items())
        text = f"clients of {group.name} on {owner} may be shut out: {who}, although another node can"
        yield make_alert("ports-restricted", group.name, text, node=owner)
    if closed := view.access.closed:
        blocked = "; ".join(f"{describe_ports(ports)} on {node}" for node, ports in closed.items())
        text = f"a firewall blocks {blocked}, but not on {owner}: clients could not reach {group.name} after a move"
        yield make_alert("spare-ports-closed", group.name, text, nodes=" and ".join(closed))


def _outages_without_other_alert(group: GroupView, view: ClientView) -> tuple[ClientOutage, ...]:
    """Leave out the outages whose cause has a critical alert of its own. Any such cause explains failing ports."""
    explained = {name for name, trouble in group.troubles.items() if trouble.cause in CAUSES_WITH_CRITICAL_ALERTS}
    outages = []
    for outage in view.outages:
        has_other_alert = bool(explained) if outage.ports else outage.resource in explained
        if not has_other_alert:
            outages.append(outage)
    return tuple(outages)


def _advice(group: GroupView, view: ClientView, outage: ClientOutage, owner: str) -> str:
    step = f"on {owner}: {_repair_step(group.name, outage)}"
    spare = _good_spare(group, view, owner)
    if spare and reason_code(view.stays) in WORTH_A_SWITCHOVER:
        return f"{step}; or: hamailctl switchover {group.name} --to {spare}"
    if spare and reason_code(view.stays) == "clients.shared":
        return f"{step}; if the cause is only on {owner}: hamailctl switchover {group.name} --to {spare}"
    return step


def _repair_step(group: str, outage: ClientOutage) -> str:
    if outage.busy:
        return BUSY_STEP
    if outage.missing:
        return (
            "restore the listener (Postfix: master.cf, inet_interfaces; Dovecot: protocols, listen; or your proxy); "
            f"if you have removed it on purpose: hamailctl clear {group}"
        )
    if outage.kind == "tls":
        return "correct the certificate, its key or the TLS settings, then reload Postfix and Dovecot"
    if not outage.ports:
        return MAIL_LOG_STEP
    step = f"let clients reach {describe_ports(outage.ports)}; check firewall and NAT (nft list ruleset)"
    if outage.partial:
        step += f"; if you have closed that on purpose: hamailctl clear {group}"
    return step


def _good_spare(group: GroupView, view: ClientView, owner: str) -> str | None:
    for candidate in group.candidates:
        is_fit = candidate.can_take_over and not candidate.flaws
        if is_fit and candidate.node != owner and candidate.node not in view.access.filtered:
            return candidate.node
    return None
