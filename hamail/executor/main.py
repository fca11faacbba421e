"""Starts the hamail-executor process, runs its event loop, and shuts it down."""

import contextlib
import ctypes
import fcntl
import os
import signal
import stat
import sys
import time
from pathlib import Path

from hamail.system import memory_footprint
from hamail.system.libc import libc
from hamail.system.systemd.systemctl import Systemctl

# Hide optional modules, so that importing asyncio and hashlib does not load OpenSSL, which costs memory.
with (
    memory_footprint.hidden_modules("ssl", "_hashlib", *memory_footprint.ARCHIVES),
    memory_footprint.lazy_imports("shutil", *memory_footprint.RARELY_USED),
):
    import asyncio
    import logging
    from dataclasses import dataclass

    import msgspec

    from hamail.config.node_settings import load_node
    from hamail.config.problem import ConfigError
    from hamail.executor.agent_server import serve_systemd_socket
    from hamail.executor.allowlist import Policy
    from hamail.executor.executor import CheckpointFile, Executor, ExecutorSettings
    from hamail.executor.message_encoding import PROTOCOL
    from hamail.executor.runner.job_runner import JobRunner
    from hamail.executor.runner.process_sets import detect_process_sets
    from hamail.executor.server import ExecutorServer
    from hamail.executor.watchdog import Watchdog
    from hamail.system import log_priority, programs
    from hamail.system.errors import HamailError
    from hamail.system.systemd import notify
    from hamail.system.tasks import Supervisor, set_stop_handler

_MCL_CURRENT = 1  # The flags of mlockall(2).
_MCL_FUTURE = 2
_MCL_ONFAULT = 4
_NOTIFY_INTERVAL_MAX_S = 5.0
_LOCK_WAIT_S = 1.0  # How long to wait for a killed executor to release its lock.
_RESET_MARGIN_S = 3.0  # A reset is awaited this much longer than the watchdog's timeout.
_SYSTEMCTL_TIMEOUT_S = 2.0
# The outputs of `systemctl is-system-running` that show that the machine is not shutting down.
_NOT_SHUTTING_DOWN = ("initializing", "starting", "running", "degraded", "maintenance")

log = logging.getLogger("hamail.executor")


class OneLineFormatter(logging.Formatter):
    """A log formatter that replaces control characters, so that text from hamaild or an agent cannot forge a line."""

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 - the name comes from the logging module
        return "".join(c if c.isprintable() else "?" for c in super().formatMessage(record))


@dataclass(frozen=True)
class ProcessConfig:
    """The paths and settings with which the executor runs."""

    run_dir: Path  # Only root may be able to create files or links in this directory.
    socket: Path
    settings: ExecutorSettings
    # The socket of the agent server that systemd runs. If this is None, the executor forks its own agent server.
    agent_server: Path | None = None


def start(config: Path, agent_server: Path | None, *, no_systemd: bool = False, serve_agents: bool = False) -> None:
    """Load node.toml, set up logging, and run the executor, or with `serve_agents` the agent server, until it exits."""
    memory_footprint.forbid_core_dumps()
    if os.geteuid() != 0:
        raise SystemExit("Error: hamail-executor must run as root")
    try:
        node = load_node(config)
    except ConfigError as error:
        raise SystemExit(
            "Error: " + "\n".join(f"{problem.place}: {problem.reason}" for problem in error.problems)
        ) from error
    handler = log_priority.Handler()
    handler.setFormatter(OneLineFormatter("%(levelname)s %(message)s"))
    logging.basicConfig(level=node.log_level.upper(), handlers=[handler])
    if serve_agents:
        serve_systemd_socket(node.agent_dirs)
    settings = ExecutorSettings(
        node=node.node,
        agent_dirs=node.agent_dirs,
        watchdog_device=node.watchdog_device,
        watchdog_timeout_s=node.watchdog_timeout_s,
        policy=Policy(**msgspec.structs.asdict(node.allow)),
        state_dir=node.state_dir,
    )
    process_config = ProcessConfig(node.executor_dir, node.executor_socket, settings, agent_server)
    try:
        sys.exit(run(process_config, notify.Notifier(None) if no_systemd else notify.notifier_from_environment()))
    except HamailError as error:
        raise SystemExit(f"Error: {error}") from error


def run(config: ProcessConfig, notifier: notify.Notifier) -> int:
    """Run until SIGTERM or SIGINT, and return the exit code. It is 0 only if all groups are verified as stopped."""
    if not config.run_dir.exists():
        config.run_dir.mkdir(parents=True)
        config.run_dir.chmod(0o755)  # hamaild must be able to reach the socket, whatever the umask is.
    _require_root_only(config.run_dir)
    lock = _take_instance_lock(config.run_dir)
    try:
        # Fork the agent server early, before the event loop exists and while this process uses little memory.
        address = config.agent_server
        processes = JobRunner.connect(address) if address else JobRunner.fork(config.settings.agent_dirs)
        memory_footprint.compact()
        _lock_memory()
        return asyncio.run(_serve(config, processes, notifier))
    finally:
        os.close(lock)


