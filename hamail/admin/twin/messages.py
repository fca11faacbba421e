"""The messages with which a spare is made a twin of the active node, the "original".

Released fields keep their names and their meaning.

A twin has the same packages, users and files as the original. A "job" is a cron job or a systemd timer, and its "guard"
is a test that lets it run only on the node that has the mail (see `jobs`).
"""

import stat
from enum import StrEnum
from typing import NamedTuple

from msgspec import Struct

from hamail.admin.ssh.single import Outcome, SingleRequest
from hamail.admin.sync.messages import Versions
from hamail.admin.twin.accounts import Account, Ageing

# The prefixes in the names of items that are no files, as in "package:rspamd".
PACKAGE = "package:"
USER = "user:"
UNIT = "unit:"
HOST = "host:"
MOUNT = "mount:"


class Scope(Struct, frozen=True, kw_only=True):
    """Which paths are compared. The active node decides this, so that both machines look at the same files."""

    storage: list[str] = []  # The mount points of all groups.
    mount: str = ""  # A job runs only while this is mounted. It is "" if jobs could belong to several groups.
    left_out: list[str] = []  # What moves with the mail, is replicated or is copied by sync.
    apart: list[str] = []  # The folders of data inside programs. Each is an item of its own.
    skipped: list[str] = []  # The patterns that sync.conf skips.
    addresses: list[str] = []  # The nodes' own addresses.
    credentials: list[str] = []  # The files in .ssh that jobs need. They are compared, although their folder is not.
    unnamed_keys: list[str] = []  # The keys among those that no job names. Only a person has them copied.
    of_stack: list[str] = []  # These serve a stack, and are compared although their names mark them as a machine's own.


class Item(Struct, frozen=True, kw_only=True):
    """A file or a whole folder that no package has brought, or that has been changed since."""

    digest: str = ""  # This is "" if it is missing.
    changed_s: float = 0  # The time of its newest file.
    size: int = 0
    is_folder: bool = False
    is_too_large: bool = False
    writer: str = ""  # The user of the service that can write there.
    unit: str = ""  # That service, if it is running.
    is_of_worker: bool = False  # True for the data of a service that waits for no client, such as fetchmail.
    doubt: str = ""  # Why only a person may have it copied, as with a credential that nothing names.
    is_unguarded_job: bool = False  # True for a job that would run on both servers.
    needs_guard_by_hand: bool = False  # True if hamail cannot add the guard itself.
    runs_at_boot: bool = False  # Such a job gets no guard, and may load a firewall.
    guards: list[str] = []  # For a package's setting, the cron files and drop-ins that guard the package's jobs.
    job_lines: list[int] = []  # The checksums of a job's lines.
    boot_lines: list[int] = []  # Those of them that run at boot. hamail 0.5.0 does not send them.


class File(NamedTuple):
    """A file, link or folder in an item."""

    path: str
    mode: int
    owner: str
    group: str
    size: int
    mtime_s: float
    # For a link, its target. For anything else, a space and the ACL follow if there is one, because the number of
    # fields is fixed by the releases that read them.
    digest: str

    @property
    def acl(self) -> str:
        return "" if stat.S_ISLNK(self.mode) else self.digest.partition(" ")[2]


class Network(Struct, frozen=True, kw_only=True):
    """What the rules of a firewall may depend on."""

    interfaces: list[str] = []
    addresses: list[str] = []  # Without the floating ones.
    ssh_ports: list[int] = []


class StackHost(Struct, frozen=True, kw_only=True):
    """What a stack needs from the machine on which it runs."""

    docker_version: str = ""  # This is "" if Docker does not tell it.
    architecture: str = ""
    bound: list[str] = []  # The files and folders that containers bind, and that do not move with them.


