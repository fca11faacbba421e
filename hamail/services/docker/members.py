"""Decides which containers make up the mail server, and which folders of the machine hold their data.

Backups, restores and the far copy leave all other containers alone. The functions raise OSError.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator
from typing import NamedTuple

from hamail.services.docker import engine, mail_ports, places, running
from hamail.services.docker.engine import Container
from hamail.system.host import Host, is_below
from hamail.system.processes import working_directory

DATABASE_SERVERS = ("postgres", "mariadbd", "mysqld")


class DataFolders(NamedTuple):
    """Folders that must be saved as of one instant, such as those of a database, and the containers that write them."""

    paths: list[str]
    writers: list[Container]

    @property
    def title(self) -> str:
        return " and ".join(container.name for container in self.writers)

    @property
    def units(self) -> list[str]:
        """The systemd units that hold the processes of the running writers."""
        return [f"docker-{container.id}.scope" for container in self.writers if container.is_running]


def of_mail_server(host: Host, more: Collection[str] = ()) -> list[Container]:
    """Return the containers of each Compose project that publishes a mail port, and of the projects named in `more`.

    All containers without a project count as one project, and `more` can also name them singly.
    """
    lasting = [one for one in engine.read_containers(host) if not one.is_one_off and (one.project or one.is_in_use)]
    projects = {one.project for one in lasting if any(map(one.publishes, mail_ports.ALL))}
    return [one for one in lasting if one.project in projects or one.project in more or one.name in more]


def meant_to_run(containers: Collection[Container]) -> dict[str, bool]:
    """Say for each container's ID whether a restore or a takeover starts it.

    While a mail port has no container in use, as during an update, the stopped containers are needed too.
    """
    is_interrupted = any(
        not any(other.is_in_use and other.publishes(port) for other in containers)
        for container in containers
        for port in filter(container.publishes, mail_ports.ALL)
    )
    return {one.id: one.is_in_use or (is_interrupted and one.restart_policy != "no") for one in containers}


def folders_of(host: Host, containers: Collection[Container]) -> list[str]:
    """Return the real paths of the containers' volumes, projects and writable folders, without those inside another."""
    volumes = (engine.volume_folder(host, name) for container in containers for name in container.volumes)
    return places.topmost([*map(host.real_path, volumes), *places.folders_to_move(host, containers)])


def _databases(host: Host) -> Iterator[tuple[Container, str]]:
    """Yield the real path of each running database's folder, which is its server's working directory."""
    for container, process in (pair for server in DATABASE_SERVERS for pair in running.containers_with(server)):
        inner = working_directory(process)
        for mount in (mount for mount in container.mounts if is_below(inner, mount.target)):
            yield container, host.real_path(mount.source + inner.removeprefix(mount.target))


def data_folders(host: Host, containers: Collection[Container], mail: Collection[str]) -> list[DataFolders]:
    """Group the writable folders by their writers. Those that overlap a path in `mail` are left out."""
    writers = defaultdict(list)
    for container in containers:
        for folder in {host.real_path(mount.source) for mount in container.mounts if mount.is_writable}:
            if places.can_move(folder) and host.path(folder).is_dir():
                writers[folder].append(container)
    for container, folder in _databases(host):  # One may share its volume with the mail.
        if container in containers and container not in writers[folder]:
            writers[folder].append(container)
    paths = defaultdict(list)
    without_mail = (one for one in writers if not any(is_below(path, one) or is_below(one, path) for path in mail))
    for folder in places.topmost(without_mail):
        paths[tuple(writers[folder])].append(folder)
    return [DataFolders(folders, list(together)) for together, folders in paths.items()]
