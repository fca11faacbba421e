"""Collects facts about Postfix: its instances, where they send mail, and which services they connect to.

This code runs as root. `hamailctl doctor` checks these facts, and `hamailctl init` plans its changes from them. The
Postfix agent imports this module only to check when certificates expire.
"""

import ipaddress
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from msgspec import structs

from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.machine_facts import PATHS_MAX, CertificateFacts, PostfixSurvey, SmtpClientFacts
from hamail.core.model.node_report import MailPort
from hamail.ocf.measurements import Values
from hamail.services.base.listen_addresses import (
    is_loopback,
    is_machine_specific,
    is_reachable_at,
    split_list,
    split_listener,
)
from hamail.services.postfix import settings
from hamail.services.postfix.settings import CONFIG, MasterService, PostfixInstance, ip_versions
from hamail.services.shared_settings import certificates
from hamail.system.host import Host, is_below
from hamail.system.mail_client import split_endpoint
from hamail.system.programs import output, read_head
from hamail.system.real_paths import real_path

# The only Postfix settings that are sent to other machines. Other settings may hold passwords.
REPORTED_SETTINGS = (
    *("mail_version", "myhostname", "myorigin", "mydomain", "mydestination", "virtual_mailbox_domains"),
    *("inet_interfaces", "inet_protocols", "smtp_bind_address", "smtp_bind_address6", "smtp_bind_address_enforce"),
    *("queue_directory", "data_directory", "mail_spool_directory", "virtual_mailbox_base", "home_mailbox"),
    *("mail_owner", "setgid_group", "soft_bounce", "smtp_helo_name"),
    *("smtpd_tls_cert_file", "smtpd_tls_chain_files", "smtpd_tls_security_level"),
)
ALIAS_FILES = "alias_files"  # The name under which the result of `alias_files` is sent along with the settings.
BIND_SETTINGS = {4: "smtp_bind_address", 6: "smtp_bind_address6"}
SUBMISSION = 587  # The port at which users send mail.
CERTIFICATE_FILES = ("smtpd_tls_cert_file", "smtpd_tls_eccert_file")
CHAIN_SETTING = "smtpd_tls_chain_files"
USES_TLS = ("smtpd_tls_security_level", "smtpd_tls_wrappermode", "smtpd_use_tls")
_ROUTE = re.compile(r"content_filter|\w+_transport")  # Matches the settings whose value is a transport:nexthop.
# Captures the kind and place of an endpoint, as in unix:private/quota or inet:[::1]:8891.
_PEER = re.compile(r"(?<![\w/-])(unix|local|inet):([^\s,{}:\[]+(?::\d+)?|\[[^\]]+\]:\d+)")
# Captures the source file of a lookup table, as in hash:/etc/aliases.
_TEXT_TABLE = re.compile(r"\b(?:hash|btree|lmdb|cdb|texthash|regexp|pcre|cidr):(/[^\s,{}]+)")
# Captures the route in a line of a lookup table, as in "example.org smtp:[relay]".
_TABLE_ROUTE = re.compile(r"(?m)^[^#\n]*\s([\w.-]+:\S*)[ \t]*$")
# Captures a route in an inline table, which has the form inline:{ key = transport:nexthop }.
_INLINE_ROUTE = re.compile(r"=\s*(?:FILTER\s+)?([\w.-]+:[^\s,{}]*)")
# Matches the parts of an aliases file whose paths are not mailboxes: comments, pipes to programs and :include: lists.
_NO_MAILBOX = re.compile(r'(?m)^\s*#.*|"\|[^"]*"|\|.*|:include:\s*\S+')
_ALIAS_PATH = re.compile(r'[:,\s]"?(/[^\s,"]+)')  # Captures a path that an alias delivers to.
# Shows which Postfix program reads a setting, as pairs of (pattern for the setting's name, program). The first match
# counts. The program matters because a socket path in the setting is relative to the chroot if that program runs in the
# chroot.
_READERS = (
    (r"non_smtpd_milters|\w*canonical_maps|virtual_alias_maps", "cleanup"),
    (r"content_filter|\w+_transport", "lmtp"),
    (r"smtp_\w+", "smtp"),
    (r"\w+", "smtpd"),
)


class PeerService(NamedTuple):
    """A milter, filter, policy service or other program that Postfix connects to."""

    setting: str
    written: str  # The endpoint as it is written in the setting.
    socket: str = ""  # The path of a Unix socket, as seen from outside the chroot.
    address: str = ""  # The host:port of a TCP socket.


def config_folders(groups: tuple[GroupSpec, ...]) -> list[str]:
    """Return the configuration folders of the groups' Postfix instances, the main one first."""
    folders = {server.config for group in groups for server in GroupParts(group).postfix} or {CONFIG}
    return sorted(folders, key=lambda folder: (folder != CONFIG, folder))


