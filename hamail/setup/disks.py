"""The disks that could take the mail, with their size and content. Nothing is mounted or written."""

from pathlib import Path

from msgspec import Struct

from hamail.setup.machine import STABLE_FOLDERS, SYSTEM_MOUNTS, Machine

NAMES_SHOWN = 4


class Disk(Struct, frozen=True, kw_only=True):
    name: str  # one that never changes
    description: str
    unused: bool  # it has a file system that is not mounted here
    blank: bool = False


def disks(machine: Machine, folders: tuple[str, ...] = STABLE_FOLDERS) -> list[Disk]:
    """Leaves out the system's own disks, and those that only contain partitions or volumes."""
    names: dict[Path, str] = {}
    for folder in folders:
        for link in sorted(machine.path(f"/dev/disk/{folder}").glob("*")):
            names.setdefault(link.resolve(), f"/dev/disk/{folder}/{link.name}")
    found = []
    for device, name in sorted(names.items()):
        fstype, at = machine.fstype(name), machine.mounted_at(name)
        container = fstype.endswith(("_member", "_LUKS")) or (not fstype and machine.tag(name, "PTTYPE"))
        if container or fstype in ("swap", "iso9660", "vfat") or at in SYSTEM_MOUNTS:
            continue
        label = machine.tag(name, "LABEL")
        facts = (device.name, _size(machine, name), fstype or "no file system", label and f"label {label}")
        text = ", ".join(filter(None, (*facts, at and f"mounted at {at}", _content(machine, name, fstype, at))))
        printable = "".join(c if c.isprintable() else "?" for c in text)
        found.append(Disk(name=name, description=printable, unused=bool(fstype) and not at, blank=not fstype))
    return found


def _size(machine: Machine, device: str) -> str:
    size = machine.run(["blockdev", "--getsize64", device]).stdout.strip()
    if not size.isdigit():
        return ""
    return f"{int(size) / 2**30:,.1f} GiB" if int(size) >= 2**30 else f"{int(size) >> 20} MiB"


def _content(machine: Machine, device: str, fstype: str, at: str) -> str:
    if at:
        try:
            names = {entry.name for entry in machine.path(at).iterdir()}
        except OSError as error:
            return f"content unknown ({error.strerror})"
    else:
        listing = machine.run(["debugfs", "-c", "-R", "ls -p /", device]).stdout if fstype.startswith("ext") else ""
        names = {line.split("/")[5] for line in listing.splitlines() if line.count("/") >= 6}
        if not names:
            return "content unknown" if fstype else ""
    shown = sorted(names - {"", ".", "..", "lost+found"})
    more = f" and {len(shown) - NAMES_SHOWN} more" if len(shown) > NAMES_SHOWN else ""
    return f"contains {' '.join(shown[:NAMES_SHOWN])}{more}" if shown else "empty"
