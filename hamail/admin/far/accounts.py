"""Gives a far server the group's settings, accounts and databases. The copier runs this module as a program."""

import fcntl
import os
import socket
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from msgspec.structs import replace

from hamail.admin import local_node
from hamail.admin.far import changes
from hamail.admin.far.link import CHUNK_BYTES, Link, Plan, far_resource
from hamail.admin.mail_store import databases, sql_scripts
from hamail.admin.mail_store.packages import MORE_SETTINGS, PACKAGES, installed_packages
from hamail.admin.mail_store.store import Store, open_store
from hamail.admin.setup.migration.joining_server import load_mail_folders
from hamail.admin.setup.node_provisioning import ETC
from hamail.admin.sync import files, peers
from hamail.admin.sync.server import Server, Version
from hamail.admin.sync.transfer import Pair, Transfer
from hamail.api.client import ControlClient
from hamail.registry import DNS_AGENT
from hamail.services.base.setup_host import Machine
from hamail.services.dns.settings import Settings
from hamail.system import programs
from hamail.system.errors import HamailError, SetupError

ONLY_FOR_NODES = ("drbd-", "fence-", "resource-", "certbot")


class FarPair(Pair):
    """A sync to the far server. The active node's files always win, and the far server's changes are not tracked."""

    def __init__(self, here: Server, group: str, link: Link) -> None:
        super().__init__(here, Transfer(source=here.name, target=link.server, groups=[group]))
        self.link = link

    def _address(self, node: str) -> str:
        return node

    def _send(self, node: str, request: bytes) -> bytes:
        return bytes(self.link.ask("sync", request, kind=bytes))

    def _agreed(self, paths: list[str]) -> dict[str, Version]:
        return {path: self.ours[path] for path in paths}

    def compare(self, only: list[str], *, trust_times: bool) -> None:
        super().compare(only, trust_times=trust_times)
        for change in self.transfer.changes:
            change.conflict = ""
        self.transfer.accounts = [line for line in self.transfer.accounts if " postfix" not in line]


@contextmanager
def far_pair(here: Server, group: str, server: str) -> Iterator[FarPair]:
    """The lock keeps the copier from sending the very files that `hamailctl sync` is asking about."""
    store = open_store(here.state, group, here.name)
    peers.STATE.mkdir(0o700, exist_ok=True)
    with (peers.STATE / f"far-{group}.lock").open("w") as lock, Link.to(store, server) as link:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield FarPair(here, group, link)


def make_plan(store: Store, server: str, addresses: str) -> Plan:
    if len(store.configs("dovecot")) != 1:
        raise SetupError(f"a far copy needs a group with one hamail:dovecot, and {store.group.name} is none")
    users = changes.list_users(store)
    wanted = [*MORE_SETTINGS]
    if mbox := [name for name, user in users.items() for one in user.namespaces if one["mail_driver"] == "mbox"]:
        raise SetupError(f"{mbox[0]} has mail in the format mbox, and a far copy needs Maildir, mdbox or sdbox")
    for name in (Settings.of(one.parameters) for one in store.group.resources if one.agent == DNS_AGENT):
        wanted += filter(None, (name.credentials_file, name.command))
    links = load_mail_folders(ETC)
    links = replace(links, links={p: to for p, to in links.links.items() if _is_stored(store, Path(to.target))})
    # Dovecot can create a folder only inside one that the user owns, and the first mail may be yet to come.
    places = {Path(path) for user in users.values() for path in user.paths} | {
        Path(t.target) for t in links.links.values()
    }
    places |= {path for mount in store.mounts for path in (mount, *mount.glob("[!.]*")) if path.name != "lost+found"}
    folders = {one for path in places for one in (path, *path.parents) if _is_stored(store, one) and one.is_dir()}
    folders = {one for one in folders if one in store.mounts or one.stat().st_uid != one.parent.stat().st_uid}
    entries = {path: entry for path in map(os.path.realpath, wanted) if (entry := files.read(path)).mode}
    for folder in {up for one in folders for up in (one, *one.parents) if _is_stored(store, up)}:
        entries[str(folder)] = files.read(str(folder))
    packages = filter(PACKAGES.fullmatch, installed_packages())
    return Plan(
        cluster=store.cluster,
        group=store.group,
        server=server,
        addresses=addresses.split(),
        mounts=[str(mount) for mount in store.mounts],
        links=links,
        files={path: entry for path, entry in entries.items() if not stat.S_ISLNK(entry.mode)},
        packages=sorted(name for name in packages if not name.startswith(ONLY_FOR_NODES)),
        dovecot=programs.output("/usr/sbin/dovecot", "--version").split()[0],
    )


def _is_stored(store: Store, path: Path) -> bool:
    return any(map(path.is_relative_to, store.mounts))


def addresses_of(server: str) -> str:
    with suppress(OSError):
        return " ".join(sorted({str(found[4][0]) for found in socket.getaddrinfo(server, None)}))
    return ""


def _send_databases(store: Store, link: Link) -> None:
    for one, _ in databases.needed_databases(store, databases.live_folders(store)):
        offset = 0
        chunk = b""
        for part in sql_scripts.server(one.kind, one.parameters).script():
            if len(chunk := chunk + part) >= CHUNK_BYTES:
                link.ask("write_dump", offset, chunk, None)
                offset = offset + len(chunk)
                chunk = b""
        link.ask("write_dump", offset, chunk, one)


def refresh(store: Store, plan: Plan, *, settings: bool) -> Transfer:
    """Bring everything but the mail up to date. Raises HamailError or OSError."""
    with far_pair(Server(local_node.own_name(), ControlClient()), store.group.name, plan.server) as pair:
        pair.link.ask("prepare", plan)
        _send_databases(store, pair.link)
        if settings:
            pair.compare([], trust_times=False)
            if pair.transfer.changes:
                pair.copy(pair.transfer.changes, despite_outage=False)
            pair.require_all_compared()
            pair.link.ask("stand_by")
    return pair.transfer


def main(group: str) -> None:
    try:
        store = open_store(ControlClient().state(), group, local_node.own_name())
        given = resource.parameters if (resource := far_resource(store.group)) else sys.exit()
        is_manual = peers.KNOWN_HOSTS.exists() and not Machine().is_unit_enabled(peers.TIMER)
        plan = make_plan(store, given["server"], given.get("public_address", ""))
        sys.exit(refresh(store, plan, settings=not is_manual).error or 0)
    except (HamailError, OSError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(sys.argv[1])
