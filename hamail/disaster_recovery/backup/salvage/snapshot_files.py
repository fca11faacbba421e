"""Recovers a snapshot file of restic that has one damaged byte."""

import json
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from hamail.disaster_recovery.backup.repositories.sealing import Key, decompress_file
from hamail.disaster_recovery.backup.salvage.backends import SNAPSHOTS, Backend
from hamail.system.errors import HamailError


def corrected(backend: Backend, key: Key, snapshot_id: str) -> dict[str, Any] | None:
    """Return the snapshot as `restic snapshots` would, or None if its damage cannot be corrected."""
    plain = key.original_of(backend.get(SNAPSHOTS, snapshot_id), snapshot_id)
    if not plain:
        return None
    text = decompress_file(plain)
    return {**json.loads(text), "id": snapshot_id} if text else None


def all_corrected(backend: Callable[[], Backend], key: Key, snapshot_ids: Iterable[str]) -> dict[str, dict[str, Any]]:
    """Return those of the snapshots that can be fetched and corrected, by their IDs."""
    snapshots = {}
    for snapshot_id in snapshot_ids:
        with suppress(HamailError, OSError):
            if snapshot := corrected(backend(), key, snapshot_id):
                snapshots[snapshot_id] = snapshot
    return snapshots
