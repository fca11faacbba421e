"""The one typed view of a group: its addresses, file systems, mail servers, copies and jobs.

Only this module knows which agent provides what. It treats Pacemaker's agents like hamail's own, so that a guard which
asks for a group's addresses or queues also holds for a configuration that was imported from Pacemaker.
"""

from __future__ import annotations

import ipaddress
import posixpath
from typing import TYPE_CHECKING, NamedTuple

from hamail import registry
from hamail.core.model.resource_kinds import ResourceKind, resource_kind

if TYPE_CHECKING:  # Import for type checks only, so that the agent server need not load the configuration's types.
    from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec

POSTFIX_FOLDER = "/etc/postfix"
DOVECOT_FILE = "/etc/dovecot/dovecot.conf"


def agent_type(resource: ResourceSpec) -> str:
    """Return the agent's name without its provider, in lower case, such as "postfix" or "ipaddr2"."""
    return resource.agent.rpartition(":")[2].lower()


def has_own_agent(resource: ResourceSpec) -> bool:
    """True if one of hamail's agents runs the resource. Only those take hamail's parameters and report readings."""
    return resource.agent.startswith("hamail:")


class AddressResource(NamedTuple):
    resource: ResourceSpec
    addresses: tuple[str, ...]  # Each is in its canonical form, and has no prefix length.


class FileSystem(NamedTuple):
    resource: ResourceSpec
    device: str
    directory: str


class MailServer(NamedTuple):
    resource: ResourceSpec
    program: str  # "postfix" or "dovecot".
    config: str  # Postfix's configuration folder, or Dovecot's configuration file.


def addresses_of(resource: ResourceSpec) -> tuple[str, ...]:
    """Return the IP addresses of an address resource. Other resources have none."""
    if resource_kind(resource) is not ResourceKind.ADDRESS:
        return ()
    listed = " ".join(resource.parameters.get(key, "") for key in ("address", "ip"))
    found = []
    for word in listed.replace(",", " ").split():
        try:
            found.append(str(ipaddress.ip_address(word.partition("/")[0])))
        except ValueError:
            continue  # The agent's own validation reports an invalid address.
    return tuple(found)


def file_system_of(resource: ResourceSpec) -> FileSystem | None:
    directory = resource.parameters.get("directory", "")
    if agent_type(resource) != "filesystem" or not directory:
        return None
    return FileSystem(resource, resource.parameters.get("device", ""), posixpath.normpath(directory))


def mail_server_of(resource: ResourceSpec) -> MailServer | None:
    program = agent_type(resource)
    if program == "postfix":
        config = resource.parameters.get("config_dir") or POSTFIX_FOLDER
    elif program == "dovecot":
        config = resource.parameters.get("config_file") or DOVECOT_FILE
    else:
        return None
    return MailServer(resource, program, posixpath.normpath(config))


class GroupParts:
    """Sorts the resources of one group by what they provide. Each list keeps the order of the configuration."""

    def __init__(self, group: GroupSpec) -> None:
        self._resources = group.resources

    @property
    def address_resources(self) -> list[AddressResource]:
        chosen = (resource for resource in self._resources if resource_kind(resource) is ResourceKind.ADDRESS)
        return [AddressResource(resource, addresses_of(resource)) for resource in chosen]

    @property
    def floating_addresses(self) -> list[str]:
        return [address for resource in self._resources for address in addresses_of(resource)]

    @property
    def file_systems(self) -> list[FileSystem]:
        return list(filter(None, map(file_system_of, self._resources)))

    @property
    def mail_servers(self) -> list[MailServer]:
        return list(filter(None, map(mail_server_of, self._resources)))

    @property
    def postfix(self) -> list[MailServer]:
        return [server for server in self.mail_servers if server.program == "postfix"]

    @property
    def dovecot(self) -> list[MailServer]:
        return [server for server in self.mail_servers if server.program == "dovecot"]

    @property
    def mirrors(self) -> list[ResourceSpec]:
        """The disks that hamail mirrors with DRBD."""
        return self._run_by("drbd")

    @property
    def databases(self) -> list[ResourceSpec]:
        """The databases that hamail replicates."""
        return self._run_by(*registry.DATABASES)

    @property
    def units(self) -> list[ResourceSpec]:
        return self._run_by("systemd")

    @property
    def jobs(self) -> list[ResourceSpec]:
        """The administrator's own jobs, without backups and the far copy."""
        return self._run_by("job")

    @property
    def backups(self) -> list[ResourceSpec]:
        return self._run_by("backup")

    @property
    def far_copy(self) -> ResourceSpec | None:
        return next(iter(self._run_by("far")), None)

    @property
    def dns_names(self) -> list[ResourceSpec]:
        return self._run_by("dns")

    @property
    def drains(self) -> list[ResourceSpec]:
        return self._run_by("drain")

    def _run_by(self, *services: str) -> list[ResourceSpec]:
        agents = [registry.BY_NAME[service].agent for service in services]
        return [resource for resource in self._resources if resource.agent in agents]
