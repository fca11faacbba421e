"""For doctor: where this node's mail is, and how Postfix's services are connected. `init` plans with the same code."""

import contextlib
import hashlib
import os
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import PurePosixPath

from hamail.machine import dovecot, files, mail_places, postfix, programs
from hamail.machine.host import Host, below
from hamail.machine.ports import of_dovecot, of_postfix
from hamail.machine.postfix import Instance, Service
from hamail.machine.run import text
from hamail.machine.stray import filled
from hamail.model import ports as offered
from hamail.model.listeners import (
    BIND,
    can_enforce,
    families,
    is_loopback,
    is_particular,
    split_address,
    split_listener,
)
from hamail.model.machine import ProgramFacts
from hamail.model.spec import GroupSpec
from hamail.model.survey import PATHS_MAX, DovecotSurvey, InstanceSurvey, Sender, packed
from hamail.ocf.doveconf import Block

LISTING_S = 2.0
LINK_DEPTH = 4
ENTRIES_MAX = 200  # of one folder
NO_MAIL = ("/boot", "/dev", "/etc", "/proc", "/root", "/run", "/sys", "/tmp", "/var/tmp", "/usr/lib", "/usr/share")  # noqa: S108


def added(
    groups: tuple[GroupSpec, ...], smtp: ProgramFacts | None, imap: ProgramFacts | None, host: Host | None = None
) -> tuple[ProgramFacts | None, ProgramFacts | None]:
    """The facts of Postfix and Dovecot with their surveys. Raises Failed."""
    host = host or Host()
    file = programs.configured(groups, "hamail:dovecot", "config_file", dovecot.CONFIG)
    storage = (r for g in groups for r in g.resources if r.agent.lower().endswith(":filesystem"))
    mounts = [host.real(r.parameters["directory"]) for r in storage if r.parameters.get("directory")]
    instances = postfix.instances(host, *programs.postfix_folders(groups)) if smtp and smtp.settings else []
    config = dovecot.read(host, file) if imap and imap.settings else None
    floating = [address for group in groups for address in offered.addresses(group)]
    if smtp and instances:
        ports = offered.packed(of_postfix(host, instances, floating))
        smtp = ProgramFacts(settings=smtp.settings | ports | packed(_of_postfix(host, instances, config, mounts)))
    if imap and config:
        ports = offered.packed(of_dovecot(host, file, floating))
        imap = ProgramFacts(settings=imap.settings | ports | packed(_of_dovecot(host, file, config, instances, mounts)))
    return smtp, imap


def _of_postfix(
    host: Host, instances: Sequence[Instance], config: Block | None, mounts: Sequence[str]
) -> list[InstanceSurvey]:
    """What Postfix and Dovecot provide themselves counts as there: they do not run on the spare."""
    ports = {*map(str, host.ports()), *(split_listener(s.name)[1] for i in instances for s in i.listeners())}
    ports |= dovecot.ports(config or Block())
    own = [*dovecot.sockets(config or Block()), *(path for i in instances for path in i.sockets())]
    sockets = set(map(host.real, own))
    base = host.real((config or Block()).get("base_dir", "/run/dovecot"))
    bound = {line.rpartition("/")[2] for line in text(host.path("/proc/net/unix")).split("\n") if line}

    def peers(instance: Instance) -> Iterator[tuple[str, bool]]:
        for peer in instance.peers():
            name, port = split_address(peer.address)
            if peer.socket:
                real = host.real(peer.socket)
                live = PurePosixPath(real).name in bound and host.status(real) is not None
                yield f"{peer.socket} ({peer.setting})", live or real in sockets or below(real, base)
            elif is_loopback(name) and port:
                yield f"{peer.address} ({peer.setting})", port in ports

    return [
        InstanceSurvey(
            folder=instance.folder,
            queue=host.real(instance.queue),
            stored=any(below(host.real(instance.queue), mount) for mount in mounts),
            interfaces=instance.value("inet_interfaces"),
            reachable=instance.reachable(),
            bound=tuple(s.name for s in instance.listeners() if is_particular(split_listener(s.name)[0]))[:PATHS_MAX],
            senders=tuple(_sender(instance, service) for service in instance.running("smtp")[:PATHS_MAX]),
            peers=dict(islice(peers(instance), PATHS_MAX)),
        )
        for instance in instances
    ]


