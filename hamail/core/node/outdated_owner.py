"""Handles an owner that does not know that its epoch is over: it was cut off, suspended, or never really fenced.

It would find out from the log shortly, but that is too slow while another node writes to the same storage. So any node
that sees it still holding the group informs it at once, and it makes an emergency stop.
"""

from msgspec.structs import replace

from hamail.core.node.context import Context, Host
from hamail.core.node.effects import Send
from hamail.model import actions as a
from hamail.model.ids import Epoch, GroupName, NodeName
from hamail.model.messages import Heartbeat, LeaseAnswer
from hamail.model.state import ClusterState


def news(state: ClusterState, sender: NodeName, beat: Heartbeat) -> tuple[Send, ...]:
    """The messages for a node that holds another node's group. They answer no request: the epoch is enough."""
    return tuple(
        Send(sender, LeaseAnswer(group=name, epoch=g.epoch, nonce=0, promised=False, why=f"{g.owner} owns {name}"))
        for name in sorted(beat.resources)
        if name in state.spec.groups and (g := state.group(name)).owner not in (None, sender)
    )


def stop(ctx: Context, host: Host, group: GroupName, epoch: Epoch) -> None:
    """Another node says that this epoch was granted. Epochs only grow: whatever is held under an older one is over."""
    held = host.held.get(group)
    if held is None or held.epoch >= epoch or held.state in ("stopping", "stop_failed"):
        return
    why = f"epoch {held.epoch} of {group} is over: another node owns epoch {epoch}"
    ctx.note("warning", f"{why}; {group} is stopped here at once")
    host.held[group] = replace(held, state="stopping")
    host.ask(
        a.StopGroup(id=host.next_id(), group=group, epoch=held.epoch, why=why, at_once=host.knows_outlets),
    )
