"""Reads the settings of a Postfix instance. No other module runs postconf or parses its output.

Callers pass in `ask`, a function that runs a program. This lets each caller choose the timeout, the environment and the
exceptions that are raised.
"""

import ipaddress
import re
import socket
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import NamedTuple

from hamail.services.base.mail_agent_helpers import RunProgram
from hamail.services.postfix import commands
from hamail.system.mail_client import join_endpoint, split_endpoint

CONFIG = commands.STOCK_CONFIG
STOCK_QUEUE = "/var/spool/postfix"
LISTENER_KEYS = (
    *("inet_interfaces", "inet_protocols", "master_service_disable", "postscreen_greet_wait"),
    *("postscreen_upstream_proxy_protocol", "smtpd_upstream_proxy_protocol", "smtpd_tls_wrappermode"),
    *("smtpd_sasl_auth_enable", "smtpd_sasl_type", "smtpd_sasl_path", "smtpd_service_name"),
)
# The health check prefers these ports, which clients use, to internal ports such as a content filter's return port.
PREFERRED_PORTS = (25, 587, 465)
GREET_WAIT_S = 6  # Postfix's default for postscreen_greet_wait.
# The longest wait for postscreen's delayed greeting. It is capped because the monitor action must finish within 30 s.
GREET_WAIT_MAX_S = 15
LOOPBACK = {4: "127.0.0.1", 6: "::1"}
# Arguments that make postconf treat mynetworks as empty. Otherwise postconf computes the default from inet_interfaces,
# which fails if that setting names a floating address that this node does not have.
_ANY_NETWORK = ("-o", "mynetworks=")
_FOLDER_SETTINGS = {"queue_directory", "data_directory"}  # Callers get these as paths of the machine.
_IN_BRACES = r"(?:[^{}]|\{[^{}]*\})*"
# Matches one entry of a list. Spaces and commas inside braces do not end it.
_ITEM = re.compile(rf"(?:[^\s,{{]|\{{{_IN_BRACES}\}})+")
# Captures an option in master.cf: "-o name=value" or "-o { name = value }".
_OPTION = re.compile(rf"\s-o\s*(?:\{{({_IN_BRACES})\}}|(\S+))")
# Matches the settings whose lookup tables may be missing, because Postfix creates them or never opens them.
_UNOPENED_TABLE_SETTINGS = re.compile(
    r"(_cache_(database|map|name)|address_verify_map|alias_database|proxy_(read|write)_maps)$"
)


@dataclass(frozen=True)
class MasterService:
    """An entry of master.cf."""

    name: str
    kind: str
    chroot: bool
    command: str
    options: dict[str, str]
    process_limit: str = "-"
    program: str = ""  # The external program that a pipe or spawn service runs.

    def listens_on_tcp(self, master_service_disable: str) -> bool:
        """True for an inet service that is enabled. The first matching pattern in `master_service_disable` decides."""
        if self.kind != "inet":
            return False
        for pattern in split_list_value(master_service_disable.lower()):
            if pattern.lstrip("!") in {"inet", f"{self.name.lower()}/inet", f"{self.name.lower()}.inet"}:
                return pattern.startswith("!")
        return True


class Listener(NamedTuple):
    """An SMTP port of Postfix. `endpoint` is the HOST:PORT at which this node can connect to it."""

    endpoint: str
    proxy: bool = False  # True if the listener expects HAProxy's PROXY header.
    tls: bool = False  # True if the listener speaks TLS from the first byte.
    delay_s: int = 0  # The number of seconds for which postscreen may delay the greeting on this listener.
    everywhere: bool = False  # True if the listener is bound to all addresses of the node.
    sasl: str = ""  # The socket through which smtpd asks Dovecot to check logins.


