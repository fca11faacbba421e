"""Stops and disables hamail's own systemd units, without letting the watchdog reset the machine."""

from hamail.config.node_settings import load_node
from hamail.config.problem import ConfigError
from hamail.services.base.file_transaction import write_config
from hamail.services.base.setup_host import Machine
from hamail.system.disk import RealDisk
from hamail.system.dissolve_record import NODE_CONFIG
from hamail.system.errors import SetupError
from hamail.system.watchdog_nowayout import has_nowayout

METRICS = "/var/lib/prometheus/node-exporter/hamail.prom"
DAEMON = "hamaild.service"
EXECUTOR = "hamail-executor.service"
ENABLED_UNITS = (
    DAEMON,
    EXECUTOR,
    "hamail-renew.timer",
    "hamail-metrics.timer",
    "hamail-verify.timer",
    "hamail-tunnel.timer",
    "hamail-issuer.socket",
    "hamail-page.socket",
)
# hamail-system-mail is not listed, because it works without the cluster.
UNITS_TO_STOP = (
    "hamail-executor.*",
    "hamail-agents.*",
    "hamail-covers.*",
    "hamail-far-question.*",
    "hamail-renew.*",
    "hamail-metrics.*",
    "hamail-issuer.*",
    "hamail-mailtest.*",
    "hamail-examine*.*",
    "hamail-notify*.*",
    "hamail-page.*",
    "hamail-ping.*",
    "hamail-resume.*",
    "hamail-secrets*.*",
    "hamail-sync*.*",
    "hamail-tunnel.*",
    "hamail-verify.*",
)
WATCHDOG_FEEDER = "feed-watchdog.service"
FEEDER_UNIT = """\
[Unit]
Description=Feed a watchdog that cannot be switched off, until the next boot
DefaultDependencies=no
IgnoreOnIsolate=yes
StartLimitIntervalSec=0

[Service]
ExecStart=/bin/sh -c 'while printf .; do sleep 1; done >"{device}"'
Restart=always
RestartSec=1
OOMScoreAdjust=-1000
"""


def unstoppable_watchdog(machine: Machine) -> str:
    """Return the path of this node's watchdog device if the watchdog cannot be disarmed (nowayout), otherwise "".

    Such a watchdog resets the machine once the executor stops feeding it. Raises SetupError.
    """
    try:
        device = load_node(machine.path(NODE_CONFIG)).watchdog_device
    except ConfigError as error:
        raise SetupError(str(error)) from None
    if device and machine.path(device).exists() and has_nowayout(device, machine.path("/")):
        return device
    return ""


def start_watchdog_feeder(machine: Machine, device: str) -> None:
    """Start a unit that feeds the watchdog once the executor exits. Call this before stopping the executor."""
    if device:
        write_config(machine.path(f"/run/systemd/system/{WATCHDOG_FEEDER}"), FEEDER_UNIT.format(device=device))
        machine.systemd.start(WATCHDOG_FEEDER)


def disable_executor(machine: Machine, watchdog: str) -> None:
    """Stop and mask the executor, so that this server cannot mount or fence, even after a reboot.

    hamaild keeps running, so the server still votes in the cluster.
    """
    machine.systemd.mask(EXECUTOR)
    RealDisk().sync_directory(machine.path("/etc/systemd/system"))
    start_watchdog_feeder(machine, watchdog)
    machine.systemd.stop(EXECUTOR)


def disable_all(machine: Machine, watchdog: str) -> None:
    """Disable and stop all units. Rename node.toml first, because this unmasks the executor."""
    machine.systemd.unmask(EXECUTOR)
    machine.systemd.disable(*ENABLED_UNITS)
    start_watchdog_feeder(machine, watchdog)
    # Stopping hamail-leave.service needs an answer from hamaild, so it comes first.
    machine.systemd.stop("hamail-leave.service")
    machine.systemd.stop(DAEMON, *UNITS_TO_STOP)
    machine.path(METRICS).unlink(missing_ok=True)
