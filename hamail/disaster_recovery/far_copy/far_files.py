"""Answers the requests of `hamailctl sync` on a far server, as a spare does, but without hamaild.

A far server is a distant machine with a copy of the mail. It is not a node of the cluster, so all that it knows of the
cluster comes from the `FarPlan` that the active node has sent it.
"""

import os

import msgspec
from msgspec.structs import replace

from hamail.admin.sync import peers, trial
from hamail.admin.sync.files import Entries
from hamail.admin.sync.messages import Answer, SyncRequest
from hamail.admin.sync.server import Server
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.group_parts import addresses_of
from hamail.core.model.state import ClusterState, ConfigRevision
from hamail.disaster_recovery.far_copy.protocol import FarPlan


class FarSyncServer(Server):
    """The receiving side of a sync. Its cluster state is built from the plan, without the group's addresses."""

    def __init__(self, plan: FarPlan) -> None:
        resources = tuple(resource for resource in plan.group.resources if not addresses_of(resource))
        group = replace(plan.group, resources=resources)
        spec = ClusterSpec(name=plan.cluster, nodes={}, groups={group.name: group})
        config = ConfigRevision(revision=0, index=0, applied_at_ms=0, actor="", reason="", source="")
        self.state = ClusterState(spec=spec, config=config)
        self.name = plan.server
        self._mounts = plan.mail_disks
        self.shared_mounts = tuple(map(os.path.realpath, plan.mail_disks))

    def _try_files(self, services: list[trial.Service], entries: Entries | None) -> trial.TrialResult:
        return trial.try_files(services, self._mounts, entries, uses_storage=True)

    def _running_users_of(self, paths: Entries) -> list[str]:
        return []


def answer(plan: FarPlan, request: bytes) -> Answer:
    peers.STATE.mkdir(0o700, exist_ok=True)
    return FarSyncServer(plan).answer(msgspec.json.decode(request, type=SyncRequest))
