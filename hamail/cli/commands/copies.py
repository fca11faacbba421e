"""`hamailctl copies` shows and manages the replicas ("copies") of disks and databases."""

import time

import click
from msgspec import Struct

from hamail.cli.app import App, ExitCode, LazyCommands, format_examples, json_command, stack_decorators, yes_option
from hamail.cli.options import OrderOptions, no_wait_option, timeout_option, wait_options, with_cluster_change_options
from hamail.cli.order_progress import abort_still_running, follow_events_until, print_order_json, send_order
from hamail.cli.views import status as views_status
from hamail.cli.views.layout import Text
from hamail.cli.views.status import describe_lag
from hamail.cli.views.text_formatting import format_local_time, join_with_and
from hamail.core.model.api_requests import CopyRequest
from hamail.core.model.base import GroupName
from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.jobs import FarFacts
from hamail.core.model.state import ClusterState, Phase
from hamail.core.model.status import CopyView
from hamail.core.wording.render import format_bytes
from hamail.monitoring.alerts.missing_spares import why_owner_not_lost_yet
from hamail.monitoring.far_copies import far_details
from hamail.ocf.codes import Failure
from hamail.services.drbd import settings
from hamail.services.drbd import state as drbd_state
from hamail.services.drbd.settings import without_secret
from hamail.services.drbd.state import DIFFERENCE_BYTES_MAX, DrbdState
from hamail.services.far.agent import FAR_PLAN
from hamail.system import programs
from hamail.system.programs import ProgramError

POLL_S = 0.5
COMMAND_TIMEOUT_S = 30.0
READ_COUNTER_MODULUS = 1 << 41  # DRBD 8.4's read counter wraps at this many bytes (2**32 sectors).
SEED_TIMEOUT_MS = 3_600_000
LOSS_POLL_S = 0.25


class CopiesDocument(Struct, frozen=True, kw_only=True):
    groups: dict[GroupName, tuple[CopyView, ...]]
    far: dict[GroupName, FarFacts] = {}
    at_ms: int = 0  # The time with which those in `far` are to be compared.


class VerifiedDisk(Struct, frozen=True, kw_only=True):
    group: GroupName
    resource: str
    # "equal" if the replicas matched, "repaired" if they differed, or "started" if the command did not wait.
    result: str
    differing_bytes: int


class VerificationDocument(Struct, frozen=True, kw_only=True):
    disks: tuple[VerifiedDisk, ...]


@click.group(
    invoke_without_command=True,
    commands=LazyCommands({name: f"hamail.cli.commands.far_copy:{name}" for name in ("add", "merge", "remove")}),
    epilog=format_examples("hamailctl copies", "hamailctl copies seed mail n2", "hamailctl copies add far.example.org"),
)
@json_command
def copies(app: App) -> None:
    """Show the role, state and lag of every copy. Only a current copy has all acknowledged writes."""
    if click.get_current_context().invoked_subcommand is not None:
        return
    if FAR_PLAN.exists():
        from hamail.cli.commands import far_copy  # Imported late, because it is slow to load.
        from hamail.cli.root_command_helpers import running_as_root

        with running_as_root(app, "copies"):
            here = far_copy.show_here(app)
        known = {here.group: here.far or FarFacts()}
        app.print_json(CopiesDocument(groups={}, far=known, at_ms=int(time.time() * 1000)), "copies")
        return
    status = app.client.status()
    groups = {group.name: group.copies for group in status.groups if group.copies}
    far = {job.group: job.far for job in status.jobs if job.far}
    app.print_json(CopiesDocument(groups=groups, far=far, at_ms=status.at_ms), "copies")
    for name in groups | far:
        table = [views_status.copies_table(groups[name], indent=2)] if name in groups else []
        app.print_blocks(Text(name, "bold"), *table)
        for label, text in far_details(name, status):
            app.print(f"  {label:10}{text}")
    if not (groups or far):
        app.print("No group has a replicated resource.")


