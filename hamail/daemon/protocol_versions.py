"""Keeps upgrades and downgrades safe by recording which protocol each running daemon speaks.

If hamaild and the executor are incompatible, restarting only one of them would stop the mail service. So each writes
its protocol to a file beside its socket, and the package's hooks read these files before they restart anything.
"""

import asyncio
import contextlib
import os
import re
import stat
from pathlib import Path
from typing import TYPE_CHECKING

import hamail
from hamail.core.engine import upgrade_compatibility
from hamail.core.model.base import EDITION, OLDEST_EDITION
from hamail.executor.message_encoding import PROTOCOL as EXECUTOR_PROTOCOL
from hamail.system.tasks import BackgroundLoop

if TYPE_CHECKING:  # Import the engine only for typing, as the package hooks load this module and need no engine.
    from hamail.core.engine.engine import Engine

FILE = "protocol"
BYTES_MAX = 4096
# The name of each protocol version, indexed by the version's number. Version 0 (hamail 0.1.0) is named by a hash.
PROTOCOL_OF_EDITION = (
    "b1f388c1cd6afe76.1",
    *(f"edition {n}" for n in range(1, EDITION + 1)),
)
# The protocols that this hamaild can work with: its own and those of the newest release.
COMPATIBLE_PEER_PROTOCOLS = frozenset(PROTOCOL_OF_EDITION[OLDEST_EDITION:])
COMPATIBLE_EXECUTOR_PROTOCOLS = frozenset({EXECUTOR_PROTOCOL})


def record_protocol(folder: Path, edition: int = EDITION) -> None:
    """Write the name of hamaild's protocol version (`edition`) to a file that the package hooks read.

    At startup this is the newest version that hamaild supports. Later it is the version that the cluster uses, whose
    name the hooks of an older package may know too. Errors are ignored, because without the file an upgrade merely
    restarts nothing automatically.
    """
    with contextlib.suppress(OSError):
        (folder / FILE).write_text(f"{PROTOCOL_OF_EDITION[edition]}\n")


def read_daemon_protocol_file(run_dir: Path) -> str:
    """Return the protocol name that a daemon has written to `run_dir`, or "" if there is none.

    The package hooks call this as root, but the unprivileged hamaild controls the folder. So only a regular file is
    read, and a FIFO or symlink in its place cannot block an upgrade.
    """
    try:
        descriptor = os.open(run_dir / FILE, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError:
        return ""
    try:
        return os.read(descriptor, BYTES_MAX).decode().strip() if stat.S_ISREG(os.fstat(descriptor).st_mode) else ""
    except (OSError, UnicodeDecodeError):
        return ""
    finally:
        os.close(descriptor)


# The code below detects that an older hamail was installed while hamaild runs. The cluster must then not switch to a
# Raft log format that the older version cannot read (ADR 50).

CHECK_INTERVAL_S = 1.0
VERSION_FILE = Path(hamail.__file__)


def downgraded_version_on_disk() -> str:
    """Return the hamail version now on disk if it is too old for this process's newest log format, or else ""."""
    try:
        match = re.search(r'^__version__ = "(.+)"', VERSION_FILE.read_text(), re.MULTILINE)
    except OSError:
        return ""
    if match is None:
        return ""
    version = match[1]
    return version if upgrade_compatibility.edition_of_version(version) < EDITION else ""


class InstalledVersionWatch(BackgroundLoop):
    """Notifies the engine if the hamail package is downgraded while hamaild runs.

    This loop also writes the cluster's current protocol version to the files that the package hooks read.
    """

    def __init__(self, engine: "Engine", run_dir: Path, state_dir: Path) -> None:
        self._engine = engine
        self._folders = (run_dir, state_dir)
        self._recorded: int | None = None  # The protocol version that was last written to the files.
        super().__init__("upgrade watch")

    async def check(self) -> None:
        """Tell the engine whether an older version is installed, and record any change of the protocol."""
        engine = self._engine
        older = await asyncio.to_thread(downgraded_version_on_disk)
        if older != engine.local.older_version:
            engine.local.older_version = older
            engine.request_tick()
        edition = engine.state.edition
        if engine.caught_up and engine.state.config.revision and edition != self._recorded:
            for folder in self._folders:
                await asyncio.to_thread(record_protocol, folder, edition)
            self._recorded = edition

    async def _run(self) -> None:
        # Once the cluster uses this version's newest format, there is no later switch left to prevent or to record.
        while self._recorded != EDITION:
            await self.check()
            await asyncio.sleep(CHECK_INTERVAL_S)
