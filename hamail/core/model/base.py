"""The names and small types that all parts of hamail share, including the executor and the agents."""

import re
from enum import StrEnum
from typing import Annotated, TypeAlias

from msgspec import Meta, Struct

MINUTE_MS = 60_000
DAY_MS = 86_400_000

# These aliases of plain types make signatures easier to read. Unlike classes, they cost nothing at run time.
NodeName: TypeAlias = str
GroupName: TypeAlias = str
ResourceName: TypeAlias = str
DeviceName: TypeAlias = str
RequestId: TypeAlias = str
LogIndex: TypeAlias = int
# The number of one node's period of owning a group: the index of the log entry that gave the group to that node, or 0
# if the group has never had an owner.
Epoch: TypeAlias = int
# The lowest epoch (number of a period of ownership) that `hamailctl takeover` can use. Ordinary epochs are log indexes,
# and stay below this value. A manual takeover works without the log, so it uses the Unix time in milliseconds as its
# epoch.
FIRST_MANUAL_EPOCH: Epoch = 10**12

NAME_PATTERN = r"[a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?"  # Valid names of clusters, nodes, groups, resources and devices.
KEY_GROUP = "hamail-keys"  # This Unix group may read the node's private key. Only hamaild is a member.
CERTIFICATE_URI = "hamail://{cluster}/{node}"  # The only name in a node's certificate; it identifies the node.
# The URI that identifies a node in its database certificate. `serial` is the serial number of the node's main
# certificate, because the two certificates are renewed together.
DATABASE_URI = "hamail-database://{cluster}/{node}/{serial:x}"
DATABASE_KEY_FILE = "database.pem"  # The database certificate and key, kept beside the node's certificate.
# The URI that identifies the CA service in its certificate. It differs from the URI of every node.
ISSUER_URI = "hamail-issuer://{cluster}"


# The number of random low bits in a certificate's serial number. The high bits increase with each certificate, so a
# single threshold can revoke all of a node's earlier certificates. The start date cannot serve as that threshold: all
# certificates are valid from 1970, so that a machine with a stopped clock can still join.
SERIAL_RANDOM_BITS = 64
# The number of high bits, which hold the increasing part.
SERIAL_NUMBER_BITS = 40


def certificate_serial(number: int, random: int) -> int:
    """Build a certificate's serial. `number` is the issue time in Unix seconds, and must grow with each certificate."""
    assert 0 < number < 1 << SERIAL_NUMBER_BITS and 0 <= random < 1 << SERIAL_RANDOM_BITS
    return number << SERIAL_RANDOM_BITS | random


def serial_issue_number(serial: int) -> int:
    """Return the increasing high part of a certificate's serial number, or 0 for a serial in the old format.

    A serial in the old format has 159 random bits, so there is a chance of 1 in 2^55 that it is mistaken for the new
    format.
    """
    number = serial >> SERIAL_RANDOM_BITS
    return number if number < 1 << SERIAL_NUMBER_BITS else 0


# An edition is a version of the rules by which log entries are applied.
#
# Every start of hamaild replays entries, so the result of an entry must never change. If you change what a command
# does, raise EDITION and keep the old result for the earlier editions: `Transaction.edition` is the one in force. A
# cluster switches to a new edition with a log entry, once every node knows that edition.

# The release that introduced each version ("edition") of the log's rules, indexed by edition.
RELEASES = ("0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0")
EDITION = 5
# A version of the rules for applying log entries. The upper limit makes decoding fail if an entry names a version that
# this node does not know.
Edition: TypeAlias = Annotated[int, Meta(ge=0, le=EDITION)]
# The oldest release that this code runs beside, which is the newest one that was published, and its edition. Older
# editions are only replayed.
OLDEST_RELEASE = "0.5.0"
OLDEST_EDITION = 4


def is_older_version(version: str, release: str) -> bool:
    """True if a version such as "0.4.0~dev0" is older than the release. A version without digits is not."""

    def numbers(text: str) -> list[int]:
        return [int(number) for number in re.findall(r"\d{1,9}", text)[:3]]

    return [] < numbers(version) < numbers(release)


class Incarnation(Struct, frozen=True):
    """Identifies one run of a node. A reboot or an executor restart begins a new run; a hamaild restart does not."""

    boot_id: str
    executor_id: str  # The executor's id, as "BOOT/PROCESS". Entries of hamail 0.1.0 have only the process part.

    @property
    def boot_token(self) -> str:
        """Return an id of the node's current boot, which changes when the node loses power or reboots.

        `boot_id` cannot serve for this, because a container shares it with its host.
        """
        return self.executor_id.partition("/")[0]


class Evidence(StrEnum):
    """The kinds of proof that a group's former owner no longer runs the group."""

    NEVER_OWNED = "never owned"
    RELEASED = "released"  # The owner reported a verified stop.
    FENCED = "fenced"
    CONFIRMED = "confirmed by hand"
    EXPIRED = "promises expired"
    REJOINED = "rejoined clean"  # The owner has restarted, removed the group's leftovers and joined the cluster again.


class Milestone(StrEnum):
    """The steps of a switchover or failover whose times are recorded."""

    DETECTED = "detected"
    DECIDED = "decided"
    STOPPED = "stopped"
    FENCED = "fenced"
    GRANTED = "granted"
    STORAGE = "storage"  # The storage is up on the new owner.
    SERVICES = "services"  # The services are up on the new owner.
    ADDRESS = "address"  # The floating address is up on the new owner.
    ANSWERED = "first answer"
    DONE = "done"
