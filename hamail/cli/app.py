"""Provide what every hamailctl command needs: a client for hamaild, output, confirmations and exit codes."""

import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import IO, Any, NoReturn

import click
import msgspec
from msgspec import Struct

from hamail.admin.procedure.exit_codes import CANCELLED, NOBODY_ANSWERED, exit_code_of
from hamail.admin.procedure.exit_codes import ExitCode as ExitCode  # noqa: PLC0414 - Commands import it from here.
from hamail.api.client import ControlClient, ControlError, OutcomeUnknown
from hamail.cli import waiting
from hamail.cli.option_values import asks_for_nagios
from hamail.cli.views import layout
from hamail.cli.views.text_formatting import LocalTimeConverter
from hamail.core.model.base import RequestId
from hamail.core.model.reason import Reason
from hamail.core.model.state import ClusterState
from hamail.system.errors import HamailError
from hamail.system.text.files import TextError, read_text
from hamail.system.text.names import clean_one_line, did_you_mean
from hamail.system.text.shell import shell_words

JSON_SCHEMA = 1  # The schema version that --json output reports for a document that has no `schema` field.
# How long to wait for the cluster's state, which hamailctl needs to convert the times in messages to local time.
STATE_TIMEOUT_MS = 2000


class ErrorDocument(Struct, frozen=True, kw_only=True):
    """With --json, a command that fails prints this document."""

    error: str
    reasons: tuple[str, ...]
    causes: tuple[Reason, ...] = ()  # The `reasons` in machine-readable form, where such a form exists.
    request: RequestId
    exit_code: int


