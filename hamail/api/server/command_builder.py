"""Turns an administrator's request into a command for the Raft log, or refuses the request with reasons.

The module `r` has the types of the requests, and `c` those of the log commands. A "preflight" is the set of checks that
runs before a command, and finds reasons to refuse it or to warn.
"""

from functools import partial
from typing import TypedDict

from msgspec.structs import replace

from hamail.api import http_server, messages
from hamail.api.server.backend_interface import Backend
from hamail.api.server.previews import run_preflight
from hamail.api.server.query_handlers import require_group, require_node
from hamail.core.decide import connectivity
from hamail.core.decide.cluster_facts import Facts
from hamail.core.engine.upgrade_compatibility import knows_test_account_step
from hamail.core.model import api_requests as r
from hamail.core.model import backup_reports, unfinished_work
from hamail.core.model import log_commands as c
from hamail.core.model.admin_command_table import ORDER_BY_TYPE
from hamail.core.model.base import NodeName, RequestId
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.drills import TEXT_CHARS_MAX
from hamail.core.model.log_commands import AnyCommand
from hamail.core.model.preflight import Preflight, PreflightRequest
from hamail.core.model.protection import ITEM_CHARS_MAX, ITEMS_MAX, StepName
from hamail.core.model.reason import Reason, Text, reason
from hamail.core.model.state import TimedSetting
from hamail.monitoring.alerts import missing_spares
from hamail.system.text.names import clean_one_line

NUMBER_MAX = 2**53  # The largest integer that every JSON parser handles exactly.


class CommandHeader(TypedDict):
    """The fields that every command carries: its time, request id, actor and reason."""

    at_ms: int
    request: RequestId
    actor: str
    reason: str


def validate_request(body: r.AnyOrder) -> None:
    """Raise ApiError if the request is invalid regardless of the cluster's state."""
    match body:
        case r.FenceConfirmRequest() if body.typed != body.node:
            raise http_server.bad_request(
                f"typed: '{body.typed[:80]}' is not '{body.node[:80]}'; nothing was confirmed"
            )
        case r.ScheduleSwitchoverRequest() if not _has_exactly_one_time(body):
            raise http_server.bad_request("give either at_ms or in_ms, above 0")
        case r.ScheduleSwitchoverRequest() if max(body.at_ms, body.in_ms) > NUMBER_MAX:
            raise http_server.bad_request(f"at_ms and in_ms: {NUMBER_MAX} at most")
        case r.CancelRequest() if not 0 < body.order <= NUMBER_MAX:
            raise http_server.bad_request(f"order: a number from 1 to {NUMBER_MAX}")
        case r.ActivateConfigRequest() if not 0 <= (body.expected_revision or 0) <= NUMBER_MAX:
            raise http_server.bad_request(f"expected_revision: a number from 1 to {NUMBER_MAX}")
        case r.ScopedMaintenanceRequest() if bool(body.group) == bool(body.node):
            raise http_server.bad_request("name either a group or a node")
        case r.ScopedMaintenanceRequest() | r.BanRequest():
            # This call only checks the range of `for_ms`.
            expiry_time_ms(0, body.for_ms, needed=isinstance(body, r.BanRequest))
        case r.ProtectionRequest():
            _validate_saved_items(body)
        case r.IncidentRequest():
            validated_text("text", body.text, TEXT_CHARS_MAX)


def _has_exactly_one_time(body: r.ScheduleSwitchoverRequest) -> bool:
    """True if one of `at_ms` and `in_ms` is above 0, and the other is 0."""
    return min(body.at_ms, body.in_ms) == 0 and max(body.at_ms, body.in_ms) > 0


def _validate_saved_items(body: r.ProtectionRequest) -> None:
    """Check a request that records a step of `hamailctl protect`. Only a saved copy has items, and it needs some."""
    if body.step is StepName.TWIN:
        raise http_server.bad_request("step: the differences of twin are dismissed one by one, with sync machine")
    if (body.what == "saved") != bool(body.items) or len(body.items) > ITEMS_MAX:
        raise http_server.bad_request(f"items: 1 to {ITEMS_MAX} for a saved copy, and otherwise none")
    for item, fingerprint in body.items.items():
        if not body.step.covers(item) or len(item) > ITEM_CHARS_MAX or not 0 < len(fingerprint) <= ITEM_CHARS_MAX:
            raise http_server.bad_request(f"items: each needs a name that fits {body.step}, and a short fingerprint")
    if body.place:
        validated_text("place", body.place, TEXT_CHARS_MAX)


