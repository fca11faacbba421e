"""The steps with which a machine leaves its cluster permanently, and the file that holds their plan.

The machine first saves the plan, then renames node.toml, and only then carries out the plan. Neither hamaild nor the
executor starts without node.toml, so hamail and /etc/fstab are never both in charge of the disk.
"""

from functools import partial

from msgspec import Struct
from msgspec.structs import replace

from hamail.admin import own_units
from hamail.admin.leaving import boot_plan, replication, reservations
from hamail.admin.leaving.boot_plan import BootPlan
from hamail.admin.leaving.replication import ReplicatedData
from hamail.admin.procedure.model import Step
from hamail.admin.sync import peers as sync_peers
from hamail.core.model.mailtest import MailTestOrder
from hamail.services.backup import snapshot_folder
from hamail.services.base.file_transaction import write_config
from hamail.services.base.setup_host import Machine
from hamail.services.drain import client_list
from hamail.services.filesystem import places
from hamail.services.storage_safety import claim_file
from hamail.system.disk import RealDisk
from hamail.system.dissolve_record import NODE_CONFIG, RECORD_FILE
from hamail.system.errors import SetupError
from hamail.system.stored_records import EssentialRecord


class DissolveRecord(Struct, frozen=True, kw_only=True):
    """The saved plan with which this node leaves, so that an interrupted command can finish without the cluster."""

    cluster: str
    node: str
    keep: str  # The server that keeps running mail. It is empty for `node erase`.
    boot: BootPlan
    # The path of this machine's watchdog device if the watchdog cannot be disarmed (nowayout), otherwise "".
    watchdog: str = ""
    copies: ReplicatedData = ReplicatedData()
    disk_keys: dict[str, str] = {}  # This node's key on each disk that has a SCSI reservation.
    config_revision: int = 0  # The revision of the configuration from which the plan was made.
    mail_test: MailTestOrder | None = None  # How to test mail at the end, on the server that keeps it.
    finished: bool = False


_DISSOLVE = EssentialRecord(DissolveRecord, "Put it back from a backup of /etc")


def is_node(machine: Machine) -> bool:
    return machine.path(NODE_CONFIG).exists()


def load_record(machine: Machine) -> DissolveRecord:
    """Return the saved plan. Raises SetupError or OSError."""
    try:
        return _DISSOLVE.require(machine.path(RECORD_FILE))
    except FileNotFoundError:
        raise SetupError(f"this machine is not a node of a cluster: there is no {NODE_CONFIG}") from None


def save_record(machine: Machine, record: DissolveRecord) -> None:
    write_config(machine.path(RECORD_FILE), _DISSOLVE.encode(record).decode())


def steps_to_leave(machine: Machine, record: DissolveRecord) -> list[Step]:
    steps = [
        Step("Renaming node.toml", partial(_rename_node_config, machine, record), no_return=True),
        Step("Ending the sync of files", partial(sync_peers.disable, machine)),
        Step("Stopping hamail", partial(own_units.disable_all, machine, record.watchdog)),
    ]
    uncover = Step("Uncovering the folders", places.give_up_all)
    if record.disk_keys:
        steps.append(Step("Removing the disks' reservations", partial(reservations.clear, machine, record.disk_keys)))
    if record.node == record.keep:
        steps.append(Step("Ending replication", partial(replication.end_on_remaining_server, machine, record.copies)))
        if record.copies.databases:
            reconnect = partial(boot_plan.reconnect_mail_servers, machine, record.boot)
            steps.append(Step("Reconnecting mail to its database", reconnect))
        steps += [
            Step("Writing the files for the boot", partial(boot_plan.write_boot_files, machine, record.boot)),
            Step("Marking the storage", partial(_mount_and_claim_disks, machine, record)),
            uncover,  # It keeps the mail folders' mount points only where the storage is mounted.
            Step("Enabling the mail services", partial(boot_plan.enable_and_start_units, machine, record.boot)),
            Step("Deleting the backups' snapshot", partial(_discard_snapshots, machine, record.boot)),
        ]
    else:
        steps.append(Step("Stopping replication", partial(replication.stop_on_leaving_server, machine, record.copies)))
        steps.append(uncover)
    finished = replace(record, finished=True)
    steps.append(Step("Recording that this node has left", partial(save_record, machine, finished)))
    return steps


def _rename_node_config(machine: Machine, record: DissolveRecord) -> None:
    if is_node(machine):
        save_record(machine, record)
        file = machine.path(NODE_CONFIG)
        file.replace(f"{file}.dissolved")
        RealDisk().sync_directory(file.parent)


def _mount_and_claim_disks(machine: Machine, record: DissolveRecord) -> None:
    """Mark the cluster as dissolved in each disk's claim, so that a node restored from a backup refuses the disk."""
    claim = claim_file.Claim(cluster=f"{record.cluster} (dissolved)", group="", epoch=0, node=record.node)
    for disk in record.boot.disks:
        machine.systemd.start(disk.directory)
        claim_file.store(str(machine.path(disk.directory)), claim)
        (machine.path(disk.directory) / client_list.NAME).unlink(missing_ok=True)  # No successor needs the addresses.


def _discard_snapshots(machine: Machine, boot: BootPlan) -> None:
    """Delete the backups' snapshot on each disk.

    The hard links of a snapshot would keep deleted mail on the disk forever.
    """
    for disk in boot.disks:
        mount = machine.path(disk.directory)
        if (mount / snapshot_folder.FOLDER).is_dir():
            snapshot_folder.discard(mount)
