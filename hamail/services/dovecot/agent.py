"""The resource agent hamail:dovecot, which runs Dovecot through its systemd unit if there is one.

Sessions can outlive their master process and keep writing to mailboxes. So a stop succeeds only when no process is
left, and only then can the storage move.
"""

import re
import signal
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

from hamail.ocf import (
    measurements,
    saved_state,
    slow_start,
    start_guard,
    stop_evidence,
    systemd_units,
    unmounted_paths,
    unresponsive,
)
from hamail.ocf.agent import Action, Agent, Call
from hamail.ocf.codes import PREPARE_STORAGE, Code, Failure
from hamail.ocf.commands import require_program, run
from hamail.ocf.parameters import Kind, Parameter, Value, absolute_path
from hamail.services.base import mail_agent_helpers, spare_memory
from hamail.services.base.mail_agent_helpers import CONNECTION_FAILURES, KILL_WAIT_S
from hamail.services.dovecot import diagnose, uid_raise
from hamail.services.dovecot import settings as dovecot_settings
from hamail.services.dovecot.diagnose import fail_on_crash_loop
from hamail.services.dovecot.greetings import check_greeting, listeners_to_check
from hamail.services.dovecot.instance import (
    FOLDER_KEYS,
    MASTER_PROGRAMS,
    SAVED_SETTINGS,
    SERVER,
    STOCK_IMAP,
    UNIT,
    DovecotSettings,
    cached_settings,
    check_session,
    drop_in_name,
    find_master,
    find_processes,
    mark_of_settings,
    read_config,
    read_settings,
    settings_in,
    settings_or_fallback,
)
from hamail.services.dovecot.monitor import (
    FLAW_KEYS,
    check_service,
    find_flaws,
    running_instance,
    search_stray_mail,
    take_readings,
)
from hamail.services.dovecot.settings import CONFIG, STOCK_BASE
from hamail.services.dovecot.stale_locks import finish_search, remove_locks_in, remove_stale_locks
from hamail.services.dovecot_commands import STOCK_LIBEXEC
from hamail.services.storage_safety import restore_detection
from hamail.system.mail_client import NoAnswer, NoAnswerKind, endpoint_problem, join_endpoint
from hamail.system.mounts import mount_of
from hamail.system.patience import stretched_s
from hamail.system.processes import (
    STAT_STATE,
    Process,
    boottime_s,
    find,
    running_programs_below,
    send_signal,
    stat_fields,
    wait_gone,
)
from hamail.system.waiting import wait_until

