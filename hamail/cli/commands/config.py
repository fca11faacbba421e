"""`hamailctl config` checks, applies and shows the configuration, and compares, edits and restores its revisions.

A new configuration can require restarting or stopping resources, which interrupts mail. `apply`, `edit` and `rollback`
do that only with `--interrupt`, or if the administrator agrees at a terminal. `--yes` alone never allows it.
"""

import difflib
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import click
from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from hamail.admin.configuration import (
    CHANGING_EFFECTS,
    INTERRUPTING_EFFECTS,
    Configuration,
    groups_affected_by,
)
from hamail.admin.orders import StillUnderWay
from hamail.admin.output_files import save_under_random_name
from hamail.admin.procedure.exit_codes import CommandFailed
from hamail.api.client import ControlError, RequestRefused, SurelyNotDone
from hamail.api.messages import GIVEN_CONFIG_LABEL, ConfigCheck, OrderResult
from hamail.cli.app import App, ExitCode
from hamail.cli.commands.fence_agents import offer_fence_agents
from hamail.cli.order_options import OrderOptions
from hamail.cli.order_progress import (
    abort_still_running,
    placeholder_for_unsent_command,
    print_order_json,
    send_order,
    wait_stopped,
)
from hamail.cli.procedures import Terminal
from hamail.cli.views.layout import Table
from hamail.cli.views.text_formatting import format_local_time, join_with_and, pluralize
from hamail.config.change_list import diff as differences
from hamail.config.cluster import parse_cluster
from hamail.config.lint import check_own_agents, warnings
from hamail.config.machine_checks import check_floating_addresses, local_interfaces
from hamail.config.problem import ConfigError
from hamail.config.toml_reader import FILE_BYTES_MAX
from hamail.core.explain.group_status import pending_changes
from hamail.core.model.api_requests import ActivateConfigRequest, ApplyConfigRequest, StartRequest, StopRequest
from hamail.core.model.base import RequestId
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.reason import Reason
from hamail.core.model.state import ConfigRevision
from hamail.core.orders.config_effects import resource_effects
from hamail.core.state.placement_vetoes import maintenance_reason
from hamail.core.wording import render_reason
from hamail.system.text.files import TextError, decode

TIMEOUT_MS = 180_000  # How long to wait for a removed group to stop.
EDITS_MAX = 20  # How often `config edit` opens the editor at most.


class ConfigCheckDocument(Struct, frozen=True, kw_only=True):
    problems: tuple[str, ...]
    warnings: tuple[str, ...]
    # The changes that the checked file would make, or None if the file was not compared with a running cluster.
    changes: tuple[str, ...] | None
    effects: tuple[str, ...] = ()  # How the changes would affect running resources.
    effect_causes: tuple[Reason, ...] = ()  # The entries of `effects` as machine-readable codes.
    unknown: tuple[str, ...] = ()  # The nodes that could not be asked to check the file, and why.
    running: str


class ConfigApplyDocument(Struct, frozen=True, kw_only=True):
    result: str
    revision: int
    request: RequestId | UnsetType = UNSET
    changes: tuple[str, ...] | UnsetType = UNSET
    pending: tuple[str, ...] | UnsetType = UNSET  # The configuration changes that are not in effect yet.


class ConfigDiffDocument(Struct, frozen=True, kw_only=True):
    old: str
    new: str
    text: tuple[str, ...]  # The lines of a unified diff.
    # The differences in words, or None if this version of hamail cannot parse one of the two configurations.
    changes: tuple[str, ...] | None = None


class DiffSide(Struct, frozen=True, kw_only=True):
    """One of the two configurations that `config diff` compares."""

    title: str
    text: str


class ConfigHistoryDocument(Struct, frozen=True, kw_only=True):
    # All stored revisions of the configuration, oldest first. The last revision is in effect.
    revisions: tuple[ConfigRevision, ...]


class ConfigShowDocument(Struct, frozen=True, kw_only=True):
    config: ConfigRevision


def confirm_interruption(question: str, *, yes: bool, interrupt: bool) -> bool:
    """True if --interrupt was given, or the user agrees at a terminal. --yes alone does not agree."""
    if interrupt or yes or not sys.stdin.isatty():
        return interrupt
    try:
        return click.confirm(question, err=True)
    except click.Abort:
        click.echo(err=True)
        return False


