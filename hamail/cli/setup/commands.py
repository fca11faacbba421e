"""`hamailctl init` and `join` turn a bare machine into a node. They run as root, and need no running hamaild."""

import contextlib
import dataclasses
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import click
from msgspec.structs import replace

from hamail.admin import node_provisioning
from hamail.admin.procedure.context import require_root
from hamail.admin.procedure.exit_codes import CommandFailed
from hamail.admin.procedure.model import Context
from hamail.admin.setup import answer_file
from hamail.admin.setup.building.build import RECORD as BUILD_RECORD
from hamail.admin.setup.migration.progress_record import RecordStore
from hamail.admin.setup.new_node.cancel import CancelInit
from hamail.admin.setup.new_node.choices import SetupChoices
from hamail.admin.setup.new_node.first_node import Init
from hamail.admin.setup.new_node.further_node import Join, JoinOptions
from hamail.admin.setup.new_node.results import InitDocument
from hamail.admin.setup.new_node.unattended import InitFromFile, JoinFromFile, LoadedFile
from hamail.admin.setup.single.plan import SingleAnswers
from hamail.admin.setup.single.procedure import InitSingle
from hamail.cli.app import App, ExitCode
from hamail.cli.commands.join_tokens import read_token_or_abort
from hamail.cli.procedures import SomeProcedure, run_procedure, show_plan
from hamail.cli.root_command_helpers import abort_on_bad_config
from hamail.cli.setup import conclusions
from hamail.cli.setup.init_questions import NoSecondServer
from hamail.cli.setup.terminal import SetupTerminal
from hamail.pki.enrolment.tokens import Token
from hamail.system import work_records
from hamail.system.errors import SetupError


def init(
    app: App,
    /,
    *,
    template: str,
    single: bool,
    cancel: bool,
    answers: Path | None,
    check: bool,
    print_answers: bool,
    dry_run: bool,
    yes: bool,
    **given: Any,
) -> None:
    if print_answers:
        _refuse_other_options(app, "--print-answers", ("print_answers",))
        click.echo(answer_file.TEMPLATE, nl=False)
        return
    if answers is not None:
        _refuse_other_options(app, "--answers", ("answers", "check", "json", "yes", "dry_run"))
        _init_from_file(app, _load_answer_file(app, answers, for_init=True), check=check, dry_run=dry_run)
        return
    if check:
        app.abort(ExitCode.USAGE, "--check needs --answers FILE")
    if single:
        _refuse_other_options(
            app, "--single", ("single", "cluster", "nodes", "detection", "test_to", "json", "yes", "dry_run")
        )
    require_root("init")
    choices = _take_choices(app, given, yes=yes)
    if cancel:
        _cancel_init(app, choices, dry_run=dry_run, yes=yes)
        return
    node = given["nodes"][0].partition("=")[0] if single and given["nodes"] else ""
    alone = SingleAnswers(cluster=given["cluster"], node=node, detection_ms=given["detection"] or 0)
    if not single:
        make = _at_terminal(app, lambda context, terminal: Init(context, choices, terminal, given), yes=yes)
        try:
            if dry_run:
                app.print_json(show_plan(app, make).preview())
            else:
                conclusions.print_setup_result(app, run_procedure(app, make, yes=yes))
        except NoSecondServer as answer:
            alone = replace(alone, cluster=answer.cluster, node=answer.node)
        else:
            return
    _init_single(app, choices, alone, dry_run=dry_run, yes=yes)


def _init_single(app: App, choices: SetupChoices, answers: SingleAnswers, *, dry_run: bool, yes: bool) -> None:
    make = _at_terminal(app, lambda context, terminal: InitSingle(context, choices, terminal, answers), yes=yes)
    if dry_run:
        app.print_json(show_plan(app, make).preview())
    else:
        conclusions.print_single_result(app, run_procedure(app, make, yes=yes))


def _cancel_init(app: App, choices: SetupChoices, *, dry_run: bool, yes: bool) -> None:
    make = _at_terminal(app, lambda context, terminal: CancelInit(context, choices, terminal), yes=yes)
    if dry_run:
        node = show_plan(app, make).node
        app.print_json(InitDocument(result="planned", changed=False, node=node, join={}, problems=(), configuration=""))
    else:
        conclusions.print_cancel_result(app, run_procedure(app, make, yes=yes))


def _init_from_file(app: App, file: LoadedFile, *, check: bool, dry_run: bool) -> None:
    if check:
        conclusions.print_checked_file(app, file)
        return

    def build(context: Context, terminal: SetupTerminal) -> InitFromFile:
        return InitFromFile(context, terminal, file, json=app.json)

    require_root("init")
    _run_unattended(app, _at_terminal(app, build, yes=True), file, dry_run=dry_run)


