"""Collects facts about Dovecot: where its mail is, where it listens, and which certificate it uses.

This code runs as root. `hamailctl doctor` checks these facts, and `hamailctl init` plans its changes from them. The
Dovecot agent imports this module only for its rare, slow checks.
"""

import hashlib
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain, islice
from pathlib import Path

from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.machine_facts import PATHS_MAX, TEXT_CHARS_MAX, CertificateFacts, DovecotSurvey
from hamail.core.model.node_report import MailPort
from hamail.core.model.reason import Reason, reason
from hamail.ocf.measurements import Values
from hamail.services.base.listen_addresses import is_reachable_at, split_list
from hamail.services.dovecot import folder_discovery, mailbox_paths, settings, uid_reuse_guard, versions
from hamail.services.dovecot.settings import CONFIG, ConfigBlock, Listener
from hamail.services.dovecot.stray_mail import has_content
from hamail.services.postfix.settings import PostfixInstance
from hamail.services.shared_settings import certificates, digests
from hamail.system import real_paths
from hamail.system.host import Host, is_below, is_below_any
from hamail.system.mail_client import MailSession, NoAnswer, split_endpoint
from hamail.system.mounts import parse_line
from hamail.system.processes import printable, read_proc_lines
from hamail.system.programs import ProgramError, output
from hamail.system.timed_probe import ProbeFailed, ProbeHung, run_with_deadline

# The only Dovecot settings that are sent to other machines. Other settings may hold passwords.
REPORTED_SETTINGS = (
    *("mail_location", "mail_path", "mail_driver", "mail_home", "mail_inbox_path", "mail_control_path"),
    *("mail_uid", "mail_gid", "mail_fsync", "first_valid_uid", "default_internal_user", "default_login_user"),
    *("shutdown_clients", "listen", "protocols", "base_dir", "ssl", "ssl_cert", "ssl_server_cert_file"),
)
# The name under which doveconf 2.4 must be asked for the certificate file. doveconf prints nothing if it is asked for
# the setting's full name, ssl_server_cert_file.
CERTIFICATE_SINCE_2_4 = "ssl_server/cert_file"
NOT_RELOADED = "the one that Dovecot still serves: reload Dovecot"
# The time limits for fetching the served certificate, for listing the users, and for the search for unknown formats.
SERVED_S = 1.0
LISTING_S = 2.0
FORMAT_SEARCH_S = 1.0
FORMAT_FOLDERS_MAX = 300  # A new format shows in all mailboxes, so a sample is enough.
LINK_DEPTH = 4  # How many levels of folders are searched for symlinks to the storage.
ENTRIES_MAX = 200  # The most entries to examine in a deeply nested folder when searching for symlinks.
FOLDERS_WITHOUT_MAIL = ("/boot", "/dev", "/etc", "/proc", "/root", "/run", "/sys", "/usr/lib", "/usr/share")
TEMPORARY_FOLDERS = ("/tmp", "/var/tmp")  # noqa: S108
REMOTE_FILE_SYSTEMS = ("nfs", "cifs", "smb", "fuse", "autofs", "ceph")


def config_file(groups: tuple[GroupSpec, ...]) -> str:
    """Return the first configuration file that a Dovecot resource names, or else the usual one."""
    servers = [server for group in groups for server in GroupParts(group).dovecot]
    return next((server.config for server in servers if server.resource.parameters.get("config_file")), CONFIG)


def config_files(groups: tuple[GroupSpec, ...]) -> set[str]:
    """Return the configuration file of every Dovecot instance in these groups."""
    return {server.config for group in groups for server in GroupParts(group).dovecot}


def reported_settings(groups: tuple[GroupSpec, ...]) -> dict[str, str]:
    """Return the values of REPORTED_SETTINGS and Dovecot's version. Raises ProgramError."""
    # The settings are requested by name, because `doveconf -a` in 2.4 leaves out lists that have their default value.
    values = settings.read_settings(
        output, config_file(groups), *REPORTED_SETTINGS, CERTIFICATE_SINCE_2_4
    ).global_settings()
    values = {name: value for name, value in values.items() if name in REPORTED_SETTINGS}
    with suppress(ProgramError):  # The settings are still useful without the version.
        values["dovecot_version"] = versions.number_in(output(*versions.SHOW_VERSION))
    return values


def read_config(host: Host, file: str = CONFIG) -> ConfigBlock:
    """Read the settings that differ from the defaults, without passwords. Raises ProgramError."""
    return settings.read_settings(host.ask, str(host.path(file)), "-n")


def absolute_socket_paths(config: ConfigBlock) -> list[str]:
    """Return the paths of the sockets that Dovecot creates at absolute paths instead of in its base_dir."""
    paths = (block.get("path", block.name) for block in config.walk("unix_listener", "fifo_listener"))
    return [path for path in paths if path.startswith("/")]


def listener_ports(config: ConfigBlock) -> set[str]:
    return {block.get("port") for block in config.walk("inet_listener")}