def stop_groups_and_apply(app: App, groups: Sequence[str], apply: Callable[[], OrderResult]) -> OrderResult:
    """Stop the groups that the new configuration removes, then call `apply`. If that is refused, restart the groups."""
    stopped = []
    try:
        for group in groups:
            done = app.client.send_order(StopRequest(group=group, reason="it is being removed from the configuration"))
            stopped.append(group)
            wait_stopped(app, done, group, TIMEOUT_MS)
        return apply()
    except (RequestRefused, SurelyNotDone):
        for group in stopped:
            app.client.send_order(StartRequest(group=group, force=True, reason="it was not removed after all"))
            app.print(f"{group} is not removed, and is being started again.", "yellow")
        raise
    # The command has been aborted, for example because a stop took too long. The groups are left as they are.
    except SystemExit:
        start_commands = "; ".join(f"hamailctl start {group}" for group in stopped)
        click.echo(
            f"The configuration was not applied. Run this command again, or undo the stop: {start_commands}", err=True
        )
        raise


def handle_pending_changes(
    app: App, interrupt: bool, reason: str, *, skip: Sequence[str] = (), strict: bool = False
) -> list[str]:
    """Return a description of each change from earlier configuration revisions that is still not in effect.

    With `interrupt`, first put the changes into effect where possible. With `strict`, exit if a change has failed.
    """
    state = app.client.state()
    pending = list[str]()
    for group in sorted(state.spec.groups.keys() - set(skip)):
        why = pending_changes(state, group)
        if why is None:
            continue
        error = f"{group} does not run as configured"
        if interrupt and state.group(group).phase == "active" and not maintenance_reason(state, group):
            order = ActivateConfigRequest(group=group, expected_revision=state.config.revision, reason=reason)
            pending += _wait_for_changes(app, app.client.send_order(order), [group], error)
        elif strict and why.values.get("problem"):
            app.abort(ExitCode.FAILED, error, [render_reason(why)], causes=[why])
        else:
            pending.append(render_reason(why))
    return pending


def _wait_for_changes(app: App, done: OrderResult, groups: Sequence[str], error: str) -> list[str]:
    with _reporting_request(app, done):
        return Configuration(app.client, Terminal(app)).wait_for_changes(done, groups, error)


@contextmanager
def _reporting_request(app: App, done: OrderResult) -> Iterator[None]:
    """If the block's wait for a change fails or is interrupted, exit with the request's id, which allows a retry."""
    try:
        yield
    except StillUnderWay as error:
        abort_still_running(app, done, error.what)
    except KeyboardInterrupt:
        abort_still_running(app, done, "the change")
    except CommandFailed as error:
        app.abort(error.code, error.reason, error.reasons, done.request, error.hint, error.causes)


def check(app: App, file: Path) -> None:
    source = app.read_file(file, FILE_BYTES_MAX)
    try:
        spec = parse_cluster(source, str(file))
    except ConfigError as error:
        _refuse_config(app, file, error.problems)
    if local_problems := check_floating_addresses(spec, local_interfaces()):
        _refuse_config(app, file, local_problems)
    document = ConfigCheckDocument(problems=(), warnings=tuple(warnings(spec)), changes=None, running="")
    try:
        cluster_check = app.client.check_config(source)
        if cluster_check.problems:
            _refuse_config(app, file, cluster_check.problems)
        document = replace(
            document,
            changes=cluster_check.changes,
            effects=cluster_check.effects,
            effect_causes=cluster_check.effect_causes,
        )
        document = replace(document, unknown=cluster_check.unknown, running=f"revision {cluster_check.revision}")
    except ControlError as error:
        if agent_problems := check_own_agents(spec, source, str(file)):
            _refuse_config(app, file, agent_problems)
        document = replace(document, running=error.reason)
    app.print_json(document)
    witnesses = sum(node.witness for node in spec.nodes.values())
    nodes = f"{pluralize(len(spec.nodes), 'node')} ({witnesses} of them witness)"
    rest = f"{pluralize(len(spec.groups), 'group')}, {pluralize(len(spec.fencing), 'fence device')}"
    contents = "a single server" if spec.is_single else f"{nodes}, {rest}"
    app.print(f"{file} is valid: {contents}", "green")
    app.warn(document.warnings)
    if document.changes is None:
        app.print(f"Not compared with a running cluster: {document.running}", "dim")
    else:
        _show_changes(app, cluster_check)


