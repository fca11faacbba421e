"""The facts that root collects about one machine for `hamailctl doctor`.

Only these fields are collected, and none holds a secret. No decision about the cluster depends on the facts. They are
sent to other nodes, so the length of every list is limited.
"""

from collections.abc import Mapping
from typing import TypeVar

import msgspec
from msgspec import UNSET, Struct, UnsetType

from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.reason import Reason

FILES_MAX = 300  # At most this many digests of configuration files are sent.
LINES_MAX = 20  # Each list of findings that is sent has at most this many lines.
DKIM_KEYS_MAX = 20
TEXT_CHARS_MAX = 500  # The maximum length of one setting's value.
CERTIFICATE_BYTES_MAX = 6000
# The size limit for one machine's facts, so that they do not delay the heartbeats on the same link.
FACTS_BYTES_MAX = 40 << 10
STATE_FOLDER = "/var/lib/hamail"
# A unit's state in `MachineFacts.units` starts with this prefix if the query to systemd failed. The error follows the
# prefix. Do not reword the prefix, because nodes with other versions of hamail send it too.
UNIT_UNKNOWN = "unknown: "


def underlying_drbd_devices(group: GroupSpec, name: str) -> set[str]:
    """Return the devices of the hamail:drbd resources that the resource `name` depends on, directly or not."""
    names = {name}
    for _ in group.resources:
        names |= {dependency for resource in group.resources if resource.name in names for dependency in resource.after}
    return {
        disk.parameters.get("device", "")
        for disk in group.resources
        if disk.name in names and disk.agent == "hamail:drbd"
    }


class Account(Struct, frozen=True, kw_only=True):
    uid: int
    gid: int


class ProgramFacts(Struct, frozen=True, kw_only=True):
    """The relevant settings of Postfix or Dovecot. `problem` is set if they cannot be read."""

    settings: dict[str, str] = {}
    problem: str = ""


class CertificateFacts(Struct, frozen=True, kw_only=True):
    """The first certificate (DER) in the file that a service is configured with. Private keys are never included."""

    path: str
    der: bytes = b""
    problem: str = ""


class StorageFacts(Struct, frozen=True, kw_only=True):
    """A file system that a group mounts, as this machine sees it.

    `bare` describes the mount point while nothing is mounted on it: immutable, unwritable, open, filled or missing.
    While something is mounted, `bare` is "hidden". A file system on a DRBD secondary cannot be read, but counts as
    `present`.
    """

    directory: str
    device: str
    present: bool = False
    size_bytes: int = 0
    uuid: str = ""
    fstype: str = ""
    mounted: bool = False
    bare: str = "hidden"
    problem: str = ""


class DkimKey(Struct, frozen=True, kw_only=True):
    """The public half of one of this machine's DKIM keys, as DNS publishes it (DER in base64)."""

    domain: str
    selector: str
    public: str = ""
    problem: str = ""


class UpgradeFacts(Struct, frozen=True, kw_only=True):
    """The machine's settings for unattended upgrades."""

    automatic: bool = False  # True if packages are upgraded unattended.
    timer: str = ""  # When unattended upgrades run, as a systemd calendar expression.
    reboots: str = ""  # When the machine reboots after an upgrade: "now", a time of day, or "" for never.


class SetupProblem(Struct, frozen=True, kw_only=True):
    text: str
    remedy: str
    unsafe: bool = False


class DrbdFacts(Struct, frozen=True, kw_only=True):
    """The state of a DRBD resource, in DRBD's own terms. `connection` is empty if the resource is not up."""

    addresses: tuple[str, ...] = ()  # The addresses of both ends, from the resource file.
    connection: str = ""
    disk: str = ""
    peer_disk: str = ""
    frozen: bool = False


class CopyFacts(Struct, frozen=True, kw_only=True):
    """The set-up of a replicated resource on this machine. `problem` is set if it cannot be read."""

    version: str = ""
    mistakes: tuple[SetupProblem, ...] = ()
    drbd: DrbdFacts | None = None
    problem: str = ""