class CommandBuilder:
    """Builds the Raft log command for one request from an administrator.

    If the request submits a configuration, `spec` is the parsed configuration and `problems` are the errors found in
    it.
    """

    def __init__(
        self, backend: Backend, head: CommandHeader, spec: ClusterSpec | None, problems: tuple[str, ...]
    ) -> None:
        self._backend = backend
        self._state = backend.state()
        self._head = head
        self._spec = spec
        self._problems = problems

    def build(self, body: r.AnyOrder) -> AnyCommand:  # noqa: C901 - Each kind of request has one case.
        """Return the command, or raise ApiError to refuse it. mypy reports any request type that has no case here."""
        head = self._head
        state = self._state
        known_group = partial(require_group, state)
        known_node = partial(require_node, state)
        match body:
            case r.SwitchoverRequest() | r.FailoverRequest():
                return self._build_move(body)
            case r.RestartRequest():
                preflight = self._preflight(body, group=known_group(body.group), resource=body.resource)
                enforce_preflight(
                    preflight, body.force, reason("order.no_restart", subject=body.resource or body.group), head
                )
                epoch = state.group(body.group).epoch
                return c.RequestRestart(**head, group=body.group, resource=body.resource, expected_epoch=epoch)
            case r.StopRequest() | r.StartRequest() | r.ActivateConfigRequest():
                return self._build_group_command(body)
            case r.ScheduleSwitchoverRequest():
                name = known_group(body.group)
                target = None if body.to is None else known_node(body.to)
                due_ms = body.at_ms or head["at_ms"] + body.in_ms
                return c.ScheduleSwitchover(**head, group=name, target=target, due_ms=due_ms, force=body.force)
            case r.CancelRequest():
                return c.CancelMove(**head, order=body.order)
            case r.StandbyRequest():
                return self._build_standby(body)
            case r.MaintenanceRequest() | r.ScopedMaintenanceRequest():
                return self._build_maintenance(body)
            case r.ClearRequest():
                return c.ClearFailures(**head, group=known_group(body.group), epoch=state.group(body.group).epoch)
            case r.BanRequest():
                return self._build_ban(body)
            case r.UnbanRequest():
                self._refuse_if_set_for_work(body, state.group(known_group(body.group)).bans.get(body.node))
                return c.Unban(**head, group=body.group, node=known_node(body.node))
            case r.ClearQuarantineRequest():
                return c.ClearQuarantine(**head, node=known_node(body.node))
            case r.FenceRequest():
                return self._build_fence(known_node(body.node), body.switch_on)
            case r.FenceConfirmRequest():
                return self._build_fence_confirmation(known_node(body.node))
            case r.PowerOnRequest():
                self._refuse_if_online(known_node(body.node), reason("order.already_on", node=body.node))
                return c.RequestPowerOn(**head, target=body.node)
            case r.TrustFenceRequest():
                return c.TrustFence(**head, target=known_node(body.node))
            case r.ApplyConfigRequest():
                return self._build_apply_config(body)
            case r.DrillRequest():
                return self._build_drill(body)
            case r.CopyRequest():
                return self._build_copy_change(body)
            case r.NodeRequest():
                raise AssertionError("hamail.api.server.node_changes builds it, after asking the other nodes")
            case r.EndDrillRequest():
                return c.EndDrill(**head)
            case r.RecordBackupRequest():
                return self._build_backup_report(body)
            case r.ProtectionRequest():
                if body.step is StepName.TEST_ACCOUNT and not knows_test_account_step(state):
                    raise http_server.bad_request("step: test-account is a step only once all nodes are upgraded")
                return c.ChangeProtection(**head, what=body.what, step=body.step, items=body.items, place=body.place)
            case r.RecordDrillRequest():
                return c.RecordDrill(**head, record=body.record)
            case r.IncidentRequest():
                text = validated_text("text", body.text, TEXT_CHARS_MAX)
                return c.ChangeIncident(**head, what=body.what, incident=body.incident, text=text, since=body.since)

    def _build_fence_confirmation(self, node: NodeName) -> AnyCommand:
        """Refuse the confirmation that a node is powered off if that node still sends heartbeats.

        A false confirmation could lead to two active nodes, and no later check would catch it.
        """
        self._refuse_if_online(node, reason("order.not_off", node=node))
        # `life` ties the confirmation to the node's present run, so it does not apply once the node has rejoined.
        return c.FenceConfirmed(**self._head, target=node, life=self._state.node(node).incarnation_index)

    def _preflight(self, body: r.AnyOrder, to: NodeName | None = None, **subject: str) -> Preflight:
        return run_preflight(
            self._backend, PreflightRequest(order=ORDER_BY_TYPE[type(body)].preflight, to=to, **subject)
        )

    def _refusal(self, error: Reason, *reasons: Text) -> http_server.ApiError:
        return http_server.refused(error, reasons, self._head["request"])

    def _build_backup_report(self, body: r.RecordBackupRequest) -> c.RecordBackup:
        is_trusted = body.from_spare or backup_reports.has_mail(self._state, self._backend.status().node)
        head = self._head.copy()
        head["at_ms"] = backup_reports.time_of_report(head["at_ms"], doubtful=not is_trusted)
        return c.RecordBackup(**head)

    def _build_move(self, body: r.SwitchoverRequest | r.FailoverRequest) -> AnyCommand:
        group = require_group(self._state, body.group)
        is_switchover = isinstance(body, r.SwitchoverRequest)
        preflight = self._preflight(body, group=group, to=body.to)
        error = (
            reason("order.no_move", group=group)
            if is_switchover
            else reason("order.no_failover", group=group, owner=preflight.source)
        )
        enforce_preflight(preflight, body.force, error, self._head)
        assert preflight.target is not None, "a preflight without a target refuses"
        command = c.RequestSwitchover if is_switchover else c.RequestFailover
        return command(
            **self._head, group=group, target=preflight.target, expected_epoch=self._state.group(group).epoch
        )

    def _build_group_command(self, body: r.StopRequest | r.StartRequest | r.ActivateConfigRequest) -> AnyCommand:
        head = self._head
        group = require_group(self._state, body.group)
        if isinstance(body, r.ActivateConfigRequest):
            revision = body.expected_revision or self._state.config.revision
            return c.ActivateConfig(**head, group=group, expected_revision=revision)
        if isinstance(body, r.StopRequest):
            enforce_preflight(
                self._preflight(body, group=group), body.force, reason("order.no_stop", group=group), head
            )
            return c.RequestStop(**head, group=group)
        enforce_preflight(
            self._preflight(body, group=group, to=body.to), body.force, reason("order.no_start", group=group), head
        )
        term = self._state.group(group).stopped
        assert term is not None, "the preflight refuses a group that is not stopped"
        return c.RequestStart(**head, group=group, since=term.since, target=body.to)

    def _build_ban(self, body: r.BanRequest) -> AnyCommand:
        group = require_group(self._state, body.group)
        until_ms = expiry_time_ms(self._head["at_ms"], body.for_ms)
        ban = c.SetBan(**self._head, group=group, node=body.node, until_ms=until_ms)
        earlier = self._state.group(group).bans.get(body.node)
        if body.work:  # A procedure takes the group's last spare away on purpose.
            replaced = unfinished_work.administrators_ban(earlier, group)
            until_ms = max(until_ms, replaced.until_ms if replaced else 0)
            return replace(ban, until_ms=until_ms, reason=unfinished_work.as_ban_reason(body.work, replaced))
        self._refuse_if_set_for_work(body, earlier)
        preflight = self._preflight(body, group=group, to=body.node)
        enforce_preflight(preflight, body.force, reason("order.no_ban", group=group, node=body.node), self._head)
        return ban

    def _refuse_if_set_for_work(
        self, body: r.BanRequest | r.UnbanRequest | r.ScopedMaintenanceRequest, setting: TimedSetting | None
    ) -> None:
        """Refuse to change a ban or maintenance that a procedure has set, unless a procedure asks.

        Otherwise a node with an older hamail would serve a half-changed store.
        """
        if not body.work and (work := unfinished_work.work_behind(setting, body.group)):
            raise self._refusal(reason("order.rejected"), unfinished_work.as_reason(work))

    def _build_standby(self, body: r.StandbyRequest) -> AnyCommand:
        node = require_node(self._state, body.node)
        if self._state.spec.nodes[node].witness:
            raise self._refusal(reason("order.witness", node=node), reason("order.nothing_to_move"))
        # Check that the node's groups can move away before it enters standby. Skip the check during maintenance,
        # because then no group moves immediately.
        if body.standby and not self._state.maintenance.on:
            preflight = self._preflight(body, node=node)
            enforce_preflight(preflight, body.force, reason("order.no_standby", node=node), self._head)
        until_ms = expiry_time_ms(self._head["at_ms"], body.for_ms) if body.standby else 0
        return c.SetStandby(**self._head, node=node, standby=body.standby, until_ms=until_ms)

    def _build_maintenance(self, body: r.MaintenanceRequest | r.ScopedMaintenanceRequest) -> AnyCommand:
        until_ms = expiry_time_ms(self._head["at_ms"], body.for_ms) if body.on else 0
        if isinstance(body, r.MaintenanceRequest):
            since = -1 if body.on else self._state.maintenance.since
            return c.SetMaintenance(**self._head, on=body.on, since=since, until_ms=until_ms)
        group = require_group(self._state, body.group) if body.group else ""
        node = require_node(self._state, body.node) if body.node else ""
        self._refuse_if_set_for_work(body, self._state.group(group).maintenance)
        return c.SetScopedMaintenance(**self._head, on=body.on, group=group, node=node, until_ms=until_ms)

    def _build_fence(self, node: NodeName, switch_on: bool) -> AnyCommand:
        if not self._state.spec.fence_devices_for(node):
            raise self._refusal(reason("order.no_fence", node=node), reason("order.no_device", node=node))
        situation = self._backend.situation()
        facts = Facts(now_ns=0, at_ms=situation.at_ms, me=situation.node, nodes=situation.heard, settled=True)
        if why := connectivity.why_every_fence_ends_majority(self._state.spec, facts, node):
            raise self._refusal(reason("order.no_fence", node=node), why)
        return c.RequestFence(**self._head, target=node, switch_on=switch_on)

    def _refuse_if_online(self, node: NodeName, error: Reason) -> None:
        for view in self._backend.status().nodes:
            if view.name == node and view.alive:
                raise self._refusal(error, reason("order.node_heard", node=node, silent_ms=view.silent_ms))

    def _build_apply_config(self, body: r.ApplyConfigRequest) -> AnyCommand:
        revision = self._state.config.revision
        if body.expected_revision is not None and body.expected_revision != revision:
            why = reason("order.other_revision", revision=revision, expected_revision=body.expected_revision)
            raise self._refusal(reason("order.config_changed"), why)
        if self._spec is None or self._problems:
            raise self._refusal(reason("order.bad_config"), *self._problems)
        return c.ApplyConfig(**self._head, spec=self._spec, source=body.source, expected_revision=revision)

    def _build_copy_change(self, body: r.CopyRequest) -> AnyCommand:
        group = require_group(self._state, body.group)
        node = require_node(self._state, body.node)
        if body.what == "use":
            status = self._backend.status()
            view = next(group_view for group_view in status.groups if group_view.name == group)
            if why_too_early := missing_spares.why_owner_not_lost_yet(
                view, status, self._state, self._backend.timings()
            ):
                raise self._refusal(reason("order.copy_not_used", node=node), why_too_early)
            # Refuse to use an outdated replica while another node has current data, unless the group has already failed
            # to start on the nodes with current data.
            current_nodes = missing_spares.nodes_with_current_data(view)
            if current_nodes and not view.retry:
                raise self._refusal(
                    reason("order.copy_not_used", node=node), reason("order.data_is_there", node=current_nodes[0])
                )
        epoch = self._state.group(group).epoch
        return c.ChangeCopy(
            **self._head, what=body.what, group=group, node=node, resource=body.resource, expected_epoch=epoch
        )

    def _build_drill(self, body: r.DrillRequest) -> AnyCommand:
        return c.OrderDrill(
            **self._head,
            fault=body.fault,
            group=require_group(self._state, body.group),
            epoch=body.epoch,
            node=require_node(self._state, body.node),
            target=body.target and require_node(self._state, body.target),
            device=body.device,
            resource=body.resource,
            duration_ms=body.duration_ms,
            rehearse=body.rehearse,
        )


