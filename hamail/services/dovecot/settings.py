"""Reads the settings of Dovecot 2.3 and 2.4 with doveconf, and parses its output.

Callers pass in `ask`, a function that runs a program. This lets each caller choose the timeout, the environment and the
exceptions that are raised.
"""

import ipaddress
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from hamail.services import dovecot_commands
from hamail.services.base.mail_agent_helpers import RunProgram, is_local_host
from hamail.system.mail_client import join_endpoint, split_endpoint

CONFIG = dovecot_commands.STOCK_CONFIG
STOCK_BASE = "/run/dovecot"
LISTENER_KEYS = ("base_dir", "protocols", "listen", "ssl", "haproxy_trusted_networks", "service")
# Maps each Dovecot program to its protocol. Health checks prefer the protocols that are listed first.
PROTOCOLS = {"imap-login": "imap", "pop3-login": "pop3", "lmtp": "lmtp", "submission-login": "submission"}
LOOPBACK = ("127.0.0.1", "::1")
# For each wildcard address, the loopback address at which a check connects.
WILDCARDS = {"*": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104 - Nothing is bound here.
# doveconf's lines for a setting ("name = value") and for the start of a block ("service lmtp {").
_SETTING = re.compile(r"([^\s#]+) =(.*)")
_QUOTED = re.compile(r'".*"')
_OPENING = re.compile(r"(\w+) ?(.*) \{")


@dataclass(frozen=True)
class ConfigBlock:
    """A parsed block of doveconf's output, or the whole output.

    For example, the block `service lmtp { ... }` has the kind "service" and the name "lmtp".
    """

    kind: str = ""
    name: str = ""
    values: dict[str, str] = field(default_factory=dict)
    blocks: list["ConfigBlock"] = field(default_factory=list)

    def walk(self, *kinds: str) -> Iterator["ConfigBlock"]:
        """Yield this block and all nested blocks. If `kinds` are given, yield only blocks of those kinds."""
        if not kinds or self.kind in kinds:
            yield self
        for block in self.blocks:
            yield from block.walk(*kinds)

    def get(self, key: str, default: str = "") -> str:
        """Return the value of `key` in this block, or of `KIND_key`, because Dovecot 2.4 accepts both names."""
        return self.values.get(key) or self.values.get(f"{self.kind}_{key}") or default

    @property
    def is_2_4_or_later(self) -> bool:
        return "dovecot_config_version" in self.values

    def child_blocks(self, kind: str) -> list["ConfigBlock"]:
        return [block for block in self.blocks if block.kind == kind]

    def list_value(self, name: str) -> list[str]:
        """Return the entries of a list setting.

        doveconf prints a list either on one line or, since Dovecot 2.4, as a block of "entry = yes" lines.
        """
        chosen = [word for block in self.child_blocks(name) for word, value in block.values.items() if value == "yes"]
        return [word.strip('"') for word in self.get(name).replace(",", " ").split() + chosen]

    def global_settings(self) -> dict[str, str]:
        """Return the global settings by their full names.

        Dovecot 2.4 prints some of them in blocks. For example, `ssl_server { cert_file }` becomes ssl_server_cert_file.
        """
        inner = {
            f"{block.kind}_{name}": value
            for block in self.blocks
            if not block.name
            for name, value in block.values.items()
        }
        return inner | {name: value for name, value in self.values.items() if value or name not in inner}

    def all_settings(self, kinds: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], str, str]]:
        """Yield (kinds of the enclosing blocks, name, value) for every setting, including those in nested blocks."""
        for name, value in self.values.items():
            yield kinds, name, value
        for block in self.blocks:
            yield from block.all_settings((*kinds, block.kind))


def read_settings(ask: RunProgram, file: str, *names: str) -> ConfigBlock:
    """Read the settings named in `names` with doveconf. Settings that this Dovecot does not know are left out.

    `names` may also hold doveconf options. "-n" selects all non-default settings, without passwords. "-x" makes
    doveconf read certificates and keys too.
    """
    return parse(ask(*dovecot_commands.doveconf("-c", file, *names)))


def dump_full_config(ask: RunProgram, file: str) -> str:
    """Return the whole configuration, with its passwords, in a form that Dovecot can be started with."""
    return ask(*dovecot_commands.doveconf("-c", file, "-nP"))


def possible_mail_owners(ask: RunProgram, file: str) -> list[str]:
    """Return the accounts that the settings name as the owners of mail, the likeliest first."""
    printed = ask(*dovecot_commands.doveconf("-c", file, "-n"))
    return re.findall(r"(?m)^\s*mail_uid\s*=\s*(\w+)", printed) + re.findall(r"\buid\s*=\s*(\w+)", printed)


def lock_hostname(config: ConfigBlock) -> str:
    """Return the host name that Dovecot writes into lock files, or "" if it uses the machine's own name."""
    if names := re.findall(r"\bDOVECOT_HOSTNAME=(\S+)", config.get("import_environment")):
        return str(names[-1])
    return next((block.get("DOVECOT_HOSTNAME") for block in config.walk("import_environment")), "")


def parse(output: str) -> ConfigBlock:
    """Parse doveconf's standard output. Do not include standard error, or warnings could be read as values."""
    stack = [ConfigBlock()]  # The blocks that are open, with the innermost last.
    for line in map(str.strip, output.splitlines()):
        if setting := _SETTING.fullmatch(line):
            name, value = setting[1], setting[2].strip()
            stack[-1].values[name] = value[1:-1] if _QUOTED.fullmatch(value) else value
        elif opening := _OPENING.fullmatch(line):
            kind, name = opening.groups()
            block = ConfigBlock(kind, name.strip('"'))
            stack[-1].blocks.append(block)
            stack.append(block)
        elif line == "}" and len(stack) > 1:
            stack.pop()
    return stack[0]


