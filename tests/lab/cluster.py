"""What makes a lab's nodes a hamail cluster: configuration, certificates and secrets, put where an operator would."""

import os
import secrets
import shutil
import subprocess
from pathlib import Path

from tests.lab import pdu
from tests.lab.node import ENVIRONMENT
from tests.lab.switch import Addresses

NAME = "lab"
MAIL_NODES = ("n1", "n2")
WITNESS = "n3"
NODES = (*MAIL_NODES, WITNESS)
UNITS = {True: ("hamaild.service",), False: ("hamaild.service", "hamail-executor.service")}

CLUSTER = """\
[cluster]
name = "{name}"
detection = "{detection}"
quarantine = "off"               # here nodes are lost all the time: what follows must be the same each time
watchdog_timeout = "5s"
power_on_after_fence = false     # a node stays off until the test has looked at what that means

{no_backups}
[nodes.n1]
address = "{n1}"
watchdog_device = "/dev/watchdog"

[nodes.n2]
address = "{n2}"
watchdog_device = "/dev/watchdog"

[nodes.n3]
address = "{n3}"
witness = true

[fencing.pdu]
agent = "fence_lab"
kind = "power-strip"
targets = {{ n1 = "n1", n2 = "n2" }}
parameters = {{ ip = "{pdu}", username = "{user}" }}
secret_files = {{ password = "/etc/hamail/secrets/pdu" }}
timeout = "10s"

[groups.mail]
failovers = "off"
nodes = ["n1", "n2"]

{storage}

[groups.mail.resources.dovecot]
agent = "hamail:dovecot"
after = ["storage"]

[groups.mail.resources.postfix]
agent = "hamail:postfix"
after = ["storage"]

[groups.mail.resources.vip]
agent = "hamail:vip"
parameters = {{ address = "{vip}/24 {vip6}/64", interface = "eth0" }}
after = ["dovecot", "postfix"]

[groups.mail.resources.drain]
agent = "hamail:drain"
after = ["vip"]
"""

# Without this, each pair that has no backups would have the alert backup-overdue.
NO_BACKUPS = '[thresholds.backup_age]\nwarning = "off"\n'

LUN = """\
[groups.mail.resources.storage]
agent = "hamail:filesystem"
parameters = { device = "/dev/lun", directory = "/srv/mail", fstype = "ext4" }"""
DRBD = """\
[groups.mail.resources.disk]
agent = "hamail:drbd"
parameters = { resource = "r0", device = "/dev/drbd0" }

[groups.mail.resources.storage]
agent = "hamail:filesystem"
parameters = { device = "/dev/drbd0", directory = "/srv/mail", fstype = "ext4" }
after = ["disk"]"""

NODE = """\
node = "{node}"
"""
WATCHDOG = 'watchdog_device = "/dev/watchdog"\n'
ALLOW = '[allow]\nagents = ["lab:*"]\ndrills = true\n'  # the tests' own agents


def cluster_toml(addresses: Addresses, detection: str, storage: str = LUN) -> str:
    hosts = {host: addresses.v4(host) for host in (*NODES, "pdu")}
    names = {"name": NAME, "detection": detection, "user": pdu.USER, "storage": storage}
    return CLUSTER.format(**hosts, **names, vip=addresses.vip, vip6=addresses.vip6, no_backups=NO_BACKUPS)


def with_early_address(source: str) -> str:
    """Let the address start before the services and hold their clients, as `init` does."""
    late = '"eth0" }\nafter = ["dovecot", "postfix"]'
    source = source.replace(late, '"eth0", hold_s = 120 }\nafter = ["storage"]')
    return source.replace('after = ["vip"]', 'after = ["vip", "dovecot", "postfix"]')


def make_certificates(folder: Path, nodes: tuple[str, ...] = NODES) -> None:
    """The cluster's authority in `folder`/ca, the nodes' certificates beside it."""
    from hamail.pki.authority import create_authority, issue  # only `up` needs the cryptography library

    create_authority(folder / "ca", NAME)
    for node in nodes:
        issue(folder / "ca", NAME, node, folder / node)


def make_password(file: Path) -> None:
    file.write_text(secrets.token_hex(16) + "\n")
    file.chmod(0o600)


