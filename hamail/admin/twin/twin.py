"""Makes this machine the twin of another one (ADR 78). `join` and `hamailctl sync machine` both use it.

A copy goes in this order: what the original has given up, package sources, packages, users, host names, files with the
guards of their jobs, the firewall, and units. Each part can be repeated.

A twin has the same packages, users and files as the other machine, which is called the "original". The methods take
`names`, the names of the differences to copy, such as "package:rspamd" or a path. Each picks out those of its kind.
"""

import re
import stat
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress

from msgspec.structs import replace

from hamail.admin import own_parts
from hamail.admin.ssh.single import Answer, SingleRequest
from hamail.admin.sync import files, outdated_services
from hamail.admin.sync.messages import Versions
from hamail.admin.twin import (
    accounts,
    differences,
    dismissals,
    empty_places,
    firewall,
    host_names,
    installing,
    jobs,
    messages,
    passwords,
    software,
    ssh_denial,
)
from hamail.admin.twin.changes import Pasts
from hamail.admin.twin.file_copy import FileCopy
from hamail.admin.twin.file_reader import FileReader
from hamail.admin.twin.messages import (
    HOST,
    PACKAGE,
    UNIT,
    USER,
    Difference,
    Health,
    Inventory,
    Item,
    Piece,
    Question,
    Scope,
)
from hamail.admin.twin.users import Users, with_other_ageing, with_other_password
from hamail.services.base.setup_host import Machine
from hamail.system import acls
from hamail.system.errors import HamailError, SetupError
from hamail.system.host import is_below
from hamail.system.packages import apt, dpkg
from hamail.system.systemd import systemctl
from hamail.system.text.shell import shell_words

_SAFE_NAME = re.compile(r"\w[\w.+@:\\-]*")  # Another machine's names must not be taken for options.
# Matches the items that no running service has loaded: jobs, and the files of users.
_NEEDS_NO_RESTART = re.compile(rf"(/home/|/root/|/etc/cron|{jobs.CRONTABS}/).*|.*\.timer")

# Maps a pattern of paths to the command that must run before a change of those files takes effect.
_COMMANDS_AFTER_CHANGE = {
    r"/etc/ca-certificates\.conf|/usr/local/share($|/ca-certificates)": ("update-ca-certificates",),
    r"/etc/ld\.so\.conf|/usr/(local/)?lib($|/[^/]*\.so)": ("ldconfig",),
    r"/etc/postgresql($|/)": tuple(systemctl.command("try-reload-or-restart", "postgresql@*")),
    r"/etc/locale\.gen": ("locale-gen",),
    r"/(etc|usr/lib)/tmpfiles\.d/": ("systemd-tmpfiles", "--create"),
}


class OtherRelease(SetupError):
    """The two machines run different releases of the operating system."""


