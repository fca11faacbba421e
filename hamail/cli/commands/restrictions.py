"""`hamailctl maintenance`, `standby`, `ban` and `quarantine` restrict where groups run and when hamail acts.

Standby keeps all groups off a node, and a ban keeps one group off it. A node is put in quarantine automatically if it
fails too often. The dead-man's switch stops a node's groups when it loses the majority.
"""

from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import replace

from hamail.api.messages import DURATION_MS_MAX, OrderResult
from hamail.cli.app import App, ExitCode
from hamail.cli.option_values import MAINTENANCE_TIMEOUT_MS
from hamail.cli.order_options import OrderOptions
from hamail.cli.order_progress import (
    ProgressLine,
    boottime_ms,
    confirm_preflight,
    follow_events_until,
    print_order_json,
    send_order,
    wait_with_progress,
)
from hamail.cli.views.text_formatting import format_local_time, join_with_and, pluralize
from hamail.core.model.api_requests import (
    BanRequest,
    ClearQuarantineRequest,
    MaintenanceRequest,
    ScopedMaintenanceRequest,
    StandbyRequest,
    UnbanRequest,
)
from hamail.core.model.base import GroupName, NodeName
from hamail.core.model.preflight import MaintenanceEndPreview, PhaseBudget
from hamail.core.model.state import ClusterState, Maintenance, TimedSetting
from hamail.core.model.status import NodeView
from hamail.core.wording import render_reason
from hamail.core.wording.render import format_elapsed, format_two_units
from hamail.monitoring.alerts.missing_spares import describe_duration_and_author
from hamail.system.patience import stretched_limit_ms

UNSUCCESSFUL_RESULTS = ("rolled back", "cancelled", "failed")
MAINTENANCE_ON_MESSAGES = {
    "group": "{name} is in maintenance: hamail watches its resources, but does not act. If its node fails, NOBODY "
    "takes over. Its dead-man's switch stays armed.",
    "node": "{name} is in maintenance: it gets no groups and is not fenced. If it fails, NOBODY takes over the groups "
    "that it runs. Its dead-man's switch stays armed.",
}


class QuarantineLine(Struct, frozen=True, kw_only=True):
    node: NodeName
    # How many times the node recently failed and came back. Too many such returns put the node in quarantine.
    returns: int
    quarantine: TimedSetting | None


class QuarantineDocument(Struct, frozen=True, kw_only=True):
    """`quarantine` without --clear prints this document."""

    rule: str
    nodes: tuple[QuarantineLine, ...]


class MaintenanceDocument(Struct, frozen=True, kw_only=True):
    cluster: Maintenance
    groups: dict[GroupName, TimedSetting]
    nodes: dict[NodeName, TimedSetting]


class LeavingDocument(Struct, frozen=True, kw_only=True):
    """`maintenance off --dry-run` prints this document, which shows what would happen if maintenance ended."""

    leaving: MaintenanceEndPreview


def maintenance(app: App, options: OrderOptions, state: str, group: str, node: str, for_ms: int) -> None:
    if state == "status":
        default_options = OrderOptions(timeout_ms=stretched_limit_ms(MAINTENANCE_TIMEOUT_MS))
        if group or node or for_ms or options != default_options:
            app.abort(ExitCode.USAGE, "`maintenance status` lists all maintenance, and takes no option but --json")
        _show_maintenance(app)
        return
    on = state == "on"
    if group and node:
        app.abort(ExitCode.USAGE, "--group and --node cannot be given together; give one, then the other")
    if not on and for_ms:
        app.abort(ExitCode.USAGE, "--for sets when maintenance ends; use it with `on`")
    if on and options.dry_run:
        app.abort(ExitCode.USAGE, "--dry-run shows what happens when maintenance ends; use it with `off`")
    client = app.client
    if not on and not options.request and _is_maintenance_on(app, group, node):
        _confirm_maintenance_end(app, options, client.preview_maintenance_end(group, node))
    if group or node:
        done = send_order(app, options, ScopedMaintenanceRequest(on=on, group=group, node=node, for_ms=for_ms))
    else:
        done = send_order(app, options, MaintenanceRequest(on=on, for_ms=for_ms))
        _wait_for_acknowledgements(app, done, on, options.timeout_ms)
    print_order_json(app, done)
    _print_maintenance_state(app, on, group, node)


