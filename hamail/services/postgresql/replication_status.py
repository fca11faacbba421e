"""Reports the role and state of a PostgreSQL server and, on a primary, of its replicas. The queries only read.

The WAL is PostgreSQL's write-ahead log, which the primary streams to its replicas (standbys). A WAL position is a byte
offset in it. A note is a small file in /run that keeps a fact from one run of the agent to the next.
"""

from typing import NamedTuple

from hamail.ocf.codes import Code, Failure
from hamail.ocf.notes import Note
from hamail.ocf.replica import CopyReport, Link, Peer, Role, Terms
from hamail.ocf.saved_state import delete_note, note_path
from hamail.services.postgresql import server as postgresql_server
from hamail.services.postgresql import settings
from hamail.services.postgresql.client import QueryFailed, Session
from hamail.services.postgresql.server import Server
from hamail.services.postgresql.settings import PostgresCluster
from hamail.system.processes import boottime_s

NEARLY_CAUGHT_UP_BYTES = 4 << 20
# A replica that is behind counts as stalled if it makes no progress for this long. PostgreSQL's own timeout would
# notice that much later.
STALLED_S = 2.0
# The values of synchronous_commit with which commits wait for the standby's disk.
WAITING_MODES = ("on", "remote_apply")
# Returns whether the server is a standby, and the two settings that decide what its commits wait for.
ROLE_QUERY = """
SELECT pg_is_in_recovery(), current_setting('synchronous_standby_names'), current_setting('synchronous_commit')
"""
# Returns a standby's timeline, how many milliseconds its replay is behind, and whether the replay is paused.
COPY_QUERY = """
SELECT (SELECT greatest(min_recovery_end_timeline, (SELECT received_tli FROM pg_stat_wal_receiver),
                        (SELECT timeline_id FROM pg_control_checkpoint())) FROM pg_control_recovery()),
       CASE WHEN EXISTS (SELECT FROM pg_stat_get_activity(NULL) WHERE backend_type = 'startup'
                         AND wait_event IN ('RecoveryWalStream', 'RecoveryRetrieveRetryInterval')) THEN 0
            ELSE ceil(extract(epoch FROM now() - coalesce(pg_last_xact_replay_timestamp(), pg_postmaster_start_time()))
                      * 1000) END,
       pg_is_wal_replay_paused()
"""
# Returns the primary's WAL position, its timeline in hexadecimal, and whether any commit waits for a standby.
PRIMARY_QUERY = """
SELECT pg_current_wal_flush_lsn() - '0/0', left(pg_walfile_name(pg_current_wal_lsn()), 8),
       EXISTS (SELECT FROM pg_stat_get_activity(NULL) WHERE wait_event = 'SyncRep')
"""
# Returns one row for each connected standby. See `WalSender`.
SENDERS_QUERY = """
SELECT slot_name, state, sync_state, flush_lsn - '0/0', (extract(epoch FROM flush_lag) * 1000)::bigint
FROM pg_stat_replication JOIN pg_get_replication_slots() ON active_pid = pid AND slot_name = application_name
WHERE flush_lsn IS NOT NULL
"""


class SyncSetting(NamedTuple):
    """The synchronous_standby_names that the agent has last set since the server started."""

    names: str
    # The WAL position from which commits have waited for all standbys in `names`. It is None until the agent has
    # confirmed that commits wait.
    since: int | None


class WalSender(NamedTuple):
    """One standby's connection, as pg_stat_replication shows it. `flushed` is a WAL position."""

    streaming: bool
    synchronous: bool
    flushed: int
    lag_ms: int


class CopyProgress(NamedTuple):
    """The progress of one replica, carried from one check to the next."""

    flushed: int
    moved_s: float  # When the replica last advanced or was fully caught up.
    # A WAL position for the replica to reach: the primary's position at the time `goal_s`. Both fields are renewed only
    # when the replica gets there, so the time since `goal_s` measures the replica's lag.
    goal: int
    goal_s: float


