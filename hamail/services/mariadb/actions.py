"""The actions of the resource agent hamail:mariadb, such as start, promote and stop. See docs/07-what-moves.md.

`Terms` are hamail's instructions for this node's replica, such as which node is the primary. `MariadbPaths` locates the
server's socket, its data, and the marker files in which hamail records the state of that data.
"""

import os
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from hamail.ocf import commands, measurements, systemd_units, unresponsive
from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.replica import CopyReport, Data, Role, Terms, report
from hamail.ocf.replica import terms as given_terms
from hamail.services.base import database_agent_helpers
from hamail.services.mariadb import DATADIR, SOCKET, accounts, settings
from hamail.services.mariadb import primary as mariadb_primary
from hamail.services.mariadb import replica as mariadb_replica
from hamail.services.mariadb import server as mariadb_server
from hamail.services.mariadb.client import Session
from hamail.services.mariadb.errors import MariadbError, ServerUnresponsive
from hamail.services.mariadb.settings import (
    UNIT,
    UPGRADE_ADVICE,
    DataMark,
    MariadbPaths,
    paths_from,
    server_process,
    version_problem,
    would_start_on_connect,
)
from hamail.system.processes import Process

QUERY_TIMEOUT_S = 5.0
ABORT_S = 0.3  # The time limit for each query of the abort action.
UNRESPONSIVE_TIMER = "mariadb"  # The name of the timer that measures how long the server has not answered.


def validated_terms(call: Call) -> Terms:
    terms = given_terms(call)
    if len(terms.peers) > 1:
        raise Failure(Code.CONFIGURED, "a group with MariaDB has two nodes: it cannot wait for more than one copy")
    return terms


def require_server_process(pid: int) -> Process:
    server = server_process(pid)
    if server is None:
        raise Failure(Code.UNKNOWN, "MariaDB has just exited")
    return server


def is_unmanaged(paths: MariadbPaths) -> bool:
    """True if MariaDB on this node was never set up for hamail. The agent neither monitors nor stops it."""
    return not settings.OPTION_FILE.exists() and not paths.has_mark(DataMark.MEMBER)


def register_processes(call: Call, server: Process) -> None:
    call.watch(server)
    call.cgroup(UNIT)


def start(call: Call) -> None:
    """Start MariaDB read-only, and let it replicate from the primary. A running primary is left alone."""
    paths = paths_from(call.values)
    terms = validated_terms(call)
    check_installation()
    data, detail = mariadb_replica.condition_from_marks(paths)
    if data is Data.PARTIAL:
        raise Failure(Code.GENERIC, f"{detail}. Run hamailctl copies seed")
    accounts.copy_certificates()
    server, is_primary = mariadb_server.find_running(paths)
    if is_primary:
        return
    database_agent_helpers.record_listen_address(UNIT, terms)
    if server is None or systemd_units.query_state(UNIT).active != "active":
        # `superseded` means that the cluster has recorded this copy as outdated. `forced` means that it is to be
        # promoted anyway. The mark WAITS shows that the server was a primary whose commits waited for the replica.
        replaced = terms.superseded and not terms.forced
        if replaced and not terms.primary and paths.has_mark(DataMark.WAITS):
            # Do not restart this crashed primary until its peer has become the primary. The peer's promotion may have
            # failed, and then only this node has all the data.
            raise Failure(Code.GENERIC, "it crashed as the primary, and recovers only when another node has taken over")
        mariadb_server.start(paths, replaced, call.remaining_s, call.progress, terms.nodes.get(terms.node, ""))
    with Session(paths.socket, QUERY_TIMEOUT_S) as session:
        actual_datadir = session.variable("datadir")
        if not paths.datadir.samefile(actual_datadir):
            raise Failure(Code.ARGUMENTS, f"MariaDB has its data in {actual_datadir}: set the parameter 'datadir'")
        accounts.allow_logins(session, terms)
        settings.let_logs_expire(session)
        # An unreachable primary does not fail the start. The `replicate` action tries again, and reports the error.
        with suppress(database_agent_helpers.DatabaseUnreachable):
            mariadb_replica.follow(paths, session, terms)


