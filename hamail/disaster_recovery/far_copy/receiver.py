"""Answers the copier on a far server: its reports, and the settings and databases that it sends."""

import time

import msgspec
from msgspec.structs import replace

from hamail.admin.local_databases import Database
from hamail.core.model.jobs import FarFacts
from hamail.disaster_recovery.far_copy import far_files, own_tree
from hamail.disaster_recovery.far_copy.containers.images import Images
from hamail.disaster_recovery.far_copy.containers.services import services_of
from hamail.disaster_recovery.far_copy.dumps import Dumps
from hamail.disaster_recovery.far_copy.history.service import HistoryService
from hamail.disaster_recovery.far_copy.protocol import StoreRecord
from hamail.disaster_recovery.far_copy.state import STORE, FarState
from hamail.services.docker.blueprint import Blueprint


def _now_ms() -> int:
    return int(time.time() * 1000)


class Receiver:
    """Answers the copier's requests on a far server.

    The methods raise HamailError or OSError. None of them changes the mail of a server that has taken over.
    """

    def __init__(self, state: FarState) -> None:
        self._state = state
        self._history: HistoryService | None = None

    def history(self) -> HistoryService:
        """Return this session's access to the history. Raises SetupError if the store is gone."""
        history = own_tree.history_of(self._state)
        if self._history is None or self._history.history.mounts != history.mounts:
            self._history = HistoryService(history)
        return self._history

    def begin(self) -> StoreRecord:
        """Return the store's record to a new copier. Unless this server has taken over, end the old copier's syncs."""
        record = self._state.store_record()
        if not record.facts.mode.has_taken_over:
            self._state.end_syncs()
        return replace(record, heard_ms=_now_ms())

    def report(self, facts: FarFacts, turn: int) -> StoreRecord:
        """Keep what the copier reports, unless this store is older than the one that it has last seen."""
        old = self._state.store_record()
        new = replace(old, heard_ms=_now_ms())
        if old.facts.mode.has_taken_over:
            return new
        # `turn` is the count of reports that the copier last saw here. If the stored count is lower, this store was
        # set back. It then stays unchanged, which tells the copier to start again.
        if old.turn >= turn:
            new = replace(new, turn=old.turn + 1, facts=facts.after(old.facts).with_mode_of(old.facts))
        STORE.write(self._state.store_record_files(self._state.plan)[0], new)
        return new

    def write_dump(self, offset: int, data: bytes, database: Database | None) -> None:
        with self._state.locked_as_copy():
            Dumps(self._state).receive(offset, data, database)

    def sync(self, request: bytes) -> bytes:
        with self._state.locked_as_copy():
            answer = far_files.answer(self._state.plan, request)
            if answer.installed:
                services = services_of(self._state)
                services.configure_dovecot(with_protocols=False)
                services.start_dovecot("reload-or-restart")
            return msgspec.json.encode(answer)

    def stand_by(self) -> None:
        """Make sure that Dovecot can look up users, and note that the accounts are up to date."""
        with self._state.locked_as_copy():
            services_of(self._state).stand_by()
            self._state.accounts_file.touch()

    def containers(self, described: Blueprint) -> list[str]:
        with self._state.locked_as_copy():
            return Images(self._state).receive(described)

    def write_image(self, offset: int, data: bytes) -> None:
        with self._state.locked_as_copy():
            Images(self._state).write_part(offset, data)

    def load_image(self, image: str) -> None:
        with self._state.locked_as_copy():
            Images(self._state).load(image)
