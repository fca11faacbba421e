"""A group's store as it is on its far server, where a mount point may be an ordinary folder."""

import os
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from hamail.admin.mail_store import places as mail_places
from hamail.admin.mail_store.places import FoundPlaces
from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.far_copy.history import limits
from hamail.services.base.places import Places


@dataclass(frozen=True, kw_only=True)
class FarStore(Store):
    """If it has places, they are those that the main site has named. After a takeover, new ones count too."""

    has_taken_over: bool

    @cached_property
    def found(self) -> FoundPlaces:
        if not self.has_places:
            return FoundPlaces(Places(self.mounts))
        paths = set(limits.admitted(self.mounts))
        if self.has_taken_over:
            configured, _ = self.configured_paths()
            paths.update(filter(self._may_hold, configured))
        real = {path for path in paths if os.path.realpath(path) == str(path)}
        return FoundPlaces(Places(path for path in real if real.isdisjoint(path.parents)))

    def _may_hold(self, path: Path) -> bool:
        return mail_places.may_be_place(path) and any(map(path.is_relative_to, self.mounts))

    def record_places(self) -> None:
        """The history does that here, before it takes the files of a new place."""
