"""Runs MariaDB as a replica: reports its state, connects it to the primary, and applies its relay log for a promotion.

A replica confirms a transaction as soon as it is in the relay log. But MariaDB empties the relay log if replication is
started while both the I/O thread and the SQL thread are stopped. So a replica can lose confirmed writes when its SQL
thread restarts. The replica's report therefore includes the SQL thread's id, and hamail stops counting the replica as
up to date when that id changes.

The relay log holds the transactions that the I/O thread has received, until the SQL thread applies them. A GTID is
MariaDB's number for a transaction. To seed a replica is to replace its data with a dump of the primary.
A mark (`DataMark`) is a file in the data folder that records the state of the data.
"""

import os
import time
from collections.abc import Callable
from contextlib import suppress

from hamail.ocf.codes import Code, Failure
from hamail.ocf.replica import CopyReport, Data, Role, Terms
from hamail.services.mariadb import accounts, client
from hamail.services.mariadb.client import AGENT_USER, PEER_USER_PREFIX, Row, Session, quoted
from hamail.services.mariadb.errors import MariadbError
from hamail.services.mariadb.settings import CA, CERTIFICATE, KEY, DataMark, MariadbPaths, run_id
from hamail.system.processes import Process

NOT_IN_BINLOG = "1236"  # MariaDB's error number if the primary's binary log lacks the requested position.
OUT_OF_ORDER = "1950"  # Its error number for a GTID that is out of order.
# The process list shows internal threads as these users.
SERVER_THREADS = frozenset({"system user", "event_scheduler"})
POLL_S = 0.01
STOP_S = 20.0


def condition_from_marks(paths: MariadbPaths) -> tuple[Data, str]:
    """Return the data's condition (such as stale or diverged) and the reason, from hamail's marker files alone."""
    if paths.has_mark(DataMark.SEEDING):
        return Data.PARTIAL, "a seed was begun and not finished"
    if not (paths.datadir / "mysql").is_dir():
        return Data.PARTIAL, f"{paths.datadir} has no database"
    if not paths.has_mark(DataMark.MEMBER):
        return Data.DIVERGED, f"the data in {paths.datadir} was not copied from the primary"
    if paths.has_mark(DataMark.DIVERGED):
        return Data.DIVERGED, paths.read_mark(DataMark.DIVERGED)
    if paths.has_mark(DataMark.CUT):
        return Data.STALE, "it dropped its last transactions when it recovered from a crash"
    return Data.WHOLE, ""


def applied_position(session: Session) -> str:
    """Return the GTID list of the last transactions that this server has applied."""
    return client.latest_gtids(*session.variables("gtid_slave_pos", "gtid_binlog_pos").values())


def copy_report(paths: MariadbPaths, session: Session, server: Process) -> CopyReport:
    """Return the replica's report: the condition of its data, its position and its lag."""
    replica = session.first_row("SHOW SLAVE STATUS")
    own_variables = session.variables("server_id", "gtid_slave_pos", "gtid_binlog_pos")
    position = client.latest_gtids(own_variables["gtid_slave_pos"], own_variables["gtid_binlog_pos"])
    sql_thread_id = next(
        (row["Id"] for row in session.query("SHOW PROCESSLIST") if row["Command"] == "Slave_SQL"), "idle"
    )
    data, detail = condition_from_marks(paths)
    if data is Data.WHOLE and replica:
        data, detail = condition_from_status(replica, own_variables)
    return CopyReport(
        role=Role.COPY,
        data=data,
        run="" if paths.has_mark(DataMark.PRIMARY) else f"{run_id(server)}-{sql_thread_id}",
        generation=position,
        replay_ms=_replay_ms(replica, position),
        detail=detail,
    )


