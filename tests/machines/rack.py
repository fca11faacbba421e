"""The three machines and their network, which has no way out. They start from a cached state, booted and idle."""

import shutil
import subprocess
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from tests import ROOT
from tests.lab import debian, kernel
from tests.lab.lab import top_folder
from tests.machines import qemu
from tests.machines.image import MachineImages
from tests.machines.machine import Failure, Machine

NAMES = ("n1", "n2", "n3")
MAIL_SERVERS = ("n1", "n2")
BRIDGE = "br0"
CLIENT = "203.0.113.1"
CLIENT_MAC = "52:54:00:00:00:01"
FLOATING = "203.0.113.100"
MAIL_DISK_SIZE = "256M"
# On a busy host, a unit may exceed its time limit. Such a machine must not get into the cache.
FINISH_BOOT = """systemctl is-system-running --wait ||
systemctl --failed --plain --no-legend | cut -d' ' -f1 | xargs systemctl start"""
MAKE_VOLUME = "vgcreate vg /dev/vdb && lvcreate --size 96M --name mail vg"


class Rack:
    def __init__(self, say: Callable[[str], None]) -> None:
        name = f"machines-{debian.chosen().suite}"
        self.say = say
        self.namespace = f"hamail-{name}"
        self.folder = top_folder() / name
        self.logs = ROOT / "build" / name
        self.nodes = {name: Machine(name, self.folder, self.logs) for name in NAMES}

    @property
    def accelerator(self) -> str:
        return (self.folder / "accelerator").read_text()

    @property
    def exists(self) -> bool:
        return Path("/run/netns", self.namespace).exists() and (self.folder / "accelerator").exists()

    def enter_network(self) -> None:
        """From now on, this thread and all that it starts reach only the machines."""
        kernel.enter_netns(f"/run/netns/{self.namespace}")

    def up(self, images: MachineImages) -> None:
        image = images.disk()
        self.down()
        shutil.rmtree(self.logs, ignore_errors=True)
        self.logs.mkdir(parents=True)
        self.folder.mkdir(parents=True)
        (self.folder / "image").symlink_to(image)
        (self.folder / "accelerator").write_text(qemu.choose_accelerator(image))
        self.say(
            "The machines use KVM." if self.accelerator == qemu.KVM else "KVM does not work here, so QEMU emulates."
        )
        self._make_network()
        self.enter_network()
        key = [qemu.version(), MAIL_DISK_SIZE, MAKE_VOLUME]
        key += qemu.node_command(qemu.WITNESS, image, Path(), Path(), self.accelerator)
        booted = images.booted(image, key, self._boot_and_save)
        for name, machine in self.nodes.items():
            machine.folder.mkdir(exist_ok=True)
            for disk in qemu.DISKS:
                shutil.copy(booted / name / disk, machine.folder)
            machine.switch_on(self.accelerator, booted / name / "memory")
        self.on_each(Machine.log_in)
        self.on_each(Machine.set_clock)

    def _make_network(self) -> None:
        subprocess.run(["ip", "netns", "add", self.namespace], check=True)
        lines = ["link set lo up", f"link add {BRIDGE} up address {CLIENT_MAC} type bridge"]
        lines.append(f"address add {CLIENT}/24 dev {BRIDGE}")
        for name in NAMES:
            lines += [f"tuntap add {name} mode tap", f"link set {name} master {BRIDGE} up"]
        subprocess.run(["ip", "-netns", self.namespace, "-batch", "-"], input="\n".join(lines), text=True, check=True)

    def _boot_and_save(self, target: Path) -> None:
        self.say("Booting the machines for the first time. Later runs resume them from here.")
        backing = ["-F", "raw", "-b", str((self.folder / "image/root.img").resolve())]
        create = ["qemu-img", "create", "-q", "-f", "qcow2"]
        for machine in self.nodes.values():
            machine.folder.mkdir()
            root, mail = (str(machine.folder / disk) for disk in qemu.DISKS)
            subprocess.run([*create, *backing, root], check=True)
            subprocess.run([*create, mail, MAIL_DISK_SIZE], check=True)
            machine.switch_on(self.accelerator)
        self.on_each(Machine.log_in)
        self.on_each(lambda machine: machine.run(FINISH_BOOT))
        self.on_each(lambda machine: machine.run(MAKE_VOLUME), MAIL_SERVERS)
        for name, machine in self.nodes.items():
            (target / name).mkdir(parents=True)
            machine.run("sync")
            machine.save_memory(target / name / "memory")
            for disk in qemu.DISKS:
                shutil.move(machine.folder / disk, target / name)

    def boot(self, machine: Machine) -> None:
        self.say(f"Switching {machine.name} on.")
        machine.switch_on(self.accelerator)
        machine.log_in()
        machine.set_clock()

    def on_each(self, action: Callable[[Machine], object], names: Iterable[str] = NAMES) -> None:
        """Act on several machines at once. After Ctrl-C, the actions end when the machines are removed."""
        pool = ThreadPoolExecutor()
        try:
            list(pool.map(action, (self.nodes[name] for name in names)))
        finally:
            pool.shutdown(wait=False)

    def save_journals(self) -> None:
        """Save the journals of all boots beside the consoles. A machine that is off boots for that, last."""
        for machine in sorted(self.nodes.values(), key=lambda machine: not machine.is_on):
            with suppress(Failure):
                if not machine.is_on:
                    self.boot(machine)
                journal = machine.run("journalctl --no-pager --output short-precise").stdout
                (self.logs / f"{machine.name}.journal").write_text(journal)

    def down(self) -> None:
        for machine in self.nodes.values():
            machine.cut()
        subprocess.run(["ip", "netns", "delete", self.namespace], capture_output=True, check=False)
        shutil.rmtree(self.folder, ignore_errors=True)