class App:
    """An App holds the state of one run of hamailctl, and prints its output as text or JSON."""

    def __init__(self, socket: str, argv: Sequence[str] = ()) -> None:
        """`argv` is the command line without the name of the program."""
        self.socket = socket
        self.argv = argv
        self.json = False
        # True if the command changes something. Such a command continues even if its output is closed.
        self.is_mutating = False
        # True while the terminal's last line is a progress line, which must be erased before anything else is printed.
        self.progress_shown = False
        self.has_declined = False  # True if the last question was answered with no.
        self.time_converter = LocalTimeConverter(self.fetch_state)

    def fetch_state(self) -> ClusterState | None:
        """Return the cluster's state, or None if hamaild does not answer promptly."""
        try:
            return ControlClient(self.socket, STATE_TIMEOUT_MS).state()
        except ControlError:
            return None

    def read_file(self, file: Path, bytes_max: int) -> str:
        """Return the text of a file, or exit with a usage error if the file cannot be read."""
        with self.abort_on(ExitCode.USAGE, TextError):
            return read_text(file, bytes_max)

    def require_one_line(self, what: str, text: str, characters_max: int) -> str:
        """Return the user's text without outer spaces. Exit unless it is a single, non-empty line."""
        with self.abort_on(ExitCode.USAGE, ValueError, prefix=f"{what}: "):
            line = clean_one_line(text, characters_max).strip()
        if not line:
            self.abort(ExitCode.USAGE, f"{what}: is empty; give one line of text")
        return line

    @property
    def client(self) -> ControlClient:
        return ControlClient(self.socket, waiting_for=self.waiting_for)

    def waiting_for(self, what: str) -> AbstractContextManager[None]:
        """Show what the command waits for if the block takes long. With --json, show nothing."""
        return nullcontext() if self.json else waiting.show_wait(what)

    def print(self, text: str = "", style: str = "") -> None:
        """Print one line of text, without wrapping it, so that it can be copied. With --json, print nothing."""
        if not self.json:
            self.write(layout.render_unwrapped(self.time_converter.convert(text), style))

    def warn(self, warnings: Iterable[str]) -> None:
        for warning in warnings:
            self.print(f"! {warning}", "yellow")

    def warn_if_outdated(self, quorum: bool) -> None:
        self.warn(() if quorum else ["This node cannot reach a majority, so this may be outdated."])

    def print_blocks(self, *blocks: layout.Block) -> None:
        """Print text and tables, fitted to the width of the screen. With --json, print nothing."""
        if not self.json:
            self.write(layout.render_for_stdout(blocks, self.time_converter.convert))

    def print_json(self, document: Struct, name: str = "") -> None:
        """With --json, print the document. `name` names the document's schema, and defaults to the command's name."""
        if self.json:
            self.write(msgspec.json.format(msgspec.json.encode(_with_schema(document, name)), indent=2).decode())

    def write(self, text: str) -> None:
        """Print text that is already formatted, and keep its colour codes."""
        try:
            click.echo(layout.ERASE_LINE + text if self.progress_shown else text, color=True)
        except BrokenPipeError:
            self.handle_broken_pipe()

    def print_json_line(self, document: Struct) -> None:
        """Print a JSON document on a single line and flush it, for commands that stream their output."""
        click.echo(msgspec.json.encode(_with_schema(document, "")).decode())
        sys.stdout.flush()

    def handle_broken_pipe(self) -> None:
        """Handle a closed output pipe. A command that changes something continues, and other commands exit silently."""
        redirect_to_devnull(sys.stdout)
        if not self.is_mutating:
            raise SystemExit(int(ExitCode.FAILED))
        try:
            click.echo("hamailctl: the output was closed; the command is carried out anyway", err=True)
        except BrokenPipeError:
            redirect_to_devnull(sys.stderr)

    def abort(
        self,
        code: ExitCode,
        error: str,
        reasons: Sequence[str] = (),
        request: str = "",
        hint: str = "",
        causes: Sequence[Reason] = (),
    ) -> NoReturn:
        """Print what went wrong, why and what to do, and exit."""
        if asks_for_nagios(self.argv):
            raise click.ClickException("; ".join((error, *reasons)))  # The root command reports it as UNKNOWN.
        if self.json:
            body = ErrorDocument(
                error=error, reasons=tuple(reasons), causes=tuple(causes), request=request, exit_code=code.value
            )
            self.print_json(body, "error")
        else:
            self.time_converter.exempt(*self.argv)
            click.echo(click.style(f"hamailctl: {self.time_converter.convert(error)}", fg="red", bold=True), err=True)
            for reason in reasons:
                click.echo(f"  - {self.time_converter.convert(reason)}", err=True)
            if hint:
                click.echo(hint, err=True)
        raise SystemExit(int(code))

    def abort_with_error(self, error: HamailError) -> NoReturn:
        """End the command because of an unhandled error. Print the error's message and hint, and use its exit code."""
        code = exit_code_of(error)
        if isinstance(error, OutcomeUnknown):
            hint = (
                f"It may or may not take effect (request {error.request}). See what happened: hamailctl status\n"
                f"Retry safely: {retry_command_line(self, error.request)}"
            )
            self.abort(code, f"outcome unknown: {error.reason}", error.reasons, error.request, hint)
        if isinstance(error, ControlError):
            self.abort(code, error.reason, error.reasons, error.request, error.hint, error.causes)
        reasons = getattr(error, "reasons", ())
        self.abort(code, error.reason, reasons, hint=error.hint, causes=getattr(error, "causes", ()))

    @contextmanager
    def abort_on(self, code: ExitCode, *errors: type[Exception], prefix: str = "", hint: str = "") -> Iterator[None]:
        """Exit with `code` if the block raises one of `errors`. `prefix` is printed before the error's message."""
        try:
            yield
        except errors as error:
            self.abort(code, f"{prefix}{error}", hint=hint)

    @contextmanager
    def abort_on_file_error(
        self, file: Path | None, code: ExitCode = ExitCode.USAGE, suffix: str = ""
    ) -> Iterator[None]:
        """End the command if the block cannot read or write a file that the user has named."""
        try:
            yield
        except OSError as error:
            self.abort(code, f"{file}: {error.strerror or error}{suffix}")

    def require_known(self, kind: str, name: str, known: Sequence[str]) -> None:
        """Refuse the command unless `name` is among the `known` names of nodes, groups or channels."""
        if name not in known:
            self.abort(
                ExitCode.REFUSED,
                f"no {kind} '{name}' in this cluster{did_you_mean(name, known)}; {kind}s: {', '.join(known)}",
            )

    def ask_yes_or_no(self, question: str) -> bool | None:
        """Ask a question, and return True for yes, False for no, and None if nobody answers."""
        try:
            self.has_declined = not click.confirm(self.time_converter.convert(question), err=True)
        except click.Abort:
            click.echo(err=True)
            return None
        return not self.has_declined

    def confirm(self, question: str, yes: bool) -> None:
        """Exit unless `yes` (the option --yes) is set, or the user answers the question with yes."""
        agreed = yes or self.ask_yes_or_no(question)
        if agreed is None:
            self.abort(ExitCode.USAGE, NOBODY_ANSWERED)
        if not agreed:
            self.abort(ExitCode.NOT_DONE, CANCELLED)

    def confirm_retry(self, request: str, question: str, yes: bool) -> None:
        """Ask for confirmation if the user retries a request whose id the cluster does not know.

        The cluster would run such a retry as a new command.
        """
        if yes or self.json or not sys.stdin.isatty():
            return
        if all(known != request for known, _, _ in self.client.state().requests):
            self.confirm(f"The cluster has no record of request {request}. {question}", yes)


def ask_node_name(question: str = "Type its name to confirm that") -> str:
    """Ask the user to type a node's name to confirm that the node is off. Return "" if nobody answers."""
    try:
        return str(click.prompt(question, default="", show_default=False, err=True))
    except click.Abort:
        click.echo(err=True)
        return ""


def redirect_to_devnull(stream: IO[str]) -> None:
    """Point a stream with a broken pipe at /dev/null, so that Python's final flush cannot fail at exit."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


def _with_schema(document: Struct, name: str) -> dict[str, Any]:
    """Return the document as a dict whose first key is its schema, such as "hamail/config-show/1".

    Fields may be added at any time. The schema's number increases when a field changes its meaning or is removed.
    """
    context = click.get_current_context(silent=True)
    words = context.command_path.split()[1:] if context is not None else []
    body = {**msgspec.to_builtins(document)}
    declared = body.pop("schema", JSON_SCHEMA)
    version = declared if isinstance(declared, int) else JSON_SCHEMA
    schema = declared if isinstance(declared, str) else f"hamail/{name or '-'.join(words)}/{version}"
    return {"schema": schema, **body}


def retry_command_line(app: App, request: str) -> str:
    """Return the current command line with the option `--request` added, so that the user can run it as a retry."""
    words: list[str] = []
    is_request_id = False
    for word in app.argv:
        if is_request_id or word == "--request":
            is_request_id = word == "--request"
        elif not word.startswith("--request="):
            words.append(word)
    return shell_words("hamailctl", *words, "--request", request)
