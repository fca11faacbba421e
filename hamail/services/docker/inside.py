"""Says where a mail program is installed: on this machine, or in the container that runs it (ADR 94).

The homes of Postfix and Dovecot build each command, and translate each path, through `installation_of`. Their callers
know only the machine's paths. A process works on the mail of one group, and `look_in_containers` says that this is a
stack.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath

from hamail.entry_points import EntryPoint
from hamail.services.docker import engine, members, places, running
from hamail.services.docker.engine import Container
from hamail.system import programs
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import HamailError
from hamail.system.host import Host, is_below
from hamail.system.private_folders import is_own_folder, make_private_folder
from hamail.system.processes import PROC, Process

LINKS_MAX = 40  # A path with more symbolic links than this has a loop.
NOWHERE = "/nonexistent"  # The paths in a container's own layer are put below this, because they are lost with it.


class Installation:
    """A program on this machine."""

    root = Path("/")  # The folder through which its own files, such as its settings, can be read.
    server: Process | None = None  # Its running server, if that was needed to find it.

    def command(self, *words: str) -> list[str]:
        return list(words)

    def on_machine(self, path: str) -> str:
        """Return the machine's name for a path in the program's settings or output."""
        return path

    def file(self, path: str) -> Path:
        """Return where a file that the program names can be read."""
        return Path(path)


class InContainer(Installation):
    """A program in a running container. It also understands the machine's paths of that container's mounts."""

    def __init__(self, container: Container, server: Process) -> None:
        host = Host()
        self.container = container
        self.server = server
        self.root = PROC / str(server.pid) / "root"
        self._folder = f"{engine.data_root(host)}/containers/{container.id}"
        # The machine's real path for each target, with the innermost target first.
        mounts = sorted(container.mounts, key=lambda mount: mount.target, reverse=True)
        self._sources = {os.path.normpath(mount.target): host.real_path(mount.source) for mount in mounts}
        self._shown = {source: target for target, source in self._sources.items() if places.can_move(source)}

    def command(self, *words: str) -> list[str]:
        own_mounts = (f"{source}:{target}" for source, target in self._shown.items())
        paths = (*own_mounts, *map(str, _state.work_folders))
        return EntryPoint.IN_CONTAINER.child(self._folder, *paths, programs.BEFORE_PROGRAM, *words)

    def on_machine(self, path: str) -> str:
        """No link and no ".." leads out of the container's mounts, whatever the container has made of them."""
        if not path.startswith("/"):
            return path
        shown = (target + path.removeprefix(source) for source, target in self._shown.items() if is_below(path, source))
        inner = self._resolved(next(shown, path))
        for target, source in self._sources.items():
            if is_below(inner, target):
                return source + inner.removeprefix(target)
        return inner if is_below(inner, NOWHERE) else f"{NOWHERE}/{self.container.name}{inner}"

    def file(self, path: str) -> Path:
        return self.root / self._resolved(path).lstrip("/")

    def _resolved(self, path: str) -> str:
        """Follow symbolic links as the container does. The kernel would lead an absolute one to the machine's files."""
        done = PurePosixPath("/")
        pending = list(reversed(path.split("/")))
        links = 0
        while pending:
            name = pending.pop()
            step = done.parent if name == ".." else done / name
            try:
                target = str((self.root / step.relative_to("/")).readlink()) if step.name else ""
            except OSError:
                target = ""
            links += bool(target)
            if not target or links > LINKS_MAX:
                done = step
                continue
            pending += reversed(target.split("/"))
            if target.startswith("/"):
                done = PurePosixPath("/")
        return str(done)


class NotRunning(programs.NotInstalled):
    """No container runs the program at the moment."""


@dataclass
class _State:
    records: Path | None = None  # None while the mail programs are those of the machine.
    found: dict[str, InContainer] = field(default_factory=dict)
    work_folders: list[Path] = field(default_factory=list)


_state = _State()
_MACHINE = Installation()


def look_in_containers(records: Path | None) -> None:
    """Make this process use the mail programs of the containers, or with None those of the machine.

    `records` is the folder on the storage for the notes of `remembered`.
    """
    _state.records = records


def remembered(name: str, ask: Callable[[], str]) -> str:
    """Return what `ask` finds out about a program. While its container is down, return the last answer, if any."""
    if _state.records is None:
        return ask()
    file = _state.records / f"containers-{name}"
    noted = programs.read_head(file) if is_own_folder(_state.records) else ""
    try:
        answer = ask()
    except NotRunning:
        if not noted:
            raise
        return noted
    if answer != noted:
        with suppress(HamailError, OSError):  # The storage may be full.
            make_private_folder(_state.records)
            write_atomically(RealDisk(), file, answer.encode())
    return answer


def installation_of(server: str) -> Installation:
    """Return the installation whose server process has this name. Raises NotRunning, or ProgramError.

    If several containers of the mail server run it, as with a proxy in front, that with the most volumes has the mail.
    """
    if _state.records is None:
        return _MACHINE
    known = _state.found.get(server)
    if known is None or known.server is None or not known.server.alive():
        try:
            own = members.of_mail_server(Host())
            candidates = [
                (container, process)
                for container, process in running.containers_with(server)
                if container.id in {one.id for one in own}
            ]
        except OSError as error:
            raise programs.ProgramError(f"Docker's data cannot be read: {error}") from None
        if not candidates:
            raise NotRunning(f"no container runs the program {server}")
        container, process = max(candidates, key=lambda pair: sum(mount.is_writable for mount in pair[0].mounts))
        known = _state.found[server] = InContainer(container, process)
    return known


@contextmanager
def showing(folder: Path) -> Iterator[None]:
    """Let the programs in containers see a folder of the machine during the block, such as an unpacked backup."""
    _state.work_folders.append(folder)
    try:
        yield
    finally:
        _state.work_folders.remove(folder)
