"""Works out from Dovecot's settings and user database where each user's mail is, and how it is stored."""

import glob
import os
import re
from collections import Counter
from collections.abc import Callable, Mapping
from functools import cache
from pathlib import Path
from typing import NamedTuple, TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from hamail.services import dovecot_commands
from hamail.services.dovecot import mailbox_paths as paths
from hamail.services.dovecot.mailbox_paths import NAMING, PLACES
from hamail.services.dovecot.settings import ConfigBlock, read_settings
from hamail.system import programs
from hamail.system.errors import SetupError
from hamail.system.host import Host
from hamail.system.real_paths import real_path

LOOKUP_S = 300  # The time limit for each question to Dovecot.
PROTOCOL = "doveadm"  # A user's mail is described as this program opens it.
Fields: TypeAlias = Mapping[str, str]  # Settings by name, such as those that the user database returns for a user.
# These two keys of `User.settings` name the folder of external attachments, and the file with folders' metadata.
ATTACHMENTS = "mail_ext_attachment_path"
ATTRIBUTES = "attributes"
INBOX_PATH = "mail_inbox_path"
# A User with this setting stands for the public namespace with that prefix, as seen through a real user's account.
PUBLIC = "public_prefix"
NO_HOME = "/nonexistent"
ESCAPE = "mailbox_list_storage_escape_char"
# Up to this many different paths with rare variables are expanded for many users at once. If there are more, the paths
# are taken to differ from user to user.
SHARED_TEMPLATES_MAX = 20
# Any variable other than those for the user's name and domain, such as a hash.
_RARE_VARIABLE = re.compile(r"%(?!L?[und]|\{(user|username|domain)\})")
_OWNER_VARIABLE = re.compile(r"%%|%\{owner_|\$(user|domain)")  # Such a namespace shows other users' mail.
_PREFIX_VARIABLE = re.compile(r"%|\$(?:user|domain)")  # Dovecot 2.4 writes a shared prefix as "Shared/$user/".
# A variable in any form, such as %u, %%d, %2Mu or %{user}.
_ANY_VARIABLE = re.compile(r"%+[-.\dA-Z]*(\{[^}]*\}|[a-z])")
# The names of the mail_crypt settings that may hold a password or a key.
_CRYPT_SECRET = re.compile(r"(mail_)?crypt_\w*(password|curve|private_key\d*)|crypt_global_private_key/.*")
# The userdb fields that decide where the mail is, and those that may hold a secret.
_PLACE_FIELD = re.compile(r"(plugin/)?(home|mail|sieve|namespace/).*")
_SECRET_FIELD = re.compile(r".*(password|secret|private_key|token).*")
# The folders that Dovecot looks for in a home if no path is set, each with its format.
USUAL_FOLDERS = {"mdbox": "mdbox", "sdbox": "sdbox", "Maildir": "maildir", "mail": "mbox", "Mail": "mbox"}
DRIVER_ALIASES = {"dbox": "sdbox", "": "maildir", "auto": "maildir"}