async def _serve(config: ProcessConfig, processes: JobRunner, notifier: notify.Notifier) -> int:
    loop = asyncio.get_running_loop()
    processes.attach()
    sets = detect_process_sets(config.run_dir)
    log.info("%s", sets.detail)
    watchdog = Watchdog(config.settings.watchdog_device, config.settings.watchdog_timeout_s)
    checkpoint_file = CheckpointFile(config.run_dir / "executor.held", _boot_id())
    executor = Executor(config.settings, processes, sets, watchdog, checkpoint_file)
    await executor.recover()
    server = ExecutorServer(executor, config.socket)
    # Write the executor's protocol version to a file for package upgrades to read. If the write fails, an upgrade
    # restarts nothing automatically.
    with contextlib.suppress(OSError):
        (config.run_dir / "protocol").write_text(f"{PROTOCOL}\n")
    await server.open()
    stop_requested = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop_requested.set)
    set_stop_handler(stop_requested.set)
    tasks = Supervisor()
    watchdog_feeder = tasks.exit_on_failure("the executor's pulse", executor.run())  # This loop feeds the watchdog.
    tasks.restart_on_failure(
        "notices to systemd", lambda: _notify_systemd_forever(notifier, executor, server.state_changed)
    )
    notifier.send("READY=1")
    log.info("ready: %s", config.socket)
    await stop_requested.wait()
    notifier.send("STOPPING=1", "STATUS=stopping all groups")
    feeder_has_died = watchdog_feeder.done()
    is_clean_stop = await executor.shutdown() and not feeder_has_died
    tasks.cancel()
    if is_clean_stop:
        watchdog.disarm()
    else:
        log.critical("not everything is confirmed as stopped: the watchdog stays armed and will reset this machine")
        if not feeder_has_died and await asyncio.to_thread(_is_shutting_down):
            await _wait_for_watchdog_reset(watchdog)
    await server.close()
    executor.close()
    processes.close()
    sets.remove()
    return 0 if is_clean_stop else 1


async def _wait_for_watchdog_reset(watchdog: Watchdog) -> None:
    """Keep the watchdog device open until the watchdog resets the machine.

    If the device were closed, systemd would take over the watchdog and allow ten minutes for the shutdown. But the
    other nodes wait only seconds before they take over.
    """
    watchdog.starve("this machine is being shut down, and not everything could be stopped")
    if watchdog.will_reset:
        await asyncio.sleep(watchdog.status().timeout_s + _RESET_MARGIN_S)


def _is_shutting_down() -> bool:
    """True if the machine is shutting down, or if systemd cannot be asked.

    True is the safe answer, because it leads to a reset. Services that could not be stopped must not keep running after
    a failover.
    """
    try:
        return Systemctl.within(_SYSTEMCTL_TIMEOUT_S).system_state() not in _NOT_SHUTTING_DOWN
    except programs.ProgramError:
        return True


async def _notify_systemd_forever(notifier: notify.Notifier, executor: Executor, news: asyncio.Event) -> None:
    """Regularly send systemd a keep-alive, and a status line that names the groups running on this node.

    A package upgrade reads that status line before it restarts the executor.
    """
    interval_s = min(_NOTIFY_INTERVAL_MAX_S, int(os.environ.get("WATCHDOG_USEC", "10000000")) / 2e6)
    while True:
        news.clear()
        notifier.send("WATCHDOG=1", f"STATUS={executor.status_line()}")
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(interval_s):
                await news.wait()


def _boot_id() -> str:
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def _require_root_only(run_dir: Path) -> None:
    """Raise an error if users other than root can write to the run directory.

    Such users could plant files or links there that mislead the executor or make it overwrite any file.
    """
    status = run_dir.lstat()
    if status.st_uid != 0 or status.st_mode & 0o022 or not stat.S_ISDIR(status.st_mode):
        raise HamailError(f"{run_dir} must be a folder that only root can write")


def _take_instance_lock(run_dir: Path) -> int:
    """Take the lock that keeps a second executor from stopping this one's resources. Return the lock's descriptor."""
    descriptor = os.open(run_dir / "executor.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    # Retry for a while, because an executor that has just been killed may still hold the lock.
    until_s = time.monotonic() + _LOCK_WAIT_S
    while not _try_lock(descriptor):
        if time.monotonic() < until_s:
            time.sleep(0.02)
            continue
        os.close(descriptor)
        raise HamailError(f"another hamail-executor is already running ({run_dir}/executor.lock is locked)")
    return descriptor


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _lock_memory() -> None:
    """Lock this process in RAM, so that stopping a group at its deadline never waits for a slow swap device."""
    # MCL_ONFAULT locks only the pages that are used, instead of every page of every library.
    if libc.mlockall(_MCL_CURRENT | _MCL_FUTURE | _MCL_ONFAULT) != 0:
        log.info("memory is not locked: %s", os.strerror(ctypes.get_errno()))
