"""Finds Dovecot's users and the paths of their mail. This is the one interpreter of the settings that decide them.

`general_settings`, `with_user_fields` and `namespace_blocks` apply the overrides in Dovecot's order, and `storage_of`
reads the result. `user_templates` does so for all protocols, because init must move all mail to the storage.
`mailboxes.users` does so for doveadm, through which backups and the far copy open a mailbox.
"""

import re
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from hamail.core.model.reason import Reason, reason
from hamail.services import dovecot_commands
from hamail.services.dovecot.settings import ConfigBlock
from hamail.system.host import Host
from hamail.system.programs import ProgramError, read_head

USERS_AT_ONCE = 200
NO_SUCH_USER = 67  # doveadm's exit code for an unknown user.
PLAIN_NAME = re.compile(r"[^-*?][^*?]*")  # doveadm would take any other user name for an option or a pattern.
# The descriptions of what a path holds, for messages.
MAILBOXES = "mailboxes"
INBOX = "inboxes"
INDEXES = "mailbox indexes"
PRIVATE_INDEXES = "mail_index_private_path"
# The additional places where Dovecot stores mail data. Each row is (option of mail_location, equivalent setting in
# Dovecot 2.4, description of the data).
EXTRA_PATH_SETTINGS = (
    ("INBOX", "mail_inbox_path", INBOX),
    ("CONTROL", "mail_control_path", "UID lists"),
    ("INDEX", "mail_index_path", INDEXES),
    ("INDEXPVT", PRIVATE_INDEXES, "flags of shared mailboxes"),
    ("ALT", "mail_alt_path", "older mail"),
)
# The mailbox formats whose index can be rebuilt. dbox is not listed, because it stores message flags only in the index.
INDEX_IS_CACHE = ("maildir", "mbox")
WITHOUT_FILES = ("virtual", "imapc", "pop3c")  # The mailbox formats that store no mail of their own.
# The spellings of the user's home at the start of a path, such as ~, %h or %{home}.
_HOME = re.compile(r"^(~|%L?h|%L?\{home[^}]*\}|%\{userdb:home\})(?=/|$)")
# PLACES and NAMING each map an option of Dovecot 2.3's mail_location to the setting that has replaced it in 2.4.
# In "maildir:~/Maildir:INDEX=/var/index:UTF-8", the options are INDEX and UTF-8. The key "" stands for the main path.
PLACES = {option: key for option, key, _ in EXTRA_PATH_SETTINGS if option != "INDEXPVT"} | {"": "mail_path"}
NAMING = {
    "LAYOUT": "mailbox_list_layout",
    "DIRNAME": "mailbox_directory_name",
    "FULLDIRNAME": "mailbox_directory_name",
    "MAILBOXDIR": "mailbox_root_directory_name",
    "UTF-8": "mailbox_list_utf8",
}
_STORAGE_OPTIONS = PLACES | NAMING | {"INDEXPVT": PRIVATE_INDEXES}
# A userdb field that overrides a setting of a namespace, such as "namespace/inbox/location".
_NAMESPACE_FIELD = re.compile(r"namespace/(?P<name>[^/]+)/(?P<key>\w+)")


class PathTemplate(NamedTuple):
    """A path that may contain variables. The user's home is always written as `~`."""

    path: str
    what: str
    is_file: bool = False


class MailRoot(NamedTuple):
    """The folder at the start of a mail path, before the first variable. `path` is "" if the folder is unknown.

    `by_home` is True if the mail is in each user's home. `path` then comes from the `mail_home` setting, which the user
    database can override.
    """

    path: str
    by_home: bool = False


def mail_roots(settings: Mapping[str, str]) -> tuple[MailRoot, ...]:
    """Return the folders that hold mail according to the settings alone, without looking up any user."""
    home = MailRoot(fixed_prefix(settings.get("mail_home", "")), by_home=True)
    roots = [
        MailRoot(fixed_prefix(template.path)) if fixed_prefix(template.path) else home
        for template in path_templates(settings)
    ]
    return tuple(dict.fromkeys(roots or [home]))