class User(Struct, frozen=True, kw_only=True):
    """What Dovecot needs to read a user's mail without the user database."""

    uid: int
    gid: int
    home: str
    paths: list[str]  # The real paths of the user's mail, indexes and Sieve scripts.
    # The namespaces with the user's own mail, the inbox's first. The settings have their names from Dovecot 2.4, so
    # that either version can read the backup, and their paths have no variables or symbolic links.
    namespaces: list[dict[str, str]] = []
    ignored: list[str] = []  # The prefixes of the folders that are not the user's own, such as virtual ones.
    keys: list[str] = []  # The real paths of the key files that decrypt the mail.
    settings: dict[str, str] = {}  # What applies to all namespaces, such as the path of the attachments.
    # The namespaces whose folders belong to no user, described like `namespaces`. Their prefixes are in `ignored`.
    public: list[dict[str, str]] = []
    shared: list[str] = []  # Glob patterns for the paths in which shared namespaces look for other users' mail.
    # The real paths of what else Dovecot keeps for the user, such as the indexes of virtual folders and expunged mail.
    side_paths: list[str] = []
    fields: dict[str, str] = {}  # Those from the user database that decide where the mail is. They have no secret.
    is_suspended: bool = False  # True if Dovecot cannot look the account up. See `stand_in`.

    @property
    def has_sdbox(self) -> bool:
        return any(space["mail_driver"] == "sdbox" for space in self.namespaces)

    @property
    def has_dbox(self) -> bool:
        return any(space["mail_driver"].endswith("dbox") for space in self.namespaces)

    def owns(self, folder: str) -> bool:
        """True if the folder with this name holds the user's own mail, unlike a virtual, shared or public one."""
        path = folder + self.namespaces[0].get("separator", "/")
        if PUBLIC in self.settings:
            return path.startswith(self.settings[PUBLIC])
        # The inbox is tested by its name, because its `path` "INBOX." may be in `ignored`. That prefix is ignored if it
        # only gives each folder a second name.
        return folder == "INBOX" or not path.startswith(tuple(self.ignored))

    def folder_patterns(self, *, with_top_folders: bool = False) -> list[str]:
        """Return the patterns with which doveadm finds the user's own folders.

        Each namespace needs its own pattern, because "*" matches only within one. A caller that gives doveadm one
        pattern at a time also needs each namespace's top folder by its name, which `with_top_folders` adds.
        """
        patterns = []
        if PUBLIC not in self.settings:
            patterns += ["*"] if with_top_folders else ["*", "INBOX"]
        for space in self.namespaces:
            if prefix := space.get("prefix"):
                if with_top_folders:
                    patterns.append(prefix.removesuffix(space["separator"]))
                patterns.append(f"{prefix}*")
        return patterns


def mail_places(user: User) -> list[Path]:
    """Return the folders and mbox files that hold the user's mail, the inbox's namespace first."""
    places = []
    for space in user.namespaces:
        places += [Path(space[key]) for key in ("mail_path", "mail_inbox_path") if key in space]
    return places


def with_paths(user: User, moved: Callable[[str], str]) -> User:
    """Return the user with each real path replaced by what `moved` makes of it."""
    keys = {*PLACES.values(), ATTACHMENTS, ATTRIBUTES}

    def settings_moved(settings: Fields) -> dict[str, str]:
        return {key: moved(value) if key in keys else value for key, value in settings.items()}

    return replace(
        user,
        home=moved(user.home),
        paths=list(map(moved, user.paths)),
        side_paths=list(map(moved, user.side_paths)),
        keys=list(map(moved, user.keys)),
        namespaces=list(map(settings_moved, user.namespaces)),
        public=list(map(settings_moved, user.public)),
        settings=settings_moved(user.settings),
    )


class PublicFolders(Struct, frozen=True, kw_only=True):
    """A public namespace, or a shared one with a fixed path."""

    owner: User  # It has this as its only namespace, so the folders can be read like a user's mail.
    reader: str  # A user to whom the running Dovecot shows these folders, as far as their ACLs allow.

    @property
    def prefix(self) -> str:
        return self.owner.namespaces[0].get("prefix", "")


def public_folders(users: Mapping[str, User]) -> dict[str, PublicFolders]:
    """Return the public namespaces that exist on disk, by a name such as "Public/".

    If users see different folders under one prefix, such as one for each domain, the name is "Public/ in PATH".
    """
    by_path: dict[str, PublicFolders] = {}
    own_paths = {space["mail_path"] for user in users.values() for space in user.namespaces}
    for name, user in sorted(users.items()):
        for space in user.public:
            path = space["mail_path"]
            if path not in by_path and path not in own_paths and os.path.lexists(path):
                by_path[path] = PublicFolders(owner=_as_owner(user, space), reader=name)
    uses = Counter(folders.prefix for folders in by_path.values())
    by_name = {}
    for path, folders in by_path.items():
        is_plain = folders.prefix and uses[folders.prefix] == 1 and folders.prefix not in users
        by_name[folders.prefix if is_plain else f"{folders.prefix} in {path}".strip()] = folders
    return by_name


