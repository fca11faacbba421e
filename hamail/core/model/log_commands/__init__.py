"""The commands that make up the Raft log. `hamail.core.state.apply` handles every one of them.

Every command carries the wall-clock time of its proposer (`at_ms`, for display only). A command about a group also
carries the group's epoch, a number that grows each time the group is given to a node. If the epoch has changed by the
time the command is applied, the command is rejected (compare-and-set).
"""

from typing import TypeAlias

from hamail.core.model.log_commands.base import Command, DecisionBasis, Outcome, UnknownOutcome
from hamail.core.model.log_commands.configuration import (
    AckVoters,
    AdoptEdition,
    ApplyConfig,
    ChangeNodes,
    GiveVote,
    NodeChange,
)
from hamail.core.model.log_commands.copies import (
    ChangeCopy,
    CopyAction,
    CopyStateCommand,
    MarkCopyCurrent,
    MarkCopyOld,
    SeedEnded,
)
from hamail.core.model.log_commands.fencing import (
    FenceConfirmed,
    FenceDeviceReported,
    FenceDone,
    FenceOutcomeFound,
    FenceRefuted,
    OrderFence,
    OrderPowerOn,
    PowerOnDone,
    RequestFence,
    RequestPowerOn,
    TrustFence,
)
from hamail.core.model.log_commands.groups import (
    Failback,
    Grant,
    GroupFailed,
    GroupReleased,
    GroupStarted,
    OwnerBack,
    OwnerHeardAgain,
    OwnerLost,
    OwnerLostWithoutSpare,
    OwnerStuck,
    ReportStoppedServices,
    ReportTakeover,
    ResourceChangeEnded,
    RestartedInPlace,
    RestartEnded,
    RetryStart,
    RunScheduledSwitchover,
    StartFailed,
    StopFailed,
)
from hamail.core.model.log_commands.moves import (
    ActivateConfig,
    CancelMove,
    ClearFailures,
    RequestFailover,
    RequestRestart,
    RequestStart,
    RequestStop,
    RequestSwitchover,
    ScheduleSwitchover,
)
from hamail.core.model.log_commands.nodes import (
    Barrier,
    CancelLeave,
    CleanedUp,
    Join,
    Leave,
    NodeBack,
    ReportMacs,
    ReportWatchdogReset,
    WatchdogReported,
)
from hamail.core.model.log_commands.placement import (
    AckMaintenance,
    ClearQuarantine,
    ExpireSetting,
    SetBan,
    SetMaintenance,
    SetScopedMaintenance,
    SetStandby,
    Unban,
)
from hamail.core.model.log_commands.records import (
    Annotate,
    ChangeIncident,
    ChangeProtection,
    DrillDone,
    EndDrill,
    OrderDrill,
    RecordBackup,
    RecordDrill,
    ReportAudit,
    ReportSecrets,
)

__all__ = [
    "RECORDED_NAMES",
    "AckMaintenance",
    "AckVoters",
    "ActivateConfig",
    "AdoptEdition",
    "Annotate",
    "AnyCommand",
    "ApplyConfig",
    "Barrier",
    "CancelLeave",
    "CancelMove",
    "ChangeCopy",
    "ChangeIncident",
    "ChangeNodes",
    "ChangeProtection",
    "CleanedUp",
    "ClearFailures",
    "ClearQuarantine",
    "Command",
    "CopyAction",
    "CopyStateCommand",
    "DecisionBasis",
    "DrillDone",
    "EndDrill",
    "ExpireSetting",
    "Failback",
    "FenceConfirmed",
    "FenceDeviceReported",
    "FenceDone",
    "FenceOutcomeFound",
    "FenceRefuted",
    "GiveVote",
    "Grant",
    "GroupFailed",
    "GroupReleased",
    "GroupStarted",
    "Join",
    "Leave",
    "MarkCopyCurrent",
    "MarkCopyOld",
    "NodeBack",
    "NodeChange",
    "OrderDrill",
    "OrderFence",
    "OrderPowerOn",
    "Outcome",
    "OwnerBack",
    "OwnerHeardAgain",
    "OwnerLost",
    "OwnerLostWithoutSpare",
    "OwnerStuck",
    "PowerOnDone",
    "RecordBackup",
    "RecordDrill",
    "ReportAudit",
    "ReportMacs",
    "ReportSecrets",
    "ReportStoppedServices",
    "ReportTakeover",
    "ReportWatchdogReset",
    "RequestFailover",
    "RequestFence",
    "RequestPowerOn",
    "RequestRestart",
    "RequestStart",
    "RequestStop",
    "RequestSwitchover",
    "ResourceChangeEnded",
    "RestartEnded",
    "RestartedInPlace",
    "RetryStart",
    "RunScheduledSwitchover",
    "ScheduleSwitchover",
    "SeedEnded",
    "SetBan",
    "SetMaintenance",
    "SetScopedMaintenance",
    "SetStandby",
    "StartFailed",
    "StopFailed",
    "TrustFence",
    "Unban",
    "UnknownOutcome",
    "WatchdogReported",
    "recorded_name",
]

