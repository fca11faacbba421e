"""The checks of `hamailctl doctor` for hamail's jobs, and for cron jobs and systemd timers that use the mail."""

from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.machine_facts import LINES_MAX, TEXT_CHARS_MAX, ProgramFacts
from hamail.ocf.codes import Failure
from hamail.services.base.checks import CheckResults, Findings, check, ok, warn
from hamail.services.dovecot.stray_mail import recorded_links
from hamail.services.job import cron, own_backups
from hamail.services.job.agent import require_unit, service_name
from hamail.system.host import Host
from hamail.system.processes import printable
from hamail.system.text.shell import shell_words

FACTS = "jobs"  # The key in MachineFacts.programs. Its settings map each problem to its remedy.


def collect_facts(groups: tuple[GroupSpec, ...]) -> ProgramFacts:
    """Find this node's problems with jobs, cron jobs and timers, each with its remedy."""
    host = Host()
    remedies = {}
    mounts = []
    for parts in map(GroupParts, groups):
        mounts += [file_system.directory for file_system in parts.file_systems if not file_system.is_plain]
        for job in parts.jobs:
            remedies.update(_unit_problems(host, service_name(job.parameters.get("unit", ""))))
    moved = list(recorded_links(host) or {})
    for description in cron.unguarded_jobs(host, mounts, moved):
        remedies[f"{description}, and runs even while the mail is on another node"] = cron.REMEDY
    remedies = dict(own_backups.risks(host, mounts, moved)) | remedies
    reported = list(remedies)[:LINES_MAX]
    return ProgramFacts(settings={printable(problem)[:TEXT_CHARS_MAX]: remedies[problem] for problem in reported})


def _unit_problems(host: Host, unit: str) -> dict[str, str]:
    """Map each problem of a job's unit to its remedy."""
    remedies = {}
    try:
        require_unit(unit)
    except Failure as failure:
        remedies[f"a job would fail here: {failure.reason}"] = "install the same unit on each mail server"
    for timer, service in cron.enabled_timers(host).items():
        if service == unit:
            remedies[f"{timer} starts {unit}, which is a job of hamail"] = (
                f"systemctl disable --now {shell_words(timer)}"
            )
    return remedies


@check(
    "backup-jobs",
    "jobs that use the mail without a guard, backups that stop at its mount point, and the units of hamail's jobs",
    "a job fails on the spare, or a backup reports success and lacks the mail",
)
def check_jobs(findings: Findings) -> CheckResults:
    for node in findings.mail_nodes():
        facts = findings.program_facts(node, FACTS)
        if facts is None:
            continue
        for problem, remedy in facts.settings.items():
            yield warn(node, problem, f"on {node}: {remedy}")
        if not facts.settings and not facts.problem:
            unguarded = "no cron job or timer was found that uses the mail without a guard"
            yield ok(node, "no problem was found with the jobs" if findings.spec.is_single else unguarded)
