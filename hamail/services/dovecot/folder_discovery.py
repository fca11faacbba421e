"""Finds every folder in which Dovecot or Postfix keeps mail, so that these folders can move to the storage.

For virtual users, the result is their common parent folder, which also covers users who are added later. For system
users, the result is each mail folder inside the home. The home itself must stay on the node's own disk, or nobody could
log in to the spare node.
"""

import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import PurePosixPath

from hamail.core.model.reason import Reason, reason
from hamail.services.dovecot.mailbox_paths import (
    INBOX,
    MAILBOXES,
    OVERRIDE_PREFIXES,
    STATE,
    PathTemplate,
    UserDatabase,
    UserListing,
    expand_variables,
    fixed_prefix,
    home_templates,
    state_folders,
    user_templates,
)
from hamail.services.dovecot.settings import ConfigBlock
from hamail.services.postfix.settings import PostfixInstance
from hamail.system.host import Host, User, is_below

# The folders that must stay on the node: some only themselves (/var/lib), and some with all below them (/etc).
SYSTEM_FOLDERS = re.compile(
    r"/(home|root|srv|opt|mnt|media|tmp|usr(/local)?|var(/(lib|lib/dovecot|spool|cache|local|log|opt|tmp|www))?)?"
    r"|/(etc|dev|proc|sys|run|boot|usr/(s?bin|lib|share))(/.*)?"
)
SPOOLS = ("/var/mail", "/var/spool/mail")
# The folders in a home that Dovecot finds if no mail location is set.
AUTODETECTED = ("mdbox", "sdbox", "Maildir", "mail", "Mail")
ROOT = User("root", 0, 0, "/root")


@dataclass(frozen=True)
class MailFolder:
    """A folder with mail, with the owner and the mode that it needs on the storage."""

    path: str  # The path as it is configured.
    real: str  # The path with symbolic links resolved.
    what: str  # A description of its content, such as "mailboxes".
    owner: User
    mode: int = 0o700
    personal: bool = False  # True if the folder belongs to one system user.
    minor: bool = False  # True if mail can be delivered to the folder, but no user reads it through Dovecot.


@dataclass
class MailLocations:
    """The result of the search for mail folders."""

    # The mail folders that were found. No folder in this list is inside another.
    folders: list[MailFolder] = field(default_factory=list)
    people: list[User] = field(default_factory=list)  # The system users who can receive mail.
    # For each mail location that cannot be moved to the storage, the reason why.
    obstacles: list[Reason] = field(default_factory=list)
    unknown: Reason | None = None  # Why the list of folders may be incomplete, or None if the list is complete.
    listed: bool = True  # False if the users of a user database could not be listed.
    local_state: list[str] = field(default_factory=list)  # The folders with Dovecot's state that cannot be linked.
    # What a single server also protects, each with the user whose it is: mbox files and autodetected folders, which
    # cannot move, and the targets of users' links.
    staying: list[MailFolder] = field(default_factory=list)


def find_mail_folders(
    host: Host,
    mounts: Sequence[str],
    config: ConfigBlock | None,
    instances: Sequence[PostfixInstance],
    ask: Callable[[], UserListing],
) -> MailLocations:
    """Find the mail folders from the settings of Postfix and Dovecot.

    `ask` lists Dovecot's users. It is called only if the settings alone do not reveal all folders.
    """
    search = _FolderSearch(host, mounts, _virtual_mail_owner(host, config, instances))
    for instance in instances:
        search.add_postfix_folders(instance)
    if config is not None:
        search.add_dovecot_folders(config, ask)
    return search.result()


def personal_rule_files(host: Host, people: Sequence[User], mounts: Sequence[str]) -> list[str]:
    """Return the files in users' homes that redirect mail, such as .forward.

    These files cannot be replaced by symlinks to the storage, because the mail programs reject such links.
    """
    homes = [user.home for user in people if not any(is_below(host.real_path(user.home), mount) for mount in mounts)]
    paths = (f"{home}/{name}" for home in homes for name in (".forward", ".procmailrc", ".dovecot.sieve"))
    return [path for path in paths if os.path.lexists(host.path(path))]


