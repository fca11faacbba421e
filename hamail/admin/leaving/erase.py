"""`hamailctl node erase` deletes hamail's configuration, keys and passwords from a machine that has left."""

from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from hamail.admin import own_units, system_mail
from hamail.admin.leaving import departure, replication
from hamail.admin.leaving.boot_plan import ADDRESS_UNIT, BootPlan
from hamail.admin.leaving.departure import DissolveRecord
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.admin.tunnel import wireguard
from hamail.api.client import ControlError
from hamail.config.cluster import load_cluster
from hamail.config.node_settings import load_node
from hamail.config.problem import ConfigError
from hamail.core.model.cluster_spec import ClusterSpec, GroupSpec
from hamail.core.model.group_parts import GroupParts, has_own_agent
from hamail.pki.enrolment.messages import MAIL_FOLDERS_FILE
from hamail.services.base.file_transaction import remove
from hamail.services.base.setup_host import Machine
from hamail.services.drbd.setup import RETIRED_SUFFIX
from hamail.services.postfix.system_mail_relay import SystemMailError
from hamail.services.storage_safety.claim_file import CLAIM_FILE
from hamail.system import work_records
from hamail.system.dissolve_record import ERASE, NODE_CONFIG, RECORD_FILE
from hamail.system.errors import SetupError
from hamail.system.stored_records import HintRecord

ERASED_PATTERNS = (
    "etc/hamail/secrets/*",
    "etc/hamail/pki/*",
    "var/lib/hamail-issuer/*",
    "var/lib/hamail/*",
    "var/lib/hamail-agents/*",
    "var/lib/hamail-single*",
    "var/backups/hamail-restore",  # Earlier releases have unpacked all of /etc there.
    "var/cache/hamail-restore/*",
    "run/hamail-executor/executor.held",
    f"etc/hamail/{MAIL_FOLDERS_FILE}",
    "etc/hamail/cluster.toml*",
    "etc/hamail/node.toml.dissolved",
)


class _SavedNodes(Struct):
    """The part of hamaild's list of nodes that has their names."""

    nodes: dict[str, object]


_SAVED_NODES = HintRecord(_SavedNodes)


def _backup_secrets(machine: Machine) -> list[Path]:
    return sorted(machine.path("/etc/hamail/secrets").glob("backup*"))


def describe_backup_secrets(machine: Machine) -> list[str]:
    names = ", ".join(map(machine.name, _backup_secrets(machine)))
    return [f"The backups cannot be read without their secret, so this stays: {names}"] if names else []


def delete_node_files(machine: Machine, *, keeps_backup_secrets: bool) -> None:
    kept = _backup_secrets(machine) if keeps_backup_secrets else []
    for pattern in ERASED_PATTERNS:
        for path in sorted(set(machine.root.glob(pattern)).difference(kept)):
            remove(path)
            if path.exists():  # `remove` ignores the errors within a folder.
                raise SetupError(f"{path} could not be deleted")


class ErasedNode(Struct, frozen=True, kw_only=True):
    """The result of `hamailctl node erase`."""

    node: str  # It is empty if an earlier run has already deleted the name.
    needs_reboot: bool = False  # True if the watchdog stays in use until the next boot.


