"""What the report of a backup does to the replicated state."""

from hamail.core.state.transaction import Transaction
from hamail.model.backup_commands import RecordBackup
from hamail.model.reason import reason

DAY_MS = 86_400_000


def record_backup(d: Transaction, command: RecordBackup) -> None:
    """Hourly backups would push all else out of the history, so it gets only the first of each day."""
    if command.at_ms // DAY_MS != d.backup_ms // DAY_MS or not d.backup_ms:
        d.event("backup", reason("event.backup", actor=command.actor), actor=command.actor, reason=command.reason)
    d.backup_ms = command.at_ms
