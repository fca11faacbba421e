"""Plan the copying of mail, and refuse an unsafe migration. Functions only read, and raise SetupError, OSError.

The migration moves a server's mail folders onto the storage during `init` or `join`. A survey is the result of scanning
one folder.
"""

import os
import stat
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from hamail.admin.mail_store import room
from hamail.admin.setup.migration import service_control, service_folders
from hamail.admin.setup.migration.progress_record import MigrationRecord
from hamail.core.wording import render
from hamail.services.base.setup_host import Machine
from hamail.services.companions import bind_mounts
from hamail.services.docker import engine
from hamail.services.filesystem import setup
from hamail.services.mail.setup import FolderMove, MailPlan
from hamail.system import safe_walk
from hamail.system.errors import SetupError
from hamail.system.safe_walk import FolderSurvey, survey
from hamail.system.text.shell import shell_words

ORIGINAL_SUFFIX = ".before-hamail"
SPACE_FACTOR = 1.05  # The mail's space and inodes are multiplied by this, as a margin.
USABLE_SHARE = 0.85  # The share of a disk that remains usable once it has a file system.
RESTART_S = 15  # The estimated time to stop the mail services, change their settings, and start them under hamail.
SERVICE_RESTART_S = 3  # What each other service adds to that.
FILES_CHECKED_PER_S = 10_000
BYTES_PER_S = 50e6
# A folder with one of these subfolders counts as a mailbox, even if it contains no mail yet.
MAILBOX_SIGNS = ("cur", "Maildir", "mailboxes")


class MigrationPlan(Struct, frozen=True, kw_only=True):
    """The plan for moving a server's mail onto the storage, with the figures that the administrator is shown."""

    record: MigrationRecord
    surveys: dict[str, FolderSurvey]  # The result of scanning each mail folder, keyed by the folder's path.
    service_surveys: tuple[FolderSurvey, ...] = ()  # The same for the folders of other services that are copied.
    free: int = 0  # The free bytes on the storage, or 0 if they were not measured.
    remarks: tuple[str, ...] = ()

    @property
    def outage_s(self) -> int:
        """Estimate how many seconds mail will be down during the migration.

        The estimate assumes that the largest mbox or index file changes just before mail stops, and must be copied
        again.
        """
        files = sum(scan.changing for scan in self.surveys.values())
        largest = max((scan.largest for scan in self.surveys.values()), default=0)
        compared = largest + sum(scan.size for scan in self.service_surveys)
        restart_s = RESTART_S + SERVICE_RESTART_S * len(self.record.services.companions)
        return round(restart_s + files / FILES_CHECKED_PER_S + compared / BYTES_PER_S)


def plan_migration(
    machine: Machine, record: MigrationRecord, mail: MailPlan, known: dict[str, FolderSurvey] | None = None
) -> MigrationPlan:
    """Scan the mail folders and the storage, and plan the migration.

    `known` maps folder paths to the results of earlier scans. These folders are not scanned again.
    """
    if mail.blockers:
        raise SetupError("the mail settings cannot be changed for a pair yet", reasons=mail.blockers)
    record = replace(record, mail=mail)
    known = known or {}
    # A folder without `link` is a Postfix queue, which the second argument of `survey` announces.
    surveys = {folder.path: known.get(folder.path) or _survey_of(machine, folder) for folder in record.moved_folders}
    record = replace(
        record,
        suffix=_unused_suffix(machine, record.moved_folders),
        partitions=_mounted_mail_folders(machine, record),
        running=service_control.running_mail_units(machine, is_stack=record.is_stack),
    )
    plan = MigrationPlan(
        record=replace(record, filters=tuple(filter(machine.is_unit_active, mail.restart))), surveys=surveys
    )
    if record.first:  # Only the cluster's first node copies its mail to the storage.
        return _plan_for_storage(machine, replace(plan, remarks=_check_outward_links(machine, plan)))
    return _check_joining_server(_with_services(machine, plan, None))


def _survey_of(machine: Machine, folder: FolderMove) -> FolderSurvey:
    if not folder.of_containers:
        return survey(machine.path(folder.path), not folder.link)
    # Any file of a container may matter as much as mail. Its owners and links mean nothing on this machine.
    scan = survey(machine.path(folder.path), queue=False, one_file_system=True)
    content = folder.path if scan.files else ""
    return replace(scan, mail=content, personal=content, uids=set(), gids=set(), links=[])


