"""The agent hamail:containers on a single server, whose Docker belongs to systemd and to the administrator.

It never starts, stops or changes Docker or the firewall, and looks only at the containers of the mail server. It names
no process or control group to the executor, which therefore never kills any.
"""

import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from hamail.core.model.resource_reports import CAUSE_STOPPED
from hamail.ocf import systemd_units, trouble, unit_inhibit
from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure, Outage
from hamail.ocf.commands import require_program
from hamail.ocf.trouble import Trouble
from hamail.services.containers import forwarding, greetings, monitor, proxy_relay
from hamail.services.docker import api, engine, mail_ports, members, running, standstill
from hamail.services.docker.engine import Container
from hamail.services.dovecot import uid_raise
from hamail.system.errors import HamailError
from hamail.system.host import Host
from hamail.system.mail_client import NoAnswer
from hamail.system.patience import ExactLimit
from hamail.system.processes import send_signal, wait_gone
from hamail.system.text.shell import shell_words
from hamail.system.waiting import wait_until

POLL_S = 0.25
API_S = 5.0
KILL_S = 10.0  # This much of a stop's time limit is kept for killing what has not ended.
SERVERS = ("master", "dovecot")  # The main programs of Postfix and Dovecot.


def _members(call: Call) -> list[Container]:
    """Return the mail server's containers. One without a project would not count as such while it is kept stopped."""
    more = call.text("further_projects").split()
    found = members.of_mail_server(Host(), more)
    stopped = standstill.recorded().keys() - {container.name for container in found}
    return found + [container for container in engine.read_containers(Host()) if container.name in stopped]


def _running(containers: list[Container]) -> list[Container]:
    running_ids = running.process_of_each_container().keys()
    return [container for container in containers if container.id in running_ids]


@contextmanager
def _errors_as_failure() -> Iterator[None]:
    try:
        yield
    except api.DockerError as error:
        raise Failure(Code.GENERIC, error.reason) from None


def start(call: Call) -> None:
    """Adopt the containers, and start those that hamail has stopped or that Docker has failed to start."""
    if not wait_until(lambda: not systemd_units.has_queued_job(engine.SERVICE), call.remaining_s(KILL_S), POLL_S):
        raise Failure(Code.UNKNOWN, "systemd has not finished starting Docker")
    monitor.forget()
    proxy_relay.forget()
    if not _running(_members(call)):
        for point in call.meta("hamail_mounts").splitlines():
            uid_raise.raise_uids_if_needed(call, point)
    with _errors_as_failure():
        standstill.end(start=True)
    if systemd_units.query_state(engine.SERVICE).down:
        return  # The monitor reports that.
    for container in _members(call):
        if container.starts_with_docker and not (container.is_stopped_by_hand or container.is_running):
            with suppress(api.DockerError):  # Docker keeps the reason for the monitor.
                api.ask("POST", f"/containers/{container.id}/start")
    ports = mail_ports.parse(call.text("ports"))
    wait_until(lambda: not _is_any_port_starting(call, ports), call.limit_s("start_s"), POLL_S)


def _is_any_port_starting(call: Call, ports: list[int]) -> bool:
    """True while a container that has only just started does not greet. Ports that have greeted leave the list."""
    processes = running.process_of_each_container()
    young = [
        container
        for container in _members(call)
        if container.id in processes and running.age_s(processes[container.id]) < call.limit_s("start_s")
    ]
    for port in [port for port in ports if any(container.publishes(port) for container in young)]:
        try:
            greetings.check(port, (), greetings.WAIT_S)
        except NoAnswer:
            call.progress(f"waiting for the containers to greet on port {port}")
            return True
        ports.remove(port)
    return False


def stop(call: Call) -> None:
    """Keep the mail server stopped if the executor has noted that it must be. Any other stop is for a repair."""
    if not unit_inhibit.is_kept_stopped(unit_inhibit.STACK):
        _restart(call)
        return
    with _errors_as_failure():
        standstill.begin(_members(call), call.remaining_s(KILL_S))
    if left := _running(_members(call)):
        raise Failure(Code.GENERIC, f"{left[0].name} still runs")


def _restart(call: Call) -> None:
    """End the containers that serve mail, so that Docker starts them again. Databases and filters keep running.

    Docker takes that for a crash. After `docker stop` or during `docker restart`, it might not start them at boot.
    """
    if obstacle := _why_docker_cannot_start():
        call.warn(f"the containers were not restarted, because {obstacle}")
        return
    servers = {container.id for program in SERVERS for container, _ in running.containers_with(program)}
    processes = running.process_of_each_container()
    chosen = [
        container
        for container in _members(call)
        if container.id in processes and container.starts_with_docker and not container.is_stopped_by_hand
        if container.id in servers or any(map(container.publishes, mail_ports.ALL))
    ]
    first_processes = [processes[container.id] for container in chosen]
    send_signal(first_processes, signal.SIGTERM)
    stop_s = min(max((container.stop_s for container in chosen), default=0), call.remaining_s(KILL_S))
    send_signal(wait_gone(first_processes, stop_s), signal.SIGKILL)
    wait_gone(first_processes, call.remaining_s())
    wait_until(lambda: _running(chosen) == chosen, ExactLimit(min(KILL_S, call.remaining_s())), POLL_S)


def _why_docker_cannot_start() -> str:
    if systemd_units.query_state(engine.SERVICE).active != "active":
        return "Docker does not run"
    try:
        api.ask("GET", "/_ping", limit_s=API_S)
        forwarding.require_rules()
    except HamailError as error:
        return error.reason
    return ""


def monitor_stack(call: Call) -> Code | None:
    """Report each fault as a trouble, so that only the rule for outages can order a restart."""
    containers = _members(call)
    if call.probe:
        return None if _running(containers) else Code.NOT_RUNNING
    docker = systemd_units.query_state(engine.SERVICE)
    if docker.active in ("activating", "deactivating"):
        raise Trouble("restarting", f"Docker is {docker.active}")
    if docker.down:  # A request to Docker's socket would start it.
        reason = f"Docker is {docker.active}. Start it with: systemctl start docker"
        raise Trouble("container", reason) if _running(containers) else Trouble(CAUSE_STOPPED, reason, Outage.MAIL)
    troubles = [*monitor.troubles(call, containers), *proxy_relay.troubles(), *_of_set_up(docker, containers)]
    troubles.sort(key=lambda found: (not found.outage, found.cause not in monitor.URGENT_CAUSES))
    if troubles:
        raise trouble.combine(troubles, monitor.SHOWN_MAX)
    return None


def _of_set_up(docker: systemd_units.UnitState, containers: list[Container]) -> Iterator[Trouble]:
    try:
        forwarding.require_rules()
    except Failure as failure:
        yield Trouble("container", f"{failure.reason}. Run: systemctl restart docker")
    if systemd_units.boot_state(engine.SERVICE) == "disabled":
        yield Trouble("container", "mail would not start at boot. Run: systemctl enable docker")
    for container in containers:
        if container.is_running and container.ports and not container.starts_with_docker:
            remedy = f"docker update --restart always {shell_words(container.name)}"
            yield Trouble("container", f"{container.name} would not start at boot. Run: {remedy}")


def validate(_call: Call) -> None:
    require_program(engine.PROGRAM)
