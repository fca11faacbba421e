"""Classifies a group's resources as addresses, file systems, mail servers, copies and jobs.

Only this module knows which agent provides what. It treats Pacemaker's agents like hamail's own, so that a check which
asks for a group's addresses or queues also holds for a configuration that was imported from Pacemaker. For the same
reason, a Postfix or Dovecot counts as a mail server even if `hamail:systemd` runs its stock unit.
"""

from __future__ import annotations

import ipaddress
import posixpath
import re
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, NamedTuple

from hamail import registry
from hamail.core.model.resource_kinds import ResourceKind, resource_kind

if TYPE_CHECKING:  # Import for type checks only, so that the agent server need not load the configuration's types.
    from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec

POSTFIX_FOLDER = "/etc/postfix"
DOVECOT_FILE = "/etc/dovecot/dovecot.conf"
DRILL_AGENT = "hamail:drill"
# Matches the units postfix, postfix@- and an instance such as postfix@postfix-out. postmulti keeps the configuration of
# the instance NAME in /etc/NAME.
_POSTFIX_UNIT = re.compile(r"postfix(?:@-|@(?P<instance>postfix-[\w-]+))?")
# Matches the type at the end of a unit name, such as ".service".
_UNIT_SUFFIX = re.compile(r"\.(service|socket|timer|mount|target|path|slice|scope)$")
# Matches an option such as "-c /etc/postfix-out". Pacemaker's agents pass their parameter `parameters` on to Postfix or
# Dovecot, where this option overrides any other.
_CONFIG_OPTION = re.compile(r"(?:^|\s)-c\s*(/\S+)")


def agent_type(resource: ResourceSpec) -> str:
    """Return the agent's name without its provider, in lower case, such as "postfix" or "ipaddr2"."""
    return resource.agent.rpartition(":")[2].lower()


def is_own_agent_name(agent: str) -> bool:
    """True for the name of one of hamail's agents, whose results are trusted more than those of other agents."""
    return agent.startswith("hamail:")


def has_own_agent(resource: ResourceSpec) -> bool:
    """True if one of hamail's agents runs the resource. Only those take hamail's parameters and report readings."""
    return is_own_agent_name(resource.agent)


def own_service_of(resource: ResourceSpec) -> registry.Service | None:
    """Return the entry of `hamail.registry` for the resource's agent, or None for another provider's agent."""
    return registry.BY_AGENT.get(resource.agent)


def _is_run_by(resource: ResourceSpec, *services: str) -> bool:
    service = own_service_of(resource)
    return service is not None and service.name in services


def is_address(resource: ResourceSpec) -> bool:
    return resource_kind(resource) is ResourceKind.ADDRESS


def is_own_address(resource: ResourceSpec) -> bool:
    """True for an address that hamail's own agent adds. Its parameters differ from those of Pacemaker's agents."""
    return _is_run_by(resource, "vip")


def is_file_system(resource: ResourceSpec) -> bool:
    return agent_type(resource) == "filesystem"


def is_own_file_system(resource: ResourceSpec) -> bool:
    return _is_run_by(resource, "filesystem")


def is_plain_disk(resource: ResourceSpec) -> bool:
    """True for a single server's disk, which hamail never mounts or unmounts. Only the mail on it is the storage."""
    return is_own_file_system(resource) and not resource.parameters.get("device")


def is_mirror(resource: ResourceSpec) -> bool:
    """True for a disk that hamail mirrors with DRBD."""
    return _is_run_by(resource, "drbd")


def is_database(resource: ResourceSpec) -> bool:
    """True for a database that hamail replicates."""
    return _is_run_by(resource, *registry.DATABASES)


def is_replicated_by_hamail(resource: ResourceSpec) -> bool:
    return resource.agent in registry.REPLICATED_AGENTS


def has_own_mail_agent(resource: ResourceSpec) -> bool:
    """True if hamail's agent for Postfix or Dovecot runs the resource. Only these agents check the mail service."""
    return resource.agent in registry.MAIL_AGENTS


def is_stack(resource: ResourceSpec) -> bool:
    """True for a mail server in containers."""
    return _is_run_by(resource, "containers")


def includes_stack(agents: Collection[str]) -> bool:
    """True if a stack is among a group's agents, which are all that an agent is told of the other resources."""
    return registry.CONTAINERS_AGENT in agents


