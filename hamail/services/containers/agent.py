"""The resource agent hamail:containers, which runs Docker with all its containers where the storage is.

The start removes what an earlier dockerd has left, starts Docker, and holds new clients until they can be served. The
stop gives the containers their time, and then kills what remains. Only the kernel is asked whether anything still runs.
"""

import re
import signal
from contextlib import suppress

from hamail.ocf import start_guard, stop_evidence, systemd_units
from hamail.ocf.agent import Action, Agent, Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.parameters import Kind, Parameter
from hamail.ocf.saved_state import kill_background, start_background
from hamail.ocf.trouble import Trouble
from hamail.services.containers import containerd, memory, monitor, network, ports_in_use, readiness, set_up, single
from hamail.services.docker import engine, inside, mail_ports, running
from hamail.services.dovecot import stale_locks, uid_raise
from hamail.services.drain import firewall, tools
from hamail.services.shared_settings import digests
from hamail.services.storage_safety import restore_detection
from hamail.system.host import Host, is_below
from hamail.system.patience import ExactLimit
from hamail.system.processes import boottime_s, send_signal
from hamail.system.waiting import wait_until

NOTE = "containers"  # The name under which the start's epoch is recorded.
LOCK_SEARCH = "containers-lock-search"  # The name of the background search for stale locks.
LOCK_SEARCH_S = 1.0  # How long a start after a failure waits for that search.
POLL_S = 0.05
KILL_S = 20.0  # This much of a stop's time limit is kept for killing what has not ended.
DOCKER_STOP_S = 10  # Docker gets this much longer to stop than its slowest container.

PARAMETERS = (
    Parameter(
        name="ports",
        short="the mail ports that the containers publish",
        long="The start holds their clients until each greets and the filters of Postfix listen.",
        required=True,
        check=mail_ports.parameter_problem,
    ),
    Parameter(
        name="start_s",
        short="longest wait for the ports after Docker has started, in seconds",
        long="Containers that are silent after half of it are recreated. If this is not set, that happens when a start "
        "takes four times as long as the last one, and at least 40 seconds.",
        kind=Kind.INTEGER,
        default="360",
        minimum=1,
    ),
    Parameter(
        name="stop_s",
        short="time that the containers get to stop, in seconds",
        long="They are then killed. If this is not set, they get as long as they ask for, as with stop_grace_period. "
        "The stop's time limit always applies.",
        kind=Kind.INTEGER,
        default="20",
        minimum=0,
    ),
    Parameter(
        name="watchdog_s",
        short="time that the suite's own watchdog gets in an outage, in seconds",
        long="The alert is raised meanwhile. hamail then recreates the failing containers, and later restarts Docker. "
        "Containers that start or end meanwhile can double this time.",
        kind=Kind.INTEGER,
        default="120",
        minimum=0,
    ),
    Parameter(
        name="send_from_floating",
        short="let the containers' connections leave from the floating address",
        long="Switch it off if the suite sets another source address itself.",
        kind=Kind.BOOLEAN,
        default="true",
    ),
    Parameter(
        name="further_projects",
        short="other Compose projects or containers that belong to the mail server",
        long="Backups and the far copy have these, besides the projects that publish a mail port.",
        default="",
    ),
    Parameter(
        name="probe_user",
        short="login name of the test account",
        long="If it is set, the monitor logs in by IMAP every minute.",
        default="",
    ),
    Parameter(
        name="probe_password_file",
        short="file with the test account's password",
        long="The file has one line. Only root should be able to read it.",
        default="",
        check=lambda text: "" if text.startswith("/") else "must be an absolute path",
    ),
    Parameter(
        name="probe_address",
        short="the test account's mail address",
        long="If it is set, a test mail is sent to it every ten minutes, read by IMAP, and deleted.",
        default="",
        check=lambda text: "" if re.fullmatch(r"[^\s<>@-][^\s<>@]*@[^\s<>@]+", text) else "must be a mail address",
    ),
)


def start(call: Call) -> None:
    """Start Docker, and wait for the ports. A Docker that runs already, but not for this group, is restarted."""
    inside.look_in_containers(memory.folder(call))
    if call.is_single:
        single.start(call)
        return
    set_up.require(call)
    is_ours = start_guard.started_under_current_epoch(call, NOTE)
    if not is_ours or systemd_units.query_state(engine.SERVICE).down:
        _stop_everything(call)
    readiness.hold(call, mail_ports.parse(call.text("ports")))
    firewall.release(call)  # The rules of an earlier stop here may not have expired yet.
    try:
        network.add_rules(call)
        if systemd_units.query_state(engine.SERVICE).down:
            _start_docker(call)
        monitor.note_stop_time(engine.read_containers(Host()))
        readiness.wait(call)
        network.keep_rules(call)
    finally:
        firewall.end_hold_until_served(call)
    _report_to_executor(call, systemd_units.query_state(engine.SERVICE))


def _start_docker(call: Call) -> None:
    host = Host()
    if not host.path(engine.data_root(host)).is_dir():
        raise Failure(Code.GENERIC, f"Docker's data is missing: {engine.data_root(host)} leads to no folder")
    network.remove_old_bridges()
    _raise_uids_after_restore(call)
    _remove_stale_locks(call)
    monitor.forget()
    start_guard.before_start(call, NOTE)
    call.cgroup(f"/{engine.SLICE}")
    systemd_units.start(engine.SERVICE, call.remaining_s())