@copies.command(
    short_help="Compare the disks that DRBD mirrors.", epilog=format_examples("hamailctl copies verify mail")
)
@click.argument("group", default="")
@click.option("--if-active", is_flag=True, help="Skip groups that are not active on this node. For a schedule.")
@no_wait_option
@json_command
def verify(app: App, group: str, if_active: bool, no_wait: bool) -> None:
    """Compare the DRBD disks of GROUP, or of all groups, block by block. Run it as root on the active node.

    Mail keeps running, and can still move. Up to 1 MiB of differences is normal after heavy use, and is repaired
    automatically. With more, the spare cannot take over until you seed its copy, and the exit status is 1.
    To verify every month, run on both servers: systemctl enable --now hamail-verify.timer
    """
    from hamail.cli.root_command_helpers import running_as_root  # Imported late, because it is slow to load.

    results = []
    problems = []
    with running_as_root(app, "copies verify"):
        for name, disk, spare in _disks_to_verify(app, group, if_active):
            with app.abort_on(
                ExitCode.FAILED, Failure, ProgramError, prefix=f"{disk.name} of {name} cannot be verified: "
            ):
                begun = _start_verification(disk.parameters["resource"])
                result, differing = ("started", 0) if no_wait else _follow_verification(app, disk, begun)
            results.append(VerifiedDisk(group=name, resource=disk.name, result=result, differing_bytes=differing))
            if differing > DIFFERENCE_BYTES_MAX:
                seed = f"hamailctl copies seed {name} {spare} {disk.name}"
                problems.append(
                    f"{disk.name} of {name} differs by at least {format_bytes(differing)}; to replace it: {seed}"
                )
            elif result == "interrupted":
                problems.append(f"DRBD was disconnected before it had compared all of {disk.name}; run this again")
            elif differing:
                app.print(
                    f"{disk.name} of {name}: {format_bytes(differing)} differed, and will be copied to {spare} again."
                )
            else:
                app.print(f"{disk.name} of {name}: {'DRBD is comparing them' if no_wait else 'the disks are equal'}.")
    if problems:
        app.abort(ExitCode.FAILED, "the copies were not found to be equal", problems)
    app.print_json(VerificationDocument(disks=tuple(results)))


def _disks_to_verify(app: App, group: str, if_active: bool) -> list[tuple[str, ResourceSpec, str]]:
    """Return (group, DRBD disk, spare node) for each disk whose replicas are to be compared.

    If any disk cannot be compared, exit before the first comparison starts.
    """
    status = app.client.status()
    spec = app.client.state().spec
    if group and group not in spec.groups:
        app.abort(ExitCode.REFUSED, f"there is no group {group}", hint="See: hamailctl status")
    found = []
    for view in (view for view in status.groups if group in ("", view.name)):
        active = view.phase is Phase.ACTIVE and view.owner == status.node
        for disk in (r for r in spec.groups[view.name].resources if r.agent == "hamail:drbd"):
            if not active and not if_active:
                hint = f"Run it on {view.owner}" if view.phase is Phase.ACTIVE else "See: hamailctl status"
                app.abort(ExitCode.REFUSED, f"{view.name} is not active on this node", hint=hint)
            for copy in (c for c in view.copies if active and c.resource == disk.name and c.node != status.node):
                if not copy.current or copy.link != "in-step":
                    why = (
                        f"the copy of {disk.name} on {copy.node} is not connected and in sync, so it cannot be compared"
                    )
                    app.abort(ExitCode.REFUSED, why, hint="See: hamailctl copies")
                found.append((view.name, disk, copy.node))
    if not found and not if_active:
        app.abort(ExitCode.REFUSED, f"{group or 'this cluster'} has no disk that DRBD mirrors to another node")
    return found


def _run_drbd_command(*argv: str) -> str:
    done = programs.run(argv, COMMAND_TIMEOUT_S, env=programs.CLEAN_ENVIRONMENT, cwd="/")
    if done.code:
        raise ProgramError(f"{' '.join(argv)} failed: {without_secret(' '.join(done.output.split()))}")
    return done.stdout.strip()