def enforce_preflight(preflight: Preflight, force: bool, error: Reason, head: CommandHeader) -> None:
    """Raise ApiError if the checks before a command have found refusals or warnings.

    `force` overrides warnings, but never refusals.
    """
    if preflight.refusals:
        raise http_server.refused(error, preflight.refusals, head["request"], preflight.causes(force=True))
    if preflight.warnings and not force:
        raise http_server.refused(
            replace(error, remedy=reason("remedy.force")), preflight.warnings, head["request"], preflight.causes()
        )


def expiry_time_ms(now_ms: int, for_ms: int, *, needed: bool = False) -> int:
    """Return `now_ms` + `for_ms`, or 0 (no expiry) if `for_ms` is 0. Raises ApiError if `for_ms` is out of range."""
    if for_ms < 0 or for_ms > messages.DURATION_MS_MAX or (needed and not for_ms):
        raise http_server.bad_request(f"for_ms: {for_ms} is not between 1 and {messages.DURATION_MS_MAX} (30 days)")
    return now_ms + for_ms if for_ms else 0


def validated_text(field: str, text: str, characters_max: int) -> str:
    """Return the administrator's free text as one clean line for the Raft log. Raises ApiError if it is invalid."""
    try:
        return clean_one_line(text, characters_max)
    except ValueError as error:
        raise http_server.bad_request(f"{field}: {error}") from error