def _show_maintenance(app: App) -> None:
    status = app.client.status()
    groups = {
        group.name: group.policy.maintenance for group in status.groups if group.policy and group.policy.maintenance
    }
    nodes = {node.name: node.maintenance for node in status.nodes if node.maintenance}
    app.print_json(MaintenanceDocument(cluster=status.maintenance, groups=groups, nodes=nodes), "maintenance-status")
    terms: dict[str, Maintenance | TimedSetting] = {"The cluster": status.maintenance} if status.maintenance.on else {}
    terms |= {f"Group {name}": term for name, term in groups.items()}
    terms |= {f"Node {name}": term for name, term in nodes.items()}
    lines = [f"{what} is in maintenance{describe_duration_and_author(term, status)}." for what, term in terms.items()]
    app.print("\n".join(lines) or "Maintenance is off.")
    app.warn_if_outdated(status.quorum)


def _is_maintenance_on(app: App, group: str, node: str) -> bool:
    """True if maintenance is on for the group if given, else for the node if given, else for the whole cluster."""
    state = app.client.state()
    if group:
        return state.group(group).maintenance is not None
    if node:
        return state.node(node).maintenance is not None
    return state.maintenance.on


def _confirm_maintenance_end(app: App, options: OrderOptions, preview: MaintenanceEndPreview) -> None:
    if options.dry_run and app.json:
        app.print_json(LeavingDocument(leaving=preview), "leaving")
        raise SystemExit(int(ExitCode.DONE))
    app.print("When it ends:")
    for sentence in preview.sentences:
        app.print(f"  {sentence}")
    if options.dry_run:
        app.print("Nothing was done (--dry-run).", "green")
        raise SystemExit(int(ExitCode.DONE))
    if preview.acts:
        app.confirm("End it?", options.yes)


def _wait_for_acknowledgements(app: App, done: OrderResult, on: bool, timeout_ms: int) -> None:
    """Wait until every reachable mail server has acknowledged the change of maintenance mode."""
    client = app.client

    def pending_nodes() -> list[str]:
        status = client.status()
        maintenance_state = status.maintenance
        online_servers = [node.name for node in status.nodes if node.alive and not node.witness]
        return [
            node
            for node in online_servers
            if (node not in maintenance_state.acknowledged if on else node in maintenance_state.suspended)
        ]

    if not follow_events_until(app, done.index, timeout_ms, lambda _: not pending_nodes(), skip=done.index):
        risk = "may still stop its groups" if on else "may still be suspended"
        reasons = [f"{node} has not acknowledged it: its dead-man's switch {risk}" for node in pending_nodes()]
        message = f"maintenance is {'on' if on else 'off'}, but not everywhere yet"
        app.abort(ExitCode.FAILED, message, reasons, done.request)


def _print_maintenance_state(app: App, on: bool, group: str, node: str) -> None:
    if not on:
        what = group or node or "the cluster"
        ended = f"Maintenance of {what} is over." if group or node else "Maintenance is off."
        app.print(f"{ended} The cluster manages {'it' if group or node else 'its groups'} again.")
        return
    state = app.client.state()
    if group or node:
        message = MAINTENANCE_ON_MESSAGES["group" if group else "node"].format(name=group or node)
        term = state.group(group).maintenance if group else state.node(node).maintenance
        until_ms = term.until_ms if term is not None else 0
    else:
        message = "Maintenance is on, and every reachable node has acknowledged it. NOBODY takes over until it is off."
        until_ms = state.maintenance.until_ms
    if state.spec.is_single:
        message = "Maintenance is on. hamail restarts nothing until it is off."
    app.print(message, "yellow")
    app.print(
        f"It ends automatically at {format_local_time(until_ms)}." if until_ms else "It lasts until somebody ends it."
    )