def _as_owner(reader: User, space: dict[str, str]) -> User:
    """Return a User that reads a public namespace as the owner of its folder, who can read all that is in it.

    If the folder belongs to root, the ids of `reader` are used instead.
    """
    folder = os.lstat(space["mail_path"])
    return User(
        uid=folder.st_uid or reader.uid,
        gid=folder.st_gid or reader.gid,
        home=NO_HOME,
        paths=_outermost({space[key] for key in space.keys() & PLACES.values()}),
        namespaces=[space],
        keys=reader.keys,
        settings={key: value for key, value in reader.settings.items() if key != ATTRIBUTES},
    )


def printable(path: str) -> str:
    """Return the path with escapes for the bytes that are not UTF-8."""
    return os.fsencode(path).decode(errors="backslashreplace")


def _ask(*words: str, codes: range | tuple[int, ...] = (0,)) -> str:
    return dovecot_commands.run(words, LOOKUP_S).check(codes).stdout


def _real_path(path: str) -> str:
    """Resolve links and mail folders, and escape the bytes that are not UTF-8, which a backup's manifest cannot hold.

    Mail behind a link to such a name is in the snapshot, but has no user.
    """
    return printable(real_path(dovecot_commands.installation().on_machine(path)))


@cache
def _id_of(database: str, name: str, _root: Path) -> int:
    """Return the ID of a name in "passwd" or "group", or 0. `_root` keeps the answers of installations apart."""
    if name.isdecimal() or not name:
        return int(name or 0)
    entry = _ask(*dovecot_commands.installation().command("getent", database, name), codes=range(256))
    return int(entry.split(":")[2]) if entry else 0


class Namespaces(NamedTuple):
    """A user's namespaces, sorted by whose mail they hold. `User` explains `public` and `shared`."""

    own: list[dict[str, str]]  # Those that hold the user's own mail, the inbox's first.
    ignored: list[str]  # The prefixes of all other folders.
    public: list[dict[str, str]]
    shared: list[str]
    side: list[str]  # The paths of all other namespaces that may be the user's alone. They still have variables.


