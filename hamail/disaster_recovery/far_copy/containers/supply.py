"""Gives a far server what a stack needs beside its storage: Docker's settings, the machine's files, and the images.

The images come from the main site's own Docker. So they are exactly those that run, and no registry is needed.
The functions raise HamailError or OSError.
"""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from hamail.admin.mail_store.store import Store
from hamail.admin.ssh.session import Session
from hamail.admin.sync import files
from hamail.disaster_recovery.far_copy import protocol
from hamail.disaster_recovery.far_copy.containers.folders import containers_of
from hamail.pki.enrolment.messages import MailFolders, MailLink
from hamail.services.docker import blueprint, engine, members, places, settings
from hamail.services.shared_settings import shared_files
from hamail.system.errors import SetupError
from hamail.system.host import Host, is_below

# These settings of Docker decide how containers behave. All others concern only the machine that has them.
SHARED_SETTINGS = (
    *("dns", "dns-opts", "dns-search", "bip", "default-address-pools", "ipv6", "fixed-cidr-v6", "ip6tables"),
    *("experimental", "log-driver", "log-opts", "default-ulimits", "userns-remap"),
)


def docker_settings() -> dict[str, Any]:
    """Return the settings for the far server's Docker, with which its volumes have the same real paths as here."""
    host = Host()
    shared = {name: value for name, value in engine.read_settings(host).items() if name in SHARED_SETTINGS}
    return shared | {"data-root": host.real_path(engine.data_root(host)), settings.PROXY: False}


def links_to_places(store: Store) -> MailFolders:
    """Return the symbolic links through which the containers reach the storage."""
    containers = containers_of(store.group)
    named = {bind.source for container in containers for bind in container.binds}
    named.update(filter(None, (container.project_folder for container in containers)))
    links = {}
    for path in {step for name in named for step in (Path(name), *Path(name).parents) if step.is_symlink()}:
        target = path.resolve()
        if not store.holds(path.parent.resolve()) and (store.holds(target) or store.places.are_below(target)):
            links[str(path)] = MailLink(str(target), 0, 0, 0o755)
    return MailFolders(links=links)


def files_of_machine(store: Store) -> files.Entries:
    """Return the files and folders that the containers bind from outside the storage. A link becomes its file."""
    host = Host()
    sources = places.bound_from_machine(host, containers_of(store.group), map(str, store.places))
    search = shared_files.Search([], for_far_server=True)
    for source in sources:
        search.add(source, shared_files.DEPTH_MAX)
    named = {path for path in search.result() if path.is_file()}
    named.update(path for path in map(Path, sources) if not search.is_excluded(str(path)))
    for path in list(named):
        named.update(folder for folder in path.parents if any(is_below(str(folder), top) for top in sources))
    entries = {}
    for path in named:
        if path.is_file() or path.is_dir():
            status = path.stat()  # Containers know the owners only by their numbers.
            entry = files.read(os.path.realpath(path))
            entries[str(path)] = replace(entry, owner=str(status.st_uid), group=str(status.st_gid), acl="")
    return entries


def send(store: Store, session: Session) -> None:
    """Send the description of the containers. It replaces the far server's only once that has all its images."""
    containers = containers_of(store.group)
    if not containers:
        raise SetupError("no container publishes a mail port")
    described = blueprint.describe(members.meant_to_run(containers))
    missing = session.ask(protocol.CONTAINERS, described)
    for image in {image.id for image in described.images}.intersection(missing):
        offset = 0
        for part in _saved(image):
            session.ask(protocol.WRITE_IMAGE, offset, part)
            offset += len(part)
        session.ask(protocol.LOAD_IMAGE, image)
    if missing and session.ask(protocol.CONTAINERS, described):
        raise SetupError(f"{session.server} has not kept the images")


def _saved(image: str) -> Iterator[bytes]:
    command = [blueprint.CLIENT, "save", image]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as child:
        assert child.stdout and child.stderr
        while part := child.stdout.read(protocol.CHUNK_BYTES):
            yield part
        error = child.stderr.read().decode(errors="replace").strip()
    if child.returncode:
        raise SetupError(f"Docker cannot hand out an image: {error}")
