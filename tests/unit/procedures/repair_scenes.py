"""The scene for `backup repair`, with the real restic."""

import pytest

from hamail.disaster_recovery.backup.repair import BackupRepair, RepairOptions
from tests.unit.disaster_recovery.backup.real_restic import REPAIRING_SUITE, RealPair
from tests.unit.procedures.kit import Scene, files_in


class DamagedRepository(Scene):
    """Of two damaged mails, one is still in its mailbox, and the other is lost."""

    procedure = BackupRepair
    marks = (pytest.mark.slow,)
    points_max = 24

    def __init__(self, folder, patch):
        self.pair = RealPair(folder, patch, REPAIRING_SUITE)
        self.cluster = self.pair.cluster
        _, live, deleted = self.pair.deliver("ann", "INBOX", "intact", "live", "deleted")
        backup = self.pair.back_up().backup
        self.pair.spoil(backup, live)
        self.pair.spoil(backup, deleted)
        self.lost = self.pair.in_backup(deleted)
        deleted.unlink()
        self.lost.unlink()  # The snapshot has a link to it.
        self.pair.change_record(damage="known")
        self.intact, _ = self.pair.restored(backup)
        self.live_files = self.pair.live_files()

    def make(self, context):
        return BackupRepair(context, RepairOptions())

    def snapshot(self):
        return files_in(self.pair.vault_folder, ignoring=("locks",)), self.pair.record

    def after_interruption(self):
        for lock in (self.pair.vault_folder / "locks").iterdir():
            lock.unlink()  # restic would remove it, if its process had really died.
        assert self.pair.live_files() == self.live_files
        for backup in self.pair.backups():
            files, lost = self.pair.restored(backup)
            assert self.intact.items() <= files.items() <= self.live_files.items() and self.lost in lost

    def verify(self):
        (backup,) = self.pair.backups()
        self.pair.repository.prune()
        self.pair.repository.check(None)
        assert self.pair.restored(backup) == (self.live_files, [self.lost])
        assert not backup.good
        assert not self.pair.record.damage
