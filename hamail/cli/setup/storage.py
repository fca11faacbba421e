"""`hamailctl storage` manages the mail storage of a running cluster.

It moves mail folders onto the storage, grows the storage, and repairs the storage after a restore.
"""

import contextlib
import os
import shlex
import time
from collections.abc import Iterator
from pathlib import Path

import click
from msgspec import Struct

from hamail.admin.setup.migration import joining_server, service_control
from hamail.admin.setup.migration.adopt_folders import FolderAdoption, folders_outside_storage, plan_adoption
from hamail.admin.setup.migration.plan import MigrationPlan
from hamail.admin.setup.migration.progress_record import RecordStore
from hamail.admin.setup.migration.steps import signals_ignored
from hamail.admin.setup.node_provisioning import ETC
from hamail.cli.app import App, ExitCode, format_examples, json_command, yes_option
from hamail.cli.options import MOVE_TIMEOUT_MS
from hamail.cli.order_progress import follow_events_until
from hamail.cli.root_command_helpers import running_as_root
from hamail.cli.setup import output_and_prompts
from hamail.core.model.api_requests import ClearRequest, RestartRequest, ScopedMaintenanceRequest
from hamail.core.model.resource_reports import CAUSE_MAIL_OUTSIDE, CAUSE_STORAGE_CLAIM, CAUSE_STORAGE_RESTORED
from hamail.core.model.state import Phase
from hamail.core.state import placement_vetoes
from hamail.core.wording.render import format_bytes
from hamail.services.base.setup_host import Machine
from hamail.services.filesystem import claim_file, double_mount_detection, restore_detection, setup
from hamail.services.filesystem.setup import Storage, group_storages, is_mounted
from hamail.system.errors import SetupError

# How long to wait after a repair for the alert about the storage to clear. The check behind that alert runs every 10 s.
RECLAIM_ALERT_WAIT_S = 30.0
POLL_S = 0.5
RECLAIM_REASON = "hamailctl storage reclaim"
MAINTENANCE_MS = 5 * 60_000
ADOPT_GUARD_UNIT = "hamail-adopt-guard.service"
# How long to wait for the alert about mail folders outside the storage to clear. The check behind that alert runs every
# 30 s.
ADOPT_ALERT_WAIT_S = 45.0
ADOPT_REASON = "hamailctl storage adopt"


class AdoptionDocument(Struct, frozen=True, kw_only=True):
    result: str
    folders: tuple[str, ...]  # The folders that are now symlinks to the storage.


class ReclaimDocument(Struct, frozen=True, kw_only=True):
    result: str
    directories: tuple[str, ...]


class GrownDisk(Struct, frozen=True, kw_only=True):
    directory: str
    bytes_before: int
    bytes_after: int


class GrowthDocument(Struct, frozen=True, kw_only=True):
    result: str
    disks: tuple[GrownDisk, ...]


@click.group(epilog=format_examples("hamailctl storage adopt"))
def storage() -> None:
    """Manage the mail folders on the storage, and repair it after a restore."""


@storage.command(short_help="Repair the storage after a restore.", epilog=format_examples("hamailctl storage reclaim"))
@click.argument("directory", default="")
@yes_option
@json_command
def reclaim(app: App, directory: str, yes: bool) -> None:
    """Make a storage that was restored from a backup, or that another cluster has used, belong to this cluster.

    Run it as root on the active node. It replaces the claim, and restarts Dovecot to raise the next IMAP UIDs.
    If mail is down because of a claim, run it on a node that has refused to start.

    DIRECTORY chooses one mount point. If it was mounted by hand, its claim is removed, and no cluster is needed.
    """
    # Make the path absolute without resolving symlinks, because the paths in the configuration are not resolved either.
    directory = os.path.abspath(directory) if directory else ""  # noqa: PTH100
    with running_as_root(app, "storage reclaim"):
        if directory and os.path.ismount(directory) and double_mount_detection.our_claim(directory) is None:
            app.confirm(f"Remove the claim from {directory}? No other machine may be using this storage.", yes)
            (Path(directory) / claim_file.CLAIM_FILE).unlink(missing_ok=True)
            restore_detection.flag_restored_on_storage(directory)
            done = [directory]
        else:
            done = _reclaim_in_cluster(app, directory, yes)
    app.print_json(ReclaimDocument(result="done", directories=tuple(done)))
    app.print(f"Reclaimed: {', '.join(done)}", "bold green")


