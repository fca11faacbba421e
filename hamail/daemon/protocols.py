"""Files that the daemons leave beside their sockets, so that an upgrade can check whether they are compatible.

If they are not, restarting only one of them would stop the mail service.
"""

import contextlib
import os
import stat
from pathlib import Path

from hamail.executor.wire import PROTOCOL as EXECUTOR_PROTOCOL
from hamail.model.edition import EDITION

FILE = "protocol"
BYTES_MAX = 4096
PEERS_PROTOCOL = f"edition {EDITION}"
# Earlier ones that this version gets along with: see `editions`, and `knows_outlets`, in hamail.core.engine.
PEERS_KNOWN = frozenset({*(f"edition {n}" for n in range(1, EDITION + 1)), "b1f388c1cd6afe76.1"})  # 0.1.0
EXECUTORS_KNOWN = frozenset({EXECUTOR_PROTOCOL, "36d88e4e3e4ed496"})  # 0.1.0


def leave(run_dir: Path) -> None:
    """Of hamaild, when it starts. Where it cannot be written, an upgrade will restart nothing on its own."""
    with contextlib.suppress(OSError):
        (run_dir / FILE).write_text(f"{PEERS_PROTOCOL}\n")


def left(run_dir: Path) -> str:
    """Of the daemon that has started last; "" where there is none, or it was too old to leave it.

    Root reads this in hamaild's folder: a pipe or a link that hamaild has put there must not hold an upgrade up.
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
