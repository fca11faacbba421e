"""`hamailctl dissolve`, `node erase`, `node reset` and `system-mail` change the machine on which they run."""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import click
from msgspec import Struct
from msgspec.structs import replace

from hamail.admin.setup import dissolve as setup_dissolve
from hamail.admin.setup import node_provisioning
from hamail.admin.setup.dissolve import DissolveRecord, LeavingOrder
from hamail.admin.setup.migration import service_control, steps
from hamail.api.client import ControlError
from hamail.cli.app import App, ExitCode, format_examples, json_command, yes_option
from hamail.cli.root_command_helpers import running_as_root
from hamail.config.cluster import load_cluster
from hamail.config.node_settings import load_node
from hamail.config.problem import ConfigError
from hamail.core.model.api_requests import MaintenanceRequest, ScopedMaintenanceRequest, StandbyRequest
from hamail.core.model.base import NodeName
from hamail.core.model.manual_takeover import (
    API_PATH,
    TakeoverPlan,
    TakeoverProgress,
    TakeoverRequest,
    groups_taken_over,
)
from hamail.core.model.node_report import floating_addresses, public_addresses
from hamail.services.base import file_transaction
from hamail.services.base.setup_host import Machine
from hamail.services.postfix import system_mail_relay
from hamail.system.errors import SetupError

WAIT_S = 20.0
POLL_S = 0.1


class DissolveDocument(Struct, frozen=True, kw_only=True):
    """`hamailctl dissolve --json` prints this document.

    `left` is true once this node has left the cluster. It is false after --dry-run, and while the cluster still needs
    this node's vote.
    """

    node: NodeName
    keep: NodeName
    plan: tuple[str, ...]
    left: bool


class ThisNodeDocument(Struct, frozen=True, kw_only=True):
    result: str
    node: NodeName


class SystemMailDocument(Struct, frozen=True, kw_only=True):
    enabled: bool
    relay: str  # The host to which a spare node relays its system mail, or "" if relaying is disabled.


@click.command(epilog=format_examples("hamailctl dissolve --keep n1", "hamailctl dissolve --keep n1 --gone n2"))
@click.option("--keep", metavar="NODE", required=True, help="The server that stays. Mail must be running on it.")
@click.option("--gone", metavar="NODE", multiple=True, help="Confirm that hamail will never run on this node again.")
@click.option("--dry-run", is_flag=True, help="Show the plan, and change nothing.")
@yes_option
@json_command
def dissolve(app: App, keep: str, gone: tuple[str, ...], dry_run: bool, yes: bool) -> None:
    """Run this on each node: first on the spare server, then on the server that stays, then on the witness.

    Mail keeps running. The server that stays keeps the disk and the floating address, and starts mail at boot.
    If the command is interrupted, run it again.
    """

    def fetch() -> LeavingOrder:
        return LeavingOrder(app.client.status(), app.client.state(), keep, frozenset(gone))

    app.is_mutating = True
    machine = Machine()
    with _abort_on_setup_error(app, ExitCode.REFUSED, "Nothing was changed."):
        if os.geteuid() != 0 or not machine.has_systemd():
            raise SetupError("dissolve must run as root, on a machine with systemd")
        begun = setup_dissolve.load_record(machine)
        record = begun or _plan_dissolve(fetch, machine)
        if record.keep != keep:
            raise SetupError(f"this node has already left with --keep {record.keep}")
    plan = [] if record.finished else _describe_dissolve_plan(record)
    left = record.finished
    for number, sentence in enumerate(plan, 1):
        app.print(f"{number}. {sentence}")
    if plan and not dry_run:
        app.confirm(f"Remove {record.node} from the cluster {record.cluster} permanently?", yes)
        with _abort_on_setup_error(app, ExitCode.FAILED, "The command did not finish. Fix this, then run it again."):
            left = begun is not None or _withdraw_from_cluster(app, fetch, machine, record)
            if left:
                setup_dissolve.leave_cluster(machine, record)
    app.print_json(DissolveDocument(node=record.node, keep=keep, plan=tuple(plan), left=left))
    app.print(
        "Nothing was changed (--dry-run)." if plan and dry_run else _describe_dissolve_result(record, left), "green"
    )


