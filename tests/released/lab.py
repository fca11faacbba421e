"""Labs that run a released version, which is built from the git history."""

import shutil
import subprocess
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from tests.lab import cluster, features
from tests.lab.image import SOURCE, Images
from tests.lab.lab import Lab, Missing, silent, top_folder
from tests.lab.node import ENVIRONMENT, Node
from tests.lab.profile import Profile
from tests.lab.switch import ip_batch
from tests.released.releases import WITH_BACKUPS, WITH_SET_ASIDE_MAIL, Release

NEW_PACKAGE, OLD_PACKAGE = "/root/new.deb", "/root/old.deb"
OLD_HAMAILCTL = "/opt/old/bin/python -I /opt/old/bin/hamailctl"  # a copy that the upgrade does not replace
NO_WEBHOOK = "http://127.0.0.1:9/"  # nothing listens there inside a node, so the stored messages keep waiting

# The lab has made its own certificates and secrets. Its mail folders are not those that mail-folders.json describes.
RESTORE = """
rm -rf etc/pki etc/mail-folders.json
cp -r etc/. /etc/hamail
cp -r state/. /var/lib/hamail
chown -R hamail: /var/lib/hamail
chmod -R go= /var/lib/hamail
cp -a /usr/lib/hamail /opt/old
"""

# The stored cluster has backups, and one job that succeeds and one that fails. Each mail server gets the repository.
BACKUPS = "/var/backups/released"
JOB_UNITS = """
unit() { printf '[Service]\\nType=oneshot\\nExecStart=%s\\n' "$2" >"/etc/systemd/system/$1"; }
unit dovecot-good.service /bin/true
unit dovecot-bad.service /bin/false
"""
RESTORE_JOBS = f"""{JOB_UNITS}
umask 077
password=$(cat {BACKUPS}/backup-password)
printf "RESTIC_REPOSITORY='{BACKUPS}/repository'\\nRESTIC_PASSWORD='%s'\\n" "$password" >/etc/hamail/secrets/backup
"""

# Its unit radicale is a stand-in, whose folder moves with the mail.
RESTORE_UNIT = """
printf '[Service]\\nExecStart=/bin/sleep infinity\\n' >/etc/systemd/system/radicale.service
mkdir -p /var/lib/radicale
"""
RESTORE_SERVICE_DATA = f"""
mount /dev/lun /mnt
cp -a {BACKUPS}/set-aside/srv/mail/service-data /mnt
umount /mnt
"""


def require_history(release: Release) -> None:
    """Raises Missing in a shallow clone, in an unpacked archive, and where git is not installed."""
    ask = ["git", "cat-file", "-e", f"{release.commit}^{{commit}}"]
    if not shutil.which("git") or subprocess.run(ask, cwd=SOURCE, check=False, capture_output=True).returncode:
        raise Missing(f"this checkout does not have the commit {release.commit}, from which hamail {release} is built")


class ReleasedImages(Images):
    def __init__(self, release: Release, folder: Path, say: Callable[[str], None]) -> None:
        super().__init__(folder, say)
        self.commit = release.commit

    def package(self) -> Path:
        return self._cached("package", [self.release.python, self.commit], self._build_released)

    def _build_released(self, target: Path) -> None:
        archive = subprocess.run(["git", "archive", self.commit], cwd=SOURCE, check=True, capture_output=True).stdout
        with tempfile.TemporaryDirectory() as source:
            subprocess.run(["tar", "-xC", source], input=archive, check=True)
            # A release is built with its own libraries, and with Debian's Python, for which it was made.
            subprocess.run(["/usr/bin/python3", "-m", "venv", f"{source}/.venv"], check=True)
            python = f"{source}/.venv/bin/python"
            lists = ["-r", "requirements/run.txt", "-r", "requirements/build.txt"]
            subprocess.run([python, "-m", "pip", "install", "-q", "--no-compile", *lists], cwd=source, check=True)
            self._build_package(target, Path(source), python)


