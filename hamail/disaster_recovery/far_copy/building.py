"""Builds a far server with the steps with which `join` builds a spare. It does not become a twin.

The active node describes itself, and sends the requests with the administrator's own login. `FarBuilder` answers them.
"""

import os
from collections.abc import Iterator
from ipaddress import ip_address

from msgspec import Struct
from msgspec.structs import replace

from hamail.admin import local_node
from hamail.admin.setup.building import software
from hamail.admin.setup.building.messages import Blueprint, Units
from hamail.admin.setup.building.source_server import SourceServer
from hamail.admin.setup.building.steps import BuildSteps
from hamail.admin.ssh.session import SessionRequest
from hamail.admin.sync.files import Entries
from hamail.admin.sync.server import Server
from hamail.api.client import ControlClient
from hamail.config.toml_reader import parse_ip
from hamail.core.model.own_relays import own_addresses
from hamail.disaster_recovery.far_copy.enrolment import Enrolment
from hamail.disaster_recovery.far_copy.plan import ONLY_FOR_NODES
from hamail.disaster_recovery.far_copy.protocol import LONG_S, SHORT_BYTES, FarPlan
from hamail.disaster_recovery.far_copy.state import STORE_RECORD, FarState, remove_file, write_file
from hamail.disaster_recovery.far_copy.system_users import FarAccounts
from hamail.services.base.setup_host import Machine
from hamail.system import mounts
from hamail.system.errors import SetupError
from hamail.system.packages import dpkg

UNFINISHED = "building"  # This file in the far server's folder is there from the first change until the last.
# A far server does not get the packages whose names begin like this. It has hamail already, but runs no node's units.
UNWANTED = (*ONLY_FOR_NODES, "hamail", "python3-certbot", "openssh-server", "restic", "ipmitool", "snmp")


class Settings(Struct, frozen=True, kw_only=True):
    """The main site's files, with their secrets."""

    entries: Entries
    addresses: list[str]  # The main site's IP addresses, for which the far server's own are put in.


IS_BARE = SessionRequest[[FarPlan], bool]("is_bare", limit_s=LONG_S, answer_bytes_max=SHORT_BYTES)
CHECK_BUILD = SessionRequest[[FarPlan, Blueprint], list[str]](
    "check_build", limit_s=LONG_S, answer_bytes_max=SHORT_BYTES
)
BUILD = SessionRequest[[FarPlan, Blueprint, Settings], list[str]]("build", limit_s=LONG_S, answer_bytes_max=SHORT_BYTES)


# On the active node


def describe_main_site(machine: Machine, cluster: ControlClient, plan: FarPlan) -> tuple[Blueprint, Settings]:
    """Return what a bare machine gets. It has no file that `hamailctl sync` withholds from a far server."""
    if plan.is_stack:  # It needs only Docker. The plan has its files.
        packages = dpkg.versions(machine.run_checked, plan.packages)
        blueprint = Blueprint(node=local_node.own_name(), release=dpkg.release(), packages=packages)
        return blueprint, Settings(entries={}, addresses=[])
    server = Server(local_node.own_name(), cluster).for_far_server()
    source = SourceServer(machine, server, [plan.group], unwanted=UNWANTED)
    blueprint = source.blueprint(plan.files.values())
    wanted = blueprint.accounts
    # The plan brings the homes that have mail, so these get none of the files that a new user would.
    homes = [account.home for account in wanted.users.values() if account.home in plan.files]
    blueprint = replace(
        blueprint,
        accounts=replace(wanted, stored=[*wanted.stored, *homes]),
        units=_with_moving_services(machine, blueprint.units),
    )
    named = filter(None, map(parse_ip, own_addresses(server.state.spec)))
    public = (address for address in map(ip_address, machine.addresses()) if address.is_global)
    addresses = sorted({str(address) for address in (*named, *public) if not address.is_loopback})
    return blueprint, Settings(entries=source.entries, addresses=addresses)


def _with_moving_services(machine: Machine, units: Units) -> Units:
    """Let systemd start the filters and other services that hamail starts here. A far server has no hamaild."""
    moving = [unit for unit in units.disabled if not software.is_mail_unit(unit) and machine.is_unit_active(unit)]
    return Units(
        enabled=[*units.enabled, *moving],
        disabled=[unit for unit in units.disabled if unit not in moving],
        running=[*units.running, *moving],
    )


# On the far server


class FarBuilder:
    """Builds this machine like the main site. The methods raise HamailError or OSError, and can be repeated."""

    def __init__(self, state: FarState) -> None:
        self._state = state
        self._machine = state.machine
        self._enrolment = Enrolment(state)
        self._unfinished = state.folder / UNFINISHED

    def is_bare(self, plan: FarPlan) -> bool:
        """True if this machine needs a build. A far server may have newer files, so it is never built again."""
        if self._unfinished.exists():
            return True
        return not self._state.plan_file.exists() and bool(self._enrolment.missing_packages(plan))

    def check(self, plan: FarPlan, blueprint: Blueprint) -> list[str]:
        """Refuse a machine that cannot be built. Return what the administrator must know beforehand."""
        self._enrolment.require_unused(plan)
        if not self.is_bare(plan):
            raise SetupError("it has the mail packages by now", "Repeat the command")
        if blueprint.release != dpkg.release() or not blueprint.packages:
            raise SetupError(
                f"it runs {dpkg.release()}, but it needs the packages and settings of {blueprint.node}, which runs "
                f"{blueprint.release}",
                "Install the same release",
            )
        steps = BuildSteps(self._machine, blueprint, warn=lambda _: None)
        steps.require_directory_users()
        return steps.describe_id_changes()

    def build(self, plan: FarPlan, blueprint: Blueprint, settings: Settings) -> list[str]:
        """Build the machine, and return any warnings. The lock makes a repeated command wait for an earlier build."""
        warnings = self.check(plan, blueprint)
        steps = BuildSteps(self._machine, blueprint, warn=warnings.append)
        self._state.folder.mkdir(0o755, parents=True, exist_ok=True)
        with self._state.locked():
            steps.check_sources()
            write_file(self._unfinished, b"")
            self._state.save_plan(plan)  # From here on, `far remove` works on this machine.
            # The packages enable their services, so a boot at any later moment would open the ports.
            self._enrolment.hold_back_mail(plan)
            FarAccounts(self._state).expect(blueprint.accounts.people)
            steps.create_owners(passwords={}, disks=list(self._disks_without_mail()))
            steps.install_packages()
            steps.install_settings(settings.entries, self._counterparts(plan, settings.addresses))
            steps.start_units()
            remove_file(self._unfinished)
        return warnings

    def _disks_without_mail(self) -> Iterator[str]:
        """Yield the mount points of this machine's disks, on which an account may have files such as the backups.

        The files of an earlier far copy belong to the main site's IDs, and must keep them.
        """
        for mount in mounts.mounts():
            folder = self._machine.path(mount.point)
            if mount.source.startswith("/dev/") and mount.writable and not os.path.lexists(folder / STORE_RECORD):
                yield mount.point

    def _counterparts(self, plan: FarPlan, addresses: list[str]) -> dict[str, str]:
        """Map each address of the main site to one of this machine. A public address of the plan is preferred."""
        own = sorted(self._machine.addresses(), key=lambda address: address not in plan.addresses)
        counterparts = {}
        for theirs in addresses:
            fitting = [address for address in own if (":" in address) == (":" in theirs)]
            if fitting:
                counterparts[theirs] = fitting[0]
        return counterparts
