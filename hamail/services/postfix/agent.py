"""The resource agent hamail:postfix, which runs Postfix through its systemd unit if there is one.

The monitor checks the master process and the SMTP banner. To keep accepted mail from being stranded, Postfix starts
only if its queue is on the file system that `mount` names. A stop succeeds only when no process of the instance is
left, so that nothing writes to the queue once the storage moves to another node.
"""

import os
import signal
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path

from hamail.ocf import (
    saved_state,
    slow_start,
    start_guard,
    stop_evidence,
    systemd_units,
    unmounted_paths,
    unresponsive,
)
from hamail.ocf.agent import Action, Agent, Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.commands import require_program, run
from hamail.ocf.parameters import Kind, Parameter, absolute_path
from hamail.ocf.saved_state import delete_note, write_note
from hamail.services.base import mail_agent_helpers, spare_memory
from hamail.services.base.mail_agent_helpers import (
    CONNECTION_FAILURES,
    DEEP_CHECK_LEVEL,
    KILL_WAIT_S,
    describe_processes,
)
from hamail.services.postfix import (
    causes,
    dependency_probes,
    diagnose,
    filter_start,
    memory,
    stop_command,
    units_and_chroot,
)
from hamail.services.postfix.diagnose import fail_on_crash_loop
from hamail.services.postfix.greetings import (
    DEFAULT_RECIPIENT,
    listener_to_check,
)
from hamail.services.postfix.instance import (
    SAVED_SETTINGS,
    SERVER,
    PostfixSettings,
    cached_settings,
    read_and_cache_settings,
    read_settings,
    settings_or_fallback,
)
from hamail.services.postfix.monitor import monitor, report_masters, running_instance, take_readings
from hamail.services.postfix.processes import find_masters, find_processes
from hamail.services.postfix.settings import (
    CONFIG,
)
from hamail.services.postfix.units_and_chroot import drop_in_name
from hamail.system.mail_client import (
    NoAnswer,
    NoAnswerKind,
    check_smtp_greeting,
    endpoint_problem,
    wait_for,
)
from hamail.system.mounts import mount_of
from hamail.system.patience import stretched_s
from hamail.system.processes import (
    send_signal,
    wait_gone,
)
from hamail.system.timed_probe import ProbeFailed, ProbeHung, run_with_deadline

QUEUE_FOLDERS = (
    *("active", "bounce", "corrupt", "defer", "deferred", "flush", "hold", "incoming"),
    *("maildrop", "pid", "private", "public", "saved", "trace"),
)
MAIL_QUEUES = ("deferred", "active", "hold", "incoming", "maildrop")
# The name of the state file that tells Postfix's unit that its chroot is up to date.
CHROOT_MARK = "{service}-chroot-is-current"
# How long the start action waits for a greeting from postscreen. The wait is short, because postscreen delays its full
# greeting on purpose.
POSTSCREEN_START_WAIT_S = 0.2
TERM_WAIT_S = 10.0  # How long the master may take to end after SIGTERM.
CHILDREN_WAIT_S = 1.0  # How long its children may take after that.
FOLDER_CHECK_S = 5.0  # The time limit for checking the queue and data folders, whose storage may hang.

PARAMETERS = (
    Parameter(name="config_dir", short="configuration directory", default=CONFIG, check=absolute_path),
    Parameter(
        name="unit",
        short="systemd unit",
        long='"auto": the distribution\'s unit for this instance, or a transient one; "none": Postfix\'s own commands.',
        default="auto",
        check=systemd_units.unit_name_problem,
    ),
    Parameter(
        name="mount",
        short="mount point of the storage that holds the queue",
        long="Postfix is not started unless queue_directory is on the file system mounted there. Otherwise it would "
        "create a new, empty queue on the root disk.",
        default="",
        check=absolute_path,
    ),
    Parameter(
        name="banner",
        short="address for the SMTP check",
        long="By default a listener from master.cf: port 25, 587, 465, or else any other. Whether it needs TLS or "
        "a PROXY header is read from Postfix's configuration too.",
        default="",
        check=endpoint_problem,
    ),
    Parameter(
        name="banner_timeout",
        short="timeout for the SMTP banner, in seconds",
        long="If this is not set, postscreen's delay is added.",
        kind=Kind.INTEGER,
        default="5",
        minimum=1,
    ),
    Parameter(
        name="probe_recipient",
        short="recipient for the deep check (RCPT TO, no mail is sent)",
        long="This address must be accepted, in addition to that of a user whom the agent finds on its own.",
        default=DEFAULT_RECIPIENT,
    ),
)