def reported_settings(groups: tuple[GroupSpec, ...]) -> dict[str, str]:
    """Return the main instance's values of REPORTED_SETTINGS. Raises ProgramError."""
    values = settings.read_main(output, config_folders(groups)[0], *REPORTED_SETTINGS, "alias_maps")
    files = "\n".join(alias_files(values.get("alias_maps", "")))
    reported = {name: value for name, value in values.items() if name in REPORTED_SETTINGS}
    if files:
        reported[ALIAS_FILES] = files
    return reported


def alias_files(alias_maps: str) -> list[str]:
    """Return the files and Maildirs that aliases deliver to, as real paths."""
    text = "\n".join(read_head(Path(table)) for table in _TEXT_TABLE.findall(alias_maps))
    paths = {real_path(path) for path in _ALIAS_PATH.findall(_NO_MAILBOX.sub("", text))}
    mailboxes = sorted(path for path in paths if not path.startswith("/dev/"))
    return mailboxes[:PATHS_MAX]


def read_instances(host: Host, *folders: str) -> list[PostfixInstance]:
    """Read the instances in `folders`, and the other instances that Postfix starts with them. Raises ProgramError."""
    by_folder = {folder: read_instance(host, folder) for folder in folders or (CONFIG,)}
    for first in list(by_folder.values()):
        for folder in split_list(first.value("multi_instance_directories")):
            if folder not in by_folder:
                other = read_instance(host, folder)
                unit = f"etc/systemd/system/*.wants/postfix@*{other.name.removeprefix('postfix-')}.service"
                if other.value("multi_instance_enable") == "yes" or any(host.root.glob(unit)):
                    by_folder[folder] = other
    return list(by_folder.values())


def unit_names(folder: str) -> tuple[str, ...]:
    """Return the names that Debian 12 and 13 give the systemd unit of an additional instance."""
    name = PurePosixPath(folder).name.removeprefix("postfix-")
    return f"postfix@postfix-{name}.service", f"postfix@{name}.service"


def read_instance(host: Host, folder: str) -> PostfixInstance:
    """Read a Postfix instance's settings, and the transport:nexthop routes in its lookup tables.

    Raises ProgramError.
    """
    instance = settings.read_instance(host.ask, str(host.path(folder)))
    return replace(instance, folder=folder, routes=_find_routes(host, instance))


def _find_routes(host: Host, instance: PostfixInstance) -> tuple[str, ...]:
    routes = []
    for key, value, _ in instance.all_assignments():
        if _ROUTE.fullmatch(key):
            routes.append(value)
        elif key.endswith(("transport_maps", "_restrictions", "_checks")):
            tables = "\n".join(read_head(host.path(file)) for file in _TEXT_TABLE.findall(value))
            routes += _TABLE_ROUTE.findall(tables)
            routes += _INLINE_ROUTE.findall(value)
    return tuple(dict.fromkeys(routes))


def split_address(address: str) -> tuple[str, str]:
    """Split `host`, `host:port` or `[host]:port` into host and port."""
    if address.startswith("["):
        host, _, port = address[1:].partition("]")
        return host, port.removeprefix(":")
    host, _, port = address.partition(":")
    return host, port


def is_reachable_from_outside(instance: PostfixInstance) -> bool:
    """True if mail can come in from outside, directly or through a proxy on this machine."""
    for service in instance.listening_services():
        own_host, _ = split_listener(service.name)
        hosts = split_list(own_host or instance.value("inet_interfaces"))
        if not all(map(is_loopback, hosts)):
            return True
    return any(value for key, value, _ in instance.all_assignments() if key.endswith("_upstream_proxy_protocol"))


def own_socket_paths(instance: PostfixInstance) -> list[str]:
    """Return the paths at which the instance's own services may have their sockets."""
    names = [service.name for service in instance.services if service.kind != "inet"]
    return [f"{instance.queue}/{folder}/{name}" for name in names for folder in ("private", "public")]


def _next_hops(instance: PostfixInstance, service: MasterService) -> list[str]:
    """Return the next hop of each route that names this transport. It is "" if the route names no host."""
    hops = []
    for route in instance.routes:
        transport, _, hop = route.partition(":")
        if transport == service.name:
            hops.append(hop)
    return hops


def _host_of_hop(instance: PostfixInstance, hop: str) -> str:
    """Return the host that gets the mail for a next hop. Without a next hop, that is the relayhost, if any."""
    host, _ = split_address(hop or instance.value("relayhost"))
    return host