def storage_of(settings: Mapping[str, str]) -> dict[str, str]:
    """Return the format, the paths and the naming of folders by their names in Dovecot 2.4. An unset one is ""."""
    driver, main, options = parse_mail_location(settings.get("mail_location", ""))
    given = {}
    for option in options:
        name, sign, value = option.partition("=")
        given[name] = value if sign else "yes"
    # Begin with the settings of 2.4. An option in mail_location then overrides the setting that it stands for.
    storage = {key: settings.get(key, "") for key in _STORAGE_OPTIONS.values()}
    storage |= {key: given[option] for option, key in _STORAGE_OPTIONS.items() if option and given.get(option)}
    storage["mail_driver"] = settings.get("mail_driver") or driver
    storage["mail_path"] = storage["mail_path"] or main
    return storage


def path_templates(settings: Mapping[str, str]) -> list[PathTemplate]:
    """Return every configured path that holds either mail or other data that Dovecot cannot rebuild."""
    storage = storage_of(settings)
    driver = storage["mail_driver"]
    if driver in WITHOUT_FILES:
        return []
    templates = [make_template(storage["mail_path"], MAILBOXES)] if storage["mail_path"] else []
    for _, key, what in EXTRA_PATH_SETTINGS:
        path = storage[key]
        if path.startswith(("/", "~", "%")) and not (what == INDEXES and driver in INDEX_IS_CACHE):
            templates.append(make_template(path, what, is_file=what == INBOX and driver == "mbox"))
    if path := settings.get("mail_attachment_dir") or settings.get("mail_ext_attachment_path", ""):
        templates.append(make_template(path, "attachments"))
    return templates


def make_template(path: str, what: str, is_file: bool = False) -> PathTemplate:
    path = _HOME.sub("~", path)
    return PathTemplate(path if path.startswith(("/", "~", "%")) else f"~/{path}", what, is_file)


def parse_mail_location(text: str) -> tuple[str, str, list[str]]:
    """Split a `mail_location` into driver, path and options. The driver is "" if none is named."""
    parts = re.split(r":(?![^{]*\})", text)  # A colon inside a variable, as in %{userdb:home}, separates nothing.
    driver = parts.pop(0) if len(parts) > 1 and parts[0].isalnum() else ""
    return driver.lower(), parts[0], parts[1:]


def fixed_prefix(path: str) -> str:
    """Return the folder above the first variable in the path, or "" if the path is not absolute."""
    if not path.startswith("/"):
        return ""
    start, variable, _ = path.partition("%")
    return (start.rpartition("/")[0] if variable else start).rstrip("/") or "/"


def expand_variables(path: str, user: str, home: str, fields: Mapping[str, str]) -> str:
    """Expand Dovecot's common variables, such as %u, in a path. Rarer ones, such as hashes, stay unchanged."""
    name, _, domain = user.partition("@")
    known = {"u": user, "user": user, "n": name, "username": name, "user|username": name}
    known |= {"d": domain, "domain": domain, "user|domain": domain}
    known |= {f"userdb:{key}": value for key, value in fields.items()}

    def value(match: re.Match[str]) -> str:
        lowercase_flag, variable = match.groups()
        key = variable.strip("{}").replace(" ", "")
        replacement = known.get(key.replace("|lower", ""))
        if replacement is None:
            return match[0]
        return replacement.lower() if lowercase_flag or "|lower" in key else replacement

    path = re.sub(r"%(L?)([und]|\{[^}]*\})", value, path)
    return home + path[1:] if path.startswith("~") and home else path


@dataclass
class UserListing:
    """The fields that the user database returns for each user. `problem` explains why some users may be missing."""

    fields: dict[str, dict[str, str]] = field(default_factory=dict)
    problem: str = ""


def list_users(host: Host, config_path: str, limit_s: float = float("inf"), more: Iterable[str] = ()) -> UserListing:
    """Ask the running Dovecot for its users and their userdb fields. `more` names users that its list may lack.

    The users at the end of Dovecot's list are usually the newest, so they are looked up first in case time runs out.
    """
    listing = UserListing()
    end = time.monotonic() + limit_s
    command = dovecot_commands.doveadm(config_path, *dovecot_commands.LIST_USERS)
    try:
        try:
            listed = host.ask(*command)
        # Listing failed for one user database. The retry below ignores that error, to list the remaining databases.
        except ProgramError as error:
            listing.problem = str(error)
            if time.monotonic() > end:
                return listing
            listed = host.ask(*command, codes=range(256))
        names = [name for name in dict.fromkeys([*listed.splitlines()[::-1], *more]) if PLAIN_NAME.fullmatch(name)]
        for first in range(0, len(names), USERS_AT_ONCE):
            if first and time.monotonic() > end:
                return UserListing(listing.fields, f"there was time for {first} of {len(names)} users only")
            listing.fields |= look_up_users(host, config_path, names[first : first + USERS_AT_ONCE])
    except ProgramError as error:
        listing.problem = str(error)
    return listing


