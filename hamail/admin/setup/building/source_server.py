"""Describes this server to a joining machine, which `join` gives the same packages, users and settings.

The blueprint is the description without secrets, for the plan. The contents are the files and passwords. As in
`hamailctl sync`, this server's own settings decide which files are handed out.
"""

import grp
import os
import pwd
import re
import stat
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any

from hamail.admin import local_databases
from hamail.admin.inspection.collect import ACCOUNTS as COMPARED_ACCOUNTS
from hamail.admin.mail_store import packages
from hamail.admin.node_provisioning import ETC, load_mail_folders
from hamail.admin.revoked_nodes import known_revocations
from hamail.admin.setup.building import software
from hamail.admin.setup.building.messages import Blueprint, Contents
from hamail.admin.sync import files, peers
from hamail.admin.sync.messages import SyncRequest
from hamail.admin.sync.server import Server, services_of
from hamail.admin.twin import accounts
from hamail.admin.twin.accounts import Accounts
from hamail.api.client import ControlClient
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.group_parts import GroupParts, agent_type
from hamail.services.base.companion_table import ACCOUNTS
from hamail.services.base.setup_host import Machine
from hamail.services.companions import local_servers
from hamail.services.companions.checks import LeftBehind
from hamail.services.companions.discovery import Survey
from hamail.services.companions.model import all_folders, companions_in
from hamail.services.docker import engine
from hamail.services.dovecot import facts as dovecot_facts
from hamail.services.dovecot import folder_discovery
from hamail.services.dovecot.mailbox_paths import UserListing
from hamail.services.shared_settings import shared_files
from hamail.system.errors import SetupError
from hamail.system.host import User
from hamail.system.packages import dpkg

# Debian's settings use this certificate, and clients that have accepted it would refuse another. Sync leaves it out.
SNAKE_OIL = ("/etc/ssl/certs/ssl-cert-snakeoil.pem", "/etc/ssl/private/ssl-cert-snakeoil.key")

# Matches the units of the mail servers, the databases and hamail. Their packages need not be looked up by unit.
_FOUND_BY_PACKAGE = re.compile(r"(postfix|dovecot|hamail|mariadb|mysql|postgresql).*")


def syncs_automatically(machine: Machine) -> bool:
    """True unless sync is set up here with its timer disabled. A server that syncs only by hand keeps doing so."""
    is_set_up = (peers.state_folder(machine) / peers.KNOWN_HOSTS.name).exists()
    return not is_set_up or machine.is_unit_enabled(peers.TIMER)


def source_for(machine: Machine, cluster: ControlClient, name: str, newcomer: str) -> "SourceServer":
    """Return this node, which is called `name`, as the model for the node `newcomer`."""
    server = Server(name, cluster)
    groups = [group for group in server.state.spec.groups.values() if name in group.nodes and newcomer in group.nodes]
    if not groups:
        raise SetupError(f"it runs no group together with {newcomer}, so prepare {newcomer} by hand")
    return SourceServer(machine, server, groups)