def _reclaim_in_cluster(app: App, directory: str, yes: bool) -> list[str]:
    """Repair the storage volumes that hamail has reported as faulty.

    If no volume is reported as faulty, repair every volume that is mounted on this node.
    """
    status = app.client.status()
    state = app.client.state()
    groups = {
        disk.mount: name
        for name, spec in state.spec.groups.items()
        for disk in group_storages(spec)
        if directory in ("", disk.mount)
    }
    phases = {point: (state.group(name).phase, state.group(name).owner) for point, name in groups.items()}
    here = [point for point in groups if phases[point] == (Phase.ACTIVE, status.node)]
    down = (p for p in groups if p in here or not status.quorum or phases[p][0] in (Phase.IDLE, Phase.STARTING))
    refused = {point: found for point in down if (found := restore_detection.last_refused_claim(point))}
    mounted = [point for point in here if point not in refused]
    restored = [
        point
        for point in mounted
        if restore_detection.check_and_repair_claim(point) == CAUSE_STORAGE_CLAIM
        or restore_detection.needs_uid_raise(point)
    ]
    mounted = restored if restored or refused else mounted
    if not mounted and not refused:
        why = (
            f"{directory or 'no storage'} is {'not ' if directory else ''}in use here, and no claim has stopped a start"
        )
        app.abort(
            ExitCode.REFUSED, why, hint="Run it on the active node. If you have mounted the storage, name its directory"
        )
    for point, found in refused.items():
        app.print(
            f"{point} was claimed by {found.node} of cluster {found.cluster} under epoch {found.epoch}.", "yellow"
        )
    risk = "If another machine still uses it, its data is DESTROYED." if refused else "Dovecot restarts."
    app.confirm(f"Reclaim {', '.join([*refused, *mounted])}? {risk}", yes)
    for point in refused:
        restore_detection.overrule_refused_claim(point)
    # Retry starting the groups whose storage hamail had refused to mount. Skip this without a majority, which the
    # request needs.
    for name in sorted({groups[point] for point in refused if status.quorum}):
        app.client.send_order(ClearRequest(group=name, reason=RECLAIM_REASON))
        app.print(f"hamail tries to start {name} again. To follow it: hamailctl status --watch")
    for point in mounted:
        _repair_claim_and_uids(app, groups[point], point)
    return [*refused, *mounted]


def _repair_claim_and_uids(app: App, group: str, directory: str) -> None:
    """After a restore, repair the storage's claim file and raise the IMAP UIDs.

    The claim file records which node last mounted the storage. If hamail manages Dovecot, this function restarts
    Dovecot, and Dovecot's resource agent raises the UIDs. Otherwise this function raises the UIDs directly.
    """
    state = app.client.state()
    by_hand = placement_vetoes.maintenance_reason(state, group) is not None
    dovecots = [r.name for r in state.spec.groups[group].resources if r.agent == "hamail:dovecot" and not by_hand]
    restore_detection.record_lost_writes(directory)
    if restore_detection.check_and_repair_claim(directory) == CAUSE_STORAGE_CLAIM:
        (Path(directory) / claim_file.CLAIM_FILE).unlink()
        restore_detection.check_and_repair_claim(directory)
    if dovecots:
        done = app.client.send_order(RestartRequest(group=group, resource=dovecots[0], reason=RECLAIM_REASON))
        follow_events_until(app, done.index, MOVE_TIMEOUT_MS, lambda now: now.group(group).restart is None)
    elif "dovecot.service" in service_control.running_mail_units(service_control.machine_with_long_timeouts()):
        why = "the claim is repaired, but the IMAP UIDs cannot be raised while Dovecot runs"
        app.abort(ExitCode.FAILED, why, hint="Stop Dovecot, and run this again")
    else:
        restore_detection.raise_uids(directory, app.print)
    if restore_detection.needs_uid_raise(directory):
        why = f"the claim is repaired, but not all IMAP UIDs on {directory} have been raised"
        app.abort(ExitCode.FAILED, why, hint="See: hamailctl events")

    def has_alert() -> bool:
        troubles = (t for view in app.client.status().groups if view.name == group for t in view.troubles.values())
        return any(trouble.cause in (CAUSE_STORAGE_CLAIM, CAUSE_STORAGE_RESTORED) for trouble in troubles)

    end_s = time.monotonic() + RECLAIM_ALERT_WAIT_S
    # Wait for the alert about the storage to clear, because hamail would refuse a switchover while the alert is active.
    while not by_hand and has_alert() and time.monotonic() < end_s:
        time.sleep(POLL_S)


