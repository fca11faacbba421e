"""`hamailctl sync` copies the mail configuration between the mail servers. `sync enable` sets that up."""

import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import click
from msgspec import Struct

from hamail.admin import local_node
from hamail.admin.sync import peers
from hamail.admin.sync.peers import RUN
from hamail.admin.sync.server import Server, Version, services_of
from hamail.admin.sync.transfer import Change, Pair, Transfer
from hamail.cli.app import App, ExitCode, format_examples, json_command, pass_app, yes_option
from hamail.cli.root_command_helpers import running_as_root
from hamail.registry import FAR_AGENT
from hamail.services.base.setup_host import Machine
from hamail.system import programs
from hamail.system.errors import HamailError, SetupError
from hamail.system.host import is_below

TURN_S = 20
RETRY_S = 100
RECHECK_S = 3 * 3600
CONFLICTS = {"": "", "newer": "  (changed only on {})", "both": "  (may have been changed on {} too)"}
EXAMPLES = ("hamailctl sync --dry-run --diff", "hamailctl sync", "hamailctl sync --from-here --only /etc/aliases")


class SyncDocument(Struct, frozen=True, kw_only=True):
    equal: bool  # True if no file differs any more.
    transfers: list[Transfer]


@click.group(invoke_without_command=True, epilog=format_examples(*EXAMPLES))
@click.option("--dry-run", is_flag=True, help="Only show what differs.")
@click.option("--diff", is_flag=True, help="Show the changed lines too, unless they may hold secrets.")
@click.option("--only", metavar="PATH", multiple=True, type=click.Path(), help="Only this file or folder. Repeatable.")
@click.option("--from-here", is_flag=True, help="Copy from this node, even if it is not the active one.")
@click.option("--force", is_flag=True, help="Also overwrite changes of the other side, and copy during an outage.")
@click.option("--timer", is_flag=True, help="Run as automatic sync does. For hamail-sync.timer.")
@yes_option
@json_command
def sync(app: App, /, only: tuple[str, ...], **flag: bool) -> None:
    """Copy the settings, accounts, lookup tables and certificates of the mail services from the active node.

    Run it as root on any mail server, after `hamailctl sync enable`. The files must pass hamail's test on both sides
    before they take effect, and the replaced files are kept. The exit code is 1 if a file could not be copied.
    """
    if click.get_current_context().invoked_subcommand is not None:
        return
    with running_as_root(app, "sync"), ExitStack() as stack:
        if flag["timer"]:
            _schedule(RETRY_S, watched=set())
            with suppress(OSError):
                peers.PENDING.touch()
        here = _this_server(app)
        far = [] if flag["timer"] else list(_far_pairs(app, here, stack))  # The copier does it automatically.
        if not (peers.KNOWN_HOSTS.exists() or far):
            raise SetupError("sync is not set up on this node", "Set it up: hamailctl sync enable OTHER-SERVER")
        if flag["timer"]:
            mine = [group.name for group in here.state.spec.groups.values() if here.name in group.nodes]
            here.listed_files(mine, [], visited := set[str]())
            _schedule(RETRY_S, watched=visited)
        paths = [os.path.normpath(Path(path).absolute()) for path in only]
        pairs = _compare(app, here, paths, flag, far)
        transfers = [pair.transfer for pair in pairs]
        compared = {file for pair in pairs for file in pair.ours}
        for path in paths if not any(t.error for t in transfers) else ():
            if not any(is_below(file, top) for top in (path, os.path.realpath(path)) for file in compared):
                if not os.path.lexists(path):  # certbot's hook may name a certificate that exists, but is not for mail.
                    raise SetupError(f"{path} does not exist, so nothing was copied")
                app.print(f"{path} is not among the files that sync copies.", "yellow")
        left = _copy(app, pairs, flag, despite_outage=flag["force"] or bool(only))
        for pair in (pair for pair in pairs if not pair.transfer.error):
            with _noting_errors(app, pair.transfer):
                pair.require_all_compared()
        failed = any(t.error for t in transfers)
        app.print_json(SyncDocument(equal=not (left or failed), transfers=transfers), "sync")
        if failed or (left and not flag["dry_run"]):
            raise SystemExit(int(ExitCode.FAILED))
        if flag["timer"]:
            _schedule(RECHECK_S)
            peers.PENDING.unlink(missing_ok=True)


