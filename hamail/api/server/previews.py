"""Shows what an administrator's command would do, and runs the checks that precede the command.

In the code, a command is an `order`, and those checks are its "preflight".
"""

import asyncio

from hamail.api import http_server, messages
from hamail.api.http_server import json_response, query_parameters, read_json
from hamail.api.messages import ConfigCheck, MaintenanceEndAnswer, MoveCheck, PreflightAnswer
from hamail.api.server.backend_interface import Backend
from hamail.api.server.query_handlers import require_group, require_node
from hamail.core.model import manual_takeover
from hamail.core.model.admin_command_table import ORDERS
from hamail.core.model.base import NodeName, RequestId
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.node_report import NodeReport
from hamail.core.model.preflight import Preflight, PreflightRequest
from hamail.core.model.reason import as_reason, reason
from hamail.core.wording import render_reason
from hamail.system.text.names import did_you_mean

# How long a failover waits for the report of the node that the group would move to. A switchover waits to the end.
FAILOVER_REPORT_S = 8.0
PREFLIGHTS = tuple(order.preflight for order in ORDERS if order.preflight)
ORDERS_THAT_STOP = ("switchover", "standby", "stop", "ban", "restart")
# Before a command stops a group, the active node checks its storage and addresses. A check younger than this, such as
# the check for the command's preview, is not repeated.
RECENT_CHECK_S = 3.0


