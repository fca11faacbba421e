"""Commands about fencing."""

from hamail.model.command import Command
from hamail.model.ids import DeviceName, LogIndex, NodeName
from hamail.model.reason import Text


class OrderFence(Command, frozen=True, kw_only=True, tag="order_fence"):
    target: NodeName
    device: DeviceName
    by: NodeName


class FenceDone(Command, frozen=True, kw_only=True, tag="fence_done"):
    """Result of the order `order`. `ok` only when the device itself reported the target off. `was_off`: as in Cut."""

    target: NodeName
    order: LogIndex
    ok: bool
    detail: Text
    was_off: bool = False


class FenceConfirmed(Command, frozen=True, kw_only=True, tag="fence_confirmed"):
    """An administrator confirms, by typing its name, that the node is off.

    `life`: that of the node that was looked at; a later join is a different life. -1: not said.
    """

    target: NodeName
    life: LogIndex = -1


class RequestFence(Command, frozen=True, kw_only=True, tag="request_fence"):
    """An administrator wants a node fenced."""

    target: NodeName
