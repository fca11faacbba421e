"""Starts hamaild, which runs once on each node as the unprivileged user hamail."""

import sys
import time
from pathlib import Path
from typing import NoReturn

from hamail.system import memory_footprint

# To save memory, keep libraries from loading modules that hamaild does not need. structlog would load rich for colours.
# PySyncObj would load cryptography for its encryption, and shutil and mmap for its journal, but hamail uses neither
# feature. structlog needs uuid only for contexts of threads.
with (
    memory_footprint.hidden_modules("rich", "cryptography", *memory_footprint.ARCHIVES),
    memory_footprint.lazy_imports("shutil", "mmap", "uuid", *memory_footprint.RARELY_USED),
):
    import asyncio
    import logging

    import structlog

    from hamail.config.cluster import load_cluster
    from hamail.config.machine_checks import check_floating_addresses, check_node_settings
    from hamail.config.node_settings import NodeConfig, load_node
    from hamail.config.problem import ConfigError, Problem
    from hamail.core.model.cluster_spec import ClusterSpec
    from hamail.daemon import protocol_versions, single_configuration
    from hamail.daemon.daemon import Daemon
    from hamail.daemon.interfaces import local_interfaces
    from hamail.daemon.protocol_versions import InstalledVersionWatch
    from hamail.daemon.transport.certificates import CertificateError
    from hamail.system import log_priority
    from hamail.system.tasks import run_in_thread

# The exit code for a configuration error (EX_CONFIG). systemd does not restart hamaild after this code.
EXIT_CONFIG = 78
# The network interfaces are checked this long after hamaild starts, so as not to delay the first lease renewal.
INTERFACE_CHECK_DELAY_S = 3.0

log = structlog.get_logger("hamail")


class _StructlogHandler(logging.Handler):
    """Forwards the log records of asyncio and of the task supervisor to structlog."""

    def emit(self, record: logging.LogRecord) -> None:
        log.log(record.levelno, record.getMessage(), exc_info=record.exc_info)


def configure_logging(level: str) -> None:
    """Log one line per event. Only a terminal gets timestamps, because systemd's journal adds its own."""
    timestamp = [structlog.processors.TimeStamper(fmt="%H:%M:%S")] if sys.stderr.isatty() else []
    priority = (
        [lambda _, method, line: log_priority.with_priority(method, line)] if log_priority.stderr_is_journal() else []
    )
    structlog.configure(
        processors=[
            structlog.processors.add_log_level,
            *timestamp,
            structlog.processors.format_exc_info,
            structlog.processors.LogfmtRenderer(key_order=["level", "event"], bool_as_flag=False),
            *priority,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(logging.getLevelNamesMapping()[level.upper()]),
        logger_factory=structlog.PrintLoggerFactory(sys.stderr),
    )
    logging.basicConfig(handlers=[_StructlogHandler()])


def exit_with_config_error(message: str) -> NoReturn:
    sys.stderr.write(f"hamaild: {message}\n")
    raise SystemExit(EXIT_CONFIG)


async def _serve(node: NodeConfig, spec: ClusterSpec, source: str) -> int:
    protocol_versions.record_protocol(node.run_dir)
    daemon = Daemon(node, spec, source)
    upgrade = InstalledVersionWatch(daemon.engine, node.run_dir, node.state_dir)
    upgrade.start()
    try:
        return await daemon.run()
    finally:
        await upgrade.stop()


def load_configuration(config: Path) -> tuple[NodeConfig, ClusterSpec, str, list[Problem]]:
    """Read the configuration and set up logging. Exit if the configuration is invalid."""
    warnings: list[Problem] = []
    try:
        node = load_node(config, warnings)
        spec, source = load_cluster(node.cluster_file, warnings)
    except ConfigError as e:
        exit_with_config_error("\n".join(map(str, e.problems)))
    spec, source = single_configuration.newest(spec, source, node.state_dir)
    if problems := check_node_settings(spec, node):
        exit_with_config_error("\n".join(f"{config}: {p}" for p in problems))
    configure_logging(node.log_level)
    memory_footprint.forbid_core_dumps()  # A core dump would contain the node's private key.
    return node, spec, source, warnings


def run(node: NodeConfig, spec: ClusterSpec, source: str, warnings: list[Problem]) -> NoReturn:
    """Run hamaild until it is stopped, and exit with its status. `source` is the text of cluster.toml."""
    for problem in warnings:
        log.warning("a new configuration with this would be refused", place=problem.place, why=problem.reason)
    run_in_thread("check of the interfaces", lambda: _warn_of_interface_problems(node, spec))
    memory_footprint.compact()
    try:
        sys.exit(asyncio.run(_serve(node, spec, source)))
    except (CertificateError, ValueError, LookupError) as e:
        exit_with_config_error(str(e))
    except OSError as e:
        sys.stderr.write(f"hamaild: {e}\n")
        # Exit with 1, so that systemd restarts hamaild. The node's IP address may just not be up yet.
        raise SystemExit(1) from e


def _warn_of_interface_problems(node: NodeConfig, spec: ClusterSpec) -> None:
    time.sleep(INTERFACE_CHECK_DELAY_S)
    for problem in check_floating_addresses(spec, local_interfaces(), node.node):
        log.warning("this machine does not fit the configuration", place=problem.place, why=problem.reason)