def look_up_users(host: Host, config_path: str, names: Sequence[str]) -> dict[str, dict[str, str]]:
    """Return the userdb fields of those users that exist. Raises ProgramError."""
    output = host.ask(*dovecot_commands.doveadm(config_path, "user", "-u", *names), codes=(0, NO_SUCH_USER))
    users = re.findall(r"(?m)^userdb: (.*)\n((?:  .*\n)*)", output)
    return {name: dict(re.findall(r"(?m)^  (\S+?) *: (.*)$", lines)) for name, lines in users}


# The code below finds the mail paths that Dovecot's configuration names in namespaces, Sieve and user databases.

# The settings of a userdb that show which fields it returns.
_RESULT_SETTINGS = re.compile(
    r"(default|override)_fields|((userdb_)?sql_)?query|(uid|gid|home|mail_\w*path)(:default)?"
)
OVERRIDE_PREFIXES = ("mail", "sieve", "namespace/")
_AUTODETECTED_LOCATIONS = [(driver, "") for driver in ("", "auto", "maildir", "mbox", "sdbox", "mdbox")]
SIEVE = "Sieve scripts"
# Matches the owner variables, such as %%u, that mark a path as belonging to a shared namespace. Such paths are skipped,
# because the same mailboxes are also found through their owner's own mail path.
_OWNER_VARIABLE = re.compile(r"%%|%\{owner_")


class UserDatabase:
    """The facts that can be read from the settings of a userdb, without looking up a user."""

    def __init__(self, host: Host, block: ConfigBlock) -> None:
        self.driver = block.get("driver", block.name)
        values = [(key, value) for inner in block.walk() for key, value in inner.values.items()]
        answer = [f"{key}={value}" for key, value in values if _RESULT_SETTINGS.fullmatch(key)]
        if self.driver == "static":
            answer.append(block.get("args"))
        elif self.driver in ("sql", "ldap") and block.get("args"):
            content = re.sub(r"\\\s*\n", " ", read_head(host.path(block.get("args"))))
            answer += re.findall(r"(?m)^\s*user_(?:query|attrs)\s*=(.*)$", content)[-1:] or ["home"]
        # The text that shows which fields the userdb returns. Of an SQL query, only the part before FROM counts.
        self.answer = " ".join(re.split(r"(?i)\sfrom\s", part)[0] for part in answer)
        # Remove strings that the SQL query appends to a column, such as '/Maildir' in CONCAT(home, '/Maildir'). They
        # would otherwise be mistaken for absolute paths.
        whole = re.sub(r"(?i)(concat\s*\([^,()]*),(?:[^()]|\([^()]*\))*|\|\|\s*'[^']*'", r"\1", self.answer)
        self.paths = re.findall(r"""[=:'"](/\w(?:%\{[^}]*\}|[^\s'",:;])*)""", whole)
        opaque = self.driver not in ("", "static", "passwd", "sql", "ldap") or bool(
            re.search(r"\s\*(\s|$)", self.answer)
        )
        self.sets_home = opaque or bool(re.search(r"(?<![/{])\bhome\b", self.answer))
        self.sets_mail = bool(re.search(r"(?<![/{])(?<!id=)\bmail(_path)?\b", self.answer))
        self.has_system_users = self.driver == "passwd" and not (self.sets_home or self.sets_mail)
        self.needs_listing = not self.has_system_users and self.driver not in ("", "static", "prefetch")

    def why_folders_unknown(self, problem: str) -> Reason:
        if self.driver == "static":
            return reason("folder.no_common_home", remedy=reason("folder.use_common"))
        return reason("folder.users_unlisted", driver=self.driver, detail=problem, remedy=reason("folder.list_users"))


def _blocks_for(config: ConfigBlock, protocol: str) -> list[ConfigBlock]:
    """Return the `protocol` blocks that apply to a protocol. One that is named "!smtp" applies to all others."""

    def applies(name: str) -> bool:
        return name == protocol or (name.startswith("!") and name != f"!{protocol}")

    return [block for block in config.child_blocks("protocol") if protocol and applies(block.name)]


