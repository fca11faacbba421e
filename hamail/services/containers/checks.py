"""doctor's checks of a mail server in containers. That Docker does not start at boot is part of `boot-services`."""

from hamail.core.model.resource_reports import CAUSE_MAIL_OUTSIDE
from hamail.services.base.checks import CheckResults, Findings, advise, check, fail, ok, warn
from hamail.services.containers import docker_checks
from hamail.services.containers.docker_checks import stacks_in
from hamail.services.docker import mail_ports

PROBE_PARAMETERS = ("probe_user", "probe_password_file", "probe_address")


@check(
    "containers-running",
    "what the active node's monitor reports about the stack, such as mail outside the storage",
    "mail is missing after a move, or a container does not start there",
)
def check_troubles(findings: Findings) -> CheckResults:
    for group, stack in stacks_in(findings):
        for node, report in sorted(findings.reports.items()):
            if trouble := report.troubles.get(group.name, {}).get(stack.name):
                verdict = fail if trouble.cause == CAUSE_MAIL_OUTSIDE else warn
                yield verdict(f"{group.name} on {node}", trouble.text, "correct that; then: hamailctl status")


@check(
    "containers-test-account",
    "whether a stack has a test account, with which hamail checks logins and delivery",
    "the ports greet while nobody can log in or no mail arrives, and no alert is raised",
)
def check_test_account(findings: Findings) -> CheckResults:
    for group, stack in stacks_in(findings):
        missing = [name for name in PROBE_PARAMETERS if not stack.parameters.get(name)]
        ports = stack.parameters.get("ports", "").split()
        if missing:
            remedy = (
                f"create a mailbox for tests in the suite, and set {', '.join(missing)} of {stack.name} in "
                "cluster.toml; then: hamailctl config apply FILE"
            )
            yield warn(group.name, "has no complete test account, so hamail does not check that mail arrives", remedy)
        elif not all(any(str(port) in ports for port in kind) for kind in (mail_ports.SENDING, mail_ports.IMAP)):
            text = "has no port for SMTP or none for IMAP, so hamail does not check that mail arrives"
            yield warn(group.name, text, f"publish both, and add them to `ports` of {stack.name}")
        else:
            yield ok(group.name, f"has the test account {stack.parameters['probe_user']}")


@check(
    "containers-limits",
    "nothing; it names what hamail cannot see inside the containers",
    "a fault there goes unnoticed unless the suite or your own monitoring reports it",
)
def name_limits(findings: Findings) -> CheckResults:
    for group, _ in stacks_in(findings):
        text = (
            "inside the containers, hamail does not check the settings, the queue, mail to other servers, filters, "
            "databases, DKIM keys, the webmail, or whether mail is on the disk before it is acknowledged"
        )
        yield advise(group.name, text, "watch these with the suite's own tools")


CHECKS = (*docker_checks.CHECKS, check_troubles, check_test_account, name_limits)
