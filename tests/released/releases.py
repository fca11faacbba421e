"""The released versions of hamail. Every test of compatibility takes them from this table.

To add a release, add its row and these files. Only the newest release has the first two.

    VERSION-surface.json     the names that it offers; see surface.py
    VERSION-reads.json.xz    what its hamaild and its executor can read; see reads.py
    VERSION-nodes.tar.xz     the stored data of one of its clusters; see pack.py
    VERSION-mail.tar.xz      that cluster's mail disk and its repository of backups; see pack.py
    VERSION-disks.tar.xz     that disk with set-aside mail, and in the middle of a restore; see pack.py
    VERSION.jsonl.xz         logs with their results, if it has a new edition; see record.py
"""

import json
import lzma
import subprocess
import tarfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from hamail import __version__

FOLDER = Path(__file__).parent


@dataclass(frozen=True)
class Stored:
    """What the stored data holds beyond the status.json and situation.json in it."""

    last_entry: int  # the last one with a command
    maintenance_since: int  # the data is always saved during maintenance
    events: int  # up to the last entry
    revoked: tuple[str, ...] = ()  # nodes whose certificates the CA has revoked
    waiting: tuple[str, ...] = ()  # notification channels that have messages waiting


@dataclass(frozen=True)
class Release:
    version: str
    commit: str
    edition: int
    stored: Stored

    def __str__(self) -> str:
        return self.version

    def surface(self) -> dict[str, list[str]]:
        return json.loads((FOLDER / f"{self.version}-surface.json").read_bytes())

    def reads(self) -> dict[str, Any]:
        """Return the schema of what this release can read."""
        return json.loads(lzma.decompress((FOLDER / f"{self.version}-reads.json.xz").read_bytes()))

    @property
    def archive(self) -> Path:
        return FOLDER / f"{self.version}-nodes.tar.xz"

    def unpack(self, folder: Path) -> None:
        """Each node's /etc/hamail goes to NODE/etc, and its /var/lib/hamail to NODE/state."""
        _unpack(self.archive, folder)

    def unpack_mail(self, folder: Path) -> None:
        """The mail disk goes to `disk`, and the backups go to `repository`, beside its password and its lists."""
        _unpack(FOLDER / f"{self.version}-mail.tar.xz", folder)

    def unpack_disks(self, folder: Path) -> None:
        """`set-aside` and `unfinished` each get the files of a machine, with their owners. This needs root."""
        packed = (FOLDER / f"{self.version}-disks.tar.xz").read_bytes()
        subprocess.run(["tar", "-xpf", "-", "-C", folder], input=lzma.decompress(packed), check=True)

    def reported(self, document: str) -> dict[str, Any]:
        """The "status" or the "situation" of the stored cluster, as one of its nodes reported it."""
        with tarfile.open(self.archive) as archive:
            return json.load(archive.extractfile(f"{document}.json"))


def _unpack(packed: Path, folder: Path) -> None:
    with tarfile.open(packed) as archive:
        for member in archive:  # Python 3.11.2 of Debian 12 has no extraction filters.
            if member.isfile():
                file = folder / member.name
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_bytes(archive.extractfile(member).read())
                file.chmod(member.mode & 0o755)
            elif member.isdir():
                (folder / member.name).mkdir(parents=True, exist_ok=True)


RELEASES = (
    Release(
        "0.1.0",
        commit="3d0bdfb",
        edition=0,
        stored=Stored(last_entry=28, maintenance_since=25, events=18),
    ),
    Release(
        "0.2.0",
        commit="060f09be",
        edition=1,
        stored=Stored(last_entry=2066, maintenance_since=2063, events=72, revoked=("n5",), waiting=("chat",)),
    ),
    Release(
        "0.3.0",
        commit="f6bed05b",
        edition=2,
        stored=Stored(last_entry=2082, maintenance_since=2079, events=65, revoked=("n4", "n5"), waiting=("chat",)),
    ),
    Release(
        "0.4.0",
        commit="653ef0bb",
        edition=3,
        stored=Stored(last_entry=2167, maintenance_since=2164, events=117, revoked=("n4", "n5"), waiting=("chat",)),
    ),
    Release(
        "0.5.0",
        commit="7c8deca1",
        edition=4,
        stored=Stored(last_entry=2148, maintenance_since=2140, events=112, revoked=("n4", "n5"), waiting=("chat",)),
    ),
)
NEWEST = RELEASES[-1]  # the only release that this code runs beside
WITH_BACKUPS = RELEASES[2:]  # These also have jobs and sync.
WITH_SET_ASIDE_MAIL = RELEASES[3:]  # These also have an unfinished restore, and a service that moves with the mail.


def golden_logs(edition: int) -> Path:
    """They are named after the first release with that edition, or after the coming release if there is none."""
    version = next((r.version for r in RELEASES if r.edition == edition), __version__.partition(".dev")[0])
    return FOLDER / f"{version}.jsonl.xz"
