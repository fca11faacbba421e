"""docs/schemas: a JSON schema for everything that hamailctl prints with --json. `--check` lists outdated files."""

import inspect
import json
import sys
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from hamail.admin.certificates.revoke import RevocationDocument
from hamail.admin.drills.session import DrillDocument
from hamail.admin.emergency.takeover import TakeoverDocument
from hamail.admin.setup.new_node.results import InitDocument, JoinDocument
from hamail.admin.system_mail import SystemMailDocument
from hamail.admin.twin.procedure import MachineDocument
from hamail.api.messages import Scheduled, Why
from hamail.cli import app, order_progress
from hamail.cli.app import JSON_SCHEMA
from hamail.cli.commands import (
    audit,
    availability,
    backup,
    backup_setup,
    claim_name,
    config,
    copies,
    copies_verify,
    doctor,
    drill,
    drill_far,
    drill_restore,
    far_copy,
    far_prune,
    history,
    import_pacemaker,
    incident,
    install,
    is_active,
    join_tokens,
    local_machine,
    nodes,
    pki,
    report_and_runbook,
    restore,
    restore_all,
    restrictions,
    storage,
    sync,
    takeover_far,
    timing_version_help,
)
from hamail.cli.commands.protect import ProtectDocument
from hamail.cli.page import command as page
from hamail.cli.views import status_details
from hamail.core.model.cluster_spec import NotifyView
from hamail.core.model.good_state import GoodStateAnswer
from hamail.core.model.mailtest import MailTest
from hamail.core.model.notifications import NotifyTest
from hamail.core.model.plan import Plan, Situation
from hamail.core.model.rehearsals import Finding
from hamail.core.model.state import Event
from hamail.core.model.status import STATUS_SCHEMA
from hamail.core.model.thresholds import ReadingsDocument
from hamail.disaster_recovery.backup.repair import RepairResult

FOLDER = Path(__file__).resolve().parents[1] / "docs" / "schemas"
VERSIONS = {"status": STATUS_SCHEMA}  # of those whose version has increased
DIALECT = "https://json-schema.org/draft/2020-12/schema"


