"""Finds the files and folders that a spare needs in order to be a twin (a working copy) of this machine.

Each such file or whole folder is an "item". Items are what no package has installed, what was changed after its
installation, and the folders in which services write. Some parts of the machine, such as /root, count only if they are
"named", which means that a setting, a cron job or a script mentions their path.
"""

import hashlib
import os
import re
import stat
from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import suppress
from itertools import filterfalse, islice
from pathlib import PurePosixPath

from msgspec.structs import replace

from hamail.admin import own_parts
from hamail.admin.twin import accounts, data_folders, doubts, jobs
from hamail.admin.twin.file_reader import ITEM_FILES_MAX, FileReader, user_name
from hamail.admin.twin.jobs import CRONTABS
from hamail.admin.twin.messages import Item, Scope
from hamail.admin.twin.named_paths import RULES_FOR_ALL, RULES_OF_USER, NamedPaths, is_rule_of_delivery
from hamail.admin.twin.packaged_jobs import PackagedJobs
from hamail.admin.twin.running_services import RunningServices
from hamail.services.base.setup_host import Machine
from hamail.services.job import cron
from hamail.services.job.shell_paths import ROOT_HOME
from hamail.system.host import is_below
from hamail.system.packages import dpkg, package_manager

STATE_FOLDERS = ("/var/lib", "/var/spool")
CACHES = "/var/cache"
A_SCRIPT = "a script"  # Stands in `Item.writer` for a data folder whose path a script mentions.
# A folder below these is never taken for a script's data.
NEVER_SCRIPT_DATA = ("/etc/", "/opt/", "/usr/", "/root/", "/home/", "/mnt/", "/media/")
SETTINGS_AND_SCRIPTS = ("/etc", "/usr/local/bin", "/usr/local/sbin", "/usr/local/etc", CRONTABS)
JOBS_AND_UNITS = (
    *(f"/etc/cron.{name}" for name in ("d", "hourly", "daily", "weekly", "monthly", "yearly")),
    *("/etc/crontab", CRONTABS, "/etc/systemd/system"),
)
_MERGED_INTO_USR = re.compile(r"^/(s?bin|lib\w*)/")  # Matches /bin/, /sbin/ and /lib*/, which are links into /usr.
_HOME = re.compile(r"/home/[^/]+(?=/)")  # Matches "/home/anna" at the start of a longer path.
_LOGIN_SHELL = re.compile(r"/(ba|da|z|k|c|tc|fi)?sh$")  # Matches a shell such as /bin/bash, but not nologin.


def is_person(account: accounts.Account) -> bool:
    """True if the account has a person's ID and a login shell, and its home is not where services have theirs."""
    has_home_of_service = account.home.startswith(("/srv/", "/opt/", "/var/", "/usr/"))
    return account.uid >= accounts.FIRST_PERSON and not has_home_of_service and has_login_shell(account)


def has_login_shell(account: accounts.Account) -> bool:
    return bool(_LOGIN_SHELL.search(account.shell))


def _may_hold_data(mount_point: str) -> bool:
    return not mount_point.startswith(("/dev/", "/proc/", "/sys/", "/run/"))


