"""How the log follows a change to the resources of a group that is running."""

from collections.abc import Iterator

from msgspec.structs import replace

from hamail.core.state import resource_changes
from hamail.core.state.decision_record import head
from hamail.core.state.failure_counts import off
from hamail.core.state.transaction import DETAIL_CHARS_MAX, Rejected, Transaction
from hamail.model import commands as c
from hamail.model.ids import GroupName, ResourceName
from hamail.model.kinds import Kind, kind_of
from hamail.model.orders import Changes
from hamail.model.reason import Reason, reason
from hamail.model.spec import ClusterSpec, ResourceSpec
from hamail.model.state import GroupState, Phase, Severity


def running(spec: ClusterSpec, name: GroupName, g: GroupState) -> tuple[ResourceSpec, ...]:
    """The resources as the owner runs them."""
    return g.changes.running if g.changes is not None else spec.groups[name].resources


def reconfigured(d: Transaction, before: ClusterSpec) -> None:
    """The owner of each changed group is told to do what interrupts nothing. A removed group leaves no orders."""
    if not d.edition:
        return
    d.scheduled = tuple(order for order in d.scheduled if order.group in d.spec.groups)
    for name, g in d.groups():
        if g.owner is None or not resource_changes.pending(
            before.groups[name].resources, d.spec.groups[name].resources
        ):
            continue
        if g.changes is not None and g.restart is not None and g.restart.id == g.changes.order:
            restart_over(d, name, reason("change.overtaken"))
        d.set_group(name, changes=Changes(running=running(before, name, g), order=d.index))


def objection(d: Transaction, spec: ClusterSpec) -> Reason | None:
    """An address or a device must not be given to a group while another one still has it."""
    wanted = {thing: name for name, group in spec.groups.items() for r in group.resources for thing in _things(r)}
    for name, g in d.groups() if d.edition else ():
        if g.owner is None:
            continue
        kept = {thing for r in spec.groups[name].resources for thing in _things(r)} if name in spec.groups else set()
        for thing in (thing for r in running(d.spec, name, g) for thing in _things(r)):
            if thing in wanted and thing not in kept:
                return reason("refused.still_in_use", thing=thing, group=name, owner=g.owner, other=wanted[thing])
    return None


def _things(r: ResourceSpec) -> Iterator[str]:
    if kind_of(r) is Kind.ADDRESS:
        words = (*resource_changes.addresses(r), *r.parameters.get("ip", "").split())
        yield from (word.partition("/")[0].lower() for word in words)
    elif kind_of(r) is Kind.STORAGE and r.parameters.get("device"):
        yield r.parameters["device"]


def request_activation(d: Transaction, command: c.RequestActivation) -> None:
    name = command.group
    if name not in d.spec.groups:
        raise Rejected(reason("refused.unknown_group", group=name))
    if command.expected_revision != (revision := d.config.revision):
        raise Rejected(reason("refused.other_revision", revision=revision, expected_revision=command.expected_revision))
    g = d.group(name)
    if why := off(d, name):
        raise Rejected(why)
    if g.phase is not Phase.ACTIVE:
        raise Rejected(reason("refused.restart_not_active", group=name, phase=g.phase))
    if g.restart is not None:
        raise Rejected(reason("refused.already_restarting", subject=g.restart.resource or name, order=g.restart.id))
    names = resource_changes.compare(running(d.spec, name, g), d.spec.groups[name].resources).interrupting
    d.set_group(name, changes=Changes(running=running(d.spec, name, g), order=d.index, restart=names))
    words = reason("event.activation_ordered", actor=command.actor, group=name, resources=names)
    d.event("change ordered", words, group=name, actor=command.actor, reason=command.reason)


def restart_ordered(d: Transaction, name: GroupName, resource: ResourceName) -> None:
    """A restart of something that has changed uses the new configuration. `resource` "": of all of them."""
    g = d.group(name)
    if g.changes is None:
        return
    now = g.changes.running
    if not resource or g.changes.order or resource in resource_changes.pending(now, d.spec.groups[name].resources):
        names = (resource,) if resource else tuple(r.name for r in now)
        d.set_group(name, changes=Changes(running=now, order=d.index, restart=names))


def change_ended(d: Transaction, command: c.ChangeEnded) -> None:
    name, g = command.group, d.group(command.group)
    if g.changes is None or not command.order or g.changes.order != command.order or g.owner != command.node:
        raise Rejected(reason("refused.change_not_open", order=command.order, group=name))
    left = resource_changes.pending(command.running, d.spec.groups[name].resources)
    problem = head(command.problem, 2 * DETAIL_CHARS_MAX)
    rest = replace(g.changes, running=command.running, order=0, restart=(), problem=problem)
    d.set_group(name, changes=rest if left else None)
    if problem:
        words = reason("event.change_failed", node=command.node, group=name, problem=problem)
        d.event("change failed", words, group=name, node=command.node, severity=Severity.WARNING)
    elif done := tuple(x for x in resource_changes.pending(g.changes.running, command.running) if x not in left):
        words = reason("event.change_done", node=command.node, group=name, resources=done)
        d.event("change done", words, group=name, node=command.node)
    if g.restart is not None and g.restart.id == command.order:
        unchanged = reason("change.still_waiting", group=name) if g.restart.resource in left else ""
        restart_over(d, name, problem or unchanged)


def restart_over(d: Transaction, name: GroupName, problem: Reason | str, *, failed: bool = False) -> None:
    """Close the group's open restart."""
    g = d.group(name)
    assert g.restart is not None and g.owner is not None
    d.set_group(name, restart=None)
    if problem or failed:
        words = reason("event.restart_failed", node=g.owner, resource=g.restart.resource, group=name, detail=problem)
        d.event("restart failed", words, group=name, node=g.owner, severity=Severity.WARNING)
    else:
        words = reason("event.restart_done", node=g.owner, resource=g.restart.resource, group=name)
        d.event("restart done", words, group=name, node=g.owner)