AnyCommand: TypeAlias = (
    Barrier
    | Join
    | CleanedUp
    | ReportMacs
    | Grant
    | GroupStarted
    | StartFailed
    | GroupFailed
    | RestartedInPlace
    | GroupReleased
    | StopFailed
    | OwnerLost
    | OwnerStuck
    | OwnerBack
    | OrderFence
    | FenceDone
    | FenceConfirmed
    | RequestFence
    | RequestSwitchover
    | RequestFailover
    | RequestRestart
    | RestartEnded
    | ReportStoppedServices
    | ScheduleSwitchover
    | RunScheduledSwitchover
    | CancelMove
    | SetStandby
    | SetMaintenance
    | AckMaintenance
    | ClearFailures
    | RetryStart
    | SetBan
    | Unban
    | ClearQuarantine
    | SetScopedMaintenance
    | ExpireSetting
    | NodeBack
    | ApplyConfig
    | AdoptEdition
    | OrderDrill
    | DrillDone
    | EndDrill
    | RecordDrill
    | RecordBackup
    | ReportSecrets
    | ChangeProtection
    | ChangeIncident
    | ReportAudit
    | Leave
    | CancelLeave
    | Annotate
    | FenceDeviceReported
    | FenceOutcomeFound
    | FenceRefuted
    | OrderPowerOn
    | OwnerLostWithoutSpare
    | OwnerHeardAgain
    | PowerOnDone
    | RequestPowerOn
    | TrustFence
    | WatchdogReported
    | ReportWatchdogReset
    | MarkCopyOld
    | MarkCopyCurrent
    | ChangeCopy
    | SeedEnded
    | ReportTakeover
    | ChangeNodes
    | GiveVote
    | AckVoters
    | ResourceChangeEnded
    | Failback
    | ActivateConfig
    | RequestStart
    | RequestStop
)


# Maps a command's class name to the name that the history and the audit trail store, where the two differ.
RECORDED_NAMES = {
    "AckVoters": "VotersSeen",
    "ActivateConfig": "RequestActivation",
    "AdoptEdition": "Adopt",
    "CancelLeave": "Stay",
    "CancelMove": "Cancel",
    "ClearFailures": "Clear",
    "ClearQuarantine": "LiftQuarantine",
    "ExpireSetting": "Expire",
    "FenceDeviceReported": "DeviceSaid",
    "GroupFailed": "Failed",
    "GroupReleased": "Released",
    "GroupStarted": "Started",
    "MarkCopyCurrent": "CopyCurrent",
    "MarkCopyOld": "CopyOld",
    "OwnerHeardAgain": "OwnerHeard",
    "OwnerLostWithoutSpare": "OwnerAlone",
    "ReportTakeover": "TookOver",
    "ResourceChangeEnded": "ChangeEnded",
    "RequestSwitchover": "RequestMove",
    "RestartedInPlace": "Restarted",
    "RetryStart": "Retry",
    "RunScheduledSwitchover": "RunScheduled",
    "ScheduleSwitchover": "ScheduleMove",
    "SetScopedMaintenance": "HandsOff",
    "Unban": "LiftBan",
    "WatchdogReported": "WatchdogTold",
}


def recorded_name(command: object) -> str:
    """Return the name under which the history and the audit trail store a command."""
    name = type(command).__name__
    return RECORDED_NAMES.get(name, name)
