"""One server's part of a sync: it describes its files, hands them out, and tests and installs new ones.

hamaild only names the groups, and where they run. It is not trusted with the choice of files or with their content.
A file's content is handed out only if this server's own settings name that file.

An `Entry` is a file with its content, owner and mode. A `Version` is a file's digest and its history of changes. The
far server is the one outside the cluster that keeps a copy of the mail.
"""

import copy
import hashlib
import os
import shutil
import stat
import time
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from functools import partial
from ipaddress import ip_address
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from hamail.admin import good_state
from hamail.admin.sync import admission, files, history, old_files, outdated_services, system_users, trial
from hamail.admin.sync.files import Entries, Entry
from hamail.admin.sync.history import History, Look
from hamail.admin.sync.messages import Answer, FilesRefused, SyncRequest, Version, Versions
from hamail.admin.sync.peers import JOURNAL, STATE
from hamail.admin.sync.trial import Service
from hamail.api.client import ControlClient
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.manual_takeover import taken_over_by
from hamail.core.model.resource_reports import administrators_order
from hamail.core.model.status import GroupView
from hamail.services import dovecot_commands
from hamail.services.base import companion_table
from hamail.services.base.mail_agent_helpers import is_local_host
from hamail.services.base.setup_host import Machine
from hamail.services.companions import sync_rules
from hamail.services.companions.model import companions_in
from hamail.services.docker import engine
from hamail.services.postfix import commands as postfix_commands
from hamail.services.shared_settings import release_bound, shared_files
from hamail.system.errors import HamailError, SetupError
from hamail.system.host import Host, is_below
from hamail.system.packages import dpkg
from hamail.system.stored_records import EssentialRecord
from hamail.system.systemd.systemctl import UNIT_NOT_INSTALLED, Systemctl
from hamail.system.trusted_files import trusted_path

BACKUPS = Path("/var/backups/hamail")
# A new file is dated at least this far back, because Postfix waits until main.cf has been unchanged for two seconds.
BACKDATE_S = 3
DUE_RELOAD = "reload.json"  # It is in STATE, and is written together with the files that it names.
WITHHELD = Entry(stat.S_IFREG | 0o600, b"\0")  # This stands in for a file's content in a diff.


class DueReload(Struct, frozen=True):
    """Files that were installed, and that the running programs have not loaded yet."""

    groups: list[str]
    paths: list[str]


_DUE_RELOAD = EssentialRecord(DueReload, "Reload Postfix and Dovecot")


def services_of(group: GroupSpec, *, running: bool = False) -> list[Service]:
    """Return the group's Postfix instances, Dovecots and Docker. `running` is True if the group is active here."""
    parts = GroupParts(group)
    addresses = " ".join(parts.floating_addresses)
    programs = [(server.program, server.config) for server in parts.mail_servers]
    if parts.stack:
        programs.append((trial.DOCKER, engine.SETTINGS))
    return [Service(program, config, addresses, running, parts.moved_folders) for program, config in programs]


def digest(path: str, entry: Entry) -> str:
    """Return a digest of all that must be equal in this file, or "" if it is missing."""
    if not entry.mode:
        return ""
    content = entry.content
    if stat.S_ISREG(entry.mode):
        content = shared_files.comparable(Path(path), content)
    if path.endswith("/main.cf") and "mydestination" not in shared_files.read_rules().keep:
        # Each server has its own host name in mydestination, so only the shared domains of that setting count.
        domains = [name for name, is_needed in shared_files.destinations(entry.content).items() if is_needed]
        content += " ".join(domains).encode()
    attributes = f"{entry.mode} {entry.owner} {entry.group}{entry.acl and f' {entry.acl}'}\n".encode()
    return hashlib.sha256(attributes + content).hexdigest()


def files_named_by(
    services: list[Service],
    mounts: list[str],
    only: list[str],
    visited: set[str] | None = None,
    *,
    for_far_server: bool = False,
) -> set[str]:
    """Return the real paths of the files that the services' settings name, and the links that lead to them."""
    search = shared_files.Search(mounts, visited)
    named_paths = set[str]()
    for service in services:
        if service.is_docker:
            found = shared_files.docker_files(mounts, visited)
        else:
            find_files = shared_files.FILE_FINDERS[service.program]
            found = find_files(service.config, mounts, visited, for_far_server=for_far_server)
        named_paths.update(map(str, found))
    # A "lineage" is certbot's folder for one certificate, such as /etc/letsencrypt/live/example.org.
    for lineage in {Path(path).parent for path in named_paths if "/letsencrypt/live/" in path}:
        named_paths.update(search.add(str(lineage), 1))  # certbot refuses a certificate whose four links do not agree.
    selected_trees = only or ["/"]
    listed_paths = set()
    for path in named_paths:
        for link_or_file in search.trace(path):
            if any(is_below(path, top) or is_below(link_or_file, top) for top in selected_trees):
                listed_paths.add(link_or_file)
    return listed_paths


