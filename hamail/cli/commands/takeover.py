"""`hamailctl takeover` runs mail on the last server without a majority, and later hands mail back to the cluster.

Without a majority, hamail cannot prove that the other mail server has stopped, and two active servers destroy mail. So
the administrator must name each other server to confirm that it is off. The command also refuses if another machine
still answers on the floating address. If this server's replica is out of date, the administrator must accept the loss
of the missing writes.
"""

import time
from collections.abc import Callable

import click
from msgspec import Struct

from hamail.admin.doctor.local_facts import try_connect
from hamail.admin.setup.migration import service_control
from hamail.api.client import RequestRefused
from hamail.cli.app import App, ExitCode, ask_node_name, format_examples, json_command, yes_option
from hamail.cli.root_command_helpers import running_as_root
from hamail.cli.views.text_formatting import format_local_time
from hamail.config.cluster import parse_cluster
from hamail.config.problem import ConfigError
from hamail.core.model.api_requests import FenceConfirmRequest, ScopedMaintenanceRequest
from hamail.core.model.base import NodeName
from hamail.core.model.manual_takeover import API_PATH, TakeoverPlan, TakeoverProgress, TakeoverRequest, taken_over_by
from hamail.core.model.node_report import public_addresses
from hamail.core.model.state import CopyRecord, Phase
from hamail.core.state import placement_vetoes
from hamail.core.state.manual_mount_cleanup import may_be_running
from hamail.core.state.proof_of_stop import HELD_PHASES
from hamail.core.wording import render_reason
from hamail.ocf import parameters
from hamail.services.far.agent import FAR_PLAN
from hamail.services.filesystem import unmount
from hamail.services.filesystem.setup import FILESYSTEM
from hamail.services.postfix.flaws import SMTP_PORT
from hamail.services.vip import agent
from hamail.system import mounts

POLL_S = 0.2
WAIT_S = 120.0
ELECTION_S = 15.0  # A node that has just been started needs some seconds to form a majority with this one.


class TakeoverDocument(Struct, frozen=True, kw_only=True):
    """`takeover --json` prints this document.

    `copies` describes this node's replicas before the takeover. After `takeover --end`, `copies` is empty.
    """

    result: str
    node: NodeName
    groups: tuple[str, ...]
    copies: dict[str, dict[str, CopyRecord]]


@click.command(epilog=format_examples("hamailctl takeover", "hamailctl takeover --end"))
@click.argument("groups", metavar="[GROUP]...", nargs=-1)
@click.option("--end", is_flag=True, help="Hand control back to the cluster, once it has a majority again.")
@click.option(
    "--i-know-it-is-off", "off", metavar="NODE", multiple=True, help="Confirm that this mail server is switched off."
)
@click.option("--force", is_flag=True, help="Promote copies even if they report that they lack writes.")
@click.option("--dry-run", is_flag=True, help="Only show what is known about this server's data.")
@yes_option
@json_command
def takeover(
    app: App, groups: tuple[str, ...], end: bool, off: tuple[str, ...], force: bool, dry_run: bool, yes: bool
) -> None:
    """Start all groups, or each GROUP, on this server although it has no majority. The other mail server must be OFF.

    Until you run this command with --end, nothing is restarted or moved automatically. After a reboot, run it again.

    On the server of a far copy, it starts mail there instead, until `hamailctl copies merge` on the main site.
    """
    if end and (groups or force or dry_run):
        raise click.UsageError("--end hands back all groups, and cannot be combined with GROUP, --force or --dry-run")
    app.is_mutating = True
    with running_as_root(app, "takeover"):
        if FAR_PLAN.exists():
            from hamail.cli.commands import far_copy  # Imported late, because it is slow to load.

            if end:
                app.abort(ExitCode.REFUSED, "this is a far server", hint="Run on the main site: hamailctl copies merge")
            app.print_json(far_copy.take_over(app, groups, dry_run=dry_run, yes=yes), "takeover-far")
        elif end:
            _hand_groups_back_to_cluster(app, off, yes)
        else:
            _take_over(app, groups, off, force=force, dry_run=dry_run, yes=yes)


