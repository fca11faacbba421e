"""Takes hamail out of service after a failed first start. That is safe: no second mail server has a token yet."""

import ipaddress
from pathlib import Path

from hamail.setup import storage
from hamail.setup.dissolve import steps as dissolve
from hamail.setup.machine import Machine
from hamail.setup.migration.services import systemctl

LEDGER = "/run/hamail-executor/executor.held"


def stop_hamail(machine: Machine) -> None:
    """The executor first, so that the cluster learns that it has stopped mail. Raises SetupError, OSError."""
    systemctl(machine, "disable", dissolve.ENABLED)
    if device := dissolve.unstoppable_watchdog(machine):
        machine.path(f"/run/systemd/system/{dissolve.FEEDER}").write_text(dissolve.FEEDER_UNIT.format(device=device))
        systemctl(machine, "start", (dissolve.FEEDER,))
    for units in ((dissolve.EXECUTOR,), ("hamail-leave.service",), ("hamaild.service", *dissolve.STOPPED)):
        systemctl(machine, "stop", units)


def forget_epochs(machine: Machine, state: Path) -> None:
    """For an abandoned cluster. The next one counts from 1 again, and its starts would be refused as outdated."""
    for path in (machine.path(LEDGER), state / "barred", state / "served"):
        path.unlink(missing_ok=True)


def free_watchdog(machine: Machine) -> None:
    if machine.active(dissolve.FEEDER):
        systemctl(machine, "stop", (dissolve.FEEDER,))


def own_addresses(machine: Machine, vips: tuple[str, ...]) -> dict[str, str]:
    """Floating addresses that the server has already, with their interfaces. hamail removes them when it stops."""
    floating = {ipaddress.ip_interface(vip).ip for vip in vips}
    return {str(one): name for name, found in machine.interfaces.items() for one in found if one.ip in floating}


def restore_addresses(machine: Machine, addresses: dict[str, str]) -> None:
    for address, name in addresses.items():
        flags = ["nodad"] if ":" in address else []
        storage.do(machine, ["ip", "address", "replace", address, "dev", name.partition(":")[0], *flags])
