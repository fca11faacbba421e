"""Records the facts behind each proposal of the coordinator, so that the history can explain the decision.

The coordinator is the leader of the Raft log, and a proposal is a command that it wants to append. The facts are only
shown by `hamailctl why`, and never affect what the command does.
"""

from msgspec.structs import replace

from hamail.core.decide import placement
from hamail.core.decide.cluster_facts import Facts
from hamail.core.model import log_commands as c
from hamail.core.model.base import EDITION, GroupName, NodeName
from hamail.core.model.plan import NodeFacts
from hamail.core.model.reason import Reason, Text, reason, reason_code
from hamail.core.model.state import ClusterState
from hamail.core.state import decision_record, proof_of_stop


def attach_decision_facts(state: ClusterState, facts: Facts, command: c.AnyCommand) -> c.AnyCommand:
    """Return the command plus, for the history, the state of nodes and fence devices and the rejected alternatives."""
    known_facts: dict[str, Text] = {
        name: describe_node(state, facts.node(name), name) for name in sorted(state.spec.nodes)
    }
    rejected: dict[str, Text] = {}
    match command:
        case c.Grant(group=group, node=node):
            rejected = _why_other_nodes_rejected(state, facts, group, node)
        case c.RetryStart(group=group):
            rejected = _rejected_option(reason("option.give_up"), reason("fact.may_have_passed"))
            rejected |= _why_other_nodes_rejected(state, facts, group, None)
        case c.OwnerLost(group=group, node=node) | c.OwnerStuck(group=group, node=node):
            known_facts |= fence_readiness(state, facts, node)
            rejected = {
                **_rejected_option(reason("option.start_at_once"), reason("fact.may_still_hold", node=node)),
                **_rejected_option(reason("option.leave"), reason("fact.service_unknown")),
                **_why_not_wait_for_expiry(state, group),
            }
        case c.OrderFence(target=target, device=device, by=by):
            known_facts |= fence_readiness(state, facts, target)
            chosen = f"{device} by {by}"
            other_ways = {
                way: readiness for way, readiness in fence_readiness(state, facts, target).items() if way != chosen
            }
            rejected = {way: _why_not_chosen(readiness) for way, readiness in other_ways.items()}
            for group in sorted(state.spec.groups):
                if state.group(group).owner == target:
                    rejected |= _why_not_wait_for_expiry(state, group)
        case c.OwnerBack(node=node):
            rejected = _rejected_option(reason("option.take_away", node=node), reason("fact.well_again"))
        case _:
            pass
    # Truncate the texts, so that a peer's long error message cannot make the command too large for the log.
    known_facts, rejected = (
        decision_record.limit_texts(EDITION, known_facts),
        decision_record.limit_texts(EDITION, rejected),
    )
    return replace(command, basis=c.DecisionBasis(by=facts.me, facts=known_facts, rejected=rejected))


def _rejected_option(option: Reason, why_not: Reason) -> dict[str, Text]:
    """Return one entry for the list of alternatives that the coordinator has rejected."""
    return {option.code: reason("option.rejected", option=option, why=why_not)}


def describe_node(state: ClusterState, observed: NodeFacts, name: NodeName) -> Reason:
    """Return what the coordinator knows about a node, in one phrase."""
    spec, node_state = state.spec.nodes[name], state.node(name)
    phrases = [reason("fact.witness")] if spec.witness else []
    if not observed.alive:
        phrases.append(reason("fact.not_heard", silent_ms=observed.silent_ms))
    elif observed.restarting:
        phrases.append(reason("fact.restarting"))
    elif observed.ready:
        phrases.append(reason("fact.heard") if spec.witness else reason("fact.ready"))
    else:
        phrases.append(reason("fact.not_ready", detail=observed.problem))
    if observed.accusers:
        phrases.append(reason("fact.missed", voters=observed.accusers))
    if not spec.witness and node_state.incarnation is None:
        phrases.append(reason("fact.not_joined"))
    if node_state.standby:
        phrases.append(reason("fact.standby"))
    if node_state.fence is not None:
        phrases.append(reason("fact.being_fenced"))
    return reason("fact.node", states=tuple(phrases))


def fence_readiness(state: ClusterState, facts: Facts, target: NodeName) -> dict[str, Text]:
    """Return "ready", or the reason for an expected failure, for each way to fence the node."""
    readiness_by_way: dict[str, Text] = {}
    readiness: Text
    for device in state.spec.fence_devices_for(target):
        for by in state.spec.fence_executors(device, target):
            fencer = facts.node(by)
            if not fencer.alive or fencer.suspected:
                readiness = reason("fact.fencer_not_heard", by=by)
            elif not fencer.ready:
                readiness = reason("fact.fencer_not_ready", by=by)
            elif state.node(by).fence is not None:
                readiness = reason("refused.fencer_being_fenced", by=by)
            else:
                problem = fencer.fence_ready.get(device.name)
                readiness = reason("fact.fence_unchecked") if problem is None else problem or reason("fact.fence_ready")
            readiness_by_way[f"{device.name} by {by}"] = readiness
    return readiness_by_way


def _why_not_chosen(readiness: Text) -> Text:
    return (
        reason("fact.next_try") if reason_code(readiness) in ("fact.fence_ready", "fact.fence_unchecked") else readiness
    )


def _why_other_nodes_rejected(
    state: ClusterState, facts: Facts, group: GroupName, node: NodeName | None
) -> dict[str, Text]:
    """Return why each node other than the chosen `node` was not given the group."""
    listed = state.spec.groups[group].nodes
    return {
        rating.node: reason("fact.ranked_lower", why=rating.cause, node=node) if rating.eligible else rating.cause
        for rating in placement.candidates(state, facts, group)
        if rating.node != node and rating.node in listed
    }


def _why_not_wait_for_expiry(state: ClusterState, group: GroupName) -> dict[str, Text]:
    """Return why the coordinator does not simply wait for the owner's lease to expire."""
    group_state = state.group(group)
    if group_state.owner is None:
        return {}
    why_not = proof_of_stop.why_lease_expiry_is_no_proof(
        state.spec.groups[group].requires, group_state, state.node(group_state.owner), state.maintenance
    )
    fenceable = bool(state.spec.fence_devices_for(group_state.owner))
    if not why_not and not fenceable:
        return {}
    return _rejected_option(reason("option.wait"), why_not or reason("fact.fence_faster"))
