"""Stops and starts a group's services for a restore, while its storage, addresses and replicated databases stay up."""

import time
from collections.abc import Callable

import msgspec

from hamail.admin.setup.node_provisioning import ETC
from hamail.api.client import ControlClient
from hamail.config.node_settings import load_node
from hamail.core.executor.effects import Checkpoint
from hamail.core.model.api_requests import ClearRequest, ScopedMaintenanceRequest
from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.resource_kinds import service_resources
from hamail.core.resource_order import start_batches
from hamail.core.state.placement_vetoes import maintenance_reason, placement_preferences
from hamail.executor.runner.agents import AgentContext, Severity, action_environment, exit_reason, severity
from hamail.registry import JOB_AGENTS
from hamail.system import programs
from hamail.system.errors import HamailError, SetupError

REASON = "a restore is unfinished; to complete it: hamailctl restore --all"
MAIL_SERVERS = ("hamail:postfix", "hamail:dovecot")
WAIT_S = 600
POLL_S = 0.2


class GroupServices:
    def __init__(self, client: ControlClient, group: str) -> None:
        self._client = client
        self._group = group

    def are_held_by_restore(self) -> bool:
        maintenance = self._client.state().group(self._group).maintenance
        return maintenance is not None and maintenance.reason == REASON

    def _hold(self) -> None:
        """Put the group into maintenance, unless an administrator has done so without a time limit."""
        maintenance = self._client.state().group(self._group).maintenance
        if maintenance is None or maintenance.until_ms:
            self._client.send_order(ScopedMaintenanceRequest(on=True, group=self._group, reason=REASON))
            self._wait(self.are_held_by_restore, "is not in maintenance")

    def stop(self) -> None:
        self._hold()
        # Postfix goes first, because it would defer the mail that it cannot hand to Dovecot.
        for one in sorted(reversed(self._services()), key=lambda one: one.agent != "hamail:postfix"):
            self._run(one, "stop")

    def start_databases(self) -> None:
        """Start all services but the mail servers, because one of them runs a database that has to be loaded."""
        for one in self._services():
            if one.agent not in MAIL_SERVERS:
                self._run(one, "start")

    def start(self) -> None:
        """End the maintenance, so that hamail starts them. If it would not, or might move the group, start them here.

        If no restarts are allowed, a stopped service moves the group. With failback, so can forgetting the failures.
        """
        spec = self._client.state().spec
        could_move = not spec.groups[self._group].restarts or placement_preferences(spec, self._group).failback
        if not could_move and self.are_held_by_restore():
            self._forget_failures()
            self._end_maintenance()
        if not maintenance_reason(self._client.state(), self._group):
            self._wait_until_up()
            self._forget_failures()
            return
        for one in self._services():
            self._run(one, "start")
        if self.are_held_by_restore():
            if not self._client.state().maintenance.on:  # No monitors run while the whole cluster is in maintenance.
                self._wait_until_up()
            self._end_maintenance()

    def _wait_until_up(self) -> None:
        needed = [one for one in self._services() if one.critical]

        def are_up() -> bool:
            (view,) = (view for view in self._client.status().groups if view.name == self._group)
            listed = all(view.resources.get(one.name) in ("up", "degraded") for one in needed)
            return listed and all(self._run(one, "monitor") for one in needed)

        self._wait(are_up, "has not started all its services")

    def _end_maintenance(self) -> None:
        self._client.send_order(ScopedMaintenanceRequest(on=False, group=self._group))
        self._wait(lambda: not self.are_held_by_restore(), "is still in maintenance")

    def mount_storage(self, node: str) -> None:
        """Have hamail start the group, and stop its services at once, because the storage is only half restored."""
        self._forget_failures()
        self._end_maintenance()
        self._wait(lambda: self._client.state().group(self._group).phase == "active", "has not started")
        self._hold()
        if (owner := self._client.state().group(self._group).owner) != node:
            reason = f"{self._group} has started on {owner}, and SERVES HALF-RESTORED MAIL there"
            raise HamailError(reason, f"Run this command on {owner} now")
        self.stop()

    def _forget_failures(self) -> None:
        """hamail counts a stopped service as a failure, and would move the group after too many."""
        self._client.send_order(ClearRequest(group=self._group, reason="restore --all"))

    def _wait(self, condition: Callable[[], bool], otherwise: str) -> None:
        end_s = time.monotonic() + WAIT_S
        while not condition():
            if time.monotonic() > end_s:
                raise SetupError(f"{self._group} {otherwise}", f"See why: hamailctl why {self._group}")
            time.sleep(POLL_S)

    def _services(self) -> list[ResourceSpec]:
        """Return them in start order, as the executor has accepted them. hamaild must not choose what root runs."""
        self._node = load_node(ETC / "node.toml")
        state = self._client.state()
        checkpoint = msgspec.json.decode((self._node.executor_dir / "executor.held").read_bytes(), type=Checkpoint)
        held = next((one for one in checkpoint.groups if one.spec.name == self._group), None)
        if held is None or state.group(self._group).phase != "active":
            raise SetupError(f"{self._group} is no longer active on this node", "See where it is: hamailctl status")
        context = AgentContext(
            self._group, held.epoch, "", checkpoint.cluster, self._node.node, state.spec.detection_ms
        )
        self._context = context.with_mounts(held.spec)
        resources = held.spec.resources
        wanted = {r.name: r for r in resources if r.name in service_resources(resources) and not r.replication}
        ordered = (wanted[name] for batch in start_batches(resources) for name in batch if name in wanted)
        return [one for one in ordered if one.agent not in JOB_AGENTS]  # Maintenance ends their runs.

    def _run(self, one: ResourceSpec, action: str) -> bool:
        """Run an action of the resource's agent. SetupError means a failed stop, or a critical one's failed start."""
        paths = (folder / one.agent.removeprefix("ocf:").replace(":", "/") for folder in self._node.agent_dirs)
        path = next(path for path in paths if path.exists())
        environment = action_environment(path, one, self._context, action, timeout_ms=WAIT_S * 1000, interval_ms=0)
        done = programs.run([path, action], WAIT_S, env=environment, cwd="/")
        if severity(done.code) is not Severity.OK and (action == "stop" or (action == "start" and one.critical)):
            raise SetupError(f"{one.name} did not {action}: {exit_reason(done.stderr) or done.last_line}")
        return severity(done.code) is Severity.OK
