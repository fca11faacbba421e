"""Hidden steps for docs/guides/databases.md."""

import shutil
from pathlib import Path

from tests.cluster.world import BUILD
from tests.lab import apt, debian
from tests.lab.image import ARCHIVES
from tests.manual.reader import Reader

PACKAGES = ("postgresql", "mariadb-server")
INSTALL_S = 900
# The package offers to upgrade the PostgreSQL cluster, and the default answer is No.
INSTALL = f"""set -e
DEBIAN_FRONTEND=noninteractive apt-get -qy --no-install-recommends -o Dpkg::Options::=--force-unsafe-io \
    -o Dpkg::Options::=--force-confold install {ARCHIVES}-13/*.deb
rm -r {ARCHIVES}-13
"""


def archives(root: Path) -> Path:
    """Debian 13's database servers, with everything that they need on the system in `root`."""
    kept = BUILD / "packages-databases-trixie"
    if not kept.is_dir():
        work = kept.with_suffix(".partial")
        shutil.rmtree(work, ignore_errors=True)
        apt.update(work, debian.TRIXIE)
        (work / "files").mkdir()
        apt.download(work, root, PACKAGES, work / "files")
        shutil.move(work / "files", kept)
        shutil.rmtree(work)
    return kept


def upgrade(reader: Reader, name: str) -> None:
    """Stands in for the upgrade of the whole server. hamail, Postfix and Dovecot stay those of Debian 12."""
    node = reader.lab.nodes[name]
    shutil.copytree(archives(node.root), node.root / f"{ARCHIVES}-13".lstrip("/"))
    print(node.run(INSTALL, timeout_s=INSTALL_S).stdout, file=reader.transcript)
