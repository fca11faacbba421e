"""`hamailctl copies add`, `merge` and `remove`, and what `copies` and `takeover` do on a far server."""

import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import click
from msgspec import Struct

from hamail.admin.far import accounts
from hamail.admin.far import server as far_server
from hamail.admin.far.link import HOST_ALIAS, Link, Plan, far_resource, own_folder
from hamail.admin.far.merge import Merge
from hamail.admin.far.server import FarServer
from hamail.admin.local_node import own_name
from hamail.admin.mail_store.store import Progress, Store
from hamail.cli.app import App, ExitCode, format_examples, json_command, yes_option
from hamail.cli.backup_options import group_option, progress_line, working_on_store
from hamail.cli.commands.config import INTERRUPTING_EFFECTS, activate_and_wait, groups_affected_by
from hamail.cli.root_command_helpers import running_as_root
from hamail.cli.views.text_formatting import join_with_and
from hamail.config.edits import with_resource, without_database
from hamail.config.rules.addresses import public_address_problem
from hamail.config.toml_editor import TomlEditError
from hamail.core.model.api_requests import ConfigRequest
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.jobs import FarFacts
from hamail.core.state.placement_vetoes import maintenance_reason
from hamail.core.wording.render import format_time, format_two_units
from hamail.monitoring import far_copies
from hamail.registry import DNS_AGENT, FAR_AGENT
from hamail.services.base.setup_host import Machine
from hamail.services.dns import zone
from hamail.services.dns.settings import Guard, Settings
from hamail.services.far.agent import FAR_PLAN, server_problem
from hamail.services.filesystem.settings import file_systems
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import HamailError, SetupError
from hamail.system.install_record import HOME


class FarDocument(Struct, frozen=True, kw_only=True):
    group: str
    server: str
    names: list[str] = []  # The names in the DNS that were moved.
    warnings: list[str] = []
    far: FarFacts | None = None  # On a far server, what it knew before the command.


def _names(group: GroupSpec) -> list[Settings]:
    return [Settings.of(one.parameters) for one in group.resources if one.agent == DNS_AGENT]


def _apply(app: App, source: str, reason: str) -> None:
    before = app.client.state()
    found = app.client.check_config(source)
    if wrong := (*found.problems, *found.refusals):
        raise SetupError("the configuration cannot be changed", "Repeat this command", wrong)
    if found.changes:
        done = app.client.send_order(
            ConfigRequest(source=source, expected_revision=before.config.revision, reason=reason)
        )
        changed = groups_affected_by(found.effect_causes, "effect.started", "effect.retuned", *INTERRUPTING_EFFECTS)
        # A restart would also carry out changes that were postponed earlier, and those may interrupt mail.
        restart = groups_affected_by(found.effect_causes, *INTERRUPTING_EFFECTS)
        restart = [g for g in restart if not (before.group(g).changes or maintenance_reason(before, g))]
        app.warn(activate_and_wait(app, done, changed, restart, reason) if changed else ())


def _with_far_copy(app: App, server: str, addresses: str, group: GroupSpec) -> str:
    old = far_resource(group)
    source = app.client.state().config.source
    if old and old.parameters.get("server") != server:
        raise SetupError(
            f"{group.name} has the far copy {old.parameters.get('server')}", "First: hamailctl copies remove"
        )
    if not old and any(one.name == "far" for one in group.resources):
        raise SetupError(f"{group.name} has another resource called far", "Rename it: hamailctl config edit")
    keys = {} if old else {"agent": FAR_AGENT, "after": [key.partition("/")[2] for key in file_systems((group,))]}
    given = {"server": server} | ({"public_address": addresses} if addresses else {})
    try:
        return with_resource(source, group.name, old.name if old else "far", keys, given)
    except TomlEditError:
        hint = "Give each resource a table of its own: hamailctl config edit"
        raise SetupError("the layout of the configuration cannot be changed automatically", hint) from None