def start(call: Call) -> None:
    """Start Postfix unless hamail has already done so, and wait for its SMTP banner."""
    settings = cached_settings(call) or read_settings(call)
    require_queue_on_mount(call, settings)
    settings = replace(settings, folder=os.path.realpath(settings.queue))
    SERVER.wait_for_systemd(call, settings.unit)
    masters = find_masters(settings)
    if SERVER.is_started_externally(call, masters):
        stop_all_processes(call, settings)
        masters = []
    if not masters:
        if find_processes(settings) or not systemd_units.is_certainly_down(settings.unit):
            kill_orphaned_children(call, settings)
        prepare_queue(call, settings)
        filter_start.wait_for_filters(call)
        start_guard.before_start(call, SERVER.note_name(call), drop_in_name(settings.unit))
        launch(call, settings)
    await_banner(call, settings)
    if not masters:
        units_and_chroot.start_wrapper_unit(settings.unit)
    memory.forget_since_start(call.text("config_dir"))
    delete_note(f"{SERVER.note_name(call)}.verdict")
    SAVED_SETTINGS.write(SERVER.note_name(call), settings)
    report_masters(call, settings, find_masters(settings))


def require_queue_on_mount(call: Call, settings: PostfixSettings) -> None:
    point = call.text("mount").rstrip("/")
    if not point:
        return
    SERVER.require_mount_for_start(call)
    holder = mount_of(settings.queue)
    if holder is None or holder.point != point:
        where = holder.point if holder else "nowhere"
        raise Failure(
            Code.ARGUMENTS,
            f"queue_directory {settings.queue} is on {where}, not on {point}: the queue would not move with the "
            "group. Set queue_directory in main.cf, or correct `mount`",
        )


def prepare_queue(call: Call, settings: PostfixSettings) -> None:
    """Check the queue before Postfix starts, but faster than `postfix start` would.

    If queue folders are missing, run `postfix check`. Otherwise run at most postsuper, which finds misplaced files. The
    slow check of permissions is left to the validate-all action.

    Finally, create the file `quick-start`, which makes Postfix skip its own checks at the next start.
    """
    queue = Path(settings.queue)
    folder = call.text("config_dir")
    if not all((queue / name).is_dir() for name in QUEUE_FOLDERS):
        if not queue.is_dir():
            raise Failure(Code.GENERIC, f"queue_directory {queue} does not exist: is the right storage mounted?")
        argv = [require_program("postfix"), "-c", folder, "check"]
    else:
        argv = [require_program("postsuper"), "-c", folder] if needs_postsuper(call, settings.queue) else []
    if argv:
        done = run(argv, call.remaining_s())
        if done.code:
            raise Failure(Code.GENERIC, f"Postfix's check of its queue failed: {done.last_line}")
    # Ignore errors such as a full disk. Without the quick-start file, Postfix merely starts more slowly.
    with suppress(OSError):
        (queue / "quick-start").touch()


def needs_postsuper(call: Call, queue: str) -> bool:
    """True if postsuper must check the queue before the start.

    postsuper reads every inode of the queue. So after a failover, a long queue is only sampled.
    """
    if call.released:
        return False
    every_mail = (path for name in MAIL_QUEUES for path in diagnose.queue_files(f"{queue}/{name}"))
    try:
        mails = list(islice(every_mail, diagnose.LONG_QUEUE + 1))
    except OSError:
        return True
    if len(mails) <= diagnose.LONG_QUEUE or not call.failed_over:
        return bool(mails)
    # This node does not find the mail by its ID if the other node has sorted the queue into different folders.
    search = [require_program("postcat"), "-c", call.text("config_dir"), "-eq", Path(mails[0]).name]
    return bool(run(search, call.remaining_s()).code)


def launch(call: Call, settings: PostfixSettings) -> None:
    service = drop_in_name(settings.unit)
    mark = CHROOT_MARK.format(service=service)
    queue = Path(settings.queue)
    if service and (not settings.chroot or units_and_chroot.refresh_chroot(queue, settings.authorities)):
        write_note(mark)
    try:
        if not settings.unit:
            done = run([require_program("postfix"), "-c", call.text("config_dir"), "start"], call.remaining_s())
            if done.code and not find_masters(settings):
                raise Failure(Code.GENERIC, f"postfix start failed: {done.last_line}")
        else:
            start_unit = partial(units_and_chroot.start, settings.unit, call.text("config_dir"))
            slow_start.start_patiently(call, settings.unit, start_unit)
    finally:
        delete_note(mark)
        (queue / "quick-start").unlink(missing_ok=True)


