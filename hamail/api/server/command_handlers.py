"""Handles administrators' commands, which the code calls orders, and makes each take effect at most once.

A client that gets no response sends its request again, and that retry must not move a group or fence a node twice. So
each command has a request id. The replicated state stores the id with the command's outcome, so any node can answer a
retry. If the outcome is still unknown, a retry proposes the identical Raft command again instead of building a new
command.
"""

import asyncio
import secrets
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, cast

import msgspec
import structlog

from hamail.api import http_server, messages
from hamail.api.http_server import json_response, read_json
from hamail.api.messages import REQUEST_HEADER, REQUEST_ID, DepartureAnswer, DepartureRequest, OrderResult
from hamail.api.server import node_changes
from hamail.api.server.access_control import ClientCredentials, actor_name, peer_credentials
from hamail.api.server.backend_interface import Backend, NotProposed
from hamail.api.server.command_builder import CommandBuilder, CommandHeader, validate_request, validated_text
from hamail.api.server.previews import (
    RECENT_CHECK_S,
    check_config_on_all_nodes,
    recheck_active_node,
    refuse_if_dissolved,
    refuse_while_run_by_hand,
)
from hamail.core.model import api_requests as r
from hamail.core.model import mailtest
from hamail.core.model.admin_command_table import ORDERS, OrderDefinition, as_command_line
from hamail.core.model.base import LogIndex, RequestId
from hamail.core.model.log_commands import AnyCommand, Outcome, UnknownOutcome
from hamail.core.model.mailtest import MailTest, MailTestRequest
from hamail.core.model.notifications import TEST_PATH, NotifyTest, NotifyTestRequest
from hamail.core.model.reason import reason
from hamail.core.model.state import ClusterState
from hamail.core.wording import render_reason
from hamail.system.patience import stretched_s
from hamail.system.tasks import Supervisor

# How long to wait for a command's result. This is much longer than hamaild's timeout for a Raft proposal.
SUBMIT_TIMEOUT_MS = 20_000
# The number of recent requests that are kept in memory, to recognise retries and reused request ids.
REMEMBERED_MAX = 256
# The longest time that a shutdown request blocks. The response then names what still delays the shutdown, and the
# client asks again.
DEPARTURE_WAIT_S = 10.0
# How often a shutdown's progress is polled. Waiting for Raft entries is not enough, because the progress also depends
# on events outside the Raft log.
DEPARTURE_POLL_MS = 20

log = structlog.get_logger(__name__)

# A function that builds the Raft command for a request id, or raises ApiError to refuse the request.
CommandFactory = Callable[[RequestId], AnyCommand]


SubmitResult = Outcome | UnknownOutcome | http_server.ApiError