def promote(call: Call) -> None:
    paths = paths_from(call.values)
    terms = validated_terms(call)
    with Session(paths.socket, call.remaining_s()) as session:
        server = require_server_process(session.pid)
        mariadb_primary.promote(paths, session, server, terms, call)
    register_processes(call, server)


def stop(call: Call) -> None:
    """Stop the server. This also implements `demote`, which stops only a primary and leaves a replica running."""
    paths = paths_from(call.values)
    if is_unmanaged(paths):
        return
    server, is_primary = mariadb_server.find_running(paths, min(mariadb_server.QUERY_TIMEOUT_S, call.remaining_s() / 4))
    if is_primary or server is None or call.action == "stop":
        mariadb_server.shut_down(paths, server, is_primary, call.remaining_s())
        unresponsive.record_answer(UNRESPONSIVE_TIMER)  # Reset the timer, so that the next server starts afresh.


def abort(call: Call) -> None:
    """Stop a primary from taking writes at once: make it read-only, or kill it if a commit may still wait."""
    paths = paths_from(call.values)
    server, is_primary = mariadb_server.find_running(paths, ABORT_S)
    if server is None or not is_primary or is_unmanaged(paths):
        return
    if not mariadb_server.quiesce(paths, ABORT_S):
        mariadb_server.kill(server)


def monitor(call: Call) -> Code:
    """Report the server's role and the state of its data. Raises Failure if it has failed or is degraded."""
    paths = paths_from(call.values)
    if is_unmanaged(paths):
        detail = "MariaDB was not prepared for hamail on this node"
        return report(call, CopyReport(role=Role.STOPPED, data=Data.PARTIAL, run="stopped", detail=detail))
    database_agent_helpers.report_saved_warnings(call, UNIT)
    measurements.measure_database_disk(call, lambda: (paths.datadir,))
    try:
        # Do not connect to a stopped server if systemd would start it for that connection.
        if would_start_on_connect():
            copy_report = unresponsive_report(call, paths, "")
            warning = ""
        else:
            copy_report, warning = query_replication_report(call, paths, change=False)
    except (ServerUnresponsive, MariadbError) as failure:
        if isinstance(failure, MariadbError) and failure.denied:
            warning = f"hamail cannot log in. {failure.reason}"
            copy_report = report_for_refused_login(call, paths, warning)
        else:
            copy_report = unresponsive_report(call, paths, failure.reason)
            warning = ""
    unresponsive.record_answer(UNRESPONSIVE_TIMER)
    code = report(call, copy_report)
    if copy_report.role is Role.FAILED:
        raise Failure(Code.FAILED_PROMOTED if paths.has_mark(DataMark.PRIMARY) else code, copy_report.detail)
    if copy_report.role is Role.PRIMARY and warning:
        raise Failure(Code.DEGRADED_PROMOTED, warning, "configuration")
    return code


def replicate(call: Call) -> None:
    """Bring replication into line with the cluster's state, and report the result."""
    copy_report, _warning = query_replication_report(call, paths_from(call.values), change=True)
    report(call, copy_report)


def query_replication_report(call: Call, paths: MariadbPaths, *, change: bool) -> tuple[CopyReport, str]:
    """Query the server, and return its replication report and a warning (or "").

    With `change`, first bring the server's replication settings and accounts into line with the cluster's state.
    """
    terms = validated_terms(call)
    with Session(paths.socket, min(QUERY_TIMEOUT_S, call.remaining_s())) as session:
        server = require_server_process(session.pid)
        writable = session.is_writable()
        promoted = paths.was_promoted(server)
        if change:
            if promoted:
                mariadb_primary.apply_wait_policy(paths, session, terms)
            accounts.allow_logins(session, terms)
            settings.let_logs_expire(session)
        if not writable and not promoted:
            problem = ""
            try:
                if change:
                    mariadb_replica.follow(paths, session, terms)
            except database_agent_helpers.DatabaseUnreachable as failure:
                problem = failure.reason
            copy_report = mariadb_replica.copy_report(paths, session, server)
            copy_report = database_agent_helpers.fail_replica_on_old_address(
                copy_report, UNIT, terms, partial(settings.listens_on, session)
            )
            return replace(copy_report, detail=problem) if problem else copy_report, ""
        register_processes(call, server)
        if not writable:
            return CopyReport(role=Role.FAILED, detail="the primary was made read-only"), ""
        if not promoted:
            detail = "it is writable, but was not promoted by hamail"
            return CopyReport(role=Role.PRIMARY, run="writable", detail=detail), ""
        too_old = version_problem(session.variable("version"))
        warning = f"{too_old}. {UPGRADE_ADVICE}" if too_old else ""
        return mariadb_primary.primary_report(paths, session, terms, prove=change), warning


