"""PostgreSQL as a copy: started, told whom to follow, rewound, or replaced by the primary's data."""

# ruff: noqa: S608 - queries are put together from the names of nodes, which the agent has checked

import json
import os
import shutil
import time
from pathlib import Path
from typing import Any

from hamail.ocf import postgresql_history as history
from hamail.ocf import postgresql_server as servers
from hamail.ocf import postgresql_settings as settings
from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.postgresql_cluster import Cluster, sync_folder, text_of
from hamail.ocf.postgresql_history import Standing, Step
from hamail.ocf.postgresql_server import Server
from hamail.ocf.postgresql_wire import NoAnswer, Session
from hamail.ocf.process import boottime_s
from hamail.ocf.replica import Data, Terms

ASK_S = 4.0
CONNECT_S = 2.0
POLL_S = 0.05
SPARE_BYTES = 256 << 20  # beside a new copy, for WAL
TIMELINE_IN_CONTROL = 16  # before this version pg_rewind knows a timeline only from its first checkpoint on
WAITS_FOR_WAL = ("RecoveryRetrieveRetryInterval", "RecoveryWalStream")
REWIND_WRITES = "need to copy"  # pg_rewind says so before it changes anything
CANNOT_REWIND = ("WAL record", "common ancestor", "wal_log_hints", "full_page_writes", "not compatible")
FILLING = "it is being copied from the primary, or that was interrupted"
# Released versions store this sentence in the file "condition" and recognise it there, so it must not be reworded.
STORED_CATCHING_UP = "it has been copied from the primary, and needs the WAL that was written meanwhile"
PRIMARY = """
SELECT json_build_object(
    'system', (SELECT system_identifier::text FROM pg_control_system()),
    'checkpointed', (SELECT timeline_id FROM pg_control_checkpoint()),
    'segment_bytes', (SELECT bytes_per_wal_segment FROM pg_control_init()),
    'position', pg_current_wal_lsn(),
    'timeline', timeline,
    'history', encode(pg_read_binary_file('pg_wal/' || timeline || '.history', 0, 1 << 24, true), 'escape'),
    'oldest', (SELECT '00000000' || min(substr(name, 9) COLLATE "C") FROM pg_ls_dir('pg_wal', true, false) name
               WHERE name ~ '^[0-9A-F]{24}$'))
FROM left(pg_walfile_name(pg_current_wal_lsn()), 8) timeline
"""
SIZE = "SELECT sum(pg_database_size(oid)) FROM pg_database"
OWN = """
SELECT pg_last_wal_replay_lsn(), (SELECT wait_event FROM pg_stat_activity WHERE backend_type = 'startup')
"""
DROP_SLOTS = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE NOT active AND "
OUR_SLOTS = "starts_with(slot_name, 'hamail_') AND slot_type = 'physical'"


class Unreachable(Failure):
    def __init__(self, primary: str, said: str) -> None:
        super().__init__(Code.GENERIC, f"the primary on {primary} cannot be queried: {' '.join(said.split())}")


def slot_queries(node: str) -> list[str]:
    """Give the node's copy a slot that keeps WAL. One that has exceeded the limit is replaced."""
    slot = settings.slot_of(node)
    return [
        f"{DROP_SLOTS} slot_name = '{slot}' AND wal_status = 'lost'",
        f"SELECT pg_create_physical_replication_slot('{slot}', true) "
        f"WHERE NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = '{slot}')",
    ]


def newest_timeline(cluster: Cluster) -> int:
    """Of the WAL that it has."""
    names = (file.name for file in (cluster.data / "pg_wal").iterdir())
    return max((int(name[:8], 16) for name in names if history.SEGMENT.fullmatch(name)), default=1)


def history_file(cluster: Cluster, timeline: int) -> Path:
    return cluster.data / f"pg_wal/{timeline:08X}.history"


def put_aside(cluster: Cluster) -> Path | None:
    """Rename the data folder of a stopped server, unless it is empty. Returns its new name."""
    if not cluster.data.exists() or not any(cluster.data.iterdir()):
        return None
    stem = f"{cluster.data}.before-{time.strftime('%Y%m%d-%H%M%S', time.gmtime())}"
    aside, count = Path(stem), 1
    while aside.exists():
        count += 1
        aside = Path(f"{stem}-{count}")
    with cluster.as_owner():
        cluster.data.rename(aside)
    sync_folder(aside.parent)
    return aside


def make_data_folder(cluster: Cluster, folder: Path) -> None:
    with cluster.as_owner():
        folder.mkdir(0o700, exist_ok=True)


def _remove(cluster: Cluster, folder: Path) -> None:
    with cluster.as_owner():
        if folder.exists():
            shutil.rmtree(folder)