def standby(app: App, options: OrderOptions, node: str, for_ms: int) -> None:
    client = app.client
    state = client.state()
    owned = [name for name in sorted(state.groups) if state.group(name).owner == node]
    budget: Sequence[PhaseBudget] = ()
    if options.needs_preflight:
        preflight = client.preflight("standby", node)
        budget = preflight.budget
        question = (
            f"{node} runs {join_with_and(owned)}. Move {'it' if len(owned) == 1 else 'them'} away?" if owned else ""
        )
        error = f"{node} cannot be put into standby now"
        confirm_preflight(app, replace(options, yes=options.yes or not owned), preflight, error, question)
    elif owned:
        app.confirm_retry(options.request, f"Move {join_with_and(owned)} away from {node}?", options.yes)
    done = send_order(app, options, StandbyRequest(node=node, standby=True, force=options.force, for_ms=for_ms))
    app.print(f"{node} is in standby" + (f" for {format_elapsed(for_ms)}." if for_ms else "."))
    if state.maintenance.on and owned:
        app.print("Maintenance is on: nothing moves until it ends.", "yellow")
    elif owned and not options.no_wait:
        _wait_until_groups_moved(app, done, node, owned, options.timeout_ms, budget)
    print_order_json(app, done, moved=() if options.no_wait else tuple(owned))


def unstandby(app: App, options: OrderOptions, node: str) -> None:
    done = send_order(app, options, StandbyRequest(node=node, standby=False, force=False))
    print_order_json(app, done)
    app.print(f"{node} may take over again; {describe_failback(app)}.")


def describe_failback(app: App, only: str = "") -> str:
    placements = app.client.state().spec.placement
    groups = sorted(name for name, placement in placements.items() if placement.failback and only in ("", name))
    return f"{', '.join(groups)} may move back, as `failback` says" if groups else "nothing moves back automatically"


def ban(app: App, options: OrderOptions, group: str, node: str, for_ms: int) -> None:
    if not for_ms:
        app.abort(ExitCode.USAGE, "a ban needs a duration, such as --for 2h")
    if for_ms > DURATION_MS_MAX:
        words = "for longer, remove the node from the group's `nodes` in cluster.toml"
        app.abort(ExitCode.USAGE, f"a ban lasts 30 days at most, not {format_elapsed(for_ms)}; {words}")
    client = app.client
    owner = client.state().group(group).owner
    budget: Sequence[PhaseBudget] = ()
    if options.needs_preflight:
        preflight = client.preflight("ban", group, to=node)
        budget = preflight.budget
        question = f"{node} runs {group}. Move it away, and keep it away for {format_elapsed(for_ms)}?"
        error = f"{group} cannot be banned from {node} now"
        confirm_preflight(app, replace(options, yes=options.yes or owner != node), preflight, error, question)
    elif owner == node:
        app.confirm_retry(options.request, f"Move {group} away from {node}?", options.yes)
    done = send_order(app, options, BanRequest(group=group, node=node, for_ms=for_ms, force=options.force))
    term = client.state().group(group).bans.get(node)
    until = f" until {format_local_time(term.until_ms)}" if term is not None else ""
    app.print(f"{group} is banned from {node}{until}. To lift the ban: hamailctl unban {group} {node}")
    if owner == node and not options.no_wait:
        _wait_until_groups_moved(app, done, node, [group], options.timeout_ms, budget)
    print_order_json(app, done, moved=(group,) if owner == node and not options.no_wait else ())


