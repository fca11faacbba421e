"""Finds out why Postfix could not start on this node or answers badly. It also measures the mail queue."""

import errno
import ipaddress
import os
import re
import socket
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypeVar

from hamail.ocf import saved_state, unmounted_paths
from hamail.ocf.codes import Code, Failure
from hamail.ocf.commands import require_program, run
from hamail.ocf.disk_space import find_full_disk, free_space
from hamail.ocf.measurements import Values
from hamail.ocf.notes import Note
from hamail.ocf.unresponsive import NO_CAUSE, FoundCause, first_cause
from hamail.services.base import mail_agent_helpers
from hamail.services.base.mail_agent_helpers import (
    CRASH_LOG_WINDOW_S,
    LOG_LINES,
    LOG_TIMEOUT_S,
    LOG_WINDOW_S,
    ProgramRunner,
)
from hamail.services.postfix import dependency_probes
from hamail.services.postfix.queue_space import least_free
from hamail.services.postfix.settings import (
    Listener,
    MasterService,
    PostfixInstance,
    read_instance,
    read_master_cf,
    read_settings_in_use,
    read_table_types,
    read_trusted_networks,
)
from hamail.system.mail_client import split_endpoint
from hamail.system.processes import Process, boottime_s, command_line
from hamail.system.systemd import journal
from hamail.system.timed_probe import ANSWER_BYTES, run_with_deadline

PROBE_TIMEOUT_S = 3.0
SPACE_S = 1.0  # The time limit for reading the free space of the queue's disk.
POSTCONF_S = 5.0
# The time limit for probing all services that Postfix depends on. It allows for a service with two sockets to try.
DEPENDENCIES_TIMEOUT_S = 6.5
DEFAULT_PROCESS_LIMIT = 100
MILTERS = re.compile(r"\b(?:inet|unix|local):[^\s,{}]+")  # Matches a milter, such as inet:localhost:8891.
# Matches a lookup table that needs a server, such as mysql:/etc/postfix/users.cf.
TABLES = re.compile(r"\b(?:mysql|pgsql|ldap|tcp|socketmap|memcache|mongodb):[^\s,{}()]+")
# Captures the endpoint in "check_policy_service unix:private/quota".
POLICIES = re.compile(r"check_policy_service\s+\{?\s*((?:inet|unix):[^\s,{}]+)")
DEPENDENCIES_MAX = 16
TAIL_BYTES = 256 << 10  # How much of the end of a log file is read.
JOURNAL_LINES = 500
# Matches a warning or error in the log, except for two harmless ones about main.cf.
_COMPLAINT = re.compile(r"(warning|error|fatal):(?!.*(overriding earlier entry|unused parameter))")
# Matches the master's log line about an SMTP server that has died at its start.
THROTTLED = re.compile(r"/(smtpd|postscreen): bad command startup")

T = TypeVar("T")

_INSTANCE = Note(tuple[dict[str, str], tuple[MasterService, ...]])  # The settings and the services.


class RunningPostfix(NamedTuple):
    """The folders, unit and processes of a running Postfix instance."""

    folder: str  # The configuration folder.
    queue: str
    unit: str
    processes: tuple[Process, ...]
    on_storage: bool = True  # True if the queue is on the group's storage rather than on a disk of this node.


def find_trouble(instance: RunningPostfix, seconds: float) -> FoundCause:
    """Search for the cause of slow answers or temporary errors."""
    searches = (
        lambda: find_full_storage(instance),
        lambda: _find_failing_dependency(instance),
        lambda: find_exhausted_process_limit(instance),
        find_full_disk,
        lambda: mail_agent_helpers.cause_in_log(journal_warnings(instance.unit)),
    )
    return first_cause(searches, seconds)


def fail_on_crash_loop(instance: RunningPostfix, seconds: float) -> None:
    """Raise Failure if a misconfiguration on this node makes smtpd die at every start.

    Call this after Postfix has failed to send its SMTP greeting.
    """
    cause, detail = first_cause((lambda: _find_crash_loop(instance),), seconds)
    if cause:
        raise Failure(Code.GENERIC, f"Postfix cannot serve any client: {detail}", cause)


