"""The layout of a backup, and the manifest that describes its contents.

Each mount point has a folder FOLDER, which only root can enter. Its subfolder TREE mirrors that file system. The first
mount point's FOLDER also has the manifest, cluster.toml and the database dumps. A backup holds these folders under
their real paths, together with /etc and some other files.
"""

from pathlib import Path

from msgspec import Struct

FOLDER = ".hamail-backup"
TREE = "tree"
MANIFEST = "manifest.json"
CONFIGURATION = "cluster.toml"
DUMPS = "databases"
EDITION = 1  # This grows when an older hamail could no longer restore a backup.


class User(Struct, frozen=True, kw_only=True):
    """What Dovecot needs to read a user's mail without the user database."""

    uid: int
    gid: int
    home: str
    paths: list[str]  # The real paths of the user's mail, indexes and Sieve scripts.
    # The namespaces with the user's own mail, the inbox's first. The settings have their names from Dovecot 2.4, so
    # that either version can read the backup, and their paths have no variables or symbolic links.
    namespaces: list[dict[str, str]] = []
    ignored: list[str] = []  # The prefixes of the folders that are not the user's own, such as virtual ones.
    keys: list[str] = []  # The real paths of the key files that decrypt the mail.
    settings: dict[str, str] = {}  # What applies to all namespaces, such as the path of the attachments.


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
