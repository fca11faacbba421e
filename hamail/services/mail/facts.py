"""Collects doctor's facts about the mail servers on this machine: settings, ports, file digests and DKIM keys."""

import re
from base64 import b64encode
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from hamail.core.model import node_report
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.machine_facts import (
    DKIM_KEYS_MAX,
    FILES_MAX,
    PATHS_MAX,
    TEXT_CHARS_MAX,
    CertificateFacts,
    DkimKey,
    ProgramFacts,
    pack_survey,
)
from hamail.core.model.node_report import MailPort
from hamail.services import dovecot_commands
from hamail.services.containers.facts import has_only_stacks
from hamail.services.dovecot import facts as dovecot_facts
from hamail.services.dovecot.settings import STOCK_BASE, ConfigBlock
from hamail.services.mail import user_listing
from hamail.services.postfix import commands as postfix_commands
from hamail.services.postfix import facts as postfix_facts
from hamail.services.postfix.settings import PREFERRED_PORTS
from hamail.services.shared_settings import shared_files
from hamail.services.shared_settings.digests import file_digest
from hamail.system.host import Host
from hamail.system.programs import ProgramError, is_installed, read_head

# The order in which ports are reported: SMTP first, then IMAP and POP3.
PORT_RANKS = {number: rank for rank, number in enumerate((*PREFERRED_PORTS, 143, 993, 110, 995))}


def read_postfix(groups: tuple[GroupSpec, ...]) -> ProgramFacts | None:
    """Return the Postfix settings that decide whether a failover works, or None if Postfix is missing or not used."""
    if has_only_stacks(groups) or not is_installed(postfix_commands.POSTCONF):
        return None
    return _program_facts(lambda: postfix_facts.reported_settings(groups))


def read_dovecot(groups: tuple[GroupSpec, ...]) -> ProgramFacts | None:
    if has_only_stacks(groups) or not is_installed(dovecot_commands.DOVECONF):
        return None
    return _program_facts(lambda: dovecot_facts.reported_settings(groups))


def _program_facts(read: Callable[[], dict[str, str]]) -> ProgramFacts:
    try:
        return ProgramFacts(settings={name: value[:TEXT_CHARS_MAX] for name, value in read().items()})
    except ProgramError as error:
        return ProgramFacts(problem=str(error))


def configured_certificates(smtp: ProgramFacts | None, imap: ProgramFacts | None) -> dict[str, CertificateFacts]:
    certificates = {
        "SMTP": postfix_facts.configured_certificate(smtp.settings if smtp else {}),
        "IMAP": dovecot_facts.configured_certificate(imap.settings if imap else {}),
    }
    return {use: certificate for use, certificate in certificates.items() if certificate}


def with_ports_and_surveys(
    groups: tuple[GroupSpec, ...], smtp: ProgramFacts | None, imap: ProgramFacts | None, host: Host | None = None
) -> tuple[ProgramFacts | None, ProgramFacts | None]:
    """Return the facts of Postfix (`smtp`) and Dovecot (`imap`), extended for `hamailctl doctor`.

    Each program's listening ports and a summary of its configuration are added. Raises ProgramError.
    """
    host = host or Host()
    file = dovecot_facts.config_file(groups)
    mounts = [host.real_path(point) for point in _mount_points(groups)]
    instances = []
    if smtp and smtp.settings:
        instances = postfix_facts.read_instances(host, *postfix_facts.config_folders(groups))
    config = dovecot_facts.read_config(host, file) if imap and imap.settings else ConfigBlock()
    floating = [address for group in groups for address in node_report.floating_addresses(group)]
    mail_groups = (group for group in groups if GroupParts(group).mail_programs)
    if not all(map(node_report.floating_addresses, mail_groups)):
        floating += node_report.ANY_ADDRESS
    if smtp and instances:
        port_settings = node_report.pack_ports(common_ports_first(postfix_facts.offered_ports(instances, floating)))
        other_files = dovecot_facts.config_files(groups) - {file} if imap and imap.settings else set()
        all_configs = [
            config,
            *(dovecot_facts.read_config(host, dovecot) for dovecot in other_files if host.status(dovecot) is not None),
        ]
        dovecot_ports = [port for dovecot in all_configs for port in dovecot_facts.listener_ports(dovecot)]
        dovecot_sockets = [path for dovecot in all_configs for path in dovecot_facts.absolute_socket_paths(dovecot)]
        dovecot_base = config.get("base_dir", STOCK_BASE)
        surveys = postfix_facts.surveys_for_doctor(
            host, instances, mounts, dovecot_ports, dovecot_sockets, dovecot_base
        )
        smtp = ProgramFacts(settings=smtp.settings | port_settings | pack_survey(surveys))
    if imap and imap.settings:
        port_settings = node_report.pack_ports(common_ports_first(dovecot_facts.offered_ports(host, file, floating)))
        survey = dovecot_facts.survey_instance(host, file, config, instances, mounts)
        user_lists = user_listing.pack(_user_lists(host, groups))
        imap = ProgramFacts(settings=imap.settings | port_settings | pack_survey(survey) | user_lists)
    return smtp, imap