class Follower:
    """This node's copy, for one action."""

    def __init__(self, call: Call, cluster: Cluster, terms: Terms) -> None:
        self.call = call
        self.cluster = cluster
        self.terms = terms
        self.primary = terms.primary if terms.primary in terms.peers else ""
        self.source = settings.connection(cluster, self.primary, terms.nodes[self.primary]) if self.primary else ""

    def start(self) -> None:
        data, why = settings.condition(self.cluster)
        if data is Data.PARTIAL:
            if why == STORED_CATCHING_UP and self.primary:  # a further copy would fare no better, and fill the disk
                servers.shut_down(self.call, self.cluster)
                self._open_copied()
            else:
                self.seed()
            return
        server = servers.find(self.cluster)
        if server is None:
            self._forget_foreign_timelines()
            settings.write_role(self.cluster, settings.role())
            server = servers.launch(self.call, self.cluster)
        try:
            if self.follow(server, hurry=True):
                self._rewind()
        except Unreachable as error:
            self.call.warn(error.reason)

    def follow(self, server: Server, *, hurry: bool = False) -> bool:
        """Returns True if it has to be rewound or filled first, and the log allows that. Raises Unreachable.

        Without a primary nothing changes: a former one that is shutting down still has WAL to send.
        """
        if not self.primary:
            return False
        data, why = settings.condition(self.cluster)
        if data is Data.PARTIAL:
            if why != STORED_CATCHING_UP or not server.answers():
                return True
            settings.set_condition(self.cluster, Data.WHOLE)
        if self._streams(server) and data in (Data.WHOLE, Data.PARTIAL):
            settings.apply_role(server, self._role(self.terms.delay_ms))
            return False
        step, why = self._examine(server)
        if step is Step.FOLLOW:
            settings.set_condition(self.cluster, Data.WHOLE)
            self._connect(server, hurry=hurry)
            return False
        if step is Step.SEED:
            settings.set_condition(self.cluster, Data.DIVERGED, why)
        if settings.write_role(self.cluster, settings.role()):
            server.reload()
        return step is Step.REWIND and self.terms.superseded

    def seed(self) -> None:
        """The former data stays in place until the new copy is complete."""
        if not self.primary:
            why = settings.condition(self.cluster)[1] or "it must be seeded"
            raise Failure(Code.GENERIC, f"{self.cluster} needs a primary to copy from: {why}")
        new = self.cluster.data.with_name(f"{self.cluster.data.name}.seeding")
        _remove(self.cluster, new)
        said = self._ask_primary(*slot_queries(self.terms.node), SIZE, seconds=self.call.remaining_s())
        needed, free = int(servers.last_line(said)) + SPARE_BYTES, shutil.disk_usage(new.parent).free
        if free < needed:
            sizes = f"{needed >> 20} MiB in {new.parent}, which has {free >> 20} MiB free"
            raise Failure(Code.GENERIC, f"a new copy of {self.cluster} needs {sizes}")
        servers.shut_down(self.call, self.cluster)
        make_data_folder(self.cluster, new)
        words = ["pg_basebackup", "-D", str(new), "-d", self.source, "-w", "-P", "-c", "fast", "--no-manifest"]
        code, said = self._transfer(words, f"copying from {self.primary}")
        if code:
            _remove(self.cluster, new)
            errors = [line for line in said.splitlines() if "error" in line] or [servers.last_line(said)]
            raise Failure(Code.GENERIC, f"{self.cluster} could not be copied from {self.primary}: {errors[0]}")
        settings.set_condition(self.cluster, Data.PARTIAL, FILLING)
        if aside := put_aside(self.cluster):
            self.call.warn(f"the former data of {self.cluster} is kept in {aside}; remove it when you do not need it")
        with self.cluster.as_owner():
            new.rename(self.cluster.data)
        sync_folder(new.parent)
        self._open_copied()

    def _rewind(self) -> None:
        cluster = self.cluster
        primary = self._describe_primary()
        if primary["checkpointed"] != int(primary["timeline"], 16):
            self._ask_primary("CHECKPOINT", seconds=self.call.remaining_s())
        servers.shut_down(self.call, cluster)
        if servers.control_state(cluster) != servers.SHUT_DOWN_IN_RECOVERY:
            raise Failure(Code.GENERIC, f"{cluster} did not shut down cleanly, which pg_rewind needs")
        checkpointed = int(servers.control_data(cluster)["Latest checkpoint's TimeLineID"])
        if cluster.version < TIMELINE_IN_CONTROL and checkpointed != newest_timeline(cluster):
            self._give_up("it ended before its first checkpoint as a primary, so pg_rewind cannot read its WAL")
            return
        settings.set_condition(cluster, Data.PARTIAL, FILLING)
        words = ["pg_rewind", "-D", str(cluster.data), "--source-server", self.source, "-P", "--no-ensure-shutdown"]
        code, said = self._transfer(words, f"rewinding to {self.primary}")
        error = next((line for line in said.splitlines() if "error:" in line), servers.last_line(said))
        if code == 0 and REWIND_WRITES in said:
            self._open_copied()
            return
        if code >= 0 and REWIND_WRITES not in said:
            if code == 0 or any(words in error for words in CANNOT_REWIND):
                self._give_up(f"it cannot be rewound ({error})")
                return
            settings.set_condition(cluster, Data.WHOLE)
        raise Failure(Code.GENERIC, f"{cluster} could not be rewound to {self.primary}: {error}")

    def _give_up(self, why: str) -> None:
        """It keeps running on its own, so that a person can read what only it has."""
        settings.set_condition(self.cluster, Data.DIVERGED, why)
        servers.launch(self.call, self.cluster)

    def _open_copied(self) -> None:
        """Copied files are consistent only after the WAL of that time has been replayed. Then the server answers."""
        settings.set_condition(self.cluster, Data.PARTIAL, STORED_CATCHING_UP)
        settings.write_role(self.cluster, self._role(0))
        server = servers.launch(self.call, self.cluster)
        try:
            server.session().close()
        except NoAnswer as error:
            said = f"{error}; {servers.last_words(self.cluster)}"
            servers.shut_down(self.call, self.cluster)
            raise Failure(
                Code.GENERIC, f"{self.cluster} was copied, but does not answer: {said}. If WAL is missing, seed it"
            ) from None
        settings.set_condition(self.cluster, Data.WHOLE)
        self._connect(server, hurry=True)

    def _transfer(self, words: list[str], doing: str) -> tuple[int, str]:
        def told(line: str) -> None:
            self.call.progress(f"{doing}: {line}")

        os.setpriority(os.PRIO_PROCESS, 0, 0)  # agents run ahead of everything else, which bulk work must not
        return servers.run(self.cluster, words, self.call.remaining_s, told)

    def _role(self, delay_ms: int) -> dict[str, str]:
        name = settings.slot_of(self.terms.node)
        source = f"{self.source} application_name={name} options='-c wal_sender_timeout=10s'"
        return settings.role(source=source, node=self.terms.node, delay_ms=delay_ms)

    def _streams(self, server: Server) -> bool:
        """From the named primary."""
        query = "SELECT sender_host FROM pg_stat_wal_receiver WHERE status = 'streaming'"
        try:
            with server.session() as session:
                return session.value(query) == self.primary
        except NoAnswer:
            return False

    def _connect(self, server: Server, *, hurry: bool) -> None:
        """PostgreSQL connects only after it has applied all WAL that it has. A lagged copy gives up its lag for that if
        it is the only copy."""
        if not server.answers():
            settings.write_role(self.cluster, self._role(0))
            server.reload()
            return
        if self.terms.delay_ms and (hurry or len(self.terms.nodes) == 2):
            settings.apply_role(server, self._role(0))
            end_s = boottime_s() + CONNECT_S
            while boottime_s() < end_s and not self._streams(server):
                time.sleep(POLL_S)
        settings.apply_role(server, self._role(self.terms.delay_ms))
        with server.session() as session:
            session.ask(DROP_SLOTS + OUR_SLOTS)  # from its time as the primary

    def _examine(self, server: Server) -> tuple[Step, str]:
        """Its own position is taken first, so that it can never seem ahead of the primary."""
        control = servers.control_data(self.cluster)
        try:
            with server.session() as session:
                position, settled = _replayed(session)
        except NoAnswer:
            position, settled = history.position_of(control["Minimum recovery ending location"]), False
        number = newest_timeline(self.cluster)
        known = history.timelines(text_of(history_file(self.cluster, number)), number)
        own = Standing(control["Database system identifier"], known, position)
        seen = self._describe_primary()
        known = history.timelines(seen["history"] or "", int(seen["timeline"], 16))
        primary = Standing(seen["system"], known, history.position_of(seen["position"]))
        # While it still replays its own WAL, it is not known yet what it will need from the primary.
        oldest = history.segment_start(seen["oldest"], seen["segment_bytes"]) if settled else 0
        return history.next_step(own, primary, oldest)

    def _describe_primary(self) -> dict[str, Any]:
        said = self._ask_primary(*slot_queries(self.terms.node), PRIMARY)
        described: dict[str, Any] = json.loads(servers.last_line(said))
        return described

    def _ask_primary(self, *queries: str, seconds: float = ASK_S) -> str:
        """Raises Unreachable, even if the server there is not a primary."""
        words = ["psql", "-XAtqw", "-v", "ON_ERROR_STOP=1", "-d", self.source, "-c", "SELECT pg_current_wal_lsn()"]
        code, said = servers.run(self.cluster, words + [w for query in queries for w in ("-c", query)], lambda: seconds)
        if code:
            raise Unreachable(self.primary, said)
        return said

    def _forget_foreign_timelines(self) -> None:
        """A copy fetches the history of its primary even if it cannot follow it, and would then refuse to start."""
        number = newest_timeline(self.cluster) + 1
        with self.cluster.as_owner():
            for file in (self.cluster.data / "pg_wal").glob("????????.history"):
                if int(file.stem, 16) >= number:
                    file.unlink()


def _replayed(session: Session) -> tuple[int, bool]:
    """How far, and whether that is all it has."""
    ((position, waits),) = session.ask(OWN)
    return history.position_of(position), waits in WAITS_FOR_WAL
