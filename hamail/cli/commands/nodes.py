"""`hamailctl node` adds, removes, replaces and renumbers nodes while the cluster runs."""

import os
from pathlib import Path
from typing import Any

import click
from msgspec import Struct
from msgspec.structs import replace as changed

from hamail.admin import node_changes
from hamail.admin.node_changes import Links
from hamail.cli.app import App, ExitCode, ask_node_name
from hamail.cli.order_options import OrderOptions
from hamail.cli.views.layout import Table
from hamail.cli.views.status import nodes_table
from hamail.config.machine_checks import local_interfaces
from hamail.config.toml_reader import FILE_BYTES_MAX
from hamail.core.model.api_requests import NodeRequest
from hamail.core.model.base import NodeName, RequestId
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.preflight import NodesPreview
from hamail.core.model.status import NodeView, Status

QUESTIONS = {
    "add": "Add {} to the cluster?",
    "remove": "Remove {} from the cluster?",
    "replace": "Forget the old machine {}, and wait for a new one?",
    "renumber": "Renumber {}?",
}


class NodeChangeDocument(Struct, frozen=True, kw_only=True):
    result: str  # "done" if the change was made, or "possible" if --dry-run found that the change could be made.
    request: RequestId
    node: NodeName
    revision: int
    changes: tuple[str, ...]
    notes: tuple[str, ...]
    # The commands that the administrator still has to run, such as the join command for a new machine.
    next: tuple[str, ...]
    # What a removed or replaced machine has had, and only the administrator can change.
    secrets_to_change: tuple[str, ...] = ()


class NodeRow(Struct, frozen=True, kw_only=True):
    name: NodeName
    address: str
    port: int
    second_address: str
    witness: bool
    votes: bool  # False for a new node that has not yet caught up with the Raft log.
    heard: bool  # True if this node receives its heartbeats.


class NodesDocument(Struct, frozen=True, kw_only=True):
    nodes: tuple[NodeRow, ...]
    majority: int


class NodeStatusDocument(Struct, frozen=True, kw_only=True):
    quorum: bool  # False if this node cannot reach a majority, so that its view may be outdated.
    nodes: tuple[NodeView, ...]


def add(app: App, options: OrderOptions, groups: tuple[str, ...], no_group: bool, **given: Any) -> None:
    if not (given["address"] or given["file"]):
        raise click.UsageError("--address is needed: where do the other nodes reach it?")
    if groups and no_group:
        raise click.UsageError("give either --group or --no-group")
    is_chosen = bool(groups) or no_group
    _change_node(app, options, "add", groups=groups if is_chosen else None, **given)


def remove(app: App, options: OrderOptions, **given: Any) -> None:
    _change_node(app, options, "remove", **given)


def replace(app: App, options: OrderOptions, **given: Any) -> None:
    _change_node(app, options, "replace", **given)


def renumber(app: App, options: OrderOptions, **given: Any) -> None:
    if all(given[key] is None for key in ("address", "port", "second_address", "site", "public_address", "file")):
        raise click.UsageError("give --address, --port, --second-address, --site or --public-address")
    _change_node(app, options, "renumber", **given)


def list_command(app: App) -> None:
    spec = app.client.state().spec
    heard = {view.name: view.alive for view in app.client.status().nodes}
    rows = []
    table = Table()
    for name, node_spec in sorted(spec.nodes.items()):
        row = NodeRow(
            name=name,
            address=node_spec.address,
            port=node_spec.port,
            second_address=node_spec.optional_second_address or "",
            witness=node_spec.witness,
            votes=name not in spec.joining,
            heard=heard.get(name, False),
        )
        rows.append(row)
        places = " and ".join(filter(None, (row.address, row.second_address)))
        state = "votes" if row.votes else "joining"
        if not row.heard:
            state += ", unreachable"
        table.add_row(name, "witness" if row.witness else "mail server", places, f"port {row.port}", state)
    app.print_json(NodesDocument(nodes=tuple(rows), majority=spec.majority()))
    if rows:
        app.print_blocks(table)
    app.print(
        f"A majority is {spec.majority()} of {len(spec.voters())}." if rows else "The cluster has not started yet."
    )


def node_status(app: App) -> None:
    status = app.client.status()
    print_nodes(app, status, list(status.nodes))


def print_nodes(app: App, now: Status, views: list[NodeView]) -> None:
    app.print_json(NodeStatusDocument(quorum=now.quorum, nodes=tuple(views)))
    app.print_blocks(nodes_table(changed(now, nodes=tuple(views))))
    app.warn_if_outdated(now.quorum)