class Inventory(Outcome, Struct, frozen=True, kw_only=True):
    """The original's description of itself, with which a spare compares itself."""

    node: str = ""
    began_s: float = 0  # What has changed after this time may be missing.
    release: str = ""
    scope: Scope = Scope()
    packages: list[str] = []  # Those that were installed on purpose, and what they have brought along.
    installed: list[str] = []  # All packages.
    users: dict[str, Account] = {}
    passwords: dict[str, str] = {}  # Only their digests.
    administrators: list[str] = []  # Those who have a password. A new account does not get it.
    passwords_of_administrators: dict[str, str] = {}  # Like `passwords`.
    ageing: dict[str, Ageing] | None = None  # hamail 0.5.0 does not send it.
    groups: dict[str, int] = {}
    members: dict[str, list[str]] = {}  # The users in each group.
    units: list[str] = []  # The enabled ones.
    running: list[str] = []  # Those of them that run all the time.
    workers: list[str] = []  # Those of them that wait for no client, apart from those of the system.
    firewall: list[str] = []  # The units that load one.
    network: Network = Network()
    items: dict[str, Item] = {}
    places: list[File] = []  # A twin gets these folders and log files empty.
    hosts: dict[str, list[str]] = {}  # The addresses of the names in /etc/hosts.
    mounts: list[str] = []  # The network file systems that the settings name.
    dismissed: list[str] = []  # The differences that the administrator has accepted.
    stack: StackHost | None = None
    group_units: list[str] = []  # The units that hamail starts itself.
    not_enabled: list[str] = []  # The services that run although they do not start at boot.
    versions: Versions | None = None  # The history of each item, if it was asked for and is known.
    is_busy: bool = False  # True if it is not known because dpkg is at work.


class Piece(NamedTuple):
    """A part of a file, which begins at the byte offset `start`."""

    path: str
    start: int


class Question(Struct, frozen=True, kw_only=True):
    """A request to the original. `node` is the machine that asks."""

    node: str
    items: list[str] = []
    pieces: list[Piece] = []
    ports: list[int] = []
    with_history: bool = False
    scope: Scope | None = None  # An active node that asks sends its own.
    versions: Versions = {}  # The versions on which both servers agree.


class Health(Outcome, Struct, frozen=True, kw_only=True):
    why_changes_wait: str = ""  # For example, what the original fails to do for its users.
    holds_accounts: bool = False  # True if even the accounts of people wait.


class Listing(Outcome, Struct, frozen=True, kw_only=True):
    files: dict[str, list[File]] = {}  # By item. The folders above an item come first.


class Pieces(Outcome, Struct, frozen=True, kw_only=True):
    data: list[bytes] = []


class Passwords(Outcome, Struct, frozen=True, kw_only=True):
    hashes: dict[str, str] = {}


class Knocks(Outcome, Struct, frozen=True, kw_only=True):
    open_ports: list[int] = []  # The ports of the spare to which the original could connect.


class Remedy(StrEnum):
    """What can be done about a difference."""

    COPY = "copy"  # It is copied unless the administrator dismisses it.
    ASK = "ask"  # It is copied only if the administrator names it.
    MOVE = "move"  # A service writes there, so it should move with the mail.
    BY_HAND = "by-hand"


class Difference(Struct, frozen=True, kw_only=True):
    """One way in which a spare differs from the original."""

    name: str  # A path, or package:NAME, user:NAME, unit:NAME, host:NAME, mount:PATH, stack:WHAT or firewall.
    detail: str
    remedy: Remedy
    command: str = ""  # The command that moves it with the mail.
    is_seeded: bool = False  # True for a folder with data that a new machine gets once.
    is_change_of_spare: bool = False  # It is undone without a question if an installation has just made it.
    is_essential: bool = False  # True if a stack may not run with it. It stays listed even if it is dismissed.
    is_automatic: bool = False  # True for a change of the active node that automatic sync copies.
    goes_back: bool = False  # True for a change that the spare has made while it was active.
    is_urgent: bool = False  # True if an alert names it for as long as automatic sync leaves it.


class Order(Struct, frozen=True, kw_only=True):
    """A request to a server to copy or dismiss differences, for which it then asks the source."""

    group: str
    copy: list[str] = []
    dismiss: list[str] = []
    source: str = ""  # By default, this is the active node.
    is_automatic: bool = False  # True if all is to be copied that needs no question.


class Report(Outcome, Struct, frozen=True, kw_only=True):
    """The spare's answer to an Order."""

    differences: list[Difference] = []  # What remains after the order.
    warnings: list[str] = []
    is_postponed: bool = False  # True if changes wait for something that may end at any time, such as a run of dpkg.


INVENTORY = SingleRequest[Question, Inventory](b"twin inventory ")
LIST = SingleRequest[Question, Listing](b"twin list ")
READ = SingleRequest[Question, Pieces](b"twin read ")
PASSWORDS = SingleRequest[Question, Passwords](b"twin passwords ")
GUARD = SingleRequest[Question, Outcome](b"twin guard ")
KNOCK = SingleRequest[Question, Knocks](b"twin knock ")
DISMISS = SingleRequest[Question, Outcome](b"twin dismiss ")
AGREE = SingleRequest[Question, Outcome](b"twin agree ")
HEALTH = SingleRequest[Question, Health](b"twin health ")
SETTLE = SingleRequest[Order, Report](b"twin settle ")