class FileSurvey:
    """One scan of this machine's files, which finds the items that a twin needs."""

    _running: RunningServices
    _moved_users: Collection[str]

    def __init__(self, machine: Machine, scope: Scope) -> None:
        self._machine = machine
        self.scope = scope  # `items` completes it.
        self.packaged_timers: set[str] = set()  # The packages' timers that use an item. `items` finds them.
        self._program_folders: set[str] = set()  # Installed programs whose folder belongs to a service's user.
        self._reader = FileReader(machine, scope)
        self._installed_s: dict[str, float] = {}  # When each path of a package was installed.
        self._packages_by_path = defaultdict[str, set[str]](set)  # Only for the paths in /etc.
        self._read_packages()
        status = machine.path(dpkg.STATUS).read_text(errors="replace")
        self._conffiles = dpkg.checksums_of_settings(status)
        home_matches = filter(None, map(_HOME.match, scope.left_out))
        self._homes_with_mail = {home_match.group() for home_match in home_matches}
        self._users = accounts.read_users(machine.root)
        self._people = {user.uid for user in self._users.values() if is_person(user)}
        homes = {name: user.home for name, user in self._users.items()}
        self._named_paths = NamedPaths(machine, self._reader, homes, self.is_packaged)
        self._used_paths = NamedPaths(machine, self._reader, homes, self.is_packaged)  # By mail and by the jobs.
        self._hidden_but_needed: dict[str, str] = {}

    def is_packaged(self, path: str) -> bool:
        return _MERGED_INTO_USR.sub(r"/usr/\1/", path) in self._installed_s

    def _read_packages(self) -> None:
        for listing in self._machine.path(package_manager.FILE_LISTS).glob("*.list"):
            with suppress(FileNotFoundError):
                installed_s = listing.stat().st_mtime
                for path in os.fsdecode(listing.read_bytes()).splitlines():
                    self._installed_s[_MERGED_INTO_USR.sub(r"/usr/\1/", path)] = installed_s
                    if path.startswith("/etc/"):
                        self._packages_by_path[path].add(listing.stem.partition(":")[0])

    def changed_settings(self) -> list[str]:
        """Return the paths in /etc that are not as the packages have brought them, and the users' rules for mail."""
        paths = [*self._items_below("/etc"), *self._removed_settings()]
        for home in sorted(self._homes_with_mail):
            paths += self._rules_in(home)
        return paths

    def packages_of(self, path: str) -> set[str]:
        """Return the packages that have brought a path in /etc, or the nearest folder above it."""
        places = (path, *map(str, PurePosixPath(path).parents))
        return next((self._packages_by_path[place] for place in places if place in self._packages_by_path), set())

    def _removed_settings(self) -> Iterator[str]:
        """Yield the packages' configuration files that the administrator has deleted."""
        return (path for path in self._conffiles if not self._reader.status(path) and self._reader.is_listed(path))

    def paths(self, running: RunningServices, moved_users: Collection[str], bound: Collection[str] = ()) -> list[str]:
        """Return the paths of the items, some of which may not exist.

        `moved_users` are the users of the services whose data already moves. `bound` has what containers bind.
        """
        self._running = running
        self._moved_users = moved_users
        # Begin with what no package has installed or what was changed, and with the users' crontabs.
        paths = [*self._items_below("/"), *self._reader.children(CRONTABS)]
        # Add the paths that the settings and scripts among those mention, and root's own settings.
        self._named_paths.follow(self._settings_and_scripts(paths))
        paths += [path for place in self._named_places(paths) for path in self._with_folders_of_services(place)]
        paths += self._settings_of_root()
        self._used_paths.follow(self._settings_of_mail_and_jobs(paths))
        self._named_paths.paths |= self._used_paths.paths
        self._hidden_but_needed = doubts.hidden_but_needed(self._reader, self._named_paths, self.is_packaged)
        paths += sorted(self._hidden_but_needed)
        paths += self._bound_items(bound, paths)
        # This puts the data folders that lie inside programs into `scope.apart`. They are items of their own.
        self._set_data_apart(paths)
        return [*paths, *self.scope.apart, *self.scope.credentials]

    def items(
        self, running: RunningServices, moved_users: Collection[str], bound: Collection[str] = ()
    ) -> dict[str, Item]:
        """Return the items by path. The parameters are those of `paths`."""
        all_items = {path: self._describe(path) for path in self.paths(running, moved_users, bound)}
        all_items = self._with_packaged_jobs(all_items)
        all_items[own_parts.SIGNATURES] = self._reader.item(own_parts.SIGNATURES)
        self._reader.keep_digests()
        # An item without a digest is missing. A deleted setting is listed as such, so that a twin deletes it too.
        present = {path: item for path, item in all_items.items() if item.digest}
        removed = dict.fromkeys(self._removed_settings(), Item())
        return dict(sorted((present | removed).items()))

    def _with_packaged_jobs(self, items: dict[str, Item]) -> dict[str, Item]:
        """Note the guards that each setting needs, and make the cron files among them items, to be given theirs."""
        packaged = PackagedJobs(self._machine)
        completed = dict(items)
        for path, item in items.items():
            started = packaged.started_with(path) if item.digest else []
            timers = [job for job in started if not jobs.is_job(job)]
            cron_files = {job: self._describe(job) for job in started if jobs.is_job(job)}
            guards = [job for job, described in cron_files.items() if described.digest]
            guards += [jobs.drop_in_path(cron.service_of(self._machine, timer)) for timer in timers]
            completed |= cron_files
            completed[path] = replace(item, guards=guards)
            self.packaged_timers.update(timers)
        return completed

    def named_mounts(self) -> list[str]:
        """Return the network file systems that the settings name. Call `items` first."""
        return [
            point for point in self._reader.remote_mounts if self._named_paths.is_named(point) and _may_hold_data(point)
        ]

    def _settings_of_root(self) -> Iterator[str]:
        """Yield root's own commands, and what programs keep in root's home, such as .my.cnf or .config/rclone."""
        for folder in (ROOT_HOME, f"{ROOT_HOME}/.config"):
            paths = filter(own_parts.program_of, self._reader.children(folder))
            yield from filter(self._reader.is_shared, paths)

    def _bound_items(self, bound: Collection[str], items: list[str]) -> list[str]:
        """Return the bound paths and the targets of their links, unless another rule has dealt with them."""
        added: list[str] = []
        for path in sorted({*bound, *map(self._machine.real_path, bound)}):
            is_searched = self.is_packaged(path) or path.count("/") == 1 or path == "/usr/local"
            is_in_item = any(is_below(path, item) for item in (*items, *added))
            if not is_searched and not is_in_item and self._reader.is_listed(path):
                added += self._with_folders_of_services(path)
        return added

    def _settings_and_scripts(self, items: list[str]) -> Iterator[str]:
        for item in items:
            if RULES_OF_USER.fullmatch(item) or any(is_below(item, folder) for folder in SETTINGS_AND_SCRIPTS):
                yield from self._statuses_in(item)
        yield from (path for path in self.scope.left_out if is_below(path, "/etc"))

    def _settings_of_mail_and_jobs(self, items: list[str]) -> Iterator[str]:
        for item in items:
            if is_rule_of_delivery(item) or any(is_below(item, folder) for folder in JOBS_AND_UNITS):
                yield from self._statuses_in(item)
        yield from (path for path in self.scope.left_out if path.startswith(("/etc/", "/opt/", "/usr/")))

    def doubt_about(self, path: str) -> str:
        """Return why only a person may have this item copied, or ""."""
        if path in self.scope.credentials:
            return ""  # The scope says which of these no job names.
        if doubts.is_unused_secret(path, self._used_paths) and not self._is_service_folder(path):
            return doubts.UNUSED_SECRET
        return self._hidden_but_needed.get(path, "")

    def _named_places(self, items: list[str]) -> Iterator[str]:
        """Yield the paths that settings or scripts mention, and that no other rule has dealt with."""
        for place in sorted(self._named_paths.places().difference(items)):
            folder, _, name = place.rpartition("/")
            is_own = folder in (*STATE_FOLDERS, CACHES) and own_parts.is_own_state(name)
            is_found_as_state = folder in STATE_FOLDERS and self._is_service_folder(place)
            if not (is_own or is_found_as_state or is_below(CRONTABS, place)):
                yield place

    def _statuses_in(self, item: str) -> dict[str, os.stat_result]:
        """Return the status of each path in an item, up to ITEM_FILES_MAX paths."""
        return dict(islice(self._reader.walk(item), ITEM_FILES_MAX))

    def _set_data_apart(self, paths: list[str]) -> None:
        """Find the data folders inside programs, and make each an item of its own (`Scope.apart`)."""
        apart = []
        for path in dict.fromkeys(paths):
            if not self._is_service_folder(path):
                apart += [folder for folder in self._folders_open_to_services(path) if folder != path]
            elif (folders := data_folders.find(path, self._statuses_in(path))) is not None:
                self._program_folders.add(path)
                apart += folders
            elif self._is_data_among_programs(path):
                apart.append(path)
        self.scope = replace(self.scope, apart=apart)
        self._reader.set_apart(apart)

    def _is_data_among_programs(self, folder: str) -> bool:
        is_candidate = folder.startswith(("/opt/", "/usr/")) and not folder.startswith("/usr/local/etc/")
        return is_candidate and data_folders.holds_only_data(folder, self._statuses_in(folder))

    def _folders_open_to_services(self, item: str) -> list[str]:
        return [] if item.startswith(("/etc/", "/usr/")) else data_folders.open_to_services(self._statuses_in(item))

    def _items_below(self, folder: str) -> Iterator[str]:
        """Yield the paths below a folder that no package has installed, or that were changed since."""
        for path in self._reader.children(folder):
            status = self._reader.status(path)
            if status is None or path.startswith("/."):  # A hidden folder at the top counts only if it is named.
                continue
            is_folder = stat.S_ISDIR(status.st_mode)
            if path in STATE_FOLDERS:
                yield from self._state_in(path)
            elif path == CACHES:
                yield from self._data_among_caches()
            elif path == "/home":
                yield from self._in_homes()
            elif is_folder and (path in self._installed_s or path in ("/opt", "/srv", "/usr/local", "/var/www")):
                yield from self._items_below(path)
            elif path not in self._installed_s:
                yield from self._with_folders_of_services(path)
            elif stat.S_ISREG(status.st_mode) and self._is_changed(path, status):
                yield path

    def _in_homes(self) -> Iterator[str]:
        """Yield the homes of services, and the settings and scripts of the people who have jobs or get mail.

        The latter count because cron or a delivery may run a user's programs.
        """
        for home in self._reader.children("/home"):
            has_mail = home in self._homes_with_mail
            if self._is_service_folder(home) and has_mail:  # It cannot move as a whole, because its mail moves already.
                yield from filterfalse(own_parts.belongs_to_logins, self._reader.children(home))
            elif self._is_service_folder(home):
                yield home
            elif has_mail or self._has_rules_or_jobs(home):
                yield from self._files_of_programs_in(home)

    def _rules_in(self, home: str) -> list[str]:
        return [path for path in self._reader.children(home) if RULES_OF_USER.fullmatch(path)]

    def _has_rules_or_jobs(self, home: str) -> bool:
        return bool(self._rules_in(home) or self._reader.status(f"{CRONTABS}/{PurePosixPath(home).name}"))

    def _files_of_programs_in(self, home: str) -> Iterator[str]:
        """Yield the hidden files of all programs in a home. Those that nothing uses are only listed."""
        yield from filter(own_parts.program_of, self._reader.children(home))
        yield from self._reader.children(f"{home}/.config")
        yield from self._reader.children(f"{home}/.local")

    def _with_folders_of_services(self, item: str) -> Iterator[str]:
        """Yield an item, and each folder in it that belongs to another user and so is an item of its own."""
        yield item
        walked = self._statuses_in(item)
        folders = (path for path, status in walked.items() if stat.S_ISDIR(status.st_mode))
        for child in (child for folder in folders for child in self._reader.children(folder)):
            if child not in walked and len(walked) < ITEM_FILES_MAX and self._is_folder_of_a_user(child):
                yield from self._with_folders_of_services(child)

    def _is_folder_of_a_user(self, path: str) -> bool:
        status = self._reader.status(path)
        return status is not None and stat.S_ISDIR(status.st_mode) and status.st_uid != 0

    def _is_service_folder(self, path: str) -> bool:
        """True for a folder whose owner is neither root nor a person."""
        status = self._reader.status(path)
        return self._is_folder_of_a_user(path) and status is not None and status.st_uid not in self._people

    def _state_in(self, folder: str) -> Iterator[str]:
        """Yield the folders in /var/lib or /var/spool that a service writes to. Packages generate the others."""
        for top in self._reader.children(folder):
            if own_parts.is_own_state(PurePosixPath(top).name) or CRONTABS.startswith(f"{top}/"):
                continue
            for path in dict.fromkeys([*self._with_folders_of_services(top), *self._folders_open_to_services(top)]):
                has_files = any(stat.S_ISREG(status.st_mode) for _, status in self._reader.walk(path))
                writer = self._writer_of(path)
                is_of_worker = self._running.unit_of_user(writer) in self._running.workers
                if (has_files or is_of_worker) and writer not in ("", *self._moved_users):
                    yield path

    def _data_among_caches(self) -> Iterator[str]:
        """Yield the homes of services in /var/cache, because they may hold what a spam filter has learnt."""
        homes = {user.home for user in self._users.values()}
        for folder in filter(self._is_service_folder, self._reader.children(CACHES)):
            has_files = any(stat.S_ISREG(status.st_mode) for _, status in self._reader.walk(folder))
            if has_files and folder in homes:
                yield folder

    def _writer_of(self, path: str) -> str:
        """Return the user who writes data in this folder, or "" if it is no data folder."""
        status = self._reader.status(path)
        if status and (self._is_service_folder(path) or self._is_data_of_person(path)):
            return user_name(status.st_uid)
        if status and path in self._folders_open_to_services(path):
            return self._user_of_open_folder(path, status)
        return "root" if self._running.writer_in(path, user="root") else ""

    def _is_data_of_person(self, path: str) -> bool:
        """True for a person's folder that may be written during a delivery, which runs their programs as them."""
        if not self._is_folder_of_a_user(path):
            return False
        if home := _HOME.match(path):
            has_rules = self._has_rules_or_jobs(home[0]) or any(map(self._reader.status, RULES_FOR_ALL))
            return path.endswith("/.spamassassin") or (has_rules and not path.endswith(("/bin", "/.local/lib")))
        return data_folders.holds_only_data(path, self._statuses_in(path))

    def _user_of_open_folder(self, folder: str, status: os.stat_result) -> str:
        owners = (entry.st_uid for entry in self._statuses_in(folder).values() if entry.st_uid)
        members = (user.uid for user in self._users.values() if user.gid == status.st_gid)
        return user_name(next(owners, None) or next(members, 0))

    def _is_data_of_script(self, path: str) -> bool:
        """True for a data folder that a script names.

        The name has to suffice, because a job runs too briefly to be seen writing. Root's home is left out, because it
        holds root's scripts and backups.
        """
        is_candidate = not path.startswith(NEVER_SCRIPT_DATA) and self._named_paths.is_named_by_script(path)
        return is_candidate and data_folders.holds_only_data(path, self._statuses_in(path))

    def _is_changed(self, path: str, status: os.stat_result) -> bool:
        """True if a package's file was changed. A setting is judged by its checksum and owner.

        Any other file is judged by its time, because dpkg gives a file the time at which its package was built.
        """
        if path not in self._conffiles:
            return status.st_mtime > self._installed_s[path]
        digest = hashlib.md5(self._reader.head(path), usedforsecurity=False).hexdigest()
        return digest != self._conffiles[path] or bool(status.st_uid or status.st_gid)

    def _describe_job(self, path: str, item: Item) -> Item:
        text = self._reader.job_text(path)
        is_link = self._machine.path(path).is_symlink()
        return replace(
            item,
            is_unguarded_job=jobs.lacks_guard(path, text, self.scope.storage),
            needs_guard_by_hand=is_link or not self.scope.mount or not jobs.can_be_guarded(path, text),
            runs_at_boot=bool(jobs.boot_checksums(text)),
            boot_lines=jobs.boot_checksums(text),
            job_lines=jobs.line_checksums(text),
        )

    def _describe(self, path: str) -> Item:
        item = replace(self._reader.item(path), doubt=self.doubt_about(path))
        if jobs.is_job(path):
            return self._describe_job(path, item)
        writer = "" if path in self._program_folders else self._writer_of(path)
        unit = ""
        if writer:
            unit = self._running.writer_in(path) or self._running.unit_of_user(writer, path)
        if not writer and path not in self._program_folders and self._is_data_of_script(path):
            return replace(item, writer=A_SCRIPT)
        is_state = any(is_below(path, folder) for folder in STATE_FOLDERS)
        return replace(item, writer=writer, unit=unit, is_of_worker=is_state and unit in self._running.workers)
