"""A new configuration must take effect completely or not at all, and on every node (S13)."""

from hamail.core.model import log_commands as c
from hamail.core.model.state import ClusterState
from hamail.core.timing import timings_of
from simulator.checkers.findings import Findings
from simulator.node.machine import Machine


class ConfigurationChecker:
    def __init__(self, findings: Findings) -> None:
        self._findings = findings

    def committed(self, before: ClusterState, command: c.AnyCommand, outcome: c.Outcome, after: ClusterState) -> None:
        if before.spec is after.spec:
            return
        if isinstance(command, c.GiveVote) and after.spec.with_non_voters(()) == before.spec.with_non_voters(()):
            return
        if not isinstance(command, c.ApplyConfig | c.ChangeNodes) or not outcome.accepted:
            self._findings.found("S13", "", f"{type(command).__name__} changes the configuration, which it must not")
        elif after.spec != command.spec.with_non_voters(after.spec.joining):
            self._findings.found("S13", "", "a configuration is in force in part")
        elif after.config.revision != before.config.revision + 1:
            self._findings.found("S13", "", f"revision {after.config.revision} follows {before.config.revision}")
        elif (
            isinstance(command, c.ApplyConfig)
            and before.config.revision
            and after.spec.nodes_without_location() != before.spec.nodes_without_location()
        ):
            self._findings.found("S13", "", "the nodes have changed under a running cluster")

    def check_converged(self) -> None:
        """Check that all nodes use the same configuration.

        Call this at the end, when they have had time to catch up.
        """
        for machine in self._findings.world.machines.values():
            why = self._mismatch(machine)
            if why:
                self._findings.found("S13", "", f"on {machine.name} {why}")

    def _mismatch(self, machine: Machine) -> str:
        daemon, spec = machine.daemon, self._findings.world.state.spec
        if daemon is None or daemon.engine.fatal_problem or machine.name not in spec.nodes:
            return ""
        if machine.name in spec.joining:
            return "all is well, and it has no vote"
        if daemon.engine.state.spec != spec:
            return "another configuration is in force"
        if daemon.engine.timings != timings_of(spec):
            return "other timings are in force"
        # After a boot, the executor only has to know the configuration once the node joins.
        executor = machine.executor
        if executor is not None and daemon.engine.local.joined and executor.core.configured != spec.groups:
            return "the executor works with another configuration"
        return ""