class EraseNode(Procedure[ErasedNode]):
    """The procedure of `hamailctl node erase`.

    `force` erases a node that does not know of its removal. `before_init` also deletes the boot files and the marks on
    the storage that `dissolve` has written.
    """

    name = ERASE
    detached = True

    def __init__(self, context: Context, *, force: bool = False, before_init: bool = False) -> None:
        super().__init__(context)
        self._force = force
        self._before_init = before_init
        self._record = DissolveRecord(cluster="", node="", keep="", boot=BootPlan())

    @property
    def command(self) -> str:
        command = "hamailctl node erase"
        if self._force:
            command += " --force"
        if self._before_init:
            command += " --before-init"
        return command

    def check(self) -> Plan:
        steps = []
        if departure.is_node(self.machine):
            self._record = self._make_record()
            steps.append(Step("Checking again", self._make_record, changes=False))
        elif work_records.find(self.name) and not self.machine.path(RECORD_FILE).exists():
            return Plan(steps=())  # The earlier run was interrupted after its last step.
        else:
            self._record = departure.load_record(self.machine)
        if not self._record.finished:
            steps += departure.steps_to_leave(self.machine, self._record)
        if system_mail.is_enabled(self.machine):
            steps.append(Step("Disabling system mail", self._disable_system_mail))
        steps.append(Step("Deleting the configuration and the keys", self._delete_files, no_return=True))
        if self._before_init:
            steps.append(Step("Deleting the files for the boot", self._delete_boot_files))
        steps.append(Step("Deleting the records", self._delete_records))
        return Plan(
            steps=steps,
            actions=["Stop hamail here, and delete its configuration, history, keys and passwords."],
            warnings=self._warnings(),
            question=f"Erase {self._record.node} of the cluster {self._record.cluster}?",
        )

    def result(self) -> ErasedNode:
        return ErasedNode(node=self._record.node, needs_reboot=bool(self._record.watchdog))

    def _warnings(self) -> list[str]:
        warnings = []
        if self.machine.path("/var/lib/hamail-issuer/state.json").exists():
            warnings.append("That includes the CA. If the cluster still needs it, copy it to another server first.")
        return warnings + (describe_backup_secrets(self.machine) if self._may_be_last else [])

    @property
    def _may_be_last(self) -> bool:
        """True unless another server is known to go on with the mail, and with the secrets of its backups."""
        return self._force or self._record.keep == self._record.node

    def _make_record(self) -> DissolveRecord:
        """Plan as `dissolve` does for a spare, except that no server is named to keep mail."""
        try:
            me = load_node(self.machine.path(NODE_CONFIG)).node
            spec_in_file, _ = load_cluster(self.machine.path("/etc/hamail/cluster.toml"))
        except ConfigError as error:
            raise SetupError(str(error)) from None
        newest_spec = self._require_removed(me, spec_in_file)
        # A database may have been added since cluster.toml was written, and its key must be erased too. Only the old
        # file still lists this node as one of a group's nodes.
        groups = [
            replace(newest_spec.groups.get(name, group), nodes=group.nodes)
            for name, group in spec_in_file.groups.items()
        ]
        for group in groups:
            self._require_unmounted(group)
        return DissolveRecord(
            cluster=spec_in_file.name,
            node=me,
            keep="",
            boot=BootPlan(),
            copies=replication.find_replicated_data(groups, me, self.machine),
            watchdog=own_units.unstoppable_watchdog(self.machine),
        )

    def _require_removed(self, me: str, spec_in_file: ClusterSpec) -> ClusterSpec:
        """Refuse if this machine may still be a node. Return the newest configuration that it knows."""
        try:
            newest_spec = self.cluster.state().spec
            has_quorum = self.cluster.status().quorum
        except ControlError:
            newest_spec = spec_in_file
            has_quorum = False
        if has_quorum and me in newest_spec.nodes:
            raise SetupError(f"{me} is still a node of {spec_in_file.name}", f"First: hamailctl node remove {me}")
        is_removed_in_log = bool(newest_spec.nodes) and me not in newest_spec.nodes
        if not (self._force or is_removed_in_log or self._is_removed_in_saved_list(me)):
            raise SetupError(
                f"{me} does not know that it was removed or replaced; it may have been off at the time",
                "Check on a running server with hamailctl node list. If this machine is no longer needed, add --force",
            )
        return newest_spec

    def _is_removed_in_saved_list(self, me: str) -> bool:
        saved = _SAVED_NODES.read(self.machine.path("/var/lib/hamail/nodes.json"))
        return saved is not None and me not in saved.nodes

    def _require_unmounted(self, group: GroupSpec) -> None:
        for disk in GroupParts(group).file_systems:
            point = self.machine.mount_point_of(disk.device)
            # Pacemaker's agent also takes devices such as "-L mail", which only the mount point gives away.
            if not point and not has_own_agent(disk.resource) and disk.directory in self.machine.mounts():
                point = disk.directory
            if point:
                problem = f"{disk.device} is mounted at {point}, so mail may be running here"
                raise SetupError(problem, "Nothing was changed")

    def _disable_system_mail(self) -> None:
        """Put Postfix's own sendmail back. An instance in which mail still waits is kept, and goes on trying."""
        try:
            for step in system_mail.steps_to_disable():
                step.run()
        except SystemMailError as error:
            self.console.warn(f"{error}. Before you remove hamail, run: hamailctl system-mail disable")

    def _delete_files(self) -> None:
        for mirror in self._record.copies.mirrors:
            remove(self.machine.path(f"{mirror.file}{RETIRED_SUFFIX}"))  # It contains DRBD's shared secret.
        wireguard.erase(self.machine)
        delete_node_files(self.machine, keeps_backup_secrets=self._may_be_last)

    def _delete_boot_files(self) -> None:
        boot = self._record.boot
        self.machine.systemd.disable(ADDRESS_UNIT, check=False)
        for file in boot.files:
            remove(self.machine.path(file))
        for disk in boot.disks:
            remove(self.machine.path(f"{disk.directory}/{CLAIM_FILE}"))
        self.machine.systemd.reload_unit_files(check=False)

    def _delete_records(self) -> None:
        """Delete the records of unfinished work, and last of all the saved plan.

        The server that keeps mail retains the plan, for a later --before-init.
        """
        work_records.forget_all_except(self.name)
        if self._before_init or self._record.keep != self._record.node:
            remove(self.machine.path(RECORD_FILE))