class _FolderSearch:
    """Collects the mail folders that the settings of Postfix and Dovecot name, and the paths that cannot be moved."""

    def __init__(self, host: Host, mounts: Sequence[str], owner: User) -> None:
        self._host = host
        self._mounts = mounts
        self._owner = owner
        self._folders_by_path: dict[str, MailFolder] = {}  # The mail folders so far, by their configured paths.
        # Maps each path that cannot be moved to the storage to the reason. An entry is removed later if a parent folder
        # of its path is moved.
        self._unmovable: dict[str, Reason] = {}
        self._staying: list[MailFolder] = []
        self._unknown: Reason | None = None
        self._complete = True  # False if the users of a user database could not be listed.
        self._local_state: set[str] = set()  # The folders with Dovecot's state that cannot be linked.
        self._receivers: set[User] = set()  # The system users who can receive mail.
        self._system_users = [
            user for user in host.accounts if user.is_person and user.name not in ("vmail", owner.name)
        ]
        self._homes = {user.home for user in self._system_users} | {ROOT.home}
        # The folders above a home or a mount point must stay on the node.
        self._protected_parents = {
            str(parent) for path in (*self._homes, *mounts) for parent in PurePosixPath(path).parents
        }

    def result(self) -> MailLocations:
        """Return what was found, without the folders and obstacles that lie inside another folder that moves."""
        # The keys are real paths. Sorting puts each folder before those inside it.
        outermost: dict[str, MailFolder] = {}
        for folder in sorted(self._folders_by_path.values(), key=lambda candidate: (candidate.real, candidate.path)):
            outer = next((outermost[path] for path in _path_and_parents(folder.real) if path in outermost), None)
            if outer is None:
                outermost[folder.real] = folder
            elif outer.minor and not folder.minor:  # Users read mail in this folder, so also in the outer one.
                outermost[outer.real] = replace(outer, minor=False)
        moving = {*outermost, *self._mounts}
        obstacles = [
            why
            for path, why in self._unmovable.items()
            if moving.isdisjoint(_path_and_parents(self._host.real_path(path)))
        ]
        # Several paths can have the same reason, which is listed only once.
        distinct = list({repr(why): why for why in obstacles}.values())
        local = [path for path in self._local_state if moving.isdisjoint(_path_and_parents(self._host.real_path(path)))]
        people = sorted(self._receivers)
        folders = list(outermost.values())
        return MailLocations(folders, people, distinct, self._unknown, self._complete, sorted(local), self._staying)

    def add_postfix_folders(self, instance: PostfixInstance) -> None:
        base = instance.value("virtual_mailbox_base")
        # Skip virtual_mailbox_base if it is a system folder, which must stay on the node. The mail folders below it are
        # then found from Dovecot's settings.
        if base and not self._must_stay_on_node(fixed_prefix(base)):
            has_other_transport = instance.value("virtual_transport").partition(":")[0] != "virtual"
            self._add(
                fixed_prefix(base),
                MAILBOXES,
                self._owner,
                minor=has_other_transport or not instance.value("virtual_mailbox_maps"),
            )
        delivers_locally = instance.value("local_transport").startswith("local") and instance.services_running("local")
        handed_on = instance.value("mailbox_transport") or "dovecot" in instance.value("mailbox_command")
        if not delivers_locally or handed_on or not instance.value("mydestination"):
            return
        if box := instance.value("home_mailbox"):
            for user in (*self._system_users, ROOT):
                self._add_user_folder(PathTemplate(f"~/{box}", MAILBOXES, not box.endswith("/")), user, {}, minor=True)
        else:
            self._add(fixed_prefix(instance.value("mail_spool_directory")), INBOX, ROOT, minor=True)

    def add_dovecot_folders(self, config: ConfigBlock, ask: Callable[[], UserListing]) -> None:
        """Add the folders of each known user, those that all users share, and those that the user databases name."""
        common_templates = user_templates(config, {})
        databases = [UserDatabase(self._host, block) for block in config.walk("userdb")]
        listed = ask() if any(database.needs_listing for database in databases) else UserListing()
        self._complete = not listed.problem
        has_system_users = any(database.has_system_users for database in databases) or (
            any(block.get("driver", block.name) == "pam" for block in config.walk("passdb"))
            and any(fixed_prefix(path) == "/home" for database in databases for path in database.paths)
        )
        users = {user.name: (user, dict[str, str]()) for user in self._system_users if has_system_users}
        self._receivers = {user for user, _ in users.values() if self._has_home(user)}
        users |= {user.name: (user, fields) for user, fields in self._listed_users(config, listed)}
        unlisted = [
            database
            for database in databases
            if database.driver == "static" or (database.needs_listing and (listed.problem or not listed.fields))
        ]
        used: set[PathTemplate] = set()
        for user, fields in users.values():
            own_templates = (
                user_templates(config, fields)
                if any(key.startswith(OVERRIDE_PREFIXES) for key in fields)
                else common_templates
            )
            used.update(own_templates)
            for template in own_templates:
                self._add_user_folder(template, user, fields, general=template in common_templates)
        for template in common_templates:
            if self._has_mail_only_prefix(template.path) and (not template.is_file or "%" in template.path):
                self._add(
                    fixed_prefix(template.path),
                    template.what,
                    self._owner,
                    minor=bool(users) and not unlisted and template not in used,
                )
        for database in databases or [UserDatabase(self._host, ConfigBlock())]:
            has_found_all = self._add_userdb_folders(database, config, common_templates)
            if database in unlisted and not has_found_all and not (has_system_users and database.driver == "static"):
                self._unknown = database.why_folders_unknown(listed.problem)
        self._add_state_folders(config, [user.home for user, _ in users.values() if self._has_home(user)])

    def _add_state_folders(self, config: ConfigBlock, homes: Sequence[str]) -> None:
        for template, movable in state_folders(self._host, config):
            possible_homes = (*home_templates(self._host, config), *homes) if template.startswith("~") else [""]
            for home in possible_homes:
                path = home + template.removeprefix("~")
                if movable and home not in homes and self._has_mail_only_prefix(path):
                    if fixed_prefix(path) not in self._folders_by_path:
                        self._add(fixed_prefix(path), STATE, self._owner)
                elif fixed_prefix(path):
                    self._local_state.add(fixed_prefix(path))

    def _listed_users(self, config: ConfigBlock, listed: UserListing) -> Iterator[tuple[User, dict[str, str]]]:
        daemons = {user.name for user in self._host.accounts} - {user.name for user in self._system_users}
        for name, fields in listed.fields.items():
            if not (name in daemons and "system_groups_user" in fields):
                home = expand_variables(
                    fields.get("home") or fields.get("mail_home") or config.get("mail_home"), name, "", fields
                )
                uid, gid = (_int_or_default(fields.get(key, ""), getattr(self._owner, key)) for key in ("uid", "gid"))
                yield User(name, uid, gid, os.path.normpath(home) if home else ""), fields

    def _add_userdb_folders(self, database: UserDatabase, config: ConfigBlock, common: list[PathTemplate]) -> bool:
        """Add the mail folders that are named in the settings of one Dovecot user database.

        Return True if these folders hold the mail of all users in that database.
        """
        by_home = any(template.path.startswith("~") for template in common)
        if database.has_system_users or database.driver == "prefetch":
            return True
        paths = list(database.paths) if by_home or database.sets_mail else []
        if by_home and not database.sets_home and config.get("mail_home"):
            paths.append(config.get("mail_home"))
        for path in filter(self._has_mail_only_prefix, paths):
            self._add(fixed_prefix(path), MAILBOXES, self._owner)
        if (by_home or database.sets_mail) and not paths:
            return False
        return all(
            map(
                self._has_mail_only_prefix,
                [*paths, *(template.path for template in common if not template.path.startswith("~"))],
            )
        )

    def _add_user_folder(
        self, template: PathTemplate, user: User, fields: Mapping[str, str], minor: bool = False, general: bool = False
    ) -> None:
        path = expand_variables(template.path, user.name, user.home, fields)
        if not path.startswith("/"):
            if path.startswith("%"):
                self._unknown = reason("folder.unclear", path=template.path, remedy=reason("folder.make_absolute"))
            return
        path = os.path.normpath(fixed_prefix(path))
        if general and self._has_mail_only_prefix(template.path):
            top = fixed_prefix(template.path)
        elif user.home in self._homes and is_below(path, user.home):
            self._add_folder_in_home(template, path, user, minor)
            return
        else:
            top = self._common_parent(user.home if user.home and is_below(path, user.home) else path, path, user)
        if not template.is_file or top != path:
            self._add(top, template.what, user if self._owner == ROOT else self._owner)
        if template.is_file:
            self._add_staying(path, template.what, user)
            self._unmovable[path] = reason("folder.mbox_file", path=path, remedy=reason("folder.move_mbox"))
        elif top in self._folders_by_path and not is_below(self._host.real_path(path), self._folders_by_path[top].real):
            self._add_link_target(path, template.what, user)

    def _add_folder_in_home(self, template: PathTemplate, path: str, user: User, minor: bool) -> None:
        if self._is_on_storage(self._host.real_path(user.home)):
            return
        if not self._host.status(user.home):
            return  # No mail can be delivered to a home that does not exist.
        if template.is_file:
            self._add_staying(path, template.what, user)
            self._unmovable[path] = reason(
                "folder.mbox_in_home", path=template.path, remedy=reason("folder.convert_mbox")
            )
        elif path == user.home:
            for name in (*AUTODETECTED, "cur", "mailboxes"):
                if os.path.lexists(self._host.path(f"{path}/{name}")):
                    self._add_autodetected_folder(f"{path}/{name}", user)
        elif is_below(self._host.real_path(path), self._host.real_path(user.home)) or self._is_on_storage(
            self._host.real_path(path)
        ):
            self._add(path, template.what, user, minor=minor, personal=True)
        else:
            self._add_link_target(path, template.what, user)

    def _add_autodetected_folder(self, path: str, user: User) -> None:
        """Handle a mail folder in a user's home that Dovecot would find by autodetection.

        The folder is added only if the settings also name it, or if it is already on the storage. Otherwise it is
        recorded as unmovable, because Dovecot on the second server, which has no mail yet, would not detect the folder.
        """
        if path in self._folders_by_path or self._is_on_storage(self._host.real_path(path)):
            self._add(path, MAILBOXES, user, personal=True)
        else:
            name = PurePosixPath(path).name
            if name in AUTODETECTED:
                self._add_staying(path, MAILBOXES, user)
            self._unmovable[path] = reason("folder.not_configured", name=name, remedy=reason("folder.set_location"))

    def _add_staying(self, path: str, what: str, user: User) -> None:
        real = self._host.real_path(path)
        if real not in self._homes and not self._must_stay_on_node(real):
            self._staying.append(MailFolder(path, real, what, user, personal=True))

    def _add_link_target(self, path: str, what: str, user: User) -> None:
        """Add the folder that a user's symlink points to, but only if the user owns that folder.

        Otherwise a user could create a link that makes hamail move another user's folder.
        """
        status = self._host.status(path)
        if status and status.st_uid == user.uid:
            self._add(path, what, user)
            self._add_staying(path, what, user)
        else:
            why = reason(
                "folder.foreign_link",
                path=path,
                target=self._host.real_path(path),
                user=user.name,
                remedy=reason("folder.correct_link"),
            )
            self._unmovable[path] = why

    def _common_parent(self, home: str, path: str, user: User) -> str:
        """Return the common parent of this user's and other users' mail, such as /var/vmail for /var/vmail/anna."""
        names = {user.name.lower(), *user.name.lower().split("@")}
        names |= {name[:1] for name in names}
        steps = [step for step in reversed(_path_and_parents(path)) if not self._must_stay_on_node(step)] or [path]
        for step, inner in pairwise(steps):
            name = PurePosixPath(inner).name.lower()
            if name in names or is_below(inner, home):
                return step
        return steps[-1]

    def _add(self, path: str, what: str, owner: User, minor: bool = False, personal: bool = False) -> None:
        if path in self._folders_by_path and (minor or not self._folders_by_path[path].minor):
            return
        real = self._host.real_path(path)
        mode = 0o700
        if self._must_stay_on_node(real) or (personal and real in self._homes):
            self._unmovable[path] = reason("folder.must_stay", path=real, remedy=reason("folder.use_own"))
            return
        if path in SPOOLS:
            owner = ROOT._replace(gid=(self._host.account("mail") or ROOT).gid)
            mode = 0o2775
        elif not personal and (owner == ROOT or owner.home in self._homes):
            # Users with different uids share this folder, so root owns it and everyone may enter it.
            owner = ROOT
            mode = 0o755
        what = f"{what} of {owner.name}" if personal else what
        self._folders_by_path[path] = MailFolder(path, real, what, owner, mode, personal, minor)

    def _has_mail_only_prefix(self, path: str) -> bool:
        """True if the part of the path before its first variable is a folder that holds nothing but mail."""
        return bool(fixed_prefix(path)) and not self._must_stay_on_node(fixed_prefix(path))

    def _must_stay_on_node(self, folder: str) -> bool:
        return not self._is_on_storage(folder) and (
            folder in self._protected_parents or bool(SYSTEM_FOLDERS.fullmatch(folder))
        )

    def _has_home(self, user: User) -> bool:
        return self._is_on_storage(self._host.real_path(user.home)) or self._host.status(user.home) is not None

    def _is_on_storage(self, path: str) -> bool:
        return any(is_below(path, mount) for mount in self._mounts)


def _virtual_mail_owner(host: Host, config: ConfigBlock | None, instances: Sequence[PostfixInstance]) -> User:
    """Return the account that owns the mail of virtual users, or root if no setting names one."""
    answers = " ".join(UserDatabase(host, block).answer for block in config.walk("userdb")) if config else ""
    names = [
        from_field or from_query
        for from_field, from_query in re.findall(r"(?i)\buid(?::default)?=(\w+)|(\w+)'? as uid", answers)
    ]
    names += [config.get("mail_uid")] if config else []
    names += [instance.value("virtual_uid_maps").removeprefix("static:") for instance in instances]
    for name in names:
        if account := host.account(name):
            return account
        if name.isdigit():
            return User(name, int(name), int(name), "")
    return ROOT


def _int_or_default(value: str, default: int) -> int:
    return int(value) if value.isdigit() else default


def _path_and_parents(path: str) -> list[str]:
    return [path, *map(str, PurePosixPath(path).parents)]
