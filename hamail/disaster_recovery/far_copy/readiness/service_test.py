"""Tests a far server's running Postfix and Dovecot as users would, after a takeover or in a rehearsal.

A failure means that users would not be served. A flaw is any other problem.
"""

import time
from collections.abc import Callable
from functools import partial

from hamail.admin.mail_store.store import Store
from hamail.admin.rehearsal import services
from hamail.core.model.group_parts import GroupParts, MailServer
from hamail.core.model.mailtest import MailTestOrder
from hamail.disaster_recovery.far_copy.mail_services import DOVECOT_UNIT
from hamail.disaster_recovery.far_copy.readiness import recipients
from hamail.disaster_recovery.far_copy.readiness.expectation import postfix_instances
from hamail.disaster_recovery.far_copy.readiness.messages import Expectation, Readiness
from hamail.ocf.agent import OUTAGE
from hamail.ocf.codes import Code
from hamail.services.containers import greetings
from hamail.services.docker import mail_ports
from hamail.services.dovecot.mailtest import Doveadm
from hamail.services.mail.mailtest import MailTestRun
from hamail.services.postfix.mailtest import Entry, run_checked
from hamail.system.errors import HamailError
from hamail.system.programs import Result
from hamail.system.text import lists

FURTHER_MAILS_S = 40.0  # After this time, a failed delivery is not tried with another mailbox.
USERS_AT_ONCE = 500
NAMES_SHOWN = 3


def run_agent(server: MailServer, action: str) -> Result:
    """Run the agent that a node would run. Dovecot has a drop-in here, so its unit is named."""
    parameters = {"unit": DOVECOT_UNIT} if server.program == "dovecot" else {}
    return services.run_agent(server, action, **parameters)


class ServiceTest:
    """Checks that Dovecot knows the users, that Postfix accepts their addresses, and that a test mail arrives."""

    def __init__(
        self,
        store: Store,
        expected: Expectation,
        *,
        entry: Entry | None = None,
        before_mail: Callable[[str], None] = lambda _: None,
    ) -> None:
        """Prepare a test.

        `entry` is the listener for the test mail. `before_mail` gets each address before a mail is sent to it.
        """
        self._store = store
        self._expected = expected
        self._entry = entry
        self._before_mail = before_mail
        self._instances = postfix_instances(store)
        self._readiness = Readiness()

    def run(self) -> Readiness:
        """Run the checks, and deliver a test mail unless one of them has failed."""
        checks: list[Callable[[], None]] = [self._check_users]
        if self._instances:
            checks.append(self._check_recipients)
        checks += [partial(self._monitor, server) for server in GroupParts(self._store.group).mail_servers]
        if stack := GroupParts(self._store.group).stack:
            numbers = mail_ports.one_of_each_service(mail_ports.parse(stack.parameters.get("ports", "")))
            checks += [partial(greetings.check, number, (), greetings.WAIT_S) for number in numbers]
        for check in checks:
            try:
                check()
            except (HamailError, OSError) as error:
                self._readiness.failures.append(str(error))
        if self._instances and not self._readiness.failures:
            self._deliver()
        return self._readiness

    def _check_users(self) -> None:
        doveadm = Doveadm(self._store.configs("dovecot")[0], run_checked)
        names = self._expected.users
        unknown = []
        for start in range(0, len(names), USERS_AT_ONCE):
            unknown += doveadm.unknown_users(names[start : start + USERS_AT_ONCE])
        self._readiness.refused += unknown
        if unknown:
            self._readiness.failures.append(f"Dovecot does not find {_listed(unknown)}")

    def _check_recipients(self) -> None:
        expected = self._expected
        result = self._readiness
        domains = [recipients.domain_problem(self._instances, f"postmaster@{domain}") for domain in expected.domains]
        refused = recipients.refusals(self._instances, expected.addresses)
        result.refused += refused
        result.accepted = len(expected.addresses) - len(refused)
        if refused:
            # Addresses that were only guessed may be wrong, so refusing just some of them is no failure.
            is_failure = expected.is_confirmed or not result.accepted
            problems = result.failures if is_failure else result.flaws
            problems.append(f"Postfix refuses mail for {_listed(sorted(refused))}: {refused[min(refused)]}")
        for problem in filter(None, domains):
            if problem not in refused.values():
                result.failures.append(f"Postfix refuses mail, because {problem}")

    def _monitor(self, server: MailServer) -> None:
        done = run_agent(server, "monitor")
        if done.code == Code.SUCCESS:
            return
        # A degraded service still serves its users, unless the agent has also printed a line that reports an outage.
        is_harmless = done.code == Code.DEGRADED and OUTAGE.format(outage="") not in done.stdout
        problems = self._readiness.flaws if is_harmless else self._readiness.failures
        problems.append(f"{server.program} does not run" if done.code == Code.NOT_RUNNING else services.reason_of(done))

    def _by_sendmail(self, address: str, text: str) -> str:
        """Hand in a mail inside the container, because a suite would refuse it from an unknown machine."""
        self._instances[0].sendmail(address, text)
        return "accepted by Postfix's sendmail command"

    def _deliver(self) -> None:
        """Send test mails to the mailboxes in turn.

        One mailbox may be full, or may discard the mail. So the server has failed only if no mail arrives.
        """
        result = self._readiness
        folders = tuple(postfix.folder for postfix in self._instances)
        began_s = time.monotonic()
        errors = []
        for address in self._expected.mailboxes or [""]:
            self._before_mail(address)
            order = MailTestOrder(to=address, postfix=folders, dovecot=self._store.configs("dovecot")[0])
            test = MailTestRun(order, self._entry, self._by_sendmail if self._store.is_stack else None).run()
            if test.result == "passed":
                result.delivered.append(test.recipient)
            else:
                errors.append(f"a test mail to {test.recipient or 'a user'} has failed: {test.why}")
            is_enough = result.delivered and not self._expected.is_drill
            if is_enough or time.monotonic() - began_s > FURTHER_MAILS_S:
                break
        if not result.delivered:
            result.failures.append(errors[0])


def _listed(names: list[str]) -> str:
    return lists.some_of(names, NAMES_SHOWN)