# How long to wait for Dovecot to exit after SIGTERM. The wait is short, because the floating address is already gone,
# so nothing that Dovecot still sends could reach its clients.
TERM_WAIT_S = 0.7
BUSY_TERM_WAIT_S = 10.0  # The wait goes on for this long while a process is at work or waits for a processor.
POLL_S = 0.01
LOG_DRAIN_S = 0.02  # How long the log process may work on its last lines before the master is killed.
LOG_POLL_S = 0.001
LOG_WAIT_S = 0.5  # How long to wait for the log process to exit after that.
SESSION_LOCKS_S = 2.0  # The time limit for removing the locks of a killed check session.
PARAMETERS = (
    Parameter(name="config_file", short="configuration file", default=CONFIG, check=absolute_path),
    Parameter(
        name="unit",
        short="systemd unit",
        long='"auto": dovecot.service, if systemd has that unit; "none": Dovecot\'s own commands.',
        default="auto",
        check=systemd_units.unit_name_problem,
    ),
    Parameter(
        name="mount",
        short="mount point of the mail store",
        long="Dovecot is not started unless something is mounted there.",
        default="",
        check=absolute_path,
    ),
    Parameter(
        name="lock_scan_timeout",
        short="how long a start waits for stale lock files to be removed after a crash, in seconds",
        long="The search continues while Dovecot runs, so unless you set this, the start waits only 0.1 s. "
        "0: never remove them. Dovecot then waits two minutes for each mailbox that was left locked.",
        kind=Kind.INTEGER,
        default="2",
    ),
    Parameter(
        name="imap",
        short="address for the IMAP check",
        long="A host:port without implicit TLS. By default the listener comes from Dovecot's configuration: "
        "IMAP, IMAPS, POP3, LMTP or submission, whichever is available.",
        default=STOCK_IMAP,
        check=endpoint_problem,
    ),
    Parameter(
        name="no_imap",
        short="skip the IMAP check",
        long="Only `imaps` and `lmtp` are checked, if they are set.",
        kind=Kind.BOOLEAN,
        default="no",
    ),
    Parameter(name="imaps", short="address for the IMAPS check", default="", check=endpoint_problem),
    Parameter(name="lmtp", short="path or host:port for the LMTP check", default="", check=endpoint_problem),
    Parameter(name="greeting_timeout", short="greeting timeout, in seconds", kind=Kind.INTEGER, default="5", minimum=1),
    Parameter(
        name="probe_user",
        short="user for the login check",
        long="With OCF_CHECK_LEVEL 10 the monitor logs in, selects INBOX and sends NOOP. That detects dead storage.",
        default="",
    ),
    Parameter(
        name="probe_password_file",
        short="file with the probe user's password",
        long="The file has one line. Only root should be able to read it.",
        default="",
        check=absolute_path,
    ),
    Parameter(
        name="probe_address",
        short="the probe user's mail address",
        long="If it is set, a test mail is sent to it by SMTP every five minutes, read by IMAP or POP3, and deleted.",
        default="",
        check=lambda text: "" if re.fullmatch(r"[^\s<>@-][^\s<>@]*@[^\s<>@]+", text) else "must be a mail address",
    ),
    Parameter(
        name="login_timeout",
        short="timeout for login, EXAMINE and NOOP together, in seconds",
        kind=Kind.INTEGER,
        default="17",
        minimum=1,
    ),
)


def lock_search_name(call: Call) -> str:
    return f"{SERVER.note_name(call)}.locks"


def start(call: Call) -> None:
    """Start Dovecot unless it runs for this group, after cleaning up what a crash has left. Wait for its greetings."""
    SERVER.require_mount_for_start(call)
    settings = cached_settings(call) or read_settings(call)
    SERVER.wait_for_systemd(call, settings.unit)
    master = find_master(settings)
    former_settings = SAVED_SETTINGS.read(SERVER.note_name(call)) or settings
    if master is not None and SERVER.is_started_externally(call, [master]):
        stop_all_processes(call, former_settings)
        master = None
    lock_search = None
    if master is None:
        if find_processes(former_settings) or not systemd_units.is_certainly_down(former_settings.unit):
            kill_orphaned_children(call, former_settings)
        raise_uids_after_restore(call)
        lock_search = remove_stale_locks(call, settings.mail)
        start_guard.before_start(call, SERVER.note_name(call), drop_in_name(settings))
        launch(call, settings)
    settings = await_greetings(call, settings)
    if lock_search is not None:
        saved_state.start_background(lock_search_name(call), partial(finish_search, lock_search))
    master = find_master(settings)
    if master is None:
        raise Failure(Code.GENERIC, f"Dovecot's port answers, but no master runs in {settings.base}")
    SAVED_SETTINGS.write(SERVER.note_name(call), replace(settings, group=master.group()))
    mail_agent_helpers.report_to_executor(call, [master], settings.unit)


def raise_uids_after_restore(call: Call) -> None:
    """Raise the IMAP UIDs if the storage was restored from a backup, so that no UID is used twice."""
    if call.epoch is None:
        return
    for point in unmounted_paths.plain_disks(call):
        uid_raise.raise_uids_if_needed(call, point)
    for point in unmounted_paths.mount_points(call):
        # Detect whether the storage was restored from a backup while Dovecot was stopped.
        restore_detection.check_and_repair_claim(point)
        uid_raise.raise_uids_if_needed(call, point)


