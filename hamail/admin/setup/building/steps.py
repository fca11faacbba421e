"""The steps that give a bare machine the first server's users, packages and settings. They run on that machine.

`join` builds a spare with them, and `far add` a far server.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from hamail.admin.setup.building import renumbering, settings, software
from hamail.admin.setup.building.messages import Blueprint
from hamail.admin.setup.building.rest_of_machine import RestOfMachine, listed
from hamail.admin.setup.migration import owner_ids
from hamail.admin.sync.files import Entries
from hamail.admin.twin import accounts, installing
from hamail.services.base.setup_host import Machine
from hamail.system.errors import SetupError
from hamail.system.text.shell import shell_words


@dataclass(frozen=True)
class BuildSteps:
    """Each step can be repeated, and raises HamailError or OSError. Only a machine with `rest` becomes a twin."""

    machine: Machine
    blueprint: Blueprint
    warn: Callable[[str], None]
    rest: RestOfMachine | None = None

    def require_directory_users(self) -> None:
        wanted = self.blueprint.accounts
        from_directory = sorted(wanted.uids.keys() - wanted.users.keys())
        if from_directory and self.machine.run(["getent", "passwd", *from_directory]).code:
            raise SetupError(
                f"{self.blueprint.node} has system users from a directory service: {listed(from_directory)}",
                "Connect this machine to it first, as in /etc/nsswitch.conf there",
            )

    def describe_id_changes(self) -> list[str]:
        """Return the lines for a plan. Raises SetupError if an ID cannot be changed."""
        wanted = self.blueprint.accounts
        lines = []
        changes = renumbering.plan(self.machine, wanted.uids, wanted.gids)
        if changes:
            moved = [f"{change.kind} {change.name} ({change.old} to {change.new})" for change in changes]
            lines.append(f"IDs that change here to make room, with their files: {', '.join(moved)}")
        restarted = owner_ids.affected_units(self.machine, changes)
        if restarted:
            lines.append(f"Services that restart for that: {', '.join(restarted)}")
        return lines

    def check_sources(self) -> None:
        """Refuse unless apt offers the needed packages.

        If the first server has further package sources, the check is put off until they have been copied.
        """
        if not (self.rest and self.rest.package_sources):
            software.require_available(self.blueprint.packages, self.blueprint.node)

    def create_owners(self, passwords: Mapping[str, str], disks: Sequence[str] = ()) -> None:
        """Create the owners of mail. `disks` are further mount points whose files follow a change of their IDs."""
        wanted = self.blueprint.accounts
        renumbering.apply(self.machine, wanted.uids, wanted.gids, disks)
        accounts.create_owners(self.machine, wanted)
        accounts.set_passwords(self.machine, passwords)

    def install_packages(self) -> None:
        blueprint = self.blueprint
        if self.rest and self.rest.package_sources:
            self.rest.copy_package_sources()
            software.require_available(blueprint.packages, blueprint.node)
        installing.install(self.machine, blueprint.packages, blueprint.packages)
        software.stop_units(self.machine, blueprint.units)
        if self.rest:
            self.rest.install_packages_and_users()
        accounts.complete(self.machine, blueprint.accounts)

    def install_settings(self, entries: Entries, addresses: Mapping[str, str]) -> None:
        """Write the first server's files. `addresses` maps its addresses to those of this machine."""
        if self.rest:
            self.rest.copy_files()
        settings.install(entries, addresses)
        settings.remove_surplus(self.blueprint)

    def start_units(self) -> None:
        blueprint = self.blueprint
        for unit in software.start_units(self.machine, blueprint.units, blueprint.packages):
            self.warn(f"{unit} runs on {blueprint.node}, but does not start here: systemctl status {shell_words(unit)}")
        if self.rest:
            self.rest.start_units()