def apply(app: App, options: OrderOptions, file: Path, interrupt: bool) -> None:
    source = app.read_file(file, FILE_BYTES_MAX)
    offer_fence_agents(app, source, yes=options.yes)
    apply_config_text(app, options, source, str(file), interrupt)


def apply_config_text(app: App, options: OrderOptions, source: str, name: str, interrupt: bool) -> None:
    """Apply a configuration on all nodes or on none. `name` is the label for the configuration in messages."""
    client = app.client
    # The configuration revision that this command expects to replace. A retry leaves it None, because the first attempt
    # may already have created a new revision.
    expected: int | None = None
    causes: tuple[Reason, ...] = ()
    restart: list[str] = []
    if not options.request:
        cluster_check = client.check_config(source)
        if cluster_check.problems:
            _refuse_config(app, name, cluster_check.problems)
        if not cluster_check.changes:
            rest = "" if any(group.changes for group in client.state().groups.values()) else ": nothing to do"
            app.print(f"{name} is already applied (revision {cluster_check.revision}){rest}.")
            pending = handle_pending_changes(app, interrupt, options.reason, strict=True)
            app.warn(pending)
            app.print_json(
                ConfigApplyDocument(result="done", changes=(), revision=cluster_check.revision, pending=tuple(pending))
            )
            return
        if cluster_check.refusals:
            error = f"{name} cannot be applied now; nothing was changed"
            app.abort(ExitCode.REFUSED, error, cluster_check.refusals, causes=cluster_check.refusal_causes)
        _refuse_ending_a_far_copy(app, source, name)
        _show_changes(app, cluster_check)
        expected = cluster_check.revision
        causes = cluster_check.effect_causes
        app.confirm("Apply this to the whole cluster?", options.yes)
        restart = _ask_to_interrupt(app, name, causes, options.yes, interrupt)
    else:
        app.confirm_retry(options.request, f"Apply {name} to the whole cluster?", options.yes)
    order = ApplyConfigRequest(source=source, expected_revision=expected)
    done = stop_groups_and_apply(
        app, groups_affected_by(causes, "effect.group_stopped"), lambda: send_order(app, options, order)
    )
    app.print(f"Applied as revision {done.revision}.", "bold green")
    changed = groups_affected_by(causes, *CHANGING_EFFECTS)
    with _reporting_request(app, done):
        pending = Configuration(client, Terminal(app)).activate_and_wait(done, changed, restart, options.reason)
    pending += handle_pending_changes(app, interrupt, options.reason, skip=changed)
    app.warn(pending)
    app.print_json(
        ConfigApplyDocument(result="done", request=done.request, revision=done.revision, pending=tuple(pending))
    )


def _refuse_ending_a_far_copy(app: App, source: str, name: str) -> None:
    """Without its copier, a site would not report the ports that it closes after a takeover, and never open them."""
    copied = [group.name for group in app.client.state().spec.groups.values() if GroupParts(group).far_copy]
    new = parse_cluster(source, name).groups if copied else {}
    for group in copied:
        if group in new and not GroupParts(new[group]).far_copy:
            hint = f"To end that, first run: hamailctl far remove --group {group}"
            app.abort(ExitCode.REFUSED, f"{name} lacks the far copy of {group}; nothing was changed", hint=hint)


def _ask_to_interrupt(app: App, name: str, causes: tuple[Reason, ...], yes: bool, interrupt: bool) -> list[str]:
    """Ask which interruptions are allowed, and return the groups whose resources may be restarted now.

    Exit if the new configuration removes a running group and the user does not allow that group to be stopped.
    """
    removed = groups_affected_by(causes, "effect.group_stopped")
    if removed and not confirm_interruption(f"Stop and remove {join_with_and(removed)}?", yes=yes, interrupt=interrupt):
        remedies = [f"{group} is running: add --interrupt, or first run hamailctl stop {group}" for group in removed]
        app.abort(ExitCode.REFUSED, f"{name} was not applied; nothing was changed", remedies)
    in_maintenance = groups_affected_by(causes, "effect.after_maintenance")
    restart = []
    for group in groups_affected_by(causes, *INTERRUPTING_EFFECTS):
        question = f"Restart or stop these resources of {group} now? If not, they keep running as they are"
        if group not in in_maintenance and confirm_interruption(question, yes=yes, interrupt=interrupt):
            restart.append(group)
    return restart


