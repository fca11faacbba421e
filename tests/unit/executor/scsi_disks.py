"""SCSI disks in memory, which answer sg_persist as the kernel's target does, and nodes that use them.

tests/cluster/fencing/test_scsi.py gives the same commands to the real target, and compares the answers.
"""

from dataclasses import dataclass, field
from pathlib import Path

from hamail.config.cluster import parse_cluster
from hamail.core.model import executor_messages as a
from hamail.core.model.disk_keys import reservations_for
from hamail.executor.allowlist import ALLOW_ALL
from hamail.executor.fencing import agent_calls, disk_layout
from hamail.executor.fencing.agent_calls import DeviceSettings, FenceAgentResult
from hamail.executor.fencing.own_key import KeyHost
from hamail.executor.fencing.shared_disks import SharedDisks
from hamail.executor.resources import kernel_checks
from tests.unit.config.samples import NODES

DISK, OTHER = "/dev/sda", "/dev/sdb"
SECTION = """
[fencing.disk]
agent = "fence_scsi"
targets = { n1 = "n1", n2 = "n2" }
parameters = { devices = "/dev/sda" }
"""
# As the manual of hamail 0.3.0 has it.
SECTIONS_WITH_KEYS = """
[fencing.disk]
agent = "fence_scsi"
targets = { n1 = "n1" }
parameters = { devices = "/dev/sda", key = "a1" }
[fencing.disk-n2]
agent = "fence_scsi"
targets = { n2 = "n2" }
parameters = { devices = "/dev/sda", key = "a2" }
"""
MORE_NODES = """
[nodes.n4]
address = "10.0.0.4"
[nodes.n5]
address = "10.0.0.5"
witness = true
"""
GROUP = """
[groups.mail]
nodes = ["n1", "n2"]
[groups.mail.resources.storage]
agent = "hamail:filesystem"
parameters = { device = "/dev/sda1", directory = "/srv/mail" }
"""
TYPES = {"1": "Write Exclusive", "5": "Write Exclusive, registrants only"}
METADATA = """<resource-agent><parameters><parameter name="devices"/><parameter name="key"/><parameter name="aptpl"/>
<parameter name="plug"/><parameter name="sg_persist_path"/></parameters>
<actions><action name="on"/><action name="off"/><action name="status"/></actions></resource-agent>"""
# Each device's folder in /sys/block, and the devices beneath it.
LAYOUT = {
    "sda": (),
    "sda/sda1": (),
    "sdb": (),
    "sdc": (),
    "sdd": (),
    "dm-0": ("sdc", "sdd"),
    "dm-1": ("dm-0",),
    "dm-2": ("sda/sda1", "sdb"),
}
NOT_READY, ILLEGAL, ATTENTION, NO_DEVICE, CONFLICT = 2, 5, 6, 15, 24


def configuration(fencing=SECTION, groups=GROUP):
    return f'[cluster]\nname = "mail"\n{NODES}\n{fencing}\n{groups}'


@dataclass
class Disk:
    """A connection is a node and the path through which it reaches the disk."""

    keys: dict = field(default_factory=dict)  # The key of each registered connection.
    holder: object = None
    kind: str = "5"
    generation: int = 0
    has_aptpl: bool = True
    persists: bool = False
    accepts_changes: bool = True

    def admits(self, connection):
        return self.holder is None or connection in self.keys

    def restart(self, *, forget=False):
        self.generation = 0
        if forget or not self.persists:
            self.keys, self.holder = {}, None

    def answer(self, connection, arguments):
        """Return the exit code and the output of sg_persist."""
        options = dict(word.removeprefix("--").partition("=")[::2] for word in arguments)
        if "in" in options:
            return 0, self._read(options)
        if not self.accepts_changes:
            return NOT_READY, ""
        if "param-aptpl" in options and not self.has_aptpl:
            return ILLEGAL, ""
        if "register-ignore" not in options and self.keys.get(connection) != options["param-rk"]:
            return CONFLICT, ""
        if "reserve" in options:
            if self.holder not in (None, connection):
                return CONFLICT, ""
            self.holder, self.kind = connection, options["prout-type"]
            return 0, ""
        if "clear" in options:
            self.keys, self.holder = {}, None
        elif "preempt-abort" in options:
            victims = {other for other, key in self.keys.items() if key == options["param-sark"]}
            if not victims:
                return CONFLICT, ""
            self.keys = {other: key for other, key in self.keys.items() if other not in victims}
            self.holder = connection if self.holder in victims else self.holder
        else:
            self.keys[connection] = options["param-sark"]
            self.persists = "param-aptpl" in options
        self.generation += 1
        return 0, ""

    def _read(self, options):
        head = f"  PR generation={self.generation:#x}, "
        if "report-capabilities" in options:
            return f"  Persist Through Power Loss Capable(PTPL_C): {int(self.has_aptpl)}\n"
        if "read-reservation" in options and self.holder is None:
            return f"{head}there is NO reservation held\n"
        if "read-reservation" in options:
            scope = f"scope: LU_SCOPE,  type: {TYPES[self.kind]}"
            return f"{head}Reservation follows:\n    Key=0x{self.keys[self.holder]}\n    {scope}\n"
        if not self.keys:
            return f"{head}there are NO registered reservation keys\n"
        follow = "key follows" if len(self.keys) == 1 else "keys follow"
        listed = "".join(f"    0x{key}\n" for key in self.keys.values())
        return f"{head}{len(self.keys)} registered reservation {follow}:\n{listed}"


