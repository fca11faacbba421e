"""An owner whose epoch is over and who does not know it: cut off, suspended, or never truly fenced.

It would learn of that from the log in a moment. That moment is too long while another node writes to the same storage:
whoever hears from it that it still holds the group tells it at once, and it does not stop in order, but at once.
"""

from msgspec.structs import replace

from hamail.core.node.context import Context, Host
from hamail.core.node.effects import Send
from hamail.model import actions as a
from hamail.model.ids import Epoch, GroupName, NodeName
from hamail.model.messages import Heartbeat, LeaseAnswer
from hamail.model.state import ClusterState


def news(state: ClusterState, sender: NodeName, beat: Heartbeat) -> tuple[Send, ...]:
    """What a node must be told that holds what belongs to another one. An answer to no request: the epoch says it."""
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
