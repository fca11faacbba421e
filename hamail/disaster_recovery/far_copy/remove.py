"""`hamailctl far remove` on the active node: stop copying, release the far server, and delete the key."""

import shutil

from hamail.admin.configuration import Configuration
from hamail.admin.mail_store.store import join_store
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.core.model.group_parts import GroupParts
from hamail.disaster_recovery.far_copy import link, main_site, protocol
from hamail.disaster_recovery.far_copy.document import FarDocument
from hamail.disaster_recovery.far_copy.leave import KEEP_HISTORY
from hamail.services.mail import losses
from hamail.system import safe_walk
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import SetupError
from hamail.system.programs import read_head

REMOVING = "removing"  # This file beside the key names the far server, once the configuration no longer does.
RUN_THERE = "Run there: hamailctl far remove. Until then, it reports that the main site is silent"
NAMED = 5  # The most losses that the plan warns of.


class RemoveFarCopy(Procedure[FarDocument]):
    """The procedure `far remove`, as it runs on the active node."""

    name = "far remove"

    def __init__(self, context: Context, group: str) -> None:
        super().__init__(context)
        self._group_name = group
        self._warnings: list[str] = []

    @property
    def command(self) -> str:
        return f"hamailctl far remove --group {self._group_name}"

    def check(self) -> Plan:
        self._store = join_store(self.cluster, self._group_name)
        self._resource = GroupParts(self._store.group).far_copy
        steps = []
        # A key without a resource shows that an earlier run was interrupted after it had changed the configuration.
        if self._resource is None and (link.folder_path(self._store) / link.KEY).exists():
            self._server = read_head(link.own_folder(self._store) / REMOVING)
        else:
            self._server = link.far_server_of(self._store)
            steps.append(Step("Stopping the copier", self._remove_resource))
        steps.append(Step("Releasing the far server", self._release_far_server))
        steps.append(Step("Opening the mail ports", lambda: main_site.forget_far_server(self._store, self.machine)))
        steps.append(Step("Deleting the key", self._delete_key))
        question = f"End the far copy of {self._group_name} on {self._server or 'its former server'}?"
        if self._has_taken_over():
            question += " It has TAKEN OVER, and its new mail will never come home."
        actions = [
            "stop copying, and remove the cluster's access to the far server; the mailboxes stay there",
            KEEP_HISTORY,
        ]
        if main_site.MainSite.of(self._store, self.machine).is_closed:
            actions.append("open the mail ports here, which are closed because the far server has taken over")
        lost = losses.kept_in(self._store.mounts[0], losses.FAR_COPY)
        warnings = [f"{loss.describe()} (that works only until the far copy has ended)" for loss in lost[:NAMED]]
        return Plan(steps=steps, actions=actions, warnings=warnings, question=question)

    def _has_taken_over(self) -> bool:
        jobs = [job for job in self.cluster.status().jobs if job.group == self._group_name]
        return any(job.far and job.far.mode.has_taken_over for job in jobs)

    def _remove_resource(self) -> None:
        assert self._resource is not None
        write_atomically(RealDisk(), link.own_folder(self._store) / REMOVING, self._server.encode())
        configuration = Configuration(self.cluster, self.console)
        configuration.remove_resource(self._group_name, self._resource.name, reason=self.name)

    def _release_far_server(self) -> None:
        """Ask the far server to end the copy.

        A failure is only a warning, because that server may be permanently lost.
        """
        if not self._server:
            self._warnings.append(f"The former far server may still accept the key. {RUN_THERE}")
            return
        try:
            with link.connect(self._store, self._server) as session:
                session.ask(protocol.LEAVE)
        except SetupError as error:
            self._warnings.append(f"{error}. {RUN_THERE}")

    def _delete_key(self) -> None:
        """Remove the far copy's folder. The key goes last, because it shows a repeated command that work is left."""
        folder = link.own_folder(self._store)
        with safe_walk.open_folder(folder) as handle:
            for file in sorted(folder.iterdir()):
                if file.name != link.KEY:
                    safe_walk.remove(handle, file.name)
        shutil.rmtree(folder)

    def result(self) -> FarDocument:
        return FarDocument(group=self._group_name, server=self._server, warnings=self._warnings)
