"""Runs a procedure, and owns its lock, its question, the dry run, progress, signals and the exit code.

Before the first change, an error is a refusal. After it, the command ends with 1 and names the command that finishes
the work, unless the procedure has undone all its changes.
"""

import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from hamail.admin.procedure import worker
from hamail.admin.procedure.exit_codes import CANCELLED, NOBODY_ANSWERED, CommandFailed, ExitCode, exit_code_of
from hamail.admin.procedure.model import Console, Context, Plan, Procedure, Result, Step
from hamail.core.model.unfinished_work import UnfinishedWork
from hamail.system import locks, work_records
from hamail.system.errors import HamailError, SetupError
from hamail.system.programs import ProgramError

RUN = Path("/run/hamail-work")
LOCK_WAIT_S = 10.0

MakeProcedure = Callable[[Context], Procedure[Result]]


def dry_run(procedure: Procedure[Any]) -> Plan:
    """Check, and show the plan. This takes no lock, so it never waits."""
    with procedure.resources, errors_as_refusals():
        plan = procedure.check()
    show_plan(plan, procedure.console)
    return plan


def run(make: MakeProcedure[Result], context: Context, *, yes: bool) -> Result:
    """Run a procedure to its end, or follow it if it is running already. Raises HamailError."""
    procedure = make(context)
    log = RUN / f"{procedure.lock_name}.log"
    with errors_as_refusals(), process_settings():
        if procedure.detached and worker.is_at_work(log, procedure):
            context.console.say(f"{procedure.command} is running already. Its progress follows.", "bold")
            return worker.follow(log, procedure)
        if procedure.reports_unseen_result and worker.has_unseen_result(log, procedure):
            context.console.say(f"{procedure.command} has finished in the background. This was its output.", "bold")
            context.console.say("Nothing new is begun now. For that, run the command once more.")
            return worker.follow(log, procedure)
        with ExitStack() as lock:
            _take_lock(procedure, lock)
            if not procedure.detached:
                return carry_out(procedure, yes=yes)

            def work(console: worker.WorkerConsole) -> Result:
                return carry_out(make(replace(context, console=console)), yes=yes, before_step=console.before_step)

            return worker.run(log, procedure, work, lock)


def carry_out(
    procedure: Procedure[Result], *, yes: bool, before_step: Callable[[Step], None] = lambda _: None
) -> Result:
    """Check, ask, and run the steps in this process. The caller has the lock."""
    with procedure.resources:
        with errors_as_refusals():
            plan = procedure.check()
            show_plan(plan, procedure.console)
            if plan.steps:
                procedure.confirm(yes=yes)
            if plan.steps and plan.question and not yes:
                require_yes(procedure.console, plan.question)
        _run_steps(procedure, plan, before_step)
        try:
            result = procedure.result()
        except OSError as error:
            reason = f"the work is done, but its result cannot be read: {_as_hamail_error(error).reason}"
            raise CommandFailed(ExitCode.FAILED, reason) from None
        _clean_up(procedure)
        return result


def _clean_up(procedure: Procedure[Any]) -> None:
    """Close the procedure's resources. An error is only a warning, because it must not hide the finished work."""
    try:
        procedure.resources.close()
    except OSError as error:
        procedure.console.warn(f"The work is done, but cleaning up has failed: {_as_hamail_error(error).reason}")


def require_yes(console: Console, question: str) -> None:
    answer = console.confirm(question)
    if answer is None:
        raise CommandFailed(ExitCode.USAGE, NOBODY_ANSWERED)
    if not answer:
        raise CommandFailed(ExitCode.NOT_DONE, CANCELLED)


def _take_lock(procedure: Procedure[Any], stack: ExitStack) -> None:
    if not procedure.lock_name:
        return

    def waiting(holder: str) -> None:
        procedure.console.progress(f"Waiting for {holder}")

    RUN.mkdir(0o700, exist_ok=True)
    stack.enter_context(locks.locked(RUN / f"{procedure.lock_name}.lock", wait_s=LOCK_WAIT_S, waiting=waiting))


