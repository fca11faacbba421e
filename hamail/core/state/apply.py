"""The replicated state machine: (state, index, command) -> (state, outcome). It is pure, and never raises.

Every node applies the same entries, and replays them after a restart. If the result of an entry ever changed, nodes
would disagree about who owns a group. So any change to the rules needs a new version number (`EDITION` in
`hamail.core.model.base`). A rejected command changes only the index `applied` and the records of requests and refusals.
The command handlers are in the package `changes`.
"""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from hamail.core.model import log_commands as c
from hamail.core.model.base import EDITION, Edition, LogIndex
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.reason import Text, with_truncated_reasons
from hamail.core.model.state import REQUESTS_KEPT, ClusterState, ConfigRevision
from hamail.core.state import decision_record, edition_0
from hamail.core.state.changes import (
    admin_commands,
    cluster_membership,
    drills,
    fence_trust_and_power_on,
    group_ownership,
    joins_and_fences,
    moves,
    pending_resource_changes,
    protection,
    replica_commands,
    stops_and_starts,
    timed_settings,
    unsettled_fences,
)
from hamail.core.state.transaction import Rejected, Transaction


def empty_state(edition: Edition = EDITION) -> ClusterState:
    """Return the state of a cluster before its first configuration is in the log."""
    return ClusterState(
        edition=edition,
        spec=ClusterSpec(name="", nodes={}, groups={}),
        config=ConfigRevision(revision=0, index=0, applied_at_ms=0, actor="", reason="", source=""),
    )


def apply(state: ClusterState, index: LogIndex, command: c.AnyCommand) -> tuple[ClusterState, c.Outcome]:
    """Apply one committed log entry, and return the new state and the outcome.

    A command with a request id that was seen before is not applied again. It gets the outcome of the first time.
    """
    if command.request:
        for request, first_index, refusal in state.requests:
            if request == command.request:
                outcome = c.Outcome(index=first_index, accepted=not refusal, reasons=(refusal,) if refusal else ())
                return replace(state, applied=index), outcome
    command = with_truncated_reasons(command) if state.edition else edition_0.reasons_to_sentences(command)
    transaction = Transaction(state, index, command)
    why: Text = ""
    try:
        HANDLERS[type(command)](transaction, command)
        new_state = transaction.finish()
    except Rejected as e:
        new_state, why = decision_record.record_refusal(replace(state, applied=index), command, e.why), e.why
    if not new_state.edition:
        new_state, why = edition_0.convert_new_reasons(state, new_state), edition_0.as_sentence(why)
    if command.request:
        new_state = replace(
            new_state, requests=(*new_state.requests[1 - REQUESTS_KEPT :], (command.request, index, why))
        )
    return new_state, c.Outcome(index=index, accepted=not why, reasons=(why,) if why else ())


HANDLERS: dict[type, Callable[[Transaction, Any], None]] = {
    c.Barrier: admin_commands.barrier,
    c.Join: joins_and_fences.join,
    c.CleanedUp: joins_and_fences.cleaned_up,
    c.ReportMacs: joins_and_fences.record_macs,
    c.Grant: group_ownership.grant,
    c.GroupStarted: group_ownership.group_started,
    c.StartFailed: replica_commands.start_failed,
    c.GroupFailed: group_ownership.group_failed,
    c.RestartedInPlace: group_ownership.restarted_in_place,
    c.GroupReleased: group_ownership.group_released,
    c.StopFailed: group_ownership.stop_failed,
    c.OwnerLost: group_ownership.owner_lost,
    c.OwnerStuck: group_ownership.owner_stuck,
    c.OwnerBack: group_ownership.owner_back,
    c.OrderFence: joins_and_fences.order_fence,
    c.FenceDone: joins_and_fences.fence_done,
    c.FenceConfirmed: joins_and_fences.fence_confirmed,
    c.RequestFence: joins_and_fences.request_fence,
    c.RequestSwitchover: moves.request_switchover,
    c.RequestFailover: moves.request_failover,
    c.ScheduleSwitchover: moves.schedule_switchover,
    c.RunScheduledSwitchover: moves.run_scheduled_switchover,
    c.CancelMove: moves.cancel_move,
    c.RequestRestart: moves.request_restart,
    c.RestartEnded: moves.restart_ended,
    c.SetStandby: admin_commands.set_standby,
    c.SetMaintenance: admin_commands.set_maintenance,
    c.AckMaintenance: admin_commands.ack_maintenance,
    c.ClearFailures: admin_commands.clear_failures,
    c.RetryStart: group_ownership.retry_start,
    c.SetBan: timed_settings.set_ban,
    c.Unban: timed_settings.unban,
    c.ClearQuarantine: timed_settings.clear_quarantine,
    c.SetScopedMaintenance: timed_settings.set_scoped_maintenance,
    c.ExpireSetting: timed_settings.expire_setting,
    c.NodeBack: timed_settings.node_back,
    c.ApplyConfig: admin_commands.apply_config,
    c.AdoptEdition: admin_commands.adopt_edition,
    c.OrderDrill: drills.order_drill,
    c.DrillDone: drills.drill_done,
    c.EndDrill: drills.end_drill,
    c.RecordDrill: drills.record_drill,
    c.RecordBackup: drills.record_backup,
    c.ReportSecrets: protection.record_secrets,
    c.ChangeProtection: protection.change_protection,
    c.ChangeIncident: drills.change_incident,
    c.ReportAudit: drills.record_audit_head,
    c.Leave: stops_and_starts.leave,
    c.CancelLeave: stops_and_starts.cancel_leave,
    c.Annotate: admin_commands.annotate,
    c.OwnerLostWithoutSpare: group_ownership.owner_lost_without_spare,
    c.OwnerHeardAgain: group_ownership.owner_heard_again,
    c.FenceOutcomeFound: unsettled_fences.fence_outcome_found,
    c.FenceDeviceReported: fence_trust_and_power_on.fence_device_reported,
    c.FenceRefuted: fence_trust_and_power_on.fence_refuted,
    c.TrustFence: fence_trust_and_power_on.trust_fence,
    c.WatchdogReported: fence_trust_and_power_on.watchdog_reported,
    c.ReportWatchdogReset: fence_trust_and_power_on.watchdog_reset_reported,
    c.RequestPowerOn: fence_trust_and_power_on.request_power_on,
    c.OrderPowerOn: fence_trust_and_power_on.order_power_on,
    c.PowerOnDone: fence_trust_and_power_on.power_on_done,
    c.MarkCopyOld: replica_commands.mark_copy_old,
    c.MarkCopyCurrent: replica_commands.mark_copy_current,
    c.ChangeCopy: replica_commands.change_copy,
    c.SeedEnded: replica_commands.seed_ended,
    c.ReportTakeover: stops_and_starts.record_takeover,
    c.ChangeNodes: cluster_membership.change_nodes,
    c.GiveVote: cluster_membership.give_vote,
    c.AckVoters: cluster_membership.ack_voters,
    c.RequestStop: stops_and_starts.request_stop,
    c.RequestStart: stops_and_starts.request_start,
    c.ReportStoppedServices: stops_and_starts.record_stopped_services,
    c.Failback: stops_and_starts.failback,
    c.ActivateConfig: pending_resource_changes.activate_config,
    c.ResourceChangeEnded: pending_resource_changes.resource_change_ended,
}
