"""When a node may leave: first the other mail servers, then the one that stays, then the witnesses.

A mail server records in the cluster that it has left, as maintenance of that node with a fixed reason. The others do so
only after their executor, which alone can mount and fence, has been stopped permanently.
"""

from dataclasses import dataclass

from hamail.model import dissolving
from hamail.model.state import ClusterState, Phase
from hamail.model.status import Status
from hamail.setup.problem import SetupError
from hamail.text.names import meant


@dataclass(frozen=True)
class Order:
    """`gone`: nodes on which, according to the administrator, hamail will never run again."""

    status: Status
    state: ClusterState
    keep: str
    gone: frozenset[str] = frozenset()

    @property
    def command(self) -> str:
        return dissolving.command(self.keep)

    @property
    def servers(self) -> list[str]:
        return [name for name, node in self.state.spec.nodes.items() if not node.witness]

    def heard(self, name: str) -> bool:
        return any(node.name == name and node.alive for node in self.status.nodes)

    @property
    def majority_heard(self) -> bool:
        return sum(map(self.heard, self.state.spec.nodes)) >= self.state.spec.majority()

    def has_left(self, name: str) -> bool:
        """A node that has since rejoined does not count as having left."""
        node = self.state.node(name)
        term = node.maintenance
        return term is not None and term.reason == self.command and term.since > node.joined_at

    @property
    def over(self) -> bool:
        """The server that stays no longer depends on the cluster."""
        recorded = self.has_left(self.keep) and self.state.maintenance.on
        return (recorded or self.keep in self.gone) and not self.heard(self.keep)

    @property
    def vote_needed(self) -> bool:
        """Would mail stop if this node stopped voting now?"""
        others = [name for name in self.state.spec.nodes if name != self.status.node]
        voting = [name for name in others if self.heard(name) and not self.has_left(name)]
        return not self.over and len(voting) < self.state.spec.majority()

    def check(self) -> None:
        """Raises SetupError unless it is this node's turn."""
        self._check_names()
        me = self.status.node
        if me != self.keep and any(group.held for group in self.status.groups):
            raise SetupError(f"mail is running on {me}", f"Move it first: hamailctl switchover GROUP --to {self.keep}")
        if self.over:
            return
        if me not in self.servers:
            raise SetupError(
                f"the witness leaves last: {self.keep} may still need its vote",
                f"Run this on the other mail server, then on {self.keep}. If that is done, add --gone {self.keep}",
            )
        self._check_serving()
        waiting = [name for name in self.servers if name != me and not self.has_left(name) and name not in self.gone]
        if me == self.keep and waiting:
            raise SetupError(
                f"{' and '.join(waiting)} could still mount the disk or fence {me}",
                f"Run this there first: {self.command}. For a server that will never run again: --gone {waiting[0]}",
            )

    def _check_names(self) -> None:
        if self.keep not in self.servers:
            typed = self.keep + meant(self.keep, self.servers)
            raise SetupError(f"--keep {typed}: not a mail server of this cluster ({', '.join(self.servers)})")
        for name in sorted(self.gone):
            if name not in self.state.spec.nodes:
                typed = name + meant(name, self.state.spec.nodes)
                raise SetupError(f"--gone {typed}: there is no such node ({', '.join(self.state.spec.nodes)})")
            if self.heard(name):
                raise SetupError(f"--gone {name}: hamail is still running there", f"Run on {name}: {self.command}")

    def _check_serving(self) -> None:
        if not self.status.quorum:
            left = "" if self.heard(self.keep) else f". If {self.keep} has left already, add --gone {self.keep}"
            raise SetupError(
                "this node has no majority, so it does not know which node has the disk", f"Start the others{left}"
            )
        for group in self.status.groups:
            if group.owner != self.keep or group.phase is not Phase.ACTIVE or not self.heard(self.keep):
                raise SetupError(
                    f"{group.name} is not active on {self.keep}",
                    f"Move it there first: hamailctl switchover {group.name} --to {self.keep}",
                )