def condition_from_status(replica: Row, own: Row) -> tuple[Data, str]:
    """Return the condition of the replica's data (whole, partial or diverged) and the reason.

    `replica` is the row of SHOW SLAVE STATUS. `own` holds this server's id and GTID positions.
    """
    followed = client.parse_gtids(own["gtid_slave_pos"])
    # A GTID with this server's own id that did not come by replication stems from a direct write.
    logged = client.parse_gtids(own["gtid_binlog_pos"])
    if any(gtid.server == int(own["server_id"]) and gtid not in followed for gtid in logged):
        return Data.DIVERGED, "something was written to this copy directly"
    if replica["Last_IO_Errno"] == NOT_IN_BINLOG:
        return Data.DIVERGED, replica["Last_IO_Error"]
    if replica["Last_SQL_Errno"] == OUT_OF_ORDER:
        return Data.DIVERGED, f"something was written to this copy directly: {replica['Last_SQL_Error']}"
    if replica["Slave_SQL_Running"] != "Yes" and replica["Last_SQL_Errno"] != "0":
        return Data.PARTIAL, f"it cannot apply what it receives: {replica['Last_SQL_Error']}"
    return Data.WHOLE, replica["Last_IO_Error"]


def _replay_ms(replica: Row, position: str) -> int | None:
    """Return how far the replica is behind what it has received, or None if that is not known."""
    if not replica:
        return None
    if client.has_reached(position, replica["Gtid_IO_Pos"]):
        return 0
    return int(replica["Seconds_Behind_Master"]) * 1000 if replica["Seconds_Behind_Master"] else None


