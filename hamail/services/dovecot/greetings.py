"""Chooses the listeners that the Dovecot agent checks, and checks their greetings."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from hamail.ocf import measurements
from hamail.ocf.agent import Call
from hamail.ocf.codes import Failure
from hamail.services.base.mail_agent_helpers import REFUSED_RETRY_S
from hamail.services.dovecot.instance import (
    SAVED_SETTINGS,
    SERVER,
    STOCK_IMAP,
    DovecotSettings,
    find_master,
    read_settings,
)
from hamail.services.dovecot.login import pop3_command
from hamail.services.dovecot.settings import Listener
from hamail.system.mail_client import MailSession, NoAnswer, NoAnswerKind, expect_220, expect_imap_ok, wait_for
from hamail.system.processes import boottime_s


def check_greeting(
    call: Call,
    settings: DovecotSettings,
    retried_kinds: frozenset[NoAnswerKind] = frozenset({NoAnswerKind.REFUSED}),
    *,
    patiently: bool = False,
) -> DovecotSettings:
    """Check each listener's greeting, and return the settings to use from now on. Raises NoAnswer.

    If a greeting fails, the settings are read again, because the configured listeners may have changed. Errors of the
    `retried_kinds` are retried for a moment, or with `patiently` until the action's time is nearly up.
    """
    try:
        wait_for(
            partial(greet_all_listeners, call, settings),
            min(REFUSED_RETRY_S, call.remaining_s(reserve_s=2.0)),
            retried_kinds,
        )
    except NoAnswer as error:
        try:
            reread = replace(settings, listeners=read_settings(call).listeners)
        except Failure:
            reread = settings
        has_same_listeners = listeners_to_check(call, reread) == listeners_to_check(call, settings)
        keeps_waiting = patiently and error.kind in retried_kinds
        if has_same_listeners and not keeps_waiting:
            raise
        try:
            wait_for(
                partial(greet_all_listeners, call, reread),
                call.remaining_s(reserve_s=2.0) if patiently else 0,
                retried_kinds,
            )
        except NoAnswer as second_error:
            # Both the old and the newly configured listeners failed. If the old listener was merely busy, report its
            # error, because Dovecot may not have loaded the edited configuration yet.
            raise (second_error if error.kind in retried_kinds else error) from None
        SAVED_SETTINGS.write(SERVER.note_name(call), reread)
        return reread
    return settings


def greet_all_listeners(call: Call, settings: DovecotSettings) -> None:
    chosen = listeners_to_check(call, settings)
    took_s = []
    for listener in chosen:
        began_s = boottime_s()
        greet_listener(listener, call.limit_s("greeting_timeout"))
        took_s.append(boottime_s() - began_s)
    if took_s:
        measurements.record_response_time(call, "greeting_time", max(took_s))
    if not chosen and find_master(settings) is None:
        raise NoAnswer(f"no master runs in {settings.base}", NoAnswerKind.REFUSED)


def greet_listener(listener: Listener, seconds: float) -> None:
    """Connect to the listener and check its greeting. Raises NoAnswer."""
    with MailSession(listener.endpoint, seconds, proxy=listener.proxy, tls=listener.tls) as talk:
        checks: dict[str, Callable[[MailSession], object]] = {"imap": expect_imap_ok, "pop3": pop3_command}
        expect_greeting = checks.get(listener.protocol, expect_220)
        expect_greeting(talk)
        if listener.protocol == "lmtp":
            code, line = talk.smtp("LHLO localhost")
            if code != 250:
                raise NoAnswer(f"{talk.endpoint} answers {line[:120]!r} to LHLO", code=code)
        talk.quit("a LOGOUT" if listener.protocol == "imap" else "QUIT")


def listeners_to_check(call: Call, settings: DovecotSettings) -> list[Listener]:
    """Return the listeners to check: those in the agent's parameters, and the best one in Dovecot's configuration."""
    given = [listener_from_parameter(call, settings, name) for name in ("imaps", "lmtp") if call.text(name)]
    best = None if call.flag("no_imap") else best_listener(call, settings)
    if best is None or any((listener.protocol, listener.tls) == (best.protocol, best.tls) for listener in given):
        return given
    return [best, *given]


def best_listener(call: Call, settings: DovecotSettings) -> Listener | None:
    if call.text("imap") != STOCK_IMAP:
        return listener_from_parameter(call, settings, "imap")
    return next((listener for listener in settings.listeners if listener.is_reachable()), None)


def listener_from_parameter(call: Call, settings: DovecotSettings, parameter: str) -> Listener:
    endpoint = call.text(parameter)
    proxy = any(listener.proxy and listener.endpoint == endpoint for listener in settings.listeners)
    # The parameter is imap, imaps or lmtp, so its name gives the protocol.
    return Listener(parameter.removesuffix("s"), endpoint, tls=parameter == "imaps", proxy=proxy)
