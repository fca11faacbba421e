"""Code that the resource agents for Postfix and Dovecot share.

Both servers run a master process with children, and both send a greeting to each client. Two rules protect the mail:
- A server is not started while its storage is unmounted, because the server would write to the node's own disk.
- A stop succeeds only when no process is left, because the storage then moves to another node.

A "note" is a small file in which an agent keeps state from one action to the next (see `hamail.ocf.saved_state`).
"""

import errno
import ipaddress
import re
import signal
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from hamail.ocf import start_guard, systemd_units, unresponsive
from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure, Outage
from hamail.ocf.commands import require_program, run
from hamail.ocf.notes import Note
from hamail.ocf.saved_state import delete_note
from hamail.ocf.trouble import Trouble
from hamail.ocf.unresponsive import FoundCause
from hamail.services.base import tcp_sockets
from hamail.system.mail_client import QUIT_WAIT_S, MailSession, NoAnswer, NoAnswerKind, split_endpoint
from hamail.system.mounts import mounted_at
from hamail.system.patience import stretched_s
from hamail.system.processes import Process, boottime_s, send_signal, wait_for_exiting, wait_gone
from hamail.system.programs import Result
from hamail.system.waiting import wait_until

NO_UNIT = "none"  # The value of the parameter `unit` with which the server is run without systemd.
DEEP_CHECK_LEVEL = 10  # The OCF_CHECK_LEVEL of the thorough monitor.
KILL_WAIT_S = 2.0  # How long to wait for a process to end after SIGKILL.
# How long to retry a refused connection, because the server's port is briefly closed during a restart.
REFUSED_RETRY_S = 3.0
CONNECTION_FAILURES = frozenset({NoAnswerKind.REFUSED, NoAnswerKind.BROKEN})
NAMES_SHOWN = 10  # A message lists at most this many processes.
# A quiet server, which has at most QUIET_PROCESSES_MAX processes, is asked for a greeting only this often.
GREETING_EVERY_S = 115.0
QUIET_PROCESSES_MAX = 20
WAITING_SEEN_MS = 15_000  # A waiting client counts for this long, in which the next monitor begins.
RunProgram = Callable[..., str]  # Takes a program and its arguments, and returns the program's standard output.

BOOT_POLL_S = 0.25

_GREETED = Note(tuple[float, str])  # The time of the last good greeting, and the text "EPOCH OCCASION" from that time.


class ProgramRunner:
    """A callable that runs a program with a clean environment and a timeout, and returns its standard output.

    It is passed to the functions that read Postfix's and Dovecot's settings. It raises Failure if a program is missing
    or times out. Exit codes are not checked, so the caller must check them in `results`.

    With `known`, it keeps the output of each successful command there, and does not run such a command again.
    """

    def __init__(self, seconds: float, known: dict[str, str] | None = None) -> None:
        self._seconds = seconds
        self._known = known
        self.results: list[Result] = []

    def __call__(self, program: str, *arguments: str) -> str:
        argv = [require_program(program), *arguments]
        known = {} if self._known is None else self._known
        command = " ".join(argv)
        if command in known:
            self.results.append(Result(argv[0], 0, known[command].encode()))
        else:
            self.results.append(run(argv, self._seconds))
        if not self.last.code:
            known[command] = self.last.stdout
        return self.last.stdout

    @property
    def last(self) -> Result:
        return self.results[-1]