class FreshReleasedLab(Lab):
    """An ordinary lab, except that its nodes have the package of a release."""

    def __init__(self, release: Release, name: str, say: Callable[[str], None] = silent) -> None:
        super().__init__(name, say)
        self.release = release

    def build(self, profile: Profile | None = None, packages: Sequence[str] = ()) -> list[Path]:
        require_history(self.release)
        if lacks := features.missing(top_folder()):
            raise Missing(features.sentence(lacks))
        (self._new_package,) = Images(top_folder() / "images", self.say).package().glob("*.deb")
        images = ReleasedImages(self.release, top_folder() / "images", self.say)
        return images.layers(profile, packages)

    def copy_package(self, release: Release, node: Node, path: str) -> None:
        (package,) = ReleasedImages(release, top_folder() / "images", self.say).package().glob("*.deb")
        shutil.copyfile(package, node.root / path.lstrip("/"))

    def copy_packages(self, node: Node) -> None:
        shutil.copyfile(self._new_package, node.root / NEW_PACKAGE.lstrip("/"))
        self.copy_package(self.release, node, OLD_PACKAGE)


class ReleasedLab(FreshReleasedLab):
    """The release runs on the stored data of one of its clusters."""

    def __init__(self, release: Release, name: str, say: Callable[[str], None] = silent) -> None:
        super().__init__(release, name, say)
        self.spec = release.reported("situation")["state"]["spec"]

    def up(self, **options: Any) -> None:
        """The cluster comes up in maintenance, as it was saved, so no group starts."""
        if self.release in WITH_BACKUPS:
            options["packages"] = ("restic",)
        super().up(**options, hamail=False, furnish=self._restore_data, volatile=True)
        self._connect_second_addresses()
        if self.release in WITH_SET_ASIDE_MAIL:
            self.run("n1", f"set -e{RESTORE_SERVICE_DATA}")

    def _claim_number(self) -> int:
        """That of the stored addresses. Another lab may have the same: they only exist inside its namespaces."""
        number = int(self.spec["nodes"][cluster.WITNESS]["address"].split(".")[2])
        self.folder.mkdir(parents=True, exist_ok=True)
        self._save(number=number)
        return number

    def _restore_data(self, node: Node) -> None:
        self.release.unpack(node.root / "root/data")
        script = f"cd /root/data/{node.name}{RESTORE}"
        subprocess.run(["chroot", node.root, "sh", "-ec", script], check=True, env=ENVIRONMENT)
        if self.release in WITH_BACKUPS and node.name in cluster.MAIL_NODES:
            self.release.unpack_mail(node.root / BACKUPS.lstrip("/"))
            subprocess.run(["chroot", node.root, "sh", "-ec", RESTORE_JOBS], check=True, env=ENVIRONMENT)
        if self.release in WITH_SET_ASIDE_MAIL and node.name in cluster.MAIL_NODES:
            self.release.unpack_disks(node.root / BACKUPS.lstrip("/"))
            subprocess.run(["chroot", node.root, "sh", "-ec", RESTORE_UNIT], check=True, env=ENVIRONMENT)
        for channel in self.spec.get("notify", {}).get("channels", {}).values():
            if "url_file" in channel:
                secret = node.root / channel["url_file"].lstrip("/")
                cluster.write(secret, f"{NO_WEBHOOK}\n")
                cluster.own(secret, 0o600, 0)
        self.copy_packages(node)
        cluster.enable(node.root, node.name)

    def _connect_second_addresses(self) -> None:
        """With a cable between the two mail servers, which lasts until one of them loses power."""
        ends = {
            self.switch.namespace_of(name): node["second_address"]
            for name, node in self.spec["nodes"].items()
            if "second_address" in node
        }
        if ends:
            here, there = ends
            ip_batch(here, f"link add eth1 type veth peer name eth1 netns {there}")
        for namespace, address in ends.items():
            ip_batch(namespace, f"addr add {address}/24 dev eth1", "link set eth1 up")