def _find_crash_loop(instance: RunningPostfix) -> FoundCause:
    if any(Path(process.exe()).name == "smtpd" for process in instance.processes):
        return NO_CAUSE  # An smtpd is running and may be serving a client, so this is no crash loop.
    lines = recent_warnings(instance, CRASH_LOG_WINDOW_S)
    fatal = mail_agent_helpers.internal_fatal_error(lines) if any(map(THROTTLED.search, lines)) else ""
    if not fatal or _is_any_disk_full(instance):
        return NO_CAUSE
    return "configuration", f"its SMTP server dies at every start: {fatal}"


def _is_any_disk_full(instance: RunningPostfix) -> bool:
    cause, _ = find_full_storage(instance)
    if not cause:
        cause, _ = find_full_disk()
    return bool(cause)


def _find_failing_dependency(instance: RunningPostfix) -> FoundCause:
    failures = dependency_probes.failing(list_dependencies(instance.folder, instance.queue), DEPENDENCIES_TIMEOUT_S)
    return next(((helper.cause, problem) for helper, problem in failures.items()), NO_CAUSE)


def list_dependencies(folder: str, queue: str) -> list[dependency_probes.Dependency]:
    """Return a probe for each service that this instance's settings name, and for the name servers."""
    settings = settings_in_use(folder, POSTCONF_S)
    text = "\n".join(settings.values())
    milters = set(MILTERS.findall(" ".join(value for name, value in settings.items() if name.endswith("_milters"))))
    endpoints_of = partial(dependency_probes.possible_endpoints, queue=queue)
    postmap = require_program("postmap")
    # The DNS probe comes first, because many other dependencies fail if DNS fails.
    dependencies = dependency_probes.dns_dependencies(PROBE_TIMEOUT_S)
    for what, specs in (("milter", milters), ("policy service", set(POLICIES.findall(text)))):
        dependencies += [
            dependency_probes.filter_dependency(what, spec, endpoints_of(spec), PROBE_TIMEOUT_S)
            for spec in sorted(specs)
        ]
    for name in sorted(set(TABLES.findall(text))):
        if table := re.match(r"socketmap:(unix:[^:]+)", name):  # postmap would not look in the queue folder.
            dependencies.append(
                dependency_probes.listener_dependency("database", "the table", endpoints_of(table[1]), name)
            )
        else:
            dependencies.append(dependency_probes.table_dependency(postmap, folder, name, PROBE_TIMEOUT_S))
    return dependencies[:DEPENDENCIES_MAX]


def find_full_storage(instance: RunningPostfix) -> FoundCause:
    """Report a fault if the queue's disk has less free space than Postfix needs: 1.5 times the maximum message size."""
    required_bytes, setting = least_free(configured_instance(instance.folder).settings)

    def describe_shortage() -> str:
        space = free_space(instance.queue)
        too_little = f"too little space is left for a message: {setting} requires {required_bytes // 10**6} MB"
        return space.full or (too_little if space.free_bytes <= required_bytes else "")

    shortage = run_with_deadline(describe_shortage, SPACE_S)
    if not shortage:
        return NO_CAUSE
    cause, where = ("storage-full", "the storage") if instance.on_storage else ("disk-full", "the disk of this node")
    return cause, f"on {where} with its queue {instance.queue}, {shortage}"


def find_exhausted_process_limit(instance: RunningPostfix, ports: Sequence[int] = ()) -> FoundCause:
    """Find an SMTP service, if given on one of these ports, that has reached its process limit. 0 means unlimited."""
    configured = configured_instance(instance.folder)
    running = Counter(_service_and_program(process) for process in instance.processes)
    for service in configured.services_running("smtpd"):
        own_ports = {
            split_endpoint(listener.endpoint)[1] for listener in replace(configured, services=(service,)).listeners()
        }
        if ports and own_ports and own_ports.isdisjoint(ports):
            continue
        limits = (service.process_limit, configured.value("default_process_limit"))
        limit = next((int(value) for value in limits if value.isdigit()), DEFAULT_PROCESS_LIMIT)
        if limit and running[service.name, "smtpd"] >= limit:
            return "busy", (
                f"all {limit} processes of its service {service.name} are taken by clients; further clients have to "
                "wait. Check where they come from, or raise its process limit"
            )
    return NO_CAUSE


