"""Plans adding, removing, replacing or renumbering a node, for both the preview and the command."""

import asyncio
import ipaddress
import re

from msgspec import UNSET, Struct
from msgspec.structs import replace

from hamail.api import http_server
from hamail.api.server.backend_interface import Backend
from hamail.api.server.query_handlers import require_node
from hamail.config.change_list import diff
from hamail.config.in_child import edit_in_child, parse_in_child
from hamail.config.problem import ConfigError
from hamail.core.engine import upgrade_compatibility
from hamail.core.model.api_requests import NodeRequest
from hamail.core.model.base import NAME_PATTERN
from hamail.core.model.cluster_spec import ClusterSpec, ResourceSpec
from hamail.core.model.dns_names import ADDRESSES
from hamail.core.model.group_parts import is_dns_name, is_replicated_by_hamail
from hamail.core.model.log_commands import ChangeNodes
from hamail.core.model.preflight import NodesPreview
from hamail.core.model.reason import Reason, Text, reason
from hamail.core.model.state import ClusterState
from hamail.core.model.status import Status
from hamail.core.state.apply import apply
from hamail.core.state.authorization import witness_refusal
from hamail.core.state.changes.cluster_membership import NODES_MIN, VOTERS_UNSETTLED_CODE, too_few_nodes_reason
from hamail.core.wording import render_reason

NEW_CONFIG_LABEL = "the configuration afterwards"
NOT_PROVEN_OFF = "nodes.not_proven_off"
# The fields of a NodeRequest that describe a node, and those of them that each action accepts.
PLACE = ("address", "port", "second_address", "site", "public_address")
SETTINGS = (*PLACE, "witness", "virtual", "watchdog_device", "plugs", "groups")
SETTINGS_BY_ACTION = {
    "add": SETTINGS,
    "remove": (),
    "replace": (*PLACE, "virtual", "watchdog_device", "plugs"),
    "renumber": PLACE,
}


class NodeChangePlan(Struct, frozen=True, kw_only=True):
    """The command for a node change, and what speaks against it or should be known about it."""

    command: ChangeNodes | None = None  # None if the requested change results in an invalid configuration.
    refusals: tuple[Text, ...] = ()
    warnings: tuple[Text, ...] = ()
    notes: tuple[Text, ...] = ()


def validate_request(body: NodeRequest) -> None:
    """Raise ApiError if the request is invalid regardless of the cluster's state."""
    if not re.fullmatch(NAME_PATTERN, body.node):
        raise http_server.bad_request(
            f"node: '{body.node[:80]}' is not a name: up to 32 of a-z, 0-9 and - between them"
        )
    defaults = NodeRequest(what=body.what, node=body.node)
    for name in SETTINGS:
        is_given = getattr(body, name) != getattr(defaults, name)
        if is_given and (body.source or name not in SETTINGS_BY_ACTION[body.what]):
            raise http_server.bad_request(
                f"{name}: cannot be given with {'a configuration' if body.source else body.what}"
            )
    if body.what == "add" and not (body.address or body.source):
        raise http_server.bad_request("address: a new node needs one")
    if body.typed not in ("", body.node):
        raise http_server.bad_request(f"typed: '{body.typed[:80]}' is not '{body.node[:80]}'; nothing was confirmed")