class Dovecot:
    """One Dovecot of the group. Its methods raise ProgramError if it does not answer."""

    def __init__(self, file: str) -> None:
        self.file = file
        self.host = Host(root=dovecot_commands.installation().root, ask=_ask)
        self.config = read_settings(_ask, file, "-nP")
        self._settings = paths.general_settings(self.config, PROTOCOL)
        if self.config.is_2_4_or_later and INBOX_PATH not in self._settings:
            # An empty value has an effect, but only -N shows it.
            explicit = read_settings(_ask, file, "-N").values
            if explicit.get(INBOX_PATH) == "":
                self._settings[INBOX_PATH] = ""
        self._names: list[str] = []  # The users who are being described.
        self._expanded: dict[str, dict[str, str]] = {}  # For each path with rare variables, its value for each user.

    @property
    def has_static_users(self) -> bool:
        """True if a user database is static. Such a database cannot list its users."""
        return any(block.get("driver", block.name) == "static" for block in self.config.walk("userdb"))

    def look_up(self, name: str) -> Fields | None:
        if not paths.PLAIN_NAME.fullmatch(name):  # doveadm would take it for a pattern or an option.
            return None
        known = paths.look_up_users(self.host, self.file, [name])
        return next(iter(known.values()), None)

    def partly_listed_names(self) -> list[str]:
        """Return the names that Dovecot lists, even if some user database fails."""
        return self.host.ask(
            *dovecot_commands.doveadm(self.file, *dovecot_commands.LIST_USERS), codes=range(256)
        ).splitlines()

    def own_users(self, users: Mapping[str, User]) -> dict[str, User]:
        """Return those of a group's users to whom this Dovecot serves the described mailbox."""
        described = self.describe(paths.list_users(self.host, self.file, more=users).fields)
        return {name: user for name, user in users.items() if described.get(name) == user}

    def describe(self, users: Mapping[str, Fields]) -> dict[str, User]:
        self._names = list(users)
        self._expanded = {}
        return {name: self._describe(name, fields) for name, fields in users.items()}

    def fields_leading_to(self, name: str, user: User) -> dict[str, str]:
        """Return the fields with which Dovecot opens this mailbox, even if its settings now lead elsewhere."""
        fields = {"home": user.home} | user.fields
        present = self.describe({name: fields})[name].namespaces
        blocks = {block.get("prefix"): block.name for block in self.config.child_blocks("namespace")}
        for space in user.namespaces:
            if space in present:
                continue
            block = blocks.get(space.get("prefix", ""))
            start = f"namespace/{block}/" if block else ""
            if self.config.is_2_4_or_later:
                keys = space.keys() & {"mail_driver", *PLACES.values(), *NAMING.values()}
                fields |= {start + key: space[key] for key in sorted(keys)}
            else:
                fields[f"{start}location" if block else "mail"] = location_2_3(space)
        return fields

    def secrets(self, fields: Fields) -> dict[str, str]:
        """Return the passwords and inline keys that decrypt a user's mail. They must stay out of the manifest."""
        settings = {key: value for _, key, value in self.config.all_settings()}
        settings.update(fields)
        secrets = {}
        for key, value in settings.items():
            names_file = value.startswith(("<", "/"))
            if value and not names_file and _CRYPT_SECRET.fullmatch(key):
                secrets[key] = value
        return secrets

    def _describe(self, name: str, fields: Fields) -> User:
        settings = paths.with_user_fields(self.config, self._settings, fields)
        home = fields.get("home") or self._expand(settings.get("mail_home", ""), name, "") or NO_HOME

        def real(path: str) -> str:
            return _real_path(self._expand(paths.make_template(path, "").path, name, home))

        namespaces = self._namespaces(settings, fields, home)
        places = {real(template.path) for template in paths.sieve_templates(self.config, fields)}
        for space in namespaces.own:
            _resolve_places(space, real)
            places |= {space[key] for key in space.keys() & PLACES.values()}
        for space in namespaces.public:
            _resolve_places(space, real)
        shared = {key: real(path) for key, path in self._shared_paths(settings).items() if path}
        if "mail_access_groups" in settings:
            shared["mail_access_groups"] = settings["mail_access_groups"]
        return User(
            uid=_id_of("passwd", fields.get("uid") or settings.get("mail_uid", ""), self.host.root),
            gid=_id_of("group", fields.get("gid") or settings.get("mail_gid", ""), self.host.root),
            home=_real_path(home),
            paths=_outermost(places),
            namespaces=namespaces.own,
            ignored=namespaces.ignored,
            keys=[real(path) for path in self._key_files(settings)],
            settings=shared,
            public=namespaces.public,
            shared=namespaces.shared,
            side_paths=_side_paths(namespaces.side, name, home),
            fields={key: value for key, value in fields.items() if _decides_place(key)},
        )

    def _shared_paths(self, settings: Fields) -> dict[str, str]:
        """Return the folder of the attachments, and the file of attributes, which holds a user's own keys."""
        attribute_files = []
        for block in self.config.walk("mail_attribute"):
            attribute_files += [dictionary.get("path") for dictionary in block.walk("dict")]
        attribute_files += re.findall(r"^file:(.*)", settings.get("mail_attribute_dict", ""))
        return {
            ATTACHMENTS: settings.get("mail_attachment_dir") or settings.get(ATTACHMENTS, ""),
            ATTRIBUTES: next(filter(None, attribute_files), ""),
        }

    def _key_files(self, settings: Fields) -> list[str]:
        files = []
        for key, value in settings.items():  # Dovecot 2.3 names a key's file in this way.
            if "global_private_key" in key and value.startswith("<"):
                files.append(value.removeprefix("<"))
        for block in self.config.walk("crypt_global_private_key"):
            file = block.get("crypt_private_key_file")
            if file.startswith("/"):
                files.append(file)
        return files

    def _namespaces(self, settings: Fields, fields: Fields, home: str) -> Namespaces:
        namespaces = Namespaces(own=[], ignored=[], public=[], shared=[], side=[])
        expunged = settings.get("lazy_expunge") or settings.get("lazy_expunge_mailbox", "")
        blocks = paths.namespace_blocks(self.config, PROTOCOL, fields) or [ConfigBlock("namespace")]
        for block in sorted(blocks, key=lambda block: block.get("inbox") != "yes"):
            space = _storage(settings, block, home)
            prefix = block.get("prefix")
            has_files = space["mail_driver"] not in paths.WITHOUT_FILES
            is_own = has_files and block.get("type", "private") == "private"
            if has_files and not is_own and not _OWNER_VARIABLE.search(f"{space['mail_path']} {prefix}"):
                namespaces.public.append(space)
            elif has_files and not is_own and space["mail_path"].startswith("/"):
                pattern = dovecot_commands.installation().on_machine(space["mail_path"])
                namespaces.shared.append(_ANY_VARIABLE.sub("*", glob.escape(pattern)))
            is_alias = any(space["mail_path"] == other["mail_path"] for other in namespaces.own)
            holds_expunged = bool(expunged) and prefix == expunged
            if is_own and not is_alias and not holds_expunged:
                namespaces.own.append(space)
                continue
            namespaces.side.extend(_own_places_in(block, space))
            if prefix:
                namespaces.ignored.append(_PREFIX_VARIABLE.split(prefix)[0])
        if expunged and namespaces.own:
            separator = namespaces.own[0]["separator"]
            namespaces.ignored.append(expunged.removesuffix(separator) + separator)
        return namespaces

    def _expand(self, template: str, name: str, home: str) -> str:
        """Expand a path's variables. Dovecot is asked for the rarer ones, such as hashes, for many users at once."""
        if not _RARE_VARIABLE.search(template):
            return paths.expand_variables(template, name, home, {})
        known = self._expanded.setdefault(template, {})
        command = dovecot_commands.doveadm(self.file, "user", "-e", "%{user}\t" + template)
        if name not in known:
            first = self._names.index(name)
            count = paths.USERS_AT_ONCE if len(self._expanded) < SHARED_TEMPLATES_MAX else 1
            answer = _ask(*command, *self._names[first : first + count], codes=range(256))
            known.update(re.findall(r"(?m)^(.*)\t(.*)$", answer))
        if name not in known:  # The user database has changed the name, or the user cannot log in.
            answer = _ask(*command, name, codes=range(256))
            known[name] = answer.strip("\n").partition("\t")[2] or "/nonexistent"
        path = known[name]
        if path.startswith("~"):
            return home + path.removeprefix("~")
        return path


