"""Reaches the forced command on another mail server, with the keys that `hamailctl sync enable` has exchanged.

hamaild supplies the addresses, but a wrong address leads nowhere, because the host key is tied to the node's name.

A forced command is the one program that sshd lets a key run. Here it is `hamail.peer_requests`.
"""

import re

from hamail.admin.ssh import commands, single
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.entry_points import EntryPoint
from hamail.services.shared_settings import shared_files
from hamail.system.errors import SetupError
from hamail.system.programs import read_head
from hamail.system.text.shell import shell_words


def require_mail_server(spec: ClusterSpec, node: str) -> None:
    if node not in spec.nodes or spec.nodes[node].witness:
        raise SetupError(f"{node} is not a mail server of this cluster, and sync works only between mail servers")


def is_trusted(node: str) -> bool:
    """True if sync's known_hosts file has the host key of this node."""
    return f"hamail-{node} " in read_head(shared_files.KNOWN_HOSTS)


def send(node: str, address: str, request: bytes, *, is_long: bool = False) -> bytes:
    """Send a request with this node's key for sync, and return the answer. Raises HamailError.

    A request that `is_long`, such as one to install packages, has no time limit.
    """
    if not is_trusted(node) or not re.fullmatch(r"\w[\w.:-]*", address):
        raise SetupError(f"sync is not set up with it. Run: hamailctl sync enable {shell_words(address)}")
    known_hosts = shared_files.KNOWN_HOSTS
    key = known_hosts.with_name("key")
    command = commands.with_key(address, key=key, known_hosts=known_hosts, host_alias=f"hamail-{node}")
    try:
        # `false` runs only if the key has no forced command.
        return single.exchange([*command, "false"], request, None if is_long else single.ANSWER_S)
    except SetupError as error:
        raise SetupError(_explained(error.reason, address)) from None


def send_with_own_login(own_name: str, address: str, request: bytes) -> bytes:
    """Like `send`, for a node with which sync is not set up. It has no time limit, because ssh may ask questions."""
    command = commands.with_own_login(address, EntryPoint.PEER.installed(own_name))
    try:
        return single.exchange(command, request, limit_s=None)
    except SetupError as error:
        if commands.lacks_hamail(error.reason):
            raise SetupError("it needs this version of hamail") from None
        raise


def _explained(cause: str, address: str) -> str:
    """Return an error of ssh together with advice on how to fix it."""
    set_up_again = f"If it was reinstalled, or this node was revoked, run: hamailctl sync enable {shell_words(address)}"
    if commands.lacks_hamail(cause):
        return "it needs this version of hamail"
    if "Permission denied" in cause:
        return f"{cause} Check PermitRootLogin there. {set_up_again}"
    if "Host key" in cause:
        return f"{cause} {set_up_again}"
    return cause
