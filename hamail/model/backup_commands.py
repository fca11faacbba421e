"""hamail makes no backups, but it records them when they are reported."""

from hamail.model.command import Command


class RecordBackup(Command, frozen=True, kw_only=True, tag="record_backup"):
    """A backup has just succeeded."""
