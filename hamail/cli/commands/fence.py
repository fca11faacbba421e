"""`hamailctl fence` switches a node off or on, records that it is off, or shows and tests the fence devices.

To fence a node is to cut its power, or its access to the storage, so that another node can safely take over.
"""

import click

from hamail.cli.app import App, ExitCode, ask_node_name
from hamail.cli.commands.nodes import print_nodes
from hamail.cli.order_options import OrderOptions
from hamail.cli.order_progress import follow_events_until, print_accepted, print_order_json, send_order
from hamail.cli.usage.doctor import doctor
from hamail.cli.views.text_formatting import join_with_and
from hamail.core.model.api_requests import FenceConfirmRequest, FenceRequest, PowerOnRequest, TrustFenceRequest
from hamail.core.model.fence_kinds import only_isolate
from hamail.core.model.reason import Reason
from hamail.core.model.state import ClusterState
from hamail.core.model.status import NodeView, Status
from hamail.core.wording import render_reason


def _require_node(app: App, status: Status, node: str) -> NodeView:
    """Return the node's status, or exit if the name is unknown. This spares the user a pointless confirmation."""
    views = {view.name: view for view in status.nodes}
    app.require_known("node", node, sorted(views))
    return views[node]


def fence_node(app: App, options: OrderOptions, node: str) -> None:
    client = app.client
    # `options.request` is set only if the user retries an earlier command.
    if not options.request:
        status = client.status()
        _require_node(app, status, node)
        active_groups = [group.name for group in status.groups if group.owner == node]
        holds = f"It runs {join_with_and(active_groups)}, which will be interrupted. " if active_groups else ""
        app.confirm(holds + _fence_question(client.state(), node), options.yes)
    else:
        app.confirm_retry(options.request, _fence_question(client.state(), node), options.yes)
    done = send_order(app, options, FenceRequest(node=node))
    if options.no_wait:
        print_accepted(app, done, f"{node} will be fenced")
        return

    def is_fenced(state: ClusterState) -> bool:
        # Both numbers are positions in the Raft log, so this is a fence that came after our request.
        return state.node(node).fenced_at > done.index

    if not follow_events_until(app, done.index, options.timeout_ms, is_fenced):
        node_state = client.state().node(node)
        why = [render_reason(node_state.fence_failure)] if node_state.fence_failure else []
        causes = [*filter(None, [node_state.fence_failure_cause])]
        hint = f"hamail keeps trying. If you switch {node} off yourself: hamailctl fence confirm {node}"
        app.abort(ExitCode.FAILED, f"{node} is not fenced yet", why, done.request, hint, causes)
    print_order_json(app, done)
    app.print(f"{node} is {_describe_fenced(client.state(), node)}.", "bold green")


def _describe_fenced(state: ClusterState, node: str) -> str:
    cut = state.node(node).cut
    return "cut off from its storage" if cut and only_isolate(state.spec, cut.devices) else "off"


def _fence_question(state: ClusterState, node: str) -> str:
    devices = [name for name, device in state.spec.fencing.items() if node in device.targets]
    return f"Cut {node} off from its storage?" if only_isolate(state.spec, devices) else f"Cut the power of {node}?"


def fence_status(app: App, node: str | None) -> None:
    status = app.client.status()
    mail_servers = [view for view in status.nodes if not view.witness]
    print_nodes(app, status, [_require_node(app, status, node)] if node else mail_servers)


def fence_test(app: App, node: str | None) -> None:
    if node:
        _require_node(app, app.client.status(), node)
    app.print("This test cuts no power, so it cannot show whether a plug feeds the right server.")
    doctor.invoke(doctor.make_context("test", ["--only", "fence"], click.get_current_context().parent))


def fence_confirm(app: App, options: OrderOptions, node: str, typed: str | None) -> None:
    if typed is None:
        view = _require_node(app, app.client.status(), node)
        if view.alive:
            heard = Reason("order.node_heard", {"node": node, "silent_ms": view.silent_ms})
            app.abort(ExitCode.REFUSED, f"{node} is not off", [render_reason(heard)], causes=[heard])
        warn = f"If {node} still runs, two nodes will write to the same mailboxes, and mail will be DESTROYED."
        click.echo(click.style(warn, fg="red", bold=True), err=True)
        click.echo(f"Check it yourself: {node} must have no power, or be cut off from the storage.", err=True)
        typed = ask_node_name("Type the node's name to confirm that it is off")
    if typed != node:
        app.abort(ExitCode.USAGE, f"'{typed or ''}' is not '{node}': nothing was confirmed")
    done = send_order(app, options, FenceConfirmRequest(node=node, typed=node))
    print_order_json(app, done)
    app.print(f"Noted: {node} is off. Its groups may now start elsewhere. Watch: hamailctl events -f")


def fence_on(app: App, options: OrderOptions, node: str) -> None:
    client = app.client
    done = send_order(app, options, PowerOnRequest(node=node))
    if options.no_wait:
        print_accepted(app, done, f"{node} will be switched on")
        return

    def has_power_on_ended(state: ClusterState) -> bool:
        order = state.node(node).power_on
        return order is None or order.since != done.index or not order.is_open

    follow_events_until(app, done.index, options.timeout_ms, has_power_on_ended)
    order = client.state().node(node).power_on
    if order is None or order.since != done.index or order.result != "done":
        why = [render_reason(order.detail)] if order is not None and order.detail else []
        causes = [order.detail_cause] if order is not None and order.detail_cause else []
        app.abort(
            ExitCode.FAILED, f"{node} was not switched on", why, done.request, f"Switch {node} on by hand.", causes
        )
    print_order_json(app, done)
    app.print(f"{node} has its power back. When it has joined: hamailctl status", "bold green")


def fence_trust(app: App, options: OrderOptions, node: str) -> None:
    done = send_order(app, options, TrustFenceRequest(node=node))
    print_order_json(app, done)
    app.print(f"Done: hamail relies on the fence devices of {node} again.")