# Each note begins with the run of the server that it belongs to.
_SYNC_SETTING = Note(tuple[str, str, int | None])
_PROGRESS = Note(tuple[str, dict[str, CopyProgress]])


def note_promotion(cluster: PostgresCluster) -> None:
    """Record that a promotion has begun. From now on `demote` must stop the server, even if it is still a standby."""
    note_path(_note_name(cluster, "promoted")).touch()


def was_promoted(cluster: PostgresCluster) -> bool:
    return note_path(_note_name(cluster, "promoted")).exists()


def forget_notes(cluster: PostgresCluster) -> None:
    """Delete the state files about the server's promotion, its synchronous standbys and their progress."""
    # The note "order" holds the `SyncSetting`, and "progress" holds each replica's `CopyProgress`.
    for what in ("promoted", "order", "progress"):
        delete_note(_note_name(cluster, what))


def record_sync_setting(server: Server, names: str, since: int | None) -> None:
    _SYNC_SETTING.write(_note_name(server.cluster, "order"), (_run_id(server), names, since))


def recorded_sync_setting(server: Server) -> SyncSetting | None:
    run, names, since = _SYNC_SETTING.read(_note_name(server.cluster, "order")) or ("", "", None)
    return SyncSetting(names, since) if run == _run_id(server) else None


def commits_wait(session: Session) -> bool:
    return session.query_value("SHOW synchronous_commit") in WAITING_MODES


def copy_report(cluster: PostgresCluster, server: Server | None, terms: Terms) -> CopyReport:
    """Return the replication report on this node's server. Raises Failure(UNKNOWN) if a primary does not answer."""
    data, why = settings.data_condition(cluster)
    if server is None:
        if postgresql_server.cluster_processes(cluster):
            return CopyReport(role=Role.FAILED, data=data, detail="its main process has ended, and others still run")
        return CopyReport(role=Role.STOPPED, data=data, generation=_stored_timeline(cluster), detail=why)
    if server.main.is_stopped():
        return CopyReport(role=Role.FAILED, data=data, detail="its main process has been halted by a signal")
    try:
        with server.session() as session:
            ((recovering, names, mode),) = session.query(ROLE_QUERY)
            if recovering == "f":  # PostgreSQL prints false as "f". A server that is not recovering is the primary.
                return _primary_report(server, session, terms, names, mode)
            ((timeline, behind_ms, paused),) = session.query(COPY_QUERY)
            # A standby pauses its replay if a limit such as max_connections is lower than on the primary.
            if paused == "t" and (name := _setting_lower_than_on_primary(cluster, session)):
                return CopyReport(
                    role=Role.FAILED, data=data, detail=f"it needs a restart: the primary's {name} is higher"
                )
    except QueryFailed as error:
        if cluster.in_production:
            raise Failure(Code.UNKNOWN, f"{cluster} does not answer: {error}") from None
        # A standby may refuse sessions while it starts. That is a failure only if it should be the primary by now.
        role = Role.FAILED if was_promoted(cluster) else Role.COPY
        return CopyReport(role=role, data=data, detail=why or f"it does not answer: {error}")
    if was_promoted(cluster):
        why = "it has been restarted, not by hamail, and accepts no writes since"
    replay_ms = max(0, int(behind_ms)) if behind_ms else None
    return CopyReport(role=Role.COPY, data=data, generation=timeline, replay_ms=replay_ms, detail=why)


def _stored_timeline(cluster: PostgresCluster) -> str:
    from hamail.services.postgresql.standby import newest_timeline  # Imported late, to keep monitors fast.

    try:
        return str(newest_timeline(cluster))
    except OSError:
        return ""


def _setting_lower_than_on_primary(cluster: PostgresCluster, session: Session) -> str:
    """Return the name of a setting, such as max_connections, that is lower on this standby than on the primary.

    Return "" if there is none. Such a setting pauses WAL replay. The standby would go on confirming WAL, but would exit
    when it is promoted.
    """
    needed = postgresql_server.minimum_standby_settings(cluster)
    return next((name for name, least in needed.items() if int(session.query_value(f"SHOW {name}")) < least), "")