def follow(paths: MariadbPaths, session: Session, terms: Terms) -> None:
    """Replicate from the primary, unless the data has diverged. Raises DatabaseUnreachable."""
    # Replication needs another node as the primary, and a complete copy of this cluster's data.
    if terms.primary not in terms.peers or not paths.has_mark(DataMark.MEMBER) or paths.has_mark(DataMark.SEEDING):
        return
    port = session.variable("port")
    wanted_status = {
        "Master_Host": terms.nodes[terms.primary],
        "Master_Port": port,
        "SQL_Delay": str(-(-terms.delay_ms // 1000)),  # This rounds up to whole seconds.
        "Using_Gtid": "Slave_Pos",
    }
    replica = session.first_row("SHOW SLAVE STATUS")
    thread_states = {replica.get("Slave_IO_Running", "No"), replica.get("Slave_SQL_Running", "No")}
    # Replication is set up as wanted, and at least one of its two threads runs. Only restart the other if needed.
    if wanted_status.items() <= replica.items() and thread_states != {"No"}:
        if "No" in thread_states:
            session.query("START SLAVE")
        return
    position = applied_position(session)
    query = "SELECT @@gtid_binlog_state AS own, @@gtid_slave_pos AS followed"
    primary_gtids = accounts.query_peer(terms, terms.primary, port, query)
    if not client.is_in_history(position, f"{primary_gtids['own']},{primary_gtids['followed']}"):
        paths.set_mark(
            DataMark.DIVERGED, f"it has transactions that {terms.primary} lacks: its last is {position or 'unknown'}"
        )
        return
    # The primary has all of this server's transactions. So the marks of a former primary, and of lost or conflicting
    # transactions, no longer apply.
    paths.remove_marks(DataMark.PRIMARY, DataMark.WAITS, DataMark.CUT, DataMark.DIVERGED)
    session.query("STOP SLAVE", STOP_S)
    session.query("SET GLOBAL rpl_semi_sync_master_enabled = 0")  # A replica must not wait for a replica of its own.
    session.query(f"SET GLOBAL gtid_slave_pos = {quoted(applied_position(session))}")
    session.query(
        f"CHANGE MASTER TO MASTER_HOST = {quoted(wanted_status['Master_Host'])}, MASTER_PORT = {port}, "
        f"MASTER_USER = {quoted(PEER_USER_PREFIX + terms.node)}, MASTER_PASSWORD = '', MASTER_USE_GTID = slave_pos, "
        f"MASTER_DELAY = {wanted_status['SQL_Delay']}, MASTER_CONNECT_RETRY = 1, MASTER_HEARTBEAT_PERIOD = 1, "
        f"MASTER_SSL = 1, MASTER_SSL_CA = '{CA}', MASTER_SSL_CERT = '{CERTIFICATE}', MASTER_SSL_KEY = '{KEY}', "
        # This disables only the check of the host name. The certificate is still verified against the CA.
        "MASTER_SSL_VERIFY_SERVER_CERT = 0"
    )
    session.query("START SLAVE")


def end_clients(session: Session) -> int:
    """End all client connections, whose locks could block applying the relay log, and return their number."""
    own = session.first_row("SELECT CONNECTION_ID() AS id")["id"]
    ended = 0
    for row in session.query("SHOW PROCESSLIST"):
        if row["Id"] != own and row["User"] not in {AGENT_USER, *SERVER_THREADS} and row["Command"] != "Killed":
            with suppress(MariadbError):  # The connection may have ended meanwhile.
                session.query(f"KILL CONNECTION {int(row['Id'])}")
                ended += 1
    return ended


def apply_relay_log(
    session: Session,
    remaining_s: Callable[[], float],
    progress: Callable[[str], None],
    clear_way: Callable[[], None] = lambda: None,
) -> None:
    """Stop receiving from the primary, and apply the rest of the relay log, ignoring any replication delay.

    `clear_way` is called repeatedly during the wait, to end whatever blocks the SQL thread. It is safe to call this
    function again after an interruption.
    """
    if not session.first_row("SHOW SLAVE STATUS"):
        return
    session.query("STOP SLAVE IO_THREAD", STOP_S)
    replica = session.first_row("SHOW SLAVE STATUS")
    received = replica["Gtid_IO_Pos"]
    idle = replica["Slave_SQL_Running"] != "Yes" or replica["SQL_Delay"] != "0"
    if idle and not client.has_reached(applied_position(session), received):
        _resume_without_delay(session)
    reported = applied_position(session)
    reported_s = time.monotonic()
    while not client.has_reached(position := applied_position(session), received):
        clear_way()
        if position != reported and time.monotonic() > reported_s + 1:
            progress(f"the copy has applied {position} of {received}")
            reported = position
            reported_s = time.monotonic()
        replica = session.first_row("SHOW SLAVE STATUS")
        if replica["Slave_SQL_Running"] != "Yes" or remaining_s() < 1:
            why = replica["Last_SQL_Error"] or "it needs more time"
            raise Failure(
                Code.GENERIC, f"the copy has received {received} but applied only {applied_position(session)}: {why}"
            )
        time.sleep(POLL_S)


def _resume_without_delay(session: Session) -> None:
    """Restart the SQL thread without a replication delay.

    Changing the delay requires stopping both the I/O thread and the SQL thread. CHANGE MASTER would then delete the
    relay log, unless the statement names a position in the relay log.
    """
    session.query("STOP SLAVE", STOP_S)
    replica = session.first_row("SHOW SLAVE STATUS")
    session.query(
        "CHANGE MASTER TO MASTER_DELAY = 0, MASTER_USE_GTID = no, "
        f"RELAY_LOG_FILE = {quoted(replica['Relay_Log_File'])}, RELAY_LOG_POS = {int(replica['Relay_Log_Pos'])}"
    )
    session.query("START SLAVE SQL_THREAD")


def back_up_relay_log(paths: MariadbPaths) -> None:
    """Keep hard links to the relay log's files, which `stop_replication` is about to delete.

    After a restart of the replica, those files may hold acknowledged writes that were never applied.
    """
    stem = time.strftime("hamail-relay-%Y%m%d-%H%M%S")
    for file in paths.datadir.glob("relay-bin.[0-9]*"):
        with suppress(FileExistsError):
            os.link(file, paths.datadir / f"{stem}{file.suffix}-kept", follow_symlinks=False)


def stop_replication(session: Session) -> None:
    """Stop replicating, and delete the relay log. Call `apply_relay_log` first."""
    session.query("STOP SLAVE", STOP_S)
    session.query("RESET SLAVE ALL")