def show(app: App, number: int | None) -> None:
    revision = app.client.config().config
    if number is not None:
        revisions = app.client.revisions().revisions
        earlier_revision = next((candidate for candidate in revisions if candidate.revision == number), None)
        if earlier_revision is None:
            app.abort(
                ExitCode.REFUSED, f"revision {number} is not kept", ["hamailctl config history lists those that are"]
            )
        revision = earlier_revision
    if app.json:
        app.print_json(ConfigShowDocument(config=revision))
        return
    if not revision.revision:
        hint = "it needs a majority of the nodes after it has started: hamailctl status"
        app.abort(ExitCode.FAILED, "this node has not loaded the cluster's configuration yet", [hint])
    click.echo(revision.source, nl=not revision.source.endswith("\n"))


def _refuse_config(app: App, file: Path | str, problems: Iterable[object]) -> None:
    messages = [str(problem).replace(GIVEN_CONFIG_LABEL, str(file), 1) for problem in problems]
    app.abort(ExitCode.REFUSED, f"{file} cannot be used; nothing was changed", messages)


def _show_changes(app: App, cluster_check: ConfigCheck) -> None:
    against = f"against revision {cluster_check.revision}"
    app.print(f"Changes {against}:" if cluster_check.changes else f"No changes {against}.")
    app.time_converter.exempt(*cluster_check.changes)
    for change in cluster_check.changes:
        app.print(f"  {change}")
    if cluster_check.effects:
        app.print("Effects:")
    for effect, cause in zip(cluster_check.effects, cluster_check.effect_causes, strict=True):
        is_risky = cause.values.get("less_safe") or cause.code in INTERRUPTING_EFFECTS
        app.print(f"  {effect}", "yellow" if is_risky else "")
    app.warn(cluster_check.unknown)


def activate(app: App, options: OrderOptions, group: str) -> None:
    state = app.client.state()
    changes = state.group(group).changes
    if group in state.spec.groups and changes is None and not options.request:
        print_order_json(app, placeholder_for_unsent_command(state.config.index))
        app.print(f"No changes to {group} are pending.")
        return
    if changes is not None and not options.request:
        for effect in resource_effects(state, group, state.spec.groups[group]):
            app.print(f"  {render_reason(effect)}")
        app.confirm("Do this now?", options.yes)
    elif changes is not None:
        app.confirm_retry(options.request, f"Apply the pending changes to {group} now?", options.yes)
    revision = None if options.request else state.config.revision
    done = send_order(app, options, ActivateConfigRequest(group=group, expected_revision=revision))
    if pending := _wait_for_changes(app, done, [group], f"not all changes to {group} could be applied"):
        app.abort(ExitCode.FAILED, f"not all changes to {group} could be applied", pending, done.request)
    print_order_json(app, done)
    app.print(f"{group} runs as configured.", "bold green")


def diff(app: App, old: str | None, new: str | None) -> None:
    revisions = app.client.revisions().revisions
    if old is None:
        if len(revisions) < 2:
            app.abort(
                ExitCode.REFUSED, "there is no earlier revision", ["nothing has changed since the cluster was created"]
            )
        before = _revision_as_side(revisions[-2])
        after = _revision_as_side(revisions[-1])
    elif new is not None:
        before = _load_diff_side(app, revisions, old)
        after = _load_diff_side(app, revisions, new)
    elif old.isdigit():
        before = _load_diff_side(app, revisions, old)
        after = _revision_as_side(revisions[-1])
    else:
        before = _revision_as_side(revisions[-1])
        after = _load_diff_side(app, revisions, old)
    old_lines = before.text.splitlines()
    new_lines = after.text.splitlines()
    lines = list(difflib.unified_diff(old_lines, new_lines, before.title, after.title, lineterm=""))
    changes = _describe_changes(before.text, after.text)
    app.print_json(ConfigDiffDocument(old=before.title, new=after.title, text=tuple(lines), changes=changes))
    app.time_converter.exempt(*lines, *(changes or ()))
    for line in lines:
        app.print(line, {"+": "green", "-": "red", "@": "cyan"}.get(line[:1], ""))
    app.print("" if lines else f"{before.title} and {after.title} are the same.")
    for change in changes or ():
        app.print(f"  {change}")
    if lines and changes == ():
        app.print("Only comments and order differ: nothing would change.", "dim")


