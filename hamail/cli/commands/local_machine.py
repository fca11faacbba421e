"""`hamailctl dissolve`, `node erase`, `node reset` and `system-mail` change the machine on which they run."""

from collections.abc import Callable
from functools import partial

import click
from msgspec import Struct

from hamail.admin.emergency.adoption import AdoptLog
from hamail.admin.emergency.reset import ResetNode, ResetResult
from hamail.admin.leaving.dissolve import Dissolve, DissolveDocument
from hamail.admin.leaving.erase import EraseNode
from hamail.admin.leaving.single import DissolveSingle, is_single_server
from hamail.admin.procedure.exit_codes import ExitCode
from hamail.admin.procedure.model import Context, Procedure
from hamail.admin.system_mail import DisableSystemMail, EnableSystemMail
from hamail.cli.app import App
from hamail.cli.commands.mailtest import print_test_result
from hamail.cli.procedures import run_procedure, show_plan
from hamail.core.model.base import NodeName
from hamail.system.host import Host

ON_BOTH_SERVERS = "Run the same command on the other mail server, if you have not yet."


class ThisNodeDocument(Struct, frozen=True, kw_only=True):
    result: str
    node: NodeName


def dissolve(app: App, keep: str, gone: tuple[str, ...], dry_run: bool, yes: bool) -> None:
    is_single = is_single_server(Host())
    if not keep and not is_single:
        raise click.UsageError("Missing option '--keep'.")
    make: Callable[[Context], Dissolve | DissolveSingle]
    make = DissolveSingle if is_single else partial(Dissolve, keep=keep, gone=gone)
    if dry_run:
        app.print_json(show_plan(app, make).result())
        return
    done = run_procedure(app, make, yes=yes)
    app.print_json(done)
    if done.test_mail:
        print_test_result(app, done.test_mail)
    if done.test_mail and done.test_mail.result == "failed":
        app.print(f"{done.node} has left the cluster, but its mail does not work. Correct that first.", "bold red")
        raise SystemExit(int(ExitCode.FAILED))
    alone = "Mail runs without hamail; you can remove the package."
    app.print(alone if is_single else _describe_dissolve_result(done), "green")


def _describe_dissolve_result(done: DissolveDocument) -> str:
    if not done.left:
        return (
            f"{done.node} can no longer mount or fence, but mail still needs its vote: leave it running. "
            f"Run the same command on {done.keep}, then here again."
        )
    now = "serves mail without hamail" if done.node == done.keep else "has left the cluster"
    return (
        f"{done.node} {now}; you can remove the package here. "
        "Run the same command on any node that remains, on the witness last."
    )


def erase(app: App, force: bool, before_init: bool, dry_run: bool, yes: bool) -> None:
    make = partial(EraseNode, force=force, before_init=before_init)
    if dry_run:
        app.print_json(ThisNodeDocument(result="possible", node=show_plan(app, make).result().node))
        return
    erased = run_procedure(app, make, yes=yes)
    app.print_json(ThisNodeDocument(result="done", node=erased.node))
    text = f"This machine is no longer {erased.node or 'a node'}, and has none of the cluster's keys."
    if erased.needs_reboot:
        text += " Reboot it before it joins a cluster, to free its watchdog."
    app.print(text, "bold green")


def reset(app: App, adopt: bool, new_cluster: bool, dry_run: bool, yes: bool) -> None:
    if adopt and new_cluster:
        raise click.UsageError("--adopt keeps the cluster, and cannot be combined with --new-cluster")

    def make(context: Context) -> Procedure[ResetResult]:
        return AdoptLog(context) if adopt else ResetNode(context, new_cluster=new_cluster)

    if dry_run:
        app.print_json(ThisNodeDocument(result="possible", node=show_plan(app, make).result().node))
        return
    done = run_procedure(app, make, yes=yes)
    app.print_json(ThisNodeDocument(result="done", node=done.node))
    if done.votes and is_single_server(Host()):
        text = "has a new state file, with the same configuration. See: hamailctl status"
    elif done.votes:
        text = "has caught up with the log, and votes again. See: hamailctl status"
    elif new_cluster:
        text = "has an empty state file. Let the first new machine join with --new-cluster."
    else:
        text = "has an empty state file. It votes once it has caught up; see: hamailctl status"
    app.print(f"{done.node} {text}", "bold green")


def enable(app: App, relay: str | None, dry_run: bool) -> None:
    make = partial(EnableSystemMail, relay=relay)
    if dry_run:
        app.print_json(show_plan(app, make).result())
        return
    done = run_procedure(app, make, yes=True)
    app.print_json(done)
    app.print(f"While this node is the spare, its mail goes to {done.relay}. {ON_BOTH_SERVERS}")


def disable(app: App, dry_run: bool) -> None:
    if dry_run:
        app.print_json(show_plan(app, DisableSystemMail).result())
        return
    app.print_json(run_procedure(app, DisableSystemMail, yes=True))
    app.print(f"This node now sends mail only while it has Postfix's queue. {ON_BOTH_SERVERS}")