def await_banner(call: Call, settings: PostfixSettings) -> None:
    """Wait for the SMTP banner.

    If Postfix is running but too busy to greet, the start still succeeds. The monitor action later reports the cause.
    """
    listener = listener_to_check(call, settings)
    if listener is None or dependency_probes.dovecot_problem(listener.sasl, settings.queue):
        if not find_masters(settings):
            warning = diagnose.last_warning(settings.unit)
            raise Failure(Code.GENERIC, f"Postfix was started, but its master has died: {warning}")
        return
    seconds = POSTSCREEN_START_WAIT_S if listener.delay_s else call.limit_s("banner_timeout")
    check = partial(check_smtp_greeting, listener.endpoint, seconds, proxy=listener.proxy, tls=listener.tls)
    try:
        wait_for(check, call.remaining_s(reserve_s=2.0), CONNECTION_FAILURES | {NoAnswerKind.UNASKED})
    except NoAnswer as error:
        alive = bool(find_masters(settings))
        if alive and listener.delay_s and error.kind is NoAnswerKind.LATE:
            return
        if alive and error.kind not in CONNECTION_FAILURES:
            fail_on_crash_loop(running_instance(call, settings), call.remaining_s())
            call.warn(f"Postfix was started, and its master runs, but {error}")
            return
        state = "its master runs" if alive else "its master has died"
        reason = f"Postfix was started, but {error}; {state}: {diagnose.last_warning(settings.unit)}"
        raise Failure(Code.GENERIC, reason) from None


def kill_orphaned_children(call: Call, settings: PostfixSettings) -> None:
    """Kill the processes that a dead Postfix master left behind.

    These processes would otherwise hold ports and locks, and keep the systemd unit active. SIGKILL is sent at once,
    because Postfix is crash-safe and the processes are useless without their master.
    """
    orphans = find_processes(settings)
    if settings.unit:
        state = systemd_units.query_state(settings.unit)
        # A process without a program is in the middle of its exit, and is no orphan.
        wait_gone([process for process in state.processes() if not process.exe()], stretched_s(CHILDREN_WAIT_S))
        orphans += [process for process in state.processes() if process not in orphans]
        if not orphans and state.down:
            return
    SERVER.kill_leftovers(call, orphans)
    if settings.unit:
        systemd_units.ensure_inactive(settings.unit, CHILDREN_WAIT_S, call.remaining_s(), alone=True)


def stop(call: Call) -> None:
    settings = settings_or_fallback(call)
    start_guard.before_stop(call, SERVER.note_name(call), drop_in_name(settings.unit))
    stop_all_processes(call, settings)
    unresponsive.record_answer(SERVER.note_name(call))


def stop_all_processes(call: Call, settings: PostfixSettings) -> None:
    """Send SIGTERM to the master, wait for it through its pidfd, and kill any processes that remain.

    `postfix stop` is not used, because it waits in whole seconds and fails if main.cf is broken or names an address
    that this node lacks.
    """
    mail_agent_helpers.prevent_systemd_restart(settings.unit, alone=True)
    masters = find_masters(settings)
    send_signal(masters, signal.SIGTERM)
    wait_s = min(TERM_WAIT_S, call.remaining_s(reserve_s=KILL_WAIT_S + 1))
    if stuck := wait_gone(masters, stretched_s(wait_s)):
        call.warn(f"Postfix's master {describe_processes(stuck)} did not end within {wait_s:.1f} s: killing it")
    elif masters:
        wait_gone(find_processes(settings), stretched_s(CHILDREN_WAIT_S))
    kill_orphaned_children(call, settings)
    SERVER.verify_stopped(call, find_processes(settings), settings.daemons)
    units_and_chroot.stop_wrapper_unit(settings.unit)


def validate(call: Call) -> None:
    if call.preparing:
        read_and_cache_settings(call)
        return
    mark = partial(saved_state.fingerprint, *diagnose.config_sources(call.text("config_dir")))
    with spare_memory.remembering(call, SERVER.note_name(call), mark) as known:
        settings = cached_settings(call) if known else None
        if settings is None:
            settings = read_and_cache_settings(call) if call.spare else read_settings(call)
        check_settings(call, settings, known)


