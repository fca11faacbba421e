"""Performs the actions that the state machine (hamail.core.executor) requests on the resources of one group.

A group is a set of resources, such as storage, services and an address, that run on one node and move together. An
agent is the program that starts, stops and monitors a resource. If a third-party agent runs a mail server or a file
system, hamail's own agent for it, the counterpart, monitors it too.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from hamail import registry
from hamail.core.executor import effects as fx
from hamail.core.executor.events import AddressesVanished, Observation, ResourceState
from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.core.model.counterparts import counterpart_of
from hamail.core.model.group_parts import is_plain_disk
from hamail.core.model.resource_kinds import ResourceKind, resource_kind
from hamail.core.model.resource_reports import CopyInstructions
from hamail.core.resource_order import all_dependencies
from hamail.executor.resources import single
from hamail.executor.resources.addresses_and_mounts import is_hamail_agent, mount_of
from hamail.executor.resources.dns import DnsResource
from hamail.executor.resources.double_checked import DoubleCheckedResource
from hamail.executor.resources.drain import DrainResource
from hamail.executor.resources.hold_keeper import HoldKeeper
from hamail.executor.resources.job import JobResource
from hamail.executor.resources.promotable import PromotableResource
from hamail.executor.resources.resource import Resource, ResourceTools, failure_of, shows_running
from hamail.executor.runner.agents import INSTALLED, NOT_RUNNING, AgentContext, AgentError, Severity
from hamail.executor.runner.metadata import Metadata

_NO_METADATA = Metadata(name="", parameters={}, timeouts_ms={})
# The agents that count as jobs, but have a class of their own.
_AUXILIARY_CLASSES = {registry.DRAIN_AGENT: DrainResource, registry.DNS_AGENT: DnsResource}

log = logging.getLogger("hamail.executor.groups")


class GroupDriver:
    """Starts, monitors and stops one group's resources, and calls `report(resource name, event)` for each event."""

    def __init__(
        self,
        spec: GroupSpec,
        context: AgentContext,
        tools: ResourceTools,
        report: Callable[[str, Observation], None] = lambda *_: None,
        copies: dict[str, CopyInstructions] | None = None,
    ) -> None:
        self.spec = spec
        self.resources: dict[str, Resource] = {}
        self._context = context.with_mounts(spec)
        self._tools = tools
        self._report = report
        self._copies = copies or {}
        self._agents: dict[str, tuple[Path, Metadata]] = {}  # The path and meta-data of each validated agent.
        self._counterparts: dict[str, Metadata] = {}  # The meta-data of each resource's counterpart, by its name.
        self._refused_jobs: dict[str, str] = {}  # Why a job cannot be used on this node, by its name.
        self.hold_keeper = HoldKeeper(tools.holds_dir, context.epoch, lambda: self.spec, lambda: self.resources)

    async def perform(self, action: fx.GroupAction[Any]) -> object:
        match action:
            case fx.LoadAgents():
                return await self._load()
            case fx.CheckResources():
                return await self._validate_agents(action.resources)
            case fx.FindResources():
                return await self._find_active()
            case fx.FindRunning():
                return await self._probe_running(
                    service for name, service in self.resources.items() if name in action.services
                )
            case fx.VerifyStopped():
                return await self._find_leftovers()
            case fx.StartResource():
                return await self._start(action.resource, stays_stopped=action.stays_stopped)
            case fx.StopResource():
                self.hold_keeper.interrupt()
                resource = self.resources[action.resource]
                if action.leaving and isinstance(resource, DrainResource):
                    return await resource.drain(action.leaving)
                return await resource.stop(action.budget_ms)
            case fx.KeepStopped() | fx.LetGo():
                return await single.perform(action, self.resources)
            case fx.IsGone():
                return await self.resources[action.resource].is_gone()
            case fx.IsBroken():
                result = await self.resources[action.resource].monitor_once()
                return result.is_conclusive and result.severity is not Severity.OK
            case fx.RunCopyJob() | fx.AbortWrites():
                return await self._perform_on_replicated(action)
        raise TypeError(f"unknown action {action!r}")

    async def _perform_on_replicated(self, action: fx.RunCopyJob | fx.AbortWrites) -> fx.CopyJobResult | None:
        resource = self.resources.get(action.resource)
        if not isinstance(resource, PromotableResource):
            return fx.CopyJobResult(None, "its group has only just begun to start")
        if isinstance(action, fx.RunCopyJob):
            return await resource.run_replication_job(action.job, action.terms)
        await resource.abort(action.budget_ms)
        return None

    def monitor(self, effect: fx.SetMonitor) -> None:
        """Begin or end the recurring monitor of one resource."""
        resource = self.resources[effect.resource]
        if effect.presume_up:
            resource.state = ResourceState.UP
        if effect.after_ms is None:
            resource.end_monitoring()
            if isinstance(resource, JobResource):  # Maintenance begins, during which no job may run.
                resource.interrupt()
        else:
            resource.begin_monitoring(effect.after_ms)

    def close(self) -> None:
        self.hold_keeper.interrupt()
        for resource in self.resources.values():
            resource.close()

    def check_addresses(self, present: frozenset[str]) -> None:
        """Report each resource that lacks one of its addresses. `present` has all addresses of this node."""
        for name, resource in self.resources.items():
            if gone := resource.addresses - present:
                self._report(name, AddressesVanished(tuple(sorted(gone))))

    async def monitor_now(self) -> None:
        """Run the monitors of the group's file systems, addresses and mail servers now, because a move is planned.

        A resource that none of hamail's agents checks is skipped, because only their monitors report such problems.
        """

        def is_chosen(resource: Resource) -> bool:
            spec = counterpart_of(resource.spec) or resource.spec
            is_mail_server = spec.agent in (*registry.MAIL_AGENTS, registry.CONTAINERS_AGENT)
            matters_for_move = resource.addresses or mount_of(spec) or is_mail_server
            return is_hamail_agent(spec.agent) and bool(matters_for_move)

        await asyncio.gather(*(resource.check_now() for resource in self.resources.values() if is_chosen(resource)))

    def service_to_kill(self, name: str) -> tuple[Resource | None, str]:
        """Choose the service that a drill should kill: the named service, or the group's last service if `name` is "".

        Return (the service, ""), or (None, the reason) if there is no such service to kill.
        """
        candidates = [
            resource
            for resource_name, resource in self.resources.items()
            if resource.killable and name in ("", resource_name)
        ]
        if not candidates:
            return None, f"group {self.spec.name} has no service {name} that runs here and could be killed"
        return candidates[-1], ""

    async def prepare_start(self, kinds: frozenset[ResourceKind]) -> None:
        """Let hamail's own agents look up in advance what they need for a start. A failure here is ignored."""
        if problem := await self._load():
            log.warning("group %s could not be started here: %s", self.spec.name, problem)
        chosen = [
            resource
            for resource in self.resources.values()
            if is_hamail_agent(resource.spec.agent) and resource.kind in kinds
        ]
        await asyncio.gather(*(resource.prepare_start() for resource in chosen))

    async def running_services(self) -> frozenset[str]:
        """Return the group's services that definitely run here. An unusable agent is not reported until a start."""
        await self._load()
        return await self._probe_running(
            resource for resource in self.resources.values() if resource.kind is ResourceKind.SERVICE
        )

    async def _probe_running(self, services: Iterable[Resource]) -> frozenset[str]:
        """Return the services that a probe finds running, except any that another group may be starting right now."""
        is_being_started = self._tools.in_use.is_being_started
        to_probe = [resource for resource in services if not is_being_started(resource.spec)]
        probes = await asyncio.gather(*(resource.probe() for resource in to_probe))
        return frozenset(
            resource.spec.name
            for resource, probe in zip(to_probe, probes, strict=True)
            if shows_running(probe) and not is_being_started(resource.spec)
        )

    async def _validate_agents(self, specs: Iterable[ResourceSpec]) -> str:
        """Load and check the resources' agents. Return the first problem, or "". A job's problem is only noted."""
        for spec in specs:
            try:
                metadata = await self._tools.agents.check(spec)
                self._agents[spec.agent] = (self._tools.agents.locate(spec.agent), metadata)
                self._refused_jobs.pop(spec.name, None)
                await self._load_counterpart(spec)
            except AgentError as error:
                if resource_kind(spec) is not ResourceKind.JOB:
                    return str(error)
                self._refused_jobs[spec.name] = str(error)
                self._agents.setdefault(spec.agent, (Path(), _NO_METADATA))
        return ""

    async def _load_counterpart(self, spec: ResourceSpec) -> None:
        counterpart = counterpart_of(spec)
        if counterpart is not None:
            with suppress(AgentError):  # This must not prevent a start. The resource's monitor reports it.
                self._counterparts[spec.name] = await self._tools.agents.metadata(counterpart.agent)

    async def _load(self) -> str:
        if problem := await self._validate_agents(self.spec.resources):
            return problem
        self.resources = {
            spec.name: self._make_resource(spec, *self._agents[spec.agent]) for spec in self.spec.resources
        }
        return ""

    def redefine(self, group: GroupSpec) -> None:
        """Apply a changed configuration. Resources that are not down keep their state, and the others are rebuilt."""
        self.spec = group
        self._context = self._context.with_mounts(group)
        before = self.resources
        self.resources = {}
        for spec in group.resources:
            if spec.name in before and before[spec.name].state is not ResourceState.DOWN:
                self.resources[spec.name] = before.pop(spec.name)
                self.resources[spec.name].update_spec(spec)
                resource = self.resources[spec.name]
                if isinstance(resource, DrainResource | DnsResource):
                    resource.update_context(self._context)
            else:
                self.resources[spec.name] = self._make_resource(spec, *self._agents[spec.agent])
        for resource in before.values():
            resource.close()

    def _make_resource(self, spec: ResourceSpec, path: Path, metadata: Metadata) -> Resource:
        context = replace(self._context, copy=self._copies.get(spec.name))
        if resource_kind(spec) is ResourceKind.JOB:
            auxiliary = _AUXILIARY_CLASSES.get(spec.agent, JobResource)
            job = auxiliary(spec, path, metadata, context, self._tools, partial(self._report, spec.name))
            job.refusal = self._refused_jobs.get(spec.name, "")
            return job
        kind = Resource if spec.replication is None else PromotableResource
        if counterpart_of(spec) is not None:
            kind = DoubleCheckedResource
        if self.spec.is_single:
            kind = single.PlainDisk if is_plain_disk(spec) else single.AdoptedService
        resource = kind(spec, path, metadata, context, self._tools, partial(self._report, spec.name))
        if isinstance(resource, DoubleCheckedResource):
            resource.counterpart_metadata = self._counterparts.get(spec.name)
        resource.find_stopped_dependency = partial(self._stopped_dependency, spec.name)
        return resource

    def _stopped_dependency(self, name: str) -> str:
        """Return a resource that was stopped on purpose and that the resource `name` may need, or "".

        Any critical service counts, because Postfix needs Dovecot although it does not wait for its start.
        """
        needed = all_dependencies(self.spec.resources, name)
        stopped = (resource.spec for resource in self.resources.values() if resource.is_stopped_on_purpose)
        return next((spec.name for spec in stopped if spec.critical or spec.name in needed), "")

    async def _find_active(self) -> list[str]:
        async def is_here(resource: Resource) -> bool:
            traces = resource.quick_leftovers()
            probe = await resource.probe()
            return bool(traces) or probe.exit_code not in (NOT_RUNNING, INSTALLED)

        here = await asyncio.gather(*map(is_here, self.resources.values()))
        return [name for name, is_active in zip(self.resources, here, strict=True) if is_active]

    async def _start(self, name: str, *, stays_stopped: bool) -> fx.StartResult:
        resource = self.resources[name]
        resource.find_hold = partial(self.hold_keeper.hold_for, name)
        result = await (resource.leave_stopped() if stays_stopped else resource.start())
        return fx.StartResult(
            ok=result.severity is Severity.OK,
            transient=result.severity in (Severity.OK, Severity.SOFT),
            took_ms=result.took_ms,
            failure=failure_of(name, result),
        )

    async def _find_leftovers(self) -> fx.Remnants:
        """Return each resource's remaining processes, mounts and addresses. This asks the kernel and needs no agent."""
        resources = self.resources or {
            spec.name: self._make_resource(spec, Path(), _NO_METADATA) for spec in self.spec.resources
        }
        return {name: leftovers for name, resource in resources.items() if (leftovers := await resource.leftovers())}
