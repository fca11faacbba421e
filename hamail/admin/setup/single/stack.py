"""What `init --single` requires of a mail server in containers. It looks only at the mail server's own containers."""

from collections.abc import Iterator

from hamail.admin.setup import stack_planner
from hamail.services.base.setup_host import Machine
from hamail.services.docker import engine, members, places, running, stray_mail
from hamail.services.docker.engine import Container
from hamail.system.errors import SetupError
from hamail.system.host import is_below
from hamail.system.text.lists import some_of

CONTAINERS_SHOWN = 6
SETTINGS = "/etc"  # What a container writes below this folder, such as a certificate, is no mail.


def require_protectable(machine: Machine, ports: list[int]) -> list[Container]:
    """Return the mail server's containers. Raises SetupError unless they start at boot, and can be backed up."""
    if not (machine.is_unit_enabled(engine.SERVICE) and machine.is_unit_active(engine.SERVICE)):
        problem = "Docker must run, and must start at boot without hamail; nothing was changed"
        raise SetupError(problem, f"First: systemctl enable --now {engine.SERVICE}")
    containers = members.of_mail_server(machine)
    if obstacles := tuple(dict.fromkeys(_obstacles(machine, containers))):
        raise SetupError("hamail cannot protect these containers; nothing was changed", reasons=obstacles)
    stack_planner.require_greetings(machine, ports)
    return containers


def _obstacles(machine: Machine, containers: list[Container]) -> Iterator[str]:
    processes = running.process_of_each_container()
    for container in (container for container in containers if container.is_in_use):
        if not container.starts_with_docker:
            yield f"{container.name} would not start at boot. Give it `restart: always`, or stop it"
        for source in _unsaved_data(machine, container, containers):
            if not is_below(source, SETTINGS):
                yield f"{container.name} can write to {source}, which no backup has. Put it into the project"
        for volume in container.volumes:
            if place := engine.foreign_place_of_volume(machine, volume):
                yield f"the volume {volume} keeps its data in {place}. Use a plain volume or a bound folder"
        if container.id in processes:
            yield from stray_mail.mail_without_volume(container, processes[container.id])


def _unsaved_data(machine: Machine, container: Container, containers: list[Container]) -> list[str]:
    unsaved = places.bound_from_machine(machine, [container], members.folders_of(machine, containers))
    writable = (bind.source for bind in container.binds if bind.is_writable and bind.source in unsaved)
    return [source for source in writable if places.may_hold_data(source, machine.path(source))]


def left_out(machine: Machine, containers: list[Container]) -> Iterator[str]:
    """Yield a warning for each Compose file and each writable setting that is no part of the mail storage."""
    projects = (container.project_folder for container in containers if container.project_folder)
    paths = {project for project in projects if not places.can_move(machine.real_path(project))}
    paths.update(source for container in containers for source in _unsaved_data(machine, container, containers))
    return (f"{path} belongs to the machine, so it lies outside the mail storage." for path in sorted(paths))


def describe_watching(containers: list[Container]) -> str:
    names = some_of([container.name for container in containers], CONTAINERS_SHOWN)
    return f"Check {names}, and restart what serves mail if it fails. Docker and other containers are not touched."