@storage.command(short_help="Move the mail folders of new users.", epilog=format_examples("hamailctl storage adopt"))
@click.option("--force", is_flag=True, help="Even for system users that the other server does not have.")
@yes_option
@json_command
def adopt(app: App, force: bool, yes: bool) -> None:
    """Move mail folders that lie outside the group's storage onto it, and leave links in their place.

    Run it after adding a system user, or when status reports a missing link: first on the active server, then on the
    other one. Mail that was delivered to a local folder is added to the mailbox on the storage. If there is something
    to copy, Postfix and Dovecot stop for a few seconds at the end. It can be repeated at any time.
    """
    machine = service_control.machine_with_long_timeouts()
    records = RecordStore(ETC)
    with running_as_root(app, "storage adopt"):
        group, disk = _find_mail_storage(app, machine)
        with records.locked():
            mail_folders = joining_server.load_mail_folders(ETC)
            plan = plan_adoption(machine, disk, folders_outside_storage(machine, disk.mount, mail_folders), group)
            output_and_prompts.show_folders(app, plan)
            if plan.record.moved_folders:
                if not force:
                    _require_users_on_all_servers(app, group, plan)
                stops = " Postfix and Dovecot stop for a few seconds at the end." if plan.record.copies else ""
                app.confirm(f"Go ahead?{stops}", yes)
                joining_server.make_link_parent_folders(
                    machine, mail_folders, {folder.path for folder in plan.record.moved_folders}
                )
                joining_server.save_links_and_owners_for_joiners(machine, ETC, plan)
                adoption = FolderAdoption(machine, plan.record)
                adoption.begin()
                if mirrors := list(adoption.copiers.values()):
                    output_and_prompts.copy_with_progress(app, plan, mirrors)
                    output_and_prompts.copy_recent_changes(mirrors)
                if plan.record.copies:
                    with _with_mail_stopped(app, machine, group, disk, f"{records.path}.lock"):
                        adoption.finish()
    app.print_json(AdoptionDocument(result="done", folders=tuple(folder.path for folder in plan.record.moved_folders)))
    app.print("All mail folders of this server lead to the storage.", "bold green")
    if plan.record.moved_folders:
        app.print("Run the same command on the other mail server, if you have not yet.")
        _wait_for_alert_to_clear(app, group)


def _require_users_on_all_servers(app: App, group: str, plan: MigrationPlan) -> None:
    """Refuse if a user whose mail folder is to be moved has no account on one of the other servers.

    That server could not detect that the symlink to the user's mail is missing, so a failover would hide the mail.
    """
    answer = app.client.reports()
    nodes = app.client.state().spec.groups[group].nodes
    reports = {node: report for node, report in answer.reports.items() if node in nodes}
    if reasons := joining_server.mismatched_users(
        reports, answer.node, {folder.uid for folder in plan.record.moved_folders}
    ):
        hint = "Create them there with the same numbers and a home. For an account that gets no mail: --force"
        app.abort(
            ExitCode.REFUSED, "a failover would hide the mail of these users; nothing was changed", reasons, hint=hint
        )


def _wait_for_alert_to_clear(app: App, group: str) -> None:
    """Wait for the alert about mail folders outside the storage to clear.

    Otherwise hamail could refuse the next switchover because of a problem that is already fixed.
    """
    # Besides returning this node's name, reports() makes the spare node run its checks again.
    me = app.client.reports().node
    end_s = time.monotonic() + ADOPT_ALERT_WAIT_S

    def has_alert() -> bool:
        here = (view for view in app.client.status().groups if (view.name, view.owner) == (group, me))
        return any(trouble.cause == CAUSE_MAIL_OUTSIDE for view in here for trouble in view.troubles.values())

    if has_alert():
        app.print("Waiting up to half a minute for the alert to clear.", "dim")
    while has_alert() and time.monotonic() < end_s:
        time.sleep(0.5)