def _resolve_places(space: dict[str, str], real: Callable[[str], str]) -> None:
    """Replace each path of a namespace by its real one. A relative path begins in the folder of the mail."""
    space["mail_path"] = real(space["mail_path"])
    for key in space.keys() & PLACES.values():
        if key == "mail_path":
            continue
        path = space[key]
        if not path.startswith(("/", "~", "%")):
            path = f"{space['mail_path']}/{path}"
        space[key] = real(path)


def _decides_place(field: str) -> bool:
    return bool(_PLACE_FIELD.fullmatch(field)) and not _SECRET_FIELD.fullmatch(field)


def _own_places_in(block: ConfigBlock, space: Mapping[str, str]) -> list[str]:
    """Return the paths of a namespace that may be the user's alone.

    The mail of a shared or public namespace is not the user's, but its indexes may be.
    """
    places = [space[key] for key in ("mail_index_path", "mail_control_path") if key in space]
    places += re.findall(r":INDEXPVT=([^:]+)", block.get("location"))
    places += filter(None, [block.values.get("mail_index_private_path")])
    if block.get("type", "private") == "private":
        places += [space[key] for key in ("mail_path", "mail_alt_path") if key in space]
    return places


def _side_paths(templates: list[str], name: str, home: str) -> list[str]:
    """Return those paths that only this user has. One with a folder for each other user is cut off above those."""
    places = set()
    for template in templates:
        start, *rest = _OWNER_VARIABLE.split(paths.make_template(template, "").path, maxsplit=1)
        fixed = start.rpartition("/")[0] if rest else start
        path = Path(paths.expand_variables(fixed, name, home, {}))
        is_in_home = fixed.startswith("~/") and home != NO_HOME
        is_named = "%" in fixed and not {name, name.partition("@")[0]}.isdisjoint(path.parts)
        if path.is_absolute() and (is_in_home or is_named):
            places.add(_real_path(str(path)))
    return _outermost(places)


