"""Runs restic's commands that repair a repository. Each takes restic's exclusive lock, and can be repeated."""

import os
import shutil
import tempfile
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from urllib.parse import quote

from hamail.core.wording.render import format_bytes
from hamail.disaster_recovery.backup.repositories import catalogue
from hamail.disaster_recovery.backup.repositories.connection import PATHS_AT_ONCE, pattern_of
from hamail.disaster_recovery.backup.repositories.repository import Repository

LOST_TAGS_MAX = 200  # The most lost paths that one repair names in a backup's tags.
ROOM_FOR_A_PACK = 32 << 20  # restic's packs have about 16 MB.


def lack_of_room_for_copies(repository: Repository, pack_ids: Collection[str]) -> str:
    """Return the advice to free some space if restic's copies of these packs would not fit, and otherwise ""."""
    cache = repository.cache_folder.parent
    needed = len(pack_ids) * ROOM_FOR_A_PACK
    if needed and shutil.disk_usage(cache).free < needed:
        return f"restic needs {format_bytes(needed)} in {cache} for copies of the damaged packs. Free some space there."
    return ""


def new_folder_for_copies(repository: Repository) -> Path:
    """Each run gets its own, because restic refuses to overwrite the copies of an interrupted one."""
    return Path(tempfile.mkdtemp(prefix="damaged-packs-", dir=repository.cache_folder.parent))


def repair_packs(repository: Repository, pack_ids: Collection[str], copies: Path) -> None:
    """Move what restic can read of these packs into new ones. It leaves copies of the old ones in `copies`."""
    repository.restic("repair", "packs", *sorted(pack_ids), step="Repairing the damaged packs", folder=copies)


def rebuild_index(repository: Repository) -> None:
    """Make the index list exactly the packs that exist. Later versions of restic call this `repair index`."""
    repository.restic("rebuild-index", "--no-cache", step="Rebuilding the index")


def remove_from_backup(repository: Repository, backup_id: str, lost: Sequence[Path]) -> None:
    """Replace a backup with one that lacks these paths, and that names them in its tags.

    `restic repair snapshots` is not used, because it keeps the rest of a damaged file, which then looks like a whole
    mail. The tags come first, so that the backup never counts as good if this is interrupted.
    """
    step = "Taking lost files out of the backups"
    tags = [catalogue.FORMERLY + backup_id, *(catalogue.LOST + quote(os.fsencode(path)) for path in _few(lost))]
    commands = [["tag", *(f"--add={tag}" for tag in tags)]]
    for first in range(0, len(lost), PATHS_AT_ONCE):
        batch = lost[first : first + PATHS_AT_ONCE]
        commands.append(["rewrite", "--forget", *(f"--exclude={pattern_of(path)}" for path in batch)])
    current_id = backup_id
    for words in commands:
        known_ids = {backup.id for backup in repository.backups()}
        repository.restic(*words, current_id, step=step)
        successors = [backup.id for backup in repository.backups() if backup.has_id(backup_id)]
        current_id = next((new_id for new_id in successors if new_id not in known_ids), current_id)


def _few(paths: Iterable[Path]) -> list[Path]:
    """Name folders instead of their files, until the list fits into the tags of a snapshot."""
    shortened = set(paths)
    while len(shortened) > LOST_TAGS_MAX:
        depth = max(len(path.parts) for path in shortened)
        shortened = {path.parent if len(path.parts) == depth else path for path in shortened}
    return sorted(shortened)