class Twin:
    """This machine, while it is compared with the original or made equal to it.

    The methods raise HamailError or OSError. An error that affects only one item is added to `warnings` instead.
    """

    def __init__(
        self, machine: Machine, node: str, send: Callable[[bytes], bytes], counterparts: Mapping[str, str]
    ) -> None:
        """`send` sends a request to the original. `counterparts` maps its addresses to those of this machine."""
        self._machine = machine
        self._node = node
        self._send = send
        self._counterparts = counterparts
        self._original = Inventory()
        self._scope: Scope | None = None  # This machine's own, if it is the active node.
        self._copied_settings: set[str] = set()
        self._arrived: list[str] = []  # The names of the packages, host names and files that were really copied.
        self.pasts: Pasts = {}
        self.has_installed = False
        self.warnings: list[str] = []

    @property
    def original(self) -> Inventory:
        return self._original

    def _ask(
        self,
        kind: SingleRequest[Question, Answer],
        items: Iterable[str] = (),
        pieces: Iterable[Piece] = (),
        ports: Iterable[int] = (),
    ) -> Answer:
        question = Question(node=self._node, items=list(items), pieces=list(pieces), ports=list(ports))
        return self._answer_to(kind, question)

    def _answer_to(self, kind: SingleRequest[Question, Answer], question: Question) -> Answer:
        question = replace(question, scope=self._scope)
        answer = kind.decode_answer(self._send(kind.encode(question)))
        if answer.error:
            raise SetupError(f"{self._original.node or 'the other server'}: {answer.error}")
        return answer

    def look_at_original(self, *, with_history: bool = False, scope: Scope | None = None) -> Inventory:
        """Fetch the original's inventory. Refuse if it runs another release of the operating system."""
        self._scope = scope or self._scope
        self._original = self._answer_to(messages.INVENTORY, Question(node=self._node, with_history=with_history))
        if self._original.release != dpkg.release():
            releases = f"{self._original.node} runs {self._original.release}, and {self._node} runs {dpkg.release()}"
            raise OtherRelease(f"{releases}, so their packages and files must differ until both have the same release")
        return self._original

    def agree(self, versions: Versions) -> None:
        self._answer_to(messages.AGREE, Question(node=self._node, versions=versions))

    def ask_health(self) -> Health:
        return self._ask(messages.HEALTH)

    def is_system_user(self, name: str) -> bool:
        """True if the item with this name, such as "user:opendkim", is the account of a service."""
        known = accounts.read_users(self._machine.root) | self._original.users
        return known[name.removeprefix(USER)].uid < accounts.FIRST_PERSON

    def differences(self, *, is_new: bool = False) -> list[Difference]:
        """Compare this machine as it is now with the last look at the original."""
        return differences.find(self._machine, self._original, is_new=is_new, pasts=self.pasts)

    def dismiss(self, names: list[str]) -> None:
        dismissals.add(self._machine, names)
        self._ask(messages.DISMISS, names)

    def copy_package_sources(self, names: list[str]) -> None:
        """Copy the named apt sources and keys.

        They are taken back if apt then reports new errors, as when the spare has them under other names.
        """
        items = list(filter(own_parts.PACKAGE_SOURCES.fullmatch, names))
        if not items:
            return
        listed = self._ask(messages.LIST, items).files
        copy = self._file_copy(self._counterparts)
        old = copy.files_at_stake(listed)
        before = apt.update_errors()
        copy.copy({item: listed[item] for item in items})
        if errors := sorted(apt.update_errors() - before):
            files.put_in_place(files.write_drafts(old))
            self.warnings.append(f"The package sources were not copied, because apt then reports: {errors[0]}")

    def disable_units(self, names: list[str]) -> None:
        """Disable those of the named units that the original does not start, and stop them unless they run there."""
        for unit in _names_of_kind(UNIT, names):
            if unit not in self._original.units and not own_parts.is_own_unit(unit):
                self._machine.systemd.disable(unit, now=unit not in self._original.not_enabled, check=False)

    def remove_packages(self, names: list[str]) -> None:
        """Remove those of the named packages that the original does not have."""
        if packages := [name for name in _names_of_kind(PACKAGE, names) if name not in self._original.installed]:
            self.warnings += installing.remove(self._machine, packages, self._original)

    def install_packages(self, names: list[str]) -> None:
        """Install the named packages.

        The new units stay disabled. Those that the original has enabled then differ, and so are started later.
        """
        packages = [name for name in _names_of_kind(PACKAGE, names) if name in self._original.packages]
        if not packages:
            return
        installable, refusals = apt.sort_out(packages)
        self.warnings += refusals
        enabled_before = software.enabled_units(self._machine)
        self.has_installed = bool(installable)
        installing.install(self._machine, installable)
        self._arrived += [PACKAGE + name for name in installable]
        for unit in sorted(software.enabled_units(self._machine) - enabled_before):
            if unit in own_parts.FIREWALL_UNITS or not own_parts.is_own_unit(unit):
                self._machine.systemd.disable(unit, check=False)

    def add_users(self, names: list[str]) -> None:
        """Create, update or delete the named users. They get the original's passwords, and its IDs if free."""
        original = self._original
        users = _names_of_kind(USER, names)
        if not users:
            return
        present = Users(self._machine, original, self.pasts)
        present.keep_old_accounts()
        new = (original.users.keys() & users) - accounts.read_users(self._machine.root).keys()
        with suppress(SetupError):  # This is one reload for all. If it fails, so does each new user, but no other.
            ssh_denial.deny(self._machine, new)
        for name in sorted(users, key=original.users.__contains__):  # A deleted user's ID may be needed again.
            try:
                present.withdraw(name, self._add_group)
                if name in original.users:
                    self._update_user(name, original.users[name])
            except SetupError as error:
                self.warnings.append(f"{USER}{name} was not copied: {error}")
        differing = [name for name in with_other_password(self._machine, original, self.pasts) if name in users]
        if differing:
            passwords.replace(differing, self._ask(messages.PASSWORDS, differing).hashes)
        for name in set(with_other_ageing(self._machine, original)).intersection(users):
            accounts.set_ageing(self._machine, name, (original.ageing or {}).get(name))

    def _update_user(self, name: str, account: accounts.Account) -> None:
        if name not in accounts.read_users(self._machine.root):
            self._add_user(name, account)
        elif accounts.read_users(self._machine.root)[name].expires != account.expires:
            self._machine.run_checked("usermod", f"--expiredate={account.expires}", "--", name)
        for group in (group for group, members in self._original.members.items() if name in members):
            self._add_group(group)
            self._machine.run_checked("usermod", "--append", f"--groups={group}", "--", name)

    def _add_user(self, name: str, account: accounts.Account) -> None:
        gid = self._add_group(account.group) if not account.group.isdigit() else account.gid
        taken = {user.uid for user in accounts.read_users(self._machine.root).values()}
        uid = accounts.free_id(account.uid, taken, {user.uid for user in self._original.users.values()})
        stored = [*self._original.scope.storage, *self._original.scope.left_out, *self._original.items]
        accounts.add_user(self._machine, name, account._replace(uid=uid, gid=gid), stored)

    def _add_group(self, name: str) -> int:
        groups = accounts.read_groups(self._machine.root)
        if name not in groups:
            gid = self._original.groups.get(name, 0)
            if gid:
                gid = accounts.free_id(gid, groups.values(), self._original.groups.values())
            system = ["--system"] if gid < accounts.FIRST_PERSON else []
            self._machine.run_checked("groupadd", "--force", *system, f"--gid={gid}", "--", name)  # Or any free ID.
        return accounts.read_groups(self._machine.root)[name]

    def add_host_names(self, names: list[str]) -> None:
        hosts = self._original.hosts
        changed = _names_of_kind(HOST, [name for name in names if name in self.pasts])
        if outdated := host_names.read(self._machine).keys() & changed:
            host_names.remove(self._machine, outdated)
        host_names.add(self._machine, {name: hosts[name] for name in _names_of_kind(HOST, names) if name in hosts})
        self._arrived += [name for name in names if name.startswith(HOST)]

    def copy_files(self, names: list[str]) -> None:
        places = {place.path for place in self._original.places} - self._original.items.keys()
        paths = [name for name in dict.fromkeys(names) if name.startswith("/") and name not in places]
        items = self._guard_jobs([path for path in paths if not own_parts.PACKAGE_SOURCES.fullmatch(path)])
        if not items:
            return
        listed = self._ask(messages.LIST, items).files
        groups = {group for item in items for file in listed[item] for group in (file.group, *acls.groups_in(file.acl))}
        for group in groups & self._original.groups.keys():
            self._add_group(group)
        copy = self._file_copy(self._counterparts)
        try:
            copy.copy({item: listed[item] for item in items})
        except (HamailError, OSError):
            for item in list(items):  # One item must not keep the others away.
                try:
                    copy.copy({item: listed[item]})
                except (HamailError, OSError) as error:
                    self.warnings.append(f"{item} was not copied: {error}")
                    items.remove(item)
        self._arrived += items
        self._copied_settings.update(
            items, (file.path for item in items for file in listed[item] if is_below(item, "/etc"))
        )
        self._regenerate(items)

    def create_places(self, names: list[str]) -> None:
        """Create the named empty places, and those that are never listed."""
        for place in self._original.places:
            is_unlisted = not empty_places.is_worth_listing(place) or place.path in self._original.items
            if place.path in names or is_unlisted:
                try:
                    empty_places.create(self._machine, place)
                except (HamailError, OSError) as error:
                    if not is_unlisted:
                        self.warnings.append(f"{place.path} was not created: {error}")

    def _regenerate(self, items: list[str]) -> None:
        for pattern, command in _COMMANDS_AFTER_CHANGE.items():
            if any(re.match(pattern, item) for item in items) and self._machine.has_program(command[0]):
                done = self._machine.run(command)
                if done.code:
                    self.warnings.append(f"{command[0]} has failed on {self._node}: {done.last_line}")

    def _file_copy(self, counterparts: Mapping[str, str]) -> FileCopy:
        reader = FileReader(self._machine, self._original.scope)
        return FileCopy(
            self._machine, reader, lambda pieces: self._ask(messages.READ, pieces=pieces).data, counterparts
        )

    @property
    def lacks_firewall(self) -> bool:
        """True if only the original has a firewall, and nobody has accepted that. No copied unit may start then."""
        original = self._original
        is_accepted = dismissals.covers([*original.dismissed, *dismissals.read(self._machine)], firewall.NAME)
        return bool(original.firewall) and not is_accepted and not software.firewall_units(self._machine)

    def require_copyable_firewall(self) -> None:
        if why := firewall.why_not_copied(self._machine, self._original.firewall):
            raise SetupError(why)

    def copy_firewall(self, cluster_port: int) -> None:
        try:
            self.try_firewall(cluster_port)
        except (HamailError, OSError) as error:
            self.warnings.append(f"The firewall was not copied: {error}")

    def try_firewall(self, cluster_port: int) -> None:
        """Load the original's firewall. If that would lock the cluster out, take it back and raise SetupError."""
        self.require_copyable_firewall()
        original = self._original
        items = list(filter(own_parts.FIREWALL_FILES.fullmatch, original.items))
        listed = self._ask(messages.LIST, items).files
        theirs = [file for item in items for file in listed[item]]
        pieces = [Piece(file.path, 0) for file in theirs if stat.S_ISREG(file.mode)]
        rules = b"\n".join(self._ask(messages.READ, pieces=pieces).data).decode(errors="replace")
        network = firewall.describe_network(self._machine)
        firewall.require_fitting_rules(rules, original.network, network, self._counterparts)
        trial = firewall.Trial(
            self._machine, original.firewall, lambda ports: self._ask(messages.KNOCK, ports=ports).open_ports
        )
        copy = self._file_copy(firewall.exchanged(self._counterparts))
        with trial.of_new_files(copy.files_at_stake(listed), [cluster_port, *network.ssh_ports]):
            copy.copy({item: listed[item] for item in items})

    def _guard_jobs(self, items: list[str]) -> list[str]:
        """Return the items that can be copied without starting a job here while the mail is elsewhere.

        First the original guards the jobs among them. The guards that a package's settings need are copied at once.
        """
        guards = {item: self._original.items.get(item, Item()).guards for item in items}
        all_guards = sorted({guard for needed in guards.values() for guard in needed})
        unguarded = list(filter(self._is_unguarded_on_original, dict.fromkeys([*items, *all_guards])))
        if unguarded and self._original.scope.mount:
            self._ask(messages.GUARD, unguarded)
            self.look_at_original()
        self._copy_guards([guard for guard in all_guards if not self._is_unguarded_on_original(guard)])
        safe_items = []
        for item in items:
            if self._is_unguarded_on_original(item) or any(map(self._is_guard_missing, guards[item])):
                self.warnings.append(f"{item} was not copied, because its job cannot be tied to the mail")
            else:
                safe_items.append(item)
        return safe_items

    def _is_unguarded_on_original(self, path: str) -> bool:
        return self._original.items.get(path, Item()).is_unguarded_job

    def _copy_guards(self, guards: list[str]) -> None:
        missing = list(filter(self._is_guard_missing, guards))
        if not missing:
            return
        listed = self._ask(messages.LIST, missing).files
        self._file_copy(self._counterparts).copy({guard: listed[guard] for guard in missing})
        if not all(map(jobs.is_job, missing)):
            self._machine.systemd.reload_unit_files()

    def _is_guard_missing(self, guard: str) -> bool:
        """True if this machine lacks a guard, which is a cron file or the drop-in of a timer's service."""
        file = self._machine.path(guard)
        if jobs.is_job(guard):
            return not file.is_file() or jobs.lacks_guard(guard, file.read_bytes(), self._original.scope.storage)
        is_needed = any(is_below(guard, item) for item in self._original.items)
        return is_needed and not file.exists()

    def start_units(self, names: list[str]) -> None:
        self._machine.systemd.reload_unit_files()
        for unit in filter(self._original.units.__contains__, _names_of_kind(UNIT, names)):
            if self.lacks_firewall:
                self.warnings.append(f"{unit} was not started, because {self._node} lacks the firewall that covers it")
                continue
            if self._lacks_guard(unit):
                self.warnings.append(f"{unit} was not started, because its job would run on both servers")
                continue
            # `enable --now` would not start a script in /etc/init.d, nor one that has ended without its daemon.
            self._machine.systemd.enable(unit, check=False)
            start = self._machine.systemd.restart if unit.endswith(".service") else self._machine.systemd.start
            done = start(unit, check=False)
            if done.code:
                self.warnings.append(f"{unit} does not start on {self._node}: {done.last_line}")

    def _lacks_guard(self, unit: str) -> bool:
        if not unit.endswith(".timer"):
            return False
        return self._is_guard_missing(jobs.drop_in_path(self._machine.systemd.values(unit, "Unit")))

    def reload_services(self) -> None:
        """Reload the services that use a copied file. This is for a machine that has clients."""
        if self._copied_settings:
            using = outdated_services.using(self._copied_settings, self._original.scope.storage)
            for unit in software.running_services(self._machine).intersection(using):
                self._machine.systemd.reload_if_running(unit, check=False)

    def restart_services(self) -> None:
        """Restart the shared services that run here, which would otherwise keep their old settings and programs."""
        if all(map(_NEEDS_NO_RESTART.fullmatch, self._arrived)):
            return
        services = [unit for unit in self._original.units if unit.endswith(".service") and _SAFE_NAME.fullmatch(unit)]
        for unit in filter(own_parts.may_serve_mail, services):
            is_running = self._machine.systemd.values(unit, "SubState") == "running"
            if is_running and self._machine.systemd.restart(unit, check=False).code:
                self.warnings.append(f"{unit} no longer starts on {self._node}: systemctl status {shell_words(unit)}")


def _names_of_kind(kind: str, names: list[str]) -> list[str]:
    """Return the safe names that have the prefix `kind`, without it. For example, "user:anna" gives "anna"."""
    bare_names = (name.removeprefix(kind) for name in names if name.startswith(kind))
    return list(filter(_SAFE_NAME.fullmatch, bare_names))
