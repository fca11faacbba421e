"""One mail server's part of a sync: it describes its files, hands them out, and tests and installs new ones.

hamaild only names the groups, and where they run. It is not trusted with the choice of files or with their content.
"""

import fcntl
import hashlib
import os
import shutil
import stat
import time
import zlib
from contextlib import suppress
from datetime import UTC, datetime
from ipaddress import ip_address
from pathlib import Path
from typing import Literal

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from hamail.admin.sync import files, trial
from hamail.admin.sync.files import Entries, Entry
from hamail.admin.sync.peers import JOURNAL, STATE
from hamail.admin.sync.trial import Service
from hamail.api.client import ControlClient
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.node_report import floating_addresses
from hamail.services.base.mail_agent_helpers import is_local_host
from hamail.services.dovecot import settings as dovecot
from hamail.services.mail import shared_files
from hamail.services.postfix import settings as postfix
from hamail.system.errors import HamailError, SetupError
from hamail.system.host import Host, is_below
from hamail.system.programs import read_head
from hamail.system.trusted_files import trusted_path

BACKUPS = Path("/var/backups/hamail")
BACKUPS_KEPT = 100
SETTLED_S = 3  # Postfix waits until main.cf has been unchanged for two seconds.
CONFIG = {"hamail:postfix": ("config_dir", postfix.CONFIG), "hamail:dovecot": ("config_file", dovecot.CONFIG)}


class Version(Struct, frozen=True):
    """A state of a file. `seen` is a version vector: for each node, the last of its changes that this state follows."""

    digest: str = ""  # This is "" if the file is missing.
    seen: dict[str, int] = {}
    mtime_s: float = 0


class Request(Struct, frozen=True, kw_only=True):
    action: Literal["describe", "read", "test and read", "install"]
    groups: list[str]
    only: list[str] = []  # If any are given, only files at or below these paths are listed.
    digests: dict[str, str] = {}  # The files in question, with the digests that they must still have.
    entries: Entries = {}
    versions: dict[str, Version] = {}  # The versions to be recorded.
    keep: list[str] = []  # The settings that the source's rules leave to each node. Those rules may be new.
    compile: bool = False
    despite_outage: bool = False  # True if the files are wanted even while their node shuts out its users.


class Answer(Struct, frozen=True, kw_only=True):
    versions: dict[str, Version] = {}
    outdated: list[str] = []  # The compiled lookup tables that are older than their sources.
    accounts: dict[str, tuple[int, int, str]] = {}  # Each system user's ids, and a digest of the password's hash.
    entries: Entries = {}
    keep: list[str] = []
    installed: bool = False
    backup: str = ""
    error: str = ""


def services_of(group: GroupSpec) -> list[Service]:
    found = ((r.agent, r.parameters.get(CONFIG[r.agent][0])) for r in group.resources if r.agent in CONFIG)
    addresses = " ".join(floating_addresses(group))
    return [Service(a.partition(":")[2], os.path.normpath(given or CONFIG[a][1]), addresses) for a, given in found]


def digest(path: str, entry: Entry) -> str:
    content = shared_files.comparable(Path(path), entry.content) if stat.S_ISREG(entry.mode) else entry.content
    if path.endswith("/main.cf") and "mydestination" not in shared_files.read_rules().keep:
        content += " ".join(
            name for name, needed in shared_files.destinations(entry.content).items() if needed
        ).encode()
    attributes = f"{entry.mode} {entry.owner} {entry.group}\n".encode()
    return hashlib.sha256(attributes + content).hexdigest() if entry.mode else ""


