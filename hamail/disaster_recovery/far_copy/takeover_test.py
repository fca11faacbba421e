"""Tests during a takeover whether the far server serves its users.

The DNS names move only after a pass, or by force. The caller must hold the lock of the far server's state.
"""

import time
from collections.abc import Mapping
from contextlib import suppress

from hamail.disaster_recovery.far_copy import changes
from hamail.disaster_recovery.far_copy.containers.services import services_of
from hamail.disaster_recovery.far_copy.readiness import examination, expectation
from hamail.disaster_recovery.far_copy.readiness.messages import Expectation, Readiness
from hamail.disaster_recovery.far_copy.readiness.service_test import ServiceTest
from hamail.disaster_recovery.far_copy.state import FarState, Mode, remove_file, write_file
from hamail.services.dovecot.mailboxes.users import User
from hamail.services.dovecot.mailtest import Doveadm
from hamail.services.mail.mailtest import MESSAGE_ID_PREFIX, RecipientResolver
from hamail.services.postfix.mailtest import run_checked
from hamail.system.errors import HamailError, SetupError
from hamail.system.stored_records import RebuildableRecord

CLOCK_MARGIN_S = 3600  # The search for test mails begins this much earlier, in case the clock has changed.
REPEAT_S = 3.0
PAUSE_S = 120  # The recovery repeats a failed test this seldom, because each one may send a mail to a user.

# Without this record, a test mail may stay in a mailbox. That must not hold up a takeover.
_TEST_MAILS = RebuildableRecord(dict[str, int], makes_folder=True)


def _expectation(state: FarState) -> Expectation:
    """Return what the main site last expected of this server, or a guess if it has never tested it."""
    if expected := expectation.RECORD.read(state.expectation_file):
        return expected
    users: dict[str, User] = {}
    with suppress(HamailError, OSError):  # The test then chooses a recipient, or names what is wrong.
        users = changes.list_users(state.store)
    return expectation.guessed(state.store, users)


def rehearse(state: FarState, numbers: Mapping[str, int]) -> Readiness:
    """Test a private Postfix and Dovecot, which no sender can reach.

    Senders know this server as a further MX. If the real Postfix were started untested, it could bounce their mail.
    `numbers` has the units that get another state than their newest one.
    """
    if state.plan.is_stack:
        return examination.try_containers(state)
    return examination.rehearse(_expectation(state), numbers)


def test_live(state: FarState) -> Readiness:
    """Deliver a mail through the real Postfix, read it through the real Dovecot, and remove it."""
    if state.test_mail_file.exists():
        services_of(state).flush_queues()  # An interrupted test may have left its mail there.
    while True:
        test = ServiceTest(state.store, _expectation(state), before_mail=lambda to: _note_test_mail(state, to))
        readiness = test.run()
        if not readiness.failures or not services_of(state).is_starting():
            break
        time.sleep(REPEAT_S)
    try:
        _remove_test_mails(state, is_final=not readiness.failures)
    except HamailError as error:
        readiness.flaws.append(f"A test mail may be left in a mailbox: {error}")
    return readiness


def _noted_test_mails(state: FarState) -> dict[str, int]:
    """Map each user who may have a test mail to the time before the first one."""
    return _TEST_MAILS.read(state.test_mail_file) or {}


def _note_test_mail(state: FarState, address: str) -> None:
    store = state.store
    resolver = RecipientResolver(
        expectation.postfix_instances(store), Doveadm(store.configs("dovecot")[0], run_checked)
    )
    with suppress(HamailError):  # The test fails in the same way, before it sends anything.
        user = (resolver.resolve(address) if address else resolver.choose()).user
        _TEST_MAILS.write(state.test_mail_file, {user: int(time.time())} | _noted_test_mails(state))


def _remove_test_mails(state: FarState, *, is_final: bool) -> None:
    """Remove the test mails that a killed test has left, and the copies that lazy_expunge keeps.

    Without `is_final`, the list of their recipients stays, because the mail of a failed test may still arrive.
    """
    doveadm = Doveadm(state.store.configs("dovecot")[0], run_checked)
    for user, since_s in _noted_test_mails(state).items():
        doveadm.remove_since(user, since_s - CLOCK_MARGIN_S, f"<{MESSAGE_ID_PREFIX}")
    if is_final:
        remove_file(state.test_mail_file)


def allow_names(state: FarState) -> None:
    """Record that the DNS names may be pointed at this server, and let clients in."""
    write_file(state.names_allowed_file, b"")
    if state.mode is Mode.SERVING:
        services_of(state).admit_clients()


def failure_of(readiness: Readiness) -> SetupError:
    return SetupError(f"this server does not serve its users: {'; '.join(readiness.failures)}")


def require_passed(state: FarState) -> None:
    """Raise SetupError unless the names may move. This is for a takeover whose command has ended."""
    if state.names_allowed_file.exists():
        return
    if state.test_mail_file.exists() and abs(time.time() - state.test_mail_file.stat().st_mtime) < PAUSE_S:
        raise SetupError("the last test mail has not arrived")
    readiness = test_live(state)
    if readiness.failures:
        raise failure_of(readiness)
    allow_names(state)
