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
    if (view := group.clients) is None:
        return
    explained = {name for name, trouble in group.troubles.items() if trouble.cause in CAUSES_WITH_CRITICAL_ALERTS}
    if outages := tuple(each for each in view.outages if not (explained if each.ports else each.resource in explained)):
        details = "; ".join(each.text.rstrip(".") for each in outages)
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


def _advice(group: GroupView, view: ClientView, outage: ClientOutage, owner: str) -> str:
    if outage.busy:
        step = f"on {owner}: {BUSY_STEP}"
    elif outage.missing:
        step = f"on {owner}: restore the listener (Postfix: master.cf, inet_interfaces; Dovecot: protocols, listen; "
        step += f"or your proxy); if you have removed it on purpose: hamailctl clear {group.name}"
    elif outage.kind == "tls":
        step = f"on {owner}: correct the certificate, its key or the TLS settings, then reload Postfix and Dovecot"
    elif outage.ports:
        step = (
            f"on {owner}: let clients reach {describe_ports(outage.ports)}; check firewall and NAT (nft list ruleset)"
        )
        if outage.partial:
            step += f"; if you have closed that on purpose: hamailctl clear {group.name}"
    else:
        step = f"on {owner}: {MAIL_LOG_STEP}"
    good = (c.node for c in group.candidates if c.can_take_over and not c.flaws and c.node != owner)
    spare = next((node for node in good if node not in view.access.filtered), None)
    if spare and reason_code(view.stays) in WORTH_A_SWITCHOVER:
        return f"{step}; or: hamailctl switchover {group.name} --to {spare}"
    if spare and reason_code(view.stays) == "clients.shared":
        return f"{step}; if the cause is only on {owner}: hamailctl switchover {group.name} --to {spare}"
    return step