def report_for_refused_login(call: Call, paths: MariadbPaths, why: str) -> CopyReport:
    """Return the replication report for a server that refuses the agent's login.

    The server is not reported as failed, because a restart would not help. A replica in this state goes on confirming
    writes, but cannot be promoted.
    """
    server = systemd_units.query_state(UNIT).main_process()
    if server is None or not paths.was_promoted(server):
        return CopyReport(role=Role.COPY, data=Data.PARTIAL, run="locked-out", detail=why)
    register_processes(call, server)
    return mariadb_primary.report_without_login(paths, validated_terms(call), why)


def unresponsive_report(call: Call, paths: MariadbPaths, why: str) -> CopyReport:
    """Return the report for a server that does not answer: it is either stopped or failed.

    Raises Failure with Code.UNKNOWN while a running server does not count as failed yet.
    """
    server = None
    if systemd_units.systemd_runs() and not systemd_units.is_certainly_down(UNIT):
        state = systemd_units.query_state(UNIT)
        server = state.main_process()
        if server is None and not state.down:
            server = systemd_units.wait_until_settled(UNIT, min(QUERY_TIMEOUT_S, call.remaining_s())).main_process()
    data, detail = mariadb_replica.condition_from_marks(paths)
    if server is None:
        return CopyReport(
            role=Role.STOPPED, data=data, run="" if paths.has_mark(DataMark.PRIMARY) else "stopped", detail=detail
        )
    if paths.was_promoted(server):
        register_processes(call, server)
        mariadb_primary.close_dead_connections()
    verdict = unresponsive.classify_unresponsive_service(UNRESPONSIVE_TIMER, why, [server])
    if verdict.code is not Code.GENERIC:
        raise Failure(Code.UNKNOWN, verdict.reason)
    return CopyReport(role=Role.FAILED, run="" if paths.has_mark(DataMark.PRIMARY) else "failed", detail=verdict.reason)


def seed(call: Call) -> None:
    """Replace this node's data with a dump of the primary, and start the server."""
    from hamail.services.mariadb import seed as mariadb_seed  # Imported late, to keep monitors fast.

    mariadb_seed.seed(call, paths_from(call.values), validated_terms(call))
    start(call)


def validate(call: Call) -> None:
    check_installation()
    if call.preparing:
        # Skip the checks of the option files. The running replica is about to be promoted, and a promotion does not
        # read those files.
        return
    # Do not refuse an old MariaDB release on a spare that already holds a replica, because that would prevent a
    # failover. The monitor on the primary reports an old release instead.
    paths = paths_from(call.values)
    in_use = call.spare and paths.has_mark(DataMark.MEMBER)
    if not in_use and (too_old := version_problem(settings.installed_version())):
        raise Failure(Code.INSTALLED, f"{too_old}. {UPGRADE_ADVICE}")
    mariadb_server.check_options(paths, call.remaining_s())
    in_files = settings.file_options()
    for name, default in (("datadir", DATADIR), ("socket", SOCKET)):
        if os.path.realpath(configured := in_files.get(name, default)) != os.path.realpath(call.text(name)):
            why = f"the parameter '{name}' is {call.text(name)}, but MariaDB's option files have {configured}"
            raise Failure(Code.GENERIC if in_use else Code.ARGUMENTS, why)


def check_installation() -> None:
    if not systemd_units.systemd_runs():
        raise Failure(Code.INSTALLED, "systemd does not run on this node, and MariaDB is started through its unit")
    for program in ("mariadbd", "mariadb", "mariadb-dump", "unshare"):
        commands.require_program(program)
    mariadb_server.require_hamail_config_files()
