"""Pack the stored data of a released cluster, without its private keys and secrets.

    python -m tests.released.pack FOLDER tests/released/VERSION-nodes.tar.xz

FOLDER has n1.tgz, n2.tgz and n3.tgz, each with /etc/hamail and /var/lib/hamail of a lab node that was saved during
maintenance. It also has status.json and situation.json, one node's answers to GET /v1/status and /v1/situation.
"""

import io
import re
import sys
import tarfile
from collections.abc import Iterator
from fnmatch import fnmatch
from pathlib import Path

PLACES = {"etc/hamail/": "etc", "var/lib/hamail/": "state"}
LEFT_OUT = ("*.key", "*/secrets/*", "*lock", "*.before-*")
PRIVATE_KEY = re.compile(rb"(?s)-----BEGIN ([A-Z ]*PRIVATE KEY)-----.*?-----END \1-----\n")  # node.pem has one too


def files(folder: Path) -> Iterator[tuple[str, int, bytes]]:
    """The name, mode and content of each file that is kept."""
    for name in ("status.json", "situation.json"):
        yield name, 0o644, (folder / name).read_bytes()
    for saved in folder.glob("*.tgz"):
        with tarfile.open(saved) as archive:
            for member in archive:
                if member.isfile() and not any(fnmatch(member.name, pattern) for pattern in LEFT_OUT):
                    (place,) = filter(member.name.startswith, PLACES)
                    name = f"{saved.stem}/{PLACES[place]}/{member.name.removeprefix(place)}"
                    yield name, member.mode, PRIVATE_KEY.sub(b"", archive.extractfile(member).read())


def pack(folder: Path, target: Path) -> None:
    with tarfile.open(target, "w:xz", preset=9) as archive:
        for name, mode, content in sorted(files(folder)):
            member = tarfile.TarInfo(name)
            member.mode, member.size = mode, len(content)
            archive.addfile(member, io.BytesIO(content))


if __name__ == "__main__":
    pack(*map(Path, sys.argv[1:]))
