"""`hamailctl copies` shows and manages the replicas ("copies") of disks and databases.

A copy is "current" if it has every acknowledged write. To "seed" a copy is to replace its data with that of the active
node. A "far copy" is a copy of the mailboxes on a distant server that is not a node.
"""

import time

from msgspec import Struct

from hamail.admin.replication import copy_commands
from hamail.cli.app import App, ExitCode
from hamail.cli.order_options import OrderOptions
from hamail.cli.order_progress import abort_still_running, follow_events_until, print_order_json, send_order
from hamail.cli.views import status as views_status
from hamail.cli.views.layout import Text
from hamail.cli.views.status import describe_lag
from hamail.cli.views.text_formatting import format_local_time, join_with_and
from hamail.core.model.api_requests import CopyRequest
from hamail.core.model.base import GroupName
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.jobs import FarFacts
from hamail.core.model.state import ClusterState
from hamail.core.model.status import CopyView
from hamail.monitoring.far_copies import far_details


class CopiesDocument(Struct, frozen=True, kw_only=True):
    groups: dict[GroupName, tuple[CopyView, ...]]
    far: dict[GroupName, FarFacts] = {}
    at_ms: int = 0  # When the document was made. The lag of a far copy is measured from this time.


def copies(app: App) -> None:
    if copy_commands.is_far_server():
        from hamail.cli.commands import far_copy  # Imported late, because it is slow to load.

        far_document = far_copy.show_here(app)
        far_facts = {far_document.group: far_document.far or FarFacts()}
        app.print_json(CopiesDocument(groups={}, far=far_facts, at_ms=int(time.time() * 1000)), "copies")
        return
    status = app.client.status()
    groups = {group.name: group.copies for group in status.groups if group.copies}
    far = {job.group: job.far for job in status.jobs if job.far}
    app.print_json(CopiesDocument(groups=groups, far=far, at_ms=status.at_ms), "copies")
    for name in groups | far:
        app.print_blocks(Text(name, "bold"))
        if name in groups:
            app.print_blocks(views_status.copies_table(groups[name], indent=2))
        for label, text in far_details(name, status):
            app.print(f"  {label:10}{text}")
    if not (groups or far):
        app.print("No group has a replicated resource.")


def suspend(app: App, options: OrderOptions, group: str, node: str, resource: str) -> None:

    def is_stopped(_: ClusterState) -> bool:
        return copy_commands.is_suspended(app.client.status(), group, node, resource)

    done = send_order(app, options, CopyRequest(what="suspend", group=group, node=node, resource=resource))
    if not follow_events_until(app, done.index, options.timeout_ms, is_stopped):
        abort_still_running(app, done, f"suspending the copy on {node}")
    print_order_json(app, done)
    app.print(f"The copy is suspended. To resume it: hamailctl copies resume {group} {node} {resource}".strip())


def resume(app: App, options: OrderOptions, group: str, node: str, resource: str) -> None:
    done = send_order(app, options, CopyRequest(what="resume", group=group, node=node, resource=resource))
    print_order_json(app, done, "ordered")
    app.print("The copy is resumed and is catching up. To follow it: hamailctl copies")


def seed(app: App, options: OrderOptions, group: str, node: str, resource: str) -> None:
    spec = app.client.state().spec.groups.get(group)
    if spec is not None:
        _confirm_seed(app, spec, node, resource, yes=options.yes)
    done = send_order(app, options, CopyRequest(what="seed", group=group, node=node, resource=resource))
    if options.no_wait:
        print_order_json(app, done, "ordered")
        app.print("Seeding was requested. To follow it: hamailctl copies")
        return

    def has_seed_ended(state: ClusterState) -> bool:
        return not copy_commands.is_seeding(state, group, node)

    if not follow_events_until(app, done.index, options.timeout_ms, has_seed_ended):
        abort_still_running(app, done, f"seeding the copy on {node}")
    if failure := copy_commands.seed_failure(app.client, done.index, node):
        app.abort(ExitCode.FAILED, str(failure.sentence), request=done.request)
    print_order_json(app, done)
    app.print("The copy is current once it has caught up: hamailctl copies")


def _confirm_seed(app: App, group: GroupSpec, node: str, only: str, *, yes: bool) -> None:
    names = [resource.name for resource in group.resources if resource.replication and only in ("", resource.name)]
    if not names:
        return  # The cluster refuses the command, and gives the reason.
    disks = [mirror.name for mirror in GroupParts(group).mirrors if mirror.name in names]
    fate = (
        f"Data that only {node} has on {join_with_and(disks)} is OVERWRITTEN" if disks else "The old data is set aside"
    )
    app.confirm(f"Replace {join_with_and(names)} on {node} with the primary's data? {fate}.", yes)


def use(app: App, options: OrderOptions, group: str, node: str, resource: str) -> None:
    status = app.client.status()
    for copy in copy_commands.copies_on(status, group, node, resource):
        app.print(_describe_loss(copy), "yellow")
    if copy_commands.copies_on(status, group, node):
        app.confirm(f"Accept that loss, and start {group} on {node}?", options.yes)
    if owner := copy_commands.silent_owner(app.client, group):
        app.print(f"{owner} is silent, but does not count as lost yet. Waiting for that.")
        copy_commands.wait_until_owner_lost(app.client, group)
    done = send_order(app, options, CopyRequest(what="use", group=group, node=node, resource=resource))
    print_order_json(app, done, "ordered")
    app.print(f"{node} may take {group} over now. To follow it: hamailctl status --watch")


def _describe_loss(copy: CopyView) -> str:
    if copy.current:
        lost = "the last writes before the primary was lost may be"
    elif copy.since_ms:
        lost = f"everything written since {format_local_time(copy.since_ms)} is"
    else:
        lost = "all data is"
    amount = "" if copy.lag_bytes is None else f" ({describe_lag(copy)})"
    return f"{copy.resource} on {copy.node}: {lost} missing{amount}."
