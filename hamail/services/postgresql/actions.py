"""The actions of the resource agent hamail:postgresql, such as start and promote. See docs/07-what-moves.md.

In this package, `cluster` has PostgreSQL's meaning: one server with its data, such as "15/main". A standby is a
read-only server that replicates from the primary, and to promote it is to make it the primary.
"""

import os
import re
from functools import partial

from msgspec.structs import replace

from hamail.ocf import measurements, replica, systemd_units
from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.replica import CopyReport, Data, Role, Terms
from hamail.services.base import database_agent_helpers
from hamail.services.postgresql import replication_status, settings
from hamail.services.postgresql import server as postgresql_server
from hamail.services.postgresql.client import QueryFailed
from hamail.services.postgresql.server import Server
from hamail.services.postgresql.settings import PostgresCluster, cluster_names, select_cluster
from hamail.system import processes

NODE_AND_ADDRESS = re.compile(r"[a-z0-9-]{1,32} [0-9A-Fa-f:.]+")  # Matches a text such as "mail1 192.0.2.1".


def run_action(call: Call) -> Code | None:
    """Run the requested action. A PostgreSQL server that was not set up for hamail is never stopped."""
    name = "monitor" if call.action == "status" else call.action
    works_unprepared = name in ("monitor", "stop", "demote", "abort")
    try:
        cluster = _prepared_cluster(call)
    except Failure:
        # These actions may report a stopped server only if hamail runs none here. If some cluster is set up for hamail
        # but could not be selected, it may be running.
        if not works_unprepared or _any_cluster_prepared(call):
            raise
        stopped = CopyReport(role=Role.STOPPED, data=Data.PARTIAL, detail="PostgreSQL is not set up for hamail here")
        return replica.report(call, stopped) if name == "monitor" else None
    try:
        return ACTIONS[name](call, cluster)
    except QueryFailed as error:
        raise Failure(Code.GENERIC, f"{cluster} does not answer: {error}") from None


def _any_cluster_prepared(call: Call) -> bool:
    return not call.text("cluster") and any(PostgresCluster(name).is_prepared for name in cluster_names())


def _prepared_cluster(call: Call) -> PostgresCluster:
    cluster = select_cluster(call.text("cluster"), call.text("certificates"))
    if cluster is None:
        raise Failure(Code.INSTALLED, f"this node has no PostgreSQL cluster {call.text('cluster')}".strip())
    if not cluster.is_prepared:
        command = "hamailctl database add postgresql"
        raise Failure(Code.INSTALLED, f"{cluster} is not set up for hamail on this node: run {command} here")
    return cluster


def validated_terms(call: Call) -> Terms:
    """Return the replication instructions (`Terms`) that hamail passed to the agent.

    The node names and addresses are validated first, because they are inserted into SQL and configuration files.
    """
    terms = replica.terms(call)
    if terms.node not in terms.nodes:
        raise Failure(Code.CONFIGURED, "the nodes of its group were not passed to it: only hamail can run this agent")
    for name, address in terms.nodes.items():
        if not NODE_AND_ADDRESS.fullmatch(f"{name} {address}"):
            raise Failure(Code.CONFIGURED, f"{name}={address} is not a node's name and IP address")
    return terms


def _refresh_access(call: Call, cluster: PostgresCluster) -> tuple[Terms, Server | None]:
    """Update the server's certificates, access rules and listen address.

    These become outdated when a certificate is renewed, or when a node is added, removed or given a new address.
    """
    terms = validated_terms(call)
    server = postgresql_server.find_server(cluster)
    try:
        settings.add_listen_address(cluster, terms.nodes[terms.node])
        changed = settings.allow_logins(cluster, terms.nodes) | settings.copy_certificates(cluster)
    except (Failure, OSError) as error:  # Only warn: a failed update must not stop the database.
        database_agent_helpers.save_warning(
            cluster.unit, f"the certificates or access rules of {cluster} may be out of date: {error}"
        )
        changed = True
    if changed and server is not None:
        server.reload()
    return terms, server


def _is_unpromoted_standby(cluster: PostgresCluster) -> bool:
    return (
        not replication_status.was_promoted(cluster) and settings.control_state(cluster) == settings.IN_ARCHIVE_RECOVERY
    )


def _register_processes(call: Call, server: Server) -> None:
    """Name the server's main process and its cgroup to the executor, which then watches them."""
    call.watch(server.main)
    if processes.in_unit(server.main.pid, server.cluster.unit):
        lines = processes.read_proc_lines(processes.PROC / str(server.main.pid) / "cgroup")
        # A line is like "0::/system.slice/system-postgresql.slice/postgresql@15-main.service".
        call.cgroup(next(line.split(":", 2)[2] for line in lines if line.endswith(server.cluster.unit)))


def start(call: Call, cluster: PostgresCluster) -> None:
    """Start the server as a standby. One that has failed, or that runs as a primary, is stopped first."""
    from hamail.services.postgresql.standby import Follower

    terms, server = _refresh_access(call, cluster)
    if server is not None and (replication_status.was_promoted(cluster) or cluster.in_production):
        call.warn(f"{cluster} ran as a primary here: restarting it as a copy")
        stop(call, cluster)
    elif replication_status.copy_report(cluster, server, terms).role is Role.FAILED:
        stop(call, cluster)
    replication_status.forget_notes(cluster)
    database_agent_helpers.record_listen_address(cluster.unit, terms)
    Follower(call, cluster, terms).start()