def _primary_report(server: Server, session: Session, terms: Terms, names: str, mode: str) -> CopyReport:
    ((position, timeline, waits),) = session.query(PRIMARY_QUERY)
    senders = {
        slot: WalSender(state == "streaming", sync == "sync", int(flushed), int(lag_ms or 0))
        for slot, state, sync, flushed, lag_ms in session.query(SENDERS_QUERY)
    }
    recorded = recorded_sync_setting(server)
    detail = ""
    if mode not in WAITING_MODES:
        detail = f"synchronous_commit is {mode}, so commits do not wait for a copy"
    elif recorded is None or recorded.names != names:
        detail = "synchronous_standby_names is not what hamail has set"
    if detail and recorded is not None and recorded.since is not None:
        # The replication settings are wrong, so some commits may not have waited for the replica. Therefore erase the
        # saved WAL position from which all commits were known to wait.
        record_sync_setting(server, recorded.names, None)
    known = _recorded_progress(server)
    now_s = boottime_s()
    peers = {}
    for peer in terms.peers:
        sender = senders.get(settings.slot_name(peer))
        progress = updated_progress(known.get(peer), sender, int(position), now_s)
        waiting_since = recorded.since if recorded and not detail else None
        link = link_state(sender, progress, int(position), waiting_since, now_s)
        if detail and peer not in terms.alone:
            link = Link.LEFT_BEHIND
        elif link is Link.CLOSE and mode not in WAITING_MODES:
            link = Link.CATCHING_UP
        peers[peer] = Peer(link=link)
        if progress is not None:
            known[peer] = progress
            lag_bytes = max(0, int(position) - progress.flushed)
            lag_ms = max(round((now_s - progress.goal_s) * 1000), sender.lag_ms if sender else 0) if lag_bytes else 0
            peers[peer] = Peer(link=link, lag_bytes=lag_bytes, lag_ms=lag_ms)
    if terms.peers:
        _PROGRESS.write(_note_name(server.cluster, "progress"), (_run_id(server), known))
    hangs = waits == "t" and any(peers[peer].link is not Link.IN_STEP for peer in terms.wait_for)
    generation = str(int(timeline, 16))
    return CopyReport(role=Role.PRIMARY, generation=generation, waiting=hangs, peers=peers, detail=detail)


def updated_progress(
    before: CopyProgress | None, sender: WalSender | None, position: int, now_s: float
) -> CopyProgress | None:
    """Return the replica's new progress, or None if it has not connected since the primary started."""
    if sender:
        flushed = sender.flushed
    elif before:
        flushed = before.flushed
    else:
        flushed = None
    if flushed is None:
        return None
    if before is None or flushed >= before.goal:
        return CopyProgress(flushed, now_s, position, now_s)
    return before._replace(flushed=flushed, moved_s=before.moved_s if flushed == before.flushed else now_s)


def link_state(
    sender: WalSender | None, progress: CopyProgress | None, position: int, since: int | None, now_s: float
) -> Link:
    """Classify a replica as away, catching up, close or in step.

    `position` is the primary's WAL position, and `since` is the one from which commits are known to wait.
    """
    if sender is None or progress is None or now_s - progress.moved_s > STALLED_S:
        return Link.AWAY
    if sender.streaming and sender.synchronous and since is not None and sender.flushed >= since:
        return Link.IN_STEP
    return Link.CLOSE if sender.streaming and position - sender.flushed <= NEARLY_CAUGHT_UP_BYTES else Link.CATCHING_UP


def _recorded_progress(server: Server) -> dict[str, CopyProgress]:
    run, known = _PROGRESS.read(_note_name(server.cluster, "progress")) or ("", {})
    return known if run == _run_id(server) else {}


def _run_id(server: Server) -> str:
    return f"{server.main.pid} {server.main.start_ticks}"


def _note_name(cluster: PostgresCluster, what: str) -> str:
    return f"postgresql-{cluster.instance}.{what}"