def general_settings(config: ConfigBlock, protocol: str) -> dict[str, str]:
    """Return the settings that a protocol has for all users. With "", no `protocol` block applies."""
    settings = config.global_settings() | next(config.walk("plugin"), ConfigBlock()).values
    for block in _blocks_for(config, protocol):
        settings |= block.values
    return settings


def with_user_fields(config: ConfigBlock, settings: Mapping[str, str], fields: Mapping[str, str]) -> dict[str, str]:
    """Override settings with the fields from the user database. Each version ignores the other's names for paths."""
    own = {key.removeprefix("plugin/"): value for key, value in fields.items()}
    location = own.pop("mail_location", "")
    location = own.pop("mail", "") or location
    if not config.is_2_4_or_later:
        own = {key: value for key, value in own.items() if key not in ("mail_driver", *_STORAGE_OPTIONS.values())}
        if location:
            own["mail_location"] = location
    return {**settings, **own}


def namespace_blocks(config: ConfigBlock, protocol: str, fields: Mapping[str, str]) -> list[ConfigBlock]:
    """Return the enabled namespaces, with the overrides of the protocol and of the user database."""
    by_name: dict[str, dict[str, str]] = {}
    for parent in (config, *_blocks_for(config, protocol)):
        for block in parent.child_blocks("namespace"):
            by_name.setdefault(block.name, {}).update(block.values)
    for key, value in fields.items():
        if override := _NAMESPACE_FIELD.fullmatch(key):
            by_name.setdefault(override["name"], {})[override["key"]] = value
    blocks = [ConfigBlock("namespace", name, values) for name, values in by_name.items()]
    return [block for block in blocks if block.get("disabled") != "yes"]


def namespace_settings(settings: Mapping[str, str], namespace: ConfigBlock) -> dict[str, str]:
    merged = {**settings, **namespace.values}
    if location := namespace.get("location"):
        merged["mail_location"] = location
    return merged


def _templates_for(config: ConfigBlock, protocol: str, fields: Mapping[str, str]) -> Iterator[PathTemplate]:
    settings = with_user_fields(config, general_settings(config, protocol), fields)
    namespaces = namespace_blocks(config, protocol, fields)
    if not any(block.get("inbox") == "yes" for block in namespaces):
        namespaces.append(ConfigBlock())
    for block in namespaces:
        merged = namespace_settings(settings, block)
        yield from path_templates(merged)
        is_autodetected = merged.get("mail_location", "").partition(":")[::2] in _AUTODETECTED_LOCATIONS
        if is_autodetected and not merged.get("mail_path"):
            yield PathTemplate("~", MAILBOXES)


def user_templates(config: ConfigBlock, fields: Mapping[str, str]) -> list[PathTemplate]:
    """Return the mail paths that any protocol has for a user for whom the user database returns `fields`."""
    templates = list(_templates_for(config, "", fields))
    for block in config.child_blocks("protocol"):
        if path_templates(block.values) or block.child_blocks("namespace"):
            templates += _templates_for(config, block.name, fields)
    templates += [
        make_template(block.get("path"), "attachments")
        for block in config.walk("mail_ext_attachment")
        if block.get("path")
    ]
    templates += sieve_templates(config, fields)
    return [template for template in dict.fromkeys(templates) if not _OWNER_VARIABLE.search(template.path)]


def sieve_templates(config: ConfigBlock, fields: Mapping[str, str]) -> Iterable[PathTemplate]:
    """Return the paths of the users' own Sieve scripts. Global scripts count as configuration and are left out."""
    lists = " ".join(block.get(key) for block in config.walk() for key in ("mail_plugins", "protocols"))
    list_blocks = config.walk("mail_plugins", "protocols")  # Dovecot 2.4 may print these lists as blocks.
    if "sieve" not in lists and not any(block.get("sieve") == "yes" for block in list_blocks):
        return []
    if config.is_2_4_or_later:
        scripts = [block for block in config.walk("sieve_script") if block.get("type", "personal") == "personal"]
        paths = [block.get("path", "~/sieve") for block in scripts if block.get("driver", "file") == "file"] or [
            "~/sieve"
        ]
    else:
        plugin = next(config.walk("plugin"), ConfigBlock()).values | dict(fields)
        script, folder = (plugin.get(key, "").removeprefix("file:").partition(";")[0] for key in ("sieve", "sieve_dir"))
        # `sieve` names the folder if it also names the active script. `sieve_dir` always names a folder.
        is_script = script.endswith(".sieve") and "active=" not in plugin.get("sieve", "")
        if is_script and not _is_per_user_path(script):
            script = ""
        paths = [path for path in (script, folder) if path and ":" not in path] or ["~/sieve"]
    return [make_template(path, SIEVE) for path in paths]