@dataclass(frozen=True, kw_only=True)
class MailServerProfile:
    """The names and words by which Postfix and Dovecot differ, and the checks that both agents make with them."""

    name: str
    instance: str  # The name of the agent parameter that identifies an instance of the server, such as "config_dir".
    data: str  # How messages refer to the mail server's data, such as "its queue".
    works: str  # The words by which messages report a passed health check, such as "SMTP works".
    fails: str  # The words by which messages report a failed health check, such as "SMTP does not work".
    degraded: str  # The words by which messages report poor service, such as "is slow or refuses clients".

    def note_name(self, call: Call) -> str:
        return f"{self.name.lower()}-{call.text(self.instance)}"

    def settings_cache_name(self, call: Call) -> str:
        """Return the cache key for the server's settings. It includes the parameter `unit`, on which they depend."""
        return f"{self.note_name(call)}.settings-{call.text('unit')}"

    def require_mount_for_start(self, call: Call) -> None:
        if point := _missing_mount(call):
            raise Failure(
                Code.GENERIC, f"{point} is not mounted: {self.name} was not started ({self.data} is stored there)"
            )

    def require_still_mounted(self, call: Call) -> None:
        if point := _missing_mount(call):
            raise Failure(Code.GENERIC, f"{self.name} runs, but {point} with {self.data} is not mounted any more")

    def wait_for_systemd(self, call: Call, unit: str) -> None:
        """On a single server, let systemd finish starting the server, as it does at boot. Raises Failure."""
        if not call.is_single or not unit:
            return
        wait_s = call.remaining_s(reserve_s=KILL_WAIT_S)
        if not wait_until(lambda: not systemd_units.has_queued_job(unit), wait_s, BOOT_POLL_S):
            raise Failure(Code.UNKNOWN, f"systemd has not finished starting {self.name}")

    def is_started_externally(self, call: Call, masters: Sequence[Process]) -> bool:
        """True if the server runs, but hamail has not started it since the group was last assigned to this node.

        Such a server needs a restart. Each assignment of the group has a number, which is called its epoch.
        """
        if not masters or start_guard.started_under_current_epoch(call, self.note_name(call)):
            return False
        call.warn(
            f"{self.name} was already running here ({describe_processes(masters)}), but not for this group: "
            "restarting it"
        )
        return True

    def kill_leftovers(self, call: Call, leftovers: Sequence[Process]) -> None:
        """Kill the processes in `leftovers`, which a dead master has left behind. Raises Failure if any survives."""
        if not leftovers:
            return
        call.warn(f"killing {len(leftovers)} processes that a dead {self.name} master left behind")
        send_signal(leftovers, signal.SIGKILL)
        if survivors := wait_gone(leftovers, stretched_s(KILL_WAIT_S)):
            reason = f"cannot kill what is left of {self.name}: {describe_processes(survivors)} (stuck in the kernel?)"
            raise Failure(Code.GENERIC, reason)

    def verify_stopped(self, call: Call, left: Sequence[Process], program_folder: str) -> None:
        """Raise Failure if processes are left. Otherwise wait until the last ones have closed their files."""
        if left:
            raise Failure(Code.GENERIC, f"{self.name} still runs: {describe_processes(left)}")
        programs = [path.name for path in Path(program_folder).glob("*")]
        wait_for_exiting(programs, min(stretched_s(KILL_WAIT_S), call.remaining_s()))

    def status_without_master(self, call: Call, left: Sequence[Process], service: str) -> Code:
        """Return the result of the monitor action when the server has no master process.

        `left` are the server's remaining processes. `service` is the server's name in hamail's systemd drop-ins.
        """
        if left:
            reason = f"{self.name}'s master is dead, {len(left)} of its processes are left: {describe_processes(left)}"
            raise Failure(Code.GENERIC, reason)
        if call.probe:  # A probe is a one-time monitor on a node where the server is not expected to run.
            # This keeps anybody but hamail from starting the server here.
            start_guard.after_found_stopped(call, self.note_name(call), service)
        return Code.NOT_RUNNING

    def is_greeting_due(
        self, call: Call, endpoints: Sequence[str], processes: Sequence[Process], occasion: str = ""
    ) -> bool:
        """Return whether this monitor asks for a greeting. The caller reports a good one with `record_greeting`.

        Each greeting costs lines in the mail log. So a quiet server is greeted only now and then, unless a port is
        closed or keeps a client waiting, a process is halted, or `occasion` has changed. That is any text of the
        caller's, such as the last error in the log.
        """
        note = f"{self.note_name(call)}.greeted"
        greeted_s, last_occasion = _GREETED.read(note) or (0, "")
        is_recent = last_occasion == f"{call.epoch} {occasion}" and 0 <= boottime_s() - greeted_s < GREETING_EVERY_S
        is_quiet = len(processes) <= QUIET_PROCESSES_MAX and not any(map(Process.is_stopped, processes))
        ports = [endpoint for endpoint in endpoints if not endpoint.startswith("/")]
        is_regular_monitor = call.meta("hamail_group") and not call.probe
        if is_recent and is_quiet and is_regular_monitor and all(map(is_taken, ports)) and not _keep_waiting(ports):
            return False
        delete_note(note)
        return True

    def record_greeting(self, call: Call, occasion: str = "") -> None:
        _GREETED.write(f"{self.note_name(call)}.greeted", (boottime_s(), f"{call.epoch} {occasion}"))

    def fail_if_halted(self, master: Process, effect: str = "") -> None:
        if master.is_stopped():
            reason = f"{self.name}'s master {master.describe()} was halted by a signal: {effect or self.fails}"
            raise Failure(Code.GENERIC, reason)

    def classify_bad_answer(
        self,
        call: Call,
        error: NoAnswer,
        processes: Sequence[Process],
        search: Callable[[], FoundCause],
        refusal: str = "temporary-failure",
    ) -> Failure:
        """Return the error to report for a server that is running but did not answer a check correctly.

        Only a closed port counts as a failure at once, because a failure leads to a restart, which would disconnect
        clients that are still being served. `search` is called to find the cause. If it finds no cause and the server
        replied with an error, `refusal` is reported as the cause.
        """
        runs = f"{self.name}'s master runs"
        if error.kind is NoAnswerKind.REFUSED:
            return Failure(Code.GENERIC, f"{runs}, but {self.fails}: {error}")
        cause, detail = search()
        if cause:
            return self.trouble_with_cause(call, cause, detail, effect=f"{self.degraded}:")
        if error.kind is NoAnswerKind.SAID:
            return self.trouble_with_cause(call, refusal, str(error))
        if error.kind is NoAnswerKind.UNASKED:
            return Failure(Code.UNKNOWN, f"{runs}; cannot check whether {self.works}: {error}")
        return unresponsive.classify_unresponsive_service(self.note_name(call), f"{runs}, but {error}", processes)

    def trouble_with_cause(
        self, call: Call, cause: str, detail: str, outage: Outage | None = None, *, effect: str = ""
    ) -> Trouble:
        """Return the exception for a running server with a known fault, and reset the timer of its unresponsiveness."""
        unresponsive.record_answer(self.note_name(call))
        return Trouble.in_server(self.name, cause, detail, outage, effect=effect)


