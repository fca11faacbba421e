"""Parses and checks the place outside the cluster to which the backups' secrets and the CA are saved."""

import ipaddress
import re
import socket
import stat
import tempfile
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from hamail.admin.ssh.sftp_login import SftpLogin, logged_in
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.group_parts import GroupParts
from hamail.services.base.setup_host import Machine
from hamail.system import mounts
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import SetupError
from hamail.system.host import is_below
from hamail.system.real_paths import real_path

FORMS = "Write USER@HOST:FOLDER, sftp://USER@HOST:PORT/FOLDER, or a folder on a network share or a removable disk"
PLACE_CHARS_MAX = 200
REMOVABLE_MOUNTS = ("/media", "/mnt", "/run/media")
_LOGIN = r"(?P<user>\w[\w.-]*)@(?P<host>\w[\w.-]*|\[[\w:]+\])"
# Matches "sftp://anna@backup.example.org:2222/keys".
_URL = re.compile(rf"sftp://{_LOGIN}(?::(?P<port>\d{{1,5}}))?(?:/(?P<folder>.*))?")
_SHORT = re.compile(rf"(?:sftp:)?{_LOGIN}(?::(?P<folder>.*))?")  # Matches "anna@backup.example.org:keys".


class LocalFolder:
    """Reads and writes files on this machine, with the same methods as an SftpLogin."""

    def write(self, file: PurePosixPath, content: bytes) -> None:
        Path(file.parent).mkdir(0o700, parents=True, exist_ok=True)
        write_atomically(RealDisk(), Path(file), content, mode=0o600)
        RealDisk().sync_directory(Path(file.parent.parent))

    def read(self, file: PurePosixPath) -> bytes:
        return Path(file).read_bytes()


class Place(NamedTuple):
    """A folder for the copies, either on an SFTP server or mounted on this machine."""

    folder: PurePosixPath
    user: str = ""
    host: str = ""  # This is empty for a folder that is mounted here.
    port: str = ""

    def __str__(self) -> str:
        return f"{self.user}@{self.host}:{self.folder}" if self.host else str(self.folder)

    def opened(self) -> AbstractContextManager[SftpLogin | LocalFolder]:
        return logged_in(f"{self.user}@{self.host}", self.port) if self.host else nullcontext(LocalFolder())


def parse_place(text: str) -> Place:
    """Parse a place as the administrator has typed it. Raises SetupError.

    The error never repeats the text, which may be a password that was typed too early.
    """
    text = text.strip()
    if text.isprintable() and len(text) <= PLACE_CHARS_MAX:
        if text.startswith("/"):
            return Place(PurePosixPath(real_path(text)))
        parts = _URL.fullmatch(text) or _SHORT.fullmatch(text)
        if parts:
            # SFTP starts in the user's home folder, so a leading "~/" is dropped.
            folder = PurePosixPath(re.sub(r"^~(/|$)", "", parts["folder"] or ""))
            return Place(folder, parts["user"], parts["host"].strip("[]"), parts.groupdict().get("port") or "")
    raise SetupError("that is not a place for the copies", FORMS)


def addresses_of(host: str) -> set[str]:
    """Return the host's name and addresses. A name that only SSH's configuration knows has no addresses."""
    addresses = {host.lower()}
    with suppress(OSError, UnicodeError):
        for *_, socket_address in socket.getaddrinfo(host, None):
            addresses.add(str(socket_address[0]))
    return addresses


def doubts_about(place: Place, spec: ClusterSpec) -> list[str]:
    """Return warnings about the place. Raises SetupError if it would be lost together with the cluster."""
    if place.host:
        _require_other_machine(place.host, spec)
        return []
    folder = str(place.folder)
    storage = [part.directory for group in spec.groups.values() for part in GroupParts(group).file_systems]
    mount = mounts.mount_of(folder)
    system = mounts.mount_of("/")
    # A plain disk may be the root, below which a network share or a removable disk is mounted.
    is_on_storage = any(is_below(folder, real_path(directory)) for directory in storage if directory != "/")
    is_off_system_disk = mount and system and mount.device != system.device
    # Only two kinds of local folder are accepted: one on a network share, and one on a removable disk.
    if mount and is_off_system_disk and not is_on_storage:
        if mount.fstype.startswith(mounts.NETWORK_FILE_SYSTEMS):
            return doubts_about_privacy(Path(folder))
        if mount.source.startswith("/dev/") and any(is_below(mount.point, top) for top in REMOVABLE_MOUNTS):
            attached = f"{mount.source} is attached to this server. Unmount it afterwards, and take it away."
            return [attached, *doubts_about_privacy(Path(folder))]
    raise SetupError(f"{folder} is on this server, and would be lost together with it", FORMS)


def doubts_about_privacy(folder: Path) -> list[str]:
    """Return a warning if a new private file in the folder is readable by others.

    FAT and SMB usually accept any mode and ignore it.
    """
    existing = next(place for place in (folder, *folder.parents) if place.is_dir())
    try:
        with tempfile.NamedTemporaryFile(dir=existing, prefix=".hamail-") as probe:
            mode = Path(probe.name).stat().st_mode
    except OSError as error:
        raise SetupError(f"{existing} cannot be written to: {error.strerror}") from None
    if not mode & (stat.S_IRGRP | stat.S_IROTH):
        return []
    return [f"{existing} ignores the modes of files, so other users could read the secrets there."]


def _require_other_machine(host: str, spec: ClusterSpec) -> None:
    cluster_addresses = {*spec.nodes, *Machine().addresses()}
    for node in spec.nodes.values():
        cluster_addresses.update((node.address, node.optional_second_address or "", *node.public_addresses))
    for group in spec.groups.values():
        cluster_addresses.update(GroupParts(group).floating_addresses)
    if any(address in cluster_addresses or _is_loopback(address) for address in addresses_of(host)):
        raise SetupError(f"{host} belongs to this cluster, and could be lost together with it", "Name another machine")


def _is_loopback(address: str) -> bool:
    with suppress(ValueError):
        return ipaddress.ip_address(address).is_loopback
    return False