def listener_bind_addresses(config: ConfigBlock) -> list[str]:
    """Return the bind addresses that are set in Dovecot's inet_listener blocks, rather than globally."""
    values = (
        block.get("listen") or block.get("address")
        for block in config.walk("inet_listener")
        if block.get("port") != "0"
    )
    return [word for value in values for word in split_list(value)]


def all_listen_addresses(config: ConfigBlock) -> list[str]:
    return [*split_list(config.get("listen", "*")), *listener_bind_addresses(config)]


def is_proxied(config: ConfigBlock) -> bool:
    return any(block.get("haproxy") == "yes" for block in config.walk("inet_listener"))


def syncs_mbox(config: ConfigBlock) -> bool | None:
    """True if Dovecot calls fsync on an mbox file after rewriting the file. Return None if no mbox is configured.

    Dovecot rewrites an mbox in place. In versions 2.3 and 2.4, mail_fsync covers only appends. Only the setting
    mail_nfs_storage makes Dovecot sync after a rewrite.
    """
    formats = (
        value for _, name, value in config.all_settings() if name in ("mail_location", "location", "mail_driver")
    )
    if not any(value.lower().partition(":")[0] == "mbox" for value in formats):
        return None
    return all(block.get("mail_nfs_storage", config.get("mail_nfs_storage")) == "yes" for block in config.walk())


def replication_settings(config: ConfigBlock) -> tuple[str, ...]:
    """Name the settings that make Dovecot 2.3 replicate mailboxes to another server.

    The user database can supply mail_replica too. Only the plugin or a permanent replicator process then shows it.
    """
    names = []
    if any(block.get("mail_replica") for block in config.walk()):
        names.append("mail_replica")
    if any("replication" in block.list_value("mail_plugins") for block in config.walk()):
        names.append("replication in mail_plugins")
    replicators = (block for block in config.walk("service") if block.name == "replicator")
    if any(block.get("process_min_avail", "0") != "0" for block in replicators):
        names.append("process_min_avail in service replicator")
    return tuple(names)


def offered_ports(host: Host, file: str, floating: Sequence[str]) -> Iterator[MailPort]:
    """Yield the IMAP and POP3 ports at which Dovecot listens on the floating addresses. Raises ProgramError."""
    config = settings.read_settings(host.ask, str(host.path(file)), *settings.LISTENER_KEYS)
    trusted = tuple(config.list_value("haproxy_trusted_networks"))
    for listener in settings.tcp_listeners(config, "imap", "pop3"):
        bound, number = split_endpoint(listener.endpoint)
        service = f"{listener.protocol}s" if listener.tls else listener.protocol
        yield from (
            MailPort(address, number, service, listener.proxy, trusted)
            for address in floating
            if is_reachable_at(bound, address)
        )


def configured_certificate(values: Mapping[str, str]) -> CertificateFacts | None:
    """Read the TLS certificate that Dovecot's settings name, if there is one."""
    path = (values.get("ssl_server_cert_file") or values.get("ssl_cert", "")).removeprefix("<").strip()
    return certificates.read_first_certificate([Path(path)]) if path and values.get("ssl") != "no" else None


def measure_certificate_expiry(file: str, running: Sequence[Listener], *, active: bool) -> Values:
    """Measure how long Dovecot's certificate is still valid. Raises ProgramError.

    Both the configured file and the certificate served on a TLS port are checked, because Dovecot keeps serving an old
    certificate until it is reloaded.
    """
    config = settings.read_settings(output, file, "ssl", "ssl_cert", "ssl_server_cert_file", CERTIFICATE_SINCE_2_4)
    configured = configured_certificate(config.global_settings())
    certificates_with_source = [(configured.der, configured.path)] if configured else []
    if listener := next((candidate for candidate in running if candidate.tls and candidate.is_reachable()), None):
        with suppress(NoAnswer), MailSession(listener.endpoint, SERVED_S, proxy=listener.proxy, tls=True) as talk:
            certificates_with_source.append((talk.certificate(), NOT_RELOADED))
    return certificates.earliest_expiry_reading(certificates_with_source, active=active)


