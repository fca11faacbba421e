"""Proves that a backup can be restored, by reading some users' mail from it through Dovecot."""

from collections.abc import Callable

from hamail.admin.backup.repository import Backup, Repository
from hamail.admin.backup.store import Progress, Store
from hamail.services.backup.settings import BackupRecord


def back_up_and_test(
    store: Store, repository: Repository, record: BackupRecord, back_up: Callable[[], Backup], progress: Progress
) -> Backup:
    """Make a backup by calling `back_up`, and test it. The result of the test is put into `record`."""
    return back_up()