# On a server CPUWeight= puts hamail before the mail load. Here nobody hands the nodes that controller, and Linux shares
# the processors out by session: those of hamail get the niceness of their unit.
WEIGHT = """[Service]
ExecStartPost=+-/bin/sh -c 'echo {niceness} >/proc/$MAINPID/autogroup'
"""
# CPUWeight= also counts while a daemon starts. That matters, because hamaild's restart must fit into the lease, and the
# executor's into the watchdog's timeout.
WEIGHT_AT_START = """[Unit]
Before={unit}.service
StartLimitIntervalSec=0
[Service]
ExecStart=-/bin/sh -c 'echo {niceness} >/proc/self/autogroup || exit; for turn in $$(seq 100); do sleep 0.05; \
pid=$$(systemctl show -P MainPID {unit}); [ "$$(ps -o sid= $$pid)" -eq $$pid ] || continue; \
echo {niceness} >/proc/$$pid/autogroup; break; done'
StandardError=null
"""
NICENESS = {"hamaild": -10, "hamail-executor": -15, "hamail-agents": -15}
FSTAB_UNIT = """\
[Unit]
Description=Mount the devices in fstab, which systemd ignores in a container
DefaultDependencies=no
Before=local-fs.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/mount -a
"""


def configure(root: Path, node: str, addresses: Addresses, source: str, certificates: Path, password: Path) -> None:
    """Write into the node's disk what differs from node to node. `source`: its cluster.toml."""
    witness = node == WITNESS
    hosts = list(dict.fromkeys([*NODES, node, "client", "pdu"]))
    lines = [f"{address} {h}.lab {h}" for h in hosts for address in (addresses.v4(h), addresses.v6(h))]
    vips = [f"{address} mail.lab" for address in (addresses.vip, addresses.vip6)]
    write(root / "etc/hosts", "\n".join(["127.0.0.1 localhost", "::1 localhost", *lines, *vips]) + "\n")
    write(root / "etc/hostname", f"{node}\n")
    write(root / "etc/machine-id", f"{hosts.index(node) + 1:032x}\n")
    write(root / "etc/hamail/cluster.toml", source)
    write(root / "etc/hamail/node.toml", NODE.format(node=node) + ("" if witness else WATCHDOG + ALLOW))
    write(root / "etc/systemd/system/lab-fstab.service", FSTAB_UNIT)
    (root / "etc/systemd/system/sysinit.target.wants/lab-fstab.service").symlink_to("../lab-fstab.service")
    group = group_id(root, "hamail")
    for unit, niceness in NICENESS.items():
        write(root / f"etc/systemd/system/{unit}.service.d/lab.conf", WEIGHT.format(niceness=niceness))
    for unit in ("hamaild", "hamail-executor"):
        helper = f"lab-weight-{unit}.service"
        write(root / "etc/systemd/system" / helper, WEIGHT_AT_START.format(unit=unit, niceness=NICENESS[unit]))
        write(root / f"etc/systemd/system/{unit}.service.d/lab-weight.conf", f"[Unit]\nWants={helper}\n")
    hidden = "[Service]\nInaccessiblePaths=-/proc/pressure\n"  # it is the host's, not this node's
    write(root / "etc/systemd/system/hamaild.service.d/lab-pressure.conf", hidden)
    place = root / "etc/hamail/pki"
    place.mkdir(parents=True, exist_ok=True)
    for file in (certificates / node).iterdir():
        shutil.copyfile(file, place / file.name)
        own(place / file.name, 0o640, group)
    own(place, 0o750, group)
    if not witness:
        place = root / "etc/hamail/secrets"
        place.mkdir(parents=True, exist_ok=True)
        own(place, 0o700, 0)
        shutil.copyfile(password, place / "pdu")
        own(place / "pdu", 0o600, 0)


def initialise(root: Path) -> None:
    """The node's empty journal, as an operator makes it once. Raises RuntimeError with what hamaild says."""
    command = ["chroot", str(root), "runuser", "-u", "hamail", "--", "/usr/bin/hamaild", "--initialise"]
    result = subprocess.run(command, check=False, capture_output=True, text=True, timeout=60, env=ENVIRONMENT)
    if result.returncode:
        raise RuntimeError(f"hamaild --initialise: exit code {result.returncode}: {result.stderr.strip()[-1000:]}")


def enable(root: Path, node: str) -> None:
    """hamail starts at boot: `systemctl enable`, from outside."""
    wants = root / "etc/systemd/system/multi-user.target.wants"
    for unit in UNITS[node == WITNESS]:
        link = wants / unit
        link.unlink(missing_ok=True)
        link.symlink_to(f"/usr/lib/systemd/system/{unit}")


def group_id(root: Path, name: str) -> int:
    for line in (root / "etc/group").read_text().splitlines():
        if line.startswith(f"{name}:"):
            return int(line.split(":")[2])
    raise LookupError(f"no group {name} in {root}: was hamail installed there?")


def own(path: Path, mode: int, group: int) -> None:
    os.chown(path, 0, group)
    path.chmod(mode)


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
