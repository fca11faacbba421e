"""QEMU's command line for a machine, and the choice between KVM and emulation."""

import os
import subprocess
from pathlib import Path

KVM = "kvm"
EMULATION = "tcg"
ACCELERATORS = {
    KVM: ["-accel", "kvm", "-cpu", "host"],
    EMULATION: ["-accel", "tcg,tb-size=1024", "-cpu", "qemu64,+rdrand,vendor=GenuineIntel"],
}
COMMON = ["qemu-system-x86_64", "-nodefaults", "-no-user-config", "-display", "none", "-no-reboot", "-m", "768"]
DISKS = ("root.qcow2", "mail.qcow2")
PROBE_S = 10
WITNESS = "n3"

KERNEL = "root=/dev/vda ro console=ttyS0 quiet net.ifnames=0 systemd.show_status=error"
# These spare an emulated processor work. With random addresses, it would translate a program at each of its starts.
KERNEL += " norandmaps nokaslr mitigations=off cryptomgr.notests tsc=reliable no_timer_check init_on_alloc=0"
KERNEL += " noreplace-smp rodata=off"
KERNEL += " initcall_blacklist=init_kprobe_trace,slab_sysfs_init,tracer_init_tracefs,trace_eval_init,crypto_kdf108_init"
WITHOUT_MAIL = " systemd.mask=postfix.service systemd.mask=postfix@-.service systemd.mask=dovecot.service"


def choose_accelerator(image: Path) -> str:
    """Choose KVM if the kernel boots with it. Some virtual hosts offer /dev/kvm but cannot run an ordinary kernel."""
    if not os.access("/dev/kvm", os.R_OK | os.W_OK):
        return EMULATION
    # Without a root disk, a kernel that has booted panics, which ends QEMU.
    command = [*COMMON, *ACCELERATORS[KVM], "-kernel", str(image / "kernel"), "-serial", "stdio"]
    command += ["-append", "console=ttyS0 quiet panic=-1"]
    try:
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=PROBE_S, check=False)
    except subprocess.TimeoutExpired:
        return EMULATION
    return KVM if b"Unable to mount root" in done.stdout else EMULATION


def node_command(name: str, image: Path, folder: Path, console: Path, accelerator: str) -> list[str]:
    words = f"{KERNEL} systemd.hostname={name}{WITHOUT_MAIL if name == WITNESS else ''}"
    command = [*COMMON, *ACCELERATORS[accelerator]]
    command += ["-kernel", str(image / "kernel"), "-initrd", str(image / "initrd"), "-append", words]
    for disk in DISKS:
        # A flush reaches the host's memory, which survives the machine's power cut. The host need not sync it.
        command += ["-drive", f"file={folder / disk},format=qcow2,if=virtio,cache.no-flush=on"]
    command += ["-netdev", f"tap,id=wire,ifname={name},script=no,downscript=no"]
    command += ["-device", f"virtio-net-pci,netdev=wire,romfile=,mac={mac(name)}"]
    command += ["-chardev", f"file,id=console,path={console},append=on", "-serial", "chardev:console"]
    command += ["-qmp", f"unix:{folder / 'monitor'},server=on,wait=off"]
    return command


def mac(name: str) -> str:
    return f"52:54:00:00:00:1{name[1]}"


def version() -> str:
    return subprocess.check_output([COMMON[0], "--version"], text=True).splitlines()[0]
