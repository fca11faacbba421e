"""hamail:filesystem mounts the mail store, checks it with synced writes, and unmounts it.

Two machines that mount one ext4 or XFS file system destroy it. Fencing and leases prevent that, and the agent adds two
safeguards:

- A file on the storage (the claim file) records the epoch of the last mount. The epoch grows whenever a node takes
  over. A start with an older epoch refuses to mount, so a delayed start cannot write.
- A stop succeeds only when this kernel can no longer write to the device, so the next node can mount it safely.
"""

import json
import os
import re
import stat
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

from hamail.core.model.group_parts import includes_stack
from hamail.ocf import commands, measurements
from hamail.ocf.agent import Action, Agent, Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.parameters import Kind, Parameter, Value, absolute_path
from hamail.ocf.trouble import Trouble
from hamail.services.base import mountpoint
from hamail.services.base.devices import UNSTABLE_DEVICE_NAME
from hamail.services.base.mountpoint import make_immutable
from hamail.services.dovecot import uid_raise
from hamail.services.far import ports as far_ports
from hamail.services.filesystem import kept_binds, place_actions, plain_disk, storage_check, tidying
from hamail.services.filesystem.mount_validation import mount_options, mount_problem
from hamail.services.filesystem.storage_check import StorageProbeResult
from hamail.services.filesystem.unmount import (
    describe_remaining_mounts,
    describe_usage,
    find_holders,
    is_held_by_kernel,
    stacked_devices,
    unmount,
)
from hamail.services.mail import loss_report
from hamail.services.storage_safety import claim_file, containers, double_mount_detection, ext4, restore_detection
from hamail.services.storage_safety.claim_file import Claim
from hamail.services.storage_safety.ext4 import mmp_in_use, read_superblock
from hamail.system.mounts import Mount, device_number, mounted_at, mounts
from hamail.system.patience import stretched_s
from hamail.system.programs import CLEAN_ENVIRONMENT
from hamail.system.timed_probe import ProbeFailed, ProbeHung, run_with_deadline

# hamail always mounts writable and replays the journal. So of these options, only "defaults" and "rw" are accepted.
RESERVED_OPTIONS = frozenset({"defaults", "rw", "ro", "noload", "norecovery"})
# These mount options are refused. They make mount(8) change owners or run helpers, or they undo SECURITY_OPTIONS.
FORBIDDEN_OPTION = re.compile(
    r"(x-|helper|uhelper|users?(=|$)|owner|group|loop|offset|sizelimit|bind|rbind|move|remount|make-|suid|dev$)",
    re.IGNORECASE,
)
_BY_UUID = "/dev/disk/by-uuid/"
# The UUID of an ext4 or XFS file system, as udev spells it.
_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
DEVICE_WAIT_S = 3.0  # How long a start waits for the device to appear.
INSPECT_TIMEOUT_S = 15.0
CLAIM_TIMEOUT_S = 2.0
# The time limit for a spare's storage check. It is long, so that busy storage does not seem dead.
SPARE_TIMEOUT_S = 6.0
T = TypeVar("T")


def options_problem(text: str) -> str:
    forbidden = {
        option
        for option in text.split(",")
        if option in RESERVED_OPTIONS - {"defaults", "rw"} or FORBIDDEN_OPTION.match(option)
    }
    return f"must not contain {', '.join(sorted(forbidden))}" if forbidden else ""