def _copy(app: App, pairs: list[Pair], flag: dict[str, bool], *, despite_outage: bool) -> bool:
    """Ask, and copy what may be copied. Return True if a difference is left."""
    done: set[tuple[str, str, str]] = set()  # Two groups may bring the same file to the same node.

    def key(pair: Pair, change: Change) -> tuple[str, str, str]:
        return pair.transfer.target, change.path, pair.ours.get(change.path, Version()).digest

    def due(pair: Pair) -> list[Change]:
        changes = (c for c in pair.transfer.changes if key(pair, c) not in done)
        return [c for c in changes if not c.conflict or (flag["force"] and not pair.is_disputed(c.path, pairs))]

    work = [pair for pair in pairs if due(pair) and not (flag["dry_run"] or pair.transfer.error)]
    if work:
        targets = dict.fromkeys(pair.transfer.target for pair in work)
        app.confirm(f"Test and apply these changes on {' and '.join(targets)}?", flag["yes"])
        app.is_mutating = True
    for pair in work:
        with _noting_errors(app, pair.transfer):
            pair.copy(changes := due(pair), despite_outage=despite_outage, force=flag["force"])
            done.update(key(pair, change) for change in changes)
            if pair.transfer.copied:
                app.print(f"{pair.transfer.target} has tested and applied the changes.", "green")
            if backup := pair.transfer.backup:
                app.print(f"To get an old file back, run there: cp -a {backup}/FILE /FILE")
    left = [(pair, change) for pair in pairs for change in pair.transfer.changes if key(pair, change) not in done]
    if any(change.conflict and change not in due(pair) for pair, change in left):
        app.print("Marked files are left alone. To keep one, run on its node: hamailctl sync --from-here --only FILE")
        overwrite = "" if flag["force"] else " To overwrite those of the spares: hamailctl sync --force"
        app.print(f"Add --force if it was changed on both nodes.{overwrite}")
    return bool(left)


def _far_pairs(app: App, here: Server, stack: ExitStack) -> Iterator[Pair]:
    """Yield a pair for the far copy of each group that is active here, because the key is on the group's storage."""
    for name, group in here.state.spec.groups.items():
        for server in (one.parameters["server"] for one in group.resources if one.agent == FAR_AGENT):
            from hamail.admin.far import accounts  # Imported late, because it is slow to load.

            try:
                yield stack.enter_context(accounts.far_pair(here, name, server))
            except SetupError as error:
                app.print(f"The far copy {server} is left out: {error}", "yellow")


def _this_server(app: App) -> Server:
    here = Server(local_node.own_name(), app.client)
    peers.require_mail_server(here.state.spec, here.name)
    return here


@contextmanager
def _noting_errors(app: App, transfer: Transfer) -> Iterator[None]:
    try:
        yield
    except HamailError as error:
        transfer.error = error.reason
    if transfer.error:
        app.print(f"The sync from {transfer.source} to {transfer.target} failed. {transfer.error}", "bold red")


