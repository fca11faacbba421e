"""Finds out why a running Dovecot refuses logins or answers late."""

from dataclasses import dataclass
from pathlib import Path

from hamail.ocf import clues
from hamail.ocf.codes import Code, Failure
from hamail.ocf.commands import named_values, need, run
from hamail.ocf.deadline import run_with_deadline
from hamail.ocf.process import Process
from hamail.ocf.search import NOTHING, Found, first
from hamail.ocf.space import full_disk, space_of

ASK_S = 3.0
LOGIN_PROGRAMS = frozenset({"imap-login", "pop3-login", "managesieve-login", "submission-login"})
NOBODY = "hamail-check"
TEMPORARY = 75  # EX_TEMPFAIL
DEFAULT_MAX = 100


@dataclass(frozen=True)
class Instance:
    config: str
    store: str  # a folder on the mail store, "": not known
    processes: tuple[Process, ...]
    greeter: str = "imap-login"  # the program whose greeting is checked


def trouble(instance: Instance, seconds: float) -> Found:
    """Why it answers late or not at all."""
    searches = (
        lambda: _full(instance),
        lambda: _used_up(instance),
        full_disk,
        lambda: _lookup_trouble(instance),
        lambda: clues.explained(clues.errors_of_dovecot(need("doveadm"), instance.config)),
    )
    return first(searches, seconds)


def hidden_trouble(instance: Instance, seconds: float) -> Found:
    """What its greeting does not show."""
    return first((full_disk, lambda: _lookup_trouble(instance)), seconds)


def refuse_unfit(instance: Instance, answer: str, seconds: float) -> None:
    """Call after a greeting has failed with `answer`. Raises Failure where a mistake on this node lets nobody in."""
    cause, words = first((lambda: _unfit(instance, answer),), seconds)
    if cause:
        raise Failure(Code.GENERIC, f"Dovecot cannot accept any login: {words}", cause)


def _unfit(instance: Instance, answer: str) -> Found:
    lines = clues.errors_of_dovecot(need("doveadm"), instance.config, clues.FRESH_S)
    running = {Path(process.exe()).name for process in instance.processes}
    for program in ("auth", instance.greeter):
        if program not in running or (program == "auth" and "Auth process broken" in answer):
            fatal = clues.own_fault([line for line in lines if f" {program}: " in line])
            crashed = "killed with signal" in fatal  # at its work, maybe only once
            if fatal and not crashed and not _full(instance)[0] and not full_disk()[0]:
                return "configuration", f"its {program} process dies at every start: {fatal[fatal.index(program) :]}"
    return NOTHING


def _lookup_trouble(instance: Instance) -> Found:
    """Does the database of users answer? Asked for one that nobody has, which leaves no line in the log."""
    doveadm = need("doveadm")
    try:
        done = run([doveadm, "-c", instance.config, "auth", "lookup", NOBODY], ASK_S)
    except Failure:
        return "database", f"its user database has not answered within {ASK_S:g} s"
    if done.code != TEMPORARY:
        return NOTHING
    # Some databases cannot be asked in this way, so it is their own complaint that counts.
    said = [line for line in clues.errors_of_dovecot(doveadm, instance.config) if clues.cause_of(line) == "database"]
    return ("database", f"its user database cannot be queried: {said[-1]}") if said else NOTHING


def _used_up(instance: Instance) -> Found:
    """With its default settings each encrypted session keeps a login process until it ends."""
    names = [Path(process.exe()).name for process in instance.processes]
    for program in sorted(LOGIN_PROGRAMS.intersection(names)):
        setting = f"service/{program}/process_limit"
        values, _ = named_values([need("doveconf"), "-c", instance.config, setting, "default_process_limit"], ASK_S)
        chosen = [values.get(name, "") for name in (setting, "default_process_limit")]
        limit = next((int(value) for value in chosen if value.isdigit() and value != "0"), DEFAULT_MAX)
        if names.count(program) >= limit:
            words = (
                f"all {limit} processes of {program} are taken, so that nobody else can log in. Existing sessions are "
                f"still served. Raise process_limit of service {program}"
            )
            return "logins-used-up", words
    return NOTHING


def _full(instance: Instance) -> Found:
    if not instance.store:
        return NOTHING
    lacking = run_with_deadline(lambda: space_of(instance.store).full, ASK_S)
    return ("storage-full", f"there is no room for mail: on {instance.store} {lacking}") if lacking else NOTHING