def _is_per_user_path(path: str) -> bool:
    return path.startswith("/") and "%" in path


def home_templates(host: Host, config: ConfigBlock) -> list[str]:
    """Return the paths in Dovecot's settings that may be the users' homes."""
    paths = (path for block in config.walk("userdb") for path in UserDatabase(host, block).paths)
    return [path for path in (config.get("mail_home"), *paths) if "%" in path]


def mailbox_owners(host: Host, config: ConfigBlock, marks: Sequence[str]) -> Iterator[str]:
    """Yield the user names that the paths of existing mailboxes show. A mailbox has a file that `marks` names."""
    for template in (template for template in user_templates(config, {}) if template.what == MAILBOXES):
        possible_homes = home_templates(host, config) if template.path.startswith("~") else [""]
        for home in possible_homes:
            path = expand_variables(home + template.path.removeprefix("~"), "<n>@<d>", "", {}).replace("<n>@<d>", "<n>")
            if not path.startswith("/") or "%" in path or path.count("<n>") != 1 or path.count("<d>") > 1:
                continue
            path = dovecot_commands.installation().on_machine(path)
            # No user or domain begins with a dot, but hamail's own folders in a mount point do.
            pattern = re.sub("<([nd])>", r"(?P<\1>[^./][^/]*)", re.escape(path.rstrip("/")))
            for folder in Path("/").glob(re.sub("<[nd]>", "*", path).strip("/")):
                if (match := re.fullmatch(pattern, str(folder))) and any((folder / mark).exists() for mark in marks):
                    yield "@".join(filter(None, (match["n"], match.groupdict().get("d"))))


# The code below finds the state that Dovecot writes outside the mailboxes. Caches, such as separate Maildir indexes,
# full-text indexes and VOLATILEDIR, are left out, because Dovecot rebuilds them.

STATE = "Dovecot's dictionaries and flags"
_DICTIONARY_SETTING = re.compile(r"(acl_shared|mail_attribute|last_login|quota_clone|notify_status)_dict|quota\d*")


def state_folders(host: Host, config: ConfigBlock) -> Iterator[tuple[str, bool]]:
    """Yield the template of each folder with such state, and whether it may be replaced by a link.

    A file cannot be linked, because Dovecot replaces it with each change. The folder of an SQLite database is not
    linked, because other programs may need it on the spare.
    """
    files = [(block.get("path") or block.get("file_path"), True) for block in config.walk("dict")]
    for kinds, key, value in config.all_settings():
        if kinds == ("dict",) or _DICTIONARY_SETTING.fullmatch(key):
            files += [(path, True) for path in re.findall(r"(?:^|:)file:((?:[^:{]|\{[^}]*\})+)", value)]
            files += [(f"{path}key", True) for path in re.findall(r"fs:posix:prefix=([^:]+)", value)]
            for path in re.findall(r"^sqlite:(/.*)", value):
                files += [(db, False) for db in re.findall(r"(?m)^\s*connect\s*=\s*(\S+)", read_head(host.path(path)))]
        elif "dict" in kinds and key == "sqlite_path":
            files.append((value, False))
        elif key in ("location", "mail_index_private_path"):  # Each user's own flags in other users' mailboxes.
            index_folders = re.findall(r":INDEXPVT=([^:]+)", value) if key == "location" else [value]
            files += [(f"{path}/index", True) for path in index_folders]
        elif key == "sieve" or ("sieve_script" in kinds and key == "active_path"):
            files += [(path, True) for path in re.findall(r"(?:;active=|^)(/[^;]*%[^;]*)$", value) if ".sieve" in path]
    for path, movable in files:
        if path.startswith(("/", "~", "%")):
            yield str(PurePosixPath(make_template(path, STATE).path).parent), movable