PARAMETERS = (
    Parameter(
        name="device",
        short="block device, by a stable name",
        long="For example /dev/disk/by-id/..., /dev/disk/by-uuid/..., /dev/mapper/..., /dev/VG/LV. "
        "Names such as /dev/sda can change at a reboot and are refused (see device_check). "
        "Only a single server leaves it out: hamail then checks the file system, and never mounts or unmounts it.",
        default="",
        check=absolute_path,
    ),
    Parameter(name="directory", short="mount point", required=True, unique=True, check=absolute_path),
    Parameter(name="fstype", short="type of the file system", default="ext4", choices=("ext4", "xfs")),
    Parameter(
        name="options",
        short="mount options",
        long="Comma-separated, as for mount -o. For ext4 errors=remount-ro is added unless another is given.",
        default="noatime",
        check=options_problem,
    ),
    Parameter(name="device_check", short="refuse unstable device names", kind=Kind.BOOLEAN, default="on"),
    Parameter(
        name="claim",
        short="record the active node (cluster, group, epoch, node) on the storage, and check it",
        long="Works only under hamail. Other cluster managers provide no epoch.",
        kind=Kind.BOOLEAN,
        default="yes",
    ),
    Parameter(
        name="probe_timeout",
        short="timeout for the test write, in seconds",
        long="Each start and monitor writes to the file system, syncs and reads the data back. "
        "If that takes longer, stall_timeout begins.",
        kind=Kind.INTEGER,
        default="5",
        minimum=1,
    ),
    Parameter(
        name="stall_timeout",
        short="how long to wait for unresponsive storage, in seconds",
        long="Should outlast a controller takeover or a path failover. Until then, hamail only raises an alert. "
        "I/O errors fail at once. If you set probe_timeout but not this, it is 0: probe_timeout is the whole limit.",
        kind=Kind.INTEGER,
        default="60",
        minimum=0,
    ),
    Parameter(
        name="holder_check",
        short="report what would keep the file system from being unmounted",
        long="For example a swap file, a loop device or an NFS export on it. A switchover is refused while there is "
        "one. Switch this off if another resource of the group removes it at every stop.",
        kind=Kind.BOOLEAN,
        default="on",
    ),
)


def start(call: Call) -> None:
    """Check the device, mount it, record this node in the claim file, and test it with a synced write."""
    device = call.text("device")
    directory = call.text("directory").rstrip("/")
    number = wait_for_block_device(call)
    mount = mounted_at(directory)
    if mount is not None:
        adopt_existing_mount(call, mount, number)
        # End the containers that see the bare folder instead of the storage, because they would store mail there.
        containers.end_those_without(directory, None, call.warn)
        kept_binds.restore(call, directory)
        if problem := place_actions.mount_missing(call, mount):
            call.warn(f"not all mail folders are mounted from the storage: {problem}")
        return
    if is_held_by_kernel(device):
        raise Failure(Code.GENERIC, f"cannot mount {device} at {directory}: {describe_usage(device, number)}")
    examine_and_repair(call)
    with place_actions.mounting(call):
        mount_and_claim(call, directory)
    far_ports.before_services(call, directory)


def mount_and_claim(call: Call, directory: str) -> None:
    prepare_directory(call, directory)
    bare_mount_point = Path(directory).stat()
    mount_writable(call, directory)
    try:
        claim_and_verify(call, directory)
        containers.end_those_without(directory, bare_mount_point, call.warn)
        kept_binds.restore(call, directory)
    except Failure:
        new_mount = mounted_at(directory)
        if new_mount is not None:
            unmount(new_mount, call.text("device"), call.remaining_s(), call.warn)
        raise


def wait_for_block_device(call: Call) -> tuple[int, int]:
    """Return the device's major and minor number. Wait briefly if the device has not appeared yet."""
    device = call.text("device")
    require_stable_name(call)
    deadline_s = time.monotonic() + min(stretched_s(DEVICE_WAIT_S), call.remaining_s())
    while True:
        try:
            if not stat.S_ISBLK(Path(device).stat().st_mode):
                raise Failure(Code.ARGUMENTS, f"{device} is not a block device: check `device`")
            return device_number(device)
        except OSError as error:
            if time.monotonic() > deadline_s:
                why = error.strerror
                raise Failure(
                    Code.GENERIC, f"storage {device} is missing ({why}): check cabling, zoning, LVM; not mounted"
                ) from None
        time.sleep(0.05)


def require_stable_name(call: Call) -> None:
    device = call.text("device")
    if call.flag("device_check") and UNSTABLE_DEVICE_NAME.fullmatch(device):
        raise Failure(
            Code.CONFIGURED,
            f"device {device} is an unstable name: it may be another disk after the next boot. "
            "Use its name below /dev/disk/by-id or /dev/mapper (or set device_check=off if the name is stable)",
        )


def adopt_existing_mount(call: Call, mount: Mount, number: tuple[int, int]) -> None:
    if mount.device != number:
        raise Failure(
            Code.GENERIC,
            f"{mount.point} already has {mount.source} mounted, not {call.text('device')}: unmount that first",
        )
    if not mount.writable:
        raise Failure(Code.GENERIC, f"{mount.point} is mounted read-only: stop it, look for disk errors, start again")
    claim_and_verify(call, mount.point)