# The name of each document -> its type, and what it holds. For a new command, add a row and run `make schemas`.
DOCUMENTS: dict[str, tuple[type[Struct], str]] = {
    "audit-show": (audit.AuditShowDocument, "Entries of this node's audit trail."),
    "audit-verify": (audit.AuditVerifyDocument, "Whether the audit trail is intact."),
    "availability": (availability.AvailabilityDocument, "The availability and the outages in a period."),
    "backup-done": (order_progress.OrderDocument, "The result of recording a backup."),
    "backup-list": (backup.ListDocument, "The backups in a repository."),
    "backup-plan": (backup.RunPlanDocument, "The plan of `backup run`, `backup test` or `drill restore`."),
    "backup-run": (backup.RunDocument, "The backup that was made, and the repository's record."),
    "backup-snapshot": (backup.SnapshotDocument, "The folders of the snapshot."),
    "backup-test": (backup.RunDocument, "The backup that was tested, and the record with the result."),
    "ban": (order_progress.OrderDocument, "The result of banning a group from a node."),
    "cancel": (order_progress.OrderDocument, "The result of cancelling a move."),
    "clear": (order_progress.OrderDocument, "The result of clearing recorded failures."),
    "config-activate": (order_progress.OrderDocument, "The result of putting pending changes into effect."),
    "config-apply": (config.ConfigApplyDocument, "The result of applying a configuration, with its changes."),
    "config-check": (config.ConfigCheckDocument, "The result of checking a configuration file, with its warnings."),
    "config-diff": (config.ConfigDiffDocument, "The differences between two configurations."),
    "config-edit": (config.ConfigApplyDocument, "The result of applying the edited configuration."),
    "config-history": (config.ConfigHistoryDocument, "The revisions of the configuration."),
    "config-rollback": (config.ConfigApplyDocument, "The result of returning to an earlier revision."),
    "config-show": (config.ConfigShowDocument, "A revision of the configuration, with its text."),
    "copies": (copies.CopiesDocument, "The state of each copy of replicated data."),
    "copies-verify": (copies_verify.VerificationDocument, "The result of comparing the DRBD disks."),
    "copies-resume": (order_progress.OrderDocument, "The result of resuming a suspended copy."),
    "copies-seed": (order_progress.OrderDocument, "The result of asking for a copy to be rebuilt from the primary."),
    "copies-suspend": (order_progress.OrderDocument, "The result of suspending a copy."),
    "copies-use": (order_progress.OrderDocument, "The result of allowing an outdated copy to become the primary."),
    "copies-add": (far_copy.FarDocument, "The far copy that `far add` has set up."),
    "copies-merge": (far_copy.FarDocument, "The far copy whose mail `far merge` has brought home."),
    "copies-remove": (far_copy.FarDocument, "The far copy that `far remove` has ended."),
    "backup-repair": (RepairResult, "What `backup repair` has found, and what the backups still lack."),
    "backup-setup": (backup_setup.BackupSetupDocument, "The repository and the servers that were set up for backups."),
    "database-add": (order_progress.OrderDocument, "The result of adding a replicated database."),
    "database-remove": (order_progress.OrderDocument, "The result of ending the replication of a database."),
    "dissolve": (local_machine.DissolveDocument, "The steps for leaving the cluster, and whether this node has left."),
    "doctor": (doctor.DoctorDocument, "The findings of all checks."),
    "drill": (DrillDocument, "The report of a drill, with its measurements and verdict."),
    "drill-abort": (drill.DrillAbortDocument, "The result of aborting a drill."),
    "drill-far-takeover": (drill_far.FarDrillDocument, "The result of rehearsing a takeover on the far server."),
    "drill-restore": (drill_restore.RestoreDrillDocument, "The result of practising a restore."),
    "error": (app.ErrorDocument, "From any command that fails: the message, its reasons and the exit code."),
    "events": (Event, "One event of the cluster's history on each line."),
    "failover": (order_progress.OrderDocument, "The result of a forced move."),
    "fence-confirm": (order_progress.OrderDocument, "The result of confirming that a node is off."),
    "fence-node": (order_progress.OrderDocument, "From `fence NODE`: the result of switching a node off."),
    "fence-off": (order_progress.OrderDocument, "The result of switching a node off."),
    "fence-status": (nodes.NodeStatusDocument, "The mail servers, with the state of their fence devices."),
    "fence-test": (doctor.DoctorDocument, "The findings of the checks of the fence devices."),
    "fence-on": (order_progress.OrderDocument, "The result of switching a node on."),
    "fence-trust": (order_progress.OrderDocument, "The result of trusting a node's fence devices again."),
    "history": (history.HistoryDocument, "Past moves, with their causes and outages."),
    "import-pacemaker": (
        import_pacemaker.ImportDocument,
        "The translated configuration, and what could not be translated.",
    ),
    "incident-close": (incident.IncidentOrderDocument, "The result of closing an incident."),
    "incident-list": (incident.IncidentListDocument, "The recorded incidents."),
    "incident-note": (incident.IncidentOrderDocument, "The result of adding a note to an incident."),
    "incident-open": (incident.IncidentOrderDocument, "The result of opening an incident."),
    "incident-show": (incident.IncidentDocument, "One incident with its timeline."),
    "init": (InitDocument, "The result of setting up the first node."),
    "install": (install.InstallDocument, "The files that an installation or upgrade has written, removed and kept."),
    "uninstall": (install.InstallDocument, "The files that were removed and kept."),
    "claim-name": (claim_name.ClaimDocument, "The names in the DNS that a group has taken from other holders."),
    "is-active": (is_active.IsActiveDocument, "Whether a group is active on this node."),
    "join": (JoinDocument, "The result of setting up a further node."),
    "leaving": (
        restrictions.LeavingDocument,
        "From `maintenance off --dry-run`: what would happen when maintenance ends.",
    ),
    "maintenance": (order_progress.OrderDocument, "The result of starting or ending maintenance."),
    "maintenance-status": (restrictions.MaintenanceDocument, "What is in maintenance."),
    "move": (history.MoveDocument, "From `history ID`: one move with its steps."),
    "node-add": (nodes.NodeChangeDocument, "The result of adding a node."),
    "node-erase": (local_machine.ThisNodeDocument, "The result of erasing this machine."),
    "node-reset": (local_machine.ThisNodeDocument, "The result of replacing this node's journal."),
    "node-list": (nodes.NodesDocument, "The nodes of the cluster."),
    "node-remove": (nodes.NodeChangeDocument, "The result of removing a node."),
    "node-renumber": (nodes.NodeChangeDocument, "The result of changing a node's address."),
    "node-replace": (nodes.NodeChangeDocument, "The result of replacing a node's machine."),
    "node-status": (nodes.NodeStatusDocument, "The state of each node."),
    "notify-status": (NotifyView, "The state of each notification channel."),
    "notify-add": (NotifyTest, "The test messages through a new channel."),
    "protect": (ProtectDocument, "The steps that protect a pair, and which of them are open."),
    "notify-test": (NotifyTest, "The result of sending test notifications."),
    "page-disable": (page.PageDocument, "The status page's settings after it was disabled."),
    "page-enable": (page.PageDocument, "The status page's settings after it was enabled."),
    "page-show": (page.PageDocument, "The status page's settings."),
    "pki-create": (pki.CreationDocument, "The folders with the certificates of a new cluster."),
    "pki-renew": (pki.RenewalDocument, "The result of renewing this node's certificate."),
    "pki-revoke": (RevocationDocument, "The result of revoking a node's certificates."),
    "pki-rotate": (pki.RenewalDocument, "The result of starting the change to a new certificate authority."),
    "pki-status": (pki.CertificatesDocument, "The certificates and their expiry dates."),
    "plan": (Plan, "A forecast of what the given failures would cause."),
    "preflight": (order_progress.PreflightDocument, "From a command with `--dry-run`: its checks and their verdicts."),
    "quarantine": (order_progress.OrderDocument, "From `quarantine --clear`: the result of ending a quarantine."),
    "quarantine-list": (restrictions.QuarantineDocument, "From `quarantine`: which nodes are in quarantine."),
    "readings": (ReadingsDocument, "The measured values and their thresholds."),
    "report": (report_and_runbook.ReportDocument, "The support archive that was written."),
    "restart": (order_progress.OrderDocument, "The result of restarting a group or a resource."),
    "runbook": (report_and_runbook.RunbookDocument, "The runbook for the current configuration."),
    "scheduled": (Scheduled, "The moves that are scheduled."),
    "situation": (Situation, "From `plan --save`: a snapshot of the cluster for later forecasts."),
    "standby": (order_progress.OrderDocument, "The result of putting a node in standby."),
    "start": (order_progress.OrderDocument, "The result of starting a stopped group."),
    "status": (status_details.StatusDocument, "Nodes, groups and alerts. `status --watch` prints one on each line."),
    "stop": (order_progress.OrderDocument, "The result of stopping a group."),
    "storage-accept-drop": (storage.AcceptanceDocument, "The drop in the amount of mail that was accepted."),
    "storage-adopt": (storage.AdoptionDocument, "The mail folders that were moved to the storage."),
    "storage-grow": (storage.GrowthDocument, "The file systems that were grown."),
    "restore-all": (restore_all.RestoreAllDocument, "The result of restoring all mail and databases."),
    "restore": (restore.RestoreDocument, "What a user's mailbox lacks, and what was restored."),
    "restore-several": (restore.SeveralDocument, "What several mailboxes lack, and what was restored."),
    "storage-reclaim": (storage.ReclaimDocument, "The storages that were repaired after a restore."),
    "switchover": (order_progress.OrderDocument, "The result of a planned move."),
    "sync": (sync.SyncDocument, "The files that differ between the mail servers, and the result of copying them."),
    "system-mail-disable": (SystemMailDocument, "The result of disabling system mail from the spare."),
    "system-mail-enable": (SystemMailDocument, "The result of enabling system mail from the spare."),
    "takeover": (TakeoverDocument, "The result of a takeover by hand, or of its end."),
    "far-prune": (far_prune.FarPruneDocument, "The result of `far prune`."),
    "takeover-far": (takeover_far.FarTakeoverDocument, "The result of `far takeover`."),
    "sync-machine": (MachineDocument, "What each spare lacks to be a twin of the active node."),
    "good-state": (GoodStateAnswer, "What a group did for its users while it was well, and what is missing."),
    "test-spare": (Finding, "The result of a rehearsal on a spare."),
    "test-mail": (MailTest, "The result of the test mail."),
    "timing": (timing_version_help.TimingDocument, "The durations that follow from `detection`."),
    "token-close": (join_tokens.TokensClosedDocument, "The join tokens that were closed."),
    "token-create": (join_tokens.TokenDocument, "A new join token."),
    "token-list": (join_tokens.TokensDocument, "The join tokens."),
    "unban": (order_progress.OrderDocument, "The result of lifting a ban."),
    "unstandby": (order_progress.OrderDocument, "The result of ending a node's standby."),
    "version": (timing_version_help.VersionDocument, "The installed and running versions."),
    "why": (Why, "Why a group is where it is, or why an event happened."),
}