def _user_lists(host: Host, groups: tuple[GroupSpec, ...]) -> Iterator[user_listing.UserList | None]:
    for file in sorted(dovecot_facts.config_files(groups)):
        if host.status(file) is not None:
            yield user_listing.survey(host, str(host.path(file)), dovecot_facts.read_config(host, file))


def common_ports_first(ports: Iterable[MailPort]) -> list[MailPort]:
    return sorted(dict.fromkeys(ports), key=lambda port: PORT_RANKS.get(port.number, len(PORT_RANKS)))[:PATHS_MAX]


def config_digests(groups: tuple[GroupSpec, ...]) -> tuple[dict[str, str], int]:
    """Return the digest of each file that must be equal on all nodes, and the number left out because of FILES_MAX."""
    if has_only_stacks(groups):
        return {}, 0
    mounts = _mount_points(groups)
    postfix_paths = {
        path for folder in postfix_facts.config_folders(groups) for path in shared_files.postfix_files(folder, mounts)
    }
    paths = sorted({*postfix_paths, *shared_files.dovecot_files(dovecot_facts.config_file(groups), mounts)})
    digests = {str(path): value for path in paths[:FILES_MAX] if (value := file_digest(path))}
    return digests, max(0, len(paths) - FILES_MAX)


def _mount_points(groups: tuple[GroupSpec, ...]) -> list[str]:
    """Return the mount points of the storage that moves. A plain disk stays, and holds more than mail."""
    return [disk.directory for group in groups for disk in GroupParts(group).file_systems if not disk.is_plain]


# The code below reads the DKIM keys that OpenDKIM signs with. Only their public halves are reported.

OPENDKIM_CONFIG = Path("/etc/opendkim.conf")
KEY_BYTES_MAX = 64 << 10


def dkim_keys(configuration: Path = OPENDKIM_CONFIG) -> tuple[DkimKey, ...]:
    """Return the keys from OpenDKIM's KeyTable, or else from its Domain, Selector and KeyFile settings."""
    settings: dict[str, str] = {}
    for line in read_head(configuration).splitlines():
        words = line.split("#")[0].split(None, 1)
        if len(words) == 2:
            settings[words[0].lower()] = words[1].strip()
    keys = []
    table = settings.get("keytable", "")
    if table:
        path = Path(table.removeprefix("refile:").removeprefix("file:"))
        # A line of the KeyTable has the form "NAME DOMAIN:SELECTOR:KEYFILE".
        entries = [line.split("#")[0].split(None, 1) for line in read_head(path).splitlines()]
        for entry in entries:
            parts = entry[1].split(":") if len(entry) == 2 else []
            if len(parts) == 3:
                domain, selector, key_file = (part.strip() for part in parts)
                keys.append(read_dkim_key(domain, selector, Path(key_file)))
    elif {"domain", "selector", "keyfile"} <= settings.keys():
        for domain in re.split(r"[,\s]+", settings["domain"]):
            keys.append(read_dkim_key(domain, settings["selector"], Path(settings["keyfile"])))
    return tuple(keys[:DKIM_KEYS_MAX])


def read_dkim_key(domain: str, selector: str, file: Path) -> DkimKey:
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key

    try:
        with file.open("rb") as stream:
            private = load_pem_private_key(stream.read(KEY_BYTES_MAX), None)
    except OSError as error:
        return DkimKey(domain=domain, selector=selector, problem=f"{file} cannot be read: {error.strerror}")
    except (ValueError, TypeError, UnsupportedAlgorithm):
        return DkimKey(domain=domain, selector=selector, problem=f"{file} is not a private key without password")
    if isinstance(private, Ed25519PrivateKey):
        der = private.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)
    else:
        der = private.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return DkimKey(domain=domain, selector=selector, public=b64encode(der).decode())
