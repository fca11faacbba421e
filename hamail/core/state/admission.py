"""Refuses a grant or an order for a node that may not have the group. `vetoes` decides; this names the node."""

from collections.abc import Container

from hamail.core.state import copy_rules
from hamail.core.state.failure_counts import off
from hamail.core.state.transaction import Transaction
from hamail.core.state.vetoes import vetoes
from hamail.model.ids import GroupName, NodeName
from hamail.model.reason import Reason, Value, reason

# In the order in which hamail 0.1.0 looked: the state keeps the answer to an order.
REFUSALS = {
    "veto.unknown_node": "refused.unknown_node",
    "veto.witness": "refused.not_listed",
    "veto.not_listed": "refused.not_listed",
    "veto.standby": "refused.standby",
    "veto.being_fenced": "refused.being_fenced",
    "veto.not_joined": "refused.not_joined",
}
AFTER_MAINTENANCE = {
    "veto.left": "refused.left",
    "veto.banned": "refused.banned",
    "veto.maintenance": "refused.maintenance",
    "veto.quarantined": "refused.quarantined",
}


def objection(d: Transaction, group: GroupName, node: NodeName, ignoring: Container[str]) -> Reason | None:
    found = {veto.code: veto for veto in vetoes(d, group, node) if veto.code not in ignoring}

    def first(refusals: dict[str, str]) -> Reason | None:
        for code, refusal in refusals.items():
            if veto := found.get(code):
                listed: dict[str, Value] = {"group": group, "nodes": d.spec.groups[group].nodes}
                return Reason(refusal, {**veto.values, **listed, "node": node}, veto.remedy)
        return None

    of_copies = (v for v in found.values() if v.code in {*copy_rules.CODES, copy_rules.SUSPENDED})
    lack = next((reason("refused.copy", node=node, why=veto) for veto in of_copies), None)
    return first(REFUSALS) or off(d, group) or first(AFTER_MAINTENANCE) or lack or next(iter(found.values()), None)