class Listener(NamedTuple):
    """A port or socket of Dovecot. `endpoint` is HOST:PORT, or the path of a Unix socket."""

    protocol: str
    endpoint: str
    tls: bool = False  # True if the listener speaks TLS from the first byte.
    proxy: bool = False  # True if the listener expects HAProxy's PROXY header.

    @property
    def is_always_local(self) -> bool:
        return self.endpoint.startswith("/") or split_endpoint(self.endpoint)[0] in LOOPBACK

    def is_reachable(self) -> bool:
        """True if this node has the listener's address right now. A floating address may come up after Dovecot."""
        return self.is_always_local or is_local_host(split_endpoint(self.endpoint)[0])


def checkable_listeners(config: ConfigBlock) -> tuple[Listener, ...]:
    """Return the listeners that this node can connect to for a health check, the most suitable one first."""
    listeners: list[Listener] = []
    for protocol in PROTOCOLS.values():
        listeners += sorted(
            (
                listener
                for service in _protocol_services(config, protocol)
                for listener in _service_listeners(config, service, protocol)
            ),
            key=_listener_rank,
        )
    return tuple(dict.fromkeys(listeners))


def tcp_listeners(config: ConfigBlock, *protocols: str) -> list[Listener]:
    """Return all TCP listeners of these protocols, with their addresses as configured."""
    return [
        listener
        for protocol in protocols
        for service in _protocol_services(config, protocol)
        for listener in _inet_listeners(config, service, protocol)
    ]


def sieve_listeners(config: ConfigBlock) -> list[Listener]:
    """Return the ManageSieve listeners that this node can connect to, the most suitable one first."""
    if "sieve" not in config.list_value("protocols"):
        return []
    listeners: list[Listener] = []
    for service in config.child_blocks("service"):
        if service.name == "managesieve-login":
            listeners += _service_listeners(config, service, "sieve")
    return sorted(listeners, key=_listener_rank)


def bound_addresses(config: ConfigBlock) -> list[tuple[str, int]]:
    """Return every host and port that Dovecot binds, including those of ManageSieve, doveadm and other services."""
    protocols = ("", *config.list_value("protocols"))
    services = (service for service in config.child_blocks("service") if service.get("protocol") in protocols)
    listeners = (listener for service in services for listener in _inet_listeners(config, service, ""))
    return [split_endpoint(listener.endpoint) for listener in listeners]


def database_file(config: ConfigBlock, block: ConfigBlock) -> str:
    """Return a passdb's or userdb's password file, or its SQL or LDAP settings file. "" if it has no fixed one."""
    driver = block.get("driver", block.name)
    path = block.get("args").rpartition(" ")[2] if driver in ("passwd-file", "sql", "ldap") else ""
    if driver == "passwd-file":
        path = path or block.get("passwd_file_path") or config.get("passwd_file_path")
    return path if path.startswith("/") and "%" not in path else ""


def password_files(config: ConfigBlock) -> list[str]:
    """Return the password file of each passdb for ordinary users, or "" for one that is not a single file."""
    blocks = (block for block in config.walk("passdb") if "yes" not in (block.get("master"), block.get("deny")))
    return [
        database_file(config, block) if block.get("driver", block.name) == "passwd-file" else "" for block in blocks
    ]


def _protocol_services(config: ConfigBlock, protocol: str) -> Iterator[ConfigBlock]:
    if protocol not in config.list_value("protocols"):
        return
    for service in config.child_blocks("service"):
        if PROTOCOLS.get(Path(service.get("executable").split(" ")[0]).name) == protocol:
            yield service


def _listener_rank(listener: Listener) -> tuple[bool, ...]:
    """Return a sort key by which the best listener for a health check comes first.

    Plain text is preferred, except behind a proxy, where a login needs TLS. IPv4 is preferred, as IPv6 may be disabled.
    """
    ipv6 = listener.endpoint.startswith("[")
    return listener.proxy, not listener.is_always_local, ipv6, listener.tls != listener.proxy


def _service_listeners(config: ConfigBlock, service: ConfigBlock, protocol: str) -> Iterator[Listener]:
    if protocol == "lmtp":
        for block in service.child_blocks("unix_listener"):
            if set(block.get("mode")) != {"0"}:  # Mode 0 disables the listener.
                yield Listener(protocol, str(Path(config.get("base_dir"), block.get("path") or block.name)))
    for listener in _inet_listeners(config, service, protocol):
        address, port = split_endpoint(listener.endpoint)
        host = WILDCARDS.get(address, address)
        if not listener.proxy or _is_trusted_proxy(host, config.list_value("haproxy_trusted_networks")):
            yield listener._replace(endpoint=join_endpoint(host, port))


def _inet_listeners(config: ConfigBlock, service: ConfigBlock, protocol: str) -> Iterator[Listener]:
    for block in service.child_blocks("inet_listener"):
        tls = block.get("ssl") in {"yes", "required"}
        proxy = block.get("haproxy") == "yes"
        if block.get("port") in {"", "0"} or (tls and config.get("ssl") == "no"):
            continue
        addresses = (
            block.list_value("address")
            or block.list_value("listen")
            or service.list_value("listen")
            or config.list_value("listen")
        )
        for address in addresses:
            yield Listener(protocol, join_endpoint(address.strip("[]"), block.get("port")), tls, proxy)


def _is_trusted_proxy(host: str, networks: list[str]) -> bool:
    """True if `host` is in Dovecot's trusted `networks`. Dovecot drops other clients that send a PROXY header."""
    source = "127.0.0.1" if host.startswith("127.") else host
    for network in networks:
        with suppress(ValueError):
            if ipaddress.ip_address(source) in ipaddress.ip_network(network, strict=False):
                return True
    return False
