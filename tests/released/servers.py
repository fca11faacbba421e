"""What a release has written on a twin, on a far server and for a stack. record_servers.py records it in a lab.

An archive has the files of each machine under NODE/, with their usual paths, owners and links. n1 is active, so the
mail disk is n1/srv/mail. The cluster was in maintenance, and status.json and situation.json are n1's answers then.
Private keys, files with passwords, and the accounts' databases are left out.

Each list of mails has the user, folder, UID, flags, date of arrival and SHA-256 that an IMAP client has read.

VERSION-twin.tar.xz
    `init` has made a pair of the lab's profile `suite`, with a replicated MariaDB, and n2 has joined as a bare machine.
    /var/mail and /var/vmail/boxes have become links, and the folders of three services move with the mail.
    /opt/monitor is dismissed. Root's cron job and report.timer run only where the mail is. mails.json lists the mail.
    during-init.json has the unit that exists only while `init` runs.

VERSION-far.tar.xz
    The same pair, with the far server n4. Two users are new: Carol, and Dora, who has mdbox. mails.json lists the mail
    of the main site before the following events, and far-mails.json lists that of the far server after them.

    - During a takeover, Bob has deleted two mails. The merge has set them aside on the main site.
    - Alice has changed her Sieve script. The far server keeps both versions.
    - Alice has lost four mails of three folders, and Dora has lost one. The far server keeps them in folders of lost
      mail.
    - Carol has lost her whole mailbox. The far server keeps it as it was.
    - All losses in the folder Junk are accepted.

VERSION-stack.tar.xz
    `init` has made a pair of the lab's stack `several`, on Debian 13. Docker's data and the Compose project are on the
    mail disk, and the archive has all of that except the layers. mails.json lists Alice's mail.
"""

import json
import lzma
import subprocess
import tarfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

FOLDER = Path(__file__).parent


@dataclass(frozen=True)
class Servers:
    version: str
    kind: str

    def __str__(self) -> str:
        return f"{self.version}-{self.kind}"

    @property
    def archive(self) -> Path:
        return FOLDER / f"{self}.tar.xz"

    def unpack(self, folder: Path) -> None:
        """Each machine's root becomes `folder`/NODE. For root, the files keep the numbers of their owners."""
        packed = lzma.decompress(self.archive.read_bytes())
        subprocess.run(["tar", "-xpf", "-", "--numeric-owner", "-C", folder], input=packed, check=True)

    def document(self, name: str) -> Any:
        """Return one of the JSON files beside the machines, such as "status" or "mails"."""
        with tarfile.open(self.archive) as archive:
            return json.load(archive.extractfile(f"{name}.json"))


VERSIONS = ("0.5.0",)
TWINS = tuple(Servers(version, "twin") for version in VERSIONS)
FAR_COPIES = tuple(Servers(version, "far") for version in VERSIONS)
STACKS = tuple(Servers(version, "stack") for version in VERSIONS)