def prepare_storage(call: Call) -> None:
    """Do to the mailboxes what a start would do, for a Dovecot that another agent is about to start."""
    settings = cached_settings(call) or read_settings(call)
    if find_master(settings) is not None or find_processes(settings):
        return  # The files of a running Dovecot must not be changed.
    raise_uids_after_restore(call)
    search = remove_stale_locks(call, settings.mail)
    if search is not None:
        saved_state.start_background(lock_search_name(call), partial(finish_search, search))


def launch(call: Call, settings: DovecotSettings) -> None:
    remove_stale_pid_file(settings)
    remove_instance_lock(settings)
    if settings.unit:
        slow_start.start_patiently(call, settings.unit, partial(systemd_units.start, settings.unit))
        return
    done = run([require_program("dovecot"), "-c", call.text("config_file")], call.remaining_s())
    if done.code:
        raise Failure(Code.GENERIC, f"Dovecot did not start (rc {done.code}): {done.last_line}")


def remove_stale_pid_file(settings: DovecotSettings) -> None:
    """Remove a killed Dovecot master's pid file, because Dovecot refuses to start if the pid has been reused."""
    path = Path(settings.base) / "master.pid"
    try:
        pid = int(path.read_text())
    except (OSError, ValueError):
        return
    process = find(pid)
    if process is None or program_name(process) != "dovecot":
        path.unlink(missing_ok=True)


def remove_instance_lock(settings: DovecotSettings) -> None:
    """Remove a stale instances.lock, which would delay Dovecot's start by 10 s.

    Dovecot leaves that file behind if it is killed while registering its instance. All instances on this machine share
    the file, so it is kept while any Dovecot is running here.
    """
    lock = Path(settings.state) / "instances.lock"
    if lock.exists() and not running_programs_below(settings.libexec, MASTER_PROGRAMS):
        lock.unlink(missing_ok=True)


def await_greetings(call: Call, settings: DovecotSettings) -> DovecotSettings:
    """Wait until Dovecot greets clients.

    If Dovecot is running but too busy to greet, the start still succeeds. The monitor action later reports the cause.
    """
    try:
        return check_greeting(call, settings, CONNECTION_FAILURES | {NoAnswerKind.UNASKED}, patiently=True)
    except NoAnswer as error:
        if error.kind not in CONNECTION_FAILURES and find_master(settings) is not None:
            fail_on_crash_loop(running_instance(call, settings), str(error), call.remaining_s())
            call.warn(f"Dovecot was started, and its master runs, but {error}")
            return settings
        last_error = (diagnose.logged_errors(call.text("config_file")) or ["see the mail log"])[-1]
        raise Failure(Code.GENERIC, f"Dovecot was started, but {error}: {last_error}") from None


def kill_orphaned_children(call: Call, settings: DovecotSettings) -> None:
    """Kill a dead Dovecot master's children, which would keep serving clients and keep the mail storage busy."""
    SERVER.kill_leftovers(call, find_processes(settings))
    if settings.unit:
        systemd_units.ensure_inactive(settings.unit, KILL_WAIT_S, call.remaining_s())


def program_name(process: Process) -> str:
    return process.exe().rpartition("/")[2]


def stop(call: Call) -> None:
    settings = settings_or_fallback(call)
    start_guard.before_stop(call, SERVER.note_name(call), drop_in_name(settings))
    stop_all_processes(call, settings)
    unresponsive.record_answer(SERVER.note_name(call))


def stop_all_processes(call: Call, settings: DovecotSettings) -> None:
    """Stop Dovecot: send SIGTERM to all processes except the log process, then kill the master.

    This is faster than `doveadm stop`, which takes 1.1 s. On SIGTERM, the master stops accepting clients, signals its
    log process and sleeps for a second before it exits. Sessions stay open during that second, because an imap process
    in IDLE notices the stop only when the master is gone.

    So the processes are signalled directly, as systemd does. An imap process then says goodbye to its client, releases
    its locks and exits within 0.1 s. After that no process touches mail, so the sleeping master can be killed. The log
    process writes its remaining lines and exits when the master is gone.
    """
    saved_state.kill_background(lock_search_name(call))
    master = find_master(settings)
    mail_agent_helpers.prevent_systemd_restart(settings.unit)
    if master is not None:
        # Take the process group from the running master, because no group was saved if hamail did not start Dovecot.
        settings = replace(settings, group=master.group())
        stop_gracefully(call, settings, master)
    kill_orphaned_children(call, settings)
    SERVER.verify_stopped(call, find_processes(settings), settings.libexec)
    end_check_session(call)


