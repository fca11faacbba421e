"""What a check has found wrong with a repository, and what that means for each backup."""

from collections.abc import Sequence
from pathlib import Path

from msgspec import Struct

from hamail.disaster_recovery.backup.repositories.catalogue import Backup


class Damage(Struct, frozen=True, kw_only=True):
    text: str = ""  # This describes the damage, and is empty if there is none.
    touched: list[str] = []  # The IDs of the backups that refer to damaged or missing data.
    lost: dict[str, list[Path]] = {}  # What a restore of the backup with this ID would not bring back.
    spreads: bool = True  # True if the index still lists the damaged data, so that new backups would reuse it.

    def touches(self, backup: Backup) -> bool:
        return backup.id in self.touched

    def lost_in(self, backup: Backup) -> list[Path]:
        return [*map(Path, backup.lost), *self.lost.get(backup.id, ())]


def overlaps(path: Path, wanted: Sequence[Path]) -> bool:
    """True if the path is at, above or below a wanted one. Without any, everything is wanted."""
    return not wanted or any(path.is_relative_to(other) or other.is_relative_to(path) for other in wanted)
