"""The commands that restrict where groups run: standby, maintenance, bans and quarantine.

A node in standby runs no groups. During maintenance, hamail watches but does not act. A ban keeps one group off one
node. A node in quarantine has failed too often, and gets a group only if no other node can.
"""

from hamail.core.model.base import (
    GroupName,
    LogIndex,
    NodeName,
)
from hamail.core.model.log_commands.base import Command
from hamail.core.model.state import ExpiringSetting


class SetStandby(Command, frozen=True, kw_only=True, tag="set_standby"):
    node: NodeName
    standby: bool
    until_ms: int = 0  # 0 if the standby does not expire.


class SetMaintenance(Command, frozen=True, kw_only=True, tag="set_maintenance"):
    """Switch maintenance of the whole cluster on or off.

    When switching off, `since` is the log index at which the maintenance began, so that a delayed command cannot end a
    newer maintenance. A `since` of -1 matches any maintenance.
    """

    on: bool
    since: LogIndex = -1
    until_ms: int = 0  # 0 if the maintenance does not expire.


class AckMaintenance(Command, frozen=True, kw_only=True, tag="ack_maintenance"):
    """A node confirms that it has entered or left maintenance, depending on `on`.

    During maintenance the node suspends its dead-man's switch, which would stop its groups when their leases run out.
    """

    node: NodeName
    on: bool = True
    since: LogIndex = 0  # The log index of the `SetMaintenance` that is acknowledged.


class SetScopedMaintenance(Command, frozen=True, kw_only=True, tag="hands_off"):
    """Switch maintenance on or off for one group or one node. Exactly one of the two is named."""

    on: bool
    group: GroupName = ""
    node: NodeName = ""
    until_ms: int = 0


class SetBan(Command, frozen=True, kw_only=True, tag="set_ban"):
    """Ban the group from the node until `until_ms`. If the node runs the group, the group is switched over."""

    group: GroupName
    node: NodeName
    until_ms: int


class Unban(Command, frozen=True, kw_only=True, tag="lift_ban"):
    group: GroupName
    node: NodeName


class ClearQuarantine(Command, frozen=True, kw_only=True, tag="lift_quarantine"):
    node: NodeName


class ExpireSetting(Command, frozen=True, kw_only=True, tag="expire"):
    """A setting has expired by the coordinator's wall clock. `since` is the entry that made the setting."""

    lapse: ExpiringSetting  # The kind of setting.
    since: LogIndex
    group: GroupName = ""
    node: NodeName = ""
