"""The layout of a backup, and the manifest that describes its contents.

Each mount point has a folder FOLDER, which only root can enter. Its subfolder TREE mirrors that file system. The first
mount point's FOLDER also has the manifest, cluster.toml and the database dumps. A backup holds these folders under
their real paths, together with /etc and some other files.
"""

from pathlib import Path

from msgspec import Struct

from hamail.admin.mail_store.users import User
from hamail.services.backup import snapshot_folder

FOLDER = snapshot_folder.FOLDER
TREE = snapshot_folder.TREE
MANIFEST = "manifest.json"
CONFIGURATION = "cluster.toml"
DUMPS = "databases"
EDITION = 1  # This grows when an older hamail could no longer restore a backup.


class Dump(Struct, frozen=True, kw_only=True):
    resource: str
    agent: str
    file: str  # The file's name in DUMPS.
    sha256: str
    parameters: dict[str, str] = {}  # They select the server, as in its resource.
    # "replicated" by hamail, on the "storage" under another agent, or on each "node" for itself.
    place: str = "replicated"

    @property
    def kind(self) -> str:
        return self.agent.rpartition(":")[2]


class Manifest(Struct, kw_only=True):
    edition: int = EDITION
    cluster: str
    group: str
    mounts: list[str]
    users: dict[str, User] = {}
    dumps: list[Dump] = []
    queues: list[str] = []  # The real paths of Postfix's queues. Only their deferred and held mail is in the tree.
    files: list[str] = []  # What was backed up from the node's own disk, such as /etc.
    settings: list[str] = []  # The mail services' own files among those, which a bare machine gets.
    packages: list[str] = []  # The Debian packages of the mail services.
    restless: list[str] = []  # The users whose mail changed without a pause, so that their copy may lack a mail.
    omitted: list[str] = []  # The paths that the tree lacks, because they are too deep or on another file system.
    outside: dict[str, str] = {}  # The users who have no mail on the storage and are left out, and where theirs is.
    problems: list[str] = []  # The parts that have failed. A backup with problems is not good.

    def in_tree(self, path: str | Path) -> Path | None:
        """Return the path in the backup of a real path on the storage, or None if it lies elsewhere."""
        mount = max((mount for mount in self.mounts if Path(path).is_relative_to(mount)), key=len, default=None)
        return Path(mount, FOLDER, TREE, Path(path).relative_to(mount)) if mount else None
