"""Marker files that keep systemd from starting a service here while hamail runs the service on another node.

A systemd drop-in for each service tests whether its marker file exists. Agents create the files, and the executor
removes obsolete files. So the files are kept in a folder that the executor may write to.

On a single server, systemd starts mail at boot. A second kind of file keeps it from doing that after a deliberate stop.
"""

import re
from contextlib import suppress
from pathlib import Path

from hamail.system.disk import RealDisk
from hamail.system.packages.package_manager import WHILE_DPKG_RUNS

FOLDER = Path("/run/hamail-executor")
MARK = "only-hamail-starts-{service}"  # The name of a marker file.
STOPPED = Path("/var/lib/hamail-stopped")  # It has an empty file for each mail server that must not start at boot.
STACK = "containers"  # The name of that file for a mail server in containers, whose agent then keeps them stopped.


def service_of(unit: str) -> str:
    """Return the service name that appears in the name of this unit's marker file, such as "dovecot".

    Each additional Postfix instance has its own service name, and so its own marker file.
    """
    name = unit.removesuffix(".service")
    # "postfix@-" is Debian's name for the main instance.
    is_additional_postfix = name.startswith("postfix@") and name != "postfix@-"
    if is_additional_postfix:
        return name
    return re.split(r"[@.]", unit)[0]  # The part before the first "@" or ".".


def block_start(service: str, config_dir: str = "") -> None:
    """Create the marker file that keeps systemd from starting the service.

    For an instance of a template unit (a name with "@"), `config_dir` is written into the file.
    """
    path = FOLDER / MARK.format(service=service)
    if path.is_symlink():
        path.unlink(missing_ok=True)
    # Ignore a missing folder. The folder is missing only if no executor runs, and then no marker file is needed.
    with suppress(FileNotFoundError):
        path.touch(mode=0o600)
    if "@" in service:
        # Ignore a failed write, as when /run is full, because an empty marker file blocks the start too.
        with suppress(OSError):
            path.write_text(config_dir)


def allow_start(unit: str) -> None:
    """Remove the marker file that blocks this service or unit. Call this before hamail starts it on this node."""
    (FOLDER / MARK.format(service=service_of(unit))).unlink(missing_ok=True)


def keep_stopped(program: str) -> None:
    """Keep systemd from starting Postfix or Dovecot, also after a power cut. Raises OSError."""
    (STOPPED / program).touch()
    RealDisk().sync_directory(STOPPED)


def is_kept_stopped(program: str) -> bool:
    return (STOPPED / program).exists()


def end_keeping_stopped(program: str) -> None:
    """Undo `keep_stopped`. Raises OSError."""
    with suppress(FileNotFoundError):
        (STOPPED / program).unlink()
        RealDisk().sync_directory(STOPPED)


def remove_obsolete_start_blocks(
    services: frozenset[str], config_dirs: frozenset[str] = frozenset(), by_hand: frozenset[str] = frozenset()
) -> None:
    """Remove the obsolete marker files that keep systemd from starting a service. Errors are ignored.

    The marker files for `services`, and for the service instances configured in `config_dirs`, are kept.

    `by_hand` names the services in maintenance. A person may start these services, but a package's script must not:
    without the storage the start would fail, and leave the package half configured. So their marker files become
    symbolic links whose target exists only while dpkg runs.
    """
    kept_markers = {MARK.format(service=service) for service in services}
    dpkg_only_markers = {MARK.format(service=service) for service in by_hand}
    for path in FOLDER.glob(MARK.format(service="*")):
        # An instance's marker, such as only-hamail-starts-postfix@out, contains its configuration folder.
        name, _, instance = path.name.partition("@")
        with suppress(OSError):
            if path.is_symlink():
                # This link was made for maintenance. It stays as long as the service is in either list.
                if name not in kept_markers | dpkg_only_markers:
                    path.unlink()
            elif name not in kept_markers or (instance and path.read_text() not in {"", *config_dirs}):
                # Either the service or this instance of it is no longer to be blocked.
                path.unlink()
                if name in dpkg_only_markers:
                    path.symlink_to(WHILE_DPKG_RUNS)