def promote(call: Call, cluster: PostgresCluster) -> None:
    from hamail.services.postgresql import primary

    terms, server = _refresh_access(call, cluster)
    if server is None:
        raise Failure(Code.GENERIC, f"{cluster} does not run, so it cannot be promoted")
    primary.promote(call, server, terms)
    _register_processes(call, server)


def demote(call: Call, cluster: PostgresCluster) -> None:
    """Stop a primary, because it cannot turn into a standby while it runs. A standby keeps running."""
    if not _is_unpromoted_standby(cluster):
        stop(call, cluster)


def abort(call: Call, cluster: PostgresCluster) -> None:
    """Kill the server at once, unless it is a standby that was never promoted."""
    del call
    if not _is_unpromoted_standby(cluster):
        postgresql_server.kill(cluster)


def stop(call: Call, cluster: PostgresCluster) -> None:
    postgresql_server.shut_down(call, cluster)
    replication_status.forget_notes(cluster)
    try:
        settings.write_role(cluster, settings.role_settings_values())
        condition, _ = settings.data_condition(cluster)
        if condition is Data.WHOLE:
            settings.save_checkpoint_position(cluster)
    except OSError as error:
        database_agent_helpers.save_warning(cluster.unit, f"{cluster.state_folder} cannot be written: {error.strerror}")


def monitor(call: Call, cluster: PostgresCluster) -> Code:
    database_agent_helpers.report_saved_warnings(call, cluster.unit)
    measurements.measure_database_disk(call, lambda: (cluster.data, cluster.data / "pg_wal"))
    server = postgresql_server.find_server(cluster)
    if server is not None and cluster.in_production:
        _register_processes(call, server)
    terms = replica.terms(call)
    report = replication_status.copy_report(cluster, server, terms)
    if server is not None:
        report = database_agent_helpers.fail_replica_on_old_address(
            report, cluster.unit, terms, partial(_listens_on, server)
        )
    code = replica.report(call, report)
    if report.role is Role.FAILED:
        raise Failure(code if _is_unpromoted_standby(cluster) else Code.FAILED_PROMOTED, f"{cluster}: {report.detail}")
    return code


def _listens_on(server: Server, address: str) -> bool:
    """True if the server listens on the address, or cannot be queried yet. False makes hamail restart the server."""
    try:
        with server.session() as session:
            return settings.listens_on(session.query_value("SHOW listen_addresses"), address)
    except QueryFailed:
        return True


def replicate(call: Call, cluster: PostgresCluster) -> None:
    """Bring replication into line with the cluster's state, and report the result."""
    from hamail.services.postgresql import primary
    from hamail.services.postgresql.standby import Follower

    terms, server = _refresh_access(call, cluster)
    detail = ""
    if server is not None and cluster.in_production:
        # Update which standbys commits wait for, but only if hamail promoted the server. On a server that was promoted
        # by hand, commits must stay blocked.
        if replication_status.was_promoted(cluster):
            primary.set_synchronous_peers(server, terms)
    elif server is not None:
        try:
            if Follower(call, cluster, terms).follow(server):
                # The standby needs pg_rewind or a new base backup, which would take too long for this action. Stop the
                # server, so that the next start does that work.
                stop(call, cluster)
        except database_agent_helpers.DatabaseUnreachable as error:
            detail = error.reason
    report = replication_status.copy_report(cluster, postgresql_server.find_server(cluster), terms)
    replica.report(call, replace(report, detail=report.detail or detail))


def seed(call: Call, cluster: PostgresCluster) -> None:
    """Replace this node's data with a base backup of the primary."""
    from hamail.services.postgresql.standby import Follower

    terms, server = _refresh_access(call, cluster)
    if server is not None and cluster.in_production:
        raise Failure(Code.GENERIC, f"{cluster} runs as a primary here: its data is not replaced")
    replication_status.forget_notes(cluster)
    Follower(call, cluster, terms).seed()


def reload_certificates(call: Call, cluster: PostgresCluster) -> None:
    del call
    if settings.copy_certificates(cluster) and (server := postgresql_server.find_server(cluster)):
        server.reload()


def validate(call: Call, cluster: PostgresCluster) -> None:
    for name in ("postgres", "psql", "pg_rewind", "pg_basebackup"):
        if not os.access(cluster.program(name), os.X_OK):
            raise Failure(Code.INSTALLED, f"{cluster.program(name)} is not installed on this node")
    if not systemd_units.systemd_runs():
        raise Failure(Code.INSTALLED, "systemd does not run on this node, and PostgreSQL is started through its unit")
    settings.certificate_contents(cluster)
    if not cluster.reads_our_settings():
        raise Failure(Code.ARGUMENTS, f"{cluster} does not read {cluster.fixed_settings}, or overrides it")
    if not call.preparing:
        postgresql_server.check_configuration(cluster, call.remaining_s())


ACTIONS = {
    "start": start,
    "promote": promote,
    "demote": demote,
    "abort": abort,
    "stop": stop,
    "monitor": monitor,
    "replicate": replicate,
    "seed": seed,
    "certificates": reload_certificates,
    "validate-all": validate,
}