class Server:
    def __init__(self, name: str, client: ControlClient) -> None:
        self.name = name
        self._client = client
        self.state = client.state()
        storage = (r for g in self.state.spec.groups.values() for r in g.resources)
        self._mounts = [r.parameters["directory"] for r in storage if r.agent.lower().endswith(":filesystem")]

    def answer(self, request: Request) -> Answer:
        """Carry out a request. An error is returned in the answer."""
        try:
            with (STATE / "lock").open("w") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                files.finish(JOURNAL)
                if wrong := shared_files.read_rules().wrong:
                    raise SetupError(f"{shared_files.RULES}:{wrong[0]}: write add PATH, skip PATH or keep SETTING")
                if request.action == "describe":
                    return self._describe(request)
                return self._install(request) if request.action == "install" else self._read(request)
        except (HamailError, OSError) as error:
            return Answer(error=str(error))

    def _services(self, groups: list[str]) -> list[Service]:
        if unknown := set(groups) - self.state.spec.groups.keys():
            raise SetupError(f"there is no group {min(unknown)} yet")
        found = [
            service._replace(running=self.state.group(group).owner == self.name)
            for group in groups
            for service in services_of(self.state.spec.groups[group])
        ]
        for service in found:  # Otherwise hamaild could name a configuration that it has written itself.
            trusted_path(Path(service.config, "main.cf" if service.agent == "postfix" else ""))
        return found

    def listed_files(self, groups: list[str], only: list[str], visited: set[str] | None = None) -> set[str]:
        """Return the real paths of the shared files, and the links that lead to them."""
        search = shared_files.Search(self._mounts, visited)
        services = self._services(groups)
        finders = shared_files.FILE_FINDERS
        named = {str(path) for one in services for path in finders[one.agent](one.config, self._mounts, visited)}
        for lineage in {Path(path).parent for path in named if "/letsencrypt/live/" in path}:
            named.update(search.add(str(lineage), 1))  # certbot refuses a certificate whose four links do not agree.
        ways = [(path, step) for path in named for step in search.trace(path)]
        return {step for path, step in ways for top in only or ["/"] if is_below(path, top) or is_below(step, top)}

    def _running_users_of(self, paths: Entries) -> list[str]:
        """Return the groups that run here and use one of these files, or would find it in one of their folders."""
        self.state = self._client.state()  # A group may have arrived in the meantime.
        places = {*paths, *(str(Path(path).parent) for path in paths)}
        found = []
        for group in self.state.spec.groups:
            if self.state.group(group).owner == self.name:
                self.listed_files([group], [], visited := set[str]())
                found += [group] if visited & places else []
        return found

    def _entries(self, paths: set[str]) -> Entries:
        """Read those of the paths that this node shares."""
        search = shared_files.Search(self._mounts)
        direct = (p for p in paths if search.trace(str(Path(p).parent)) == [str(Path(p).parent)])
        possible = (path for path in direct if not any(folder.is_file() for folder in Path(path).parents))
        found = {path: files.read(path) for path in possible if not search.is_excluded(path)}
        return {path: e for path, e in found.items() if stat.S_IFMT(e.mode) in (0, stat.S_IFREG, stat.S_IFLNK)}

    def _unchanged(self, digests: dict[str, str]) -> Entries:
        found = self._entries(set(digests))
        for path, wanted in digests.items():
            if path not in found or digest(path, found[path]) != wanted:
                raise SetupError(f"{path} has changed meanwhile; try again")
        return found

    def _recorded(self) -> dict[str, Version]:
        with suppress(FileNotFoundError, msgspec.DecodeError):
            return msgspec.json.decode((STATE / "versions.json").read_bytes(), type=dict[str, Version])
        return {}

    def _record(self, versions: dict[str, Version], entries: Entries) -> None:
        content = msgspec.json.encode(self._recorded() | versions)
        record = Entry(stat.S_IFREG | 0o600, content, str(os.geteuid()), str(os.getegid()), time.time())
        files.replace_all(entries | {str(STATE / "versions.json"): record}, JOURNAL)

    def _describe(self, request: Request) -> Answer:
        recorded = self._recorded()
        versions = {}
        # A reinstalled node has a new key. Its files must not seem to follow those of the node that it replaces.
        author = f"{self.name} {zlib.crc32(read_head(STATE / 'key.pub').encode())}"
        for path, entry in self._entries(self.listed_files(request.groups, request.only) | {*request.digests}).items():
            old = recorded.get(path, Version())
            now = digest(path, entry)
            # The time is used as the counter, so that a node that was restored from a backup repeats no number.
            mine = {author: max(old.seen.get(author, 0) + 1, time.time_ns() // 1000)}
            versions[path] = old if now == old.digest else Version(now, old.seen | mine, entry.mtime_s)
        if recorded | versions != recorded:
            self._record(versions, {})
        hashes = dict(line.split(":")[:2] for line in read_head(Path("/etc/shadow")).splitlines() if ":" in line)
        accounts = {
            user.name: (user.uid, user.gid, hashlib.sha256(hashes.get(user.name, "").encode()).hexdigest())
            for user in Host().accounts
            if user.is_person or user.name in ("postfix", "vmail")
        }
        outdated = {} if request.only else trial.tables_to_compile(self._services(request.groups), self._mounts, {})
        return Answer(versions=versions, outdated=sorted(outdated), accounts=accounts)

    def _read(self, request: Request) -> Answer:
        if request.action == "test and read":
            try:
                flaws = trial.try_files(self._services(request.groups), self._mounts, None)[1]
            except SetupError as error:
                flaws = {str(error): True}
            if any(flaws.values()):
                raise SetupError(f"its own configuration fails the test: {'; '.join(flaws)}")
            if not request.despite_outage:
                self._require_served_clients(request.groups)
        found = self._unchanged(request.digests)
        folders = {str(folder) for path, entry in found.items() if entry.mode for folder in Path(path).parents[:-1]}
        found |= {folder: files.read(folder) for folder in folders}
        return Answer(entries=found, keep=shared_files.read_rules().keep)

    def _require_served_clients(self, groups: list[str]) -> None:
        """Raise SetupError if this node shuts out users. The new files may be the cause, and the spare the cure."""
        running = [name for name in groups if self.state.group(name).owner == self.name]
        for name in running:
            self._client.preflight("switchover", name, examine=False)  # This runs the deep monitors at once.
        for group in self._client.status().groups:
            failing = any(trouble.outage for trouble in group.troubles.values())
            if group.name in running and (failing or (group.clients and group.clients.state == "not served")):
                raise SetupError(
                    f"{group.name} does not serve all its clients here, and the changed files may be the cause. "
                    "See hamailctl status. To copy them anyway, use --only FILE or --force"
                )

    def _install(self, request: Request) -> Answer:
        old = self._unchanged(request.digests)
        new = {path: entry for path, entry in request.entries.items() if stat.S_ISDIR(entry.mode)}
        new = {path: new[path] for path in new if any(is_below(file, path) for file in old) and not Path(path).exists()}
        versions = dict(request.versions)
        keep = request.keep + shared_files.read_rules().keep
        for path, present in old.items():
            entry = replace(request.entries[path], mtime_s=min(request.entries[path].mtime_s, time.time() - SETTLED_S))
            if stat.S_ISREG(entry.mode) and stat.S_ISREG(present.mode):
                content = shared_files.with_own_settings(Path(path), entry.content, present.content, keep)
                entry = replace(entry, content=content)
            self._refuse_foreign_addresses(Path(path), entry.content, present.content)
            versions[path] = replace(versions[path], digest=digest(path, entry))
            new[path] = entry
        if not (new or request.compile):
            self._record(versions, {})
            return Answer()
        compiled = self._test(self._services(sorted({*request.groups, *self._running_users_of(new)})), new)
        backup = _back_up(self._unchanged(request.digests))
        try:
            self._record(versions, new | compiled)
        except (HamailError, OSError):
            with suppress(SetupError):  # If nothing has changed, the retries must not push out the real backups.
                if backup and self._unchanged(request.digests):
                    shutil.rmtree(backup)
            raise
        for expired in sorted(set(BACKUPS.glob("sync-*")) - {Path(backup)})[: 1 - BACKUPS_KEPT] if backup else ():
            shutil.rmtree(expired, ignore_errors=True)
        return Answer(installed=True, backup=backup, error=self._reload(request.groups, new))

    def _refuse_foreign_addresses(self, path: Path, new: bytes, old: bytes) -> None:
        """Raise SetupError if a service would have to use an address that only the other server has."""
        floating = {ip_address(one) for group in self.state.spec.groups.values() for one in floating_addresses(group)}
        added = shared_files.bound_addresses(path, new) - shared_files.bound_addresses(path, old)
        for setting, address in sorted(added):
            with suppress(ValueError):  # The test of the new files judges what is no address at all.
                if ip_address(address) not in floating and not is_local_host(address):
                    raise SetupError(
                        f"{setting} in {path} names {address}, which is not an address of {self.name}. "
                        "Add that setting there by hand, with the server's own address"
                    )

    def _test(self, services: list[Service], new: Entries) -> Entries:
        """Return the files that are compiled from the new ones. Raises SetupError if the new files fail the test."""
        try:
            compiled, flaws = trial.try_files(services, self._mounts, new)
        except HamailError as error:
            raise SetupError(f"the new files fail the test: {error}") from None
        # A flaw that this node has anyway, such as a missing plugin, must not keep new accounts from arriving.
        with suppress(HamailError):
            for known in trial.try_files(services, self._mounts, None)[1] if flaws else ():
                flaws.pop(known, None)
        if flaws:
            raise SetupError(f"the new files fail the test: {'; '.join(flaws)}")
        return compiled

    def _reload(self, groups: list[str], changed: Entries) -> str:
        """Reload the programs that run here and belong to these groups or use these files. Return any errors."""
        commands: list[tuple[str, ...]] = [
            ("systemctl", "try-reload-or-restart", name) for name in trial.filters_of(changed)
        ]
        try:
            for service in self._services(sorted({*groups, *self._running_users_of(changed)})):
                if service.running:
                    program = "postfix" if service.agent == "postfix" else "doveadm"
                    commands.append((program, "-c", service.config, "reload"))
            for command in commands:
                trial.run(*command).check((0, 5))  # For systemctl, 5 means that the filter is not installed.
        except HamailError as error:
            return f"the files were installed, but the reload failed: {error}"
        return ""


def _back_up(entries: Entries) -> str:
    """Keep the files that are about to be replaced, and return their folder, or "" if there are none."""
    if not any(entry.mode for entry in entries.values()):
        return ""
    folder = BACKUPS / f"sync-{datetime.now(UTC):%Y%m%d-%H%M%S-%f}"[:-3]
    folder.mkdir(0o700, parents=True)
    try:
        files.put_in_place(files.write_drafts({f"{folder}{path}": entry for path, entry in entries.items()}))
    except OSError as error:
        shutil.rmtree(folder)  # Otherwise the empty folders of failed attempts would push out the real backups.
        raise SetupError(f"the old files cannot be kept in {BACKUPS}: {error.strerror}") from None
    return str(folder)