async def plan(backend: Backend, body: NodeRequest) -> NodeChangePlan:
    """Build the command that changes the cluster's nodes, and find the refusals and warnings that apply to it.

    This function may query the other nodes, but it changes nothing.
    """
    state = backend.state()
    status = backend.status()
    if why := upgrade_compatibility.why_gate_is_closed(state) or _precondition_refusal(state, body):
        return NodeChangePlan(refusals=(why,))
    try:
        source, spec = await asyncio.to_thread(_new_configuration, state, body)
    except ConfigError as error:
        return NodeChangePlan(refusals=tuple(map(str, error.problems)))
    revision = state.config.revision
    command = ChangeNodes(
        at_ms=backend.now_ms(), what=body.what, node=body.node, spec=spec, source=source, expected_revision=revision
    )
    down = {node.name for node in status.nodes if not node.alive}
    # Try the command on the state, to see whether it would be accepted. This changes nothing.
    after, outcome = apply(state, state.applied + 1, command)
    refusal = witness_refusal(state, status.node, command)
    if refusal or not outcome.accepted:
        return NodeChangePlan(command=command, refusals=(refusal,) if refusal else outcome.reasons)
    refusals: tuple[Text, ...] = tuple(_refusals(state, after.spec, status, body))
    # Voters that are down can block a change of the nodes. In the two cases below, the command instead lists them as
    # `excused`, and the administrator gets a warning.
    absent = tuple(name for name in after.spec.voters() if name in down)
    has_odd_voters = len(after.spec.voters()) % 2 == 1
    may_excuse_absent = body.what == "add" or (body.what == "replace" and has_odd_voters)
    if absent and may_excuse_absent:
        command = replace(command, excused=absent)
    risk = (reason("nodes.voter_down", nodes=absent, node=absent[0]),) if command.excused else ()
    unknown: tuple[str, ...] = ()  # The checks that a node could not carry out.
    # Have the nodes check the new configuration. Skip the check for a removal that comes without a configuration file,
    # so that a faulty node cannot block the removal.
    if not refusals and (body.what != "remove" or body.source):
        refusals, unknown = await backend.check_config_on_nodes(source)
    _, effects = backend.config_effects(spec)
    less_safe = (effect for effect in effects if effect.values.get("less_safe"))
    warnings = (*risk, *less_safe, *_warnings(state, spec, status, body))
    notes: tuple[Text, ...] = (*_change_notes(after.spec, status, body), *(unknown if body.what == "renumber" else ()))
    return NodeChangePlan(command=command, refusals=refusals, warnings=warnings, notes=notes)


async def preview(backend: Backend, body: NodeRequest) -> NodesPreview:
    validate_request(body)
    state = backend.state()
    if body.what != "add":
        require_node(state, body.node)
    change_plan = await plan(backend, body)
    codes = [why.code if isinstance(why, Reason) else "" for why in change_plan.refusals]
    return NodesPreview(
        revision=state.config.revision,
        source=change_plan.command.source if change_plan.command else "",
        changes=tuple(diff(state.spec, change_plan.command.spec)) if change_plan.command else (),
        refusals=tuple(map(render_reason, change_plan.refusals)),
        warnings=tuple(map(render_reason, change_plan.warnings)),
        notes=tuple(map(render_reason, change_plan.notes)),
        early=codes == [VOTERS_UNSETTLED_CODE],
        unproven=codes == [NOT_PROVEN_OFF],
    )


def approved_command(change_plan: NodeChangePlan, body: NodeRequest, request: str) -> ChangeNodes:
    """Return the planned command if it may run.

    Raise ApiError if the plan has refusals, or if it has warnings and the request does not set `force`.
    """
    error = reason("order.nodes_unchanged")
    if change_plan.command is None or change_plan.refusals:
        raise http_server.refused(error, change_plan.refusals, request)
    if change_plan.warnings and not body.force:
        raise http_server.refused(replace(error, remedy=reason("remedy.force")), change_plan.warnings, request)
    return change_plan.command


def _precondition_refusal(state: ClusterState, body: NodeRequest) -> Reason | None:
    """Return why the request conflicts with the cluster's current nodes or configuration revision, or None."""
    if not state.config.revision:
        return reason("order.not_started")
    if body.expected_revision not in (None, state.config.revision):
        return reason("order.other_revision", revision=state.config.revision, expected_revision=body.expected_revision)
    exists = body.node in state.spec.nodes
    if body.what == "add" and exists:
        return reason("refused.node_exists", node=body.node)
    if body.what != "add" and not exists:
        return reason("refused.unknown_node", node=body.node)
    if body.what == "remove" and len(state.spec.nodes) <= NODES_MIN:
        return too_few_nodes_reason(state.spec, body.node)
    return None


