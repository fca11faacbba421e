"""Turn a standalone mail server into a cluster node. Every step can be rolled back until hamail serves mail.

An interruption must not lose mail or leave the mail services stopped. So each phase is saved to disk before it begins,
and the saved phase determines the recovery. Before the phase HANDED_OVER, the original folders hold the valid mail, and
recovery returns to them. From HANDED_OVER on, the storage holds the valid mail, and recovery starts hamail. If hamail's
start fails and is rolled back, any mail that has arrived on the storage meanwhile is kept.
"""

import contextlib
import os
import signal
import stat
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime

from msgspec.structs import replace

from hamail.admin import node_provisioning
from hamail.admin.node_provisioning import load_mail_folders
from hamail.admin.setup import stack_planner
from hamail.admin.setup.migration import folder_switch, joining_server, service_control
from hamail.admin.setup.migration.folder_copier import FolderCopier
from hamail.admin.setup.migration.progress_record import MigrationRecord, Phase, RecordStore
from hamail.admin.setup.migration.service_folders import ServiceMover
from hamail.admin.setup.single.growth import Growth
from hamail.services.base.file_transaction import replace_contents
from hamail.services.base.setup_host import Machine
from hamail.services.companions import sync_rules
from hamail.services.drbd import setup as drbd_setup
from hamail.services.filesystem import mail_folders, places
from hamail.services.filesystem import setup as filesystem_setup
from hamail.services.mail.setup import FolderMove, PlanApplier
from hamail.services.postfix import commands as postfix_commands
from hamail.services.postfix import settings as postfix_settings
from hamail.services.storage_safety import claim_file
from hamail.services.vip.setup import present_floating_addresses, restore_addresses
from hamail.system import safe_walk
from hamail.system.errors import SetupError
from hamail.system.safe_walk import survey

INTERRUPTIONS = (signal.SIGINT, signal.SIGHUP, signal.SIGTERM)
ISSUER_UNITS = ("hamail-issuer.socket", "hamail-issuer.service")
# A function that waits until hamail serves mail. Its argument is the cluster's failure detection time in ms. It returns
# an error message, or "" on success.
StartWatcher = Callable[[int], str]


