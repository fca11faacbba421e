"""`hamailctl dissolve` on a single server, which leaves that server as it was before `init --single`."""

from pathlib import Path

from hamail.admin.leaving import erase
from hamail.admin.leaving.dissolve import DissolveDocument
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.admin.setup.single import parts
from hamail.api.client import ControlError
from hamail.config.cluster import load_cluster
from hamail.config.problem import ConfigError
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.group_parts import GroupParts
from hamail.entry_points import EntryPoint
from hamail.ocf import unit_inhibit
from hamail.services.base.file_transaction import remove
from hamail.services.docker import standstill
from hamail.services.far import ports as far_ports
from hamail.services.job import cron
from hamail.system import holds, work_records
from hamail.system.dissolve_record import DISSOLVE, NODE_CONFIG, RECORD_FILE
from hamail.system.errors import SetupError
from hamail.system.host import Host
from hamail.system.text.shell import shell_words

CLUSTER_FILE = "/etc/hamail/cluster.toml"
LEFTOVERS = ("var/cache/hamail-backup", "var/lib/hamail-notify/*", "etc/hamail/.migration.lock")


def _configured(machine: Host) -> ClusterSpec | None:
    try:
        return load_cluster(machine.path(CLUSTER_FILE))[0]
    except ConfigError:
        return None


def is_single_server(machine: Host) -> bool:
    """True for a single server, and for one whose `dissolve` has deleted its configuration but not yet ended."""
    spec = _configured(machine)
    if spec is not None:
        return spec.is_single
    return work_records.find(DISSOLVE) is not None and not machine.path(RECORD_FILE).exists()


class DissolveSingle(Procedure[DissolveDocument]):
    """Stops hamail and deletes its files. It also works if hamaild does not, and never touches the mail services."""

    name = DISSOLVE
    detached = True

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._node = ""
        self._disks: list[Path] = []
        self._actions: list[str] = []

    def check(self) -> Plan:
        spec = _configured(self.machine)
        if spec is None:
            return Plan(steps=[Step("Deleting the records", self._delete_files)])
        spec, warnings = self._check_with_hamaild(spec)
        (self._node,) = spec.nodes
        self._disks = parts.plain_disks(self.machine, spec)
        if mark := holds.read_mark(self._disks, next(iter(spec.groups), "")):
            problem = f"hamailctl {mark.work.procedure} is unfinished, so the mail must not be served"
            raise SetupError(problem, f"Finish it first: {mark.work.command}")
        if any(far_ports.are_closed(self.machine, group) for group in spec.groups):
            warnings.append("The far server has TAKEN OVER. The mail ports here open, and its mail never comes home.")
        for job in cron.jobs_that_ask_hamail(self.machine, []):
            warnings.append(f"{job.place} needs hamailctl, and will no longer run. Remove that guard afterwards.")
        warnings += parts.describe_kept_mail(self.machine, self._disks) + erase.describe_backup_secrets(self.machine)
        self._actions = [
            "Stop hamail. The mail server is not touched, and still starts at boot.",
            "End hamail's checks, alerts, jobs and backups. The backups that exist are kept.",
            "Delete hamail's configuration, history, keys and records.",
        ]
        steps = [
            Step("Stopping hamail", lambda: parts.stop_hamail(self.machine, self._disks), no_return=True),
            # A takeover of the far server may have closed them, and nothing would open them before the next boot.
            Step("Opening the mail ports", lambda: self.machine.run_checked(*EntryPoint.FAR_PORTS.child("open"))),
            Step("Deleting the records on the disks", lambda: parts.delete_records(self._disks)),
            Step("Deleting the configuration and the keys", self._delete_files),
        ]
        return Plan(steps=steps, actions=self._actions, warnings=warnings, question=f"End hamail on {self._node}?")

    def _check_with_hamaild(self, spec: ClusterSpec) -> tuple[ClusterSpec, list[str]]:
        """Return the newest configuration and warnings. Refuse while a far server still expects this server."""
        try:
            state = self.cluster.state()
            parts.require_nothing_unfinished(self.cluster.status())
        except ControlError:
            return spec, ["hamaild does not answer. If there is a far server, run hamailctl far remove there."]
        groups = state.spec.groups.values()
        if any(GroupParts(group).far_copy for group in groups):
            raise SetupError("the far server would report this server as lost", "First: hamailctl far remove")
        is_stopped = any(state.group(group.name).stopped for group in groups)
        containers = [name for name, former in standstill.recorded().items() if former.was_running]
        command = shell_words("docker", "start", *containers) if containers else "systemctl start dovecot postfix"
        warnings = [f"Mail is stopped. Start it afterwards: {command}"] if is_stopped else []
        return (state.spec if state.spec.is_single else spec), warnings

    def _delete_files(self) -> None:
        standstill.end(start=False)
        leftovers = (path for pattern in LEFTOVERS for path in self.machine.root.glob(pattern))
        for path in (self.machine.path(str(unit_inhibit.STOPPED)), *leftovers, self.machine.path(NODE_CONFIG)):
            remove(path)
        erase.delete_node_files(self.machine, keeps_backup_secrets=True)
        work_records.forget_all_except(self.name)

    def result(self) -> DissolveDocument:
        has_left = not self.machine.path(CLUSTER_FILE).exists()
        return DissolveDocument(node=self._node, keep=self._node, plan=tuple(self._actions), left=has_left)