def schema(name: str) -> dict[str, Any]:
    """The JSON schema of a document."""
    (body,), parts = msgspec.json.schema_components([DOCUMENTS[name][0]], ref_template="#/$defs/{name}")
    for part in parts.values():
        if "description" in part:  # Before Python 3.13, a docstring keeps its indentation.
            part["description"] = inspect.cleandoc(part["description"])
    parts = {title: part if title == "Reason" else _as_shown(part) for title, part in parts.items()}
    top = parts.pop(body["$ref"].rpartition("/")[2]) if "$ref" in body else body
    const = f"hamail/{name}/{VERSIONS.get(name, JSON_SCHEMA)}"
    properties = {**top.get("properties", {})}
    properties.pop("schema", None)
    required = ["schema", *(field for field in top.get("required", []) if field != "schema")]
    return {
        "$schema": DIALECT,
        "$id": const,
        **{key: top[key] for key in ("title", "description") if key in top},
        "type": "object",
        "properties": {"schema": {"const": const}, **properties},
        "required": required,
        **({"$defs": parts} if parts else {}),
    }


def _as_shown(part: Any) -> Any:
    """A field of the type `Text` always holds a sentence in a document."""
    if isinstance(part, list):
        return [_as_shown(each) for each in part]
    if not isinstance(part, dict):
        return part
    found = {key: _as_shown(each) for key, each in part.items()}
    if found.get("anyOf") == [{"type": "string"}, {"$ref": "#/$defs/Reason"}]:
        del found["anyOf"]
        return {"type": "string", **found}
    return found