@contextmanager
def _abort_on_setup_error(app: App, code: ExitCode, last: str) -> Iterator[None]:
    try:
        yield
    except SetupError as error:
        app.abort(code, error.reason, [error.hint] if error.hint else [], hint=last)
    except OSError as error:
        app.abort(code, str(error), hint=last)


def _poll_until(
    fetch: Callable[[], "LeavingOrder"], condition: Callable[[LeavingOrder], bool], timeout_message: str
) -> LeavingOrder:
    order = fetch()
    end_s = time.monotonic() + WAIT_S + order.state.spec.detection_ms / 1000
    while not condition(order):
        if time.monotonic() > end_s:
            raise SetupError(timeout_message)
        time.sleep(POLL_S)
        order = fetch()
    return order


def _plan_dissolve(fetch: Callable[[], "LeavingOrder"], machine: Machine) -> DissolveRecord:
    order = fetch()
    me = order.status.node
    keep = order.keep
    spec = order.state.spec
    if me != keep and order.has_left(keep):
        if not order.is_dissolved:
            click.echo(f"Waiting about 15 s to be sure that hamail has stopped on {keep}.", err=True)
        order = _poll_until(
            fetch, lambda now: now.is_dissolved, f"{keep} has not finished: run `{order.command}` there again"
        )
    # Wait until the cluster has a coordinator (Raft leader), because the previous coordinator may just have left.
    elif not order.gone:
        order = _poll_until(
            fetch, lambda now: now.status.quorum or not now.is_majority_alive, "the nodes have no coordinator"
        )
    order.require_turn_to_leave()
    for far in (job.far for job in order.status.jobs if job.far and job.far.taken_over and not order.gone):
        hint = "Bring it home with hamailctl copies merge, or give it up with hamailctl copies remove"
        raise SetupError(f"the far copy {far.server} has taken over, and has mail that is not here", hint)
    if me != keep and not order.is_dissolved:
        setup_dissolve.check_spare(spec.groups.values(), machine)
    replicated = setup_dissolve.find_replicated_data(spec.groups.values(), me, machine)
    own = (
        setup_dissolve.plan_boot(spec.groups.values(), machine, replicated) if me == keep else setup_dissolve.BootPlan()
    )
    return setup_dissolve.DissolveRecord(
        cluster=spec.name,
        node=me,
        keep=keep,
        boot=own,
        copies=replicated,
        watchdog=setup_dissolve.unstoppable_watchdog(machine),
    )


def _withdraw_from_cluster(
    app: App, fetch: Callable[[], "LeavingOrder"], machine: Machine, record: DissolveRecord
) -> bool:
    """Record in the cluster that this node is leaving. Return True if this node's hamaild may be stopped now."""
    # Compute the plan again, because the configuration may have changed while the user was confirming the plan.
    if _plan_dissolve(fetch, machine) != record:
        raise SetupError("the configuration has changed since the plan was shown")
    order = fetch()
    me = record.node
    if order.is_dissolved:
        return True
    if me == order.keep:
        if not order.state.maintenance.on or order.state.maintenance.until_ms:
            app.client.send_order(MaintenanceRequest(on=True, reason=order.command))
        _poll_until(
            fetch, lambda now: me in now.state.maintenance.acknowledged, "the executor did not confirm maintenance"
        ).require_turn_to_leave()
    else:
        if not order.state.node(me).standby:
            app.client.send_order(StandbyRequest(node=me, standby=True, reason=order.command, force=True))
        _poll_until(
            fetch, lambda now: now.state.node(me).standby, "the standby did not take effect"
        ).require_turn_to_leave()
        setup_dissolve.disable_executor(machine, record)
    if not order.has_left(me):
        if order.state.node(me).maintenance is not None:
            app.client.send_order(ScopedMaintenanceRequest(on=False, node=me, reason=order.command))
        app.client.send_order(ScopedMaintenanceRequest(on=True, node=me, reason=order.command))
    order = _poll_until(fetch, lambda now: now.has_left(me), "the cluster did not record that this node leaves")
    return me == order.keep or not order.is_vote_needed