def _read_drbd_state(name: str) -> DrbdState:
    return drbd_state.parse(_run_drbd_command("drbdsetup", "events2", "--now", "--statistics", name))


def _start_verification(name: str) -> DrbdState:
    """Start DRBD's online verify, and return the disk's DRBD state from just before the verify.

    hamail's DRBD resource agent handles any differences that the verify finds between the replicas (ADR 45).
    """
    before = _read_drbd_state(name)
    configuration = _run_drbd_command("drbdsetup", "show", name)
    if before.verifying:
        raise ProgramError("DRBD is already comparing it")
    # The online verify needs a checksum algorithm, so set one if none is configured. DRBD passes the setting on to the
    # peer.
    if not settings.verify_algorithm(configuration, name):
        option = f"--verify-alg={settings.VERIFY_ALGORITHM}"
        _run_drbd_command("drbdsetup", "net-options", *settings.connection_arguments(configuration, name), option)
    _run_drbd_command(
        "drbdadm", "--", "--start=0", "verify", name
    )  # Without --start=0, DRBD would resume an interrupted verify instead of starting at the first sector.
    return before


def _follow_verification(app: App, disk: ResourceSpec, begun: DrbdState) -> tuple[str, int]:
    """Wait for DRBD's online verify to end, and return its result and the number of bytes that differ.

    DRBD 8.4 reports neither progress nor completion, so both are derived from the number of bytes that DRBD has read.
    """
    state = begun
    read = 0
    differing = 0
    shown = -1
    while True:
        before = state
        state = _read_drbd_state(disk.parameters["resource"])
        read += (state.bytes_read - before.bytes_read) % READ_COUNTER_MODULUS if state.in_sync else 0
        differing = max(differing, state.out_of_sync or 0) if state.in_sync else differing
        if not state.verifying:
            complete = state.in_sync and read >= begun.size
            return "interrupted" if not complete else "repaired" if differing else "equal", differing
        if (tenths := min(9, read * 10 // max(1, begun.size))) > shown:
            shown = tenths
            app.print(f"Comparing {disk.name}: about {tenths * 10}% done. DRBD continues if you press Ctrl-C.", "dim")
        time.sleep(POLL_S)


copy_arguments = stack_decorators(
    click.argument("group"),
    click.argument("node"),
    click.argument("resource", default=""),
    with_cluster_change_options(),
)


@copies.command(epilog=format_examples('hamailctl copies suspend mail n2 --reason "disk swap"'))
@timeout_option()
@copy_arguments
def suspend(app: App, options: OrderOptions, group: str, node: str, resource: str) -> None:
    """Stop the copies of GROUP on NODE, or only that of RESOURCE. NODE cannot take over until they are resumed."""

    def is_stopped(_: ClusterState) -> bool:
        status = app.client.status()
        if not any(view.name == node and view.alive for view in status.nodes):
            return True
        shown = (c for g in status.groups if g.name == group for c in g.copies if c.node == node)
        return all(c.role == "stopped" for c in shown if resource in ("", c.resource))

    done = send_order(app, options, CopyRequest(what="suspend", group=group, node=node, resource=resource))
    if not follow_events_until(app, done.index, options.timeout_ms, is_stopped):
        abort_still_running(app, done, f"suspending the copy on {node}")
    print_order_json(app, done)
    app.print(f"The copy is suspended. To resume it: hamailctl copies resume {group} {node} {resource}".strip())


@copies.command(epilog=format_examples("hamailctl copies resume mail n2"))
@copy_arguments
def resume(app: App, options: OrderOptions, group: str, node: str, resource: str) -> None:
    """Let the suspended copies of GROUP on NODE catch up again."""
    print_order_json(
        app, send_order(app, options, CopyRequest(what="resume", group=group, node=node, resource=resource)), "ordered"
    )
    app.print("The copy is resumed and is catching up. To follow it: hamailctl copies")


@copies.command(
    epilog=format_examples("hamailctl copies seed mail n2", "hamailctl copies seed mail n2 database --no-wait")
)
@yes_option
@wait_options(SEED_TIMEOUT_MS)
@copy_arguments
def seed(app: App, options: OrderOptions, group: str, node: str, resource: str) -> None:
    """Replace the copies of GROUP on NODE, or only that of RESOURCE, with the primary's data.

    The former data of a database is kept in a folder beside it. A DRBD disk is overwritten: first save what you need.
    """
    spec = app.client.state().spec.groups.get(group)
    chosen = [r for r in spec.resources if r.replication and resource in ("", r.name)] if spec else []
    if chosen:
        disks = [r.name for r in chosen if r.agent == "hamail:drbd"]
        fate = (
            f"Data that only {node} has on {join_with_and(disks)} is OVERWRITTEN"
            if disks
            else "The old data is set aside"
        )
        app.confirm(
            f"Replace {join_with_and([r.name for r in chosen])} on {node} with the primary's data? {fate}.", options.yes
        )
    done = send_order(app, options, CopyRequest(what="seed", group=group, node=node, resource=resource))
    if options.no_wait:
        print_order_json(app, done, "ordered")
        app.print("Seeding was requested. To follow it: hamailctl copies")
        return

    def has_seed_ended(state: ClusterState) -> bool:
        return not any(nodes[node].seed for nodes in state.group(group).copies.values() if node in nodes)

    if not follow_events_until(app, done.index, options.timeout_ms, has_seed_ended):
        abort_still_running(app, done, f"seeding the copy on {node}")
    events = app.client.events(done.index).events
    failed = [e for e in events if e.node == node and e.cause is not None and e.cause.code == "event.seed_failed"]
    if failed:
        app.abort(ExitCode.FAILED, str(failed[0].sentence), request=done.request)
    print_order_json(app, done)
    app.print("The copy is current once it has caught up: hamailctl copies")


@copies.command(epilog=format_examples('hamailctl copies use mail n2 --reason "n1 has burnt down"'))
@yes_option
@copy_arguments
def use(app: App, options: OrderOptions, group: str, node: str, resource: str) -> None:
    """Start GROUP on NODE although its copy is old. ALL DATA THAT THE COPY LACKS IS LOST.

    Use this only if the node with the current data will not be back in time. That node is fenced first. If it returns,
    its data is left untouched until you seed it, so that you can still save the missing mail from it.
    """
    shown = [c for g in app.client.status().groups if g.name == group for c in g.copies if c.node == node]
    for copy in (c for c in shown if resource in ("", c.resource)):
        since = f"everything written since {format_local_time(copy.since_ms)}" if copy.since_ms else "all data"
        lost = "the last writes before the primary was lost may be" if copy.current else f"{since} is"
        amount = "" if copy.lag_bytes is None else f" ({describe_lag(copy)})"
        app.print(f"{copy.resource} on {node}: {lost} missing{amount}.", "yellow")
    if shown:
        app.confirm(f"Accept that loss, and start {group} on {node}?", options.yes)
    _wait_until_owner_lost(app, group)
    print_order_json(
        app, send_order(app, options, CopyRequest(what="use", group=group, node=node, resource=resource)), "ordered"
    )
    app.print(f"{node} may take {group} over now. To follow it: hamailctl status --watch")


def _wait_until_owner_lost(app: App, group: str) -> None:
    """Wait until the cluster declares the group's unreachable active node lost, or that node answers again.

    Until then, hamaild refuses `hamailctl copies use`.
    """
    client = app.client
    timings = client.timings().timings
    limit_ms = timings.settle_ms + timings.restart_grace_ms + timings.detection_ms
    for attempt in range(round(limit_ms / 1000 / LOSS_POLL_S)):
        status = client.status()
        view = next((g for g in status.groups if g.name == group), None)
        if (
            view is None
            or not status.quorum
            or not why_owner_not_lost_yet(view, status, client.situation().state, timings)
        ):
            return
        if not attempt:
            app.print(f"{view.owner} is silent, but does not count as lost yet. Waiting for that.")
        time.sleep(LOSS_POLL_S)