def survey_instance(
    host: Host, file: str, config: ConfigBlock, instances: Sequence[PostfixInstance], mounts: Sequence[str]
) -> DovecotSurvey:
    """Return a summary of Dovecot's configuration, such as its mail folders, for the checks in checks.py."""

    def stored(path: str) -> bool:
        return any(is_below(path, mount) for mount in mounts)

    locations = folder_discovery.find_mail_folders(
        host, mounts, config, instances, lambda: mailbox_paths.list_users(host, str(host.path(file)), LISTING_S)
    )
    inside = [folder for folder in locations.folders if stored(folder.real)]
    outside = [folder for folder in locations.folders if not stored(folder.real)]
    homes = {user.home for user in locations.people}
    # A mail folder that is mounted from the storage counts as a link, so that it compares equal to one of hamail 0.5.0.
    mounted = {path: host.real_path(path) for path in real_paths.mail_folders(host.root)}
    listed = ((path, place) for path, place in mounted.items() if not is_below_any(path, homes))
    symlinks = chain(listed, _find_symlinks(host, {*mounts, *homes, *mounted}) if mounts else ())
    links_to_storage = ((path, target) for path, target in symlinks if stored(target))
    links = dict(islice(links_to_storage, PATHS_MAX))
    needed = [path for path in links if any(is_below(folder.path, path) and not folder.minor for folder in inside)]
    rules = folder_discovery.personal_rule_files(host, locations.people, mounts)
    mail_roots = mounts or [folder.real for folder in outside if not folder.minor][:PATHS_MAX]
    newest = sorted(locations.people, key=lambda user: -user.uid)
    return DovecotSurvey(
        stored=tuple(folder.path for folder in inside if not folder.minor)[:PATHS_MAX],
        outside=tuple(folder.path for folder in outside if not folder.minor)[:PATHS_MAX],
        unread=dict(
            islice(((folder.path, has_content(host, folder.real)) for folder in outside if folder.minor), PATHS_MAX)
        ),
        links=links,
        needed=tuple(needed),
        obstacles=(*locations.obstacles, *map(_must_stay, locations.local_state))[:3],
        unknown=locations.unknown,
        listed=locations.listed,
        people=_truncate_with_digest({user.name: f"{user.uid}:{user.gid}" for user in newest}),
        rules=_truncate_with_digest({path: _rule_file_digest(host, path) for path in sorted(rules)}),
        bound=tuple(dict.fromkeys(listener_bind_addresses(config)))[:PATHS_MAX],
        proxied=is_proxied(config),
        lock_name=settings.lock_hostname(config),
        syncs_mbox=syncs_mbox(config),
        replication=replication_settings(config),
        unknown_format=_unknown_format([str(host.path(root)) for root in mail_roots]),
    )


def _unknown_format(roots: Sequence[str]) -> str:
    """Describe a file of Dovecot whose version hamail does not know. This reads the storage, which may hang."""

    def search() -> str:
        descriptions = (uid_reuse_guard.find_unknown_format(root, FORMAT_FOLDERS_MAX) for root in roots)
        return printable(next(filter(None, descriptions), "")[-TEXT_CHARS_MAX:])

    with suppress(ProbeFailed, ProbeHung):
        return run_with_deadline(search, FORMAT_SEARCH_S)
    return ""


def _must_stay(folder: str) -> Reason:
    return reason("folder.must_stay", path=f"{folder} (a dictionary of Dovecot)", remedy=reason("folder.use_own"))


def _rule_file_digest(host: Host, name: str) -> str:
    """Return a digest of a user's mail filter file, such as .forward.

    For a symlink, the target's path is hashed instead of its content, because the target is missing on a spare node.
    """
    path = host.path(name)
    if path.is_symlink():
        return hashlib.sha256(os.fsencode(path.readlink())).hexdigest()[: digests.DIGEST_CHARS]
    return digests.file_digest(path, exact=True) if path.is_file() else ""


def _truncate_with_digest(values: dict[str, str]) -> dict[str, str]:
    """Keep the first PATHS_MAX entries. Replace the remaining entries with one entry that holds their digest."""
    items = list(values.items())
    rest = {"others": hashlib.sha256(repr(items[PATHS_MAX:]).encode()).hexdigest()[:8]} if items[PATHS_MAX:] else {}
    return dict(items[:PATHS_MAX]) | rest


def _find_symlinks(host: Host, skipped: set[str]) -> Iterator[tuple[str, str]]:
    """Yield (path, target) for each symlink in the top LINK_DEPTH folder levels of the local disks.

    The disks must be searched because a spare node has no running Dovecot that could be asked for the mail folders.
    """
    skipped = {*skipped, *_remote_mounts(host), *FOLDERS_WITHOUT_MAIL, *TEMPORARY_FOLDERS}
    level = [""]
    for _ in range(LINK_DEPTH):
        above = level
        level = []
        for folder in above:
            with suppress(OSError), os.scandir(host.path(folder)) as entries:
                for entry in islice(entries, ENTRIES_MAX if folder.count("/") > 2 else None):
                    path = f"{folder}/{entry.name}"
                    if entry.is_symlink() and path.isprintable():
                        target = host.path(folder) / host.path(path).readlink()
                        yield path, os.path.normpath(host.name(target))
                    elif path not in skipped and entry.is_dir(follow_symlinks=False):
                        level.append(path)


def _remote_mounts(host: Host) -> list[str]:
    try:
        table = map(parse_line, read_proc_lines(host.path("/proc/self/mountinfo")))
    except OSError:
        return []
    return [mount.point for mount in table if mount and mount.fstype.startswith(REMOTE_FILE_SYSTEMS)]