def _sender(instance: Instance, service: Service) -> Sender:
    used = sorted(families(instance.value("inet_protocols", service)))
    enforced = instance.value("smtp_bind_address_enforce", service) == "yes"
    return Sender(
        name=service.name,
        bound={family: instance.value(BIND[family], service).strip("[]") for family in used},
        enforced=enforced or not can_enforce(instance.value("mail_version")),
        outside=instance.sends_outside(service),
        local=instance.sends_locally(service),
    )


def _of_dovecot(
    host: Host, file: str, config: Block, instances: Sequence[Instance], mounts: Sequence[str]
) -> DovecotSurvey:
    def stored(path: str) -> bool:
        return any(below(path, mount) for mount in mounts)

    found = mail_places.find(
        host, mounts, config, instances, lambda: dovecot.users(host, str(host.path(file)), LISTING_S)
    )
    inside = [folder for folder in found.folders if stored(folder.real)]
    outside = [folder for folder in found.folders if not stored(folder.real)]
    homes = {user.home for user in found.people}
    links = dict(islice(((p, to) for p, to in _links(host, {*mounts, *homes}) if stored(to)), PATHS_MAX))
    needed = [path for path in links if any(below(folder.path, path) and not folder.minor for folder in inside)]
    rules = mail_places.personal_rules(host, found.people, mounts)
    newest = sorted(found.people, key=lambda user: -user.uid)
    return DovecotSurvey(
        stored=tuple(folder.path for folder in inside if not folder.minor)[:PATHS_MAX],
        outside=tuple(folder.path for folder in outside if not folder.minor)[:PATHS_MAX],
        unread=dict(islice(((f.path, filled(host, f.real)) for f in outside if f.minor), PATHS_MAX)),
        links=links,
        needed=tuple(needed),
        obstacles=tuple(found.obstacles[:3]),
        unknown=found.unknown,
        listed=found.listed,
        people=_shortened({user.name: f"{user.uid}:{user.gid}" for user in newest}),
        rules=_shortened({path: _rule(host, path) for path in sorted(rules)}),
        bound=tuple(dict.fromkeys(dovecot.addresses(config)))[:PATHS_MAX],
        proxied=any(block.get("haproxy") == "yes" for block in config.walk("inet_listener")),
        lock_name=dovecot.lock_name(config),
        syncs_mbox=dovecot.syncs_mbox(config),
    )


def _rule(host: Host, name: str) -> str:
    """The active Sieve script is a link, which dangles on the spare."""
    path = host.path(name)
    if path.is_symlink():
        return hashlib.sha256(os.fsencode(path.readlink())).hexdigest()[: files.PRIVATE_DIGEST_CHARS]
    return files.digest(path) if path.is_file() else ""


def _shortened(values: dict[str, str]) -> dict[str, str]:
    """The first ones, and one digest of all the others."""
    items = list(values.items())
    rest = {"others": hashlib.sha256(repr(items[PATHS_MAX:]).encode()).hexdigest()[:8]} if items[PATHS_MAX:] else {}
    return dict(items[:PATHS_MAX]) | rest


def _links(host: Host, skipped: set[str]) -> Iterator[tuple[str, str]]:
    """Links near the top of the local disks. Without a running Dovecot, the spare cannot ask which ones it needs."""
    mounted = (line.split(" ") for line in text(host.path("/proc/self/mounts")).split("\n") if line.count(" ") > 2)
    remote = {row[1] for row in mounted if row[2].startswith(("nfs", "cifs", "smb", "fuse", "autofs", "ceph"))}
    skipped, level = {*skipped, *remote, *NO_MAIL}, [""]
    for _ in range(LINK_DEPTH):
        folders, level = level, []
        for folder in folders:
            with contextlib.suppress(OSError), os.scandir(host.path(folder)) as entries:
                for entry in islice(entries, ENTRIES_MAX if folder.count("/") > 2 else None):
                    path = f"{folder}/{entry.name}"
                    if entry.is_symlink() and path.isprintable():
                        target = host.path(folder) / host.path(path).readlink()
                        yield path, os.path.normpath(host.name(target))
                    elif path not in skipped and entry.is_dir(follow_symlinks=False):
                        level.append(path)
