"""doctor's checks of a mail server in containers. That Docker does not start at boot is part of `boot-services`."""

from hamail.core.model.resource_reports import CAUSE_MAIL_OUTSIDE
from hamail.services.base.checks import (
    CheckResults,
    Findings,
    advise,
    check,
    fail,
    ok,
    results_for_faults,
    unknown,
    warn,
)
from hamail.services.containers import docker_checks, inner_settings
from hamail.services.containers.docker_checks import stacks_in
from hamail.services.docker import mail_ports
from hamail.services.dovecot import checks as dovecot_checks
from hamail.services.postfix import checks as postfix_checks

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
    "containers-settings",
    "Dovecot's mail_fsync and version, Postfix's soft_bounce, and the append-only file of a Redis in the containers",
    "a power cut damages mailbox indexes, or loses the newest keys and filter data",
)
def check_settings(findings: Findings) -> CheckResults:
    for group, _ in stacks_in(findings):
        noted = {node: findings.program_facts(node, inner_settings.FACTS) for node in group.nodes}
        known = {node: facts.settings for node, facts in noted.items() if facts and facts.settings}
        for node, values in known.items():
            yield from _judge_settings(node, values)
        if not known:
            yield advise(group.name, "its settings are read once it has run without a fault", "repeat this in a minute")


def _judge_settings(node: str, values: dict[str, str]) -> CheckResults:
    where = f"in the suite's own settings, and apply them on {node}"
    if problem := values.get(inner_settings.PROBLEM):
        yield unknown(node, problem)
    if fsync := values.get("mail_fsync"):
        remedy = f"give Dovecot mail_fsync = always {where}"
        faults = (fault._replace(remedy=remedy) for fault in dovecot_checks.fsync_faults(fsync, node))
        yield from results_for_faults(node, faults, "mail_fsync = always")
    if version := values.get("dovecot_version"):
        yield dovecot_checks.judge_version(node, version)
    if bounce := values.get("soft_bounce"):
        yield postfix_checks.judge_soft_bounce(node, bounce, f"give Postfix soft_bounce = no {where}")
    for name in values.get(inner_settings.FORGETFUL, "").split():
        text = f"the Redis in {name} keeps its newest data only in memory, so a failover loses it"
        yield warn(node, text, f"run `config set appendonly yes` in it, and then give it appendonly yes {where}")


@check(
    "containers-limits",
    "nothing; it names what hamail cannot see inside the containers",
    "a fault there goes unnoticed unless the suite or your own monitoring reports it",
)
def name_limits(findings: Findings) -> CheckResults:
    for group, _ in stacks_in(findings):
        text = (
            "inside the containers, hamail does not check mail to other servers, what the filters decide, databases, "
            "DKIM keys or the webmail"
        )
        yield advise(group.name, text, "watch these with the suite's own tools")


CHECKS = (*docker_checks.CHECKS, check_troubles, check_test_account, check_settings, name_limits)