def check_settings(call: Call, settings: PostfixSettings, known: dict[str, str]) -> None:
    """Raise Failure if Postfix could not start or work on this node. `known` caches the output of programs."""
    if not Path(settings.daemons, "master").exists():
        raise Failure(Code.INSTALLED, f"{settings.daemons}/master is missing: reinstall Postfix")
    unmounted = unmounted_paths.unmounted_mount_points(call)
    start_error = diagnose.start_problem(
        call.text("config_dir"), settings.daemons, call.remaining_s(), unmounted, known
    )
    if start_error:
        raise Failure(Code.ARGUMENTS, f"Postfix could not start here: {start_error}", "configuration")
    if settings.inet not in {"all", "loopback-only"} and not call.is_single:
        call.warn(
            "inet_interfaces is not `all`: without its addresses every Postfix command fails, even `postfix stop`"
        )
    try:
        run_with_deadline(lambda: check_folders(call, settings), FOLDER_CHECK_S)
    except ProbeHung as error:
        raise Failure(Code.UNKNOWN, f"checking queue_directory and data_directory: {error}") from None
    except ProbeFailed as error:
        raise Failure(Code.ARGUMENTS, str(error)) from None
    if call.spare:
        stock = os.path.normpath(call.text("config_dir")) == CONFIG
        systemd_units.refuse_masked_unit(
            call.text("unit"), (units_and_chroot.UNIT, units_and_chroot.INSTANCE_UNIT) if stock else ()
        )
        floating = call.meta("hamail_addresses").split()
        if problem := diagnose.source_address_problem(call.text("config_dir"), floating, call.remaining_s()):
            raise Failure(Code.ARGUMENTS, f"Postfix could not send mail from here: {problem}", "configuration")
        if not find_masters(settings):
            for listener in settings.listeners:
                mail_agent_helpers.require_free_port(listener.endpoint, "Postfix", everywhere=listener.everywhere)
        take_readings(call, settings)
        instance = diagnose.configured_instance(call.text("config_dir"))
        if instance.services:
            causes.check_spare(instance, causes.GroupContents(unmounted, call.meta("hamail_resources").split()))
        return
    if call.level >= DEEP_CHECK_LEVEL and Path(settings.queue, "pid").is_dir():
        done = run([require_program("postfix"), "-c", call.text("config_dir"), "check"], call.remaining_s())
        if done.code:
            raise Failure(Code.ARGUMENTS, f"postfix check failed: {done.last_line}")


def check_folders(call: Call, settings: PostfixSettings) -> str:
    """Raise ProbeFailed if the queue is not on the storage, or if data_directory is missing or misowned."""
    point = call.text("mount")
    if point and not unmounted_paths.is_below(settings.queue, [point]):
        raise ProbeFailed(
            f"queue_directory {settings.queue} is not on {point}: the queue would not move with the group. "
            "Set queue_directory in main.cf, or correct `mount`"
        )
    if unmounted_paths.is_below(settings.data, unmounted_paths.unmounted_mount_points(call)):
        return ""
    path = Path(settings.data)
    if not path.is_dir():
        raise ProbeFailed(f"data_directory {path} does not exist: create it, owned by {settings.owner}")
    if path.owner() != settings.owner:
        raise ProbeFailed(f"data_directory {path} belongs to {path.owner()}, not to {settings.owner}: chown it")
    return ""


AGENT = Agent(
    name="postfix",
    version="1.0",
    short="Postfix mail server",
    long="Starts Postfix through its systemd unit, or directly if systemd is not running, and waits for "
    "the SMTP banner. The monitor checks this instance's master process and the banner, and with OCF_CHECK_LEVEL 10 "
    "also what becomes of real mail, and what a stranger and a user would get. "
    "A stop succeeds only when no process of the instance is left. Set inet_interfaces = all.",
    parameters=PARAMETERS,
    start=Action(run=start, timeout_s=60),
    stop=Action(run=stop, timeout_s=30),
    monitor=Action(run=monitor, timeout_s=30, interval_s=10, depth=0),
    deep_monitor=Action(run=monitor, timeout_s=30, interval_s=30, depth=10),
    validate=Action(run=validate, timeout_s=20),
    more=stop_evidence.actions(stop_command.was_run),
)