@click.command(
    short_help="Keep a copy on a distant server.", epilog=format_examples("hamailctl copies add far.example.org")
)
@click.argument("server")
@click.option("--public-address", metavar="ADDRESS", multiple=True, help="For hamail:dns.  [default: that of SERVER]")
@group_option
@yes_option
@json_command
def add(app: App, server: str, public_address: tuple[str, ...], group: str, yes: bool) -> None:
    """Keep a far copy of the mailboxes on SERVER, which has the same mail packages and hamail, but is not a node.

    Run it as root on the active node. It logs in there once, with your own SSH access as root. Mail is not interrupted.
    Repeat it after the far server was reinstalled or emptied.
    """
    addresses = " ".join(public_address)
    if problem := server_problem(server) or public_address_problem(addresses):
        app.abort(ExitCode.USAGE, f"{'SERVER' if server_problem(server) else '--public-address'}: {problem}")
    with working_on_store(app, "copies add", group) as (store, progress):
        old = far_resource(store.group)
        machine = Machine()
        addresses = addresses or (old and old.parameters.get("public_address")) or accounts.addresses_of(server)
        found = app.client.check_config(_with_far_copy(app, server, addresses, store.group))
        if wrong := (*found.problems, *found.refusals):
            raise SetupError("the configuration cannot get a far copy", "", wrong)
        if not machine.has_program("ssh"):
            raise SetupError("a far copy needs SSH on each mail server", "Install it: apt install openssh-client")
        plan = accounts.make_plan(store, server, addresses)
        with Link(
            server, ["ssh", "-T", "-l", "root", server, f"{HOME}/bin/python -I -m {far_server.__name__}"]
        ) as link:
            if not (taken_over := link.ask("check", plan, kind=bool)):
                app.print(f"  - stop Postfix and all logins on {server}, until a takeover")
                app.print("  - replace its mail settings, and its databases of the same names, with those from here")
            app.print(f"  - keep a copy of the mailboxes of {store.group.name} there, in {join_with_and(plan.mounts)}")
            app.confirm(f"Make {server} ({addresses or 'no known address'}) the far copy of {store.group.name}?", yes)
            app.is_mutating = True
            key = own_folder(store) / "key"
            if not key.exists():
                with TemporaryDirectory(dir="/run") as folder:  # ssh-keygen does not write durably.
                    machine.run_checked("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", f"{folder}/key")
                    write_atomically(RealDisk(), key, Path(folder, "key").read_bytes())
            host_keys = link.ask("enrol", plan, machine.run_checked("ssh-keygen", "-yf", str(key)), kind=list[str])
        lines = "".join(f"{HOST_ALIAS} {one}\n" for one in host_keys)
        write_atomically(RealDisk(), key.with_name("known_hosts"), lines.encode())
        warnings = [f"{server} has taken over. Bring its mail home: hamailctl copies merge"] * taken_over
        if not taken_over:
            progress("Copying accounts and settings")
            warnings += _first_sync(app, store, plan)
        progress("")
        _apply(app, _with_far_copy(app, server, addresses, store.group), "copies add")
    app.print_json(FarDocument(group=store.group.name, server=server, warnings=warnings))
    app.warn(warnings)
    app.print(f"{server} is the far copy of {store.group.name}. To follow it: hamailctl copies", "bold green")


def _first_sync(app: App, store: Store, plan: Plan) -> list[str]:
    hint = "Fix that, and repeat this command. To give up, run there: hamailctl copies remove"
    with app.abort_on(ExitCode.FAILED, HamailError, prefix="nothing is copied yet: ", hint=hint):
        transfer = accounts.refresh(store, plan, settings=True)
    warnings = [f"A system user differs. If it has mail, run {command}" for command in transfer.accounts]
    return warnings + [transfer.error] * bool(transfer.error)


@contextmanager
def _far_copy_of(app: App, command: str, group: str) -> Iterator[tuple[Store, str, Progress]]:
    with working_on_store(app, command, group) as (store, progress):
        if (resource := far_resource(store.group)) is None:
            raise SetupError(f"{store.group.name} has no far copy", "Set one up: hamailctl copies add SERVER")
        yield store, resource.parameters["server"], progress


@click.command(short_help="Bring mail home from a far copy.", epilog=format_examples("hamailctl copies merge"))
@group_option
@click.option("--force", is_flag=True, help="Merge even if most mailboxes are empty on one side.")
@yes_option
@json_command
def merge(app: App, group: str, force: bool, yes: bool) -> None:
    """Merge the mail of the far server with that here, move the names home, and make that server a copy again.

    Run it as root on the active node, when the main site is back after a takeover. It can be repeated.
    """
    with _far_copy_of(app, "copies merge", group) as (store, server, progress), Link.to(store, server) as link:
        group = store.group.name
        names = _names(store.group)
        app.print("  - merge the mailboxes of both sides; a mail that was deleted on one side is deleted on both")
        app.print(f"  - stop mail and logins on {server}, and merge the rest")
        app.print(f"  - {'point the names' if names else 'then you must point the DNS'} at this site")
        app.print(f"  - replace the accounts and settings on {server} with those from here")
        app.confirm(f"Bring {group} home from {server}?", yes)
        for one in names:
            zone.provider(one).check()
        app.is_mutating = True
        work = Merge(store, link, progress)
        # If this session ends early, the far server returns to its earlier mode, so that its clients are not shut out.
        work.merge_changed_users(may_empty=force)
        work.merge_changed_users()  # This leaves less for the time in which the far server is closed.
        progress(f"Closing {server}")
        link.ask("close")
        work.merge_changed_users(last=True)
        work.fetch_queue()
        state = app.client.state()
        for one in names:
            addresses = state.spec.nodes[own_name()].public_addresses
            zone.claim(one, Guard(store.cluster, group, state.group(group).epoch), addresses, force=True)
        link.ask("resume")
    moved = [name for one in names for name in one.names]
    app.print_json(FarDocument(group=group, server=server, names=moved))
    app.print(f"Users merged and compared: {len(work.merged)}. Mails moved from its queue to this one: {work.queued}.")
    where = (
        f"{join_with_and(moved)} point{'s' * (len(moved) == 1)} here." if moved else "POINT THE DNS AT THIS SITE NOW."
    )
    app.print(f"{server} is a copy again. {where}", "bold green")


