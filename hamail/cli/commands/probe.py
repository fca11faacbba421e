"""`hamailctl probe` measures the mail service from this machine, as a mail client would. It needs no hamaild."""

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import IO

import click

from hamail.cli.app import App, ExitCode
from hamail.cli.option_values import SERVICE_FLAGS
from hamail.cli.views.text_formatting import format_local_time, pluralize
from hamail.core.wording.render import format_elapsed
from hamail.monitoring.probe.connection import PROTOCOLS, ProbedService
from hamail.monitoring.probe.delivery_check import BadPasswordFile, ProbeAccount, read_password
from hamail.monitoring.probe.prober import EVERY_MAX_MS, EVERY_MIN_MS, MAIL_EVERY_MIN_MS, ProbePlan, Prober
from hamail.monitoring.probe.run import appending_records, has_failed, run_prober
from hamail.system.text.files import describe_secret_paste_error

DEFAULT_SERVICES = ("smtp", "imap")


def probe(
    app: App,
    /,
    target: str,
    file: str | None,
    for_ms: int,
    every_ms: int,
    mail_every_ms: int,
    detail: bool,
    keep_mail: bool,
    until_eof: bool,
    **given: object,
) -> None:
    services = _services_from_options(app, target, given)
    account = account_from_options(app, given)
    _require_valid_intervals(app, every_ms, mail_every_ms)
    plan = ProbePlan(
        target=target,
        services=services,
        every_ms=every_ms,
        for_ms=for_ms or None,
        mail_every_ms=mail_every_ms if account is not None and account.recipient else 0,
        account=account,
        detail=detail,
        keep_mail=keep_mail,
        until_eof=until_eof,
    )
    app.json = file == "-"
    _print_probe_plan(app, plan)
    with _open_record_stream(app, file) as stream:
        prober = run_prober(plan, stream)
    _print_probe_results(app, plan, prober)
    if has_failed(prober):
        raise SystemExit(int(ExitCode.FAILED))


def _services_from_options(app: App, target: str, given: dict[str, object]) -> tuple[ProbedService, ...]:
    lmtp_endpoint = given["lmtp_through"]
    names = [name for name in SERVICE_FLAGS if given[name]]
    if not names and not lmtp_endpoint:
        names = list(DEFAULT_SERVICES)
    ports: dict[str, int] = {}
    assert isinstance(given["ports"], tuple)
    for word in given["ports"]:
        name, _, number = word.partition("=")
        if name not in PROTOCOLS or not number.isdigit() or not 0 < int(number) < 65_536:
            app.abort(ExitCode.USAGE, f"--port {word}: write it as smtp=2525; names: {', '.join(PROTOCOLS)}")
        ports[name] = int(number)
    services = [ProbedService(name, target, ports.get(name, PROTOCOLS[name].port)) for name in names]
    if lmtp_endpoint:
        services.append(_parse_lmtp_service(app, str(lmtp_endpoint), ports.get("lmtp", PROTOCOLS["lmtp"].port)))
    return tuple(services)


def _parse_lmtp_service(app: App, place: str, port: int) -> ProbedService:
    if place.startswith("/"):
        return ProbedService("lmtp", place, 0)
    host, colon, number = place.rpartition(":")
    if not colon or host.endswith(":"):  # No port was given, so the whole text is a host name or an IPv6 address.
        return ProbedService("lmtp", place, port)
    if not number.isdigit() or not 0 < int(number) < 65_536:
        app.abort(ExitCode.USAGE, f"--lmtp-through {place}: write it as HOST:PORT, or as the path of a socket")
    return ProbedService("lmtp", host.strip("[]"), int(number))


