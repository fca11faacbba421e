"""A node's storage machine: a small emulated computer with Debian's kernel, in which the node's DRBD runs.

The nodes share the host's kernel, which has no DRBD. So a node's /dev/drbd0 is a loop device over a FUSE file that
leads into the machine, DRBD's tools in the node are run there, and DRBD's handlers are run in the node. The machine
has the node's name and addresses, on a network of its own. It has power when the node has.
In a lab on iSCSI (`iscsi.py`), it runs the initiator instead, and the device is the node's /dev/lun.
Run as `python -m tests.lab.storage_machine FILE LAB NODE`.
"""

import errno
import fcntl
import itertools
import marshal
import os
import queue
import socket
import struct
import subprocess
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

from tests.lab import drbd, lun
from tests.lab.arrivals import Arrivals
from tests.lab.fuse import DIRECT_IO, MAX_TRANSFER, OPEN, READ, WRITE, FuseFile
from tests.lab.lab import Lab
from tests.lab.node import ENVIRONMENT, Node, NodeError
from tests.lab.switch import Switch

HANDLER = "/usr/lib/hamail/bin/hamail-drbd-fence-peer"
REQUEST = struct.Struct("<?QI")
NUMBER = struct.Struct("<I")
LOOP_SET_CAPACITY = 0x4C07
READ_AHEAD_S = 0.25  # How long data that was read ahead may be used. The node cannot lose and regain its role so fast.
# /sbin/drbdsetup would only look at the kernel's version and run that program, which takes time when emulated.
PROGRAMS = {"drbdadm": "/sbin/drbdadm", "drbdsetup": "/lib/drbd/drbdsetup-84", "drbdmeta": "/sbin/drbdmeta"}
PROGRAMS |= {"sg_persist": "/bin/sg_persist", "sg_turs": "/bin/sg_turs"}
TARGET = "n4"  # The iSCSI target has this host's address.
KERNEL = "console=ttyS0 quiet panic=-1 mitigations=off nokaslr audit=0 lsm=capability cryptomgr.notests tsc=reliable"
KERNEL += " norandmaps"  # the emulator translates a program again whenever it lies at another address
KERNEL += " pci=noacpi noreplace-smp rodata=off init_on_alloc=0"  # these and the next halve the time of a boot
KERNEL += " initcall_blacklist=init_kprobe_trace,slab_sysfs_init,tracer_init_tracefs,trace_eval_init,crypto_kdf108_init"
PROCESSOR = "qemu64,+rdrand,vendor=GenuineIntel"  # for an AMD of that family the kernel takes a slower way to idle


def emulator_of(switch: Switch, host: str, kernel: Path, initrd: Path, console: Path, disks: list[Path]) -> list[str]:
    addresses = switch.addresses
    words = f"{KERNEL} node={host} v4={addresses.v4(host)} v6={addresses.v6(host)} target={addresses.v4(TARGET)}"
    command = ["nsenter", f"--net=/run/netns/{switch.namespace}", "qemu-system-x86_64", "-nodefaults"]
    command += ["-no-user-config", "-display", "none", "-no-reboot", "-accel", "tcg", "-cpu", PROCESSOR]
    command += ["-m", "192", "-kernel", str(kernel), "-initrd", str(initrd), "-append", words]
    command += ["-serial", f"file:{console}"]
    # What the machine has written is in the host's memory and survives a power cut: a disk without a volatile cache.
    for number, disk in enumerate(disks):
        command += ["-drive", f"file={disk},if=none,id=disk{number},format=raw,cache=unsafe,file.locking=off"]
        command += ["-device", f"virtio-blk-pci,drive=disk{number},write-cache=off"]
    command += ["-netdev", f"tap,id=wire,ifname=d-{host},script=no,downscript=no"]
    command += ["-device", f"virtio-net-pci,netdev=wire,romfile=,mac={switch.mac(host)}"]
    return command


def emulator(node: Node, ports: list[socket.socket]) -> list[str]:
    image = node.folder / "machine"
    disks = [node.image] if node.replicates else []
    command = emulator_of(
        node.switch, node.name, image / "vmlinux", image / "initrd", node.folder / "console.log", disks
    )
    command += ["-device", "virtio-serial-pci,max_ports=3"]
    for number, port in enumerate(ports, 1):
        command += ["-chardev", f"socket,id=p{number},fd={port.fileno()}"]
        command += ["-device", f"virtserialport,chardev=p{number},nr={number}"]
    return command


def receive(link: socket.socket, length: int) -> bytes:
    data = link.recv(length, socket.MSG_WAITALL)
    while len(data) < length:  # a signal ends the wait early
        more = link.recv(length - len(data), socket.MSG_WAITALL)
        if not more:
            raise OSError(errno.EIO, "the storage machine is off")
        data += more
    return data