def _with_services(machine: Machine, plan: MigrationPlan, top: Path | None) -> MigrationPlan:
    """Add what happens to the other services. `top` is where the storage can be read, unless it is blank."""
    record = plan.record
    move = service_folders.plan_move(machine, record.services.companions, record.storage.mount, top)
    if not record.first:
        return replace(plan, record=replace(record, services=replace(move, copies=())))
    return replace(
        plan,
        record=replace(record, services=move),
        service_surveys=tuple(survey(machine.path(folder), queue=False) for folder in move.copies),
        remarks=(*plan.remarks, *service_folders.remarks_on(move, record.storage.mount)),
    )


def _unused_suffix(machine: Machine, folders: tuple[FolderMove, ...]) -> str:
    """Return a suffix for the original folders that no earlier migration has used."""
    suffix = ORIGINAL_SUFFIX
    number = 1
    while any(os.path.lexists(machine.path(folder.path + suffix)) for folder in folders):
        number += 1
        suffix = f"{ORIGINAL_SUFFIX}-{number}"
    return suffix


def _check_joining_server(plan: MigrationPlan) -> MigrationPlan:
    """Raise SetupError if a joining server has mail of its own, because that mail is not copied to the shared storage.

    If the administrator has agreed to set the mail aside, add a warning to the plan instead.
    """
    record = plan.record
    mail_by_folder = {}  # The path of one mail in each folder that has any.
    for folder in record.moved_folders:
        example_mail = plan.surveys[folder.path].mail
        if example_mail:
            mail_by_folder[folder] = example_mail
    if mail_by_folder and not record.aside:
        raise SetupError(
            "this server holds mail of its own, which would be hidden",
            "Move it to another place; `doveadm import` on the active server can import what you need",
            tuple(f"in {folder.path}, for example {mail}" for folder, mail in mail_by_folder.items()),
        )
    remarks = []
    for folder, mail in mail_by_folder.items():
        fate = "it will not be delivered"
        if folder.link:
            fate = f"users will not see it. It stays in {folder.path}{record.suffix}"
        remarks.append(f"this server's own mail, such as {mail}, is set aside: {fate}")
    return replace(plan, remarks=tuple(remarks))


def _mounted_mail_folders(machine: Machine, record: MigrationRecord) -> tuple[str, ...]:
    points = machine.mounts()
    mounted_folders = []
    for folder in (folder for folder in record.moved_folders if folder.link):
        for point in (*points, record.storage.mount):
            if point.startswith(f"{folder.path}/") and not (folder.of_containers and engine.is_own_mount(point)):
                raise SetupError(
                    f"the mount point {point} lies inside {folder.path}, which has to move to the disk for mail",
                    "Mount that disk elsewhere, and copy its mail to where it was mounted",
                )
        if folder.path in points:
            if not machine.fstab_line(folder.path, folder.path):
                raise SetupError(
                    f"{folder.path} is mounted, but not by /etc/fstab, so hamail cannot keep it from being mounted "
                    "again",
                    "Mount it by a line in /etc/fstab instead",
                )
            mounted_folders.append(folder.path)
    return tuple(mounted_folders)


def _check_outward_links(machine: Machine, plan: MigrationPlan) -> tuple[str, ...]:
    """Return a warning for each symbolic link that points out of the mail folders, because its target is not copied.

    Raises SetupError if such a link points to mail. Also raises SetupError if such a link is relative, because it may
    point elsewhere after the move.
    """
    folders = [folder.path for folder in plan.record.moved_folders if folder.link]
    inside = {machine.path(path).resolve() for path in (*folders, plan.record.storage.mount)}
    remarks = []
    for path, link in ((top, link) for top in folders for link in plan.surveys[top].links):
        end = Path(os.path.realpath(link))
        if end.is_dir() and _is_relative_link_out(link, machine.path(path).resolve()):
            raise SetupError(
                f"{link} is a relative link that leaves {path}, so it may lead elsewhere after the move",
                f"Make it absolute: ln -sfn {shell_words(end)} {shell_words(link)}",
            )
        if not end.exists() or inside & {end, *end.parents}:
            continue
        if survey(end, queue=False).mail or any((end / name).is_dir() for name in MAILBOX_SIGNS):
            raise SetupError(
                f"{link} is a symbolic link to mail in {end}, which would stay behind on this server",
                "Move that mail to the place of the link, or remove the link",
            )
        remarks.append(f"{link} points to {end}, which is not copied: check the link on both servers afterwards")
    return tuple(remarks)


def _is_relative_link_out(link: Path, folder: Path) -> bool:
    text = link.readlink()
    return not text.is_absolute() and not Path(os.path.normpath(link.parent / text)).is_relative_to(folder)