def _change_node(app: App, options: OrderOptions, what: Any, *, name: str, file: Path | None, **given: Any) -> None:
    yes = options.yes
    dry_run = options.dry_run
    given |= {"force": options.force, "reason": options.reason, "request": options.request}
    order = NodeRequest(what=what, node=name, source=app.read_file(file, FILE_BYTES_MAX) if file else "", **given)
    document = NodeChangeDocument(result="possible", request="", node=name, revision=0, changes=(), notes=(), next=())
    if options.needs_preflight:
        if order.address:
            node_changes.require_address_in_tunnel(app.client.state().spec, order, local_interfaces())
        order, preview = _preview_change(app, order, asking=not (yes or dry_run), waiting=not dry_run)
        document = changed(
            document, revision=preview.revision, changes=preview.changes, notes=(*preview.warnings, *preview.notes)
        )
        if dry_run:
            app.print_json(document)
            app.print("Nothing was changed (--dry-run).")
            return
        app.confirm(QUESTIONS[what].format(name), yes)
        order = changed(order, expected_revision=preview.revision)
    else:
        app.confirm_retry(order.request, QUESTIONS[what].format(name), yes)
    spec_before = app.client.state().spec
    done = node_changes.send(app.client, order)
    revision = app.client.config().config.revision
    app.print(f"Done: revision {revision} of the configuration is in effect.", "bold green")
    if what in ("remove", "replace"):
        document = changed(document, secrets_to_change=_end_credentials(app, spec_before, name))
    commands = tuple(_print_next_steps(app, order, done.index))
    app.print_json(changed(document, result="done", request=done.request, revision=revision, next=commands))


def _preview_change(app: App, order: NodeRequest, *, asking: bool, waiting: bool) -> tuple[NodeRequest, NodesPreview]:
    """Show what the command would change, and exit if it cannot be carried out."""
    preview = node_changes.preview(app.client, order)
    if preview.early and waiting:
        app.print("Waiting until the last change of the nodes is complete ...", "dim")
        node_changes.wait_for_last_change(app.client, order)
        preview = node_changes.preview(app.client, order)
    if preview.unproven and asking:
        click.echo(f"{order.node} was not fenced. Make sure that it is off, and that it stays off.", err=True)
        order = changed(order, typed=order.node if ask_node_name() == order.node else "")
        preview = node_changes.preview(app.client, order)
    error = f"{order.node} cannot be {order.what.removesuffix('e')}ed; nothing was changed"
    if preview.refusals:
        app.abort(ExitCode.REFUSED, error, preview.refusals)
    if warning := node_changes.warning_about_ca(app.client, order):
        preview = changed(preview, warnings=(*preview.warnings, warning))
    if preview.warnings and not order.force:
        app.abort(ExitCode.REFUSED, error, preview.warnings, hint="To do it anyway, add --force")
    app.time_converter.exempt(*preview.changes)
    app.print(
        f"Changes against revision {preview.revision}:" if preview.changes else "The configuration stays as it is."
    )
    for line in preview.changes:
        app.print(f"  {line}")
    for warning in preview.warnings:
        app.print(warning, "yellow")
    for note in preview.notes:
        app.print(f"Note: {note}", "yellow")
    return order, preview


def _end_credentials(app: App, spec_before: ClusterSpec, name: str) -> tuple[str, ...]:
    """Remove the old machine's key for sync from this node. Print and return the secrets that remain to be changed."""
    # Imported late, so that `node list` does not load the slow certificate library.
    from hamail.admin.certificates.former_node import end_credentials

    secrets, problem = end_credentials(app.client, spec_before, name)
    if problem:
        app.print(f"Note: {problem}", "yellow")
    if secrets:
        app.print(f"Unless you erase or destroy the disks of the old {name}, change these secrets:", "yellow")
    for line in secrets:
        app.print(f"  - {line}")
    return secrets


def _print_next_steps(app: App, order: NodeRequest, index: int) -> list[str]:
    """Print what the administrator still has to do after a node was changed, and return the commands to run."""
    # Imported late, so that `node list` does not load the slow certificate library.
    from hamail.cli.commands import join_tokens

    name = order.node
    spec = app.client.state().spec
    has_authority = os.geteuid() == 0 and (join_tokens.CA_FOLDER / "state.json").exists()
    if has_authority:
        _, me = join_tokens.require_ca_node(app, "")
    if order.what == "renumber":
        if order.source or (order.address, order.port, order.second_address) != (None, None, None):
            _report_links(app, name, index)
        return []
    if order.what == "remove":
        command = "hamailctl node erase"
        app.print(f"The voters are {', '.join(spec.voters())}.")
        if not has_authority:
            app.print("To revoke its certificate at the CA too, run on the node with the CA: hamailctl pki renew")
        app.print(f"{name} still has its keys, and the passwords in /etc/hamail/secrets. To delete them, run there:")
    elif name not in spec.joining:
        return []
    elif has_authority and me != name:
        witness = spec.nodes[name].witness
        command = join_tokens.join_command(join_tokens.create_token(app, spec, me, node=name, witness=witness), witness)
        app.print(f"{name} votes as soon as it has joined. Install hamail on it, and run there within 30 minutes:")
    else:
        command = f"hamailctl token create --node {name}"
        app.print(f"{name} votes as soon as it has joined. To let it join, run on the node with the CA:")
    app.print(f"  {command}")
    return [command]


def _report_links(app: App, name: str, index: int) -> None:
    match node_changes.wait_for_renumbered_links(app.client, name, index):
        case Links.RENEWED:
            app.print(f"{name} is connected with its new settings. An old address can be removed now.")
        case Links.UNREACHABLE:
            app.print(f"{name} is unreachable. When it is back, check its links with hamailctl doctor.", "yellow")
        case Links.OUTDATED:
            error = f"{name} was renumbered, but not all of its links work with the new settings"
            app.abort(ExitCode.FAILED, error, hint="Keep its old address, and see: hamailctl doctor")
