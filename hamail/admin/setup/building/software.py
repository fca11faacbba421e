"""Reads the first server's packages and their units, and installs them on a joining server without starting them."""

import re
from collections.abc import Iterable, Mapping, Sequence
from fnmatch import fnmatchcase

from hamail.admin import own_parts
from hamail.admin.setup.building.messages import Units
from hamail.admin.setup.migration.service_control import MAIL_UNITS
from hamail.admin.twin.installing import OTHER_MAIL_SERVERS
from hamail.services.base.setup_host import Machine
from hamail.system.errors import SetupError
from hamail.system.packages import apt, dpkg
from hamail.system.packages.dpkg import installed_packages

# The packages that are copied too, if the first server has them.
HELPERS = ("openssh-server", "restic", "libsasl2-modules", "ipmitool", "snmp")
# Matches the packages of database servers. The set-up of replication takes care of their settings and units.
_DATABASES = re.compile(r"mariadb-server|postgresql-\d+")


# On the first server


def _without_databases(names: Iterable[str]) -> list[str]:
    return [name for name in names if not _DATABASES.fullmatch(name)]


def versions_with_helpers(machine: Machine, names: Sequence[str]) -> dict[str, str]:
    """Return the versions of these packages, of the installed ones that they recommend, and of hamail's helpers."""
    recommended = dpkg.recommended_by(machine.run_checked, names)
    wanted = sorted({*names, *recommended, *HELPERS} & installed_packages())
    return dpkg.versions(machine.run_checked, wanted)


def is_mail_unit(unit: str) -> bool:
    return any(fnmatchcase(unit, pattern) for pattern in MAIL_UNITS)


def unit_states(machine: Machine, names: Sequence[str]) -> Units:
    units = Units()
    for unit in dpkg.units_of(machine.run_checked, _without_databases(names)):
        state = machine.systemd.boot_state(unit)
        if state in ("disabled", "masked") or is_mail_unit(unit):
            units.disabled.append(unit)
        elif state == "enabled":
            units.enabled.append(unit)
            if machine.is_unit_active(unit):
                units.running.append(unit)
    return units


# On the joining server


def _series(version: str) -> list[int]:
    """Return the first two numbers of the upstream version, such as [2, 3] for "1:2.3.19.1+dfsg1-2"."""
    upstream = version.split(":", 1)[-1].partition("-")[0]
    return [int(number) for number in re.findall(r"\d+", upstream)[:2]]


def require_available(wanted: Mapping[str, str], first: str) -> None:
    """Refuse unless this machine's own sources have packages that can read the first server's settings and data."""
    complaints = apt.update()
    offered_versions = apt.offered_versions(wanted)
    # A version that apt offers only on request, as from backports, counts as available too.
    offered_versions |= {name: wanted[name] for name in apt.special_suites(wanted)}
    problems = []
    for name, version in wanted.items():
        offered_series = _series(offered_versions.get(name, ""))
        needed_series = _series(version)
        must_be_equal = name == "dovecot-core"  # Dovecot's settings differ from one series to the next.
        if offered_series < needed_series or (must_be_equal and offered_series != needed_series):
            problems.append(f"{name}: {first} has {version}, and apt offers {offered_versions.get(name, 'none')} here")
    if problems:
        raise SetupError(
            "this machine's package sources lack what the first server has",
            f"Add the source that `apt-cache policy PACKAGE` shows on {first}, or install the package. Then try again",
            (*problems, *complaints[-2:]),
        )
    missing = sorted(wanted.keys() - installed_packages())
    removed = [name for name in apt.removed_by(missing) if not OTHER_MAIL_SERVERS.fullmatch(name)]
    if removed:
        raise SetupError(f"apt would remove {', '.join(removed)}", "If that is right, remove them first")


def stop_units(machine: Machine, units: Units) -> None:
    """Disable and stop the units that must not start at boot. Do this before they get the real settings."""
    machine.systemd.reload_unit_files()
    present = tuple(unit for unit in units.disabled if machine.systemd.exists(unit))
    machine.systemd.disable(*present)
    machine.systemd.stop(*present)


def disable_services(machine: Machine, units: Units) -> None:
    """Keep the units that mail uses from starting at boot, until `start_units` runs."""
    for unit in filter(own_parts.may_serve_mail, units.enabled):
        machine.systemd.disable(unit, check=False)


def start_sshd(machine: Machine) -> None:
    """Start sshd, which sync needs. If ssh.socket is active, systemd starts it on demand."""
    if not machine.is_unit_active("ssh.socket"):
        machine.systemd.start("ssh.service", check=False)


def start_units(machine: Machine, units: Units, packages: Iterable[str]) -> list[str]:
    """Start what runs on every mail server, and return the units that have failed."""
    machine.systemd.reload_unit_files()
    for unit in units.enabled:
        if not machine.is_unit_enabled(unit):
            machine.systemd.enable(unit, check=False)
    # For example, the package postgresql-15 gives postgresql.service.
    databases = [f"{name.partition('-')[0]}.service" for name in packages if _DATABASES.fullmatch(name)]
    return [unit for unit in (*databases, *units.running) if not _restart(machine, unit)]


def _restart(machine: Machine, unit: str) -> bool:
    """Restart the unit, and return whether it then runs.

    systemctl also succeeds if it skips a unit, as it skips ClamAV until the signatures have been downloaded.
    """
    return not machine.systemd.restart(unit, check=False).code and machine.is_unit_active(unit)
