"""What an administrator's restart in place does to the replicated state. The group stays where it is all the while."""

from hamail.core.state import changes_resources
from hamail.core.state.failure_counts import off
from hamail.core.state.transaction import Rejected, Transaction
from hamail.model import commands as c
from hamail.model.orders import RestartOrder
from hamail.model.reason import reason
from hamail.model.state import Phase

STALE_MS = 15 * 60_000  # a restart that the owner has not answered for this long no longer blocks another one


def request_restart(d: Transaction, command: c.RequestRestart) -> None:
    name, resource = command.group, command.resource
    if name not in d.spec.groups:
        raise Rejected(reason("refused.unknown_group", group=name))
    g = d.group(name)
    known = [r.name for r in d.spec.groups[name].resources]
    if resource and resource not in known:
        raise Rejected(reason("refused.unknown_resource", group=name, resource=resource, resources=tuple(known)))
    if g.epoch != command.expected_epoch:
        raise Rejected(
            reason("refused.moved_meanwhile", group=name, epoch=g.epoch, expected_epoch=command.expected_epoch)
        )
    if why := off(d, name):
        raise Rejected(why)
    if g.phase is not Phase.ACTIVE:
        raise Rejected(reason("refused.restart_not_active", group=name, phase=g.phase))
    if g.restart is not None and command.at_ms < g.restart.ordered_at_ms + STALE_MS:
        raise Rejected(reason("refused.already_restarting", subject=g.restart.resource or name, order=g.restart.id))
    order = RestartOrder(
        id=d.index,
        resource=resource,
        epoch=g.epoch,
        actor=command.actor,
        reason=command.reason,
        ordered_at_ms=command.at_ms,
    )
    d.set_group(name, restart=order)
    changes_resources.restart_ordered(d, name, resource)
    words = reason("event.restart_ordered", owner=g.owner, resource=resource, group=name, actor=command.actor)
    d.event(
        "restart ordered",
        words,
        group=name,
        node=g.owner or "",
        resource=resource,
        actor=command.actor,
        reason=command.reason,
    )


def restart_ended(d: Transaction, command: c.RestartEnded) -> None:
    name = command.group
    if name not in d.spec.groups:
        raise Rejected(reason("refused.unknown_group", group=name))
    g = d.group(name)
    if g.restart is None or g.restart.id != command.order or g.owner != command.node:
        raise Rejected(reason("refused.restart_not_open", order=command.order, group=name))
    changes_resources.restart_over(d, name, "" if command.ok else command.detail, failed=not command.ok)