def prepare_directory(call: Call, directory: str) -> None:
    path = Path(directory)
    try:
        path.mkdir(mode=0o755, parents=True, exist_ok=True)
    except OSError as error:
        raise Failure(Code.ARGUMENTS, f"cannot create mount point {directory}: {error.strerror}") from None
    if any(path.iterdir()):
        call.warn(f"mount point {directory} is not empty: the mount hides its files on the root disk")
    lock_mount_point(call, directory)


def lock_mount_point(call: Call, directory: str) -> None:
    """Make the unmounted mount point immutable, so that services cannot write there. A failure is only a warning."""
    try:
        make_immutable(directory)
    except OSError as error:
        call.warn(f"cannot make {directory} immutable while it is not mounted: {error.strerror}")


def our_claim(call: Call) -> Claim | None:
    """Return what this node writes to the claim file, or None if claims are off or the manager is not hamail."""
    if call.epoch is None or not call.flag("claim"):
        return None
    return Claim(
        cluster=call.meta("hamail_cluster"),
        group=call.meta("hamail_group"),
        epoch=call.epoch,
        node=call.meta("hamail_node"),
    )


def examine_and_repair(call: Call) -> None:
    """Prepare the device for a mount. Refuse if the storage's record of the last mount forbids this start.

    Then clear ext4's multiple mount protection if the previous node was fenced, and run e2fsck if ext4 has errors.
    """
    device = call.text("device")
    fstype = call.text("fstype")
    ours = our_claim(call)

    def look() -> str:
        findings = {"error": False, "mmp": False, "refusal": "", "unclean": False}
        if fstype == "ext4":
            superblock = read_superblock(device)
            findings["error"] = superblock.has_error
            findings["unclean"] = superblock.dirty_journal
            findings["mmp"] = mmp_in_use(device, superblock)
        if ours is not None:
            claim = restore_detection.read_claim_with(claim_file.read_unmounted, device, fstype)
            findings["refusal"] = restore_detection.refusal_reason(call.text("directory"), claim, ours)
        return json.dumps(findings)

    facts = json.loads(run_storage_probe(look, INSPECT_TIMEOUT_S, f"reading {device}"))
    if facts["refusal"]:
        raise Failure(Code.GENERIC, facts["refusal"])
    mountpoint.record_mount(os.path.realpath(call.text("directory")), facts["unclean"])
    if facts["mmp"] and call.fenced:
        # The previous node is fenced, so it is safe to clear ext4's multiple mount protection. The protection would
        # delay the mount by up to 46 seconds.
        run_command(call, ["tune2fs", "-f", "-E", "clear_mmp", device], f"clearing the mount protection of {device}")
    if facts["error"]:
        ext4.repair(call, device, CLEAN_ENVIRONMENT)


def run_storage_probe(probe: Callable[[], str | None], seconds: float, what: str) -> str:
    try:
        return run_with_deadline(probe, seconds)
    except ProbeHung as hung:
        raise Failure(Code.UNKNOWN, f"{what}: no answer within {hung.seconds:g} s, the storage hangs") from None
    except ProbeFailed as failed:
        raise Failure(Code.GENERIC, f"{what} failed: {failed}") from None


def run_command(call: Call, argv: list[str], what: str) -> None:
    done = commands.run(argv, call.remaining_s())
    if done.code:
        raise Failure(Code.GENERIC, f"{what} failed: {done.stderr or done.stdout} (rc {done.code})")


def mount_writable(call: Call, directory: str) -> None:
    device = call.text("device")
    fstype = call.text("fstype")
    argv = [
        "mount",
        "-t",
        fstype,
        "-o",
        ",".join(["rw", *mount_options(call.text("options"), fstype)]),
        device,
        directory,
    ]
    run_command(call, argv, f"mounting {device} at {directory}")
    mount = mounted_at(directory)
    if mount is None or not mount.writable:
        raise Failure(Code.GENERIC, f"{device} was mounted at {directory}, but not writable: see the kernel log")