def is_unit(resource: ResourceSpec) -> bool:
    return _is_run_by(resource, "systemd")


def unit_of(resource: ResourceSpec) -> str:
    """Return the whole name of the systemd unit that hamail:systemd runs for the resource, or ""."""
    name = resource.parameters.get("unit", "") if is_unit(resource) else ""
    return name if not name or _UNIT_SUFFIX.search(name) else f"{name}.service"


def split_folders(text: str) -> tuple[str, ...]:
    """Split a list of folders at spaces, and remove trailing slashes. The folder "/" stays as it is."""
    return tuple(word.rstrip("/") or word for word in text.split())


def folders_of(resource: ResourceSpec) -> tuple[str, ...]:
    """Return the folders that move with a unit. They are mounted from the group's storage."""
    return split_folders(resource.parameters.get("folders", "")) if is_unit(resource) else ()


def is_job(resource: ResourceSpec) -> bool:
    """True for one of the administrator's own jobs."""
    return _is_run_by(resource, "job")


def backup_secret_name(resource: str) -> str:
    """Return the name of a backup resource's file in /etc/hamail/secrets."""
    return resource if resource.startswith("backup") else f"backup-{resource}"


def is_backup(resource: ResourceSpec) -> bool:
    return _is_run_by(resource, "backup")


def is_far_copy(resource: ResourceSpec) -> bool:
    """True for the resource that copies the mail to a server at another site."""
    return _is_run_by(resource, "far")


def is_scheduled(resource: ResourceSpec) -> bool:
    """True for a job, a backup or a far copy."""
    return resource.agent in registry.JOB_AGENTS


def is_dns_name(resource: ResourceSpec) -> bool:
    return _is_run_by(resource, "dns")


def is_drain(resource: ResourceSpec) -> bool:
    """True for the resource that lets mail in transit finish before a planned move."""
    return _is_run_by(resource, "drain")


def is_auxiliary(resource: ResourceSpec) -> bool:
    """True for a resource that serves no client, and never moves its group or keeps it from starting."""
    return resource.agent in registry.AUXILIARY_AGENTS


def is_drill(resource: ResourceSpec) -> bool:
    return resource.agent == DRILL_AGENT


def is_basic_mail_resource(resource: ResourceSpec) -> bool:
    """True for a resource that needs no program other than Postfix and Dovecot, such as a filter or a database."""
    if is_address(resource) or is_file_system(resource) or is_drain(resource) or is_dns_name(resource):
        return True
    return bool(mail_program_of(resource))


class AddressResource(NamedTuple):
    resource: ResourceSpec
    addresses: tuple[str, ...]  # Each is in its canonical form, and has no prefix length.


class FileSystem(NamedTuple):
    resource: ResourceSpec
    device: str
    directory: str

    @property
    def is_plain(self) -> bool:
        return is_plain_disk(self.resource)


class MailServer(NamedTuple):
    resource: ResourceSpec
    program: str  # "postfix" or "dovecot".
    config: str  # Postfix's configuration folder, or Dovecot's configuration file.


def _parse_addresses(resource: ResourceSpec) -> dict[str, str]:
    """Map each address of an address resource, as it is written but without a prefix length, to its canonical form."""
    if not is_address(resource):
        return {}
    listed = " ".join(resource.parameters.get(key, "") for key in ("address", "ip"))
    canonical_forms = {}
    for word in listed.replace(",", " ").split():
        written = word.partition("/")[0]
        try:
            canonical_forms[written] = str(ipaddress.ip_address(written))
        except ValueError:
            continue  # The agent's own validation reports an invalid address.
    return canonical_forms


def addresses_of(resource: ResourceSpec) -> tuple[str, ...]:
    """Return the IP addresses of an address resource. Other resources have none."""
    return tuple(_parse_addresses(resource).values())


def file_system_of(resource: ResourceSpec) -> FileSystem | None:
    directory = resource.parameters.get("directory", "")
    if not is_file_system(resource) or not directory:
        return None
    return FileSystem(resource, resource.parameters.get("device", ""), posixpath.normpath(directory))


