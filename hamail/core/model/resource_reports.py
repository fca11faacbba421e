"""What agents report about their resources, and what the agent of a replicated resource receives from the log.

The agent server loads this module, so it must not import the types of the configuration or of the state.

An agent is the program that starts, stops and monitors one resource. A replica, or copy, is a node's own instance of a
replicated disk or database. To promote a replica is to make it the primary, which takes the writes.
"""

from collections.abc import Mapping
from enum import StrEnum

from msgspec import UNSET, Struct, UnsetType

from hamail.core.model.base import NodeName, ResourceName
from hamail.core.model.unfinished_work import UnfinishedWork


class Role(StrEnum):
    PRIMARY = "primary"
    COPY = "copy"
    STOPPED = "stopped"
    FAILED = "failed"


class Data(StrEnum):
    """The condition of a replica's data, as its agent sees it. Only the Raft log records whether it is up to date."""

    WHOLE = "whole"  # The data is complete and consistent.
    STALE = "stale"  # The data is consistent but known to lack writes, and is promoted only by force.
    PARTIAL = "partial"  # The data is missing, half copied or damaged, and is never promoted.
    DIVERGED = "diverged"  # The data has writes that the primary lacks, or is unrelated. It needs a full resync.


class Link(StrEnum):
    """The state of replication to another node, as the primary sees it."""

    # The replica has every acknowledged write, and the primary waits for it on each new write.
    IN_STEP = "in-step"
    CLOSE = "close"  # The replica is connected and nearly caught up, so waiting for it would hardly delay a write.
    CATCHING_UP = "catching-up"
    AWAY = "away"  # The replica is not connected.
    LEFT_BEHIND = "left-behind"  # The primary acknowledges writes without this replica, although it should wait for it.