class Device(FuseFile):
    """The file behind the node's /dev/drbd0."""

    def __init__(self, path: Path, link: socket.socket) -> None:
        self.path, self.link = path, link
        self.arrivals = Arrivals(path.parent)
        self.read_only: int | None = None
        self.last_read = 0
        self.ahead = (0, b"", 0.0)  # The offset and the data that were read ahead, and when they expire.
        super().__init__(path)

    def handle(self, opcode: int, body: memoryview) -> bytes:
        if opcode == OPEN:
            return struct.pack("<QII", 1, DIRECT_IO, 0)
        if opcode not in (READ, WRITE):
            return b""
        offset, length = struct.unpack_from("<QI", body, 8)
        if opcode == READ:
            return self._read(offset, length)
        data, self.ahead = body[40 : 40 + length], (0, b"", 0.0)
        self._request(REQUEST.pack(True, offset, length) + data)
        self.arrivals.note(data)
        return struct.pack("<II", length, 0)

    def _request(self, request: bytes) -> None:
        self.link.sendall(request)
        if error := NUMBER.unpack(receive(self.link, NUMBER.size))[0]:
            raise OSError(error, os.strerror(error))

    def _read(self, offset: int, length: int) -> bytes:
        """Read ahead as a disk does. ext4 replays its journal block by block, and a request takes the emulator 6 ms."""
        start, data, expires_s = self.ahead
        is_sequential, self.last_read = 0 < offset - self.last_read <= MAX_TRANSFER, offset
        if not (start <= offset and offset + length <= start + len(data) and time.monotonic() < expires_s):
            wanted = max(length, min(MAX_TRANSFER, self.size - offset)) if is_sequential else length
            self._request(REQUEST.pack(False, offset, wanted))
            start, data = offset, receive(self.link, wanted)
            self.ahead = (start, data, time.monotonic() + READ_AHEAD_S * is_sequential)
        return data[offset - start :][:length]

    def mirror(self, size: int, read_only: int) -> None:
        """Give the loop device the size and the read-only flag that DRBD's device has."""
        if self.size >= size and self.read_only == read_only:
            return
        with open(next(lun.loops(self.path)), "rb", buffering=0) as loop:
            if self.size < size:
                self.size = size
                self.path.stat()
                fcntl.ioctl(loop, LOOP_SET_CAPACITY)
            fcntl.ioctl(loop, lun.BLKROSET, struct.pack("i", read_only))
        self.read_only = read_only

    def mounted(self) -> bool:
        try:
            os.close(os.open(next(lun.loops(self.path)), os.O_RDONLY | os.O_EXCL))
        except OSError as error:
            return error.errno == errno.EBUSY
        return False


class Commands:
    def __init__(self, node: Node, device: Device, link: socket.socket) -> None:
        self.node, self.device, self.link = node, device, link
        self.sending = threading.Lock()
        self.numbers = itertools.count()
        self.waiting: dict[int, queue.SimpleQueue] = {}
        self.files: dict[str, bytes] = {}
        nine = node.replicates and drbd.major(node.folder / "machine") >= 9
        self.programs = (PROGRAMS | {"drbdsetup": "/sbin/drbdsetup"}) if nine else PROGRAMS

    def listen_to_machine(self) -> None:
        while True:
            kind, *values = marshal.loads(receive(self.link, *NUMBER.unpack(receive(self.link, NUMBER.size))))
            if kind == "ended":
                self.device.mirror(*values[4:])
                self.waiting.pop(values[0]).put(tuple(values[1:4]))
            else:
                threading.Thread(target=self.listen_to_node if kind == "ready" else self.ask, args=values).start()

    def listen_to_node(self) -> None:
        """The node boots as soon as the socket is there."""
        while not any(lun.loops(self.device.path)):
            time.sleep(0.01)
        self.device.mirror(0, 1)
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(str(self.node.folder / "storage/commands"))
            listener.listen(64)
            while True:
                threading.Thread(target=self.run, args=(listener.accept()[0],)).start()

    def run(self, client: socket.socket) -> None:
        with client, suppress(BrokenPipeError, ConnectionResetError, EOFError):  # the caller was killed
            program, *words = marshal.loads(client.recv(1 << 16))
            if program == "drbdadm":
                self.configure()
            release = bool({"secondary", "down"} & set(words)) and not self.device.mounted()
            number, ended = next(self.numbers), queue.SimpleQueue()
            self.waiting[number] = ended
            self.tell("run", number, [self.programs.get(program, program), *words], release)
            client.send(marshal.dumps(ended.get()))

    def configure(self) -> None:
        root = self.node.root
        paths = [root / "etc/drbd.conf", *root.glob("etc/drbd.d/*")]
        files = {f"/{path.relative_to(root)}": path.read_bytes() for path in paths if path.is_file()}
        if files != self.files:
            self.tell("configure", files)
            self.files = files

    def ask(self, asker: str, resource: str, *words: str) -> None:
        try:
            command = self.node.enter([HANDLER, *words])
            status = subprocess.call(command, env=ENVIRONMENT | {"DRBD_RESOURCE": resource})
        except NodeError:
            status = 1
        print(f"{time.time():.3f} DRBD's handler {' '.join(words)} ended with {status}", flush=True)
        self.tell("answer", asker, status)

    def tell(self, *message: object) -> None:
        data = marshal.dumps(message)
        with self.sending:
            self.link.sendall(NUMBER.pack(len(data)) + data)


def main(file: Path, node: Node) -> None:
    os.setpriority(os.PRIO_PROCESS, 0, lun.PRIORITY)
    with suppress(OSError):
        Path("/proc/self/autogroup").write_text(str(lun.PRIORITY))
    (disk, their_disk), (commands, their_commands) = socket.socketpair(), socket.socketpair()
    with their_disk, their_commands:
        ports = [their_disk, their_commands]
        subprocess.Popen(emulator(node, ports), pass_fds=[port.fileno() for port in ports])
    device = Device(file, disk)
    threading.Thread(target=Commands(node, device, commands).listen_to_machine, daemon=True).start()
    device.serve()


if __name__ == "__main__":
    main(Path(sys.argv[1]), Lab(sys.argv[2]).nodes[sys.argv[3]])
