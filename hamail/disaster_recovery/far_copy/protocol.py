"""Defines every request that the active node can send to a far server, with its arguments and its answer.

`SessionRequest[[arguments], answer]` gives the types. Released names and types must not change.

A far server is a distant machine with a copy of the mail. Its gate is the script that sshd runs for the cluster's key.
A far server must run hamail 0.6.0 or newer, which `link.greet` checks.
"""

from enum import Enum
from typing import Annotated, Any, NamedTuple

from msgspec import Meta, Struct

from hamail.admin.local_databases import Database
from hamail.admin.ssh.session import SessionRequest
from hamail.admin.sync.files import Entries
from hamail.admin.twin.accounts import Account, Ageing
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.jobs import FarFacts
from hamail.disaster_recovery.far_copy.history.format import Change, Hold, Number, ObjectName, State
from hamail.disaster_recovery.far_copy.history.messages import Heads, Part, Proposal, Receipt, Replaced, ReplacedQuery
from hamail.disaster_recovery.far_copy.readiness.messages import Expectation, Readiness
from hamail.pki.enrolment.messages import MailFolders
from hamail.services.docker.blueprint import Blueprint
from hamail.services.dovecot.mailboxes.users import User

PREFIX = b"hamail-far:"
ASK = "ask"  # The SSH command that makes the far server's gate run `server`.

CHUNK_BYTES = 4 << 20  # Dumps and queued mails are sent in pieces of about this size.
SHORT_BYTES = 1 << 20  # The size limit for answers that should be small.
LONG_S = 6 * 3600.0  # For requests that read the whole store, or load or dump a database.
# During a merge, the active node sends IS_SERVING at the first interval. The far server gives up after the second.
HEARTBEAT_S = 5.0
SILENCE_S = 45.0

Count = Annotated[int, Meta(ge=0, le=1 << 53)]