def _compare(app: App, here: Server, only: list[str], flag: dict[str, bool], far: Sequence[Pair] = ()) -> list[Pair]:
    """Compare each group's active node with the group's other nodes, and print the differences."""
    routes: dict[tuple[str, str], list[str]] = {}
    for group in filter(services_of, here.state.spec.groups.values()):
        state = here.state.group(group.name)
        usual = next(node for node in (state.owner, state.former, *group.nodes) if node in group.nodes)
        source = here.name if flag.get("from_here") else usual
        for target in group.nodes if {here.name, source} <= {*group.nodes} else ():
            if target != source:
                routes.setdefault((source, target), []).append(group.name)
    pairs = [Pair(here, Transfer(source=s, target=t, groups=groups)) for (s, t), groups in routes.items()]
    pairs = [*(pairs if peers.KNOWN_HOSTS.exists() else ()), *far]
    for pair in pairs:
        with _noting_errors(app, pair.transfer):
            pair.compare(only, trust_times=not flag.get("timer"))
            if flag.get("diff"):
                pair.add_diffs()
    # If groups on different nodes share a file, it is copied from the node on which it was changed.
    transfers = [pair.transfer for pair in pairs if not pair.transfer.error]
    copies = [(t, c.path) for t in transfers for c in t.changes if not c.conflict and c.action != "compile"]
    for transfer in transfers:
        senders = {transfer.target, *(source for source, target in routes if target == transfer.target)}
        outdated = {path for t, path in copies if t.target == transfer.source and t.source in senders}
        transfer.changes = [change for change in transfer.changes if change.path not in outdated]
        if transfer.changes or not flag.get("timer"):
            app.print(f"From {transfer.source} to {transfer.target}:{'' if transfer.changes else ' nothing to copy'}")
        for change in transfer.changes:
            app.print(f"  {change.action:8}{change.path}{CONFLICTS[change.conflict].format(transfer.target)}")
            for line in change.diff.splitlines():
                app.print(f"      {line}", "dim")
        if transfer.accounts and not (flag.get("timer") or only):
            app.print("System users differ, and are not copied. For those who have mail, run:", "yellow")
            app.print("\n".join(f"  {command}" for command in transfer.accounts))
    return pairs


def _schedule(due_s: int, watched: set[str] | None = None) -> None:
    """Set the time of the next automatic sync, and the files whose change starts one earlier."""
    RUN.mkdir(0o700, exist_ok=True)
    (RUN / "turns").write_text(f"{due_s // TURN_S}\n")
    if watched is not None:  # For a missing file, the nearest folder is watched.
        paths = {next(p for p in (path, *path.parents) if os.path.lexists(p)) for path in map(Path, watched)}
        (RUN / "watched").write_text("\0".join({"/etc/hamail", *map(str, paths)}))


@sync.command(short_help="Set up sync with another server.", epilog=format_examples("hamailctl sync enable 10.0.0.12"))
@click.argument("server", default="")
@click.option("--manual", is_flag=True, help="Do not sync automatically after each change.")
@pass_app
def enable(app: App, server: str, manual: bool) -> None:
    """Set up sync between this mail server and SERVER, in both directions.

    SERVER is the other server's address. This command logs in there once, with your own SSH access as root. Without
    SERVER, it prints a command that you can paste there instead. Repeat it for a new or reinstalled server.
    """
    with running_as_root(app, "sync enable"):
        here = _this_server(app)
        machine = Machine()
        text = server
        command = ["hamailctl", "sync", "enable", *["--manual"] * manual, peers.own_card(machine)]
        if server and not server.startswith("hamail-sync:"):
            done = programs.run(["ssh", "-T", "--", server, *command], None)
            if done.code or not peers.CARD.search(text := done.stdout):
                hint = "It needs this version of hamail. If root cannot log in there, run: hamailctl sync enable"
                raise SetupError(f"{server} was not set up: {done.last_line}", hint)
        if server:
            card = peers.CARD.search(text)
            if card is None or card["node"] == here.name:
                raise SetupError("that is not another server's card. Copy the whole command that it has printed")
            peers.require_mail_server(here.state.spec, card["node"])
            peers.trust(machine, card, automatic=not manual)
            app.print(f"{here.name} and {card['node']} sync {'when you ask' if manual else 'automatically'}.")
        if text == server:
            app.print(f"Unless you have done so, run this on the other mail server:\n  {' '.join(command)}")
            return
        transfers = [pair.transfer for pair in _compare(app, here, [], {})]
        if transfers and all(transfer.error for transfer in transfers):
            hint = "Check PermitRootLogin in the sshd_config of both servers"
            app.abort(ExitCode.FAILED, "sync is set up, but does not work yet", hint=hint)
        if any(transfer.changes for transfer in transfers):
            app.print("To copy these files, run: hamailctl sync", "yellow")


@sync.command(short_help="End sync on this node.", epilog=format_examples("hamailctl sync disable"))
@pass_app
def disable(app: App) -> None:
    """Stop syncing on this node, delete its key, and no longer trust the keys of the other servers."""
    with running_as_root(app, "sync disable"):
        peers.disable(Machine())
        app.print("Sync is off on this node. Run this command on the other mail servers too.")
