"""Sets up the trust between mail servers, and reaches them over SSH.

Two servers exchange cards, which hold a node's names, its key for sync and its host key. Only root hands a card over.
hamaild supplies the addresses, but a wrong address leads nowhere, because the host key is tied to the node's name.
"""

import re
import shutil
import socket
from pathlib import Path

from hamail.admin import local_node
from hamail.core.model.base import NAME_PATTERN
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.services.base.setup_host import Machine
from hamail.services.mail import shared_files
from hamail.system import programs
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import SetupError
from hamail.system.install_record import HOME
from hamail.system.programs import read_head

STATE = Path("/var/lib/hamail-sync")
JOURNAL = STATE / "unfinished.json"
KEY = STATE / "key"
KNOWN_HOSTS = shared_files.KNOWN_HOSTS
# hamail-sync.service waits for as many turns as `turns` says, or until a file in `watched` is newer than that list.
RUN = Path("/run/hamail-sync")
PENDING = Path("/run/hamail-executor/sync-pending")  # If this file stays, hamaild warns that automatic sync fails.
HOST_KEY = Path("/etc/ssh/ssh_host_ed25519_key.pub")
AUTHORIZED_KEYS = "/root/.ssh/authorized_keys"
HOOK = "/etc/letsencrypt/renewal-hooks/deploy/hamail-sync"
TIMER = "hamail-sync.timer"
FINISH = "hamail-sync-finish.service"
CARD = re.compile(
    rf"hamail-sync:(?P<node>{NAME_PATTERN}):(?P<hostname>[\w.-]+):(?P<key>[A-Za-z0-9+/]{{68}}):(?P<host>[A-Za-z0-9+/]{{68}})"
)
ANSWER_S = 600
SSH_OPTIONS = (
    *("BatchMode=yes", "IdentitiesOnly=yes", "IdentityAgent=none", "ControlPath=none", "ClearAllForwardings=yes"),
    *("StrictHostKeyChecking=yes", f"UserKnownHostsFile={KNOWN_HOSTS}", "GlobalKnownHostsFile=none"),
    *("UpdateHostKeys=no", "ConnectTimeout=10", "ServerAliveInterval=5", "LogLevel=ERROR"),
)
HOOK_SCRIPT = """#!/bin/sh
# Written by `hamailctl sync enable`. It hands a renewed certificate to the other mail servers.
[ -x /usr/bin/hamailctl ] || exit 0
systemctl try-reload-or-restart postfix dovecot
exec /usr/bin/hamailctl sync --from-here --only "$RENEWED_LINEAGE" --force --yes
"""


def require_mail_server(spec: ClusterSpec, node: str) -> None:
    if node not in spec.nodes or spec.nodes[node].witness:
        raise SetupError(f"{node} is not a mail server of this cluster, and sync works only between mail servers")


def own_card(machine: Machine) -> str:
    if not HOST_KEY.exists() or not machine.has_program("ssh-keygen"):
        raise SetupError(f"sync needs SSH, and the host key {HOST_KEY}", "Install it: apt install openssh-server")
    STATE.mkdir(0o700, exist_ok=True)
    if not KEY.exists():
        machine.run_checked("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(KEY))
    keys = (read_head(key).split()[1] for key in (Path(f"{KEY}.pub"), HOST_KEY))
    return ":".join(("hamail-sync", local_node.own_name(), socket.gethostname(), *keys))


def replace_lines(file: Path, pattern: str, new: str = "") -> None:
    file = file.resolve()
    old = file.read_bytes().splitlines() if file.exists() else []
    lines = [line for line in old if not re.search(pattern.encode(), line)] + new.encode().splitlines()
    if lines != old:
        file.parent.mkdir(0o700, exist_ok=True)
        write_atomically(RealDisk(), file, b"".join(line + b"\n" for line in lines))


def trust(machine: Machine, card: re.Match[str], *, automatic: bool) -> None:
    """Let the node on this card sync with this one. An earlier card with the same name or key is replaced."""
    node = card["node"]
    forced = f'restrict,command="{HOME}/bin/python -I -m hamail.admin.sync {node}"'
    line = f"{forced} ssh-ed25519 {card['key']} hamail-sync:{node}"
    replace_lines(machine.path(AUTHORIZED_KEYS), rf" {re.escape(card['key'])} | hamail-sync:{node}$", line)
    replace_lines(KNOWN_HOSTS, f"^hamail-{node} ", f"hamail-{node} ssh-ed25519 {card['host']} {card['hostname']}")
    machine.path(HOOK).parent.mkdir(parents=True, exist_ok=True)
    write_atomically(RealDisk(), machine.path(HOOK), HOOK_SCRIPT.encode(), mode=0o755)
    machine.run_checked("systemctl", "enable", FINISH)
    machine.run_checked("systemctl", "enable" if automatic else "disable", "--now", TIMER)
    machine.run_checked("systemctl", "stop", "hamail-sync.service")
    for file in (PENDING, RUN / "turns"):  # If the timer is on, it now starts a new attempt.
        machine.path(str(file)).unlink(missing_ok=True)


def disable(machine: Machine) -> None:
    """Remove everything that `trust` and `own_card` have set up. The backups stay."""
    if (state := machine.path(str(STATE))).exists():
        machine.run_checked("systemctl", "disable", "--now", TIMER, FINISH)
        machine.run_checked("systemctl", "stop", "hamail-sync.service")
        machine.run_checked("systemctl", "start", FINISH)
        replace_lines(machine.path(AUTHORIZED_KEYS), r" hamail-sync:\S+$")
        for file in (HOOK, str(PENDING)):
            machine.path(file).unlink(missing_ok=True)
        shutil.rmtree(state)


def is_trusted(node: str) -> bool:
    return f"hamail-{node} " in read_head(KNOWN_HOSTS)


def ask(node: str, address: str, request: bytes) -> bytes:
    """Send a request to the forced command on another node, and return its answer. Raises HamailError."""
    if not is_trusted(node) or not re.fullmatch(r"\w[\w.:-]*", address):
        raise SetupError(f"sync is not set up with it. Run: hamailctl sync enable {address}")
    options = [f"-o{option}" for option in (*SSH_OPTIONS, f"HostKeyAlias=hamail-{node}")]
    done = programs.run(["ssh", "-Ta", "-i", KEY, "-l", "root", *options, address, "false"], ANSWER_S, stdin=request)
    if done.code:
        cause = done.stderr.strip().rpartition("\n")[2] or "it does not accept this node's key for sync"
        if "Permission denied" in cause:
            cause += " Check PermitRootLogin there."
        if "Permission denied" in cause or "Host key" in cause:
            cause += f" If it was reinstalled, run: hamailctl sync enable {address}"
        raise SetupError("its hamail is too old for sync: upgrade it" if "No module named" in cause else cause)
    return done.data.rpartition(b"\n")[2]  # Root's shell may print something first.