def end_check_session(call: Call) -> None:
    """End a session that the check of the users has left running, and remove its locks if it has to be killed."""
    session = check_session(call)
    wait_gone(session.processes(), stretched_s(TERM_WAIT_S))
    saved_state.kill_background(session.note)
    unfinished = session.unfinished()
    if unfinished is None:
        return
    send_signal([unfinished.process], signal.SIGKILL)
    # On a disk that stalls, it ends only when it has created the lock that it was about to take.
    if wait_gone([unfinished.process], stretched_s(KILL_WAIT_S)):
        raise Failure(Code.GENERIC, f"the check of a mailbox is stuck in the kernel: {unfinished.process.describe()}")
    if unfinished.folder:
        remove_locks_in(unfinished.folder, min(SESSION_LOCKS_S, call.remaining_s()))
    session.forget()


def stop_gracefully(call: Call, settings: DovecotSettings, master: Process) -> None:
    """Send SIGTERM to the master and its children, wait for the children to exit, and then kill the master."""
    send_signal([master], signal.SIGTERM)  # Signal the master first, or it would restart its children as they exit.
    names = {process: program_name(process) for process in find_processes(settings) if process != master}
    children = {process: name for process, name in names.items() if name != "log"}
    send_signal(children, signal.SIGTERM)
    if sessions := sum(name in {"imap", "pop3"} for name in children.values()):
        call.warn(f"stopping Dovecot with {sessions} mail sessions open: their clients reconnect automatically")
    busy_end_s = boottime_s() + min(stretched_s(BUSY_TERM_WAIT_S), call.remaining_s(reserve_s=KILL_WAIT_S + 2))
    end_s = min(boottime_s() + stretched_s(TERM_WAIT_S), busy_end_s)
    # Wait for the sessions without searching again, which would take the processor from them.
    wait_gone((process for process, name in children.items() if name in {"imap", "pop3"}), end_s - boottime_s())
    while boottime_s() < busy_end_s and (busy := list(filter(is_runnable, children))):
        wait_gone(busy, POLL_S)
        end_s = min(boottime_s() + stretched_s(TERM_WAIT_S), busy_end_s)
    while master.alive() and boottime_s() < end_s:
        left = [process for process in find_processes(settings) if process != master]
        if not (others := [process for process in left if program_name(process) != "log"]):
            wait_until(lambda: not any(map(is_runnable, names)), LOG_DRAIN_S, LOG_POLL_S)
            break
        wait_gone(others, POLL_S)
    else:
        if master.alive():
            call.warn("Dovecot did not end in time after the stop request; killing it")
    send_signal([master], signal.SIGKILL)
    wait_gone([master], stretched_s(KILL_WAIT_S))
    wait_gone([process for process in find_processes(settings) if program_name(process) == "log"], LOG_WAIT_S)


def is_runnable(process: Process) -> bool:
    fields = stat_fields(process.pid)
    return fields is not None and fields[STAT_STATE] == "R"


def has_shut_down_in_order(call: Call) -> bool:
    """True after `doveadm stop`, which only sends SIGTERM. The master then removes its pid file, unlike in a crash."""
    base = Path(settings_or_fallback(call).base)
    return base.is_dir() and not (base / "master.pid").exists()


def monitor(call: Call) -> Code | None:
    settings = settings_or_fallback(call)
    master = find_master(settings)
    if master is None:
        return SERVER.status_without_master(call, find_processes(settings), drop_in_name(settings))
    SERVER.require_still_mounted(call)
    mail_agent_helpers.report_to_executor(call, [master], settings.unit)
    with measurements.measuring_afterwards(partial(take_readings, call, settings.listeners)):
        check_service(call, settings, master)
    return None


def read_and_cache_settings(call: Call) -> DovecotSettings:
    mark = saved_state.fingerprint(Path(call.text("config_file")).parent)
    return cache_settings(call, read_settings(call), mark)