def _plan_for_storage(machine: Machine, plan: MigrationPlan) -> MigrationPlan:
    record = plan.record
    disk = plan.record.storage
    if record.drbd and record.is_disk_blank:
        return _plan_for_blank_disk(machine, _with_services(machine, plan, None), record.drbd.disk.size)
    if not record.mail.folders:
        return plan
    with setup.mount_for_reading(machine, disk, ours=record.needs_mount) as top:
        if top is None and not (record.moved_folders or record.services.companions):
            return plan
        if top is None:
            raise SetupError(
                f"{disk.device} is mounted somewhere else, or was not unmounted cleanly",
                "Make sure that no machine has it mounted. Then mount and unmount it once on this one",
            )
        target_paths = {
            folder.target: top / Path(folder.target).relative_to(disk.mount) for folder in record.mail.folders
        }
        claim = setup.describe_claim(top)
        plan = _with_services(machine, plan, top)
        record = plan.record
        writes = record.needs_mount or bool(record.moved_folders or record.services.copies)
        if writes:
            setup.require_unclaimed(top, record.claim)
        planned_targets = {folder.target for folder in record.copies}
        new_copies = [
            folder
            for folder in record.moved_folders
            if folder.target not in planned_targets and _needs_copy(machine, plan, folder, target_paths[folder.target])
        ]
        free = _require_room(
            top, disk.device, [*(plan.surveys[folder.path] for folder in new_copies), *plan.service_surveys]
        )
        needs_mount = writes or not all(map(safe_walk.has_content, target_paths.values()))
        needs_mount = needs_mount or (disk.mount in target_paths and not claim)
        remarks = _storage_remarks(top, disk.mount, list(target_paths.values())) if needs_mount and not claim else []
    record = replace(record, copies=(*record.copies, *new_copies), claim=claim, needs_mount=needs_mount)
    return replace(plan, record=record, free=free, remarks=(*plan.remarks, *remarks))


def _plan_for_blank_disk(machine: Machine, plan: MigrationPlan, size: int) -> MigrationPlan:
    record = plan.record
    free = int(size * USABLE_SHARE)
    copies = tuple(folder for folder in record.moved_folders if machine.path(folder.path).exists())
    surveys = [*(plan.surveys[folder.path] for folder in copies), *plan.service_surveys]
    space = SPACE_FACTOR * sum(scan.space for scan in surveys)
    if space > free:
        device = record.storage.device
        raise SetupError(
            f"the mail needs {render.format_bytes(space)}, but {device} has room for {render.format_bytes(free)}",
            "Enlarge it",
        )
    return replace(plan, record=replace(record, copies=copies, needs_mount=True), free=free)


def _storage_remarks(top: Path, mount: str, targets: list[Path]) -> list[str]:
    remarks = []
    used = {path.relative_to(top).parts[0] for path in targets if path != top} | {bind_mounts.TOP}
    if top not in targets and (other := sorted(set(setup.non_system_file_names(top)) - used)):
        remarks.append(f"the storage also holds {', '.join(other[:5])}, which init leaves alone")
    if not top.stat().st_mode & stat.S_IXOTH:
        remarks.append(f"{mount} gets the mode o+x, so that users reach the queue: keep the mailboxes in it closed")
    return remarks


def _needs_copy(machine: Machine, plan: MigrationPlan, folder: FolderMove, target: Path) -> bool:
    if not safe_walk.has_content(target):
        return machine.path(folder.path).exists()
    if plan.surveys[folder.path].mail:
        raise SetupError(
            f"{folder.path} holds mail, but its place on the storage, {folder.target}, is not empty",
            "hamail neither overwrites nor merges them. Rename the one that is out of date",
        )
    return False


def _require_room(top: Path, device: str, surveys: list[FolderSurvey]) -> int:
    """Return the free bytes of the storage at `top`. Raises SetupError if the mail would not fit, with a reserve."""
    disk = os.statvfs(top)
    free = disk.f_bavail * disk.f_frsize
    space = SPACE_FACTOR * sum(scan.space for scan in surveys)
    inodes = int(SPACE_FACTOR * sum(scan.inodes for scan in surveys))
    if space > free:
        raise SetupError(
            f"the mail needs {render.format_bytes(space)}, but {device} has {render.format_bytes(free)} free",
            "Enlarge it",
        )
    if disk.f_files and inodes > disk.f_favail:
        raise SetupError(
            f"the mail needs {inodes:,} inodes, but {device} has {disk.f_favail:,} free",
            "Enlarge it, or make its file system with more inodes (mkfs.ext4 -i 8192)",
        )
    if space > room.room_in(top) or inodes > max(0, room.spare_inodes(top)):
        needed = render.format_bytes(space)
        raise SetupError(
            f"the mail needs {needed}, which would leave too little room on {device} for new mail", "Enlarge it"
        )
    return free