def unban(app: App, options: OrderOptions, group: str, node: str) -> None:

    done = send_order(app, options, UnbanRequest(group=group, node=node))
    print_order_json(app, done)
    app.print(f"{node} may run {group} again; {describe_failback(app, group)}.")


def quarantine(app: App, options: OrderOptions, node: str) -> None:

    client = app.client
    if node:
        done = send_order(app, options, ClearQuarantineRequest(node=node))
        print_order_json(app, done)
        app.print(f"{node} is out of quarantine, and its count of returns is reset.")
        return
    if options.reason or options.request:
        app.abort(ExitCode.USAGE, "--reason and --request go with --clear NODE")
    status = client.status()
    rule = client.state().spec.quarantine
    nodes = [view for view in status.nodes if not view.witness]
    lines = tuple(QuarantineLine(node=view.name, returns=view.returns, quarantine=view.quarantine) for view in nodes)
    app.print_json(QuarantineDocument(rule=str(rule or "off"), nodes=lines), "quarantine-list")
    for view in nodes:
        app.print(_describe_quarantine(view, status.at_ms), "yellow" if view.quarantine else "")
    app.print(f"Rule: {rule or 'off'} (quarantine in cluster.toml)", "dim")


def _describe_quarantine(view: NodeView, now_ms: int) -> str:
    if view.quarantine is None:
        return f"{view.name}: not in quarantine; came back {pluralize(view.returns, 'time')} recently"
    time_left = format_two_units(max(0, view.quarantine.until_ms - now_ms))
    return (
        f"{view.name}: IN QUARANTINE for another {time_left}, until {format_local_time(view.quarantine.until_ms)}: "
        f"{view.quarantine.reason}. To end it now: hamailctl quarantine --clear {view.name}"
    )


def _wait_until_groups_moved(
    app: App, done: OrderResult, node: str, owned: list[str], timeout_ms: int, budget: Sequence[PhaseBudget]
) -> None:
    def failures(state: ClusterState) -> list[str]:
        ended = (move for move in state.moves if move.id >= done.index and move.group in owned)
        return [
            render_reason(move.detail) or f"{move.group}: {move.result}"
            for move in ended
            if move.result in UNSUCCESSFUL_RESULTS
        ]

    def stranded_groups() -> list[str]:
        """Return the groups that stay down because no node is eligible to run them."""
        views = (group for group in app.client.status().groups if group.name in owned and group.phase == "idle")
        # After a change of the configuration, a node becomes eligible once it has checked for leftovers.
        return [
            group.name
            for group in views
            if not any(candidate.eligible or candidate.soon for candidate in group.candidates)
        ]

    def have_moves_ended(state: ClusterState) -> bool:
        unmoved = [group for group in owned if state.group(group).owner == node or state.group(group).phase != "active"]
        stopping = [group for group in unmoved if state.group(group).owner == node]
        description = (
            f"{node} stops {join_with_and(stopping)}" if stopping else f"{join_with_and(unmoved)}: started elsewhere"
        )
        progress.set_phase("stop" if stopping else "start", description)
        return not unmoved or bool(failures(state)) or set(unmoved) <= set(stranded_groups())

    progress = ProgressLine(boottime_ms, budget)
    wait_with_progress(
        app,
        done,
        f"the move of {join_with_and(owned)} away from {node}",
        timeout_ms,
        have_moves_ended,
        progress,
        done.index,
    )
    state = app.client.state()
    if failed := failures(state):
        app.abort(
            ExitCode.FAILED, f"some groups have not left {node}", failed, done.request, "Reasons: hamailctl why GROUP"
        )
    down = stranded_groups()
    places = [f"{group} is active on {state.group(group).owner}" for group in owned if group not in down]
    if places:
        app.print(f"{join_with_and(places)}.", "bold green")
    if down:
        app.print(
            f"{join_with_and(down)} {'is' if len(down) == 1 else 'are'} DOWN: no other node may take over.", "bold red"
        )