def claim_and_verify(call: Call, directory: str) -> None:
    """After a mount, record this node in the claim file, which names the last node to mount the storage.

    Raises Failure if the file's present content forbids this mount, or if a synced test write fails.
    """
    ours = our_claim(call)

    def work() -> None:
        if ours is not None:
            restore_detection.take_claim(directory, ours)
        double_mount_detection.record_offsets(directory, call.text("device"), call.text("fstype"), ours)
        storage_check.check_in_this_process(directory, call.text("device"))

    run_storage_probe(work, call.remaining_s(), f"claiming and testing {directory}")
    if mounted_at(directory) is None:
        raise Failure(Code.GENERIC, f"{directory} was just mounted, but is no longer mounted")
    storage_check.watch(directory)
    uid_raise.raise_uids_if_needed(call, directory)


def probe_storage(call: Call, mount: Mount) -> StorageProbeResult:
    """Test the mounted storage with a synced write.

    Raises Failure if the storage is broken, and Trouble, which only causes an alert, if it is slow.
    """
    stall_s = 0 if call.given("probe_timeout") and not call.given("stall_timeout") else call.number("stall_timeout")
    return storage_check.probe(mount, call.text("device"), call.limit_s("probe_timeout"), stall_s)


def stop(call: Call) -> None:
    device = call.text("device")
    directory = call.text("directory").rstrip("/")
    far_ports.after_services(call)
    ext4.stop_fsck(call, device)
    mount = mounted_at(directory)
    for _ in range(4):  # The same device may be mounted over itself several times.
        if mount is None or not is_our_device(mount, call):
            break
        unmount_one_mount(call, mount)
        mount = mounted_at(directory)
    if storage_check.is_group_storage(directory) and (
        rest := [other for other in mounts() if other.point != "/" and is_our_device(other, call)]
    ):
        # The device is still mounted, either hidden beneath another mount, or at a second mount point that remained
        # when the configured mount point was unmounted by hand.
        unmount_one_mount(call, rest[0])
        mount = mounted_at(directory)
    if Path(device).exists():
        problem = describe_remaining_mounts(device, device_number(device))
        if problem:
            raise Failure(Code.GENERIC, problem)
    if mount is None and Path(directory).is_dir():
        lock_mount_point(call, directory)
    if mount is None:
        storage_check.forget_mount(directory)
        double_mount_detection.forget_mount(directory)
        place_actions.close(call)


def unmount_one_mount(call: Call, mount: Mount) -> None:
    shut_down_if_superseded(call, mount)
    cover = place_actions.prepare_unmount(call)
    unmount(mount, call.text("device"), call.remaining_s(), call.warn, cover)


def refresh_claim_note(call: Call, directory: str) -> None:
    """Update this node's saved copy of the claim file, which records the last mount, if the copy has an older epoch.

    That happens after hamail 0.1.0 has mounted the storage. Without the update, this node would mistake its own claim
    file for that of another node.
    """
    ours = our_claim(call)
    noted = double_mount_detection.our_claim(directory)
    if ours is None or noted is None or noted.epoch >= ours.epoch:
        return

    def work() -> None:
        if claim_file.load(directory) == ours:
            double_mount_detection.record_offsets(directory, call.text("device"), call.text("fstype"), ours)

    # Ignore storage errors here, because the regular storage checks report them.
    with suppress(ProbeHung, ProbeFailed):
        run_with_deadline(work, min(CLAIM_TIMEOUT_S, call.remaining_s()))


def shut_down_if_superseded(call: Call, mount: Mount) -> None:
    """If another node has mounted the storage after this node did, stop all writes of this mount without a flush.

    A normal unmount would write stale cached blocks over the other node's data.
    """
    refresh_claim_note(call, mount.point)

    def newer() -> str:
        claim = double_mount_detection.newer_claim(mount.point, call.text("device"))
        return f"node {claim.node!r} has claimed {call.text('device')} under epoch {claim.epoch}" if claim else ""

    try:
        who = run_with_deadline(newer, min(CLAIM_TIMEOUT_S, call.remaining_s()))
    except (ProbeHung, ProbeFailed):
        return  # The storage is unreadable, so a normal unmount cannot write stale blocks to it, and is safe.
    if not who:
        return
    call.warn(
        f"DANGER: {who} while it was mounted here. This node releases it without writing. Data that was not "
        "synced here is lost. Find out why this node counted as fenced: its fence device is unreliable"
    )
    try:
        run_with_deadline(
            lambda: double_mount_detection.shut_down(mount.point), min(CLAIM_TIMEOUT_S, call.remaining_s())
        )
    except (ProbeHung, ProbeFailed) as error:
        call.warn(f"{mount.point} cannot be shut down without writing: {error}")