def history(app: App) -> None:
    kept = app.client.revisions().revisions
    app.print_json(ConfigHistoryDocument(revisions=kept))
    table = Table("revision", "applied", "by", "reason", wrapped=(2, 3))
    for revision in kept:
        here = " (in effect)" if revision is kept[-1] else ""
        table.add_row(
            f"{revision.revision}{here}",
            format_local_time(revision.applied_at_ms),
            revision.actor,
            render_reason(revision.reason),
        )
    app.print_blocks(table)
    app.print("To show one: hamailctl config show --revision N. To go back to it: hamailctl config rollback N", "dim")


def rollback(app: App, options: OrderOptions, revision: int | None, interrupt: bool) -> None:
    kept = app.client.revisions().revisions
    if revision is None and len(kept) < 2:
        app.abort(
            ExitCode.REFUSED, "there is no earlier revision to go back to", ["hamailctl config history lists them"]
        )
    target_revision = kept[-2] if revision is None else _find_revision(app, kept, revision)
    options = replace(options, reason=options.reason or f"back to revision {target_revision.revision}")
    apply_config_text(app, options, target_revision.source, f"revision {target_revision.revision}", interrupt)


def edit(app: App, options: OrderOptions, interrupt: bool) -> None:
    source = app.client.config().config.source
    saved = source.encode()
    for _ in range(EDITS_MAX):
        edited = click.edit(saved, extension=".toml", require_save=True)
        if edited is None or edited == source.encode():
            app.print("Nothing was changed.")
            if app.json:
                app.print_json(
                    ConfigApplyDocument(result="done", changes=(), revision=app.client.config().config.revision)
                )
            return
        saved = edited
        try:
            text = decode(saved)
            offer_fence_agents(app, text, yes=options.yes)
            problems = app.client.check_config(text).problems
        except TextError as error:
            problems = (f"your version {error}",)
        if not problems:
            apply_config_text(app, options, text, "your version", interrupt)
            return
        for problem in problems:
            click.echo(f"  - {problem}", err=True)
        if options.yes or not click.confirm("Edit again?", default=True, err=True):
            break
    reasons = []
    try:
        copy = save_under_random_name(saved, prefix="cluster-", suffix=".toml.edited")
        reasons.append(f"your version is saved in {copy}")
    except OSError as error:
        reasons.append(f"your version could not be saved: {error.strerror}")
    app.abort(ExitCode.REFUSED, "the configuration has problems; nothing was changed", reasons)


def _describe_changes(old: str, new: str) -> tuple[str, ...] | None:
    """Describe the changes between two configurations. Return None if this version cannot parse one of them."""
    try:
        return tuple(differences(parse_cluster(old, "old"), parse_cluster(new, "new")))
    except ConfigError:
        return None


def _revision_as_side(revision: ConfigRevision) -> DiffSide:
    return DiffSide(title=f"revision {revision.revision}", text=revision.source)


def _load_diff_side(app: App, kept: tuple[ConfigRevision, ...], word: str) -> DiffSide:
    """Load the configuration that `word` names, which is the number of a revision or a file."""
    if word.isdigit():
        return _revision_as_side(_find_revision(app, kept, int(word)))
    return DiffSide(title=word, text=app.read_file(Path(word), FILE_BYTES_MAX))


def _find_revision(app: App, kept: tuple[ConfigRevision, ...], number: int) -> ConfigRevision:
    match = next((revision for revision in kept if revision.revision == number), None)
    if match is None:
        numbers = f"{kept[0].revision} to {kept[-1].revision}"
        app.abort(
            ExitCode.REFUSED,
            f"revision {number} is not kept",
            [f"revisions {numbers} are kept: hamailctl config history"],
        )
    return match
