"""The one list of the services that hamail has an agent for.

To add a service, give it a folder in hamail/services, a launcher in agents/ and a line here. The list is plain data,
so that the core can use it without loading any service's code. docs/dev/agents.md describes the parts of a folder.
"""

from enum import Enum, auto
from typing import NamedTuple


class Role(Enum):
    """The kind of a service, which decides how hamail treats it."""

    MAIL = auto()  # A mail server has its own area in doctor, and starts after the databases.
    DATABASE = auto()  # A database is always replicated, and init can set it up.
    MIRROR = auto()  # A mirrored disk is always replicated.
    JOB = auto()  # A job runs on a schedule. It serves no client, and never moves its group or keeps it from starting.
    OTHER = auto()


class Service(NamedTuple):
    """A service that hamail has an agent for. `name` is also that of its folder and of its launcher."""

    name: str
    title: str
    role: Role
    # The two time limits repeat those of the agent, and a test checks that they match.
    start_timeout_s: int
    stop_timeout_s: int
    units: tuple[str, ...] = ()  # The boot must not start these stock units. The first one runs the service.
    accounts: tuple[str, ...] = ()  # These users and groups need the same numbers on all nodes.
    port: tuple[int, str] | None = None  # This port and protocol are probed if the service's settings name none.
    single_copy_only: bool = False  # The primary can wait for one copy only, so the group has at most two nodes.
    needs_seed: bool = False  # A new copy stays empty until it is seeded.

    @property
    def agent(self) -> str:
        return f"hamail:{self.name}"


MAIL_SETTINGS = ("/etc/postfix*", "/etc/dovecot")  # The mail servers keep their settings in these folders.
_DOVECOT_UNITS = ("dovecot.service", "dovecot.socket")

# The columns are: name, title, role, start timeout, stop timeout, units, accounts and port.
SERVICES = (
    Service("postfix", "Postfix", Role.MAIL, 60, 30, ("postfix.service",), ("postfix", "postdrop"), (25, "smtp")),
    Service("dovecot", "Dovecot", Role.MAIL, 30, 30, _DOVECOT_UNITS, ("dovecot", "dovenull"), (143, "imap")),
    Service("drbd", "DRBD", Role.MIRROR, 120, 60, ("drbd.service",), single_copy_only=True),
    Service("postgresql", "PostgreSQL", Role.DATABASE, 120, 30, accounts=("postgres",)),
    Service("mariadb", "MariaDB", Role.DATABASE, 600, 60, accounts=("mysql",), single_copy_only=True, needs_seed=True),
    Service("containers", "Containers", Role.OTHER, 180, 120, ("docker.service", "docker.socket")),
    Service("filesystem", "File system", Role.OTHER, 120, 60),
    Service("vip", "Floating address", Role.OTHER, 20, 20),
    Service("systemd", "systemd unit", Role.OTHER, 100, 100),
    Service("drain", "Drain", Role.OTHER, 10, 30),
    Service("dns", "Name in the DNS", Role.OTHER, 5, 5),
    Service("job", "Job", Role.JOB, 5, 5),
    Service("backup", "Backup", Role.JOB, 5, 5),
    Service("far", "Far copy", Role.JOB, 5, 5),
)

BY_NAME = {service.name: service for service in SERVICES}
BY_AGENT = {service.agent: service for service in SERVICES}
MAIL_SERVERS = {service.name: service for service in SERVICES if service.role is Role.MAIL}
MAIL_AGENTS = tuple(service.agent for service in MAIL_SERVERS.values())
DATABASES = {service.name: service for service in SERVICES if service.role is Role.DATABASE}
REPLICATED_AGENTS = tuple(service.agent for service in SERVICES if service.role in (Role.DATABASE, Role.MIRROR))
JOB_AGENTS = tuple(service.agent for service in SERVICES if service.role is Role.JOB)
CONTAINERS_AGENT = BY_NAME["containers"].agent
DRAIN_AGENT = BY_NAME["drain"].agent
DNS_AGENT = BY_NAME["dns"].agent
FAR_AGENT = BY_NAME["far"].agent
# These serve no client, and never move their group or keep it from starting.
AUXILIARY_AGENTS = (*JOB_AGENTS, DRAIN_AGENT, DNS_AGENT)
ACCOUNTS = tuple(account for service in SERVICES for account in service.accounts)
