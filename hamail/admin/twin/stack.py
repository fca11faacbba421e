"""Compares what a stack needs from its machine: Docker, the processor, and the files that its containers bind.

The images and the containers' data move with the storage, and daemon.json is copied by sync. The "original" is the
machine that a spare is to resemble.
"""

import platform
import re
from collections.abc import Collection, Iterable, Iterator

from hamail.admin import own_parts
from hamail.admin.twin.messages import Difference, Remedy, StackHost
from hamail.services.base.setup_host import Machine
from hamail.services.docker import engine, places
from hamail.system.host import is_below

# The names of the differences. The last one is followed by a path.
VERSION = "stack:docker-version"
ARCHITECTURE = "stack:architecture"
BOUND = "stack:bound:"
# The administrator's jobs and programs that are named after Docker, such as /etc/cron.d/docker-prune.
NAMED_AFTER_DOCKER = ("etc/cron.d/docker*", "opt/docker*")
# Matches the start of a bound path in /etc that would otherwise be left to sync or to the machine.
_SETTINGS_OF_CONTAINER = re.compile(r"/etc/(postfix|dovecot|aliases[^/]*|docker[^/]+)(?=/|$)")


def bound_paths(machine: Machine, storage: Iterable[str]) -> list[str]:
    """Return the existing paths that the containers bind from this machine. Only the active node knows them."""
    containers = [container for container in engine.read_containers(machine) if container.is_in_use]
    bound = places.bound_from_machine(machine, containers, map(machine.real_path, storage))
    return list(filter(machine.status, bound))


def paths_to_compare_too(machine: Machine, bound: Iterable[str]) -> list[str]:
    """Return the paths for `Scope.of_stack`."""
    paths = {machine.name(path) for pattern in NAMED_AFTER_DOCKER for path in machine.root.glob(pattern)}
    paths.update(match.group() for match in map(_SETTINGS_OF_CONTAINER.match, bound) if match)
    return sorted(path for path in paths if not own_parts.is_left_by_move(path))


def describe(machine: Machine, bound: Iterable[str] = ()) -> StackHost:
    version = ""
    if machine.has_program(engine.PROGRAM):
        # The answer is like "Docker version 26.1.5+dfsg1, build 411e817", and needs no running Docker.
        match = re.search(r"version (\d+(?:\.\d+)+)", machine.run([engine.PROGRAM, "--version"]).stdout)
        version = match[1] if match else ""
    return StackHost(docker_version=version, architecture=platform.machine(), bound=list(bound))


def differences(
    machine: Machine, theirs: StackHost | None, listed: Iterable[Difference], *, is_new: bool
) -> Iterator[Difference]:
    """Yield what this machine lacks for the original's stack, if that has one, besides the `listed` differences."""
    if theirs:
        yield from missing_bound_paths(machine, theirs, [each.name for each in listed])
        yield from engine_differences(theirs, describe(machine), is_new=is_new)


def engine_differences(theirs: StackHost, ours: StackHost, *, is_new: bool) -> Iterator[Difference]:
    """Compare the original's Docker and processor with ours. A machine that `is_new` may still get its Docker."""
    if theirs.architecture != ours.architecture:
        detail = f"is {ours.architecture} on the spare, which cannot run images for {theirs.architecture}"
        yield _essential(ARCHITECTURE, detail)
    versions = f"is {ours.docker_version} on the spare, and {theirs.docker_version} on the active node"
    if not theirs.docker_version or not ours.docker_version:
        if not is_new:
            yield _essential(VERSION, f"is unknown. Make `{engine.PROGRAM} --version` work on both servers")
    elif _numbers(ours.docker_version) < _numbers(theirs.docker_version):
        yield _essential(VERSION, f"{versions}, whose data the older one may not read. Upgrade the spare")
    elif ours.docker_version != theirs.docker_version:
        detail = f"{versions}. After a move, upgrade the other server before the stack goes back"
        yield Difference(name=VERSION, detail=detail, remedy=Remedy.BY_HAND)


def missing_bound_paths(machine: Machine, theirs: StackHost, listed: Collection[str]) -> Iterator[Difference]:
    """Yield each bound path that this machine lacks, unless it lies in one of the `listed` differences."""
    for path in theirs.bound:
        is_listed = any(is_below(path, name) for name in listed)
        if not is_listed and not machine.status(path):
            yield _essential(BOUND + path, "is bound into a container, and is missing on the spare. Put it there")


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]


def _essential(name: str, detail: str) -> Difference:
    return Difference(name=name, detail=detail, remedy=Remedy.BY_HAND, is_essential=True)
