"""Hands a repository's secret to another mail server, and makes that server ready for backups.

The secret goes from root to root over SSH, and never through hamaild.
"""

import re
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from msgspec import Struct

from hamail.admin.mail_store.store import is_lost_with
from hamail.admin.ssh import peers
from hamail.admin.ssh.single import Outcome, SingleRequest
from hamail.core.model.base import NAME_PATTERN
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.group_parts import GroupParts
from hamail.disaster_recovery.backup.repositories.repository import Repository
from hamail.disaster_recovery.backup.setting_up import secret as secret_files
from hamail.disaster_recovery.backup.setting_up.secret import Secret
from hamail.services.backup.secret_format import ADDRESS, PASSWORD
from hamail.services.backup.settings import secret_file
from hamail.system import mounts, programs
from hamail.system.errors import HamailError, SetupError
from hamail.system.packages.apt import install_packages
from hamail.system.real_paths import real_path

OTHER_DISK_HINT = "Use an address such as sftp:USER@HOST:/FOLDER, or a folder on another disk"
SHARE_HINT = "Use a folder that all mail servers mount over the network, or an address such as sftp:USER@HOST:/FOLDER"


class Handover(Struct, frozen=True, kw_only=True):
    """A request to another mail server. Without a secret, it only proves that the right server answers."""

    node: str
    name: str = ""  # The name of the backup's resource.
    secret: Secret = {}
    repository_id: str = ""
    marker: str = ""  # A file that the sender has just made in a local repository. A copy of the folder lacks it.
    replace: bool = False  # True if a different secret of that name may be replaced.


HANDOVER = SingleRequest[Handover, Outcome](b"backup ")


def missing_packages(address: str) -> list[str]:
    packages = []
    if not programs.is_installed("restic"):
        packages.append("restic")
    if address.startswith("sftp:") and not programs.is_installed("ssh"):
        packages.append("openssh-client")
    return packages


def require_usable_folder(spec: ClusterSpec, address: str, *, shared: bool) -> None:
    """Refuse a local repository on the mail disk, or one that plainly is not `shared` with another server."""
    if not address.startswith("/"):
        return
    for group in spec.groups.values():
        for file_system in GroupParts(group).file_systems:
            point = Path(real_path(file_system.directory))
            if is_lost_with(Path(real_path(address)), point, is_plain=file_system.is_plain):
                hint = OTHER_DISK_HINT if file_system.is_plain else SHARE_HINT
                raise SetupError(f"{address} is on the mail disk, and would be lost together with the mail", hint)
    mount = mounts.mount_of(address)
    if shared and mount and mount.point == "/":
        raise SetupError(f"{address} is on this server's system disk, which the other server cannot see", SHARE_HINT)


def is_surely_shared(address: str) -> bool:
    """True if the address is remote or on a network file system. Any other folder may differ on each server."""
    if not address.startswith("/"):
        return True
    mount = mounts.mount_of(address)
    return mount is not None and mount.fstype.startswith(mounts.NETWORK_FILE_SYSTEMS)


@contextmanager
def marking(address: str) -> Iterator[str]:
    """Keep a new file in a local repository during the block, and yield its name."""
    if not address.startswith("/"):
        yield ""
        return
    marker = Path(address, f".hamail-{secrets.token_hex(8)}")
    marker.touch()
    try:
        yield marker.name
    finally:
        marker.unlink()


def receive(spec: ClusterSpec, me: str, handover: Handover) -> Outcome:
    """Keep the secret that another mail server has sent, if it opens the same repository from here."""
    peers.require_mail_server(spec, me)
    if handover.node != me:
        raise SetupError(f"its address leads to {me}")
    secret = handover.secret
    if not secret:
        return Outcome()
    if not re.fullmatch(NAME_PATTERN, handover.name):
        raise SetupError("that is not the name of a resource")
    if not secret.get(ADDRESS) or not secret.get(PASSWORD):
        raise SetupError("the secret lacks the repository's address or password")
    file = secret_file(handover.name)
    address = secret[ADDRESS]
    if not handover.replace:
        secret_files.require_replaceable(file, secret)
    require_usable_folder(spec, address, shared=False)
    if handover.marker and not Path(address, handover.marker).exists():
        raise SetupError(f"{address} is another folder there. {SHARE_HINT}")
    install_packages(missing_packages(address))
    if Repository(secret).identity() != handover.repository_id:
        raise SetupError("the address leads to another repository there")
    secret_files.install(file, secret)
    return Outcome()


def send(spec: ClusterSpec, me: str, handover: Handover) -> str:
    """Send the request to another mail server, and return its error, or ""."""
    return send_encoded(spec, me, handover.node, HANDOVER.encode(handover))


def send_encoded(spec: ClusterSpec, me: str, node: str, request: bytes) -> str:
    """Send any request whose answer is an `Outcome`, and return its error, or "".

    This uses the channel of `hamailctl sync` if it is set up, and otherwise root's own login.
    """
    address = spec.nodes[node].address
    try:
        if peers.is_trusted(node):
            answer = peers.send(node, address, request)
        else:
            answer = peers.send_with_own_login(me, address, request)
        return HANDOVER.decode_answer(answer).error
    except HamailError as error:
        return str(error)