def _take_over(
    app: App, groups: tuple[str, ...], off: tuple[str, ...], *, force: bool, dry_run: bool, yes: bool
) -> None:
    plan = app.client.post(API_PATH, TakeoverRequest(action="look", groups=groups), TakeoverPlan)
    _print_data_state(app, plan)
    names = tuple(plan.copies)
    _require_floating_addresses_unused(app, plan)
    if not dry_run:
        for node in (node for node in plan.must_be_off if node not in off):
            _ask_to_confirm_off(app, node, asking=not yes)
        lossy = force or any(not copy.current for copies in plan.copies.values() for copy in copies.values())
        start = "Accept the loss of those writes, and start" if lossy else "Start"
        app.confirm(f"{start} {', '.join(names)} on {plan.node}?", yes)
        request = TakeoverRequest(action="begin", groups=names, off=plan.must_be_off, force=force)
        progress = app.client.post(API_PATH, request, TakeoverProgress)
        while progress.starting:
            time.sleep(POLL_S)
            progress = app.client.get(API_PATH, TakeoverProgress)
        if not set(names) <= set(progress.running):
            if not progress.groups:
                # The takeover started no group, so restart the executor (which runs the resources) to return it to the
                # cluster's control.
                _restart_executor()
            hint = "Fix that, and run this again. If a copy lacks writes and you accept their loss, add --force."
            app.abort(ExitCode.FAILED, "the takeover did not succeed", progress.problems, hint=hint)
        app.print(f"{plan.node} runs {', '.join(names)} alone. Nothing is restarted or moved automatically.", "bold")
        app.print("Start the witness first, if you can. Once there is a majority: hamailctl takeover --end")
    result = "possible" if dry_run else "done"
    app.print_json(TakeoverDocument(result=result, node=plan.node, groups=names, copies=plan.copies))


def _require_floating_addresses_unused(app: App, plan: TakeoverPlan) -> None:
    """Refuse the takeover if another machine still answers on a floating address, or on its public one.

    The resource agent for the address also detects this conflict, but too late: by then, both machines would have
    mounted the storage.
    """
    try:
        # Prefer the configuration from the state file on disk, because after a reboot hamaild's state in memory has no
        # configuration.
        spec = parse_cluster(plan.source, "the state file")
    except ConfigError:
        spec = app.client.state().spec
    resources = (r for name, group in spec.groups.items() if name in plan.copies for r in group.resources)
    for rival in filter(None, (agent.describe_conflict(r.parameters) for r in resources if r.agent == "hamail:vip")):
        app.abort(ExitCode.REFUSED, f"{rival}, and may run mail; nothing was changed", hint="Find that machine first")
    for group in (group for name, group in spec.groups.items() if name in plan.copies):
        for address in public_addresses(spec, group, *(name for name in group.nodes if name != plan.node)):
            if not try_connect(address, SMTP_PORT):
                why = f"the other server still accepts mail at {address}; nothing was changed"
                app.abort(ExitCode.REFUSED, why, hint="Switch that machine off first")


def _print_data_state(app: App, plan: TakeoverPlan) -> None:
    for group, copies in plan.copies.items():
        if not copies:
            app.print(f"{group} has no replicated data, so this server has no copy that could be old.")
        for resource, copy in copies.items():
            app.print(f"{group}: the copy of {resource} on {plan.node} {_describe_copy(copy)}.")
    if plan.known_at_ms and any(plan.copies.values()):
        app.print(f"The last entry in this node's log is from {format_local_time(plan.known_at_ms)}.")
        app.print("If this server was off or cut off while the others went on, it lacks their later mail.")
    for warning in plan.warnings:
        app.print(warning, "yellow")


def _describe_copy(copy: CopyRecord) -> str:
    if copy.current:
        return "is current, as far as this node knows"
    if copy.since_ms:
        return f"is OLD: it lacks everything written since {format_local_time(copy.since_ms)}"
    return "is not known to be complete, and may lack any amount of mail"


def _ask_to_confirm_off(app: App, node: str, *, asking: bool) -> None:
    typed = ""
    if asking:
        click.echo(f"Switch {node} off, and check that it is off. Two active servers destroy mail.", err=True)
        typed = ask_node_name()
    if typed != node:
        hint = f"Make sure of it. Then type its name when you are asked, or add --i-know-it-is-off {node}"
        app.abort(ExitCode.REFUSED, f"you have not confirmed that {node} is off; nothing was changed", hint=hint)


