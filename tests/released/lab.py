"""A lab that runs hamail 0.1.0, built from the git history, on the stored data of a cluster of that version."""

import shutil
import subprocess
import tarfile
import tempfile
import venv
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.lab import cluster, features
from tests.lab.image import PYTHONS, SOURCE, SUITE, Images
from tests.lab.lab import Lab, Missing, top_folder
from tests.lab.node import ENVIRONMENT, Node
from tests.lab.profile import Profile

COMMIT = "3d0bdfb"
DATA = Path(__file__).parent / "0.1.0-nodes.tar.xz"
NETWORK = 1  # the stored configuration has the addresses 10.88.1.x
NEW_PACKAGE = "/root/new.deb"
OLD_HAMAILCTL = "/opt/old/bin/python -I /opt/old/bin/hamailctl"  # a copy that the upgrade does not replace


def in_history() -> bool:
    """False in a shallow clone or an unpacked archive."""
    asked = subprocess.run(["git", "cat-file", "-e", COMMIT], cwd=SOURCE, check=False, capture_output=True)
    return asked.returncode == 0


class ReleasedImages(Images):
    def package(self) -> Path:
        return self._cached("package", [PYTHONS[SUITE], COMMIT], self._build_released)

    def _build_released(self, target: Path) -> None:
        archive = subprocess.run(["git", "archive", COMMIT], cwd=SOURCE, check=True, capture_output=True).stdout
        with tempfile.TemporaryDirectory() as source:
            subprocess.run(["tar", "-xC", source], input=archive, check=True)
            venv.create(f"{source}/.venv", with_pip=True)  # its build imports libraries that this version does not need
            python = f"{source}/.venv/bin/python"
            lists = ["-r", "requirements/run.txt", "-r", "requirements/build.txt"]
            subprocess.run([python, "-m", "pip", "install", "-q", "--no-compile", *lists], cwd=source, check=True)
            self._build_package(target, Path(source), python)


class ReleasedLab(Lab):
    def up(self, **options: Any) -> None:
        super().up(**options, hamail=False, furnish=self._restore_data)
        # The data was saved during maintenance, in which nothing starts.
        for node in self.nodes.values():
            node.run("until hamailctl status --json | grep -q '\"quorum\": *true'; do sleep 0.2; done", timeout_s=60)
        self.nodes["n2"].run("hamailctl maintenance off --yes", timeout_s=120)

    def build(self, profile: Profile | None = None, packages: Sequence[str] = ()) -> list[Path]:
        if lacks := features.missing(top_folder()):
            raise Missing(features.sentence(lacks))
        (self._new_package,) = Images(top_folder() / "images", self.say).package().glob("*.deb")
        return ReleasedImages(top_folder() / "images", self.say).layers(profile, packages)

    def _claim_number(self) -> int:
        """Another lab may have the same addresses: they only exist inside each lab's namespaces."""
        self.folder.mkdir(parents=True, exist_ok=True)
        self._save(number=NETWORK)
        return NETWORK

    def _restore_data(self, node: Node) -> None:
        with tarfile.open(DATA) as data:
            data.extractall(node.root / "root/data", filter="data")
        script = f"""cd /root/data/{node.name}
            cp etc/*.toml /etc/hamail
            cp -r state/. /var/lib/hamail
            chown -R hamail: /var/lib/hamail
            chmod -R go= /var/lib/hamail
            cp -a /usr/lib/hamail /opt/old"""
        subprocess.run(["chroot", node.root, "sh", "-ec", script], check=True, env=ENVIRONMENT)
        shutil.copyfile(self._new_package, node.root / NEW_PACKAGE.lstrip("/"))
        cluster.enable(node.root, node.name)