class MachineFacts(Struct, frozen=True, kw_only=True):
    hostname: str = ""
    virtual: str = ""  # The hypervisor's name, "none" on real hardware, or "" if unknown.
    networks: dict[str, tuple[str, ...]] = {}  # Each interface's addresses, with their prefix lengths.
    users: dict[str, Account] = {}
    groups: dict[str, int] = {}
    postfix: ProgramFacts | None = None  # None if Postfix is not installed.
    dovecot: ProgramFacts | None = None
    programs: dict[str, ProgramFacts] | UnsetType = UNSET  # The settings of other mail programs, and of backups.
    certificates: dict[str, CertificateFacts] = {}  # The certificate of each mail service. The key is "SMTP" or "IMAP".
    # The digest of each configuration file. If a file is not world-readable, its digest is cut to two bytes.
    files: dict[str, str] = {}
    # How many configuration files are missing from `files` because of FILES_MAX.
    files_left_out: int = 0
    # Each file system that a group mounts, by "group/resource".
    storage: dict[str, StorageFacts] = {}
    unprotected: tuple[str, ...] = ()  # The mount points whose owner could replace hamail's folders in them.
    units: dict[str, str] = {}  # Each unit's state according to systemd, such as enabled or disabled.
    rivals: tuple[str, ...] = ()  # Warnings about other software that might manage a group's address or file system.
    upgrades: UpgradeFacts | None = None  # None if unknown.
    fstab: tuple[str, ...] = ()  # The lines of fstab that name a device or mount point of a group.
    dkim: tuple[DkimKey, ...] = ()
    dropping: tuple[str, ...] = ()  # The interfaces on which systemd-networkd removes addresses that it has not set.
    hoster: str = ""  # The hosting provider according to the firmware (azure, aws, hetzner, ...); "" if unknown.
    boot_modules: tuple[str, ...] = ()  # The watchdog drivers that are configured to load at boot.
    lacks_nft: bool = False  # True if the program nft, which a drain needs, is not installed.
    sleeps: tuple[str, ...] | None = None  # The systemctl commands that would suspend the machine; None if unknown.
    hides_processes: bool | None = None  # True if users cannot see each other's processes; None if unknown.
    copies: dict[str, CopyFacts] = {}  # Each replicated resource's set-up, by "group/resource".
    # The DRBD devices on which each resource is stored. The key is "group/resource", or STATE_FOLDER for hamail's own
    # state directory.
    on_drbd: dict[str, tuple[str, ...]] = {}
    problems: tuple[str, ...] = ()  # What could not be inspected, and why.

    def program(self, name: str) -> ProgramFacts | None:
        """Return the settings of the named mail program, such as Postfix, or None if it is not installed."""
        return {"postfix": self.postfix, "dovecot": self.dovecot, **(self.programs or {})}.get(name)


# The key in `ProgramFacts.settings` that holds a JSON analysis ("survey") of the node's Postfix or Dovecot.
SURVEY_KEY = "hamail_survey"
PATHS_MAX = 30
T = TypeVar("T")


class SmtpClientFacts(Struct, frozen=True, kw_only=True):
    """An SMTP client that is defined in Postfix's master.cf.

    `bound` has the client's source address for each address family that it uses, or "" where no source address is set.
    """

    name: str
    bound: dict[int, str]
    # True if Postfix insists on the configured source address, instead of falling back to another address.
    enforced: bool
    outside: bool = True  # True if this client sends mail to the outside.
    local: bool = False  # True if this client sends mail to a local filter.


class PostfixSurvey(Struct, frozen=True, kw_only=True):
    """Where one Postfix instance keeps its queue, and how it listens and sends."""

    folder: str = "/etc/postfix"
    queue: str  # The queue's folder, with symbolic links resolved.
    stored: bool = False  # True if the queue is on the group's storage.
    interfaces: str
    reachable: bool  # True if mail can come in from outside, directly or through a proxy.
    bound: tuple[str, ...] = ()  # The listeners bound to an address that only one of the mail servers has.
    senders: tuple[SmtpClientFacts, ...] = ()
    peers: dict[str, bool] = {}  # Whether each local filter or socket that Postfix uses exists.


class DovecotSurvey(Struct, frozen=True, kw_only=True):
    """Where Dovecot keeps mail on one node, and how it listens. Each list has at most PATHS_MAX paths."""

    stored: tuple[str, ...] = ()  # The mail folders that resolve to the group's storage.
    outside: tuple[str, ...] = ()  # The mail folders that resolve to a place outside the group's storage.
    # The folders outside the group's storage that Dovecot does not use; True if the folder contains mail.
    unread: dict[str, bool] = {}
    # The symbolic links that point to the group's storage. Links of system users are not included.
    links: dict[str, str] = {}
    needed: tuple[str, ...] = ()  # The symbolic links through which Dovecot reaches mail.
    obstacles: tuple[Reason, ...] = ()
    # Why the lists of mail folders may be incomplete, if a reason is known.
    unknown: Reason | None = None
    # False if a Dovecot user database could not be listed, which is always the case on the spare node.
    listed: bool = True
    people: dict[str, str] = {}  # The "uid:gid" of each system user who has mail.
    rules: dict[str, str] = {}  # The digests of ~/.forward and similar files.
    bound: tuple[str, ...] = ()  # The addresses to which individual listeners are bound.
    proxied: bool = False  # True if a listener expects HAProxy's PROXY header.
    # The host name that Dovecot writes into lock files; empty if Dovecot uses the machine's own host name.
    lock_name: str = ""
    syncs_mbox: bool | None = None  # Whether Dovecot syncs its mbox files; None if it uses no mbox.
    # The settings that keep Dovecot's replicator at work; None if the node's hamail does not report them.
    replication: tuple[str, ...] | None = None
    unknown_format: str = ""  # A file of Dovecot on the storage whose format has a version that hamail does not know.


def pack_survey(survey: DovecotSurvey | list[PostfixSurvey]) -> dict[str, str]:
    return {SURVEY_KEY: msgspec.json.encode(survey).decode()}


def unpack_survey(settings: Mapping[str, str], kind: type[T]) -> T | None:
    try:
        return msgspec.json.decode(settings.get(SURVEY_KEY, ""), type=kind)
    except msgspec.DecodeError:
        return None