def _hand_groups_back_to_cluster(app: App, off: tuple[str, ...], yes: bool) -> None:
    """End the takeover, and return control of the groups to the cluster.

    If the command is interrupted, the groups stay in maintenance until `takeover --end` is run again.
    """
    client = app.client
    progress = client.get(API_PATH, TakeoverProgress)

    def groups_in_takeover() -> set[str]:
        return {name for name, g in client.state().groups.items() if taken_over_by(g) == progress.node}

    def are_groups_active() -> bool:
        _send_fence_confirmations(app, set(silent) & set(_servers_not_proven_off(app, names)))
        groups = [g for name, g in client.state().groups.items() if name in names and g.stopped is None]
        return all(g.phase is Phase.ACTIVE and g.target is None for g in groups)

    names = sorted({*progress.groups, *progress.running, *groups_in_takeover()})
    if not names:
        app.abort(ExitCode.REFUSED, f"{progress.node} has taken nothing over", hint="See: hamailctl status")
    end_s = time.monotonic() + ELECTION_S
    while not client.status().quorum:
        if time.monotonic() > end_s:
            hint = "First start the witness or another server"
            app.abort(ExitCode.REFUSED, "there is no majority to hand back to", hint=hint)
        time.sleep(POLL_S)
    served = [name for name, taken in progress.groups.items() if not taken.overruled]
    if served and (obstacles := _restart_obstacles(app, progress.node, served)):
        app.abort(ExitCode.REFUSED, f"{', '.join(served)} could not be restarted on {progress.node}", obstacles)
    silent = _servers_not_proven_off(app, names)
    for node in (node for node in silent if node not in off):
        _ask_to_confirm_off(app, node, asking=not yes)
    app.confirm(f"Stop {', '.join(names)} for a moment, and let the cluster start it again?", yes)
    client.post(API_PATH, TakeoverRequest(action="end"), TakeoverProgress)
    _restart_executor()
    _wait_or_abort(
        app, lambda: not client.status().why_not_ready, f"{progress.node} is not ready; fix that, and run this again"
    )
    for name in sorted(groups_in_takeover()):
        client.send_order(ScopedMaintenanceRequest(on=False, group=name, reason="hamailctl takeover --end"))
    _wait_or_abort(
        app, are_groups_active, f"the cluster is in control again, but has not started {', '.join(names)} yet"
    )
    app.print_json(TakeoverDocument(result="done", node=progress.node, groups=tuple(names), copies={}))
    app.print(f"The cluster is in control of {', '.join(names)} again. See: hamailctl status", "bold green")


def _restart_obstacles(app: App, node: str, names: list[str]) -> tuple[str, ...]:
    """Return the reasons why the groups could not be stopped and then started again on this node.

    The stop must work, because a failed stop reboots this server. The start must work on this node, because the storage
    records that this node mounted it last, and that record keeps other servers from starting the groups first.
    """
    state = app.client.state()
    orders = ("veto.standby", "veto.banned", "veto.maintenance")
    found = ["maintenance is on; hamailctl maintenance off ends it"] if state.maintenance.on else []
    for group in (group for name, group in state.spec.groups.items() if name in names):
        found += [render_reason(why) for why in placement_vetoes.vetoes(state, group.name, node) if why.code in orders]
        disks = {r.parameters["directory"].rstrip("/"): r.parameters for r in group.resources if r.agent == FILESYSTEM}
        for point, given in disks.items():
            if given.get("holder_check", "on").lower() in parameters.TRUE_WORDS and (mount := mounts.mounted_at(point)):
                found += [f"{point} is held by {holder}" for holder in unmount.find_holders(mount.device, disks)]
    return tuple(found)


def _servers_not_proven_off(app: App, groups: list[str]) -> list[str]:
    """Return the unreachable mail servers that may still be running.

    The cluster starts nothing until these servers are known to be off.
    """
    state = app.client.state()
    servers = {node for name, group in state.spec.groups.items() if name in groups for node in group.nodes}
    views = (view for view in app.client.status().nodes if view.name in servers and not view.alive)
    return [view.name for view in views if may_be_running(state.node(view.name))]


def _send_fence_confirmations(app: App, nodes: set[str]) -> None:
    """Confirm to the cluster that the nodes are off, as `hamailctl fence confirm` does.

    Skip any node that the cluster still records as the active node of a group.
    """
    for node in sorted(nodes - {g.owner for g in app.client.state().groups.values() if g.phase in HELD_PHASES}):
        try:
            app.client.send_order(FenceConfirmRequest(node=node, typed=node, reason="hamailctl takeover --end"))
        # hamaild refuses the confirmation if the node has just been fenced, or if a majority has not yet declared the
        # node lost.
        except RequestRefused:
            time.sleep(1)


def _restart_executor() -> None:
    service_control.systemctl(service_control.machine_with_long_timeouts(), "restart", ("hamail-executor.service",))


def _wait_or_abort(app: App, condition: Callable[[], bool], timeout_message: str) -> None:
    end_s = time.monotonic() + WAIT_S
    while not condition():
        if time.monotonic() > end_s:
            app.abort(ExitCode.FAILED, timeout_message, hint="See: hamailctl status")
        time.sleep(POLL_S)