class Migration:
    """Runs the steps of a migration. The caller must hold the lock of `records`. Methods raise SetupError, OSError."""

    def __init__(self, machine: Machine, records: RecordStore, record: MigrationRecord) -> None:
        self._machine = machine
        self._records = records
        self.record = record
        self._copiers: dict[str, FolderCopier] = {}
        self.mail = record.planner(machine)
        self.stopped_s: float | None = None  # When the running mail services were stopped, on the monotonic clock.
        self.failure = ""  # The reason why hamail failed to start mail and the migration was rolled back, or "".
        self.settings = PlanApplier(machine)

    @property
    def services(self) -> ServiceMover:
        return ServiceMover(self._machine, self.record.storage.mount, self.record.services)

    def save_record(self, record: MigrationRecord) -> None:
        self._records.save(record)
        self.record = record

    def format_disk(self) -> None:
        """Create the file system on a blank DRBD disk, and record that the disk is no longer blank."""
        drbd_resource = self.record.drbd
        if drbd_resource and self.record.is_disk_blank:
            drbd_setup.make_file_system(self._machine, drbd_resource.disk, self.record.storage.fstype)
            formatted_disk = replace(drbd_resource.disk, new_uuid="")
            self.save_record(replace(self.record, drbd=replace(drbd_resource, disk=formatted_disk)))

    def open_storage(self) -> list[FolderCopier]:
        """Mount the storage, create the missing folders on it, and return a copier for each folder to copy."""
        machine = self._machine
        record = self.record
        assert record.phase in (Phase.COPYING, Phase.SWITCHING)
        if not record.needs_mount or record.is_disk_blank:
            return []
        filesystem_setup.mount(machine, record.storage)
        storage_root = machine.path(record.storage.mount)
        filesystem_setup.require_unclaimed(storage_root, record.claim)
        # Let all users traverse the storage's top folder, because any user's `sendmail` command must reach the Postfix
        # queue below it.
        storage_root.chmod(storage_root.stat().st_mode | stat.S_IXOTH)
        copy_targets = {folder.target for folder in record.copies if machine.path(folder.path).exists()}
        for folder in sorted(record.mail.folders, key=lambda folder: folder.target):
            # If the mail lies directly in the top folder of an empty storage, that folder gets the mail's owner.
            if folder.target == record.storage.mount and not filesystem_setup.non_system_file_names(storage_root):
                os.chown(storage_root, folder.uid, folder.gid)
            if folder.target in copy_targets:
                folder_switch.make_parents(machine, folder)  # The copier creates the folder itself.
            else:
                folder_switch.make_target(machine, folder)
        return [self._copier(folder) for folder in record.moved_folders if folder.target in copy_targets]

    def _copier(self, folder: FolderMove) -> FolderCopier:
        source = self._machine.path(folder.path)
        target = self._machine.path(folder.target)
        hollow = () if folder.link else folder_switch.CONTENT_NOT_COPIED
        copier = FolderCopier(source, target, hollow, one_file_system=folder.of_containers)
        return self._copiers.setdefault(folder.path, copier)

    def close_storage(self) -> None:
        """Unmount the storage, unless it was mounted before the migration or hamail has taken it over."""
        record = self.record
        if record.needs_mount and not record.was_mounted and not self._machine.is_unit_active("hamail-executor"):
            filesystem_setup.unmount(self._machine, record.storage)

    def switch(self, last_check: Callable[[], None] = lambda: None) -> None:
        """Stop the mail services, finish copying, and switch the mail folders and settings over to the storage.

        The caller must call `recover` afterwards, even if this method fails, because `recover` starts mail again.
        """
        machine = self._machine
        copiers = self.open_storage()
        addresses = present_floating_addresses(machine, self.record.vips)
        record = replace(self.record, fstab=filesystem_setup.read_fstab(machine), addresses=addresses)
        service_control.install_mail_recovery_unit(machine)
        self.save_record(replace(record, phase=Phase.SWITCHING))
        # Disable the mail services, so that a reboot cannot start them with half-changed settings.
        machine.systemd.disable(*record.mail.disable, *record.services.enabled)
        self._flush_settings()
        # `start` lists the units of hamail to start afterwards. Mail must stop for that, or if a folder moves.
        if record.start or record.moved_folders:
            self.stopped_s = time.monotonic() if record.running else None
            service_control.stop_mail(machine, is_stack=record.is_stack)
        originals = []
        for folder in record.moved_folders:
            # Check a mail folder as a whole. In a Postfix queue (which keeps its folder), check only some parts.
            parts = ("",) if folder.link else folder_switch.CHECKED_FOR_WRITERS
            originals += [f"{folder.path}/{part}" for part in parts]
        service_control.require_no_writer(machine, originals)
        for copier in copiers:
            copier.finish()
        self._switch_folders_and_settings(copiers)
        self._switch_other_services()
        if record.needs_mount and not filesystem_setup.is_mounted(machine, record.storage):
            raise SetupError(f"something has unmounted {record.storage.mount} in the middle of the switch")
        # hamail will mount the storage itself, so the mount that existed before the migration must end.
        if record.start and record.was_mounted:
            filesystem_setup.unmount(machine, record.storage)
        self.close_storage()
        self._set_up_drbd_on_disk()
        if record.databases:
            self.save_record(replace(self.record, databases_changed=True))
        for database in record.databases:
            database.prepare(first=record.first)
        self._flush_settings()
        last_check()
        self.save_record(replace(self.record, phase=Phase.HANDED_OVER))

    def _switch_other_services(self) -> None:
        """Stop the other services that move with the mail, and complete the copies of their folders.

        They have run until now, because the test of the new settings needs the filters and the accounts.
        """
        self.services.stop()
        self.services.finish()
        self.services.unmount()
        if self.record.first or not sync_rules.are_written(self._machine):
            sync_rules.write(self._machine, self.record.services.companions)

    def _set_up_drbd_on_disk(self) -> None:
        """Create the DRBD resource, if any. On the first node, shrink the file system first if it is too large."""
        machine = self._machine
        drbd_resource = self.record.drbd
        if drbd_resource is None:
            return
        device = drbd_resource.disk.device
        size = drbd_resource.disk.size
        if self.record.first and drbd_setup.file_system_bytes(machine, device) > size:
            if not drbd_resource.disk.shrink:
                raise SetupError(f"the file system on {device} has grown, and leaves no room for DRBD's meta-data")
            drbd_setup.require_idle(machine, device)
            drbd_setup.check_before_shrink(machine, device, size)
            with signals_ignored():
                drbd_setup.shrink(machine, device, size)
        drbd_setup.create_resource(machine, drbd_resource, first=self.record.first)

    def _switch_folders_and_settings(self, copiers: list[FolderCopier]) -> None:
        """Mount the mail folders from the storage, and apply and verify the new mail settings."""
        machine = self._machine
        record = self.record
        copied_paths = {copier.source for copier in copiers}
        folder_switch.end_rsync_runs(machine, record.moved_folders)
        for point in record.partitions:
            machine.run_checked("umount", str(machine.path(point)))
        joining_server.record_mail_folders(machine, record.moved_folders)
        # Only hamail may mount the storage and its folders from now on. An old mail partition would hide the mail.
        from_storage = (*filesystem_setup.mounted_mail_folders(machine, record.storage.mount), *record.services.mounted)
        filesystem_setup.disable_fstab_lines(machine, record.storage, (*record.partitions, *from_storage))
        for folder in record.moved_folders:
            path = machine.path(folder.path)
            must_be_empty = path not in copied_paths and not record.aside
            if must_be_empty and (record.first or survey(path, not folder.link).personal):
                folder_switch.require_no_mail(machine, folder)
            if folder.link:
                folder_switch.replace(machine, folder, record.storage.mount, record.suffix, is_stack=record.is_stack)
        mail_folders.mount_all(record.storage.mount, machine.root)
        self.settings.apply(replace(record.mail, disable=()), datetime.now(UTC))
        if record.needs_mount and machine.has_program("postfix") and not record.is_stack:
            for instance in (str(machine.path(path)) for path in (postfix_settings.CONFIG, *record.mail.instances)):
                # Run `postfix check` on the copied queue. It creates missing folders and renames the queue files, whose
                # names must match their new inode numbers.
                machine.run_checked(*postfix_commands.check(instance))
        self._restart_filters()
        first_server_links = () if record.first else load_mail_folders(machine.path(str(node_provisioning.ETC))).links
        running_filters = None if record.first else record.filters
        if not record.mail.is_empty and (problems := self.mail.verify(first_server_links, running_filters)):
            raise SetupError("the changed mail settings are not in effect", reasons=tuple(problems))
        for queue in self._queues():
            folder_switch.move_maildrop(machine.path(queue.path), machine.path(queue.target))

    def _flush_settings(self) -> None:
        """Flush /etc to disk before a phase ends, so that a power cut cannot undo a part of that phase."""
        node_provisioning.flush(self._machine.path("/etc"))

    def _queues(self) -> list[FolderMove]:
        """Return the Postfix queues that move to the storage. Only the first node moves its queues."""
        return [folder for folder in self.record.moved_folders if self.record.first and not folder.link]

    def _restart_filters(self) -> None:
        if self.record.mail.restart:
            self._machine.systemd.reload_unit_files(check=False)
            self._machine.systemd.restart(*self.record.filters)

    def recover(self, watch: StartWatcher) -> str:
        """Start the mail services again after `switch` or after an interruption.

        Depending on the saved phase, this either starts hamail or undoes the migration. Return an error message if
        hamail failed to start and the migration was not undone, otherwise "".
        """
        with signals_ignored():
            # Reload the migration's progress from disk. If `save_record` was interrupted, the file may be newer than
            # `self.record`.
            self.record = self._records.load() or self.record
            start_error = self._start_hamail(watch) if self.record.phase is Phase.HANDED_OVER else ""
            if self.record.phase is Phase.RETURNING:
                self._stop_hamail_for_rollback()
            if self.record.phase is Phase.SWITCHING:
                self._roll_back()
            service_control.remove_mail_recovery_unit(self._machine)
            return start_error

    def _start_hamail(self, watch: StartWatcher) -> str:
        """Start hamail and end the migration, or enter the phase RETURNING if a watched start fails.

        Return an error message if hamail's units failed to start and no rollback follows, otherwise "".
        """
        machine = self._machine
        record = self.record
        start_error = ""
        if record.start:
            service_control.stop_watchdog_feeder(machine)
            try:
                node_provisioning.start_units(machine, record.start)
            except SetupError as error:
                start_error = error.reason
        elif record.first and record.was_mounted and filesystem_setup.is_mounted(machine, record.storage):
            # Stop the certificate issuer, which an earlier attempt may have started, so that no second server can join.
            # A second server would form a majority with the witness and mount the disk, although the disk is still
            # mounted here outside hamail's control.
            machine.systemd.stop(*ISSUER_UNITS, check=False)
            machine.systemd.start(*record.running)
        if record.detection_ms:
            self.failure = start_error or watch(record.detection_ms)
            if self.failure:
                self.save_record(replace(record, phase=Phase.RETURNING))
                return ""
            # Disable rollback (detection_ms=0), because the next step irreversibly sets the old Postfix queue aside.
            self.save_record(replace(record, detection_ms=0))
        for queue in self._queues():
            folder_switch.set_queue_aside(machine.path(queue.path), record.suffix)
        if growth := Growth.begun(machine, node_provisioning.FileLayout()):
            growth.finish(record.storage.mount)
        self._flush_settings()
        self._records.delete()
        return start_error

    def _stop_hamail_for_rollback(self) -> None:
        """Stop hamail after it has failed to start the mail services, and prepare the rollback.

        If hamail has mounted the storage meanwhile, new mail may have arrived there, and the original folders are
        outdated. The mailboxes then stay on the storage. Such a mount is detected by a change in the storage's claim
        file.
        """
        machine = self._machine
        record = self.record
        service_control.stop_hamail(machine)
        self._flush_settings()
        service_control.stop_mail(machine, is_stack=record.is_stack)
        restore_addresses(machine, record.addresses)
        if record.drbd:
            drbd_setup.undo_create_resource(machine, record.drbd)
        # If the migration has put no mail on the storage, do not mount it, because another machine may be using it.
        if not (record.needs_mount or record.was_mounted):
            places.give_up_all()
            self.save_record(replace(record, phase=Phase.SWITCHING))
            return
        filesystem_setup.mount(machine, record.storage)
        places.give_up_all()
        self.services.copy_back()
        record = replace(record, phase=Phase.SWITCHING, needs_mount=True)
        current_claim = filesystem_setup.describe_claim(machine.path(record.storage.mount))
        if current_claim != record.claim:
            for queue in self._queues():
                folder_switch.copy_queue_back(machine.path(queue.target), machine.path(queue.path))
            record = replace(record, claim=current_claim, served=True, copies=tuple(self._queues()))
            if any(folder.link for folder in record.moved_folders):
                filesystem_setup.ensure_fstab_line(machine, record.storage)
                mail = replace(record.mail, folders=tuple(folder for folder in record.mail.folders if not folder.link))
                record = replace(
                    record, mail=mail, was_mounted=True, partitions=(), fstab=filesystem_setup.read_fstab(machine)
                )
        self.save_record(record)

    def _roll_back(self) -> None:
        """Restore the original folders, settings and databases, and start the mail services without hamail."""
        machine = self._machine
        record = self.record
        if machine.is_unit_active("hamail-executor"):
            raise SetupError("hamail was started in the middle of its set-up, so nothing is undone")
        failures: list[SetupError] = []
        # Remove the DRBD resource before the storage is mounted below. The mail is on DRBD's backing disk, which must
        # not be mounted while DRBD uses it.
        if record.drbd and record.was_mounted:
            drbd_setup.undo_create_resource(machine, record.drbd)
        elif record.drbd:
            with _collect_failure(failures):
                drbd_setup.undo_create_resource(machine, record.drbd)
        for change in record.mail.changes:
            if change.path.exists() and change.path.read_bytes() == change.new.encode("latin-1"):
                if change.old:
                    replace_contents(change.path, change.old.encode("latin-1"))
                else:
                    change.path.unlink()
        for folder in record.moved_folders:
            if folder.link:
                folder_switch.restore_original(machine, folder, record.storage.mount, record.suffix)
        filesystem_setup.restore_fstab(machine, record.fstab, record.partitions)
        if record.was_mounted:
            filesystem_setup.mount(machine, record.storage)
        if record.is_stack:
            stack_planner.restore_docker_unit(machine, needs_storage=record.was_mounted)
        if record.databases_changed:
            for replicated in record.databases:
                with _collect_failure(failures):
                    replicated.database.undo()
        with _collect_failure(failures):
            self.services.start_as_before()
        # Ignore a mail filter that fails to restart, so that the mail services, including IMAP, still start.
        with contextlib.suppress(SetupError):
            self._restart_filters()
        machine.systemd.enable(*record.mail.disable)
        machine.systemd.start(*record.running)
        self._flush_settings()
        if failures:
            raise SetupError(
                "mail is started again without hamail, but not everything could be undone",
                "Correct that, and run the command again",
                tuple(failure.reason for failure in failures),
            )
        self.save_record(replace(record, phase=Phase.COPYING, databases_changed=False))
        # Move any mail in Postfix's maildrop folder on the storage back to the original queue. Errors are ignored: if
        # the storage has failed, the mail stays there, and the next migration attempt keeps it.
        with contextlib.suppress(SetupError, OSError):
            self._move_maildrop_back()
            self.close_storage()

    def _move_maildrop_back(self) -> None:
        self.open_storage()
        for queue in (folder for folder in self.record.copies if not folder.link):
            folder_switch.move_maildrop(self._machine.path(queue.target), self._machine.path(queue.path))

    def remove_copies(self) -> None:
        """Delete the copies that the migration has made on the storage."""
        assert self.record.phase is Phase.COPYING
        if self.record.is_disk_blank:
            return
        self._move_maildrop_back()
        for target in (self._machine.path(folder.target) for folder in self.record.copies):
            with safe_walk.open_folder(target.parent) as parent:
                safe_walk.remove(parent, target.name)
        self.services.remove_copies()
        if self.record.served:
            (self._machine.path(self.record.storage.mount) / claim_file.CLAIM_FILE).unlink(missing_ok=True)
        self.close_storage()


@contextlib.contextmanager
def _collect_failure(failures: list[SetupError]) -> Iterator[None]:
    """Append an error from the `with` block to `failures` instead of raising it.

    This is for rollback steps whose failure must not prevent the mail services from being started again.
    """
    try:
        yield
    except SetupError as error:
        failures.append(error)
    except OSError as error:
        failures.append(SetupError(str(error)))


@contextlib.contextmanager
def signals_ignored() -> Iterator[None]:
    """Ignore signals within the block, so that a second Ctrl-C cannot interrupt the steps that bring mail back."""
    before = {number: signal.signal(number, signal.SIG_IGN) for number in INTERRUPTIONS}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