def wanted() -> dict[str, str]:
    """File name -> content."""
    files = {f"{name}.json": json.dumps(schema(name), indent=2, ensure_ascii=False) + "\n" for name in DOCUMENTS}
    lines = [
        "# What hamailctl prints with --json",
        "",
        "<!-- Generated by `make schemas`. Do not edit. -->",
        "",
        "The field `schema` of each document names its JSON schema. A schema is named after its command, unless the",
        "table names another one. Expect new fields in new versions.",
        "",
        "## Reason codes",
        "",
        "A sentence comes with its reason, in a field whose name ends in `cause` or `causes`. A reason has a `code`,",
        "and may have `values` and a `remedy`, which is another reason. Values may be reasons, too. Free text has no",
        "code. Use the code in scripts, because the wording can change, and expect new codes in new versions.",
        "",
        "[reasons.json](../reference/reasons.json) is one JSON object that maps every code to its wording. There,",
        "`{name}` is a value, and a part in square brackets is left out when its value is empty.",
        "`{name? this / that}` stands for the first text if the value is set, and otherwise for the second.",
        "",
        "## Schemas",
        "",
    ]
    lines += ["| schema | document |", "|---|---|"]
    for name in sorted(DOCUMENTS):
        lines.append(f"| [`hamail/{name}/{VERSIONS.get(name, JSON_SCHEMA)}`]({name}.json) | {DOCUMENTS[name][1]} |")
    return {**files, "README.md": "\n".join(lines) + "\n"}


def stale() -> list[str]:
    """Files that are missing, not current, or not wanted."""
    files = wanted()
    there = {path.name: path.read_text() for path in FOLDER.iterdir()} if FOLDER.is_dir() else {}
    return sorted(name for name in {*files, *there} if files.get(name) != there.get(name))


def main() -> int:
    if "--check" in sys.argv[1:]:
        found = stale()
        sys.stdout.write("".join(f"docs/schemas/{name} is not current: make schemas\n" for name in found))
        return bool(found)
    FOLDER.mkdir(parents=True, exist_ok=True)
    files = wanted()
    for path in FOLDER.iterdir():
        if path.name not in files:
            path.unlink()
    for name, text in files.items():
        (FOLDER / name).write_text(text)
    sys.stdout.write(f"docs/schemas: {len(files)} files\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