def destinations(instance: PostfixInstance, service: MasterService) -> list[str]:
    """Return the hosts that an SMTP client is configured to send to. "" stands for the recipient's MX."""
    hops = _next_hops(instance, service) or [""]
    return [_host_of_hop(instance, hop) for hop in hops]


def sends_to_local_filter(instance: PostfixInstance, service: MasterService) -> bool:
    """True if this SMTP client sends to a local filter or relay, which would refuse mail from the floating address."""
    if any(map(is_loopback, destinations(instance, service))):
        return True
    if is_loopback(instance.value("smtp_bind_address", service)):
        return True
    if _next_hops(instance, service):
        return False
    # No known route names this transport, but an SQL table may. So guess from its name and options.
    return "amavis" in service.name or service.options.get("smtp_send_xforward_command") == "yes"


def sends_outside(instance: PostfixInstance, service: MasterService) -> bool:
    default_transport, _, hop = instance.value("default_transport").partition(":")
    if default_transport == service.name:
        return not is_loopback(_host_of_hop(instance, hop))
    filters = {value.partition(":")[0] for key, value, _ in instance.all_assignments() if key == "content_filter"}
    return not sends_to_local_filter(instance, service) and service.name not in filters


def peer_services(instance: PostfixInstance) -> list[PeerService]:
    peers = [
        peer
        for key, value, service in instance.all_assignments()
        for peer in _peers_in_setting(instance, key, value, service)
    ]
    for service in instance.services_running("smtpd"):
        has_sasl = instance.value("smtpd_sasl_auth_enable", service) == "yes"
        asks_dovecot = has_sasl and instance.value("smtpd_sasl_type", service) == "dovecot"
        path = instance.value("smtpd_sasl_path", service)
        if asks_dovecot and ":" not in path:
            peers.append(PeerService("smtpd_sasl_path", path, _socket_path(instance, path, service.chroot)))
    # List each socket or address only once, even if several services inherit the setting that names it.
    by_endpoint = {(peer.written, peer.socket, peer.address): peer for peer in peers}
    return list(by_endpoint.values())


def _peers_in_setting(
    instance: PostfixInstance, key: str, value: str, service: MasterService | None
) -> Iterator[PeerService]:
    for match in _PEER.finditer(value):
        written = match[0]
        kind, place = match.groups()
        if kind == "inet":
            yield PeerService(key, written, address=place)
        elif key.endswith("milters") or (kind == "unix" and not place.endswith(".byname")):
            for reader in _readers(instance, key, service):
                yield PeerService(key, written, _socket_path(instance, place, reader.chroot))
    if key in ("content_filter", "smtpd_proxy_filter") and not _PEER.search(value):
        address = value.partition(":")[2] if key == "content_filter" else value
        _, port = split_address(address)
        if port.isdigit():
            yield PeerService(key, value, address=address)


def _readers(instance: PostfixInstance, key: str, service: MasterService | None) -> list[MasterService]:
    """Return the services that use a setting of main.cf, or an option of `service`."""
    command = next(command for pattern, command in _READERS if re.fullmatch(pattern, key))
    readers = [service] if service and service.command == command else instance.services_running(command)
    return [reader for reader in readers if reader is service or key not in reader.options]


def clients_of(instance: PostfixInstance, peer: PeerService) -> list[MasterService]:
    """Return the services that connect to this peer."""
    clients = []
    for key, value, service in instance.all_assignments():
        if peer.written in value:
            clients += _readers(instance, key, service)
    return clients


def _socket_path(instance: PostfixInstance, path: str, chroot: bool) -> str:
    return f"{instance.queue}/{path.lstrip('/')}" if chroot or not path.startswith("/") else path


def survey_instance(host: Host, instance: PostfixInstance, mounts: Sequence[str]) -> PostfixSurvey:
    """Return a summary of a Postfix instance's configuration for the checks in checks.py."""
    return PostfixSurvey(
        folder=instance.folder,
        queue=host.real_path(instance.queue),
        stored=any(is_below(host.real_path(instance.queue), mount) for mount in mounts),
        interfaces=instance.value("inet_interfaces"),
        reachable=is_reachable_from_outside(instance),
        bound=tuple(
            service.name
            for service in instance.listening_services()
            if is_machine_specific(split_listener(service.name)[0])
        ),
        senders=tuple(describe_sender(instance, service) for service in instance.services_running("smtp")),
    )


def describe_sender(instance: PostfixInstance, service: MasterService) -> SmtpClientFacts:
    used = sorted(ip_versions(instance.value("inet_protocols", service)))
    version = tuple(map(int, re.findall(r"\d+", instance.value("mail_version"))[:2]))
    return SmtpClientFacts(
        name=service.name,
        bound={family: instance.value(BIND_SETTINGS[family], service).strip("[]") for family in used},
        # smtp_bind_address_enforce exists only since Postfix 3.7, so do not demand it from older versions.
        enforced=instance.value("smtp_bind_address_enforce", service) == "yes" or version < (3, 7),
        outside=sends_outside(instance, service),
        local=sends_to_local_filter(instance, service),
    )


