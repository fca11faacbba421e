"""doctor's rules for jobs, cron jobs and timers."""

from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.machine_facts import LINES_MAX, TEXT_CHARS_MAX, ProgramFacts
from hamail.ocf.codes import Failure
from hamail.services.base.checks import CheckResults, Findings, check, ok, warn
from hamail.services.filesystem.settings import file_systems
from hamail.services.job import cron
from hamail.services.job.agent import require_unit
from hamail.system.host import Host
from hamail.system.processes import printable

FACTS = "jobs"  # The key in MachineFacts.programs. Its settings map each problem to its remedy.


def collect_facts(groups: tuple[GroupSpec, ...]) -> ProgramFacts:
    host = Host()
    found = {}
    jobs = (one for group in groups for one in group.resources if one.agent == "hamail:job")
    for unit in (job.parameters.get("unit", "").removesuffix(".service") + ".service" for job in jobs):
        try:
            require_unit(unit)
        except Failure as failure:
            found[f"a job would fail here: {failure.reason}"] = "install the same unit on each mail server"
        for timer in (timer for timer, service in cron.enabled_timers(host).items() if service == unit):
            found[f"{timer} starts {unit}, which is a job of hamail"] = f"systemctl disable --now {timer}"
    for job in cron.unguarded_jobs(host, [directory for _, directory in file_systems(groups).values() if directory]):
        found[f"{job}, and runs even while the mail is on another node"] = cron.REMEDY
    return ProgramFacts(settings={printable(text)[:TEXT_CHARS_MAX]: found[text] for text in list(found)[:LINES_MAX]})


@check(
    "backup-jobs",
    "cron jobs and timers that use the mail without hamailctl is-active; whether each node has the units of the jobs",
    "on the spare, a job finds an empty folder: it fails, or it empties a backup that mirrors the mail",
)
def check_jobs(f: Findings) -> CheckResults:
    for node in f.mail_nodes():
        if (facts := f.program_facts(node, FACTS)) is None:
            continue
        for problem, remedy in facts.settings.items():
            yield warn(node, problem, f"on {node}: {remedy}")
        if not facts.settings and not facts.problem:
            yield ok(node, "no cron job or timer was found that uses the mail without a guard")
