"""Gives this process a private copy of the machine, which vanishes with it.

All file systems lie under overlays in memory. So programs find everything at its usual path, and nothing that they
write is kept. The process must have been started with `COMMAND`, which ends it and its children with its parent.

Tests use it to start mail services without touching the real ones.
"""

import ctypes
import os
import shutil
import socket
import stat
import tempfile
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from hamail.ocf import saved_state
from hamail.system import mounts as mount_table
from hamail.system.errors import SetupError
from hamail.system.libc import libc

# The command prefix that starts a program in new namespaces. With slave propagation, the new mount namespace keeps no
# file system mounted that the real machine has unmounted.
COMMAND = (
    *("setpriv", "--pdeathsig=KILL"),
    *("unshare", "--mount-proc", "--propagation=slave", "--pid", "--ipc", "--kill-child"),
)
STAGE = Path("/run/hamail-rehearsal")  # Where the overlays and the new root are set up.
OVERLAY = "hamail-rehearsal"  # The source that the list of mounts shows.
OUTLINE_DEPTH = 4  # How many levels of folders `copy_outline` recreates.
LOG = Path("/var/log/mail.log")
SYSLOG = Path("/dev/log")
SYSTEMD = Path("/run/systemd/system")
MS_RDONLY = 0x1  # Linux's flags for mount(2).
MS_REMOUNT = 0x20
MS_BIND = 0x1000
MAY_HANG = ("nfs", "cifs", "smb", "fuse", "autofs")  # The file system types whose access may block.


def enter(stores: Sequence[str], sockets: Sequence[str]) -> None:
    """Enter a copy that has the mail and no systemd. `sockets` still lead to the real machine's services.

    Raises SetupError or OSError.
    """
    root = cover(_mount_points(stores), needed=list(map(Path, stores)))
    mount("proc", root / "proc", "proc")
    for path in filter(Path.is_socket, map(Path, sockets)):
        bind_read_only(path, root / path.relative_to("/"))
    os.chroot(root)
    os.chdir("/")
    # Without systemd's folder, the agents start the mail programs directly. The agents' saved state is removed too,
    # because it describes the real machine's programs.
    for folder in (SYSTEMD, saved_state.RUN):
        shutil.rmtree(folder, ignore_errors=True)
    _keep_own_log()


def cover(points: Sequence[Path], needed: Sequence[Path]) -> Path:
    """Lay overlays in memory over these mount points, and return the root folder of the resulting copy.

    The `needed` paths must be writable in the copy, so an error on their mounts is raised.
    """
    if os.getpid() != 1:  # `COMMAND` makes this process the first one of a new PID namespace.
        raise SetupError("the test has no namespaces of its own")
    STAGE.mkdir(0o700, exist_ok=True)
    mount("tmpfs", STAGE, "tmpfs", options="mode=0700,size=25%")
    root = STAGE / "root"
    root.mkdir()
    for point in points:
        _cover(point, root, is_needed=any(path.is_relative_to(point) for path in needed))
    return root


def hide(folder: Path) -> None:
    """Lay an empty folder with the same owner over this one."""
    status = folder.stat()
    options = f"mode={stat.S_IMODE(status.st_mode):o},uid={status.st_uid},gid={status.st_gid}"
    mount("tmpfs", folder, "tmpfs", options=options)


def copy_outline(source: Path, target: Path, *, left_out: Sequence[str] = (), with_files: bool = False) -> None:
    """Create the folders of `source` with their owners and modes. Files are created empty, and only `with_files`.

    Other file systems are included, such as /run/lock. One that may hang is not read, and becomes an empty folder that
    is open to all.
    """
    pending = [path for path in source.iterdir() if path.name not in left_out]
    may_hang = {Path(real.point) for real in mount_table.mounts() if real.fstype.startswith(MAY_HANG)}
    for path in pending:  # The list grows with each folder.
        relative = path.relative_to(source)
        if len(relative.parts) > OUTLINE_DEPTH or os.path.lexists(target / relative):
            continue
        if path in may_hang:
            (target / relative).mkdir()
            (target / relative).chmod(0o1777)
            continue
        with suppress(FileNotFoundError):  # The real machine goes on working.
            status = path.lstat()
            if stat.S_ISDIR(status.st_mode):
                (target / relative).mkdir()
                pending += path.iterdir()
            elif stat.S_ISREG(status.st_mode) and with_files:
                (target / relative).touch()
            else:
                continue
            os.chown(target / relative, status.st_uid, status.st_gid)
            (target / relative).chmod(stat.S_IMODE(status.st_mode))


def _mount_points(stores: Sequence[str]) -> list[Path]:
    """Return the mount points with parents first. A network file system counts only if mail is on it."""
    points = {Path("/")}
    for real_mount in mount_table.mounts():
        point = Path(real_mount.point)
        has_mail = any(Path(store).is_relative_to(point) for store in stores)
        is_of_kernel = point.is_relative_to("/proc") or Path("/sys") in point.parents
        if has_mail or not (is_of_kernel or real_mount.fstype.startswith(MAY_HANG)):
            points.add(point)
    return sorted(points)


def _cover(point: Path, root: Path, *, is_needed: bool) -> None:
    """Show a mount below `root` through an overlay.

    A mount that cannot have an overlay, such as that of a single file, is shown read-only, unless it `is_needed`.
    """
    target = root / point.relative_to("/")
    if not point.exists() or not target.exists():  # Another mount hides it.
        return
    try:
        _mount_overlay(point, target)
    except OSError:
        if is_needed:
            raise
        bind_read_only(point, target)


def _mount_overlay(point: Path, target: Path) -> None:
    lower = os.open(point, os.O_PATH | os.O_DIRECTORY)  # Its name may have signs that the options cannot take.
    try:
        upper = tempfile.mkdtemp(dir=STAGE)
        work = tempfile.mkdtemp(dir=STAGE)
        status = os.fstat(lower)
        os.chown(upper, status.st_uid, status.st_gid)
        shutil.copystat(point, upper)
        mount(OVERLAY, target, "overlay", options=f"lowerdir=/proc/self/fd/{lower},upperdir={upper},workdir={work}")
    finally:
        os.close(lower)


def bind_read_only(source: Path, target: Path) -> None:
    if target.exists():
        mount(str(source), target, flags=MS_BIND)
        mount("", target, flags=MS_BIND | MS_REMOUNT | MS_RDONLY)


def mount(source: str, target: Path, kind: str = "", *, flags: int = 0, options: str = "") -> None:
    words = [os.fsencode(word) for word in (source, str(target), kind)]
    if libc.mount(*words, ctypes.c_ulong(flags), options.encode()):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(target))


def call(function: str, *arguments: int | bytes) -> None:
    """Call a function of the C library that Python lacks."""
    if getattr(libc, function)(*arguments):
        raise OSError(ctypes.get_errno(), f"{function}: {os.strerror(ctypes.get_errno())}")


def _keep_own_log() -> None:
    """Collect the syslog messages of the private copy in its own mail.log.

    The real log must not show a mail server that nobody can reach, and the test quotes errors from this one.
    """
    SYSLOG.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    listener.bind(str(SYSLOG))
    SYSLOG.chmod(0o666)
    LOG.unlink(missing_ok=True)
    file = LOG.open("ab", buffering=0)

    def copy_lines() -> None:
        while True:
            file.write(listener.recv(8192).rstrip() + b"\n")

    threading.Thread(target=copy_lines, daemon=True).start()  # noqa: TID251 - It must end with the process.
