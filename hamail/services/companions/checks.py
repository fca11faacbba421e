"""doctor's rule for the local services that mail relies on, and whose data would stay behind after a move."""

import os
import re
import stat
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from hamail import registry
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.group_parts import GroupParts, agent_type
from hamail.core.model.machine_facts import LINES_MAX, TEXT_CHARS_MAX, ProgramFacts
from hamail.services.base import companion_table
from hamail.services.base.checks import CheckResults, Findings, Scope, check, ok, unknown, warn
from hamail.services.companions import local_servers, redis, sync_rules
from hamail.services.companions.discovery import Survey, memberships
from hamail.services.companions.model import Companion, all_folders, companion_of, companions_in
from hamail.system.host import Host, is_below
from hamail.system.mounts import mounted_at
from hamail.system.processes import printable
from hamail.system.text.shell import shell_words

FACTS = "other services"  # The key in MachineFacts.programs. Its settings map each problem to its remedy.
MEMBERS = "groups of other services"  # Another such key. Its settings map each user to its further groups.
ADOPT = "hamailctl storage adopt"
DATABASE_UNITS = {"mariadb": "mariadb", "mysql": "mariadb", "postgresql": "postgresql"}
# The units that this check skips. Other checks cover the first three. The data of the rest is downloaded, or a cache.
_NOTHING_TO_MOVE = re.compile(r"(postfix|dovecot|hamail|clam|unbound|named|systemd-|opendkim|postsrsd).*")
# Open files that hold no lasting data, such as devices, logs, caches, pid files and deleted files.
_NO_DATA = re.compile(
    r"/(dev|proc|sys|run|tmp|var/(log|tmp|cache|run)|memfd:[^/]*)(/.*)?|.*(\.(log|pid|lock)| \(deleted\))"
)

Problems = Iterator[tuple[str, str]]  # Pairs of a problem and its remedy.


def collect_facts(groups: tuple[GroupSpec, ...]) -> ProgramFacts:
    """Return each problem with its remedy.

    Only a node that has the storage reports any, as only it runs all services.
    """
    mounts = [disk.directory for group in groups for disk in GroupParts(group).file_systems]
    if not any(map(mounted_at, mounts)) or not any(GroupParts(group).mail_servers for group in groups):
        return ProgramFacts()
    problems = list(LeftBehind(Host(), groups, mounts).problems())[:LINES_MAX]
    return ProgramFacts(settings={_for_display(problem): _for_display(remedy) for problem, remedy in problems})


def collect_members(groups: tuple[GroupSpec, ...]) -> ProgramFacts:
    """Return the further Unix groups of the moving services' users."""
    settings: dict[str, str] = {}
    companions = companions_in(groups)
    users_and_groups = memberships(Host(), companions)[:LINES_MAX] if companions else []
    for user, group in users_and_groups:
        settings[user] = _for_display(f"{settings.get(user, '')} {group}".strip())
    return ProgramFacts(settings=settings)


def _for_display(text: str) -> str:
    return printable(text)[:TEXT_CHARS_MAX]


def _database_of(unit: str) -> str:
    return DATABASE_UNITS.get(unit.partition("@")[0], "")


