"""The names that released JSON schemas use for classes that are called differently in the code."""

import json
import re
from typing import Any

from hamail.core.model.log_commands import RECORDED_NAMES

RELEASED_NAMES = RECORDED_NAMES | {
    # The status has two classes called Limit. The one that it had first keeps the name.
    "hamail.cli.views.status_details.Limit": "Limit",
    "hamail.core.model.thresholds.Limit": "ThresholdLimit",
    "CleanUpResult": "Cleaned",
    "ConfigCheckRequest": "ConfigAsk",
    "ConfigCheckResponse": "ConfigTold",
    "CopyInstructions": "CopyTerms",
    "CopyJobResult": "CopySeen",
    "CopyRecord": "Copy",
    "DeadPathsReport": "DeadPaths",
    "DecisionBasis": "Basis",
    "DeviceOutlets": "Outlets",
    "EarlierAttemptPoint": "Past",
    "ExpiringSetting": "Lapse",
    "ExtendDeadlines": "Extend",
    "FailbackWindow": "Window",
    "FailoverLimitView": "BudgetView",
    "FailureRecord": "Failure",
    "FailureRisk": "Risk",
    "FaultResult": "Practised",
    "FenceDeviceReport": "Said",
    "FenceRecord": "Cut",
    "GatewaySpec": "Gateway",
    "GroupForecast": "Forecast",
    "HistoryNotice": "Remark",
    "InjectFault": "Practise",
    "InterruptionRecord": "InterruptionTold",
    "LastPlacement": "Placed",
    "MaintenanceEndPreview": "Leaving",
    "MoveRecord": "MoveTold",
    "MoveSummary": "Takeover",
    "NodeShutdown": "Departure",
    "NotificationLedger": "Ledger",
    "NotifierStateUpdate": "NotifyNews",
    "NotifyRequest": "NotifyAsk",
    "NotifyResponse": "NotifyTold",
    "OutboxEntry": "Entry",
    "PeerMailTestRequest": "MailTestAsk",
    "PeerMailTestResponse": "MailTestTold",
    "PendingChanges": "Changes",
    "PlacementCause": "How",
    "PlanStep": "Step",
    "PowerOnOrder": "PowerOn",
    "PreflightCheck": "Check",
    "PreflightVerdict": "Verdict",
    "PrepareStart": "Prepare",
    "RaftMessage": "Raft",
    "RateLimit": "Budget",
    "Reachability": "Reach",
    "ReadingsReport": "ReadingsTold",
    "RefutedFence": "Refuted",
    "ReportedAlert": "Reported",
    "RequiredProof": "Requirement",
    "RevocationMessage": "Revoked",
    "RunCopyJob": "TendCopy",
    "SendAttempt": "Attempt",
    "SendFailureKind": "Obstacle",
    "ServiceImpact": "Service",
    "SetMaintenanceMode": "Maintain",
    "SetupProblem": "MistakeFacts",
    "StrayFound": "Stray",
    "SwitchPowerForDrill": "SwitchPower",
    "TimedSetting": "Term",
    "TimelineEntry": "Point",
    "UndoFault": "EndPractice",
}


def renamed(schema: Any, names: dict[str, str]) -> Any:
    """Return a copy of a schema in which titles and references use other names."""

    def swap(found: re.Match[str]) -> str:
        return found[1] + names.get(found[2], found[2])

    return json.loads(re.sub(r'("title": "|"#/\$defs/)([\w.]+)(?=")', swap, json.dumps(schema)))
