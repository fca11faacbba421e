"""Records the facts behind hamail's checklist of set-up steps that are still open (ADR 71).

These facts are the fingerprints of each node's secrets, the steps that an administrator has completed or declined, and
the tests of fence devices. No failover depends on them, but a tested device can make one begin sooner.
"""

from msgspec.structs import replace

from hamail.core.model import log_commands as c
from hamail.core.model.base import NodeName
from hamail.core.model.protection import (
    FIRST_EDITION,
    ITEMS_MAX,
    FenceTest,
    MachineRecord,
    SavedCopy,
    StepName,
    wiring_of,
)
from hamail.core.model.reason import reason
from hamail.core.model.state import FenceRecord, Phase
from hamail.core.state.transaction import Transaction


def record_secrets(tx: Transaction, command: c.ReportSecrets) -> None:
    """Store the fingerprints of a node's secrets, and note when each backup secret was replaced."""
    if command.node not in tx.spec.nodes:
        return
    record = tx.node(command.node).machine
    # A new record begins with the node's first report, and when its operating system was installed again.
    if record is None:
        record = MachineRecord(since=tx.roster.changed.get(command.node, 0), secrets=command.secrets)
    elif record.secrets.machine != command.secrets.machine:
        record = MachineRecord(since=tx.index, secrets=command.secrets)
    replaced_ms = {}
    for name, fingerprint in command.secrets.backups.items():
        is_replaced = record.secrets.backups.get(name, fingerprint) != fingerprint
        replaced_ms[name] = command.at_ms if is_replaced else record.replaced_ms.get(name, 0)
    record = replace(record, secrets=command.secrets, delivered=command.delivered, replaced_ms=replaced_ms)
    tx.set_node(command.node, machine=record)


def change_protection(tx: Transaction, command: c.ChangeProtection) -> None:
    """Record that an administrator has declined a step, saved a copy of its items, or reopened the step."""
    declined = {step: who for step, who in tx.protection.declined.items() if step != command.step}
    saved = dict(tx.protection.saved)
    step = command.step.value
    if command.what == "decline":
        declined[command.step] = f"{command.actor}: {command.reason}" if command.reason else command.actor
        text = reason("event.step_declined", actor=command.actor, name=step)
    elif command.what == "saved":
        for item, fingerprint in command.items.items():
            saved[item] = SavedCopy(fingerprint=fingerprint, place=command.place)
        text = reason("event.step_saved", actor=command.actor, name=step)
    else:
        saved = {item: copy for item, copy in saved.items() if not command.step.covers(item)}
        _forget_fence_tests(tx, command.step)
        text = reason("event.step_reopened", actor=command.actor, name=step)
    tx.protection = replace(tx.protection, declined=declined, saved=dict(sorted(saved.items())[-ITEMS_MAX:]))
    tx.event("protect", text, actor=command.actor, reason=command.reason)


def _forget_fence_tests(tx: Transaction, step: StepName) -> None:
    if step is StepName.FENCE_TEST:
        for node in sorted(tx.spec.nodes):
            discard_fence_test(tx, node)


def discard_fence_test(tx: Transaction, node: NodeName) -> None:
    """Make the node's fence test count no longer. A node that it switched off is still switched on again."""
    test = tx.node(node).fence_test
    if test is not None:
        tx.set_node(node, fence_test=replace(test, wiring={}))


def begin_fence_test(tx: Transaction, command: c.RequestFence) -> None:
    """Count a requested fence as a test of the fence devices, if its target runs an active group.

    Only the fence of a node that was serving shows that the device hits that very machine.
    """
    if tx.edition < FIRST_EDITION:
        return
    if any(group.owner == command.target and group.phase is Phase.ACTIVE for _, group in tx.groups()):
        tx.set_node(command.target, fence_test=FenceTest(requested=tx.index, switch_on=command.switch_on))


def record_tested_devices(tx: Transaction, target: NodeName, cut: FenceRecord) -> None:
    """Complete the target's fence test by recording the wiring of the devices that switched it off.

    Call this for a successful fence, before the node is marked as off.
    """
    node = tx.node(target)
    test = node.fence_test
    if test is None or test.requested < node.incarnation_index or cut.was_off:
        return
    wiring = {name: wiring_of(tx.spec.fencing[name], target) for name in cut.devices if name in tx.spec.fencing}
    tx.set_node(target, fence_test=replace(test, fenced=tx.index, wiring=wiring))