def cache_settings(call: Call, settings: DovecotSettings, mark: str) -> DovecotSettings:
    saved_state.cache_result(SERVER.settings_cache_name(call), SAVED_SETTINGS.as_text(settings), mark)
    return settings


def validate(call: Call) -> None:
    require_program("dovecot")
    if call.preparing:
        read_and_cache_settings(call)
        return
    with spare_memory.remembering(call, SERVER.note_name(call), partial(mark_of_settings, call)) as known:
        check_settings(call, known)


def check_settings(call: Call, known: dict[str, str]) -> None:
    """Raise Failure if Dovecot could not start here. On a spare, also test its ports and look for flaws."""
    settings = cached_settings(call) if known else None
    mark = ""
    if settings is None:
        known.clear()
        mark = saved_state.fingerprint(Path(call.text("config_file")).parent)
    values = read_config(call, *FOLDER_KEYS, "shutdown_clients", *FLAW_KEYS, known=known)
    config = call.text("config_file")
    libexec = values.get("libexec_dir") or STOCK_LIBEXEC
    unmounted = unmounted_paths.unmounted_mount_points(call)
    problem = diagnose.start_problem(config, libexec, call.remaining_s(), unmounted, values.list_value("protocols"))
    if problem:
        raise Failure(Code.ARGUMENTS, f"Dovecot could not start here: {problem}", "configuration")
    if values.get("shutdown_clients") != "yes" and not call.is_single:
        raise Failure(
            Code.ARGUMENTS,
            "shutdown_clients must be yes in Dovecot's configuration: otherwise sessions keep the storage busy",
        )
    point = call.text("mount").rstrip("/")
    base = values.get("base_dir") or STOCK_BASE
    holder = mount_of(base)
    if point and holder is not None and holder.point == point:
        raise Failure(Code.ARGUMENTS, f"base_dir {base} is on {point}: it must stay on this node (/run/dovecot)")
    if call.spare:
        systemd_units.refuse_masked_unit(call.text("unit"), (UNIT,) if config == CONFIG else ())
        settings = settings or cache_settings(call, settings_in(call, values), mark)
        if find_master(settings) is None:
            for host, port in dovecot_settings.bound_addresses(values):
                endpoint = join_endpoint(dovecot_settings.WILDCARDS.get(host, host), port)
                mail_agent_helpers.require_free_port(endpoint, "Dovecot", everywhere=host in dovecot_settings.WILDCARDS)
            for listener in listeners_to_check(call, settings):
                mail_agent_helpers.require_free_port(listener.endpoint, "Dovecot")
        take_readings(call, ())
        if flaws := find_flaws(call, values, unmounted):
            raise flaws[0]
        search_stray_mail(call)


def review(values: Mapping[str, Value]) -> Iterator[tuple[str, str]]:
    if values["probe_address"] and not values["probe_user"]:
        yield "probe_address", "needs `probe_user`, who reads the test mail"


AGENT = Agent(
    name="dovecot",
    version="1.0",
    short="Dovecot IMAP, POP3 and LMTP server",
    long="Starts Dovecot through its systemd unit, or directly if systemd is not running, and waits for its "
    "greetings. With OCF_CHECK_LEVEL 10 the monitor completes TLS, looks up a real user and opens that user's INBOX "
    "read-only. It also logs in as the probe user, if there is one. A stop closes the sessions and "
    "succeeds only when no process is left.",
    parameters=PARAMETERS,
    review=review,
    start=Action(run=start, timeout_s=30),
    stop=Action(run=stop, timeout_s=30),
    monitor=Action(run=monitor, timeout_s=30, interval_s=10, depth=0),
    deep_monitor=Action(run=monitor, timeout_s=30, interval_s=30, depth=10),
    validate=Action(run=validate, timeout_s=10),
    more={
        **stop_evidence.actions(has_shut_down_in_order),
        PREPARE_STORAGE: Action(run=prepare_storage, timeout_s=30, is_for_hamail_only=True),
    },
)