def account_from_options(app: App, given: dict[str, object]) -> ProbeAccount | None:
    """Return the account with which the probe sends and reads mail, or None if the options name none."""
    user = str(given["user"])
    file = given["password_file"]
    recipient = str(given["recipient"] or (user if "@" in user else ""))
    password = ""
    if user and file is None:
        app.abort(
            ExitCode.USAGE, "--user needs --password-file: a password on the command line could be seen by others"
        )
    if file is not None:
        assert isinstance(file, Path)
        with app.abort_on(ExitCode.USAGE, BadPasswordFile):
            password = read_password(file)
            if doubt := describe_secret_paste_error(password):
                click.echo(f"hamailctl: {file} has {doubt}; it is used as part of the password", err=True)
    if (given["submission"] or given["submissions"]) and recipient and not user:
        app.abort(ExitCode.USAGE, "submission only accepts mail from known users: give --user and --password-file")
    for address in (recipient, str(given["sender"])):
        is_plain_address = "@" in address and address.isprintable() and set(address).isdisjoint(" <>")
        if address and not is_plain_address:
            app.abort(ExitCode.USAGE, f"'{address}' is not a mail address")
    if not recipient and not user:
        return None
    return ProbeAccount(
        sender=str(given["sender"]),
        recipient=recipient,
        user=user,
        password=password,
        tls_name=str(given["tls_name"]),
        plain=bool(given["plain"]),
    )


def _require_valid_intervals(app: App, every_ms: int, mail_every_ms: int) -> None:
    if not EVERY_MIN_MS <= every_ms <= EVERY_MAX_MS:
        app.abort(ExitCode.USAGE, f"--every must be between {EVERY_MIN_MS}ms and {EVERY_MAX_MS // 1000}s")
    if mail_every_ms < MAIL_EVERY_MIN_MS:
        app.abort(ExitCode.USAGE, f"--mail-every must be at least {MAIL_EVERY_MIN_MS}ms")


@contextlib.contextmanager
def _open_record_stream(app: App, file: str | None) -> Iterator[IO[bytes] | None]:
    if file is None:
        yield None
    elif file == "-":
        yield sys.stdout.buffer
    else:
        with app.abort_on_file_error(Path(file)), appending_records(Path(file)) as stream:
            yield stream


def _print_probe_plan(app: App, plan: ProbePlan) -> None:
    targets = ", ".join(f"{service.name} at {service.endpoint}" for service in plan.services)
    app.print(f"Probing {targets}; one connection every {plan.every_ms} ms each. Ctrl-C ends.", "dim")
    if plan.mail_every_ms and plan.account is not None:
        back = "and reads it back" if plan.account.user else "without reading it back: loss would not be seen"
        app.print(f"Sends mail to {plan.account.recipient} every {plan.mail_every_ms} ms, {back}.", "dim")


def _print_probe_results(app: App, plan: ProbePlan, prober: Prober) -> None:
    for outage in prober.outages:
        length = format_elapsed(round(outage.ms))
        since = format_local_time(round(outage.from_ms), precise=True)
        app.print(f"{outage.service} down for {length} from {since}: {outage.why}", "yellow")
    for service in plan.services:
        tracker = prober.trackers[service.name]
        if tracker.last_ok_ms is None:
            app.print(f"{service.name} never answered: {tracker.why}", "bold red")
        elif tracker.down_since_ms is not None:
            since = format_local_time(round(tracker.down_since_ms), precise=True)
            app.print(f"{service.name} has been down since {since}: {tracker.why}", "bold red")
        elif service.name not in prober.worst_ms:
            app.print(f"{service.name} was never down", "green")
    verdict = prober.verdict
    if verdict is None:
        return
    app.print(f"{pluralize(verdict.acknowledged, 'mail')} acknowledged of {verdict.sent} sent")
    if prober.last_send_error:
        app.print(f"The last mail that was not accepted: {prober.last_send_error}", "yellow")
    if not prober.mailbox_was_read:
        app.print("The mailbox was not read back, so it is unknown whether mail was lost. " + prober.problem, "yellow")
        return
    app.print(
        f"{verdict.found} found, {len(verdict.lost)} lost, {len(verdict.duplicated)} duplicated, "
        f"{len(verdict.corrupt)} damaged; outcome"
    )
    app.print(f"unknown: {verdict.unknown} not there, {verdict.recovered} there", "dim")
    for name in verdict.lost:
        app.print(f"  lost: {name}", "bold red")
