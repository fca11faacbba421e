"""Decides which damage is left to restic's own repair.

That repair drops all that it cannot read, and cannot be undone. So it is used only if nothing is lost that way.
`mending` repairs the rest.

A blob is a piece of a file in restic's format, and a pack is a file in the repository that holds many blobs.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from hamail.disaster_recovery.backup.repositories import formats
from hamail.disaster_recovery.backup.repositories.formats import DATA, Blob
from hamail.disaster_recovery.backup.salvage.live_files import LiveSearch
from hamail.disaster_recovery.backup.salvage.survey import Survey
from hamail.services.backup.restic_versions import REPAIRS_PACKS

PACKS_MAX = 8  # restic copies each damaged pack to the system disk.


class ResticRepair(NamedTuple):
    words: list[str]  # restic's arguments.
    dropped: list[bytes]  # The data that restic will drop, as the live mail has it. It must be saved again.


def plan(survey: Survey, series: tuple[int, ...], mounts: Sequence[Path]) -> ResticRepair | None:
    """Return the repair that restic can safely do, or None. `series` is restic's version, such as (0, 17)."""
    reader = survey.reader
    reader.inspect_unindexed()
    if reader.missing_packs or reader.bad_packs & reader.unindexed_packs:
        return None  # restic would forget the sizes by which their blobs are found.
    can_repair_packs = series >= REPAIRS_PACKS
    if not reader.bad_packs:
        has_damaged_index = reader.bad_indexes or (survey.flaws and reader.unindexed_packs)
        words = ["repair", "index"] if can_repair_packs else ["rebuild-index"]
        return ResticRepair(words, []) if has_damaged_index else None
    if not can_repair_packs or reader.bad_indexes or len(reader.bad_packs) > PACKS_MAX:
        return None
    # `repair packs` drops the blobs that it cannot read, so it is safe only if the live mail has all of those.
    dropped = _dropped_from_live_mail(survey, mounts)
    return None if dropped is None else ResticRepair(["repair", "packs", *sorted(reader.bad_packs)], dropped)


def _dropped_from_live_mail(survey: Survey, mounts: Sequence[Path]) -> list[bytes] | None:
    """Return the blobs of the damaged packs that restic cannot read, or None unless the live mail has them all."""
    reader = survey.reader
    damaged = set(reader.bad_packs)
    blobs = {entry.blob for pack_id in damaged for entry in reader.entries[pack_id]}
    flaws = {flaw for snapshot_flaws in survey.flaws.values() for flaw in snapshot_flaws}
    live_contents = list(LiveSearch(reader, flaws, mounts, is_saved=reader.is_sound).contents())
    lacking = blobs - {Blob(DATA, formats.id_of(content)) for content in live_contents}
    for pack_id in {place.pack for blob in lacking for place in reader.places(blob)}:
        reader.verify(pack_id)  # A second copy counts only if it is intact.
    if reader.bad_packs != damaged:
        return None  # Those checks have found more damaged packs.
    return live_contents if all(map(reader.is_sound, lacking)) else None
