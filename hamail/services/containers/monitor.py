"""Judges a running stack from outside: by its ports, by the test account's mail, and by where it can write.

A fault is reported as a trouble. One that shuts out all users gets each of these remedies once:

1. The queue is flushed.
2. After the suite's own watchdog has had its time, the failing containers are recreated.
3. The rule for outages (ADR 79), whose waits the first steps have put off, restarts Docker.
4. That rule moves the group.
"""

import socket
from collections.abc import Iterator
from contextlib import suppress

from hamail.core.model.resource_reports import CAUSE_MAIL_OUTSIDE, CAUSE_OPEN_RELAY, CAUSE_PAUSED, CAUSE_STOPPED
from hamail.ocf import trouble, unit_inhibit
from hamail.ocf.agent import Call
from hamail.ocf.codes import Outage
from hamail.ocf.disk_space import free_space
from hamail.ocf.saved_state import delete_note, read_note, read_note_time_s, write_note
from hamail.ocf.trouble import Trouble
from hamail.services.containers import (
    greetings,
    inner_settings,
    mail_queue,
    network,
    open_relay,
    recreation,
    round_trip,
    set_up,
)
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
ENDLESS_S = 3600
NO_REMEDY = (CAUSE_STOPPED, CAUSE_PAUSED, "storage-full")  # With these causes, no container is recreated.
URGENT_CAUSES = (CAUSE_MAIL_OUTSIDE, CAUSE_OPEN_RELAY, CAUSE_PAUSED, "storage-full")
# The names of the notes that one monitor leaves for the next.
SERVED = "containers-served"  # It exists once mail has worked since the start.
_FAILING = "containers-failing"  # When the present outage began.
_RUNNING = "containers-running"  # The containers' processes at the last monitor.
_CHANGED = "containers-changed"  # When those last changed.
_STOP_TIME = "containers-stop-time"  # How long the slowest container may take to stop.
_SEARCHED = "containers-searched"  # When the layers were last found to have no mail.


def forget() -> None:
    for note in (SERVED, _FAILING, _RUNNING, _CHANGED, _SEARCHED):
        delete_note(note)
    for part in (network, open_relay, round_trip, mail_queue, inner_settings):
        part.forget()


def note_stop_time(containers: list[Container]) -> None:
    """A container whose time is negative may take as long as it likes."""
    times_s = (
        container.stop_s if container.stop_s >= 0 else ENDLESS_S for container in containers if container.is_in_use
    )
    write_note(_STOP_TIME, str(max(times_s, default=0)))


def noted_stop_s() -> int:
    return int(read_note(_STOP_TIME) or 0)


def check(call: Call) -> None:
    """Raise Trouble if anything is wrong with the stack of a pair. dockerd is known to run."""
    unfinished = recreation.finish(call)
    containers = engine.read_containers(Host())
    note_stop_time(containers)
    found = troubles(call, containers)
    outages = [one for one in found if one.outage]
    if unfinished:  # The missing container would otherwise seem to have been stopped on purpose.
        found.insert(0, Trouble("temporary-failure", unfinished, outages[0].outage if outages else None))
    elif outages and _is_suites_time_over(call) and not any(one.cause in NO_REMEDY for one in found):
        _recreate(call, containers, outages)
    found += _of_folders_outside(call, containers)
    found += [] if outages else open_relay.troubles(call)
    found += set_up.troubles(call, containers)
    found.sort(key=lambda one: (not one.outage, one.cause not in URGENT_CAUSES))  # The first gives the alert.
    if found:
        raise trouble.combine(found, SHOWN_MAX)


def troubles(call: Call, containers: list[Container]) -> list[Trouble]:
    """Judge these containers, on a pair or a single server. The only remedy here is a flush of the queue."""
    ids = {container.id for container in containers}
    processes = {identity: one for identity, one in running.process_of_each_container().items() if identity in ids}
    found = list(_of_ports(call, containers, processes))
    greet = not found
    if greet:
        try:
            round_trip.check(call)
        except Trouble as failed:
            found.append(failed)
    if postfix := mail_queue.find_postfix():
        mail_queue.tend(call, postfix, processes.values(), is_well=not found, is_late=round_trip.is_late())
        if postfix.paused:
            found = [one for one in found if one.outage is not Outage.DELIVERY]
            found.append(Trouble(CAUSE_PAUSED, f"its mail is paused ({postfix.paused})"))
            found[-1].paused = postfix.paused
    outage = next((one for one in found if one.outage and one.cause != CAUSE_STOPPED), None)
    if outage and (full := full_storage(call)):
        found.insert(0, Trouble("storage-full", full, outage.outage))
    if greet and not outage and not round_trip.is_late():
        write_note(SERVED)
        inner_settings.record_if_due(containers, postfix)
    _leave_time_to_suite(call, processes, has_outage=outage is not None)
    return [*found, *_of_mail_in_layers(containers, processes), *_of_health(containers)]


