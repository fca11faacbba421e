"""The time from which the first drill or backup is expected."""

from hamail.model.spec import ClusterSpec


def expected_since(before: dict[str, int], spec: ClusterSpec, at_ms: int) -> dict[str, int]:
    """After a new configuration or edition. Backups are expected only where `backup_age` is set and not "off"."""
    backups = spec.thresholds.get("backup_age")
    names = ("drill_age", "backup_age") if backups and (backups.warning or backups.critical) else ("drill_age",)
    return {name: before.get(name, at_ms) for name in names}