def _outermost(places: set[str]) -> list[str]:
    return sorted(path for path in places if not any(path.startswith(f"{other}/") for other in places))


def _storage(settings: Fields, namespace: ConfigBlock, home: str) -> dict[str, str]:
    """Return the format, the paths and the naming of a namespace's folders."""
    merged = paths.namespace_settings(settings, namespace)
    space = paths.storage_of(merged) | {ESCAPE: merged.get(ESCAPE, "")}
    del space[paths.PRIVATE_INDEXES]
    if not space["mail_path"]:
        _detect_storage(space, home)
    space["mail_driver"] = DRIVER_ALIASES.get(space["mail_driver"], space["mail_driver"])
    if merged.get(INBOX_PATH) == "" and namespace.get("inbox") == "yes" and not space[INBOX_PATH]:
        space[INBOX_PATH] = inbox_as_folder(space)
    if "listescape" in settings.get("mail_plugins", ""):
        space[ESCAPE] = settings.get("listescape_char", "\\").replace("\\\\", "\\")
    space["prefix"] = namespace.get("prefix")
    space["separator"] = namespace.get("separator", "." if has_dotted_folders(space) else "/")
    return {key: value for key, value in space.items() if value and value != "MEMORY"}


def _detect_storage(space: dict[str, str], home: str) -> None:
    """Without a path for the mail, Dovecot looks for the usual folders in the home."""
    candidates = [folder for folder, driver in USUAL_FOLDERS.items() if space["mail_driver"] in ("", "auto", driver)]
    existing = [folder for folder in candidates if Path(_real_path(f"{home}/{folder}")).is_dir()]
    folder = existing[0] if existing else "Maildir"
    if candidates:
        space["mail_driver"] = USUAL_FOLDERS[folder]
    space["mail_path"] = f"~/{folder}"
    if space["mail_driver"] == "mbox" and not space["mail_inbox_path"]:
        space["mail_inbox_path"] = "/var/mail/%u"


def location_2_3(space: Mapping[str, str]) -> str:
    """Put the settings of Dovecot 2.4 together as a mail_location."""
    options = {key: option for option, key in (PLACES | NAMING).items() if option not in ("", "FULLDIRNAME")}
    parts = [space["mail_driver"], space["mail_path"]]
    for key, value in space.items():
        if key == NAMING["UTF-8"]:
            if value == "yes":
                parts.append("UTF-8")
        elif key in options:
            parts.append(f"{options[key]}={value}")
    return ":".join(part.replace(":", "::") for part in parts)


def inbox_as_folder(space: Mapping[str, str]) -> str:
    """With an empty mail_inbox_path, Dovecot 2.4 stores the inbox like any other folder. Return that folder's name."""
    if space["mail_driver"] == "maildir" and has_dotted_folders(space):
        return ".INBOX"
    return "INBOX" if space["mail_driver"] in ("maildir", "mbox") else ""


def has_dotted_folders(space: Mapping[str, str]) -> bool:
    """True if a namespace stores a subfolder as `.Parent.Child`, as Maildir usually does."""
    layout = space.get("mailbox_list_layout") or space["mail_driver"]
    return layout.lower().startswith("maildir")


class KnownUser(NamedTuple):
    dovecot: Dovecot
    name: str  # The proper name, which the user database may have changed.
    user: User


def find_user(files: list[str], name: str) -> KnownUser | None:
    """Look a user up in each Dovecot that has one of these configuration files."""
    for dovecot in map(Dovecot, files):
        try:
            fields = dovecot.look_up(name)
            if fields is None:
                continue
            proper_name = fields.get("user", name)
            return KnownUser(dovecot, proper_name, dovecot.describe({proper_name: fields})[proper_name])
        except programs.ProgramError as error:
            raise SetupError(f"Dovecot cannot look up {name}: {error}", "Check it: hamailctl status") from error
    return None
