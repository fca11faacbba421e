"""Runs a program of a running container: hamail-run in-container CONTAINER_FOLDER [PATH ...] --program PROGRAM ...

The program has the container's files, network and processes, as with `docker exec`. But it also sees each PATH of the
machine under its own name, which no other process of the container does. A PATH of the form PATH:TARGET shows the
container's own mount TARGET instead. Docker's API is not used, because it may hang.

The container may be hostile. So the program gets no /proc, and fewer capabilities than the container's own root has.
"""

import ctypes
import json
import os
import signal
import stat
import sys
from pathlib import Path
from typing import NoReturn

from hamail.system.libc import checked, libc, pidfd_open

BEFORE_PROGRAM = "--program"  # As in `programs`, which takes too long to import.
CANNOT_RUN = 126  # The exit code if the program has not been started.
# The caller's other variables stay outside, because they may hold secrets.
PASSED_VARIABLES = ("HOME", "USER", "LC_ALL")
USUAL_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
NEW_ROOT = Path("/dev/shm")  # noqa: S108 - Every container has this folder, and only the program sees what covers it.
# CHOWN, DAC_OVERRIDE, FOWNER, FSETID, KILL, SETGID, SETUID and SYS_CHROOT.
KEPT_CAPABILITIES = frozenset({0, 1, 3, 4, 5, 6, 7, 18})

CLONE_NEWNS = 0x00020000
NAMESPACES = CLONE_NEWNS | 0x04000000 | 0x08000000 | 0x20000000 | 0x40000000  # And UTS, IPC, PID and NET.
MS_REC, MS_UNBINDABLE, MS_PRIVATE = 0x4000, 0x20000, 0x40000
PR_SET_DUMPABLE, PR_CAPBSET_READ, PR_CAPBSET_DROP, PR_CAP_AMBIENT, PR_CAP_AMBIENT_CLEAR_ALL = 4, 23, 24, 47, 4
SYS_OPEN_TREE, SYS_MOVE_MOUNT = 428, 429  # These are the same on amd64 and arm64.
AT_FDCWD, AT_RECURSIVE, OPEN_TREE_CLONE, MOVE_MOUNT_F_EMPTY_PATH = -100, 0x8000, 1, 4


def _copy_of_mount(path: str | Path, *, recursive: bool = False) -> int:
    flags = OPEN_TREE_CLONE | os.O_CLOEXEC | (AT_RECURSIVE if recursive else 0)
    return checked(libc.syscall(SYS_OPEN_TREE, AT_FDCWD, os.fsencode(path), flags))


def _attach(mount: int, point: Path) -> None:
    if stat.S_ISDIR(os.fstat(mount).st_mode):
        point.mkdir(exist_ok=True)
    elif not point.exists():
        point.touch()
    checked(libc.syscall(SYS_MOVE_MOUNT, mount, b"", AT_FDCWD, os.fsencode(point), MOVE_MOUNT_F_EMPTY_PATH))
    os.close(mount)


def _rebuild(folder: Path, shown: dict[Path, int]) -> None:
    """Fill a folder of the new root with the container's entries and the shown paths. The container is not changed."""
    names = {path.relative_to(folder).parts[0] for path in shown if folder in path.parents}
    for name in names:
        path = folder / name
        point = NEW_ROOT / path.relative_to("/")
        if path in shown:  # It covers any shown path below it.
            _attach(shown[path], point)
        else:
            point.mkdir(0o755)
            _rebuild(path, shown)
    for path in folder.iterdir() if folder.is_dir() else ():
        point = NEW_ROOT / path.relative_to("/")
        if path.name in names or path == Path("/proc"):
            continue
        if path.is_symlink():
            point.symlink_to(path.readlink())
        else:
            _attach(_copy_of_mount(path, recursive=True), point)


def _change_root(shown: dict[Path, int], own_mounts: dict[Path, str]) -> None:
    checked(libc.unshare(CLONE_NEWNS))
    checked(libc.mount(None, b"/", None, ctypes.c_ulong(MS_REC | MS_PRIVATE), None))
    shown |= {path: _copy_of_mount(target) for path, target in own_mounts.items()}
    checked(libc.mount(b"tmpfs", os.fsencode(NEW_ROOT), b"tmpfs", ctypes.c_ulong(0), b"mode=755"))
    checked(libc.mount(None, os.fsencode(NEW_ROOT), None, ctypes.c_ulong(MS_UNBINDABLE), None))
    umask = os.umask(0o022)
    _rebuild(Path("/"), shown)
    os.umask(umask)
    os.chroot(NEW_ROOT)
    os.chdir("/")


def _drop_capabilities() -> None:
    checked(libc.prctl(PR_CAP_AMBIENT, PR_CAP_AMBIENT_CLEAR_ALL, 0, 0, 0))
    capability = 0
    while libc.prctl(PR_CAPBSET_READ, capability, 0, 0, 0) >= 0:  # That fails after the last one.
        if capability not in KEPT_CAPABILITIES:
            checked(libc.prctl(PR_CAPBSET_DROP, capability, 0, 0, 0))
        capability += 1


def _execute(words: list[str], variables: dict[str, str]) -> NoReturn:
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores these.
        signal.signal(number, signal.SIG_DFL)
    for folder in f"{variables['PATH']}:{USUAL_PATH}".split(":"):
        program = Path("/", folder, words[0])
        if program.is_file():
            os.execve(program, words, variables)  # noqa: S606
    raise OSError(f"it has no program called {words[0]}")


def _wait_for(child: int) -> NoReturn:
    """End in the same way as the child, and pass on the signals that ask for its end."""
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, lambda received, _: os.kill(child, received))
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    if code < 0:
        libc.signal(-code, None)
        os.kill(os.getpid(), -code)
    os._exit(code)


def run(folder: Path, paths: list[str], words: list[str]) -> NoReturn:
    """Raises OSError."""
    config = json.loads((folder / "config.v2.json").read_bytes())
    variables = {"PATH": USUAL_PATH} | dict(entry.partition("=")[::2] for entry in config["Config"]["Env"] or ())
    variables |= {name: os.environ[name] for name in PASSED_VARIABLES if name in os.environ}
    pid = config["State"]["Pid"]
    process = pidfd_open(pid) if pid else -1
    if not pid or config["ID"] not in Path(f"/proc/{pid}/cgroup").read_text():
        raise OSError("it is not running")
    pairs = [path.partition(":")[::2] for path in paths]
    shown = {Path(path): _copy_of_mount(path) for path, target in pairs if not target and Path(path).exists()}
    sys.path.clear()  # From here on, an import would find the container's files.
    checked(libc.prctl(PR_SET_DUMPABLE, 0, 0, 0, 0))
    checked(libc.setns(process, NAMESPACES))
    if child := os.fork():  # Only a child is among the container's processes.
        _wait_for(child)
    _change_root(shown, {Path(path): target for path, target in pairs if target})
    _drop_capabilities()
    _execute(words, variables)


def main() -> None:
    folder, *arguments = sys.argv[1:]
    end = arguments.index(BEFORE_PROGRAM)
    try:
        run(Path(folder), arguments[:end], arguments[end + 1 :])
    except OSError as error:
        sys.stderr.write(f"Fatal: the container {Path(folder).name[:12]} cannot be used: {error}\n")
        sys.stderr.flush()
        os._exit(CANNOT_RUN)


if __name__ == "__main__":
    main()