def _service_and_program(process: Process) -> tuple[str, str]:
    """Return (name of the service in master.cf, name of the program) for a Postfix process.

    The service's name is on the command line, after -n, only if it differs from the program's name.
    """
    argv = command_line(process)
    if not argv:
        return "", ""
    program = Path(argv[0]).name
    service = argv[argv.index("-n") + 1] if "-n" in argv[:-1] else program
    return service, program


def journal_warnings(unit: str) -> list[str]:
    """Return the latest warnings in the journal of a unit, the newest last."""
    command = _journal_command(unit, time.time() - LOG_WINDOW_S, LOG_LINES)
    return mail_agent_helpers.log_lines(*command)[::-1] if unit else []


def _journal_command(unit: str, since: float, count: int) -> list[str]:
    return journal.newest_first(journal.TEXT, f"@{since:.3f}", count, unit=unit, priority="warning")


def started_s(instance: RunningPostfix) -> float:
    """Return when the oldest process of the running Postfix has started, as Unix time."""
    ticks = min((process.start_ticks for process in instance.processes), default=0)
    return time.time() - boottime_s() + ticks / os.sysconf("SC_CLK_TCK")


def recent_warnings(instance: RunningPostfix, since_s: float) -> list[str]:
    """Return the latest warnings of the running Postfix, the newest last. Raises Failure, ProbeFailed or ProbeHung."""
    now = time.time()
    since = max(now - since_s, started_s(instance))
    path = configured_instance(instance.folder).value("maillog_file")
    if path and not path.startswith("/dev/"):
        lines = _warnings_in_file(path, range(int(since), int(now + LOG_TIMEOUT_S) + 1))
    elif instance.unit:
        lines = run(_journal_command(instance.unit, since, JOURNAL_LINES), LOG_TIMEOUT_S).stdout.splitlines()[::-1]
    else:
        lines = []
    return [line[: mail_agent_helpers.LINE_CHARS_MAX] for line in lines if _COMPLAINT.match(line)][-LOG_LINES:]


def _warnings_in_file(path: str, seconds: range) -> list[str]:
    stamps = {time.strftime("%b %d %H:%M:%S", time.localtime(second)) for second in seconds}

    def tail() -> str:
        with Path(path).open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - TAIL_BYTES))
            lines = file.read().decode(errors="replace").splitlines()
        return "\n".join(filter(_COMPLAINT.search, lines))[1 - ANSWER_BYTES :]

    stamped_lines = re.findall(r"(?m)^(.{15}) .*?\]: (.*)", run_with_deadline(tail, LOG_TIMEOUT_S))
    return [line for stamp, line in stamped_lines if stamp in stamps]


def last_warning(unit: str) -> str:
    return (journal_warnings(unit) or ["see the mail log"])[-1]


# The functions below let Postfix itself test its configuration, without using the queue or leaving anything behind.
# Every Postfix program first reads all of main.cf and exits on an invalid value. postmap is used because it needs
# neither the queue nor a lock.

ANY_QUERY = ("-q", "x", "static:x")
# The file name suffix that postmap gives to each type of compiled table.
COMPILED_TABLE_SUFFIXES = {"hash": ".db", "btree": ".db", "lmdb": ".lmdb", "cdb": ".cdb"}
OTHER_TABLE_TYPES = ("cidr", "pcre", "regexp", "texthash", "ldap", "memcache", "mongodb", "mysql", "pgsql", "sqlite")
# Captures the type and the path of a table such as hash:/etc/aliases.
TABLE_FILE = re.compile(
    rf"(?<![\w/.-])({'|'.join((*COMPILED_TABLE_SUFFIXES, *OTHER_TABLE_TYPES))}):(/(?!/)[^\s,{{}}$]+)(?![^\s,}}])"
)


def start_problem(folder: str, daemons: str, seconds: float, unmounted: Sequence[str], known: dict[str, str]) -> str:
    """Return why Postfix would not start on this node, or "" if it would. `daemons` is its daemon_directory.

    See `ProgramRunner` for `known`.
    """
    done = run([require_program("postmap"), "-c", folder, *ANY_QUERY], seconds)
    complaint = done.last_line if done.code else ""
    if "no local interface found" in complaint:
        # Repeat the check with inet_interfaces = all, because the setting may name the floating address, which only the
        # active node has.
        complaint = _config_error_ignoring_interfaces(folder, seconds)
    if complaint:
        return complaint
    ask = ProgramRunner(seconds, known)
    services = read_master_cf(ask, folder, expand=False)
    fatal = [line for line in ask.last.stderr.splitlines() if "fatal:" in line]
    return fatal[-1] if fatal else _listener_problem(services, daemons) or _missing_table(folder, seconds, unmounted)