def _new_configuration(state: ClusterState, body: NodeRequest) -> tuple[str, ClusterSpec]:
    """Return the configuration after the node change, both as text and parsed. Raises ConfigError."""
    source = body.source or edit_in_child(state.config.source, state.spec, body)
    return source, parse_in_child(source, NEW_CONFIG_LABEL)


def _refusals(state: ClusterState, after: ClusterSpec, status: Status, body: NodeRequest) -> list[Reason]:
    """Return the reasons to refuse the node change, such as too many nodes being offline.

    This covers only the conditions that the Raft state machine does not check.
    """
    name = body.node
    online = {node.name for node in status.nodes if node.alive}
    if body.what == "renumber" and after.nodes == state.spec.nodes:
        return [reason("nodes.same_addresses", node=name)]
    if _resources_without_replication(after) != _resources_without_replication(state.spec):
        return [reason("nodes.resources_too")]
    if len(_ip_versions(after)) > len(_ip_versions(state.spec)):
        return [reason("nodes.other_family", node=name)]
    if body.what == "replace" and name in online:
        return [reason("nodes.still_heard", node=name)]
    online_voters = tuple(node for node in after.voters() if node in online)
    if len(online_voters) < after.majority():
        return [reason("nodes.no_majority_after", heard=online_voters, voters=after.voters())]
    node = state.node(name)
    fenced = node.incarnation is None and node.cut is not None and node.power_on is None
    shut_down = node.left is not None and node.left.how in ("poweroff", "halt")
    if body.what == "replace" and not (fenced or shut_down or body.typed):
        return [reason(NOT_PROVEN_OFF, node=name)]
    return []


def _resources_without_replication(spec: ClusterSpec) -> dict[tuple[str, str], tuple[ResourceSpec, bool]]:
    """Return all resources without their replication settings, for comparison before and after a node change.

    The replication settings contain node names, so they are expected to differ. So are the addresses of a DNS name.
    """
    resources = {}
    for group in spec.groups.values():
        for resource in group.resources:
            compared = replace(resource, replicated=UNSET)
            if is_dns_name(resource):
                compared = replace(compared, parameters=resource.parameters | {ADDRESSES: ""})
            resources[group.name, resource.name] = (compared, resource.replication is None)
    return resources


def _ip_versions(spec: ClusterSpec) -> set[int]:
    return {ipaddress.ip_address(node.address).version for node in spec.nodes.values()}


def _warnings(state: ClusterState, after: ClusterSpec, status: Status, body: NodeRequest) -> list[Reason]:
    name = body.node
    warnings = []
    address_changes = (
        name in state.spec.nodes and name in after.nodes and after.nodes[name].address != state.spec.nodes[name].address
    )
    for group in (group for group in status.groups if name in group.nodes):
        spares = [
            candidate.node for candidate in group.candidates if candidate.eligible and candidate.node != group.owner
        ]
        if body.what == "remove" and spares == [name]:
            warnings.append(reason("nodes.no_standby_after", group=group.name))
        for resource in state.spec.groups[group.name].resources:
            if address_changes and resource.replication is not None and not is_replicated_by_hamail(resource):
                warnings.append(
                    reason("nodes.replication_addresses", node=name, group=group.name, resource=resource.name)
                )
    if body.what == "remove":
        for node in status.nodes:
            missed = tuple(other for other in sorted(after.nodes) if state.roster.changed.get(other, 0) > node.applied)
            if missed and not node.alive and node.name in after.nodes:
                warnings.append(reason("nodes.left_behind", node=node.name, nodes=missed))
    return warnings


def _change_notes(after: ClusterSpec, status: Status, body: NodeRequest) -> list[Reason]:
    notes = []
    if body.what in ("add", "remove") and len(after.nodes) % 2 == 0:
        notes.append(reason("nodes.even", count=len(after.nodes), fewer=len(after.nodes) - 1))
    others = (node for node in status.nodes if node.name != body.node or body.what == "renumber")
    if absent := tuple(node.name for node in others if not node.alive and node.name in after.voters()):
        notes.append(reason("nodes.absent", nodes=absent))
    return notes
