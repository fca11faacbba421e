"""The executor as a process of its own."""

import os
import re
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

from tests.unit.executor.world import PATIENCE_S, service_agent

# A process of its own has the real clock, and no test here is about the time limits of actions.
SERVICE = re.sub(r'timeout="\w+"', 'timeout="120s"', service_agent("service"))


class Process:
    def __init__(self, folder: Path, agents: str | None = None) -> None:
        self.folder = folder
        self.socket = folder / "run-executor" / "executor.sock"
        config = folder / "node.toml"
        config.write_text(
            f'node = "n1"\nrun_dir = "{folder}/run"\nagent_dirs = ["{agents or folder / "agents"}"]\n'
            f'watchdog_device = "{folder}/watchdog"\nwatchdog_timeout = "5s"\n'
        )
        self.notify = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.notify_path = folder / "notify"
        self.notify_path.unlink(missing_ok=True)
        self.notify.bind(str(self.notify_path))
        self.notify.settimeout(PATIENCE_S)
        self.child: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        self.child = subprocess.Popen(
            [sys.executable, "-m", "hamail.executor", "--config", str(self.folder / "node.toml")],
            env=os.environ | {"NOTIFY_SOCKET": str(self.notify_path), "PYTHONPATH": os.getcwd()},
            stderr=(self.folder / "log").open("ab"),
        )
        while "READY=1" not in self.notify.recv(1000).decode():
            pass

    def log(self) -> str:
        return (self.folder / "log").read_text()

    def stop(self, number: int = signal.SIGTERM) -> int:
        assert self.child is not None
        self.child.send_signal(number)
        return self.child.wait(PATIENCE_S)


def remove_leftovers(folder: Path) -> None:
    for line in (folder / "log").read_text().splitlines():
        if " /sys/fs/cgroup/" in line and Path(line.rpartition(" ")[2]).name.startswith("hamail-"):
            root = Path(line.rpartition(" ")[2])
            for _try in range(20):
                for child in [p for p in root.glob("*") if p.is_dir()]:
                    (child / "cgroup.kill").exists() and (child / "cgroup.kill").write_text("1")
                    try:
                        child.rmdir()
                    except OSError:
                        time.sleep(0.01)
                try:
                    root.rmdir()
                except OSError:
                    continue
                break