def adopt_versions(versions: Versions) -> None:
    """Take over the history of the files that `join` has copied, so that a change made since then is no conflict."""
    record = History(STATE, JOURNAL, "", lambda _: False, history.own_mount_points([]))
    with record.locked():
        new = versions.keys() - record.versions().keys()
        unchanged = [path for path in new if digest(path, files.read(path)) == versions[path].digest]
        record.record({path: versions[path] for path in unchanged}, {})


class Server:
    """This server's side of a sync. `answer` carries out a request from this server or from another one."""

    # The mount points whose settings and tables are shared too. A spare gets them with the disk; a far server does not.
    shared_mounts: tuple[str, ...] = ()
    _serves_far_server = False

    def __init__(self, name: str, client: ControlClient) -> None:
        self.name = name
        self.client = client
        self.state = client.state()
        groups = self.state.spec.groups.values()
        disks = [storage for group in groups for storage in GroupParts(group).file_systems]
        self._mounts = [storage.directory for storage in disks if not storage.is_plain]

    def history(self, groups: Collection[str] = ()) -> History:
        """Return this server's record. In it, the server counts as active while it runs one of these groups."""

        def was_active(at_s: float) -> bool:
            return any(history.active_node_at(self.state, group, at_s) == self.name for group in groups)

        return History(STATE, JOURNAL, self.name, was_active, history.own_mount_points(self._mounts))

    def require_admitted(self, node: str) -> None:
        """Raise SetupError unless this server may send files to that node, and take files from it."""
        admission.require_admitted(Machine(), self.client, node)

    def sharing(self, mounts: Iterable[Path]) -> "Server":
        """Return a copy of this object that also shares the files on these mount points."""
        server = copy.copy(self)
        server.shared_mounts = tuple(map(str, mounts))
        return server

    def for_far_server(self) -> "Server":
        """Return a copy of this object that withholds the files which a far server does not need."""
        server = copy.copy(self)
        server._serves_far_server = True
        return server

    @property
    def _left_out_mounts(self) -> list[str]:
        return [mount for mount in self._mounts if os.path.realpath(mount) not in self.shared_mounts]

    def _try_files(self, services: list[Service], entries: Entries | None) -> trial.TrialResult:
        return trial.try_files(services, self._mounts, entries)

    def answer(self, request: SyncRequest) -> Answer:
        """Carry out a request. An error is returned in the answer."""
        try:
            with self.history().locked():
                self._reload_if_due()
                _require_valid_rules()
                if request.action == "describe":
                    return self._describe(request)
                if request.action == "read":
                    return self._read(request)
                if request.action == "test and read":
                    return self._test_and_read(request)
                return self._install(request)
        except (HamailError, OSError) as error:
            return Answer(error=str(error), blames_files=isinstance(error, FilesRefused))

    def listed_files(self, groups: list[str], only: list[str], visited: set[str] | None = None) -> set[str]:
        services = self._services(groups)
        return files_named_by(services, self._left_out_mounts, only, visited, for_far_server=self._serves_far_server)

    def files_it_has_had(self, paths: set[str]) -> set[str]:
        """Return those of the paths that have a history on this server. None of them is opened."""
        recorded = self.history().versions()
        return {path for path in paths if recorded.get(path, Version()).seen}

    def _services(self, groups: Iterable[str]) -> list[Service]:
        services = []
        for name in groups:
            if name not in self.state.spec.groups:
                raise SetupError(f"there is no group {name} yet")
            services += services_of(self.state.spec.groups[name], running=self._runs_here(name))
        for service in services:  # Otherwise hamaild could name a configuration that it has written itself.
            if not service.is_docker:  # Its file has a fixed path.
                trusted_path(service.main_file)
        return services

    def _runs_here(self, group: str) -> bool:
        return self.state.group(group).owner == self.name

    def _running_users_of(self, paths: Entries) -> list[str]:
        """Return the groups that run here and use one of these files, or would find it in one of their folders."""
        self.state = self.client.state()  # A group may have arrived in the meantime.
        places = {*paths, *(str(Path(path).parent) for path in paths)}
        users = []
        for group in filter(self._runs_here, self.state.spec.groups):
            visited = set[str]()
            self.listed_files([group], [], visited)
            if visited & places:
                users.append(group)
        return users

    def _affected_services(self, groups: list[str], changed: Entries) -> list[Service]:
        return self._services(sorted({*groups, *self._running_users_of(changed)}))

    def _entries(self, paths: Iterable[str]) -> Entries:
        """Read those of the paths at which this server could have a shared file or link."""
        search = shared_files.Search(self._left_out_mounts)
        entries = {}
        for path in filter(files.is_plain_path, paths):
            folder = str(Path(path).parent)
            if search.is_excluded(path) or search.trace(folder) != [folder]:
                continue
            if any(parent.is_file() for parent in Path(path).parents):
                continue
            entry = files.read(path)
            if stat.S_IFMT(entry.mode) in (0, stat.S_IFREG, stat.S_IFLNK):
                entries[path] = entry
        return entries

    def _read_if_unchanged(self, digests: dict[str, str]) -> Entries:
        """Read the files. Raises SetupError unless each still has its digest."""
        entries = self._entries(digests)
        for path, expected_digest in digests.items():
            if path not in entries or digest(path, entries[path]) != expected_digest:
                raise SetupError(f"{path} has changed meanwhile; try again")
        return entries

    def _describe(self, request: SyncRequest) -> Answer:
        paths = self.listed_files(request.groups, request.only) | set(request.digests)
        stock = dpkg.stock_checksums() if request.digests else {}
        looks = {}
        for path, entry in self._entries(paths).items():
            # A setting that the other server asks about is nobody's work while it is as its package has brought it.
            checksum = hashlib.md5(entry.content, usedforsecurity=False).hexdigest()
            is_stock = path in request.digests and stock.get(path) == checksum
            looks[path] = Look(digest(path, entry), partial(history.changed_s, Path(path)), entry.mtime_s, is_stock)
        versions = self.history(request.groups).note(looks)
        services = [] if request.only else self._services(request.groups)
        outdated = trial.tables_to_compile(services, self._left_out_mounts, {})
        return Answer(
            versions=versions,
            outdated=sorted(outdated),
            accounts=system_users.own_accounts(),
            release=dpkg.release(),
            settings=release_bound.settings_among(versions),
        )

    def _paths_not_in_settings(self, groups: list[str], entries: Entries) -> list[str]:
        """Return the existing files among these that this server's settings do not name."""
        listed = self.listed_files(groups, [])
        return sorted(path for path, entry in entries.items() if entry.mode and path not in listed)

    def _read(self, request: SyncRequest) -> Answer:
        """Return the requested files. The content of a file that this server's settings do not name is withheld."""
        entries = self._read_if_unchanged(request.digests)
        for path in self._paths_not_in_settings(request.groups, entries):
            entries[path] = WITHHELD
        return Answer(entries=entries)

    def _test_and_read(self, request: SyncRequest) -> Answer:
        """Test this server's own configuration, and then return the requested files with their parent folders."""
        try:
            _, flaws = self._try_files(self._services_using(request.groups, request.digests), None)
        except SetupError as error:
            raise FilesRefused(f"its own configuration fails the test: {error}") from None
        if any(flaw.shuts_out_users for flaw in flaws):
            raise FilesRefused(f"its own configuration fails the test: {'; '.join(flaw.text for flaw in flaws)}")
        if not request.despite_outage:
            self.require_served_clients(request.groups)
        may_wait = request.is_automatic and not self._are_accounts(request.groups, request.digests)
        if may_wait and (why := self.why_changes_wait(request.groups)):
            raise FilesRefused(f"{why}. To copy them anyway, run: hamailctl sync")
        entries = self._read_if_unchanged(request.digests)
        unnamed = self._paths_not_in_settings(request.groups, entries)
        if unnamed:
            raise SetupError(f"its settings do not name {unnamed[0]}. Run hamailctl sync on {self.name} itself")
        existing = [Path(path) for path, entry in entries.items() if entry.mode]
        for folder in {str(parent) for path in existing for parent in path.parents[:-1]}:
            entries[folder] = files.read(folder)
        return Answer(entries=entries, keep=shared_files.read_rules().keep)

    def _services_using(self, groups: list[str], paths: Collection[str]) -> list[Service]:
        """Return the services whose settings name these files. If a file is named by none, any of them may miss it."""
        services = self._services(groups)
        named = [files_named_by([service], self._left_out_mounts, []).intersection(paths) for service in services]
        if set().union(*named) != set(paths):
            return services
        return [service for service, its_files in zip(services, named, strict=True) if its_files]

    def _are_accounts(self, groups: list[str], paths: Collection[str]) -> bool:
        """True if these are only tables and password files in the folders of the mail servers."""
        folders = [str(service.main_file.parent) for service in self._services(groups)]
        are_in_folders = all(any(is_below(path, folder) for folder in folders) for path in paths)
        return are_in_folders and not release_bound.settings_among(paths)

    def _groups_with_outage(self, groups: list[str]) -> Iterator[GroupView]:
        for group in self.client.status().groups:
            has_outage = any(trouble.outage for trouble in group.troubles.values())
            is_not_served = group.clients is not None and group.clients.state == "not served"
            if group.name in groups and self._runs_here(group.name) and (has_outage or is_not_served):
                yield group

    def why_changes_wait(self, groups: list[str]) -> str:
        """Return what this node has stopped doing for its users, or "". Without the changes, the spare still does."""
        for group in self._groups_with_outage(groups):
            return f"{group.name} does not serve all its clients here, so it is not known whether the changes work"
        running = filter(self._runs_here, groups)
        missing = [phrase for group in running for phrase in good_state.missing_now(self.client.socket, group)]
        return f"the last changes may be why {'; '.join(missing)}" if missing else ""

    def require_served_clients(self, groups: list[str]) -> None:
        """Raise SetupError if this node shuts out users. The new files may be the cause, and the spare the cure.

        If an administrator has stopped a service, the change may well be the lock of an abused account. Only
        `why_changes_wait` objects then, which lets accounts pass.
        """
        for name in filter(self._runs_here, groups):
            self.client.preflight("switchover", name, examine=False)  # This runs the deep monitors at once.
        for group in self._groups_with_outage(groups):
            if not administrators_order(group.troubles):
                raise SetupError(
                    f"{group.name} does not serve all its clients here, and the changed files may be the cause. "
                    "See hamailctl status. To copy them anyway, use --only FILE or --force"
                )

    def _without_arrived_files(self, request: SyncRequest) -> SyncRequest:
        """Return the request without the files that already have the new content.

        Another sync, such as the automatic one, may have brought the same files since the comparison.
        """
        present = self._entries(request.digests.keys() & request.versions.keys())
        arrived = {path for path, entry in present.items() if digest(path, entry) == request.versions[path].digest}
        return replace(request, digests={path: old for path, old in request.digests.items() if path not in arrived})

    def _install(self, request: SyncRequest) -> Answer:
        """Test the new files, keep the old ones, install the new ones, and reload the programs."""
        request = self._without_arrived_files(request)
        new = self._own_form_of(request)
        record = self.history()
        versions = dict(request.versions)
        for path in request.digests:
            versions[path] = replace(versions[path], digest=digest(path, new[path]))
        if not new and not request.compile:
            record.record(versions, {})
            return Answer()
        compiled = self._test(self._affected_services(request.groups, new), new)
        backup = old_files.keep(self._read_if_unchanged(request.digests), BACKUPS)
        due_reload = record.file(DUE_RELOAD, DueReload(request.groups, sorted(new)))
        try:
            record.record(versions, new | compiled | due_reload)
        except (HamailError, OSError):
            with suppress(SetupError):  # If nothing has changed, the retries must not push out the real backups.
                if backup and self._read_if_unchanged(request.digests):
                    shutil.rmtree(backup)
            raise
        if backup:
            old_files.remove_oldest(Path(backup))
        try:
            self._reload_if_due()
        except (HamailError, OSError) as error:
            return Answer(installed=True, backup=backup, error=str(error))
        return Answer(installed=True, backup=backup)

    def _own_form_of(self, request: SyncRequest) -> Entries:
        """Return the new files with this server's own settings in them, and the folders that they need."""
        old = self._read_if_unchanged(request.digests)
        if not old.keys() <= request.entries.keys() & request.versions.keys():
            raise SetupError("the request lacks some of the files that it names")
        new = {}
        for path, entry in request.entries.items():
            is_needed_folder = stat.S_ISDIR(entry.mode) and any(is_below(file, path) for file in old)
            if is_needed_folder and not Path(path).exists():
                new[path] = entry
        keep = request.keep + shared_files.read_rules().keep
        latest_mtime_s = time.time() - BACKDATE_S
        for path, present in old.items():
            entry = request.entries[path]
            content = entry.content
            if stat.S_ISREG(entry.mode) and stat.S_ISREG(present.mode):
                content = shared_files.with_own_settings(Path(path), content, present.content, keep)
            self._refuse_foreign_addresses(Path(path), content, present.content)
            new[path] = replace(entry, content=content, mtime_s=min(entry.mtime_s, latest_mtime_s))
        return new

    def _refuse_foreign_addresses(self, path: Path, new: bytes, old: bytes) -> None:
        """Raise SetupError if a service would have to use an address that only the other server has."""
        groups = self.state.spec.groups.values()
        floating = {ip_address(address) for group in groups for address in GroupParts(group).floating_addresses}
        added = shared_files.bound_addresses(path, new) - shared_files.bound_addresses(path, old)
        for setting, address in sorted(added):
            with suppress(ValueError):  # The test of the new files judges what is no address at all.
                if ip_address(address) not in floating and not is_local_host(address):
                    raise FilesRefused(
                        f"{setting} in {path} names {address}, which is not an address of {self.name}. "
                        "Add that setting there by hand, with the server's own address"
                    )

    def _test(self, services: list[Service], new: Entries) -> Entries:
        """Return the files that are compiled from the new ones. Raises SetupError if the new files fail the test."""
        try:
            compiled, flaws = self._try_files(services, new)
        except SetupError as error:
            raise FilesRefused(f"the new files fail the test: {error}") from None
        if not flaws:
            return compiled
        # A flaw that this node has anyway, such as a missing plugin, must not keep new accounts from arriving.
        known = set[str]()
        with suppress(HamailError):
            _, present_flaws = self._try_files(services, None)
            known = {flaw.text for flaw in present_flaws}
        new_flaws = [flaw.text for flaw in flaws if flaw.text not in known]
        if new_flaws:
            raise FilesRefused(f"the new files fail the test: {'; '.join(new_flaws)}")
        return compiled

    def _reload_if_due(self) -> None:
        """Reload the programs after an installation, even one that was interrupted. A failure is raised only once."""
        file = STATE / DUE_RELOAD
        if not file.exists():
            return
        try:
            self._reload(_DUE_RELOAD.require(file))
        except HamailError as error:
            file.unlink()
            raise SetupError(f"the files were installed, but the reload failed: {error}") from None
        file.unlink()

    def _reload(self, due: DueReload) -> None:
        """Reload the programs that run here and belong to these groups or use these files."""
        changed = dict.fromkeys(due.paths, Entry())
        for unit in trial.filters_of(changed):
            _reload_if_running(unit)
        for service in self._affected_services(due.groups, changed):
            if service.running and not service.is_docker:  # Docker reads its files at its next start.
                reload = postfix_commands.reload if service.program == "postfix" else dovecot_commands.reload
                trial.run(*reload(service.config)).check()
        for unit in self._other_services_using(changed):
            _reload_if_running(unit)
        if self._is_spare():
            self._restart_outdated_services(changed)

    def _is_spare(self) -> bool:
        """True if no group is active here, not even after a takeover by hand."""
        groups = map(self.state.group, self.state.spec.groups)
        return not any(self.name in (group.owner, taken_over_by(group)) for group in groups)

    def _restart_outdated_services(self, changed: Entries) -> None:
        """Restart the services that use a changed file. A reload may not be enough, and a spare has no clients."""
        systemd = Systemctl(lambda words: trial.run(*words))
        filters = [f"{name}.service" for name in trial.filters_of(changed)]  # A reload does not move their sockets.
        units = sorted({*filters, *outdated_services.using(changed, self._mounts)})
        daemons = systemd.loaded_units(*units, states=["running"]) if units else []  # A job must not begin again.
        if daemons:  # With one command, a unit that fails does not keep the others from restarting.
            systemd.restart_if_running(*daemons, check=False).check((0, UNIT_NOT_INSTALLED))

    def _other_services_using(self, changed: Entries) -> list[str]:
        """Return the units of the other services that use a changed file, and would keep an old certificate.

        Only known units count, so that hamaild cannot have others restarted.
        """
        running = [group for group in self.state.spec.groups.values() if self._runs_here(group.name)]
        units = []
        for companion in companions_in(running):
            if companion.kind not in companion_table.KINDS or companion.unit in trial.filters_of(changed):
                continue
            places = sync_rules.settings_and_keys(Host(), companion)
            if changed.keys() & shared_files.files_of_service(places, self._mounts):
                units.append(companion.service)
        return units


def _require_valid_rules() -> None:
    wrong_lines = shared_files.read_rules().wrong
    if wrong_lines:
        raise SetupError(f"{shared_files.RULES}:{wrong_lines[0]}: write add PATH, skip PATH or keep SETTING")


def _reload_if_running(unit: str) -> None:
    systemd = Systemctl(lambda words: trial.run(*words))
    systemd.reload_if_running(unit, check=False).check((0, UNIT_NOT_INSTALLED))