def join(app: App, /, *, token: str | None, answers: Path | None, dry_run: bool, yes: bool, **given: Any) -> None:
    if answers is not None:
        _refuse_other_options(app, "--answers", ("answers", "token", "node", "json", "yes", "dry_run"))
        _join_from_file(app, answers, token, given["node"], dry_run=dry_run)
        return
    if token is None and not _is_setup_unfinished():
        raise click.UsageError("Missing argument 'TOKEN'.")
    require_root("join")
    choices = _take_choices(app, given, yes=yes)
    decoded = None if token is None else read_token_or_abort(app, token)
    options = JoinOptions(
        read_token=lambda: decoded,
        node=given["node"],
        addresses=given["addresses"],
        witness=given["witness"],
        device=given["device"],
        meta_device=given["meta_device"],
        site=given["site"],
        public_address=" ".join(given["public"]),
        build=given["build"],
        details=dry_run,
    )
    make = _at_terminal(app, lambda context, terminal: Join(context, choices, terminal, options), yes=yes)
    if dry_run:
        app.print_json(show_plan(app, make).preview())
    else:
        conclusions.print_setup_result(app, run_procedure(app, make, yes=yes))


def _is_setup_unfinished() -> bool:
    if any(work.procedure == Join.name for work in work_records.read_all()):
        return True
    try:
        etc = node_provisioning.FileLayout().etc
        return RecordStore(etc).path.exists() or (etc / BUILD_RECORD).exists()
    except PermissionError:
        return False


def _join_from_file(app: App, path: Path, argument: str | None, node: str, *, dry_run: bool) -> None:
    if argument not in (None, "-"):
        why = "every user of this machine can see arguments, so with --answers the token must not be one"
        app.abort(ExitCode.USAGE, why, hint="Give it on standard input, with - in its place, or set token_file")
    file = _load_answer_file(app, path, for_init=False)

    def read_piped_token() -> Token | None:
        is_piped = argument == "-" and not sys.stdin.isatty()
        return read_token_or_abort(app, "-") if is_piped else None

    def build(context: Context, terminal: SetupTerminal) -> JoinFromFile:
        return JoinFromFile(context, terminal, file, node=node, read_piped_token=read_piped_token, json=app.json)

    require_root("join")
    _run_unattended(app, _at_terminal(app, build, yes=True), file, dry_run=dry_run)


def _take_choices(app: App, given: dict[str, Any], *, yes: bool) -> SetupChoices:
    """Move the options that are fields of SetupChoices out of `given`, and return them.

    These options control how the set-up runs. The remaining ones describe the cluster.
    """
    chosen = {name: given.pop(name) for name in SetupChoices.__struct_fields__ if name in given}
    interactive = not yes and not app.json and sys.stdin.isatty()
    return SetupChoices(interactive=interactive, json=app.json, **chosen)


def _at_terminal(
    app: App, build: Callable[[Context, SetupTerminal], SomeProcedure], *, yes: bool
) -> Callable[[Context], SomeProcedure]:
    """Return a factory that builds the procedure with a SetupTerminal as its console."""

    def make(context: Context) -> SomeProcedure:
        terminal = SetupTerminal(app, context, yes=yes)
        return build(dataclasses.replace(context, console=terminal), terminal)

    return make


def _refuse_other_options(app: App, option: str, allowed: tuple[str, ...]) -> None:
    """End with a usage error if the command line has a parameter that is not in `allowed`."""
    context = click.get_current_context()
    for other in context.command.params:
        source = context.get_parameter_source(other.name or "")
        if other.name not in allowed and source is click.core.ParameterSource.COMMANDLINE:
            app.abort(ExitCode.USAGE, f"{other.opts[0]} cannot be combined with {option}; nothing was changed")


def _load_answer_file(app: App, path: Path, *, for_init: bool) -> LoadedFile:
    hint = "Every key, with comments: hamailctl init --print-answers"
    with abort_on_bad_config(app, f"{path} cannot be used; nothing was changed", hint=hint, code=ExitCode.USAGE):
        answers, problems = answer_file.load(path, for_init=for_init)
    return LoadedFile(path=path, answers=answers, problems=problems)


def _run_unattended(
    app: App, make: Callable[[Context], InitFromFile | JoinFromFile], file: LoadedFile, *, dry_run: bool
) -> None:
    with _hints_among_json_reasons(app):
        if dry_run:
            app.print_json(show_plan(app, make).preview())
        else:
            conclusions.print_unattended_result(app, run_procedure(app, make, yes=True), file)


@contextlib.contextmanager
def _hints_among_json_reasons(app: App) -> Iterator[None]:
    """With --json, add the hint of an error in the block to that error's reasons.

    The JSON output has no field for a hint, and nobody watches the terminal in an unattended run.
    """
    try:
        yield
    except (SetupError, CommandFailed) as error:
        if app.json and error.hint:
            error.reasons += (error.hint,)
        raise