class OrderSubmitter:
    """Submits commands to the Raft log, and recognises retries by their request id."""

    def __init__(self, backend: Backend, submit_timeout_ms: int = SUBMIT_TIMEOUT_MS) -> None:
        self._backend = backend
        self._submit_timeout_ms = submit_timeout_ms
        self._contents: OrderedDict[RequestId, bytes] = OrderedDict()  # What each recent request has asked for.
        self._tasks = Supervisor()
        self._running: dict[RequestId, asyncio.Task[SubmitResult]] = {}
        self._uncertain: OrderedDict[RequestId, AnyCommand] = OrderedDict()  # The commands whose outcome is unknown.

    async def carry_out(self, request: RequestId, content: bytes, prepare: CommandFactory) -> OrderResult:
        """Carry out an administrator's command at most once, even if the request is repeated. Raises ApiError.

        `content` is the encoded request. If the request id was used before with different content, the request is
        refused.
        """
        request = self._validated_request_id(request, content)
        task = self._running.get(request)
        if task is None:
            answered = _stored_outcome(self._backend.state(), request)
            if answered is not None:
                return self._order_result(request, answered, repeated=True)
            task = self._start_submission(request, prepare)
        done, _ = await asyncio.wait({task}, timeout=stretched_s(self._submit_timeout_ms / 1000))
        # The wait timed out, but the task that submits the command keeps running. A retry waits for that task.
        if not done:
            raise http_server.unknown_outcome(f"no outcome after {self._submit_timeout_ms / 1000:g} s", request)
        result = task.result()
        if isinstance(result, http_server.ApiError):
            raise result
        if isinstance(result, UnknownOutcome):
            raise http_server.unknown_outcome(result.why, request)
        return self._order_result(request, result, repeated=False)

    def _validated_request_id(self, request: RequestId, content: bytes) -> RequestId:
        request = request or f"r-{secrets.token_hex(16)}"
        if not REQUEST_ID.fullmatch(request):
            raise http_server.bad_request(
                f"request: '{request[:80]}' is not a request id (8 to 64 letters, digits, dots, colons, dashes)"
            )
        known = self._contents.setdefault(request, content)
        if known != content:
            raise http_server.bad_request(
                f"request: '{request}' was already used for a different command; use a new id", request
            )
        _drop_oldest(self._contents)
        return request

    def _start_submission(self, request: RequestId, prepare: CommandFactory) -> asyncio.Task[SubmitResult]:
        command = self._uncertain.get(request)
        first = command is None
        if command is None:
            if not self._backend.status().quorum:
                # Refuse the command while this node reaches no majority of the cluster. Otherwise the command could
                # take effect unexpectedly, once the majority is back.
                raise http_server.not_done(reason("order.no_majority"), request)
            command = prepare(request)
        task = self._tasks.report_on_failure(f"order {request}", self._submit(command, first=first))
        self._running[request] = task
        task.add_done_callback(lambda _: self._running.pop(request, None))
        return task

    async def _submit(self, command: AnyCommand, *, first: bool) -> SubmitResult:
        result: SubmitResult
        try:
            result = await self._backend.submit(command)
        except NotProposed as error:
            # Report "not done" only for a first attempt. On a retry, the earlier attempt may still take effect.
            result = (
                http_server.not_done(error.why, command.request)
                if first
                else UnknownOutcome(why=render_reason(error.why))
            )
        except Exception as error:
            log.exception("a command failed unexpectedly", request=command.request)
            result = UnknownOutcome(why=f"internal error in hamaild: {type(error).__name__}: {error}")
        if isinstance(result, UnknownOutcome):
            self._uncertain[command.request] = command
            _drop_oldest(self._uncertain)
        else:
            self._uncertain.pop(command.request, None)
        return result

    def _order_result(self, request: RequestId, outcome: Outcome, *, repeated: bool) -> OrderResult:
        if not outcome.accepted:
            raise http_server.refused(reason("order.rejected"), outcome.reasons, request)
        state = self._backend.state()
        return OrderResult(
            request=request,
            index=outcome.index,
            move=_move_started_by(state, request),
            repeated=repeated,
            revision=state.config.revision,
        )


def _stored_outcome(state: ClusterState, request: RequestId) -> Outcome | None:
    """Return the outcome that the replicated state has kept for this request, or None if it has none."""
    for known, index, refusal in reversed(state.requests):
        if known == request:
            reasons = (refusal,) if refusal else ()
            return Outcome(index=index, accepted=not reasons, reasons=reasons)
    return None


def _move_started_by(state: ClusterState, request: RequestId) -> LogIndex:
    return next((move.id for move in reversed(state.moves) if move.request == request), 0)


def _drop_oldest(known: "OrderedDict[RequestId, Any]") -> None:
    while len(known) > REMEMBERED_MAX:
        known.popitem(last=False)