def _keep_waiting(endpoints: Sequence[str]) -> bool:
    waiting = tcp_sockets.ports_that_keep_waiting(WAITING_SEEN_MS)
    return any(split_endpoint(endpoint)[1] in waiting for endpoint in endpoints)


def _missing_mount(call: Call) -> str:
    point = call.text("mount").rstrip("/")
    return point if point and mounted_at(point) is None else ""


def describe_processes(processes: Sequence[Process]) -> str:
    return ", ".join(process.describe() for process in processes[:NAMES_SHOWN])


def chosen_unit(call: Call, automatic: Callable[[], str]) -> str:
    """Return the systemd unit that starts and stops the server, or "" if the server's own commands are used."""
    configured_unit = call.text("unit")
    if configured_unit == NO_UNIT or not systemd_units.systemd_runs():
        return ""
    return automatic() if configured_unit == "auto" else configured_unit


def report_to_executor(call: Call, masters: Sequence[Process], unit: str) -> None:
    """Report to hamail-executor which master processes and which cgroup it must watch."""
    for master in masters:
        call.watch(master)
    call.cgroup(unit)


def prevent_systemd_restart(unit: str, *, alone: bool = False) -> None:
    """Keep systemd from restarting the server. Call this before ending the master process."""
    if unit and systemd_units.properties(unit, "Restart").get("Restart", "no") != "no":
        systemd_units.begin_stop(unit, alone=alone)


def require_free_port(endpoint: str, service: str, *, everywhere: bool = False) -> None:
    """Raise Failure, naming the program, if another one on this node listens at `endpoint`.

    `everywhere` means that the service binds all addresses, so that a listener on any one of them is in its way.
    """
    if not is_taken(endpoint, everywhere):
        return
    match = ("-x", "src", endpoint) if endpoint.startswith("/") else ("-t", f"sport = :{split_endpoint(endpoint)[1]}")
    holders = re.findall(r'\(\("(.+?)",pid=(\d+)', "\n".join(log_lines("ss", "-Hlnp", *match)))
    who = ", ".join(f"{name} (process {pid})" for name, pid in dict(holders).items()) or "another program"
    raise Failure(Code.ARGUMENTS, f"{service} could not start here: {who} listens at {endpoint}. Disable it")