def show_plan(plan: Plan, console: Console) -> None:
    console.progress("")
    if plan.heading:
        console.say(plan.heading, "bold")
    for action in plan.actions:
        console.say(f"  - {action}")
    for warning in plan.warnings:
        console.warn(warning)


def _run_steps(procedure: Procedure[Any], plan: Plan, before_step: Callable[[Step], None]) -> None:
    """Run the plan's steps, and record the work as unfinished from the first step of no return until the end.

    After an error, try to undo the changes. Raises CommandFailed.
    """
    # An earlier run may have left a record. Undoing this run's changes does not finish that work.
    continues_work = any(work.procedure == procedure.name for work in work_records.read_all())
    has_changed = False
    is_recorded = False
    with ExitStack() as record:
        for step in plan.steps:
            try:
                before_step(step)
                if step.no_return and not is_recorded:
                    # Tell hamaild about the record twice: now that it is written, and when this block is left.
                    record.callback(procedure.context.report_work)
                    record.enter_context(work_records.running(_as_work(procedure)))
                    procedure.context.report_work()
                    is_recorded = True
                has_changed = has_changed or step.changes
                procedure.console.progress(step.name)
                step.run()
            except (HamailError, OSError, KeyboardInterrupt) as error:
                procedure.console.progress("")
                if has_changed and not _undo(procedure):
                    raise _unfinished(procedure, step.name, error) from None
                # Nothing was changed, or all of it was undone, so this run leaves no unfinished work.
                if not continues_work:
                    work_records.forget(procedure.name, procedure.group)
                raise _refusal(error) from None
        procedure.console.progress("")
        try:
            work_records.forget(procedure.name, procedure.group)
        except OSError as error:
            raise _unfinished(procedure, "Removing the record of the work", error) from None


def _as_work(procedure: Procedure[Any]) -> UnfinishedWork:
    now_ms = int(time.time() * 1000)
    return UnfinishedWork(procedure=procedure.name, command=procedure.command, group=procedure.group, since_ms=now_ms)


def _undo(procedure: Procedure[Any]) -> bool:
    try:
        return procedure.undo()
    except (HamailError, OSError) as error:
        procedure.console.warn(f"The changes could not be undone: {_as_hamail_error(error).reason}")
        return False


def _unfinished(procedure: Procedure[Any], step_name: str, error: BaseException) -> CommandFailed:
    cause = _as_hamail_error(error)
    detail = ". ".join(filter(None, (f"{step_name}: {cause.reason}", cause.hint)))
    return CommandFailed(
        ExitCode.FAILED,
        f"{procedure.title} is unfinished",
        hint=f"To finish it: {procedure.command}",
        reasons=(detail, *getattr(cause, "reasons", ())),
        causes=getattr(cause, "causes", ()),
    )


def _refusal(error: BaseException) -> CommandFailed:
    cause = _as_hamail_error(error)
    reasons = getattr(cause, "reasons", ())
    return CommandFailed(exit_code_of(cause), cause.reason, cause.hint, reasons, getattr(cause, "causes", ()))


def _as_hamail_error(error: BaseException) -> HamailError:
    if isinstance(error, OSError):
        return SetupError(f"{error.filename}: {error.strerror}" if error.filename else str(error))
    if isinstance(error, ProgramError):
        return SetupError(error.reason, error.hint)
    if isinstance(error, HamailError):
        return error
    return HamailError("it was interrupted")


@contextmanager
def errors_as_refusals() -> Iterator[None]:
    """Turn an OSError or ProgramError in the block into a CommandFailed with the exit code REFUSED."""
    try:
        yield
    except (OSError, ProgramError) as error:
        raise _refusal(error) from None


@contextmanager
def process_settings() -> Iterator[None]:
    """Set the usual umask, and treat a hang-up and SIGTERM like Ctrl-C, unless the caller ignores them."""
    signals = [number for number in (signal.SIGHUP, signal.SIGTERM) if signal.getsignal(number) != signal.SIG_IGN]
    old_handlers = {number: signal.signal(number, signal.default_int_handler) for number in signals}
    old_umask = os.umask(0o022)
    try:
        yield
    finally:
        os.umask(old_umask)
        for number, handler in old_handlers.items():
            signal.signal(number, handler)