class LeftBehind:
    """Finds the services of this node whose data or settings would stay behind when the group moves."""

    def __init__(self, host: Host, groups: Sequence[GroupSpec], mounts: Sequence[str]) -> None:
        self._host = host
        self._survey = Survey(host, mounts)
        self._companions = companions_in(groups)
        self._moving = [*mounts, *all_folders(self._companions)]  # The folders that move with the group.
        parts = [GroupParts(group) for group in groups]
        # The kinds of database that hamail replicates, such as "mariadb".
        self._replicated = {agent_type(database) for part in parts for database in part.databases}
        self._floating = [address for part in parts for address in part.floating_addresses]
        self._units = {companion_of(resource).unit for part in parts for resource in part.units}

    def problems(self) -> Problems:
        settings = [*self._survey.mail_settings]
        if database := self._survey.webmail_database():
            # Add the webmail's database as if a mail setting named it, so that its server is found too.
            settings.append(f"driver = {local_servers.DRIVERS[database]}")
        yield from self._known_services(self._survey.companions())
        yield from self._personal_learning()
        yield from self._other_servers(local_servers.named_in(self._host, settings))
        yield from self._moving_services()

    def account_problems(self) -> Problems:
        """Yield only the problems of the directories and databases that Postfix or Dovecot query."""
        directories = [service for service in self._survey.companions() if service.kind is companion_table.OPENLDAP]
        servers = local_servers.named_in(self._host, self._survey.mail_settings)
        yield from self._known_services(directories)
        yield from self._other_servers({unit: pids for unit, pids in servers.items() if _database_of(unit)})

    def _stays_behind(self, path: str) -> bool:
        return not any(is_below(path, folder) for folder in self._moving)

    def _known_services(self, services: Sequence[Companion]) -> Problems:
        """Yield a problem for each of these services whose folders or unit do not move with the group."""
        for service in services:
            kind = service.kind
            if folders := ", ".join(filter(self._stays_behind, service.folders)):
                yield (
                    f"{kind.title} keeps {kind.data} in {folders}, which stays behind",
                    f"{ADOPT} --service {kind.name}",
                )
            elif service.unit not in self._units:
                yield f"{service.unit} serves {kind.title}, but stays behind", f"{ADOPT} --service {kind.name}"

    def _personal_learning(self) -> Problems:
        """Yield a problem if SpamAssassin keeps what it has learnt in the users' homes. One example is enough."""
        for file in sorted(self._host.root.glob("home/*/.spamassassin/bayes_toks"))[:1]:
            if self._stays_behind(self._host.real_path(self._host.name(file))):
                problem = f"SpamAssassin learns in each user's home, such as {self._host.name(file.parent)}"
                yield f"{problem}, which stays behind", "set its bayes_path to a place in /var/lib/spamassassin"

    def _other_servers(self, servers: Mapping[str, Sequence[int]]) -> Problems:
        """Yield a problem for each other server that the mail settings point to, if its data stays behind."""
        for unit, pids in servers.items():
            # Skip the services that `_known_services` covers, those without data to move, and replicated databases.
            database = _database_of(unit)
            if (
                companion_table.kind_of(unit) in companion_table.KINDS
                or _NOTHING_TO_MOVE.fullmatch(unit)
                or database in self._replicated
            ):
                continue
            folders = sorted(filter(self._stays_behind, self._data_folders(unit, pids)))
            if folders and database:
                title = registry.BY_NAME[database].title
                remedy = f"unless you replicate it yourself, run: hamailctl database add {database}"
                yield f"mail relies on {title}, whose data in {folders[0]} stays behind", remedy
            elif folders:
                remedy = f"{ADOPT} --service {unit}={folders[0]}"
                yield f"mail relies on {unit}, whose data in {folders[0]} stays behind", remedy

    def _data_folders(self, unit: str, pids: Sequence[int]) -> set[str]:
        """Return the folders of the files that the unit has open for writing, or else its folder in /var/lib."""
        files = []
        for link in (link for pid in pids for link in self._host.path(f"/proc/{pid}/fd").glob("*")):
            with suppress(OSError):
                # The mode of a link in /proc/PID/fd shows whether the file was opened for writing.
                if os.lstat(link).st_mode & stat.S_IWUSR:
                    files.append(str(link.readlink()))
        folders = {str(Path(file).parent) for file in files if file.startswith("/") and not _NO_DATA.fullmatch(file)}
        folders = set(map(self._host.real_path, folders))  # A file in a mail folder is on the storage.
        usual = self._host.real_path(f"/var/lib/{unit.partition('@')[0]}")
        if not folders and any(self._host.path(usual).glob("*")):
            folders.add(usual)
        return folders

    def _moving_services(self) -> Problems:
        for companion in self._companions:
            kind = companion.kind
            if mounted_at(companion.folders[0]) and redis.lacks_log(self._host, companion):
                remedy = f"{kind.name}-cli config set appendonly yes; {kind.name}-cli config rewrite"
                yield f"{companion.unit} keeps its newest data only in memory, so a failover loses it", remedy
            if line := self._survey.line_with_bound_address(kind, self._floating):
                yield f"{kind.title} cannot start in a move, because of: {line}", "let it listen on all addresses"
        for problem in sync_rules.refusals(self._host, self._companions):
            yield problem, "correct that setting, or let that user read the file"
        if not sync_rules.are_current(self._host, self._companions):
            yield "sync.conf does not match the services that move, so settings or keys may stay behind", ADOPT


@check(
    "storage-services",
    "whether filters, directories, databases and webmail on the active node keep data that does not move with the mail",
    "after a move, the spam filter has forgotten what it had learnt, or users find old passwords and address books",
    Scope.PAIR,
)
def check_services(findings: Findings) -> CheckResults:
    for node, machine in findings.machines().items():
        facts = findings.program_facts(node, FACTS)
        if facts is None or not any(storage.mounted for storage in machine.storage.values()):
            continue
        if facts.problem:
            yield unknown(node, "its other services could not be inspected")
        for problem, remedy in facts.settings.items():
            yield warn(node, problem, f"on {node}: {remedy}")
        if not facts.settings and not facts.problem:
            yield ok(node, "no service was found whose data stays behind")
        yield from _compare_members(findings, node)


def _compare_members(findings: Findings, active: str) -> CheckResults:
    """Warn if a service's user lacks a Unix group on a spare that it has on the active node.

    Sync copies a key with its group, but does not put the service's user into that group.
    """
    on_active = findings.program_facts(active, MEMBERS) or ProgramFacts()
    own_groups = [group for group in findings.spec.groups.values() if active in group.nodes and companions_in([group])]
    for spare in sorted({node for group in own_groups for node in group.nodes}):
        on_spare = findings.program_facts(spare, MEMBERS)
        if on_spare is None or on_spare.problem:
            continue
        for user, groups in on_active.settings.items():
            for group in sorted(set(groups.split()) - set(on_spare.settings.get(user, "").split())):
                problem = f"{user} is in the group {group} only on {active}, so it may be denied a key or a socket here"
                yield warn(spare, problem, f"on {spare}: {shell_words('usermod', '-aG', group, user)}")
