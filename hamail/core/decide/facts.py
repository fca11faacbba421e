"""A node's local view, apart from the log: which nodes are alive, which are ready, and which have released a lease."""

from msgspec import Struct

from hamail.model.ids import Epoch, GroupName, NodeName
from hamail.model.situation import NodeFacts

__all__ = ["Facts", "NodeFacts"]


class Facts(Struct, frozen=True, kw_only=True):
    now_ns: int
    at_ms: int  # wall clock, only copied into commands
    me: NodeName
    nodes: dict[NodeName, NodeFacts]
    settled: bool  # this node has listened long enough to know who is there
    released_by: dict[tuple[GroupName, Epoch], tuple[NodeName, ...]] = {}  # voters that said yes
    majority_at_ns: dict[tuple[GroupName, Epoch], int] = {}  # when this node had yeses from a majority
    fence_retry_at_ns: dict[NodeName, int] = {}  # do not order the next attempt before
    behind_ms: dict[NodeName, int] = {}  # how long it has been heard without following the log
    unserved_ms: dict[GroupName, int] = {}  # how long the owner has not said that it serves the group
    retry_in_ms: dict[GroupName, int] = {}  # groups that nobody could start: until they are tried again
    fence_open_ms: dict[NodeName, int] = {}  # how long this node has seen the open fence order of the node
    power_open_ms: dict[NodeName, int] = {}  # the same for the order to switch the node on again
    power_retry_at_ns: dict[NodeName, int] = {}  # do not try again to switch it on before
    steady_ms: dict[tuple[GroupName, NodeName], int] = {}  # how long the node could have taken the group back
    utc_offsets_s: dict[str, int] = {}  # of the time zones of failback windows, as far as this node knows them

    def node(self, name: NodeName) -> NodeFacts:
        return self.nodes.get(name) or NodeFacts()