def missing_address(listeners: Sequence[Listener]) -> str:
    """Return a message if Postfix could not bind one of these listeners on this node, or else ""."""
    for listener in listeners:
        host = split_endpoint(listener.endpoint)[0]
        try:
            family, kind, _, _, address = socket.getaddrinfo(host, 0, flags=socket.AI_NUMERICHOST)[0]
            with socket.socket(family, kind) as probe:
                probe.bind(address)
        except OSError as error:
            if error.errno == errno.EADDRNOTAVAIL:
                return f"it is to listen at {listener.endpoint}, but this node does not have that address"
    return ""


def _config_error_ignoring_interfaces(folder: str, seconds: float) -> str:
    # Put the temporary copy of main.cf in /run, which is writable even if a disk is full.
    with tempfile.TemporaryDirectory(prefix="hamail-postfix-", dir="/run") as copy:
        main = Path(copy, "main.cf")
        main.write_bytes(Path(folder, "main.cf").read_bytes() + b"\ninet_interfaces = all\n")
        # Backdate the file, because Postfix delays reading a main.cf that has just been modified.
        os.utime(main, (1, 1))
        done = run([require_program("postmap"), "-c", copy, *ANY_QUERY], seconds)
        return done.last_line if done.code else ""


def _listener_problem(services: Sequence[MasterService], daemons: str) -> str:
    for service in services:
        if service.kind != "inet":
            continue
        port = service.name.rpartition(":")[2]
        program = Path(daemons, service.command)
        try:
            if not port.isdigit():
                socket.getservbyname(port, "tcp")
        except OSError:
            return f"master.cf has the service {service.name}, but /etc/services has no port {port}"
        if not program.exists():
            return f"master.cf has the service {service.name}, but there is no program {program}"
    return ""


def _missing_table(folder: str, seconds: float, unmounted: Sequence[str]) -> str:
    """Return a message if a lookup table's file or driver is missing on this node, or else "".

    The tables are not opened, because a database outage would then be blamed on this node.
    """
    drivers = read_table_types(ProgramRunner(seconds), folder)
    for name, value in settings_in_use(folder, seconds).items():
        for kind, path in TABLE_FILE.findall(value):
            if drivers and kind not in drivers:
                return f"{name} has the table {kind}:{path}, but Postfix's driver for {kind} is not installed"
            file = path + COMPILED_TABLE_SUFFIXES.get(kind, "")
            if unmounted_paths.is_missing(file, unmounted):
                return f"{name} has the table {kind}:{path}, but there is no {file}"
    return ""


def source_address_problem(folder: str, floating: Sequence[str], seconds: float) -> str:
    """Return a message if outgoing mail is bound to an address of another machine, or else "".

    `floating` lists the group's floating addresses, which are allowed. If it is empty, nothing is checked.
    """
    if floating:
        for name, value in settings_in_use(folder, seconds).items():
            if name.endswith(("smtp_bind_address", "smtp_bind_address6")) and _is_foreign_address(value, floating):
                return f"{name} is {value}, which is neither an address of this group nor one of this server"
    return ""


def _is_foreign_address(value: str, floating: Sequence[str]) -> bool:
    try:
        address = ipaddress.ip_address(value.strip("[]"))
        with socket.socket(socket.AF_INET if address.version == 4 else socket.AF_INET6, socket.SOCK_DGRAM) as probe:
            probe.bind((str(address), 0))
    except (ValueError, OSError) as error:
        return isinstance(error, OSError) and error.errno == errno.EADDRNOTAVAIL and str(address) not in floating
    return False


def config_sources(folder: str) -> tuple[Path, ...]:
    """Return the files whose change invalidates cached output of postconf.

    Lookup tables are left out, because they may be symlinks to the group's storage.
    """
    return Path(folder, "main.cf"), Path(folder, "master.cf"), Path(require_program("postconf"))


def settings_in_use(folder: str, seconds: float) -> dict[str, str]:
    """Return Postfix's explicit settings."""
    return _cached(folder, "in-use", Note(dict[str, str]), seconds, read_settings_in_use)