def _describe_dissolve_plan(record: DissolveRecord) -> list[str]:
    off = f"Stop and disable hamail on {record.node}, and rename its node.toml so that it cannot start again."
    if record.watchdog:
        off += f" {record.watchdog} cannot be switched off, so a small service feeds it until the next boot."
    mirrors = record.copies.mirrors
    databases = record.copies.databases
    if record.node != record.keep:
        return [
            f"Leave the disk, the address and all mail to {record.keep}. Nothing takes over if it fails.",
            off,
            *(f"Stop DRBD and rename {one.file}. An old copy of the mail stays on {one.disk}." for one in mirrors),
            *(f"Stop the copy of {one.title}. Its data stays, and nothing starts it." for one in databases),
        ]
    return [
        "Switch maintenance on, so that mail keeps running.",
        off,
        *(f"Disconnect DRBD and rename {one.file}. The next boot mounts {one.disk} without it." for one in mirrors),
        *(f"Let {one.title} run standalone, and start at boot. It may be restarted once." for one in databases),
        *(f"Add to /etc/fstab: {disk.fstab}" for disk in record.boot.disks),
        *(f"Write {path}" for path in record.boot.files),
        *(f"Mark {disk.device}, so that hamail refuses to mount it anywhere." for disk in record.boot.disks),
        *(f"End the schedule of {name}, which needs hamail. Set up a replacement." for name in record.boot.jobs),
        f"Start at boot: {', '.join(record.boot.units)}",
    ]


def _describe_dissolve_result(record: DissolveRecord, left: bool) -> str:
    if not left:
        return (
            f"{record.node} can no longer mount or fence, but mail still needs its vote: leave it running. "
            f"Run the same command on {record.keep}, then here again."
        )
    now = "serves mail without hamail" if record.node == record.keep else "has left the cluster"
    return (
        f"{record.node} {now}; you can remove the package here. "
        "Run the same command on any node that remains, on the witness last."
    )


@click.command(epilog=format_examples("hamailctl node erase", "hamailctl node erase --force"))
@click.option("--force", is_flag=True, help="Even if this machine does not know that it was removed or replaced.")
@click.option("--before-init", is_flag=True, help="After dissolve: also undo how this server starts mail at boot.")
@yes_option
@json_command
def erase(app: App, force: bool, before_init: bool, yes: bool) -> None:
    """Delete this machine's configuration, keys and fence passwords, after it has left the cluster.

    It stops and disables hamail here. Mail and databases stay on the disks. The machine can then join as a new one.
    """
    app.is_mutating = True
    machine = service_control.machine_with_long_timeouts()
    with running_as_root(app, "node erase"):
        record = setup_dissolve.load_record(machine) or _plan_erase(app, machine, force)
        app.print(
            "This stops hamail here, and deletes its configuration, history, keys and all of /etc/hamail/secrets."
        )
        if machine.path("/var/lib/hamail-issuer/state.json").exists():
            app.print("That includes the CA. If the cluster still needs it, copy it to another server first.", "yellow")
        if any(machine.path("/etc/hamail/secrets").glob("backup*")):
            app.print("That includes the secret of the backups, which cannot be read without a copy of it.", "yellow")
        app.confirm(f"Erase {record.node} of the cluster {record.cluster}?", yes)
        with app.abort_on(
            ExitCode.FAILED, SetupError, OSError, hint="The command did not finish. Fix this, then run it again."
        ):
            setup_dissolve.erase(machine, record, before_init=before_init)
    app.print_json(ThisNodeDocument(result="done", node=record.node))
    later = " Reboot it before it joins a cluster, to free its watchdog." if record.watchdog else ""
    app.print(f"This machine is no longer {record.node}, and has none of the cluster's keys.{later}", "bold green")


