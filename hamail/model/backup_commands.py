"""hamail makes no backups, but it can be told of them."""

from hamail.model.command import Command


class RecordBackup(Command, frozen=True, kw_only=True, tag="record_backup"):
    """A backup has just succeeded."""