@dataclass(frozen=True)
class PostfixInstance:
    """A Postfix instance, as its main.cf and master.cf describe it."""

    folder: str
    settings: dict[str, str]
    services: tuple[MasterService, ...] = ()
    # Every transport:nexthop in the settings and in plain-text lookup tables. Only facts.py fills this field.
    routes: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        return self.settings.get("multi_instance_name") or PurePosixPath(self.folder).name

    @property
    def queue(self) -> str:
        return self.value("queue_directory").rstrip("/")

    def value(self, key: str, service: MasterService | None = None) -> str:
        """Return a setting of main.cf, unless `service` overrides it in master.cf. An unknown one is ""."""
        if service and key in service.options:
            return service.options[key]
        return self.settings.get(key, "")

    def services_running(self, command: str) -> list[MasterService]:
        return [service for service in self.services if service.command == command]

    def listening_services(self) -> list[MasterService]:
        return [service for service in self.services if service.listens_on_tcp(self.value("master_service_disable"))]

    def all_assignments(self) -> Iterator[tuple[str, str, MasterService | None]]:
        """Yield (name, value, service) for each setting. The service is None for the settings of main.cf."""
        yield from ((key, value, None) for key, value in self.settings.items())
        yield from ((key, value, service) for service in self.services for key, value in service.options.items())

    def listeners(self) -> tuple[Listener, ...]:
        """Return the SMTP listeners, with the listener best suited for a health check first.

        The instance must have been read with the settings in LISTENER_KEYS.
        """
        listeners = []
        main = self.settings
        pass_options = {service.name: service.options for service in self.services if service.kind == "pass"}
        for service in self.listening_services():
            host, _, name = service.name.rpartition(":")
            if service.command not in {"smtpd", "postscreen"}:
                continue
            port = port_number(name)
            if not port:
                continue
            service_settings = {**main, **service.options}
            screened = service.command == "postscreen"
            smtpd_settings = service_settings
            if screened:  # postscreen passes its clients on to an smtpd with options of its own.
                smtpd_name = service_settings.get("smtpd_service_name", "smtpd")
                smtpd_settings = {**main, **pass_options.get(smtpd_name, {})}
            sasl = _dovecot_sasl_socket(smtpd_settings)
            proxy = bool(service_settings.get(f"{service.command}_upstream_proxy_protocol"))
            tls = not screened and service_settings.get("smtpd_tls_wrappermode", "").lower() == "yes"
            delay_s = _greet_wait_s(service_settings.get("postscreen_greet_wait", "")) if screened else 0
            for address, everywhere in _connect_addresses(host or main.get("inet_interfaces", "all"), main):
                listeners.append(Listener(join_endpoint(address, port), proxy, tls, delay_s, everywhere, sasl))
        return tuple(sorted(listeners, key=_listener_rank))


def read_instance(ask: RunProgram, folder: str, *names: str) -> PostfixInstance:
    """Read master.cf and the named settings of main.cf, or all settings if none is named. This runs postconf twice."""
    main = read_main(ask, folder, *names, "compatibility_level") if names else read_main(ask, folder)
    return PostfixInstance(folder, main, read_master_cf(ask, folder, main.get("compatibility_level", "")))


def read_main(ask: RunProgram, folder: str, *names: str, expand: bool = True) -> dict[str, str]:
    """Read the named settings, or all if none is named. With `expand`, each $name in a value is replaced."""
    options = ["-x"] if expand else []
    values = _parse_values(_postconf(ask, folder, *options, *names))
    return values | {key: commands.installation().on_machine(values[key]) for key in values.keys() & _FOLDER_SETTINGS}


def read_master_cf(
    ask: RunProgram, folder: str, compatibility_level: str = "", *, expand: bool = True
) -> tuple[MasterService, ...]:
    return parse_services(_postconf(ask, folder, "-Mx" if expand else "-M"), compatibility_level)


def read_settings_in_use(ask: RunProgram, folder: str) -> dict[str, str]:
    """Return the settings that main.cf and master.cf set explicitly.

    Two kinds are left out: user-defined macros, and settings that name lookup tables which Postfix never opens.
    """
    settings = _parse_values(_postconf(ask, folder, "-nx")) | _parse_values(_postconf(ask, folder, "-Px"))
    known = set(_ask_postconf(ask, folder, "-dH").split())
    return {
        name: value
        for name, value in settings.items()
        if _postfix_opens_setting_tables(name.rpartition("/")[2], known, settings)
    }


def read_trusted_networks(ask: RunProgram, folder: str) -> str:
    """Return `mynetworks`, which the other functions leave empty, or "" if Postfix cannot work it out on this node."""
    return " ".join(split_list_value(_ask_postconf(ask, folder, "-hx", "mynetworks")))


def read_table_types(ask: RunProgram, folder: str) -> list[str]:
    return _ask_postconf(ask, folder, "-m").split()


def write_main_cf(ask: RunProgram, folder: str, name: str, value: str) -> None:
    """Change one setting in main.cf. An empty value removes it."""
    _ask_postconf(ask, folder, *(("-e", f"{name} = {value}") if value else ("-X", name)))


def _ask_postconf(ask: RunProgram, folder: str, *arguments: str) -> str:
    return ask(*commands.command(commands.POSTCONF, "-c", folder, *arguments))


def _postconf(ask: RunProgram, folder: str, *arguments: str) -> str:
    return _ask_postconf(ask, folder, *_ANY_NETWORK, *arguments)