class Node:
    """The part of a node's executor that deals with the disks, and the programs that it runs."""

    def __init__(self, storage, name):
        self.storage = storage
        self.name = name
        self.boots = 0
        self.has_lease = True
        self.maintenance = False
        self.unreachable = set()  # The paths that do not answer.
        self.attentions = 0
        self.before_command = lambda _arguments: None
        self.resets = []
        self.notices = []
        self.agent_calls = []
        self.start_executor()

    def start_executor(self):
        host = KeyHost(
            node=self.name,
            policy=ALLOW_ALL,
            record_file=self.storage.folder / f"{self.name}-{self.boots}",
            is_up=lambda _group: self.has_lease,
            is_in_maintenance=lambda: self.maintenance,
            reset=self.resets.append,
        )
        self.disks = SharedDisks(host, self, self.notices.append)
        self.configure()

    def configure(self):
        spec = self.storage.spec
        plan = reservations_for(spec, self.name)
        self.disks.configure(a.Configure(id=1, cluster="mail", groups=tuple(spec.groups.values()), reservations=plan))
        self.disks.close()  # The tests decide when it looks at the disks.

    def boot(self):
        self.boots += 1
        self.storage.mounted.discard(self.name)
        self.start_executor()

    def _device(self, name):
        device = self.storage.spec.fencing[name]
        return DeviceSettings(name=name, agent=device.agent, parameters=device.parameters, secrets={})

    async def review(self):
        self.storage.asking = self.name
        await self.disks._own.review()

    async def fence(self, target, device="disk"):
        self.storage.asking = self.name
        return await self.disks.fence.fence([self._device(device)], target, 60_000)

    async def check(self, target, device="disk"):
        self.storage.asking = self.name
        return await self.disks.fence.check(self._device(device), {target: (target,)}, 60_000)

    def can_write(self, path=DISK):
        return self.storage.disks[path].admits(self._connection(path))

    def _connection(self, path):
        """Each boot makes new connections. Multipath uses its first path, and a partition that of its disk."""
        return self.name, self.boots, {"/dev/dm-0": "/dev/sdc", "/dev/sda1": DISK}.get(path, path)

    def send(self, path, *arguments):
        return self.storage.disks[path].answer(self._connection(path), arguments)

    def run_unit_of_0_3_0(self, key):
        self.send(DISK, "--out", "--register-ignore", f"--param-sark={key}")
        self.send(DISK, "--out", "--reserve", f"--param-rk={key}", "--prout-type=5")

    async def run_sg_persist(self, arguments, _timeout_ms):
        self.before_command(arguments)
        path = arguments[-1].removeprefix("--device=")
        if path in self.unreachable:
            code, output = NO_DEVICE, ""
        elif self.attentions:
            self.attentions -= 1
            code, output = ATTENTION, ""
        else:
            code, output = self.send(path, *arguments)
        return FenceAgentResult(exit_code=code, why="", stdout=output, stderr="")

    async def run_agent(self, _path, stdin, _timeout_ms):
        """The agent's `on` does nothing here, as when the disk still has the key from the last boot."""
        given = dict(line.split("=") for line in stdin.decode().splitlines())
        if given["action"] != "metadata":
            self.agent_calls.append(given)
        return FenceAgentResult(exit_code=0, why="", stdout=METADATA, stderr="")


class Storage:
    """Two single disks, and one (/dev/dm-0) with two paths. `mounted` has the nodes that have mounted the group."""

    def __init__(self, folder: Path, monkeypatch):
        self.folder = folder
        self.mounted = set()
        self.asking = ""
        self.disks = {DISK: Disk(), OTHER: Disk()} | dict.fromkeys(("/dev/dm-0", "/dev/sdc", "/dev/sdd"), Disk())
        self.nodes = []
        self._lay_out()
        (folder / "fence_scsi").touch()
        (folder / "fence_mpath").touch()
        monkeypatch.setattr(agent_calls, "AGENT_DIRS", (folder,))
        monkeypatch.setattr(disk_layout, "BLOCK_DEVICES", folder / "numbers")
        monkeypatch.setattr(kernel_checks, "block_device_number", self._number)
        monkeypatch.setattr(kernel_checks, "visible_mounts", lambda _mount: list(self.mounted & {self.asking}))

    def _lay_out(self):
        (self.folder / "numbers").mkdir()
        for name, lower in LAYOUT.items():
            device = self.folder / "block" / name
            (device / "slaves").mkdir(parents=True)
            (self.folder / "numbers" / device.name).symlink_to(device)
            if "/" in name:
                (device / "partition").touch()
            for slave in lower:
                (device / "slaves" / Path(slave).name).symlink_to(self.folder / "block" / slave)

    def _number(self, device):
        name = device.removeprefix("/dev/")
        return name if (self.folder / "numbers" / name).exists() else None

    def apply(self, fencing=SECTION, groups=GROUP):
        self.spec = parse_cluster(configuration(fencing, groups), "cluster.toml")
        for node in self.nodes:
            node.configure()

    def boot(self, fencing=SECTION, groups=GROUP):
        self.apply(fencing, groups)
        self.nodes = [Node(self, "n1"), Node(self, "n2")]
        return self.nodes

    async def settle(self):
        for node in self.nodes * 2:
            await node.review()

    async def pair(self, fencing=SECTION, groups=GROUP):
        """Both nodes have registered, and n1 is active."""
        self.boot(fencing, groups)
        await self.settle()
        self.mounted.add("n1")
        return self.nodes

    async def trio(self, groups=GROUP):
        """Like `pair`, with n4 as a third mail node."""
        fencing = SECTION.replace('n2 = "n2"', 'n2 = "n2", n4 = "n4"')
        self.apply(MORE_NODES + fencing, groups.replace('"n2"]', '"n2", "n4"]'))
        self.nodes = [Node(self, name) for name in ("n1", "n2", "n4")]
        await self.settle()
        self.mounted.add("n1")
        return self.nodes
