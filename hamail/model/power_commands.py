"""Commands about owners without a spare, faulty fence devices, and switching a node on again."""

from hamail.model.command import Command
from hamail.model.ids import DeviceName, Epoch, GroupName, LogIndex, NodeName
from hamail.model.reason import Text


class DeviceSaid(Command, frozen=True, kw_only=True, tag="device_said"):
    """`node` has asked a device about a node that it heard before and after, in one life. Told when it has changed.

    `fence`: the fence after which the device reported the still running target as off; 0: it was only checked.
    """

    node: NodeName
    device: DeviceName
    target: NodeName
    on: bool
    life: str = ""
    plugs: tuple[str, ...] = ()  # of the device: those that are off
    fence: LogIndex = 0


class FenceRefuted(Command, frozen=True, kw_only=True, tag="fence_refuted"):
    """The target is heard in the life that the fence `cut` was to end."""

    target: NodeName
    cut: LogIndex
    life: str


class RequestPowerOn(Command, frozen=True, kw_only=True, tag="request_power_on"):
    """An administrator wants a node switched on."""

    target: NodeName


class OrderPowerOn(Command, frozen=True, kw_only=True, tag="order_power_on"):
    """`by` is to switch the target on. `after`: the fence or the request that this answers (compare-and-set)."""

    target: NodeName
    devices: tuple[DeviceName, ...]
    by: NodeName
    after: LogIndex


class PowerOnDone(Command, frozen=True, kw_only=True, tag="power_on_done"):
    """How the order ended. `final`: no further try can help."""

    node: NodeName
    target: NodeName
    order: LogIndex
    ok: bool
    final: bool = False
    detail: Text = ""


class WatchdogTold(Command, frozen=True, kw_only=True, tag="watchdog_told"):
    """The target's heartbeats say that its watchdog is armed now, or not any more. `life`: as the log knows it."""

    target: NodeName
    life: LogIndex
    armed: bool


class TrustFence(Command, frozen=True, kw_only=True, tag="trust_fence"):
    """An administrator has found out why a fence of the target proved nothing, and has fixed it."""

    target: NodeName


class OwnerAlone(Command, frozen=True, kw_only=True, tag="owner_alone"):
    """A majority misses the owner, but nobody could take over: nothing is taken from it. `reason` says why not."""

    group: GroupName
    node: NodeName
    epoch: Epoch
    silent_ms: int
    voters: tuple[NodeName, ...]


class OwnerHeard(Command, frozen=True, kw_only=True, tag="owner_heard"):
    """It responds again, and has kept the group."""

    group: GroupName
    node: NodeName
    epoch: Epoch