class Peer(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state of replication to one other node, in a `CopyReport`."""

    link: Link
    lag_bytes: int | None = None  # The number of bytes that the replica has not received; None if unknown.
    lag_ms: int | None = None


class CopyReport(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An agent's report on this node's replica of a disk or a database."""

    role: Role
    data: Data = Data.WHOLE
    run: str = ""  # An id that changes whenever the replica may have lost writes that it had confirmed.
    generation: str = ""  # The data's own version number: a DRBD UUID, a timeline or a GTID.
    replay_ms: int | None = None  # How far the replica is behind in applying the writes that it has received.
    # The nodes that block this replica's promotion, unless it is allowed to run without their replicas.
    apart: tuple[NodeName, ...] = ()
    # True if this is the primary, and its writes block until a missing replica returns or is recorded as out of date.
    waiting: bool = False
    peers: dict[NodeName, Peer] = {}
    detail: str = ""  # The agent's description of any problem.

    @property
    def diskless(self) -> bool:
        """True if this is a primary that works from another node's replica, because its own disk has failed."""
        return self.role is Role.PRIMARY and self.data is Data.PARTIAL

    def has_kept_writes_since(self, run: str) -> bool:
        """True if the replica cannot have lost confirmed writes since it reported the id `run`.

        The id `self.run` changes whenever such writes may have been lost. An empty `self.run` means that nothing can be
        lost, because a promotion, even an unfinished one, has made all data durable.
        """
        return self.run in (run, "")


class CopyInstructions(Struct, frozen=True, kw_only=True):
    """What the Raft log records about one node's replica, in the form that the resource agent receives."""

    nodes: dict[NodeName, str] = {}  # The address of every node that has a replica.
    primary: NodeName = ""  # The node to replicate from; empty if there is no primary at the moment.
    # The nodes whose replicas are recorded as out of date, so the primary need not wait for them on writes.
    alone: tuple[NodeName, ...] = ()
    superseded: bool = False  # True if the replica was up to date, and has since been recorded as out of date.
    # True if the replica has not been up to date since its node joined the group. It may have writes from an earlier
    # membership that no other node has, so nothing may be dropped from it.
    new: bool = False
    forced: bool = False  # True if the replica is promoted although it lacks writes.
    # The id that the replica must still report (`CopyReport.run`) to count as up to date. None accepts any id.
    run: str | None = None
    generations: tuple[str, ...] = ()  # The known data versions (`CopyReport.generation`) of the other replicas.
    delay_ms: int = 0  # The deliberate delay with which the replica applies writes.


LEASE_FILE_PREFIX = "lease."  # With a group's name, the file in the executor's run folder that holds `LeaseTerms`.


class LeaseTerms(Struct, frozen=True, kw_only=True):
    """What the address agent needs to know about the latest lease renewal of a group with `requires = "copies"`."""

    epoch: int
    requested_ns: int  # When hamaild sent the request that a majority has confirmed (CLOCK_BOOTTIME).
    # The group's other node with its MAC addresses, until that node reports that it is ready and runs nothing of it.
    absent: dict[NodeName, tuple[str, ...]] = {}


# The following constants are the values of `Trouble.cause` that affect hamail's own behaviour.

CAUSE_OPEN_RELAY = "open-relay"  # Anybody can send mail to other domains without a login.
CAUSE_MAIL_OUTSIDE = "mail-outside"  # A mail folder is outside the group's storage.
# The storage holds a record of which node owns it, and that record would block the group's next start.
CAUSE_STORAGE_CLAIM = "storage-claim"
CAUSE_STORAGE_RESTORED = "storage-restored"  # The storage was rolled back while it was mounted.
CAUSE_STORAGE_HELD = "storage-held"  # Something may keep the storage from being unmounted.
CAUSE_ADDRESS_CONFLICT = "address-conflict"  # Another machine uses the floating address, so a start would fail.
CAUSE_NAME_MOVING = "name-moving"  # The name servers are still taking a change. That is part of every move.
CAUSE_NAME_ELSEWHERE = "name-elsewhere"  # Not all name servers point the group's name at this node.
CAUSE_NAME_SERVER = "name-server"  # The name points here, but it cannot be changed or checked.
CAUSE_PAUSED = "paused"  # An administrator keeps mail in the queue, and nothing else is wrong.
CAUSES_THAT_PREVENT_A_START = ("configuration", "tls")
# These lie in something that the service needs, so that a restart of the service is useless.
CAUSES_OUTSIDE_THE_SERVICE = ("database", "milter", "resolver", "disk-full")
CAUSE_OVERLOADED = "overloaded"
CAUSE_REFUSING = "refusing"  # Senders are refused although the trials pass, which a stranger can bring about.
CAUSE_STOPPED = "stopped"  # An administrator has stopped the service, and hamail leaves it stopped.
CAUSE_UNWATCHED = "unwatched"  # The resource's agent cannot be run, or gives no result.
# The id of an unrequested `SpareChecked` notice, with which the executor asks hamaild to test again at once whether
# this node could take over.
RETEST_REQUEST_ID = 0
# The name that a `SpareFault` about mail folders has in place of a resource name. Such faults are listed last, and do
# not block a start.
MAIL_FOLDERS_LABEL = "mail folders"


class SpareFault(Struct, frozen=True, kw_only=True):
    """A reason why a group's start on this node would fail, as worded by the program that ran the check."""

    detail: str
    resource: ResourceName = ""  # The faulty resource; empty if the fault is in the node and affects every group.
    late: bool = False  # True if the program did not answer in time, which may only mean that the machine is busy.
    lasting: bool = False  # True if no retry can help: a device or program is missing, or the settings are refused.


class SpareFlaw(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A reason why a spare would not serve all users, although the group would start there. It delays no failover."""

    text: str
    resource: ResourceName = ""
    outage: str = ""  # What no user could do after a move, from `hamail.ocf.codes.Outage`; "" if only some are hit.
    findings: tuple[str, ...] = ()  # The id of each fault that `text` lists. Agents need not name any.

    def is_part_of(self, trouble: "Trouble | None") -> bool:
        """True if the active node's agent certainly reports all of these faults too."""
        if trouble is None:
            return False
        if self.findings and trouble.findings:
            return set(self.findings) <= set(trouble.findings)
        return self.text == trouble.text


def describe_flaws(flaws: tuple[SpareFlaw, ...]) -> str:
    return "; ".join(dict.fromkeys(flaw.text for flaw in flaws))


class DiskTest(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A node's latest test of a group's shared disk. With neither `passed` nor `problem`, there is no recent result."""

    asks: bool = False  # True if this node runs the group and has a problem, so it asks all nodes to test the disk.
    passed: bool = False
    problem: str = ""
    lasting: bool = False  # True if no retry can help, for example because the device is missing.


class PathFault(Struct, frozen=True, kw_only=True):
    """One path of mail that fails for all users, such as receiving or delivering. Each is judged on its own."""

    outage: str  # What users cannot do, from `hamail.ocf.codes.Outage`.
    text: str  # The service's own error.
    hint: str = ""  # The likely cause, if one was found.
    testable: bool = False  # True if the test of a spare fails on this node, so that it would show the fault there too.
    queued: bool = False  # True if the mail waits in the queue, where it is safe.
    unit: str = ""  # The systemd unit of another service that has failed, such as postgrey.service.
    since_ms: int = 0
    served_ms: int = 0  # When the path was last known to work, or 0.

    def is_same_path(self, other: "PathFault") -> bool:
        """True if both faults concern the same path of mail.

        Submitting and sending out have the same `outage`, but only outgoing mail is queued.
        """
        return self.outage == other.outage and (self.outage != "sending" or self.queued == other.queued)


class Trouble(Struct, frozen=True, kw_only=True):
    """A problem of a resource on the active node: it runs but is degraded, or it stays down."""

    text: str  # The description of the problem, from the resource's agent or from the failing program.
    cause: str = ""  # A cause from the table in hamail.ocf.trouble; "" if the agent named none.
    summary: str = ""  # The agent's shorter form of `text`, which alerts quote; "" if it gave none.
    findings: tuple[str, ...] = ()  # The id of each fault that `text` lists. Agents need not name any.
    shared: bool = False  # True if the other nodes would have the same problem, so a move would not help.
    down: bool = False  # True if the resource is down despite restarts; False if it runs but is degraded.
    since_ms: int = 0  # When the problem began, as Unix time in milliseconds.
    given_up: bool = False  # True if the resource is down, and hamail has stopped trying to start it.
    outage: str = ""  # What no user can do: mail | delivery | login | mailbox | tls; "" if some users are served.
    work: UnfinishedWork | UnsetType = UNSET  # Set while the resource is held down for this work.
    # Each failing path, if the agent tells them apart. `outage` is that of the first.
    paths: tuple[PathFault, ...] = ()
    paused: str = ""  # The setting with which an administrator keeps mail in the queue on this node.


def administrators_order(troubles: Mapping[ResourceName, Trouble]) -> tuple[ResourceName, Trouble] | None:
    """Return a resource that an administrator has stopped or paused on this node. A move would undo that."""
    ordered = (
        (name, trouble)
        for name, trouble in sorted(troubles.items())
        if trouble.paused or trouble.cause == CAUSE_STOPPED
    )
    return next(ordered, None)


def mail_outside_storage(troubles: dict[str, dict[str, Trouble]]) -> dict[str, str]:
    """Return the description of any mail folders outside the group's storage, by group.

    `troubles` has the problems that one node reports for its resources.
    """
    return {
        group: trouble.text
        for group, group_troubles in troubles.items()
        for trouble in group_troubles.values()
        if trouble.cause == CAUSE_MAIL_OUTSIDE
    }


def without_resource_name(text: str, resource: str) -> str:
    """Remove the prefix "RESOURCE: " from an error, for a display that already names the resource.

    Errors arrive from other nodes and from the log as finished text, and only some have the prefix. The result is used
    only for display. The summary of a mail server's agent has the prefix with a capital, as in "Postfix: ".
    """
    for name in (resource, resource.capitalize()):
        text = text.removeprefix(f"{name}: ")
    return text
