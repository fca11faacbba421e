"""Decides which folders of the machine belong to a stack, and so move with it."""

import re
from collections.abc import Iterable
from pathlib import Path

from hamail.services.docker.engine import Container
from hamail.system.host import Host, is_below
from hamail.system.text.shell import shell_words

# What containers bind from below these folders is no data: devices, sockets, logs, and the kernel's modules.
_WITHOUT_DATA = re.compile(r"/(dev|proc|sys|run|tmp|var/(run|log|tmp)|(usr/)?lib/modules)(/.*)?")
# These cannot move, because each server needs its own.
_OF_SYSTEM = re.compile(
    r"/(root|opt|srv|mnt|media|home(/[^/]+)?|var(/(lib|spool|cache))?|usr/local)?"
    r"|/(etc|boot|s?bin|lib\w*|usr(?!/local/)|usr/local/(s?bin|lib|share/ca-certificates))(/.*)?"
    r"|/var/lib/(hamail.*|dpkg|apt|systemd|dbus|containerd)(/.*)?"
)
# A single file that containers bind from below these folders is a setting or a program, which each server has.
_SETTING_OR_PROGRAM = re.compile(r"/(etc|usr|s?bin|lib\w*)/.*")


def holds_no_data(path: str) -> bool:
    return bool(_WITHOUT_DATA.fullmatch(path))


def may_hold_data(source: str, bound: Path) -> bool:
    """True if a container could keep data in `source` of the machine. `bound` is where that can be looked at."""
    is_data_file = bound.is_file() and not _SETTING_OR_PROGRAM.fullmatch(source)
    return not holds_no_data(source) and (bound.is_dir() or is_data_file)


def can_move(path: str) -> bool:
    return not holds_no_data(path) and not _OF_SYSTEM.fullmatch(path)


def folders_to_move(host: Host, containers: Iterable[Container]) -> list[str]:
    """Return the real paths of the Compose projects and writable folders that can move, without those inside another.

    A folder that containers only read may belong to a program of the machine, so it stays unless it is in a project.
    """
    named = set[str]()
    for container in (container for container in containers if container.is_in_use or container.project_folder):
        named.update(bind.source for bind in container.binds if bind.is_writable)
        named.add(container.project_folder)
    real_paths = {host.real_path(path) for path in named if path}
    return topmost(path for path in real_paths if can_move(path) and host.path(path).is_dir())


def projects_left_behind(host: Host, containers: Iterable[Container], mount_points: Iterable[str]) -> list[str]:
    """Return the folders of Compose projects that could move, but are not on the storage."""
    storage = [host.real_path(point) for point in mount_points]
    projects = {host.real_path(container.project_folder) for container in containers if container.project_folder}
    outside = (project for project in projects if not any(is_below(project, top) for top in storage))
    return sorted(project for project in outside if can_move(project) and host.path(project).is_dir())


def remedy_for_replaced_link(host: Host, project: str, mount_points: Iterable[str]) -> str:
    """Return what to do if a folder has taken the place of a project's link to the storage, or else ""."""
    for stored in (top.rstrip("/") + project for top in mount_points):
        if host.path(stored).is_dir():
            repair = f"mv {shell_words(project, f'{project}.new')} && ln -s {shell_words(stored, project)}"
            return (
                f"{project} is no longer a link to {stored}, which still has the project's data. Stop the stack, run "
                f"`{repair}`, copy over any newer mail, and start it again"
            )
    return ""


def topmost(folders: Iterable[str]) -> list[str]:
    result: list[str] = []
    for folder in sorted(folders):
        if not any(is_below(folder, above) for above in result):
            result.append(folder)
    return result


def bound_from_machine(host: Host, containers: Iterable[Container], moving: Iterable[str]) -> list[str]:
    """Return the files and folders that the containers bind, and that each server must have itself.

    `moving` are the real paths of the folders that move, or the storage's mount points once they have moved.
    """
    moving = list(moving)
    sources = {bind.source for container in containers for bind in container.binds}
    staying = (source for source in sources if not any(is_below(host.real_path(source), top) for top in moving))
    return sorted(source for source in staying if not holds_no_data(source))
