"""The layout of a backup, and the manifest that describes its contents.

Each mount point has a folder FOLDER, which only root can enter. Its subfolder TREE mirrors that file system, or of a
plain disk the places. The first mount point's FOLDER also has the manifest, cluster.toml and the database dumps. A
backup holds these folders under their real paths, together with /etc and some other files.
"""

from collections.abc import Mapping
from functools import cached_property
from pathlib import Path

from msgspec import Struct, field

from hamail.admin.mail_store.store import Store
from hamail.services.backup import snapshot_folder
from hamail.services.base.places import Places
from hamail.services.docker.blueprint import Blueprint
from hamail.services.dovecot.mailboxes.users import PublicFolders, User, printable
from hamail.services.mail.drops import NOBODY, Amount, Tally
from hamail.services.mail.user_listing import describe_problem

FOLDER = snapshot_folder.FOLDER
TREE = snapshot_folder.TREE
MANIFEST = "manifest.json"
CONFIGURATION = "cluster.toml"
DUMPS = "databases"
EDITION = 1  # This grows when an older hamail could no longer restore a backup.


def translated(path: Path, moves: Mapping[str, str]) -> Path:
    """Return what a path becomes if each folder in `moves` is renamed."""
    for folder in (path, *path.parents) if moves else ():
        if str(folder) in moves:
            return moves[str(folder)] / path.relative_to(folder)
    return path


class Dump(Struct, frozen=True, kw_only=True):
    """A database dump in a backup."""

    resource: str
    agent: str
    file: str  # The file's name in DUMPS.
    sha256: str
    parameters: dict[str, str] = {}  # They select the server, as in its resource.
    # Where the database lives: "replicated" by hamail, on the "storage" under another agent, or on each "node".
    place: str = "replicated"

    @property
    def kind(self) -> str:
        return self.agent.rpartition(":")[2]


class SavedService(Struct, kw_only=True):
    """Another service of the group, whose folders are in the tree."""

    units: list[str] = []
    places: dict[str, str] = {}  # The real path of each folder's place on the storage.
    is_consistent: bool = True  # True if all of its files are from the same instant.


class SavedStack(Struct, kw_only=True):
    """A mail server in containers, whose volumes and projects are the places of the backup."""

    is_single: bool = False
    blueprint: Blueprint = Blueprint()
    mail_folders: list[str] = []  # The real paths of the volumes and bound folders that hold users' mail.
    data: dict[str, SavedService] = {}  # The other writable folders, by the names of their containers.

    def data_folders(self) -> list[str]:
        return [place for service in self.data.values() for place in service.places.values()]