def surveys_for_doctor(
    host: Host,
    instances: Sequence[PostfixInstance],
    mounts: Sequence[str],
    store_ports: Collection[str],
    store_sockets: Collection[str],
    store_folder: str,
) -> list[PostfixSurvey]:
    """Return a configuration summary of each Postfix instance for `hamailctl doctor`, with long lists shortened.

    Each summary shows which local filters are listening. Postfix's and Dovecot's own sockets always count as listening,
    because neither program runs on a spare node. The `store_` arguments describe where Dovecot listens.
    """
    ports = {*map(str, host.listening_ports()), *store_ports}
    sockets = set(map(host.real_path, store_sockets))
    for instance in instances:
        ports.update(split_listener(service.name)[1] for service in instance.listening_services())
        sockets.update(map(host.real_path, own_socket_paths(instance)))
    base = host.real_path(store_folder)
    socket_names = {line.rpartition("/")[2] for line in read_head(host.path("/proc/net/unix")).split("\n") if line}

    def peer_states(instance: PostfixInstance) -> Iterator[tuple[str, bool]]:
        for peer in peer_services(instance):
            name, port = split_address(peer.address)
            if peer.socket:
                real = host.real_path(peer.socket)
                live = PurePosixPath(real).name in socket_names and host.status(real) is not None
                yield f"{peer.socket} ({peer.setting})", live or real in sockets or is_below(real, base)
            elif is_loopback(name) and port:
                yield f"{peer.address} ({peer.setting})", port in ports

    def for_doctor(instance: PostfixInstance) -> PostfixSurvey:
        whole = survey_instance(host, instance, mounts)
        filters = dict(islice(peer_states(instance), PATHS_MAX))
        return structs.replace(whole, bound=whole.bound[:PATHS_MAX], senders=whole.senders[:PATHS_MAX], peers=filters)

    return list(map(for_doctor, instances))


def offered_ports(instances: Sequence[PostfixInstance], floating: Sequence[str]) -> Iterator[MailPort]:
    """Yield the ports at which the instances listen on the floating addresses."""
    for instance in instances:
        for address in floating:
            family = ipaddress.ip_address(address).version
            if family not in ip_versions(instance.value("inet_protocols")):
                continue
            in_this_family = replace(instance, settings=instance.settings | {"inet_protocols": f"ipv{family}"})
            for listener in in_this_family.listeners():
                bound, number = split_endpoint(listener.endpoint)
                if listener.everywhere or is_reachable_at(bound, address):
                    service = _service_name(number, has_implicit_tls=listener.tls)
                    yield MailPort(address, number, service, listener.proxy, delay_s=listener.delay_s)


def _service_name(port: int, *, has_implicit_tls: bool) -> str:
    if has_implicit_tls:
        return "submissions"
    return "submission" if port == SUBMISSION else "smtp"


def configured_certificate(main: Mapping[str, str]) -> CertificateFacts | None:
    """Read the certificate that main.cf names, if there is one."""
    paths = split_list(main.get(CHAIN_SETTING, "")) or [main.get("smtpd_tls_cert_file", "")]
    if paths[0] in ("", "none"):
        return None
    return certificates.read_first_certificate(list(map(Path, paths)))


def measure_certificate_expiry(folder: str, *, active: bool) -> Values:
    """Measure how long the certificates of the smtpd services that use TLS remain valid. Raises ProgramError."""
    instance = settings.read_instance(output, folder, CHAIN_SETTING, *CERTIFICATE_FILES, *USES_TLS)
    der_by_path = {}
    for service in instance.services_running("smtpd"):
        for paths in _certificate_chains(instance.settings | service.options):
            facts = certificates.read_first_certificate(paths)
            der_by_path[facts.path] = facts.der
    return certificates.earliest_expiry_reading([(der, path) for path, der in der_by_path.items()], active=active)


def _certificate_chains(values: Mapping[str, str]) -> list[list[Path]]:
    """Return the files of each certificate that an smtpd with these settings presents."""
    if all(values.get(name, "") in ("", "no", "none") for name in USES_TLS):
        return []
    chain = [Path(path) for path in settings.split_list_value(values.get(CHAIN_SETTING, ""))]
    # Postfix ignores the older settings, each of which names a single file, if a chain is set.
    chains = [chain] if chain else [[Path(values.get(name, ""))] for name in CERTIFICATE_FILES]
    return [paths for paths in chains if paths[0].is_absolute()]
