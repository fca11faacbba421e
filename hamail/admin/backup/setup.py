"""Makes each mail server ready for backups. The secret goes from root to root over SSH, and never through hamaild."""

import json
import os
import re
import secrets
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec
from msgspec import Struct

from hamail.admin.backup import restic
from hamail.admin.backup import secret as secret_files
from hamail.admin.backup.repository import FIRST_ANSWER_S, Repository
from hamail.admin.backup.secret import ADDRESS, Secret
from hamail.admin.sync import peers
from hamail.admin.sync.server import Answer
from hamail.core.model.base import NAME_PATTERN
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.services.backup.settings import secret_file
from hamail.services.filesystem.settings import file_systems
from hamail.system import mounts, programs
from hamail.system.errors import HamailError, SetupError
from hamail.system.host import is_below
from hamail.system.install_record import HOME

PREFIX = b"backup "  # This distinguishes a Handover from the requests of `hamailctl sync`.
NETWORK_FILE_SYSTEMS = ("nfs", "cifs", "smb3", "ceph", "fuse.glusterfs", "fuse.sshfs", "gfs2", "ocfs2", "virtiofs")
SHARE_HINT = "Use a folder that all mail servers mount over the network, or an address such as sftp:USER@HOST:/FOLDER"
# Without the second variable, needrestart could restart the mail services after the installation.
APT_ENVIRONMENT = {**programs.CLEAN_ENVIRONMENT, "DEBIAN_FRONTEND": "noninteractive", "NEEDRESTART_SUSPEND": "1"}


class Handover(Struct, frozen=True, kw_only=True):
    """A request to another mail server. Without a secret, it only proves that the right server answers."""

    node: str
    name: str = ""
    secret: Secret = {}
    repository_id: str = ""
    marker: str = ""  # A file that the sender has just made in a local repository. A copy of the folder lacks it.
    replace: bool = False


def install_programs(address: str) -> None:
    needed = {"restic": "restic"} | ({"ssh": "openssh-client"} if address.startswith("sftp:") else {})
    if packages := [package for program, package in needed.items() if not programs.is_installed(program)]:
        install = ["apt-get", "install", "-qy", "--no-install-recommends", "-oDPkg::Lock::Timeout=60", *packages]
        for command in (install, ["apt-get", "-q", "update"], install):  # The package lists may be outdated.
            done = programs.run(command, None, env=APT_ENVIRONMENT)
            if command is install and not done.code:
                return
        raise SetupError(f"{' and '.join(packages)} could not be installed: {done.last_line}")


def require_usable_folder(spec: ClusterSpec, address: str, *, shared: bool) -> None:
    """Refuse a local repository on the mail disk, or one that plainly is not `shared` with another server."""
    if not address.startswith("/"):
        return
    for _, directory in file_systems(tuple(spec.groups.values())).values():
        if is_below(os.path.realpath(address), os.path.realpath(directory)):
            raise SetupError(f"{address} is on the mail disk, and would be lost together with the mail", SHARE_HINT)
    if shared and (mount := mounts.mount_of(address)) and mount.point == "/":
        raise SetupError(f"{address} is on this server's system disk, which the other server cannot see", SHARE_HINT)


def is_surely_shared(address: str) -> bool:
    """False for a folder that may be a different one on each server."""
    if not address.startswith("/"):
        return True
    return (mount := mounts.mount_of(address)) is not None and mount.fstype.startswith(NETWORK_FILE_SYSTEMS)


def repository_id(secret: Secret) -> str:
    """Open the repository, and return its ID. Raises RepositoryError."""
    return str(json.loads(Repository(secret).restic("cat", "config", "--no-lock")[1])["id"])


def has_other_password(secret: Secret) -> bool:
    """True if the repository's server lets this secret in, but the password does not open the repository."""
    environment = programs.CLEAN_ENVIRONMENT | secret
    done = restic.run(["cat", "config", "--no-lock", "--no-cache"], environment, FIRST_ANSWER_S, "", lambda _: None)
    return "wrong password" in done.errors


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


def receive(spec: ClusterSpec, me: str, request: bytes) -> Answer:
    """Keep the secret that another mail server has sent, if it opens the same repository from here."""
    given = msgspec.json.decode(request.removeprefix(PREFIX), type=Handover)
    peers.require_mail_server(spec, me)
    if given.node != me:
        raise SetupError(f"its address leads to {me}")
    if not given.secret:
        return Answer()
    if not re.fullmatch(NAME_PATTERN, given.name):
        raise SetupError("that is not the name of a resource")
    file = secret_file(given.name)
    address = given.secret[ADDRESS]
    if not given.replace:
        secret_files.require_replaceable(file, given.secret)
    require_usable_folder(spec, address, shared=False)
    if given.marker and not Path(address, given.marker).exists():
        raise SetupError(f"{address} is another folder there. {SHARE_HINT}")
    install_programs(address)
    if repository_id(given.secret) != given.repository_id:
        raise SetupError("the address leads to another repository there")
    secret_files.install(file, given.secret)
    return Answer()


def send(spec: ClusterSpec, me: str, handover: Handover) -> str:
    """Use the channel of `hamailctl sync` if it is set up, and otherwise root's own login. Return any error."""
    address = spec.nodes[handover.node].address
    request = PREFIX + msgspec.json.encode(handover)
    try:
        if peers.is_trusted(handover.node):
            answer = peers.ask(handover.node, address, request)
        else:
            options = ["-oConnectTimeout=10", *([] if sys.stdin.isatty() else ["-oBatchMode=yes"])]
            command = [f"{HOME}/bin/python", "-I", "-m", "hamail.admin.sync", me]
            done = programs.run(["ssh", "-Ta", "-l", "root", *options, "--", address, *command], None, stdin=request)
            answer = done.check().data.rpartition(b"\n")[2]
        return msgspec.json.decode(answer, type=Answer).error
    except (HamailError, msgspec.DecodeError) as error:
        return str(error)