class PreviewHandlers:
    """The API's handlers that show what a command would do, without changing anything."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    def routes(self) -> list[http_server.RouteDef]:
        return [
            http_server.get("preflight/{order}/{subject}", self.preflight),
            http_server.get("maintenance/leaving", self.preview_maintenance_end),
            http_server.post("config/check", self.check_config),
            http_server.post("moves/check", self.check_move),
        ]

    async def preflight(self, request: http_server.Request) -> http_server.Response:
        query = query_parameters(request, ("to", "resource", "examine"))
        examine = query.get("examine", "yes")
        if examine not in ("yes", "no"):
            raise http_server.bad_request("examine: give yes or no")
        order = request.match_info["order"]
        subject = request.match_info["subject"]
        if order not in PREFLIGHTS:
            raise http_server.not_found(f"no preflight of '{order[:40]}'; there is one of {', '.join(PREFLIGHTS)}")
        state = self._backend.state()
        if order == "standby":
            ask = PreflightRequest(order=order, node=require_node(state, subject))
        else:
            group = require_group(state, subject)
            to = query.get("to")
            if order == "ban" and to is None:
                raise http_server.bad_request("to: a ban names a node")
            ask = PreflightRequest(order=order, group=group, to=to, resource=query.get("resource", ""))
        preflight = run_preflight(self._backend, ask)
        is_move = order in ("switchover", "failover")
        examines_target = examine == "yes" and is_move and not preflight.refusals
        # This is the node to ask for a fresh report. It is None unless a move is possible and is to be examined.
        target = preflight.target if examines_target else None
        if target is not None or order in ORDERS_THAT_STOP:
            active_node_check = recheck_active_node(self._backend, order, ask.group, ask.node)
            limit_s = FAILOVER_REPORT_S if order == "failover" else None
            _, report = await asyncio.gather(active_node_check, self._fetch_report(target, ask.group, limit_s))
            # Run the preflight checks again, because the target node's self-test report may now be available and the
            # cluster may have changed during the wait.
            preflight = self._backend.preflight(ask, report)
        return json_response(PreflightAnswer(preflight=preflight))

    async def _fetch_report(self, node: NodeName | None, group: str, limit_s: float | None) -> NodeReport | None:
        if node is None:
            return None
        try:
            async with asyncio.timeout(limit_s):
                return await self._backend.node_report(node, group)
        except TimeoutError:
            return None

    async def preview_maintenance_end(self, request: http_server.Request) -> http_server.Response:
        """Respond with the actions that hamail would take at once if maintenance ended now."""
        query = query_parameters(request, ("group", "node"))
        refuse_if_dissolved(self._backend)
        state = self._backend.state()
        group = require_group(state, query["group"]) if "group" in query else ""
        node = require_node(state, query["node"]) if "node" in query else ""
        return json_response(MaintenanceEndAnswer(leaving=self._backend.preview_maintenance_end(group, node)))

    async def check_config(self, request: http_server.Request) -> http_server.Response:
        body = await read_json(request, messages.ConfigCheckRequest)
        spec, problems, changes, unknown = await check_config_on_all_nodes(self._backend, body.source)
        revision = self._backend.state().config.revision
        refusals, effects = self._backend.config_effects(spec) if spec is not None and changes else ((), ())
        answer = ConfigCheck(
            problems=problems,
            changes=changes,
            revision=revision,
            refusals=tuple(map(render_reason, refusals)),
            refusal_causes=tuple(filter(None, map(as_reason, refusals))),
            effects=tuple(map(render_reason, effects)),
            effect_causes=effects,
            unknown=unknown,
        )
        return json_response(answer)

    async def check_move(self, request: http_server.Request) -> http_server.Response:
        body = await read_json(request, messages.MoveCheckRequest)
        state = self._backend.state()
        group = require_group(state, body.group)
        preflight = run_preflight(self._backend, PreflightRequest(order="switchover", group=group, to=body.to))
        reasons = (*preflight.refusals, *preflight.warnings)
        return json_response(MoveCheck(group=group, source=preflight.source, target=preflight.target, reasons=reasons))


async def recheck_active_node(backend: Backend, order: str, group: str, node: str, age_s: float = 0.0) -> None:
    """Before a command stops a group, have the group's active node recheck its storage and addresses.

    An empty `group` stands for all groups, and an empty `node` for whichever node is active. A node that was asked in
    the last `age_s` seconds is not asked again.
    """
    state = backend.state()
    owners = {state.group(name).owner for name in state.spec.groups if group in (name, "")}
    if order not in ORDERS_THAT_STOP:
        return
    for owner in filter(None, owners):
        if node in (owner, ""):
            await backend.refresh_troubles(owner, age_s)


def run_preflight(backend: Backend, ask: PreflightRequest) -> Preflight:
    if ask.to is not None:
        require_node(backend.state(), ask.to)
    if ask.resource:
        known = [resource.name for resource in backend.state().spec.groups[ask.group].resources]
        if ask.resource not in known and (near := did_you_mean(ask.resource[:255], known)):
            raise http_server.not_found(f"{ask.group} has no resource '{ask.resource[:80]}'{near}")
    if ask.order in ("stop", "standby"):
        _refuse_if_in_manual_takeover(backend, ask)
    return backend.preflight(ask)


def _refuse_if_in_manual_takeover(backend: Backend, ask: PreflightRequest) -> None:
    """Refuse to stop a group that was started manually with `hamailctl takeover`.

    The cluster does not control such a group, so the command would report success but stop nothing.
    """
    takeovers = [(name, manual_takeover.taken_over_by(group)) for name, group in backend.state().groups.items()]
    for view in backend.status().nodes:
        if view.alive:
            takeovers += [(name, view.name) for name in manual_takeover.groups_taken_over(view.cause)]
    for name, node in takeovers:
        if node and (name == ask.group or node == ask.node):
            raise _refusal_for_takeover(node, name)


def refuse_while_run_by_hand(backend: Backend, group: str) -> None:
    """Raise ApiError while a node runs the group after `hamailctl takeover`. Its maintenance must not end then."""
    if node := manual_takeover.node_in_takeover(backend.status(), group):
        raise _refusal_for_takeover(node, group)


def _refusal_for_takeover(node: str, group: str) -> Exception:
    return http_server.refused(f"{node} has taken {group} over by hand", ("run there: hamailctl takeover --end",))


async def check_config_on_all_nodes(
    backend: Backend, source: str
) -> tuple[ClusterSpec | None, tuple[str, ...], tuple[str, ...], tuple[str, ...]]:
    """Check a proposed configuration on this node, and then on the other nodes.

    Return the parsed configuration, its problems, its changes, and messages about checks that could not run.
    """
    spec, problems, changes = await asyncio.to_thread(backend.check_config, source)
    if spec is None or problems or not changes:
        return spec, problems, changes, ()
    problems, unknown = await backend.check_config_on_nodes(source)
    return (None, problems, (), unknown) if problems else (spec, (), changes, unknown)


def refuse_if_dissolved(backend: Backend, order: RequestId = "") -> None:
    """Raise ApiError if the cluster was dissolved, leaving one server to run mail without hamail.

    That server looks dead to the other nodes although it is in use, so no command may be allowed to fence it.
    """
    if keep := manual_takeover.node_kept_by_dissolve(backend.status()):
        step = reason("order.dissolve_too", command=manual_takeover.dissolve_command(keep))
        raise http_server.refused(reason("order.dissolved", node=keep), (step,), order)