def _raise_uids_after_restore(call: Call) -> None:
    """Raise the IMAP UIDs if the storage was restored from a backup, so that no UID is used twice."""
    for point in call.meta("hamail_mounts").splitlines():
        restore_detection.check_and_repair_claim(point)
        uid_raise.raise_uids_if_needed(call, point)


def _remove_stale_locks(call: Call) -> None:
    """Remove the mailbox locks of killed containers from the volumes. A user would wait minutes for such a lock."""
    host = Host()
    folders = set[str]()
    for container in engine.read_containers(host):
        folders.update(engine.volume_folder(host, name) for name in container.volumes)
        folders.update(bind.source for bind in container.binds if bind.is_writable)
    mount_points = call.meta("hamail_mounts").splitlines()
    real_paths = {host.real_path(folder) for folder in folders if host.path(folder).is_dir()}
    search = stale_locks.StaleLockSearch(
        path for path in real_paths if any(is_below(path, top) for top in mount_points)
    )
    end_s = boottime_s() + (0 if call.released else LOCK_SEARCH_S)
    if not search.run(lambda: boottime_s() < end_s):
        start_background(LOCK_SEARCH, lambda: stale_locks.finish_search(search))


def _report_to_executor(call: Call, state: systemd_units.UnitState) -> None:
    if main_process := state.main_process():
        call.watch(main_process)
    call.cgroup(engine.SERVICE)
    containerd.report(call)
    call.cgroup(f"/{engine.SLICE}")


def stop(call: Call) -> None:
    if call.is_single:
        single.stop(call)
        return
    if not systemd_units.systemd_runs():
        return
    _stop_everything(call)
    start_guard.before_stop(call, NOTE)
    monitor.forget()
    with tools.errors_as_warnings(call, "hamail's rules for the containers are still loaded"):
        network.remove_rules(call)


def _stop_everything(call: Call) -> None:
    """End dockerd and all containers. Raises Failure if anything remains."""
    kill_background(LOCK_SEARCH)
    state = systemd_units.query_state(engine.SERVICE)
    if state.load == "loaded":
        for unit in engine.UNITS:  # The socket would start Docker again.
            with suppress(Failure):  # The unit may be masked or missing. What matters is verified below.
                systemd_units.begin_stop(unit, alone=True)
    if not state.down or state.processes() or running.all_processes():
        if not wait_until(lambda: not state.processes(), stop_patience(call), POLL_S) or running.all_processes():
            _kill_the_rest(call, state)
        systemd_units.ensure_inactive(engine.SERVICE, call.remaining_s(), call.remaining_s(), alone=True)
    containerd.stop(call)


def stop_patience(call: Call) -> ExactLimit:
    """Return how long Docker may take to stop. The containers' own times come from a note, as the storage may hang."""
    wanted_s = call.number("stop_s")
    if not call.given("stop_s"):
        wanted_s = max(wanted_s, monitor.noted_stop_s() + DOCKER_STOP_S)
    return ExactLimit(min(wanted_s, max(call.remaining_s(KILL_S), call.remaining_s() / 2)))


def _kill_the_rest(call: Call, docker: systemd_units.UnitState) -> None:
    """Kill dockerd, and then the containers, which it could otherwise start again."""

    def is_all_gone() -> bool:
        remaining = [*docker.processes(), *running.all_processes()]
        send_signal(remaining, signal.SIGKILL)
        return not remaining

    if not wait_until(is_all_gone, ExactLimit(call.remaining_s()), POLL_S):
        raise Failure(Code.GENERIC, "processes of Docker or its containers have survived SIGKILL")
    call.warn("Docker has not stopped its containers in time, so hamail has killed them")
    with tools.errors_as_warnings(call, "Docker's rules for its ports are still loaded"):
        network.remove_forwarding()


def monitor_stack(call: Call) -> Code | None:
    inside.look_in_containers(memory.folder(call))
    if call.is_single:
        return single.monitor_stack(call)
    if not systemd_units.systemd_runs():
        return Code.NOT_RUNNING
    state = systemd_units.query_state(engine.SERVICE)
    if state.down:
        if remaining := [*state.processes(), *running.all_processes()]:
            call.cgroup(f"/{engine.SLICE}")
            raise Failure(Code.GENERIC, f"Docker is {state.active}, but {len(remaining)} of its processes still run")
        return Code.NOT_RUNNING
    _report_to_executor(call, state)
    if state.active in ("activating", "deactivating"):
        raise Trouble("restarting", f"Docker is {state.active}")
    if call.probe:
        return None
    network.keep_rules(call)
    digests.record_for_stack(call)
    monitor.check(call)
    return None


def validate(call: Call) -> None:
    if call.is_single:
        single.validate(call)
        return
    set_up.validate(call)
    if call.spare and systemd_units.query_state(engine.SERVICE).down:
        ports_in_use.require_free(mail_ports.parse(call.text("ports")))


AGENT = Agent(
    name="containers",
    version="1.0",
    short="A mail server in Docker's containers",
    long="Runs Docker, whose data is on the group's storage, and with it all containers. It judges the mail server by "
    "its ports and by the test account's mail, and reports data outside the storage. It needs nftables and iproute2, "
    "and works only under hamail.",
    parameters=PARAMETERS,
    start=Action(run=start, timeout_s=180),
    stop=Action(run=stop, timeout_s=120),
    monitor=Action(run=monitor_stack, timeout_s=60, interval_s=15, depth=0),
    validate=Action(run=validate, timeout_s=20),
    more=stop_evidence.actions(),
)