def _plan_erase(app: App, machine: Machine, force: bool) -> DissolveRecord:
    try:
        me = load_node(machine.path("/etc/hamail/node.toml")).node
        spec = load_cluster(machine.path("/etc/hamail/cluster.toml"))[0]
    except ConfigError as error:
        raise SetupError(str(error)) from None
    try:
        newest, quorum = app.client.state().spec, app.client.status().quorum
    except ControlError:
        newest = spec
        quorum = False
    if quorum and me in newest.nodes:
        raise SetupError(f"{me} is still a node of {spec.name}", f"First: hamailctl node remove {me}")
    if not (
        force or setup_dissolve.is_removed_in_local_state(machine, me) or (newest.nodes and me not in newest.nodes)
    ):
        raise SetupError(
            f"{me} does not know that it was removed or replaced; it may have been off at the time",
            "Check on a running server with hamailctl node list. If this machine is no longer needed, add --force",
        )
    # Take the groups from the newest configuration, not from cluster.toml. A database may have been added since that
    # file was written, and that database's key must be erased too.
    groups = {name: replace(newest.groups.get(name, group), nodes=group.nodes) for name, group in spec.groups.items()}
    return setup_dissolve.plan_erase(machine, replace(spec, groups=groups), me)


@click.command(epilog=format_examples("hamailctl node reset", "hamailctl node reset --new-cluster"))
@click.option("--new-cluster", is_flag=True, help="After a takeover: begin a new cluster, because the others are lost.")
@yes_option
@json_command
def reset(app: App, new_cluster: bool, yes: bool) -> None:
    """Give this node an empty state file, because its own is damaged or was restored from a backup.

    The node votes again once it has caught up with the others. The former state file is kept beside the new one.
    """
    app.is_mutating = True
    machine = service_control.machine_with_long_timeouts()
    layout = node_provisioning.FileLayout()
    with running_as_root(app, "node reset"):
        try:
            config = load_node(layout.etc / "node.toml")
        except ConfigError as error:
            raise SetupError(str(error)) from None
        source = _config_for_new_cluster(app) if new_cluster else ""
        if not new_cluster:
            _require_safe_to_reset(app)
        question = "Begin a new cluster? The other machines must NEVER start again with their old disks."
        app.confirm(question if new_cluster else f"Replace the state file of {config.node} with an empty one?", yes)
        executor = ("hamail-executor.service",) if not new_cluster and machine.is_unit_active("hamail-executor") else ()
        with steps.signals_ignored():
            service_control.systemctl(machine, "stop", ("hamaild.service", *executor))
            if source:
                file_transaction.replace_contents(config.cluster_file, source.encode())
            suffix = f"before-{time.strftime('%Y%m%d-%H%M%S')}"
            for path in (config.state_dir / name for name in ("log", *(("barred", "served") if new_cluster else ()))):
                if path.exists():
                    path.rename(f"{path}.{suffix}")
            node_provisioning.initialise_journal(layout, rejoining=not new_cluster)
            service_control.systemctl(machine, "start", (*executor, "hamaild.service"))
    app.print_json(ThisNodeDocument(result="done", node=config.node))
    after = "Let the first new machine join with --new-cluster" if new_cluster else "It votes once it has caught up"
    app.print(f"{config.node} has an empty state file. {after}.", "bold green")


def _require_safe_to_reset(app: App) -> None:
    """Refuse a reset while this node runs a group, or while the other nodes need this node's vote for a majority.

    If hamaild is down, nothing can be checked and the reset is allowed. The reset stops the executor, which then
    cleanly stops any resources that are still running.
    """
    try:
        status = app.client.status()
    except ControlError:
        return
    if held := [group.name for group in status.groups if group.held]:
        raise SetupError(f"{held[0]} is running on this node", f"Move it first: hamailctl standby {status.node}")
    if status.own_node is not None and groups_taken_over(status.own_node.cause):
        raise SetupError(f"{status.node} has taken over by hand", "First: hamailctl takeover --end")
    others = sum(node.alive and node.ready for node in status.voters if node.name != status.node)
    if not status.fault and others * 2 <= len(status.voters):
        raise SetupError(
            "the other nodes have no majority without this one, so mail would stop and it could not catch up",
            "First get the others ready. If they are lost, see /usr/share/doc/hamail/docs/recovery.md",
        )