class SourceServer:
    """The first server, as the model for a machine that is to run `groups`. The methods raise HamailError or OSError.

    That machine gets no package whose name begins with one of the `unwanted`.
    """

    def __init__(
        self, machine: Machine, server: Server, groups: list[GroupSpec], unwanted: tuple[str, ...] = ()
    ) -> None:
        self._machine = machine
        self._server = server
        self._groups = groups
        self._unwanted = unwanted
        self._group_names = [group.name for group in self._groups]
        self._services = [service for group in self._groups for service in services_of(group)]
        disks = [storage for group in server.state.spec.groups.values() for storage in GroupParts(group).file_systems]
        self._mounts = [storage.directory for storage in disks if not storage.is_plain]
        self._resources = [resource for group in self._groups for resource in group.resources]
        units = [
            resource.parameters.get("unit", "") for resource in self._resources if agent_type(resource) == "systemd"
        ]
        # These are the units of the local servers that the mail settings name, such as a spam filter.
        filters = local_servers.named_in(machine, Survey(machine, self._mounts).mail_settings)
        units += [unit for unit in filters if not _FOUND_BY_PACKAGE.fullmatch(unit)]
        packages_of_units = (dpkg.package_of(machine.run, unit) for unit in units)
        has_stack = any(GroupParts(group).stack for group in self._groups)
        docker = filter(engine.PACKAGES.fullmatch, dpkg.installed_packages()) if has_stack else ()
        needed = {*packages.server_packages(), *packages_of_units, *docker}
        self._packages = sorted(name for name in needed if name and not name.startswith(unwanted))
        # This also refuses a configuration that hamaild could have written, before any program reads it.
        self._synced_files = self._server.listed_files(self._group_names, [])

    def blueprint(self, further_files: Iterable[files.Entry] = ()) -> Blueprint:
        """Describe this server. The new machine also gets the owners of any `further_files` that it is sent."""
        left_behind = LeftBehind(self._machine, list(self._server.state.spec.groups.values()), self._mounts)
        versions = software.versions_with_helpers(self._machine, self._packages)
        return Blueprint(
            node=self._server.name,
            release=dpkg.release(),
            packages={name: version for name, version in versions.items() if not name.startswith(self._unwanted)},
            units=software.unit_states(self._machine, self._packages),
            accounts=self._accounts([*self.entries.values(), *further_files]),
            services=self._services,
            mounts=self._mounts,
            files=sorted(path for path, entry in self.entries.items() if not stat.S_ISDIR(entry.mode)),
            syncs_automatically=syncs_automatically(self._machine),
            remarks=self._remarks(),
            offers_twin=True,
            missing_accounts=[f"{problem} ({remedy})" for problem, remedy in left_behind.account_problems()],
        )

    def contents(self) -> Contents:
        state = self._server.state
        revocations = known_revocations(self._machine, state.spec.name, state.roster.retired)
        introduction = peers.own_introduction(self._machine, self._server.name, revocations)
        described = self._server.answer(SyncRequest(action="describe", groups=self._group_names))
        if described.error:
            raise SetupError(described.error)
        hashes = accounts.read_passwords(self._machine.root)
        return Contents(
            entries=self.entries,
            versions=described.versions,
            passwords={user.name: hashes[user.name] for user in self._people if user.name in hashes},
            introduction=str(introduction),
        )

    @cached_property
    def _people(self) -> list[User]:
        """The system users who can read mail. With only virtual users there are none, and no password is copied."""
        people = set[User]()
        for service in self._services:
            if service.program == "dovecot":
                config = dovecot_facts.read_config(self._machine, service.config)
                mail_folders = folder_discovery.find_mail_folders(self._machine, self._mounts, config, [], UserListing)
                people.update(mail_folders.people)
        return sorted(people)

    @cached_property
    def entries(self) -> files.Entries:
        """The files and links that the joining machine gets, and the folders above them."""
        search = shared_files.Search(self._mounts)
        paths = set(self._synced_files)
        # Add the compiled forms of Postfix's tables and of Sieve scripts. Paths that do not exist are dropped below.
        paths |= {path + suffix for path in paths for suffix in packages.COMPILED_TABLES}
        paths |= {path.removesuffix(".sieve") + ".svbin" for path in paths if path.endswith(".sieve")}
        paths.update(packages.MORE_SETTINGS, SNAKE_OIL)
        for path in map(Path, folder_discovery.personal_rule_files(self._machine, self._people, self._mounts)):
            # The last item of `trace` is the real path of the user's folder. It returns [] for a folder to leave out.
            paths.update(f"{home}/{path.name}" for home in search.trace(str(path.parent))[-1:])
        entries = {path: files.read(path) for path in paths if os.path.lexists(path)}
        entries = {
            path: entry for path, entry in entries.items() if stat.S_ISREG(entry.mode) or stat.S_ISLNK(entry.mode)
        }
        folders = {str(folder) for path in entries for folder in Path(path).parents[:-1]}
        return entries | {folder: files.read(folder) for folder in folders}

    def _accounts(self, copied: list[files.Entry]) -> Accounts:
        """Return the users and groups that own mail or one of the copied files."""
        published = load_mail_folders(ETC)
        # These are the names of the accounts that mail servers and their databases usually have.
        usual = (*COMPARED_ACCOUNTS, *ACCOUNTS)
        local_users = accounts.read_users(self._machine.root)
        uids = _ids_of([*usual, *published.users, *(user.name for user in self._people)], pwd.getpwnam)
        owners = {*uids, *(entry.owner for entry in copied)} - {"root"}
        users = {name: account for name, account in local_users.items() if name in owners}
        own_groups = [account.group for name, account in users.items() if name in uids]
        gids = _ids_of([*usual, *published.groups, *own_groups], grp.getgrnam)
        groups = {*gids, *(entry.group for entry in copied), *(user.group for user in users.values())}
        # Services reach each other's sockets through groups. People get no group that makes them administrators.
        daemons = {name for name, account in local_users.items() if 0 < account.uid < accounts.FIRST_PERSON}
        members = {}
        for group in grp.getgrall():
            members[group.gr_name] = [
                name for name in group.gr_mem if name in daemons or (name in users and group.gr_name in gids)
            ]
        return Accounts(
            uids=uids,
            gids=gids,
            users=users,
            groups=sorted(name for name in groups if not name.isdigit()),
            members={group: names for group, names in members.items() if names},
            people=[user.name for user in self._people if user.name in users],
            stored=[*self._mounts, *published.links],
        )

    def _remarks(self) -> list[str]:
        name = self._server.name
        remarks = []
        replicated = list(filter(None, map(local_databases.database_from_resource, self._resources)))
        for database in (replica for replica in replicated if replica.kind == "postgresql"):
            remarks.append(
                f"{database.title} gets Debian's settings. If you have changed them on {name}, do so here too"
            )
        for database in local_databases.all_running_databases():
            if not any(map(database.is_same, replicated)):
                remarks.append(
                    f"{database.title} on {name} is not replicated, so it starts empty here. "
                    "If mail needs it, see: hamailctl database add --help"
                )
        moving = all_folders(companions_in(self._groups))
        skipped = [path for path in shared_files.read_rules().skip if path not in moving]
        if skipped:
            remarks.append(f"{shared_files.RULES} skips {', '.join(skipped)}: give this server its own")
        return remarks


def _ids_of(names: Iterable[str], find: Callable[[str], Sequence[Any]]) -> dict[str, int]:
    """Return the uid or gid of each name that exists. An owner of mail may have been deleted since `init`."""
    ids = {}
    for name in sorted(set(names) - {"root"}):
        with suppress(KeyError):
            ids[name] = find(name)[2]  # The third field of a passwd or group entry is its ID.
    return ids