def _find_mail_storage(app: App, machine: Machine) -> tuple[str, Storage]:
    """Return the name of the group that serves mail, and that group's storage."""
    status = app.client.status()
    spec = app.client.state().spec
    for view in status.groups:
        group = spec.groups[view.name]
        if status.node in group.nodes and any(r.agent == "hamail:dovecot" for r in group.resources):
            for disk in group_storages(group):
                if view.phase is not Phase.ACTIVE or is_mounted(machine, disk) != (view.owner == status.node):
                    app.abort(ExitCode.REFUSED, f"{view.name} is not running normally", hint="See: hamailctl status")
                return view.name, disk
    raise SetupError(f"{status.node} has no mailboxes on a group's storage", "Run it on the mail servers")


@contextlib.contextmanager
def _with_mail_stopped(app: App, machine: Machine, group: str, disk: Storage, lock: str) -> Iterator[None]:
    """Stop mail during the block, and keep the group in maintenance so that hamail neither restarts nor moves it.

    If hamailctl is killed, its lock is released. A temporary systemd unit waits for that lock, and then starts mail
    again.
    """
    client = app.client
    running = service_control.running_mail_units(machine)
    ours = app.client.state().group(group).maintenance is None
    rescue = f"mountpoint -q {shlex.quote(disk.mount)} && systemctl start {shlex.join(running)}"
    rescue += f"; hamailctl maintenance off --group {group} --yes" if ours else ""
    with signals_ignored(), contextlib.ExitStack() as afterwards:
        started = machine.run(
            ["systemd-run", "--collect", f"--unit={ADOPT_GUARD_UNIT}", "flock", lock, "sh", "-c", rescue]
        )
        if started.code:
            raise SetupError(
                f"{ADOPT_GUARD_UNIT} could not be started, so mail was not stopped: {started.stderr.strip()}"
            )
        afterwards.callback(machine.run, ["systemctl", "stop", ADOPT_GUARD_UNIT])
        if ours:
            client.send_order(
                ScopedMaintenanceRequest(on=True, group=group, for_ms=MAINTENANCE_MS, reason=ADOPT_REASON)
            )
            afterwards.callback(client.send_order, ScopedMaintenanceRequest(on=False, group=group, reason=ADOPT_REASON))
        try:
            service_control.stop_mail(machine)
            yield
        finally:
            if is_mounted(machine, disk):
                service_control.systemctl(machine, "start", running)


@storage.command(short_help="Use the new space of an enlarged disk.", epilog=format_examples("hamailctl storage grow"))
@click.argument("group", default="")
@yes_option
@json_command
def grow(app: App, group: str, yes: bool) -> None:
    """Grow the file systems of GROUP, and DRBD beneath them, to fill their disks. Mail keeps running.

    First enlarge the shared disk, or with DRBD the disks of both servers. Then run this on the active node.
    Without GROUP, it applies to all groups that are active there.
    """
    app.is_mutating = True
    machine = service_control.machine_with_long_timeouts()
    disks = []
    with running_as_root(app, "storage grow"):
        status = app.client.status()
        spec = app.client.state().spec
        views = [
            v for v in status.groups if group in ("", v.name) and (v.owner, v.phase) == (status.node, Phase.ACTIVE)
        ]
        reports = app.client.reports().reports if views else {}
        planned = [
            one for view in views for one in setup.plan_growth(machine, spec.groups[view.name], status.node, reports)
        ]
        if not planned:
            which = f"group {group}" if group else "group"
            raise SetupError(f"no {which} with a file system is active on {status.node}", "Run it on the active node")
        if any(one.mirror for one in planned):
            app.print("DRBD will copy the new space. Until that has finished, the other server cannot take over.")
        app.confirm(f"Grow {', '.join(one.storage.mount for one in planned)}? This cannot be undone.", yes)
        for one in planned:
            with app.abort_on(ExitCode.FAILED, SetupError, hint="Fix this, then run the command again."):
                before, after = setup.grow(machine, one)
            disks.append(GrownDisk(directory=one.storage.mount, bytes_before=before, bytes_after=after))
            if after > before:
                app.print(
                    f"{one.storage.mount} has grown from {format_bytes(before)} to {format_bytes(after)}.", "bold green"
                )
            else:
                both = " on both servers" if one.mirror else ""
                app.print(
                    f"{one.storage.mount} stays at {format_bytes(after)}. First enlarge its disk{both}.", "yellow"
                )
    app.print_json(GrowthDocument(result="done", disks=tuple(disks)))