def _config_for_new_cluster(app: App) -> str:
    """Return the newest configuration, as the basis for a new cluster.

    Refuse unless `hamailctl takeover` has been run on this node, because a takeover shows that this node has the data.
    """
    groups = tuple(app.client.get(API_PATH, TakeoverProgress).groups)
    if not groups:
        raise SetupError("a new cluster begins on the server that has taken over", "First: hamailctl takeover")
    status = app.client.status()
    if heard := [node.name for node in status.nodes if node.alive and node.name != status.node]:
        raise SetupError(f"{heard[0]} is not lost: its hamaild answers", "Hand back instead: hamailctl takeover --end")
    return app.client.post(API_PATH, TakeoverRequest(action="look", groups=groups), TakeoverPlan).source


@click.group("system-mail", epilog=format_examples("hamailctl system-mail enable"))
def system_mail() -> None:
    """Postfix's queue is on the active node, so sendmail fails on the spare, and cron and smartd reach nobody.

    These commands change only the node they run on. Run them on both mail servers.
    """


@system_mail.command(
    short_help="Pass this node's mail on to the active node.",
    epilog=format_examples(
        "hamailctl system-mail enable", "hamailctl system-mail enable --relay relay.example.org:2525"
    ),
)
@click.option(
    "--relay", metavar="HOST[:PORT]", help="Where to send it.  [default: the floating address, or the mail servers]"
)
@json_command
def enable(app: App, relay: str | None) -> None:
    """Set up a small local Postfix instance, which sendmail uses whenever the shared queue is not on this node."""
    _require_root(app)
    with app.abort_on(ExitCode.FAILED, system_mail_relay.SystemMailError, OSError):
        target = _default_relayhost(app) if relay is None else system_mail_relay.format_relayhost(relay)
        system_mail_relay.enable(target)
    _print_system_mail_result(app, target, f"While this node is the spare, its mail goes to {target}.")


@system_mail.command(short_help="Undo `enable`.", epilog=format_examples("hamailctl system-mail disable"))
@json_command
def disable(app: App) -> None:
    """Remove the local instance and put Postfix's own sendmail back. Fails while mail is waiting in its queue."""
    _require_root(app)
    with app.abort_on(ExitCode.FAILED, system_mail_relay.SystemMailError, OSError):
        system_mail_relay.disable()
    _print_system_mail_result(app, "", "This node now sends mail only while it has Postfix's queue.")


def _require_root(app: App) -> None:
    if os.geteuid():
        app.abort(ExitCode.REFUSED, "only root can change how this node sends mail")


def _default_relayhost(app: App) -> str:
    """Return the floating address of a group that can run Postfix on this node, or else a list of its servers."""
    me = app.client.status().node
    spec = app.client.state().spec
    own = (group for group in spec.groups.values() if me in group.nodes)
    groups = [group for group in own if any(resource.agent.endswith(":postfix") for resource in group.resources)]
    floating = [address for group in groups for address in floating_addresses(group)]
    others = [public_addresses(spec, group, name) for group in groups[:1] for name in group.nodes if name != me]
    # This node is on the list too, for the mail that still waits when it becomes active.
    servers = [*others, [spec.nodes[me].address]] if others and all(others) and not floating else [floating]
    return ", ".join(map(system_mail_relay.floating_address_relayhost, servers))


def _print_system_mail_result(app: App, relay: str, sentence: str) -> None:
    app.print_json(SystemMailDocument(enabled=bool(relay), relay=relay))
    app.print(f"{sentence} Run the same command on the other mail server, if you have not yet.")