def is_our_device(mount: Mount, call: Call) -> bool:
    """True if the mount is of the configured device. If the device node has vanished, the names are compared."""
    try:
        return mount.device == device_number(call.text("device"))
    except OSError:
        return mount.source in {call.text("device"), os.path.realpath(call.text("device"))}


def monitor(call: Call) -> Code | None:
    directory = call.text("directory").rstrip("/")
    mount = mounted_at(directory)
    if mount is None or (call.probe and not is_our_device(mount, call)):
        return Code.NOT_RUNNING
    if not is_our_device(mount, call):
        raise Failure(Code.GENERIC, f"{directory} carries {mount.source}, not {call.text('device')}")
    if not mount.writable:
        raise Failure(Code.GENERIC, f"{directory} has become read-only after storage errors: see the kernel log")
    refresh_claim_note(call, directory)
    result = probe_storage(call, mount)
    if result.newer_claim:
        raise Failure(
            Code.GENERIC, f"the storage of {directory} belongs to another node now: {result.newer_claim}", "superseded"
        )
    fresh = mounted_at(directory)
    if fresh is None or not fresh.writable:
        raise Failure(Code.GENERIC, f"{directory} has become read-only after storage errors: see the kernel log")
    measurements.write_readings(call, "space", measurements.space_readings("storage", result.space, directory))
    restore_detection.monitor_claim(call, directory)
    loss_report.report(call, directory)
    tidying.launch_if_due(call, directory, result.space)
    if not call.probe:
        kept_binds.forget_removed(call.text("device"), mount)
    tidying.remove_spool_locks_if_due(call, directory)
    unmounted_mail = "" if call.probe else place_actions.mount_missing(call, mount)
    raise_storage_alerts(call, mount, result)
    if unmounted_mail:
        raise Trouble("permissions", f"not all mail folders can be mounted from the storage: {unmounted_mail}")
    # Warn about low space only if another cluster manager runs this agent, because hamaild checks the space itself.
    if result.space.nearly_full and not call.meta("hamail_group"):
        raise Trouble("storage-nearly-full", f"{mount.point} is nearly full: {result.space.nearly_full}")
    return None


def raise_storage_alerts(call: Call, mount: Mount, result: StorageProbeResult) -> None:
    """Raise Trouble, which causes an alert, if the storage works but needs an administrator's attention."""
    if result.written_by_others:
        raise Trouble(
            "storage-shared",
            f"another machine has written to {mount.source} while it was mounted here: make sure that no other node "
            "has it, then plan a stop of the group and run e2fsck -f",
        )
    storage_check.raise_if_full(mount, result.space, "enlarge the disk and run hamailctl storage grow")
    checks_holders = call.flag("holder_check") and not call.probe
    own_points = call.meta("hamail_mounts").splitlines()
    has_stack = includes_stack(call.meta("hamail_resources").split())
    holders = find_holders(mount.device, own_points, has_stack=has_stack) if checks_holders else []
    if holders:
        raise Trouble(
            "storage-held",
            f"{mount.point} is held by {', '.join(holders)}. If it cannot be unmounted at a stop, the node is fenced",
        )
    if ext4_error_count(mount):
        raise Trouble(
            "storage-errors", f"ext4 has recorded errors on {mount.source}: plan a switchover, then run e2fsck"
        )


def ext4_error_count(mount: Mount) -> int:
    name = Path(os.path.realpath(mount.source)).name
    major, minor = mount.device
    link = Path(f"/sys/dev/block/{major}:{minor}")
    if link.exists():
        name = link.resolve().name
    try:
        return int(Path(f"/sys/fs/ext4/{name}/errors_count").read_text())
    except (OSError, ValueError):
        return 0


