"""The resource agent hamail:far, which keeps the copier running and passes its reports on to hamaild.

The copier is the process that copies changed mailboxes to a distant server, the far copy.
"""

import ipaddress
import re
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

import hamail
from hamail.core.model.jobs import FarFacts
from hamail.entry_points import EntryPoint
from hamail.ocf import saved_state
from hamail.ocf.agent import Action, Agent, Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.commands import require_program
from hamail.ocf.measurements import write_readings
from hamail.ocf.parameters import Kind, Parameter
from hamail.services.far import ports
from hamail.services.job import scheduler, units
from hamail.services.job.readings import report_job
from hamail.services.job.schedule import Job
from hamail.system.host import Host
from hamail.system.packages import package_manager
from hamail.system.processes import boottime_s
from hamail.system.stored_records import HintRecord

FAR_PLAN = Path("/var/lib/hamail-far/plan.json")  # This file exists only on a far server.
INSTALLED_FILE = Path(hamail.__file__)  # Each installation of hamail replaces this file.
PARALLEL = 16  # The default number of users that are copied at once.
ALERT_AFTER_S = 300  # The default for the silence that the far server reports. A reboot takes less time.
PATIENCE_S = 60  # An error counts as a failure of the job once it has lasted this long.
CHILDREN_S = 5  # How long the programs that an old copier has started may take to release their locks.


class CopierNote(Struct, frozen=True):
    """What the copier leaves for the monitor. Its times, even those in `facts`, are read from CLOCK_BOOTTIME."""

    facts: FarFacts
    at_s: float  # When the copier wrote this note.
    failing_s: float = 0  # When the current error began, or 0.


COPIER_NOTE = HintRecord(CopierNote, durable=False)


def server_problem(text: str) -> str:
    is_name = re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9.-]*", text)
    is_ipv6_address = ":" in text and " " not in text and not addresses_problem(text)
    if is_name or is_ipv6_address:
        return ""
    return "must be a host name or an IP address, without a port"


def addresses_problem(text: str) -> str:
    try:
        addresses = [ipaddress.ip_address(word) for word in text.split()]
    except ValueError:
        return "must be numeric IP addresses"
    return "" if addresses else "is empty"


PARAMETERS = (
    Parameter(name="server", short="Far server, as SSH reaches it", required=True, unique=True, check=server_problem),
    Parameter(name="public_address", short="Its addresses for hamail:dns", check=addresses_problem),
    Parameter(name="parallel", short="Users copied at once", kind=Kind.INTEGER, default=str(PARALLEL), minimum=1),
    Parameter(
        name="alert_after",
        short="Silence that the far server reports, in seconds",
        kind=Kind.INTEGER,
        default=str(ALERT_AFTER_S),
        minimum=30,
    ),
)


def start(call: Call) -> None:
    scheduler.note_file(scheduler.job_of(call), "far").unlink(missing_ok=True)
    scheduler.start(call)


def _last_note(job: Job, server: str) -> CopierNote:
    """Return the copier's latest report, with an error in it if the copier has been silent for too long."""
    note = COPIER_NOTE.read(scheduler.note_file(job, "far"))
    # Until the copier has written a report, its silence counts from the start of the resource.
    note = note or CopierNote(FarFacts(server=server), scheduler.started_s(job))
    if boottime_s() - note.at_s > 2 * PATIENCE_S:
        facts = replace(note.facts, error="the copier does not report", merge_running=False)
        return CopierNote(facts, at_s=note.at_s, failing_s=note.at_s)
    return note


def _keep_running(job: Job) -> None:
    """Start the copier, or end one from before an upgrade, so that the next monitor starts the new version.

    The copier runs for months, and starts helpers from hamail's files. An upgrade may move or change those.
    """
    status = INSTALLED_FILE.stat()
    installation = f"{status.st_ino} {status.st_ctime_ns}"
    note = scheduler.note(job, "installation")
    if not units.processes(job.group, job.name):
        saved_state.write_note(note, installation)
        scheduler.launch(job, EntryPoint.FAR_COPIER)
    elif saved_state.read_note(note) != installation and not package_manager.is_dpkg_making_progress():
        units.end_children_first(job.group, job.name, CHILDREN_S)


def monitor(call: Call) -> Code | None:
    """Keep the copier running, and pass its latest report on to hamaild."""
    if call.probe:
        return scheduler.probe(call)
    server = call.text("server")
    job = scheduler.job_of(call, command=[server, str(call.values["parallel"])])
    note = _last_note(job, server)
    try:
        _keep_running(job)
    except (Failure, OSError) as error:
        note = CopierNote(replace(note.facts, error=str(error)), at_s=boottime_s(), failing_s=note.at_s)
    is_lasting = bool(note.failing_s) and boottime_s() - note.failing_s > PATIENCE_S
    # The note's times count from the boot. Adding the Unix time of the boot turns them into Unix times.
    booted_at = scheduler.up_since(job) - scheduler.started_s(job)
    report_job(call, note.facts.error if is_lasting else "", round(booted_at + note.failing_s))
    facts = replace(note.facts, ports_closed=ports.are_closed(Host(), job.group))
    write_readings(call, "far", [], far=msgspec.to_builtins(facts))
    return None


def validate(call: Call) -> None:
    if not call.preparing:
        require_program("ssh")


AGENT = Agent(
    name="far",
    version="1.0",
    short="A copy of the mailboxes on a distant server",
    long="Copies each changed mailbox from the active node. hamailctl far add adds this resource. "
    "A copy that falls behind raises an alert, and never moves the group. Works only under hamail.",
    parameters=PARAMETERS,
    start=Action(run=start, timeout_s=5),
    stop=Action(run=scheduler.stop, timeout_s=5),
    monitor=Action(run=monitor, timeout_s=20, interval_s=5, depth=0),
    validate=Action(run=validate, timeout_s=10),
)