def is_taken(endpoint: str, everywhere: bool = False) -> bool:
    """True if a program of this node listens at `endpoint`. The test sends nothing over the network."""
    try:
        if endpoint.startswith("/"):
            MailSession(endpoint, QUIT_WAIT_S).close()
            return True
        host, port = split_endpoint(endpoint)
        for family, kind, _, _, address in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM):
            with socket.socket(family, kind) as probe:
                # With this option, only a listener blocks the bind, and the bind does not block a starting service.
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                if family == socket.AF_INET6:
                    probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
                probe.bind(("", port) if everywhere else address)
    except NoAnswer as error:
        return error.kind is NoAnswerKind.LATE
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    return False


def is_local_host(host: str) -> bool:
    """True if `host` resolves to an address of this node."""
    try:
        addresses = {ipaddress.ip_address(address_info[4][0]) for address_info in socket.getaddrinfo(host, None)}
    except OSError:
        return False
    if any(ip.is_loopback for ip in addresses):
        return True
    # Import netlink late, because the import is slow unless the agent server has already loaded the module.
    from hamail.services.base.netlink import open_netlink

    with open_netlink() as netlink:
        return any(present.address.ip in addresses for present in netlink.addresses())


# How far back to search the mail server's log for the cause of a fault that no other check explains.
LOG_WINDOW_S = 300
# How far back to search the log for crashes. This exceeds the 60 s after which Postfix and Dovecot restart a crashed
# program.
CRASH_LOG_WINDOW_S = 90
LOG_TIMEOUT_S = 3.0
# How many of the last log lines to read. The line that names a fault may be followed by several lines of advice.
LOG_LINES = 20
LINE_CHARS_MAX = 200
# Each cause (a key of hamail.ocf.trouble.CAUSES) with the log messages that show it. The first match counts.
CAUSE_PATTERNS = (
    (
        "storage-full",
        re.compile(r"no space left|insufficient system storage|not enough (free )?space|disk quota", re.I),
    ),
    ("logins-used-up", re.compile(r"imap-login.*(process_limit|client_limit)|login.*reached", re.I)),
    ("busy", re.compile(r"reached its process limit|process_limit|client_limit", re.I)),
    ("milter", re.compile(r"milter", re.I)),
    ("database", re.compile(r"mysql|pgsql|ldap|sql\(|table lookup problem|query error", re.I)),
    ("configuration", re.compile(r"bad command startup|command startup failed|error in configuration", re.I)),
    ("resolver", re.compile(r"name service error|temporary failure in name resolution", re.I)),
)
FATAL = re.compile(r"\bfatal: ", re.I)
# Matches log lines about faults that a restart cannot fix: a full or broken disk, a shortage of resources, or another
# server that does not answer. SASL errors count too, because Postfix relies on Dovecot for SASL.
EXTERNAL_CAUSE = re.compile(
    r"\b(no space|quota exceeded|input/output|read-only file|memory|too many|temporar\w+|signal 9|timed? ?out"
    r"|connect\w*|contact|unreachable|lookup|query|resolve|not known|host not found|sasl)\b",
    re.I,
)


def internal_fatal_error(lines: list[str]) -> str:
    """Return the last "fatal:" log line, if the fault lies in the mail server itself.

    Return "" if there is no such line, or if any such line shows an outside cause, such as a full disk.
    """
    fatal = [line for line in lines if FATAL.search(line)]
    if any(EXTERNAL_CAUSE.search(FATAL.split(line, maxsplit=1)[1]) for line in fatal):
        return ""
    return fatal[-1] if fatal else ""


def cause_of_log_line(line: str) -> str:
    """Return the cause of the fault in a log line, as a code from hamail.ocf.trouble, or "" if it is unknown."""
    return next((cause for cause, pattern in CAUSE_PATTERNS if pattern.search(line)), "")


def cause_in_log(lines: list[str]) -> FoundCause:
    """Return (cause code, description) for the latest log line that shows a known fault, or ("", "")."""
    for line in reversed(lines):
        if cause := cause_of_log_line(line):
            return cause, f"its log shows: {line}"
    return "", ""


def log_lines(*command: str) -> list[str]:
    """Run a command that prints a log, and return its last lines. Return no lines if the command cannot be run."""
    try:
        output = run(list(command), LOG_TIMEOUT_S).stdout
    except (Failure, OSError):
        return []
    return [line.strip()[:LINE_CHARS_MAX] for line in output.splitlines() if line.strip()][-LOG_LINES:]