def full_storage(call: Call) -> str:
    for point in call.meta("hamail_mounts").splitlines():
        with suppress(OSError):
            if full := free_space(point).full:
                return f"{full} on {point}"
    return ""


def why_silent(container: Container) -> str:
    if container.error:
        return f"Docker cannot start {container.name}: {container.error}"
    return f"see: docker logs --tail 100 {shell_words(container.name)}"  # A power cut may have damaged older lines.


def _of_ports(call: Call, containers: list[Container], processes: dict[str, Process]) -> Iterator[Trouble]:
    """Yield an outage for each service whose container does not run, or which does not greet."""
    for port in mail_ports.one_of_each_service(mail_ports.parse(call.text("ports"))):
        outage = Outage.MAIL if port in mail_ports.SENDING else Outage.LOGIN
        publishers = [container for container in containers if container.publishes(port)]
        publishers.sort(key=lambda container: (container.id not in processes, container.is_stopped_by_hand))
        first = next(iter(publishers), None)
        if first is None:
            yield Trouble(CAUSE_STOPPED, f"no container publishes port {port}. Start the stack again", outage)
        elif first.id in processes:
            try:
                greetings.check(port, call.meta("hamail_addresses").split(), greetings.WAIT_S)
            except NoAnswer as error:
                yield Trouble("temporary-failure", f"{error}; {why_silent(first)}", outage)
        elif first.is_stopped_by_hand and not first.error:
            remedy = f"docker start {shell_words(first.name)}"
            yield Trouble(CAUSE_STOPPED, f"{first.name} was stopped. Start it with: {remedy}", outage)
        else:
            yield Trouble("temporary-failure", f"no container runs for port {port}; {why_silent(first)}", outage)


def _leave_time_to_suite(call: Call, processes: dict[str, Process], *, has_outage: bool) -> None:
    """Put off hamail's restart while the suite's own watchdog or updater may be at work.

    A stack that has never served here gets no extra time, so that a failed move goes back soon.
    """
    now_running = " ".join(sorted(f"{process.pid}:{process.start_ticks}" for process in processes.values())) or "none"
    if read_note(_RUNNING) not in ("", now_running):
        write_note(_CHANGED)
    write_note(_RUNNING, now_running)
    if not has_outage:
        delete_note(_FAILING)
        return
    if not read_note(_FAILING):
        write_note(_FAILING)
    if read_note(SERVED) and not _is_suites_time_over(call):
        _put_off_restart(call)


def _is_suites_time_over(call: Call) -> bool:
    """The time begins again when a container starts or ends, but it is never more than doubled."""
    began_s = read_note_time_s(_FAILING)
    if began_s is None:
        return False
    latest_s = max(began_s, min(read_note_time_s(_CHANGED) or 0, began_s + call.number("watchdog_s")))
    return boottime_s() - latest_s >= call.number("watchdog_s")


def _put_off_restart(call: Call) -> None:
    disturbances.record_restart(unit_inhibit.FOLDER, call.meta("hamail_group"))


def _recreate(call: Call, containers: list[Container], outages: list[Trouble]) -> None:
    """Recreate the containers that offer what fails. Databases and filters are left alone."""
    kinds = {one.outage for one in outages}
    ports = [*(mail_ports.SENDING if kinds - {Outage.LOGIN} else ())]
    ports += [*mail_ports.IMAP, *mail_ports.POP3] if kinds & {Outage.LOGIN, Outage.DELIVERY} else []
    if recreation.begin(call, [container for container in containers if any(map(container.publishes, ports))]):
        write_note(_FAILING)  # The new containers get time to start.
        _put_off_restart(call)
        recreation.finish(call)


def _of_folders_outside(call: Call, containers: list[Container]) -> Iterator[Trouble]:
    storage = {mount.device for mount in set_up.storage_mounts(call)}
    processes = running.process_of_each_container()
    for container in containers:
        # A short job may write a backup to another disk.
        if container.id in processes and (container.ports or container.restart_policy != "no"):
            for problem in stray_mail.writable_folders_outside(container, processes[container.id], storage):
                yield Trouble(CAUSE_MAIL_OUTSIDE, problem)


def _of_mail_in_layers(containers: list[Container], processes: dict[str, Process]) -> list[Trouble]:
    searched_s = read_note_time_s(_SEARCHED)
    if searched_s is not None and boottime_s() - searched_s < SEARCH_EVERY_S:
        return []
    with_process = [(container, processes[container.id]) for container in containers if container.id in processes]
    problems = [problem for pair in with_process for problem in stray_mail.mail_without_volume(*pair)]
    if not problems:
        write_note(_SEARCHED)
    return [Trouble(CAUSE_MAIL_OUTSIDE, problem) for problem in problems]


def _of_health(containers: list[Container]) -> Iterator[Trouble]:
    for container in containers:
        if container.is_restarting:
            yield Trouble("container", f"{container.name} keeps ending; {why_silent(container)}")
        elif container.error and container.starts_with_docker and not container.is_running:
            yield Trouble("container", why_silent(container))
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