class OrderHandlers:
    """The API's handlers for administrators' commands, the preview of a node change, and a shutdown."""

    def __init__(self, backend: Backend, orders: OrderSubmitter) -> None:
        self._backend = backend
        self._orders = orders

    def routes(self) -> list[http_server.RouteDef]:
        return [
            *(http_server.post(order.path, partial(self._handle_order, order)) for order in ORDERS),
            http_server.post("nodes/check", self._check_nodes),
            http_server.post_json("departure", DepartureRequest, self._handle_shutdown),
        ]

    async def _check_nodes(self, request: http_server.Request) -> http_server.Response:
        refuse_if_dissolved(self._backend)
        return json_response(await node_changes.preview(self._backend, await read_json(request, r.NodeRequest)))

    async def _handle_shutdown(self, body: DepartureRequest) -> DepartureAnswer:
        """Announce this machine's shutdown to the cluster, and respond with what still delays the shutdown.

        The client repeats the request until nothing delays the shutdown.
        """
        now_s = asyncio.get_running_loop().time
        end_s = now_s() + DEPARTURE_WAIT_S
        while (waits_for := self._backend.announce_shutdown(body.how)) and now_s() < end_s:
            await self._backend.wait_applied(self._backend.state().applied, DEPARTURE_POLL_MS)
        return DepartureAnswer(waits_for=waits_for)

    async def _handle_order(self, row: OrderDefinition, request: http_server.Request) -> http_server.Response:
        body = cast(r.AnyOrder, await read_json(request, row.request))
        validate_request(body)
        header = request.headers.get(REQUEST_HEADER, "").encode("utf-8", "replace").decode()
        if header and body.request and header != body.request:
            raise http_server.bad_request(f"request: '{body.request[:80]}' differs from the header {REQUEST_HEADER}")
        reason = validated_text("reason", body.reason, messages.REASON_CHARS_MAX)
        order = body.request or header
        spec = None
        problems: tuple[str, ...] = ()
        if isinstance(body, r.ApplyConfigRequest):
            spec, problems, _, _ = await check_config_on_all_nodes(self._backend, body.source)
        group = getattr(body, "group", "")
        node = getattr(body, "node", "")
        if isinstance(body, r.ScopedMaintenanceRequest):
            refuse_while_run_by_hand(self._backend, group)
        await recheck_active_node(self._backend, row.preflight, group, node, RECENT_CHECK_S)
        if isinstance(body, r.NodeRequest):
            node_changes.validate_request(body)
            plan = await node_changes.plan(self._backend, body)

        def prepare(order: RequestId) -> AnyCommand:
            if not (isinstance(body, r.MaintenanceRequest) and body.on and not body.for_ms):
                refuse_if_dissolved(self._backend, order)
            head = CommandHeader(
                at_ms=self._backend.now_ms(), request=order, actor=request_actor(request), reason=reason
            )
            if isinstance(body, r.NodeRequest):
                return msgspec.structs.replace(node_changes.approved_command(plan, body, order), **head)
            command = CommandBuilder(self._backend, head, spec=spec, problems=problems).build(body)
            assert isinstance(command, row.command), "permission and rule are those of the row"
            return command

        try:
            return json_response(await self._orders.carry_out(order, canonical_request(body), prepare))
        except http_server.ApiError as error:
            # Record the refused command in the cluster's history. If the command reached the Raft log, the state
            # machine has already recorded the refusal.
            if error.problem.code == "refused":
                what = as_command_line(body)
                self._backend.record_refusal(
                    error.problem.request, request_actor(request), reason, what, group, error.why
                )
            raise


def canonical_request(body: r.Request) -> bytes:
    """Encode the request, so that it can be compared with an earlier request that had the same id.

    Fields that a retry may omit are left out.
    """
    if isinstance(body, r.ApplyConfigRequest):
        body = msgspec.structs.replace(body, expected_revision=None)
    if isinstance(body, r.NodeRequest):
        body = msgspec.structs.replace(body, expected_revision=None, typed="")
    return type(body).__name__.encode() + msgspec.json.encode(msgspec.structs.replace(body, request=""))


def request_actor(request: http_server.Request) -> str:
    return actor_name(request_credentials(request))


def request_credentials(request: http_server.Request) -> ClientCredentials:
    connection = request.get_extra_info("socket")
    if connection is None:
        raise http_server.forbidden("the connection is gone")
    return peer_credentials(connection)


def mail_test_route(run: Callable[[MailTestRequest], Awaitable[MailTest]]) -> http_server.RouteDef:
    """Return the API route that makes the active node send a test mail. The response is sent when the test ends."""
    return http_server.post_json(mailtest.API_PATH, MailTestRequest, run)


def notify_test_route(run: Callable[[NotifyTestRequest], Awaitable[NotifyTest]]) -> http_server.RouteDef:
    """Return the API route that makes every node send a test notification. It responds when all nodes have tried."""
    return http_server.post_json(TEST_PATH, NotifyTestRequest, run)