def _parse_values(text: str) -> dict[str, str]:
    pairs = (line.partition("=") for line in text.split("\n") if "=" in line)
    return {name.strip(): value.strip() for name, _, value in pairs}


def parse_services(text: str, compatibility_level: str = "") -> tuple[MasterService, ...]:
    """Parse the output of `postconf -M`. At compatibility level 0, a service runs in the chroot by default."""
    chrooted = ("y", "-") if compatibility_level == "0" else ("y",)
    services = []
    for line in text.split("\n"):
        fields = line.split()
        if len(fields) >= 8:
            name, kind, _, _, chroot, _, limit, command = fields[:8]
            options = _parse_values("\n".join(braced or plain for braced, plain in _OPTION.findall(line)))
            program = next((field.removeprefix("argv=") for field in fields if field.startswith("argv=")), "")
            services.append(MasterService(name, kind, chroot in chrooted, command, options, limit, program))
    return tuple(services)


def choose_listener(listeners: Sequence[Listener], named_endpoint: str) -> Listener | None:
    """Return the listener to check, or None if there is none. The administrator may have set `named_endpoint`."""
    if not named_endpoint:
        return listeners[0] if listeners else None
    if named_endpoint.startswith("/"):
        return Listener(named_endpoint)
    port = split_endpoint(named_endpoint)[1]
    matches = [listener for listener in listeners if listener.endpoint == named_endpoint]
    matches += [
        listener for listener in listeners if listener.everywhere and split_endpoint(listener.endpoint)[1] == port
    ]
    return matches[0]._replace(endpoint=named_endpoint) if matches else Listener(named_endpoint)


def split_list_value(value: str) -> list[str]:
    """Split a Postfix list into its entries. `inline:{ a=b, {c = d} }` is one entry."""
    return _ITEM.findall(value)


def ip_versions(inet_protocols: str) -> set[int]:
    return {family for family in (4, 6) if {"all", f"ipv{family}"} & set(split_list_value(inet_protocols.lower()))}


def _postfix_opens_setting_tables(name: str, known: set[str], settings: Mapping[str, str]) -> bool:
    """True if Postfix opens the lookup tables that the setting `name` lists.

    The result is False for a user-defined macro, because a macro may hold only part of a table's path.
    """
    if name.endswith("_sasl_password_maps"):
        switch = name.replace("password_maps", "auth_enable")
        return any(key.endswith(switch) and value.lower() == "yes" for key, value in settings.items())
    classes = split_list_value(settings.get("smtpd_restriction_classes", ""))
    return (name in known or name in classes) and not _UNOPENED_TABLE_SETTINGS.search(name)


def _dovecot_sasl_socket(own: Mapping[str, str]) -> str:
    if own.get("smtpd_sasl_auth_enable", "").lower() != "yes" or own.get("smtpd_sasl_type") != "dovecot":
        return ""
    path = own.get("smtpd_sasl_path", "")
    return path if path.startswith(("inet:", "unix:")) else f"unix:{path}"


def port_number(service: str) -> int:
    try:
        return int(service) if service.isdecimal() else socket.getservbyname(service, "tcp")
    except OSError:
        return 0


def _greet_wait_s(value: str) -> int:
    number = value.removesuffix("s")
    return min(int(number), GREET_WAIT_MAX_S) if number.isdecimal() else GREET_WAIT_S


def _connect_addresses(hosts: str, main: Mapping[str, str]) -> list[tuple[str, bool]]:
    """Return (address, True if bound to all addresses) for each address that reaches a listener on `hosts`."""
    versions = sorted(ip_versions(main.get("inet_protocols", "all")))
    addresses = []
    for host in (item.strip("[]") for item in split_list_value(hosts.lower())):
        if host in {"all", "loopback-only"}:
            addresses += [(LOOPBACK[version], host == "all") for version in versions[:1]]
            continue
        try:
            ip = ipaddress.ip_address(host)
        except ValueError:
            addresses.append((host, False))
            continue
        if ip.version in versions:
            addresses.append((LOOPBACK[ip.version] if ip.is_unspecified else host, ip.is_unspecified))
    return addresses


def _listener_rank(listener: Listener) -> tuple[int, bool, bool]:
    host, port = split_endpoint(listener.endpoint)
    # Prefer a loopback address, which works even before the floating address is up.
    local = host in {"localhost", *LOOPBACK.values()}
    return (
        PREFERRED_PORTS.index(port) if port in PREFERRED_PORTS else len(PREFERRED_PORTS),
        not listener.everywhere,
        not local,
    )
