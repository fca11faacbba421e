"""Migrates the files in which hamail 0.5.0 and earlier releases have named Python modules, to entry points and back.

Only the commands change, so an administrator's edits stay. Both forms work while this version is installed, and so an
interruption does no harm. The functions raise OSError.
"""

import re
import stat
from pathlib import Path

from hamail.entry_points import EntryPoint
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.install_record import HOME, under_root

# For each file, the modules that it may name and their entry points.
WRITTEN = {
    "/root/.ssh/authorized_keys": {
        "hamail.admin.sync": EntryPoint.PEER,
        "hamail.admin.setup.building": EntryPoint.BUILD_SERVER,
    },
    "/etc/systemd/system/mariadb.service.d/hamail.conf": {"hamail.ocf.mariadb_stop": EntryPoint.MARIADB_STOP},
    "/etc/systemd/system/hamail-renew.service.d/mariadb.conf": {"hamail.ocf.mariadb_peer": EntryPoint.MARIADB_PEER},
    "/etc/systemd/system/hamail-setup-guard.service": {"hamail.cli.setup_guard": EntryPoint.SETUP_GUARD},
    "/etc/systemd/system/hamail-far-recovery.service": {"hamail.admin.far.recovery": EntryPoint.FAR_RECOVERY},
    "/var/lib/hamail-far/gate": {
        "hamail.admin.far.server": EntryPoint.FAR_SERVER,
        "hamail.admin.far.suspended_doveadm": EntryPoint.FAR_SUSPENDED_DOVEADM,
    },
}


def migrate(root: Path, path: str, *, back: bool = False) -> bool:
    """Make one of these files name entry points, or with `back` modules. Return True if that has changed it."""
    file = under_root(root, path).resolve()
    if not file.exists():
        return False
    before = file.read_bytes()
    content = before
    for module, entry_point in WRITTEN[path].items():
        by_module = f"{HOME}/bin/python -I -m {module}".encode()
        by_name = " ".join(entry_point.installed()).encode()
        if back:
            content = _replace_command(content, by_name, by_module)
        else:
            content = _replace_command(content, by_module, by_name)
    if content == before:
        return False
    write_atomically(RealDisk(), file, content, mode=stat.S_IMODE(file.stat().st_mode))
    return True


def _replace_command(content: bytes, old: bytes, new: bytes) -> bytes:
    """Replace `old` wherever it is not just the beginning of a longer name."""
    return re.sub(re.escape(old) + rb"(?![\w.-])", new, content)
