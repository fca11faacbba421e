"""Debian's fence agents and two simulated boards, on the loopback interface of a private network namespace."""

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from hamail.executor.fencing.agent_calls import DeviceSettings
from tests.lab import boards
from tests.lab.debian import Debian
from tests.lab.image import Images
from tests.lab.lab import top_folder

ADDRESS = "127.0.0.1"
# The namespaces last until this script's standard input is closed.
HOLDER = """set -e
ip link set lo up
mount -t tmpfs changes changes
mkdir changes/upper changes/work
mount -t overlay layers -o lowerdir="$0",upperdir=changes/upper,workdir=changes/work root
mkdir -p root/dev/pts root/var/lib/snmp/cert_indexes
mount -t devpts -o newinstance,ptmxmode=666 terminals root/dev/pts
ln -sf pts/ptmx root/dev/ptmx
echo ready
exec cat
"""
LAUNCHER = '#!/bin/sh\nexec nsenter -t {pid} --net --mount chroot {root} /usr/sbin/{agent} "$@"\n'
# The server obeys a command only after its state has been read as many times as the file `lag` says.
HOOK = """\
#!/bin/sh
cd {folder}
case "$*" in
"set power "*) echo "$3" >wanted ;;
"get power")
    if [ "$(cat wanted)" != "$(cat power)" ]; then
        lag=$(cat lag)
        if [ "$lag" = 0 ]; then cat wanted >power; else echo $((lag - 1)) >lag; fi
    fi
    echo "power:$(cat power)" ;;
esac
"""


@dataclass(frozen=True)
class AgentRoom:
    folder: Path
    pid: int

    @property
    def root(self) -> Path:
        """The Debian system in which the agents run. Changes to it end with the room."""
        return Path(f"/proc/{self.pid}/root{self.folder}/root")

    @property
    def powered(self) -> bool:
        return (self.folder / "power").read_text().strip() == "1"

    def reset_server(self, lag: int = 0) -> None:
        for name, value in (("power", 1), ("wanted", 1), ("lag", lag)):
            (self.folder / name).write_text(f"{value}\n")

    def device(self, agent: str, parameters: dict[str, str], password: str = boards.PASSWORD) -> DeviceSettings:
        launcher = self.folder / agent
        if not launcher.exists():
            boards.write_program(launcher, LAUNCHER.format(pid=self.pid, root=self.folder / "root", agent=agent))
        parameters = parameters | {"ip": ADDRESS}
        return DeviceSettings(name="board", agent=str(launcher), parameters=parameters, secrets={"password": password})


@contextmanager
def agent_room(folder: Path, release: Debian) -> Iterator[AgentRoom]:
    layers = Images(top_folder() / "images", print, release).software(boards.AGENT_PACKAGES[release.number])
    (folder / "changes").mkdir()
    (folder / "root").mkdir()
    hook = boards.write_program(folder / "hook", HOOK.format(folder=folder))
    command = ["unshare", "--net", "--mount", "sh", "-c", HOLDER, ":".join(map(str, layers))]
    with ExitStack() as stack:
        holder = subprocess.Popen(command, cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        stack.enter_context(holder)
        assert holder.stdout.readline() == b"ready\n"
        namespace = f"/proc/{holder.pid}/ns/net"
        stack.enter_context(boards.ipmi_board(namespace, folder / "ipmi", ADDRESS, hook))
        stack.enter_context(boards.redfish_board(namespace, folder / "redfish", ADDRESS, hook))
        yield AgentRoom(folder, holder.pid)
