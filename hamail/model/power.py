"""The cluster's record of a node's power: who cut it, and whether the device that reported that is trusted."""

from msgspec import Struct

from hamail.model.ids import DeviceName, LogIndex, NodeName
from hamail.model.reason import Reason, Text

POWER_ONS_KEPT = 16  # of a node
POWER_ONS_MAX = 3  # by hamail itself, within POWER_ONS_WINDOW_MS: after that a person looks first
POWER_ONS_WINDOW_MS = 3_600_000
POWER_TRIES_MAX = 3  # of one order to switch a node on


class Said(Struct, frozen=True, kw_only=True):
    """A device's last report on a node that responded before and after it. For such a node only "on" is correct."""

    on: bool
    by: NodeName  # who asked the device
    at_ms: int
    since: LogIndex
    plugs: tuple[str, ...] = ()  # those that were off
    # the node kept responding after the device reported a cut; only an administrator can clear this
    ran_on: bool = False


class Cut(Struct, frozen=True, kw_only=True):
    """The last time that a node counted as off: the source of that claim, and the reason for the fence."""

    since: LogIndex  # the entry that says so
    at_ms: int
    devices: tuple[DeviceName, ...] = ()  # none: a person confirmed it
    by: NodeName = ""  # who ran them
    reason: Text = ""
    actor: str = ""  # the person who asked for the fence, or confirmed it; "": hamail decided
    life: str = ""  # the boot that it ended
    was_off: bool = False  # it was off before the fence
    shut_down: bool = False  # it was being shut down, and not for a reboot
    reason_cause: Reason | None = None


class PowerOn(Struct, frozen=True, kw_only=True):
    """The last order to switch a node on again."""

    since: LogIndex  # the entry that asked for it
    at_ms: int
    actor: str = ""  # "": hamail, after a failover
    order: LogIndex = 0  # of `by`; 0: nobody is at it
    by: NodeName = ""
    devices: tuple[DeviceName, ...] = ()
    tries: int = 0
    result: str = ""  # "" open | done | failed
    detail: Text = ""
    detail_cause: Reason | None = None
    ended_ms: int = 0

    @property
    def open(self) -> bool:
        return not self.result


class Refuted(Struct, frozen=True, kw_only=True):
    """A node was heard again in the life that a fence had ended: it ran on while another one was given its groups."""

    since: LogIndex
    at_ms: int
    cut_at_ms: int
    devices: tuple[DeviceName, ...] = ()  # no longer trusted; none: a person had confirmed it
    actor: str = ""  # that person
    heard: bool = True  # False: only the device was found to be wrong, so it is unknown whether the node kept running
    asked: str = ""  # the person who wants it fenced once more
