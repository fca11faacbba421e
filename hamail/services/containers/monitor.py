"""Judges a running stack from outside: by its ports, by the test account's mail, and by where it can write.

A fault is reported as a trouble, which alone restarts nothing. If it shuts out all users, the rule for outages
decides (ADR 79). Its waits begin again while the suite's own watchdog or updater may be at work.
"""

import socket
from collections.abc import Iterator
from contextlib import suppress

from hamail.core.model.resource_reports import CAUSE_STOPPED
from hamail.ocf import trouble, unit_inhibit
from hamail.ocf.agent import Call
from hamail.ocf.codes import Outage
from hamail.ocf.saved_state import delete_note, read_note, read_note_time_s, write_note
from hamail.ocf.trouble import Trouble
from hamail.services.containers import greetings, network, round_trip, set_up
from hamail.services.docker import engine, mail_ports, running, stray_mail
from hamail.services.docker.engine import Container
from hamail.system import disturbances
from hamail.system.host import Host
from hamail.system.mail_client import NoAnswer
from hamail.system.patience import stretched_s
from hamail.system.processes import Process, boottime_s
from hamail.system.text.shell import shell_words

API_S = 3.0
SEARCH_EVERY_S = 55  # How often the containers' layers are searched for mail.
SHOWN_MAX = 3
# The names of the notes that one monitor leaves for the next.
SERVED = "containers-served"  # It exists once the ports have greeted since the start.
_FAILING = "containers-failing"  # When the present outage began.
_RUNNING = "containers-running"  # The containers' processes at the last monitor.
_SEARCHED = "containers-searched"  # When the layers were last found to have no mail.


def forget() -> None:
    for note in (SERVED, _FAILING, _RUNNING, _SEARCHED):
        delete_note(note)
    network.forget()
    round_trip.forget()


def check(call: Call) -> None:
    """Raise Trouble if anything is wrong with the stack. dockerd is known to run."""
    containers = engine.read_containers(Host())
    processes = running.process_of_each_container()
    troubles = list(_of_ports(call, containers, processes))
    if not troubles:
        write_note(SERVED)
        try:
            round_trip.check(call)
        except Trouble as failed:
            troubles.append(failed)
    _leave_time_to_suite(call, processes, has_outage=any(found.outage for found in troubles))
    troubles += _of_stray_mail(call, containers, processes)
    troubles += set_up.troubles(call, containers)
    troubles += _of_health(containers)
    if troubles:
        raise trouble.combine(troubles, SHOWN_MAX)


def _of_ports(call: Call, containers: list[Container], processes: dict[str, Process]) -> Iterator[Trouble]:
    """Yield an outage for each service whose container is stopped, or which does not greet."""
    for port in mail_ports.one_of_each_service(mail_ports.parse(call.text("ports"))):
        outage = Outage.MAIL if port in mail_ports.SENDING else Outage.LOGIN
        publishers = [container for container in containers if container.publishes(port)]
        is_running = any(container.id in processes for container in publishers)
        if not publishers:
            yield Trouble(CAUSE_STOPPED, f"no container publishes port {port}. Start the stack again", outage)
        elif not is_running and all(container.is_stopped_by_hand for container in publishers):
            name = publishers[0].name
            yield Trouble(CAUSE_STOPPED, f"{name} was stopped. Start it with: docker start {shell_words(name)}", outage)
        else:
            try:
                greetings.check(port, call.meta("hamail_addresses").split(), greetings.WAIT_S)
            except NoAnswer as error:
                name = publishers[0].name
                yield Trouble("temporary-failure", f"{error}. See: docker logs {shell_words(name)}", outage)


def _leave_time_to_suite(call: Call, processes: dict[str, Process], *, has_outage: bool) -> None:
    """Make hamail's wait for a restart begin again while containers come and go, and early in an outage.

    A stack that has never served here gets no extra time, so that a failed switchover goes back soon.
    """
    now_running = " ".join(sorted(f"{process.pid}:{process.start_ticks}" for process in processes.values())) or "none"
    has_changed = read_note(_RUNNING) not in ("", now_running)
    write_note(_RUNNING, now_running)
    if not has_outage:
        delete_note(_FAILING)
        return
    if not read_note(_FAILING):
        write_note(_FAILING)
    failing_s = boottime_s() - (read_note_time_s(_FAILING) or 0)
    if read_note(SERVED) and (has_changed or failing_s < call.number("watchdog_s")):
        disturbances.record_restart(unit_inhibit.FOLDER, call.meta("hamail_group"))


def _of_stray_mail(call: Call, containers: list[Container], processes: dict[str, Process]) -> list[Trouble]:
    storage = {mount.device for mount in set_up.storage_mounts(call)}
    with_process = [(container, processes[container.id]) for container in containers if container.id in processes]
    problems: list[str] = []
    for container, process in with_process:
        if container.ports or container.restart_policy != "no":  # A short job may write a backup to another disk.
            problems += stray_mail.writable_folders_outside(container, process, storage)
    searched_s = read_note_time_s(_SEARCHED)
    if searched_s is None or boottime_s() - searched_s >= SEARCH_EVERY_S:
        in_layers = [problem for pair in with_process for problem in stray_mail.mail_without_volume(*pair)]
        problems += in_layers
        if not in_layers:
            write_note(_SEARCHED)
    return [Trouble("mail-outside", problem) for problem in problems]


def _of_health(containers: list[Container]) -> Iterator[Trouble]:
    for container in containers:
        if container.is_restarting:
            yield Trouble("container", f"{container.name} keeps ending. See: docker logs {shell_words(container.name)}")
        elif container.is_running and container.is_unhealthy:
            yield Trouble("container", f"{container.name} fails its own health check. See: docker ps")
    if not _api_answers():
        yield Trouble("container", "Docker does not answer. See: journalctl -u docker")


def _api_answers() -> bool:
    with suppress(OSError), socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(stretched_s(API_S))
        connection.connect(engine.API_SOCKET)
        connection.sendall(b"GET /_ping HTTP/1.0\r\n\r\n")
        return connection.recv(len(b"HTTP")) == b"HTTP"
    return False
