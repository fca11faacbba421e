"""The disk that the machines boot: the lab's ordinary mail server, with Debian's kernel and without hamail."""

import shutil
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path

from tests.lab import apt, profile
from tests.lab.image import Images, _build_of
from tests.lab.storage_image import _kernel

PROFILE = profile.load("maildir")
PACKAGES = "linux-image-amd64 udev kmod apparmor zstd lvm2 openssh-server tzdata wireguard-tools drbd-utils".split()
DISK_SIZE = "4G"

SCRIPT = r"""
# A machine boots sooner with only the drivers that it needs to reach its root.
mkdir -p /etc/initramfs-tools/conf.d /usr/share/initramfs-tools/modules.d
printf 'MODULES=list\nCOMPRESSLEVEL=1\nRESUME=none\nBUSYBOX=n\nFSTYPE=ext4\n' >/etc/initramfs-tools/conf.d/small
printf 'virtio_pci\nvirtio_blk\next4\ncrc32c_generic\n' >/usr/share/initramfs-tools/modules.d/small
printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d
chmod +x /usr/sbin/policy-rc.d
DEBIAN_FRONTEND=noninteractive apt-get -qy -o Dpkg::Options::=--force-unsafe-io install /tmp/package/*.deb
rm /usr/sbin/policy-rc.d

echo '/dev/vda / ext4 errors=remount-ro 0 1' >/etc/fstab
printf '127.0.0.1 localhost mail.lab\n203.0.113.11 n1\n203.0.113.12 n2\n203.0.113.13 n3\n' >/etc/hosts
rm -f /etc/hostname /var/lib/dbus/machine-id
: >/etc/machine-id
mkdir -p /var/log/journal

# The kernel's command line gives the host name, which selects the address.
printf '#!/bin/sh\nhostname\n' >/usr/local/sbin/which-machine
chmod +x /usr/local/sbin/which-machine
printf 'auto lo eth0\niface lo inet loopback\n' >/etc/network/interfaces
printf 'mapping eth0\n script /usr/local/sbin/which-machine\n' >>/etc/network/interfaces
for number in 1 2 3; do
    printf 'iface n%s inet static\n address 203.0.113.1%s/24\n gateway 203.0.113.1\n' $number $number
done >>/etc/network/interfaces

# DRBD's changes of role must reach the console.
echo 'kernel.printk = 7' >/etc/sysctl.d/90-console.conf

ssh-keygen -q -t ed25519 -N '' -f /root/key
install -D -m 0600 /root/key.pub /root/.ssh/authorized_keys

# Nobody logs in at a screen, and housekeeping would take an emulated processor for minutes.
rm -f /etc/systemd/system/timers.target.wants/* /etc/systemd/system/multi-user.target.wants/logd.service
for unit in getty.target e2scrub_reap.service systemd-firstboot.service; do
    ln -sf /dev/null /etc/systemd/system/$unit
done
"""

PACK = """set -e
mount -t overlay disk -o lowerdir="$1" "$2"
mkfs.ext4 -q -E lazy_itable_init=0 -d "$2" "$3" "$4"
"""


class MachineImages(Images):
    def disk(self) -> Path:
        """The folder with the root disk, the kernel, its initrd and the key for SSH; built where it is not cached."""
        below = self._server(PROFILE, self._cached("base", self._base_key(), self._build_base))
        key = [below[0].name, SCRIPT, PACK, *PACKAGES]
        return self._cached("disk", key, lambda target: self._build_disk(target, below))

    def booted(self, disk: Path, key: list[str], boot: Callable[[Path], None]) -> Path:
        """The folder with the saved state of the booted machines. `boot` fills it where it is not cached."""
        return self._cached("booted", [_build_of(disk), *key], boot)

    def _build_disk(self, target: Path, below: list[Path]) -> None:
        self.say("building the machines' disk (a few minutes, once a week)")
        layer = target / "layer"
        with tempfile.TemporaryDirectory() as archives:
            apt.download(self._lists(), below[1], PACKAGES, Path(archives))
            self._run_in_layer(layer, below, Path(archives), SCRIPT)
        (target / "kernel").write_bytes(_kernel(next(layer.glob("boot/vmlinuz-*")).read_bytes()))
        shutil.copy(next(layer.glob("boot/initrd.img-*")), target / "initrd")
        shutil.move(layer / "root/key", target / "key")
        with tempfile.TemporaryDirectory() as root:
            layers = ":".join(str(folder) for folder in [layer, *below])
            words = [layers, root, str(target / "root.img"), DISK_SIZE]
            subprocess.run(["unshare", "--mount", "sh", "-c", PACK, "pack", *words], check=True)
        shutil.rmtree(layer)