class FarPlan(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a far server must know to hold a group's mail, and to serve it alone."""

    cluster: str
    group: GroupSpec
    server: str
    addresses: list[str]  # Its public addresses.
    mounts: list[str]
    links: MailFolders
    files: Entries  # The folders above the mailboxes, and the few files that sync does not copy.
    packages: list[str]
    dovecot: str  # The version.
    places: list[str] = []  # What is copied from a plain disk at first. The copier names later places itself.
    docker: dict[str, Any] = {}  # The settings that its Docker needs for a stack.

    @property
    def is_plain(self) -> bool:
        return any(file_system.is_plain for file_system in GroupParts(self.group).file_systems)

    @property
    def is_stack(self) -> bool:
        return GroupParts(self.group).stack is not None

    @property
    def has_places(self) -> bool:
        return self.is_plain or self.is_stack

    @property
    def mail_disks(self) -> list[str]:
        """The mount points that are storage as a whole, which those of a single server or a stack are not."""
        return [] if self.has_places else self.mounts

    @property
    def owner(self) -> str:
        return f"{self.cluster}/{self.group.name}"


class StoreRecord(Struct, frozen=True, kw_only=True):
    """What the far server keeps beside the mail. Its times are Unix times by its own clock."""

    owner: str = ""  # The cluster and the group.
    turn: Count = 0  # This counts the reports, so that the copier notices a store that was set back.
    heard_ms: Count = 0  # When the main site has last reported.
    facts: FarFacts = FarFacts()
    handover: str = ""  # The ID of its request for a handover, while `far takeover` runs there.


class HandoverStage(Enum):
    PREPARING = "preparing"  # The main site serves, and the copy catches up.
    CLOSED = "closed"  # Its ports are closed, and the copy catches up again.
    READY = "ready"  # The far server has all mail but the queue, and may take over.
    MOVED = "moved"  # It has the queue too.
    FAILED = "failed"  # The main site serves again.


class HandoverProgress(Struct, frozen=True, kw_only=True):
    """How far the main site has come in a planned takeover."""

    id: str
    stage: HandoverStage = HandoverStage.PREPARING
    problem: str = ""
    # The far server fills these in.
    turn: Count = 0
    mails: Count = 0  # The mails that have moved to its queue.


class SystemUser(NamedTuple):
    account: Account
    password: str  # Its hash.
    ageing: Ageing | None = None  # None if the password never expires.


class DeliveryRules(NamedTuple):
    uid: int
    files: Entries  # The keys are names in the home, such as ".forward". A missing file has an empty entry.


class SystemUsers(Struct, frozen=True, kw_only=True):
    """The main site's accounts of people."""

    served: dict[str, SystemUser]  # Those whom Dovecot serves.
    names: list[str]  # All of them. Only an account that is missing here has been removed.
    rules: dict[str, DeliveryRules] = {}  # Those of each user whom Dovecot serves, including administrators.


class FileDigests(NamedTuple):
    """Digests of the times and sizes of a user's files."""

    logs: str = ""  # Dovecot's index logs and lists of UIDs.
    files: str = ""  # All other files and folders of the mailbox.
    sieve: str = ""  # The Sieve scripts and the subscriptions.


class SurveyedUser(NamedTuple):
    """One user of the far server, as it is reported at the start of each pass of a merge."""

    user: User  # Only the far server may use this. The active node looks the user up for itself.
    digests: FileDigests
    is_empty: bool  # True if the mailbox is a Maildir without any mail.


class MailId(NamedTuple):
    """Identifies a mail by its folder, its number in that folder, and its own GUID."""

    folder_guid: str
    uid: int
    guid: str


ChangedFlags = list[tuple[MailId, list[str]]]


class FlagChange(NamedTuple):
    """A flag or keyword that one side of a merge must set or remove."""

    flag: str
    is_set: bool
    mails: list[MailId]


class FarDeletions(Struct, frozen=True, kw_only=True):
    """What clients have deleted on the far server since its takeover."""

    mails: list[MailId] = []  # Those of the mails in the request that were expunged.
    folders: list[str] = []  # Their GUIDs.
    copy_age_ms: Count | None = None  # All mail that the main site had this long ago was copied.
    has_lost_new_mail: bool = False  # An expunged mail may then only have been moved.


class FarChanges(Struct, frozen=True, kw_only=True):
    """What has changed on the far server since its takeover, apart from the mail and folders of its users."""

    files: list[str] = []  # The files that a merge does not carry, such as password files, up to a limit.
    more_files: Count = 0
    databases: list[str] = []  # These may have changed.
    mail: dict[str, Count] = {}  # For each folder that belongs to no user, the number of new files of mail.
    scripts: dict[str, str] = {}  # A digest of each Sieve script that has changed, by its path.
    copy_age_ms: Count | None = None
    public: dict[str, Count] = {}  # For each public namespace, the number of new files of mail.
    takeover_s: Count = 0  # The Unix time of the takeover, after which the copies of these changes are named.


class Space(NamedTuple):
    needed: Count  # The bytes that some mails would take on a disk.
    spare: Count  # The bytes that the disk of their mailbox can take beside the reserve for new mail.


# Only the administrator's own login may send these.
CHECK = SessionRequest[[FarPlan], bool]("check", limit_s=LONG_S, answer_bytes_max=SHORT_BYTES)
ENROL = SessionRequest[[FarPlan, str], list[str]]("enrol", limit_s=LONG_S, answer_bytes_max=SHORT_BYTES)

# These keep the copy up to date.
BEGIN = SessionRequest[[], StoreRecord]("begin", answer_bytes_max=SHORT_BYTES)
REPORT = SessionRequest[[FarFacts, int], StoreRecord]("report", answer_bytes_max=SHORT_BYTES)
IS_SERVING = SessionRequest[[], bool]("is_serving", answer_bytes_max=SHORT_BYTES)
PREPARE = SessionRequest[[FarPlan], None]("prepare", answer_bytes_max=SHORT_BYTES)
WRITE_DUMP = SessionRequest[[int, bytes, Database | None], None](
    "write_dump", limit_s=LONG_S, answer_bytes_max=SHORT_BYTES
)
SYSTEM_USERS = SessionRequest[[SystemUsers], None]("system_users", limit_s=LONG_S, answer_bytes_max=SHORT_BYTES)
SYNC = SessionRequest[[bytes], bytes]("sync")
STAND_BY = SessionRequest[[], None]("stand_by", answer_bytes_max=SHORT_BYTES)
LEAVE = SessionRequest[[], None]("leave", answer_bytes_max=SHORT_BYTES)

# These give it a stack's containers. The first returns the IDs of the images that it lacks.
CONTAINERS = SessionRequest[[Blueprint], list[str]]("containers", limit_s=LONG_S, answer_bytes_max=SHORT_BYTES)
WRITE_IMAGE = SessionRequest[[int, bytes], None]("write_image", limit_s=LONG_S, answer_bytes_max=SHORT_BYTES)
LOAD_IMAGE = SessionRequest[[str], None]("load_image", limit_s=LONG_S, answer_bytes_max=SHORT_BYTES)

# These reach the history. `history.messages.Destination` describes them.
HEADS = SessionRequest[[], Heads]("heads")
ADMIT = SessionRequest[[list[str]], dict[str, str]]("admit")
FILES = SessionRequest[[str, Number, str], list[Change]]("files")
STATES = SessionRequest[[str, Number], list[State]]("states")
REPLACED = SessionRequest[[ReplacedQuery, Number], list[Replaced]]("replaced")
ATTACHMENTS = SessionRequest[[str, list[str]], list[Change]]("attachments")
READ = SessionRequest[[list[tuple[ObjectName, Number]]], list[bytes | None]]("read")
LACKS = SessionRequest[[list[ObjectName]], list[str]]("lacks")
PUT = SessionRequest[[list[Part]], None]("put")
COMMIT = SessionRequest[[list[Proposal]], list[Receipt]]("commit")

# This takes the main site's mount points, and whether they are plain disks. The answer is False if it has others.
HAS_STORAGE = SessionRequest[[list[str], bool], bool]("has_storage", answer_bytes_max=SHORT_BYTES)
# This has the far server of a single server move its store to the paths of the pair. Any other one ignores it.
GROW = SessionRequest[[FarPlan], None]("grow", limit_s=LONG_S, answer_bytes_max=SHORT_BYTES)

# This has the gate written again, which may date from before an upgrade.
RENEW_GATE = SessionRequest[[], None]("renew_gate", answer_bytes_max=SHORT_BYTES)

# This tells the far server of the accounts, so that it can open the suspended ones.
ACCOUNTS = SessionRequest[[dict[str, User], bool], None]("accounts", answer_bytes_max=SHORT_BYTES)

# The main site asks this before it copies or merges. hamail 0.5.0 uses the second name, so the two never work together.
DOVECOT_VERSION = SessionRequest[[], str]("dovecot_of_history", answer_bytes_max=SHORT_BYTES)
DOVECOT_VERSION_OF_0_5 = SessionRequest[[], str]("dovecot_version", answer_bytes_max=SHORT_BYTES)

# This tests whether the far server would serve.
TEST = SessionRequest[[Expectation], Readiness]("test", answer_bytes_max=16 * SHORT_BYTES)

# A planned takeover sends these in this order, at the far server's request.
HAND_OVER = SessionRequest[[HandoverProgress], StoreRecord]("hand_over", answer_bytes_max=SHORT_BYTES)
TAKE_QUEUE = SessionRequest[[dict[str, bytes]], None]("take_queue", answer_bytes_max=SHORT_BYTES)
END_QUEUE = SessionRequest[[], None]("end_queue", answer_bytes_max=SHORT_BYTES)

# A merge sends these in this order. ABANDON_MERGE ends one that has merged nothing yet.
SURVEY = SessionRequest[[], dict[str, SurveyedUser]]("survey", limit_s=LONG_S)
ABANDON_MERGE = SessionRequest[[], None]("abandon_merge", limit_s=LONG_S, answer_bytes_max=SHORT_BYTES)
FORGET_DELETED_FOLDERS = SessionRequest[[User], None]("forget_deleted_folders", answer_bytes_max=SHORT_BYTES)
CLOSE = SessionRequest[[], None]("close", answer_bytes_max=SHORT_BYTES)
KEEP_CHANGES = SessionRequest[[bool], str]("keep_changes", limit_s=LONG_S, answer_bytes_max=SHORT_BYTES)
HOLD_UNMERGED = SessionRequest[[dict[str, Count], list[str]], None]("hold_unmerged", answer_bytes_max=SHORT_BYTES)
GIVE_QUEUE = SessionRequest[[], dict[str, bytes]]("give_queue", answer_bytes_max=512 << 20)
DROP_QUEUE = SessionRequest[[list[str]], None]("drop_queue", answer_bytes_max=SHORT_BYTES)
RESUME = SessionRequest[[], None]("resume", limit_s=LONG_S, answer_bytes_max=SHORT_BYTES)

# A merge sends these for one user at a time. The first five change nothing.
LIST_USERS = SessionRequest[[], list[str]]("list_users", limit_s=LONG_S)
LIST_FOLDERS = SessionRequest[[str], dict[str, str]]("list_folders", limit_s=LONG_S)
DELETIONS = SessionRequest[[str, list[MailId], bool], FarDeletions]("deletions", limit_s=LONG_S)
CHANGED_FLAGS = SessionRequest[[str, list[MailId]], ChangedFlags | None]("changed_flags", limit_s=LONG_S)
COUNT_MAILS = SessionRequest[[str], Count]("count_mails", limit_s=LONG_S, answer_bytes_max=SHORT_BYTES)
RECORD = SessionRequest[[str], Number]("record", limit_s=LONG_S, answer_bytes_max=SHORT_BYTES)
DELETE = SessionRequest[[str, list[MailId], list[str]], None]("delete", limit_s=LONG_S, answer_bytes_max=SHORT_BYTES)
CHANGE_FLAGS = SessionRequest[[str, list[FlagChange]], None](
    "change_flags", limit_s=LONG_S, answer_bytes_max=SHORT_BYTES
)
TAG = SessionRequest[[str, list[MailId]], None]("tag", limit_s=LONG_S, answer_bytes_max=SHORT_BYTES)
PARK_UNREADABLE = SessionRequest[[str, list[MailId]], list[MailId]]("park_unreadable", limit_s=LONG_S)
UNPARK = SessionRequest[[str], None]("unpark", limit_s=LONG_S, answer_bytes_max=SHORT_BYTES)

# These serve a merge, and change nothing.
CHANGES = SessionRequest[[bool], FarChanges]("changes", limit_s=LONG_S)
SERVED_TIME = SessionRequest[[], int | None]("served_time")  # The Unix time that the takeover has gone back to.
SERVED_HOLDS = SessionRequest[[], dict[str, list[Hold]]]("served_holds")
SPACE = SessionRequest[[str, list[MailId]], Space]("space", limit_s=LONG_S, answer_bytes_max=SHORT_BYTES)

# This takes the main site's scripts and ACLs of a user, and returns what to remove of them.
FOLLOW_REMOVALS = SessionRequest[[str, dict[str, str], bool], list[tuple[str, str]]]("follow_removals")