def configured_instance(folder: str) -> PostfixInstance:
    """Return all settings and services. They are empty if the configuration cannot be read."""

    def read(ask: ProgramRunner, folder: str) -> tuple[dict[str, str], tuple[MasterService, ...]]:
        instance = read_instance(ask, folder)
        networks = {"mynetworks": read_trusted_networks(ProgramRunner(POSTCONF_S), folder)}
        complete = not any(done.code for done in ask.results)
        return (instance.settings | networks, instance.services) if complete else ({}, ())

    try:
        settings, services = _cached(folder, "instance", _INSTANCE, POSTCONF_S, read)
    except Failure:
        settings = {}
        services = ()
    return PostfixInstance(folder, settings, services)


def _cached(folder: str, name: str, kind: Note[T], seconds: float, read: Callable[[ProgramRunner, str], T]) -> T:
    """Return the result of `read`, cached until the configuration, Postfix or the host name changes."""
    note = f"postfix-{folder}.{name}-{socket.gethostname()}"
    remembered = kind.from_text(saved_state.cached_result(note, *config_sources(folder)))
    if remembered is not None:
        return remembered
    fingerprint = saved_state.fingerprint(*config_sources(folder))
    ask = ProgramRunner(seconds)
    result = read(ask, folder)
    if not any(done.code for done in ask.results):
        saved_state.cache_result(note, kind.as_text(result), fingerprint)
    return result


# The code below measures the queue directly from its folders, because postqueue would read every message.

# The time limit in seconds for counting the mail in each queue. The "hold" queue is not counted, because mail is put
# there on purpose.
QUEUE_COUNT_LIMITS_S = {"deferred": 0.8, "active": 0.3, "incoming": 0.3, "maildrop": 0.1}
LONG_QUEUE = 1000  # A start does not wait for work on every mail of a longer queue.
MEASURE_EVERY_S = 55.0
OPENING_S = 0.6  # The time limit for reading the arrival times.
OPENED_MAX = 2000  # The most files to open in each queue to read their arrival times.
HEAD_BYTES = 256
# Matches the arrival time at the start of a Postfix queue file. It is in the T record, which may follow a C (size)
# record.
_ARRIVAL = re.compile(rb"(?:\A|\AC.[ 0-9]+)T.([0-9]{9,11})", re.DOTALL)


def measure_queue(queue: str) -> Values:
    """Measure the length of the mail queue and the age of its oldest message.

    If a time limit is reached, the results are lower bounds. This function hangs if the storage is dead.
    """
    counts = dict.fromkeys(QUEUE_COUNT_LIMITS_S, 0)
    sample = []
    unfinished = set()
    for name, seconds in QUEUE_COUNT_LIMITS_S.items():
        end_s = time.monotonic() + seconds
        for path in queue_files(f"{queue}/{name}"):
            counts[name] += 1
            if counts[name] <= OPENED_MAX:
                sample.append(path)
            if time.monotonic() > end_s:
                unfinished.add(name)
                break
    end_s = time.monotonic() + OPENING_S
    length = sum(counts.values())
    arrivals = [arrival_time(path) for path in sample if time.monotonic() < end_s]
    age_s = max((int(time.time()) - at for at in arrivals if at), default=0)
    return [
        {"measure": "queue_length", "value": length, "at_least": bool(unfinished)},
        {"measure": "queue_deferred", "value": counts["deferred"], "at_least": "deferred" in unfinished},
        {"measure": "queue_age", "value": max(0, age_s), "at_least": bool(unfinished) or len(arrivals) < length},
    ]


def queue_files(folder: str) -> Iterator[str]:
    with suppress(FileNotFoundError, NotADirectoryError), os.scandir(folder) as entries:
        for entry in entries:
            if entry.is_dir(follow_symlinks=False):
                yield from queue_files(entry.path)
            elif entry.is_file(follow_symlinks=False):
                yield entry.path


def arrival_time(path: str) -> int:
    """Return the arrival time (Unix time) that is stored in a queue file, or 0 if the file is gone.

    The file's mtime cannot be used, because Postfix sets it to the time of the next delivery attempt.
    """
    with suppress(OSError):
        handle = os.open(path, os.O_RDONLY | os.O_NOATIME | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            match = _ARRIVAL.match(os.read(handle, HEAD_BYTES))
        finally:
            os.close(handle)
        return int(match[1]) if match else 0
    return 0