def validate(call: Call) -> None:
    # A test that somebody waits for may be that of a configuration which never comes into force.
    is_regular_test = call.spare and not call.meta("hamail_wanted")
    uncovered = place_actions.close(call) if is_regular_test else None
    require_stable_name(call)
    directory = Path(call.text("directory"))
    if call.preparing and mounted_at(str(directory)) is None and directory.is_dir():
        # Make the mount point immutable even before the first mount, but only if it is empty.
        if any(directory.iterdir()):
            call.warn(f"mount point {directory} is not empty, so it stays writable")
        else:
            lock_mount_point(call, str(directory))
    if directory.is_symlink():
        raise Failure(Code.ARGUMENTS, f"mount point {directory} is a symbolic link: name the folder itself")
    if directory.exists() and not directory.is_dir():
        raise Failure(Code.ARGUMENTS, f"mount point {directory} is not a directory")
    if call.spare:
        device = call.text("device")
        fstype = call.text("fstype")
        options = mount_options(call.text("options"), fstype)
        ours = our_claim(call)
        if why := run_storage_probe(
            lambda: mount_problem(device, fstype, options, ours), SPARE_TIMEOUT_S, f"reading {device}"
        ):
            raise Failure(Code.ARGUMENTS, why)
        if stacked := stacked_devices(device_number(device)):
            raise Failure(Code.ARGUMENTS, f"{device} cannot be mounted, because {stacked[0]} is built on it")
        points = [other.point for other in mounts() if is_our_device(other, call)]
        if points and str(directory) not in points and not any(map(storage_check.is_group_storage, points)):
            raise Failure(Code.ARGUMENTS, f"{device} is mounted at {points[0]}: check `device`, or unmount it")
    for other in mounts():
        if (call.spare or call.level >= 10) and other.point == str(directory) and not is_our_device(other, call):
            raise Failure(Code.ARGUMENTS, f"{directory} is used by {other.source}")
    if uncovered:
        raise uncovered


def review(values: Mapping[str, Value]) -> Iterator[tuple[str, str]]:
    device = str(values["device"])
    options = str(values["options"])
    if device and not str(values["directory"]).rstrip("/"):
        yield "directory", "cannot be the root directory"
    if device.startswith(_BY_UUID) and not _UUID.fullmatch(uuid := device.removeprefix(_BY_UUID)):
        yield "device", f"{uuid!r} is not a UUID (8-4-4-4-12 characters of 0-9 and a-f); copy it from lsblk -f"
    if values["device_check"] and UNSTABLE_DEVICE_NAME.fullmatch(device):
        yield "device", f"{device} may be another disk after the next boot; use its name below /dev/disk/by-id"
    if " " in re.sub(r'"[^"]*"', "", options):
        yield "options", f"mount does not accept spaces; write {re.sub('[ ,]+', ',', options).strip(',')!r}"


def by_kind(on_device: Callable[[Call], T], on_plain_disk: Callable[[Call], T]) -> Callable[[Call], T]:
    """Return an action that has one implementation for a device, and another for a single server's plain disk."""

    def run(call: Call) -> T:
        if call.text("device"):
            if not call.text("directory").rstrip("/"):
                raise Failure(Code.CONFIGURED, "directory cannot be the root directory")
            return on_device(call)
        if not call.is_single:
            raise Failure(Code.CONFIGURED, "the parameter device is required")
        return on_plain_disk(call)

    return run


AGENT = Agent(
    name="filesystem",
    version="1.0",
    short="ext4 or XFS file system on shared storage",
    long="Mounts a file system after checking that it is intact and that no other node has a newer claim on it. "
    "Tests the storage with synced writes. A stop succeeds only when this machine can no longer write to "
    "the device. With ext4 multiple mount protection, a start after a crash may take most of its timeout, "
    "unless the previous node was fenced. A check of a damaged ext4 may take as long as it needs.",
    parameters=PARAMETERS,
    review=review,
    start=Action(run=by_kind(start, plain_disk.start), timeout_s=120),
    stop=Action(run=by_kind(stop, plain_disk.stop), timeout_s=60),
    monitor=Action(run=by_kind(monitor, plain_disk.monitor), timeout_s=20, interval_s=10, depth=0),
    validate=Action(run=by_kind(validate, plain_disk.validate), timeout_s=15),
)