class Manifest(Struct, kw_only=True, dict=True):
    """Describes what one backup holds and what it lacks. It is saved in the backup as MANIFEST."""

    edition: int = EDITION
    cluster: str
    group: str
    mounts: list[str]
    places: list[str] | None = None  # What the trees hold, unless that is all of each mount point.
    # The former path of each place that has moved since the backup. Only `relocation` fills this, after reading.
    moved_from: dict[str, str] = {}
    users: dict[str, User] = {}
    public: dict[str, PublicFolders] = {}
    # What the snapshot holds, for each name in `users` and `public`, and for NOBODY. Backups of 0.3.0 have no counts.
    amounts: dict[str, Amount] = {}
    total: Tally | None = None  # A mailbox with several names counts once.
    mbox_mails: dict[str, int] = {}  # This saves the next census from reading unchanged mbox files.
    # The mail that Dovecot serves and the backup lacks, as sentences for each user, public namespace or NOBODY.
    # All other mail can be restored, so the backup can still be good.
    lacking: dict[str, list[str]] = {}
    dumps: list[Dump] = []
    services: dict[str, SavedService] = {}  # By their titles.
    local_services: dict[str, SavedService] = {}  # Those of a single server. Their folders are among `files`.
    stack: SavedStack | None = None
    queues: list[str] = []  # The real paths of Postfix's queues. Only their deferred and held mail is in the tree.
    files: list[str] = []  # What was backed up from the node's own disk, such as /etc.
    settings: list[str] = []  # The mail services' own files among those, which a bare machine gets.
    packages: list[str] = []  # The Debian packages of the mail services.
    # The users whose mail changed without a pause, so that their copy may lack a mail.
    busy_users: list[str] = field(default_factory=list, name="restless")
    omitted: list[str] = []  # The paths that the tree lacks, because they are too deep or on another file system.
    outside: dict[str, str] = {}  # The users who have no mail on the storage and are left out, and where theirs is.
    listing_problem: str = ""  # Why Dovecot could not list its users, who were then found by their mailboxes.
    problems: list[str] = []  # The parts that have failed. A backup with problems is not good.

    @classmethod
    def of(cls, store: Store) -> "Manifest":
        """Return a manifest that lists nothing yet."""
        places = [str(place) for place in store.places] if store.has_places else None
        mounts = [str(mount) for mount in store.mounts]
        stack = SavedStack(is_single=store.is_plain) if store.is_stack else None
        return cls(cluster=store.cluster, group=store.group.name, mounts=mounts, places=places, stack=stack)

    @property
    def is_plain(self) -> bool:
        """True for the backup of a single server."""
        return self.stack.is_single if self.stack else self.places is not None

    @cached_property
    def storage(self) -> Places:
        """The real paths that the trees hold."""
        return Places(self.mounts if self.places is None else self.places)

    def describe_place(self, name: str, path: str) -> str:
        """Return the warning that the mail of `name` (which may be "") in `path` is not backed up."""
        whose = f" of {name}" if name else ""
        if self.is_plain:
            return (
                f"The mail{whose} in {path} is not backed up, because it is outside the mail folders on the group's "
                "disks. If it is on another file system, add a hamail:filesystem resource for its mount point. "
                "Otherwise, add that path to the backup's parameter also."
            )
        return (
            f"The mail{whose} in {path} is not backed up, because it is not on the storage. Add that path to the "
            "backup's parameter also, or move the mail. hamailctl storage adopt moves whole mailboxes."
        )

    def mailboxes(self) -> dict[str, User]:
        """Return the users, and the public namespaces as if they were users."""
        return self.users | {name: folders.owner for name, folders in self.public.items()}

    def all_services(self) -> dict[str, SavedService]:
        """Return the data in the trees that is no mail, and must be from one instant."""
        return self.services | (self.stack.data if self.stack else {})

    def amounts_for_drops(self) -> dict[str, Amount]:
        """Return `amounts` with the public folders as mail of NOBODY, so that they do not count as users."""
        others = [amount for name, amount in self.amounts.items() if name not in self.users]
        rest = Amount(sum(amount.mails for amount in others), sum(amount.size_bytes for amount in others))
        return {name: self.amounts[name] for name in self.users} | {NOBODY: rest}

    def note_lacking(self, name: str, sentence: str) -> None:
        sentences = self.lacking.setdefault(name, [])
        if sentence not in sentences:
            sentences.append(sentence)

    def note_unread(self, path_in_backup: str | Path) -> bool:
        """Note a file of a mailbox that could not be read. Return False for any other file."""
        owner = self.owner_of(Path(path_in_backup))
        if owner:
            name, real_path = owner
            self.note_lacking(name, f"The mail of {name} in {real_path} is not backed up, because it cannot be read.")
        return owner is not None

    def owner_of(self, path_in_backup: Path) -> tuple[str, str] | None:
        """Return the name of the mailbox that a path of the backup belongs to, and its printable real path."""
        for name, user in self.mailboxes().items():
            for user_path in user.paths:
                if path_in_backup.is_relative_to(self.in_backup(user_path)):
                    return name, printable(str(user_path / path_in_backup.relative_to(self.in_backup(user_path))))
        return None

    def all_lacking(self) -> list[str]:
        all_sentences = [sentence for sentences in self.lacking.values() for sentence in sentences]
        # A manifest of hamail 0.3.0 has no sentences, but only `outside`.
        all_sentences += [self.describe_place(name, path) for name, path in self.outside.items()]
        return list(dict.fromkeys(all_sentences))

    def in_tree(self, path: str | Path) -> Path | None:
        """Return the path in the backup of a real path on the storage, or None if it lies elsewhere."""
        if not self.storage.holds(path):
            return None
        saved = translated(Path(path), self.moved_from)
        innermost = max(filter(saved.is_relative_to, self.mounts), key=len, default=None)
        return Path(innermost, FOLDER, TREE, saved.relative_to(innermost)) if innermost else None

    def in_backup(self, path: str | Path) -> Path:
        """Return the path in the backup of any real path."""
        return self.in_tree(path) or Path(path)

    def dumps_folder(self, root: Path = Path("/")) -> Path:
        """Return the folder of the dumps in the backup, or below the `root` into which it was unpacked."""
        return root / Path(self.mounts[0], FOLDER, DUMPS).relative_to("/")

    def warnings(self) -> list[str]:
        """Describe what a good backup may still lack."""
        warnings = []
        for user in self.busy_users:
            warnings.append(f"The mail of {user} changed without a pause, so its copy may lack a mail.")
        warnings += self.all_lacking()
        if self.listing_problem:
            warnings.append(f"{describe_problem(self.listing_problem)}. All mail on the storage is in the backup.")
        for path in self.omitted:
            warnings.append(f"{path!r} was left out, because it is nested too deeply or is another file system.")
        return warnings
