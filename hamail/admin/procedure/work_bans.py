"""Keeps a group on the node where a procedure, such as a restore, works on it (ADR 61).

A ban is an entry in the cluster's log that forbids a group to run on a node. The procedure bans the group from all
other nodes. Each of these bans also describes the unfinished work, so that `status` can show it. If two nodes begin at
the same time, the one whose ban is first in the log wins.
"""

import time
from contextlib import suppress

from hamail.api.client import ControlClient, RequestRefused, SurelyNotDone
from hamail.api.messages import DURATION_MS_MAX
from hamail.core.model.api_requests import BanRequest, UnbanRequest
from hamail.core.model.base import NodeName
from hamail.core.model.state import TimedSetting
from hamail.core.model.unfinished_work import UnfinishedWork, administrators_ban, work_behind
from hamail.core.wording import render_reason


class WorkBans:
    """Bans a group from all nodes except the one on which a procedure works, and lifts those bans again."""

    def __init__(self, cluster: ControlClient, group: str, node: NodeName, for_ms: int = DURATION_MS_MAX) -> None:
        """`node` is the node on which the work is done. The bans last for `for_ms`."""
        self._cluster = cluster
        self._group = group
        self._node = node
        self._for_ms = for_ms

    def _bans(self) -> dict[NodeName, TimedSetting]:
        """Return the bans that a procedure has set, by node. Those of an administrator are left out."""
        bans = self._cluster.state().group(self._group).bans
        return {node: ban for node, ban in bans.items() if work_behind(ban, self._group)}

    def rival(self) -> NodeName | None:
        """Return another node that is at work on the group, and has banned this node before this one banned it."""
        bans = self._bans()
        own_ban = bans.get(self._node)  # The ban on this node, which only another node can have set.
        if own_ban is None:
            return None
        for work in self._cluster.status().unfinished:
            if work.running and work.group == self._group and work.node != self._node:
                its_ban = bans.get(work.node)
                # `since` is a ban's position in the log, so the smaller one came first.
                if its_ban is None or own_ban.since < its_ban.since:
                    return work.node
        return None

    def ban_other_nodes(self, work: UnfinishedWork) -> bool:
        """Ban the group from every other node, and return True if that has succeeded for all of them.

        The result is False if the active node could not be banned, which happens in some phases of a move.
        """
        cluster = self._cluster.state()
        state = cluster.group(self._group)
        are_all_banned = True
        for node in cluster.spec.groups[self._group].nodes:
            earlier = work_behind(state.bans.get(node), self._group)
            if node == self._node or (earlier and earlier.arguments == work.arguments):
                continue  # It is this node, or it is already banned for this work.
            try:
                self._cluster.send_order(BanRequest(group=self._group, node=node, for_ms=self._for_ms, work=work))
            except (RequestRefused, SurelyNotDone):
                if node != state.owner:
                    raise
                are_all_banned = False
        return are_all_banned

    def lift_own_ban(self, work: UnfinishedWork) -> None:
        """Lift the ban on this node, which another node set when it began the work.

        A refusal is ignored, so the caller repeats this if it has no effect.
        """
        if self._node in self._bans():
            with suppress(RequestRefused, SurelyNotDone):
                self._cluster.send_order(UnbanRequest(group=self._group, node=self._node, work=work))

    def lift_other_bans(self, work: UnfinishedWork) -> None:
        """Lift the work's bans on the other nodes.

        An administrator's ban that one of them has replaced is set again, for the rest of its time.
        """
        for node, ban in self._bans().items():
            if node == self._node:
                continue
            self._cluster.send_order(UnbanRequest(group=self._group, node=node, work=work))
            replaced = administrators_ban(ban, self._group)
            rest_ms = replaced.until_ms - int(time.time() * 1000) if replaced else 0
            if replaced and rest_ms > 0:
                why = render_reason(replaced.reason)
                self._cluster.send_order(
                    BanRequest(group=self._group, node=node, for_ms=rest_ms, force=True, reason=why)
                )