def _mail_server_in_unit(resource: ResourceSpec) -> MailServer | None:
    """Recognise the stock units of Postfix and Dovecot. What any other unit runs is unknown."""
    unit = resource.parameters.get("unit", "").removesuffix(".service")
    if unit == "dovecot":
        return MailServer(resource, "dovecot", DOVECOT_FILE)
    postfix = _POSTFIX_UNIT.fullmatch(unit)
    if postfix is None:
        return None
    if postfix["instance"]:
        return MailServer(resource, "postfix", f"/etc/{postfix['instance']}")
    return MailServer(resource, "postfix", POSTFIX_FOLDER)


def mail_server_of(resource: ResourceSpec) -> MailServer | None:
    if is_unit(resource):
        return _mail_server_in_unit(resource)
    program = agent_type(resource)
    if program == "postfix":
        config = resource.parameters.get("config_dir") or POSTFIX_FOLDER
    elif program == "dovecot":
        config = resource.parameters.get("config_file") or DOVECOT_FILE
    else:
        return None
    if option := _CONFIG_OPTION.search(resource.parameters.get("parameters", "")):
        config = option[1]
    return MailServer(resource, program, posixpath.normpath(config))


def mail_program_of(resource: ResourceSpec) -> str:
    """Return the name of the mail server in `hamail.registry` that the resource runs, or ""."""
    server = mail_server_of(resource)
    if server is not None:
        return server.program
    program = agent_type(resource)
    return program if program in registry.MAIL_SERVERS else ""


class GroupParts:
    """Sorts the resources of one group by what they provide. Each list keeps the order of the configuration."""

    def __init__(self, group: GroupSpec) -> None:
        self._resources = group.resources

    @property
    def address_resources(self) -> list[AddressResource]:
        return [AddressResource(resource, addresses_of(resource)) for resource in self._select(is_address)]

    @property
    def moved_folders(self) -> tuple[str, ...]:
        return tuple(folder for resource in self.units for folder in folders_of(resource))

    @property
    def floating_addresses(self) -> list[str]:
        return [address for resource in self._resources for address in addresses_of(resource)]

    @property
    def written_addresses(self) -> list[str]:
        """The floating addresses in the spelling of the configuration, in which nodes name them to each other."""
        return [address for resource in self._resources for address in _parse_addresses(resource)]

    @property
    def file_systems(self) -> list[FileSystem]:
        return list(filter(None, map(file_system_of, self._resources)))

    @property
    def mail_servers(self) -> list[MailServer]:
        return list(filter(None, map(mail_server_of, self._resources)))

    @property
    def mail_programs(self) -> set[str]:
        return set(filter(None, map(mail_program_of, self._resources)))

    @property
    def postfix(self) -> list[MailServer]:
        return [server for server in self.mail_servers if server.program == "postfix"]

    @property
    def dovecot(self) -> list[MailServer]:
        return [server for server in self.mail_servers if server.program == "dovecot"]

    @property
    def test_address(self) -> str:
        """The mail address of Dovecot's test account, or ""."""
        return self.dovecot[0].resource.parameters.get("probe_address", "") if self.dovecot else ""

    @property
    def stack(self) -> ResourceSpec | None:
        """The mail server in containers, if the group has one."""
        return next(iter(self._select(is_stack)), None)

    @property
    def further_projects(self) -> list[str]:
        """The Compose projects and containers that belong to the stack, although they publish no mail port."""
        return self.stack.parameters.get("further_projects", "").split() if self.stack else []

    @property
    def mirrors(self) -> list[ResourceSpec]:
        """The disks that hamail mirrors with DRBD."""
        return self._select(is_mirror)

    @property
    def databases(self) -> list[ResourceSpec]:
        """The databases that hamail replicates."""
        return self._select(is_database)

    @property
    def units(self) -> list[ResourceSpec]:
        return self._select(is_unit)

    @property
    def jobs(self) -> list[ResourceSpec]:
        """The administrator's own jobs, without backups and the far copy."""
        return self._select(is_job)

    @property
    def backups(self) -> list[ResourceSpec]:
        return self._select(is_backup)

    @property
    def far_copy(self) -> ResourceSpec | None:
        return next(iter(self._select(is_far_copy)), None)

    @property
    def dns_names(self) -> list[ResourceSpec]:
        return self._select(is_dns_name)

    @property
    def drains(self) -> list[ResourceSpec]:
        return self._select(is_drain)

    def _select(self, is_wanted: Callable[[ResourceSpec], bool]) -> list[ResourceSpec]:
        return [resource for resource in self._resources if is_wanted(resource)]
