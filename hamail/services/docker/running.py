"""What the kernel shows of the running containers: their processes, mounts and connections."""

import os
import re
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from hamail.ocf.systemd_units import CGROUP_ROOTS, cgroup_processes
from hamail.services.docker import engine, mail_ports
from hamail.system import processes
from hamail.system.host import Host
from hamail.system.processes import PROC, Process, read_proc_lines

# The control group of one container, as Docker's drivers systemd and cgroupfs name it.
_SCOPE = re.compile(r"(docker-)?(?P<id>[0-9a-f]{64})(\.scope)?")
_OF_OTHER_UNITS = (".service", ".scope", ".mount", ".socket")  # No container of this Docker is below these.
_ESTABLISHED = "01"  # The state of an open connection in /proc/net/tcp.


def _slice_folder() -> Path | None:
    folders = (root / engine.SLICE for root in CGROUP_ROOTS)
    return next((folder for folder in folders if folder.is_dir()), None)


def all_processes() -> list[Process]:
    """Return the processes of all containers in hamail's slice, which only a pair has."""
    folder = _slice_folder()
    return cgroup_processes(folder) if folder else []


def cgroup_of_each_container() -> dict[str, Path]:
    """Return the folder of each container's control group, in whichever slice it is, by the container's ID."""
    found: dict[str, Path] = {}
    for root in CGROUP_ROOTS:
        for folder, names, _ in os.walk(root):
            found |= {scope["id"]: Path(folder, scope.string) for scope in filter(None, map(_SCOPE.fullmatch, names))}
            names[:] = (name for name in names if not _SCOPE.fullmatch(name) and not name.endswith(_OF_OTHER_UNITS))
        if found:
            break
    return found


def process_of_each_container() -> dict[str, Process]:
    """Return the oldest process of each running container, by the container's ID."""
    oldest = {}
    for identity, folder in cgroup_of_each_container().items():
        if inside := cgroup_processes(folder):
            oldest[identity] = min(inside, key=lambda process: (process.start_ticks, process.pid))
    return oldest


def age_s(process: Process) -> float:
    return processes.boottime_s() - process.start_ticks / os.sysconf("SC_CLK_TCK")


def containers_with(program: str) -> list[tuple[engine.Container, Process]]:
    """Return each container that runs a program of this name, with its oldest such process. Raises OSError."""
    found = filter(None, (processes.find(pid) for pid in processes.all_pids() if processes.name_of(pid) == program))
    groups = {}
    for process in sorted(found, key=lambda process: process.start_ticks, reverse=True):
        with suppress(OSError):
            groups[processes.read_proc_text(PROC / str(process.pid) / "cgroup")] = process
    containers = engine.read_containers(Host()) if groups else []
    return [
        (container, process) for container in containers for name, process in groups.items() if container.id in name
    ]


def has_client(process: Process, ports: Collection[int]) -> bool:
    """True if the container of this process has an open connection on one of these ports of its own."""
    for table in ("tcp", "tcp6"):
        try:
            _heading, *lines = read_proc_lines(PROC / str(process.pid) / "net" / table)
        except (OSError, ValueError):
            continue  # The process has ended, or the kernel has no IPv6.
        for line in lines:  # A line begins like "3: 020012AC:0019 0A00000A:D2F4 01".
            _number, local, _remote, state, *_ = line.split()
            if state == _ESTABLISHED and int(local.partition(":")[2], 16) in ports:
                return True
    return False


def is_receiving_mail() -> bool:
    """True if any container has a connection on an SMTP port. How far a sender has come cannot be seen from here."""
    return any(has_client(process, mail_ports.SENDING) for process in process_of_each_container().values())