@click.command(short_help="End a far copy.", epilog=format_examples("hamailctl copies remove"))
@group_option
@yes_option
@json_command
def remove(app: App, group: str, yes: bool) -> None:
    """End the far copy. Run it as root on the active node. The mail on the far server is not deleted.

    On the far server itself, it only removes the cluster's access. After a takeover, that server then goes on serving.
    """
    if FAR_PLAN.exists():
        with running_as_root(app, "copies remove"):
            plan = FarServer().plan
            app.confirm(f"Stop being the far copy of {plan.group.name}?", yes)
            FarServer().leave()
        group = plan.group.name
        server = plan.server
        warnings = list[str]()
    else:
        with _far_copy_of(app, "copies remove", group) as (store, server, _):
            group = store.group.name
            resource = far_resource(store.group)
            warnings = []
            has_taken_over = any(
                job.far and job.far.taken_over for job in app.client.status().jobs if job.group == group
            )
            loss = " It has TAKEN OVER, and its new mail will never come home." if has_taken_over else ""
            app.confirm(f"End the far copy of {group} on {server}?{loss}", yes)
            assert resource
            _apply(app, without_database(app.client.state().config.source, store.group, resource.name), "copies remove")
            try:
                with Link.to(store, server) as link:
                    link.ask("leave")
            except SetupError as error:
                warnings.append(f"{error}. Run there: hamailctl copies remove")
            shutil.rmtree(own_folder(store))
    app.print_json(FarDocument(group=group, server=server, warnings=warnings))
    app.warn(warnings)
    app.print(f"{server} is no longer a far copy. Its mailboxes and keys are still there.")


def show_here(app: App) -> FarDocument:
    """On a far server, print what it has and what it may lack. All times are from its own clock."""
    here = FarServer()
    now_ms = int(time.time() * 1000)
    plan = here.plan
    standing = here.standing()
    far = standing.facts

    def when(at_ms: float) -> str:
        return f"{format_time(int(at_ms))} ({format_two_units(int(abs(now_ms - at_ms)) // 1000 * 1000 + 1000)} ago)"

    mode = "has TAKEN OVER" if here.is_serving() else "is CLOSED in an unfinished merge of" if far.taken_over else ""
    app.print(f"This server {mode or 'is the far copy of'} {plan.group.name} of cluster {plan.cluster}.", "bold")
    if standing.heard_ms:
        app.print(f"The last report of the main site is from {when(standing.heard_ms)}.")
    if far.good_ms:
        app.print(f"Mail that the main site has accepted since {when(far.good_ms)} may be missing.", "yellow")
    else:
        app.print("The copy is NOT COMPLETE, so mail of any age may be missing.", "bold red")
    if (refreshed := far_server.STATE / "accounts").exists():
        app.print(f"Accounts and settings are from {when(refreshed.stat().st_mtime * 1000)}.")
    app.warn(text[0].upper() + text[1:] for text in far_copies.not_copied(far))
    app.warn([far.error] if far.error else [])
    return FarDocument(group=plan.group.name, server=plan.server, far=far)


def take_over(app: App, groups: tuple[str, ...], *, dry_run: bool, yes: bool) -> FarDocument:
    here = FarServer()
    plan = here.plan
    moved = list[str]()
    warnings = list[str]()
    for name in groups:
        app.require_known("group", name, [plan.group.name])
    shown = show_here(app)
    group = plan.group.name
    if dry_run:
        return shown
    if time.time() * 1000 - here.standing().heard_ms < 30_000:
        app.warn(["The main site was running a moment ago. If it still is, mail arrives on both sides until a merge."])
    app.confirm(f"Serve {group} here, until the main site merges both sides?", yes)
    with progress_line(app) as progress:
        warnings += here.serve(progress)
    app.print(f"This server now accepts mail and logins for {group}, also after a reboot.", "bold green")
    app.warn(warnings)
    where = join_with_and(plan.addresses) if plan.addresses else "this server"
    hint = f"Repeat this command, or point the name at {where} by hand"
    for one in _names(plan.group) if plan.addresses else ():
        with app.abort_on(
            ExitCode.FAILED, HamailError, prefix="mail is served here, but the DNS is unchanged: ", hint=hint
        ):
            zone.claim(one, Guard(plan.cluster, group, far=plan.server), plan.addresses, force=True)
        moved += one.names
        app.print(f"{join_with_and(list(one.names))}: now {where}. Clients follow within {one.ttl_s} s.")
    if not moved:
        app.print(f"Now change the DNS: the names in your MX records and mail programs must lead to {where}.", "bold")
    app.print("When the main site is back, run there: hamailctl copies merge")
    return FarDocument(group=group, server=plan.server, names=moved, warnings=warnings, far=shown.far)
