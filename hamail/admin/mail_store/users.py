"""Works out from Dovecot's settings and user database where each user's mail is, and how it is stored."""

import grp
import os
import pwd
import re
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import TypeAlias

from msgspec import Struct

from hamail.services.dovecot import mailbox_paths as paths
from hamail.services.dovecot.settings import ConfigBlock, read_settings
from hamail.system import programs
from hamail.system.errors import SetupError
from hamail.system.host import Host

LOOKUP_S = 300
Fields: TypeAlias = Mapping[str, str]
# Each maps an option of Dovecot 2.3's mail_location to the setting that has replaced it.
PLACES = {option: key for option, key, _ in paths.EXTRA_PATH_SETTINGS if option != "INDEXPVT"} | {"": "mail_path"}
NAMING = {
    "LAYOUT": "mailbox_list_layout",
    "DIRNAME": "mailbox_directory_name",
    "FULLDIRNAME": "mailbox_directory_name",
    "MAILBOXDIR": "mailbox_root_directory_name",
    "UTF-8": "mailbox_list_utf8",
}
ATTACHMENTS = "mail_ext_attachment_path"
ATTRIBUTES = "attributes"
ESCAPE = "mailbox_list_storage_escape_char"
USUAL_FOLDERS = {"mdbox": "mdbox", "sdbox": "sdbox", "Maildir": "maildir", "mail": "mbox", "Mail": "mbox"}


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


def mail_places(user: User) -> list[Path]:
    return [Path(one[key]) for one in user.namespaces for key in ("mail_path", "mail_inbox_path") if key in one]


def printable(path: str) -> str:
    return os.fsencode(path).decode(errors="backslashreplace")


def _ask(*words: str, codes: range | tuple[int, ...] = (0,)) -> str:
    return programs.run(words, LOOKUP_S, env=programs.CLEAN_ENVIRONMENT).check(codes).stdout


def _real_path(path: str) -> str:
    """The manifest can only hold UTF-8. Mail behind a link to any other name is in the snapshot, but has no user."""
    return printable(os.path.realpath(path))


@cache
def _number(name: str, group: bool) -> int:
    with suppress(KeyError):
        return int(name) if name.isdecimal() else grp.getgrnam(name).gr_gid if group else pwd.getpwnam(name).pw_uid
    return 0


class Dovecot:
    """One Dovecot of the group. Its methods raise ProgramError if it does not answer."""

    def __init__(self, file: str) -> None:
        self.file = file
        self.host = Host(ask=_ask)
        self.config = read_settings(_ask, file, "-nP")
        self._settings = self.config.global_settings() | next(self.config.walk("plugin"), ConfigBlock()).values
        self._known: dict[str, Fields] = {}
        self._expanded: dict[str, dict[str, str]] = {}

    def look_up(self, name: str) -> Fields | None:
        known = paths.look_up_users(self.host, self.file, [name]) if paths.PLAIN_NAME.fullmatch(name) else {}
        return next(iter(known.values()), None)

    def describe(self, users: Mapping[str, Fields]) -> dict[str, User]:
        self._known = dict(users)
        self._expanded = {}
        return {name: self._describe(name, fields) for name, fields in users.items()}

    def secrets(self, fields: Fields) -> dict[str, str]:
        """Return the passwords and inline keys that decrypt a user's mail. They must stay out of the manifest."""
        found = {key: value for _, key, value in self.config.all_settings()} | dict(fields)
        wanted = r"(mail_)?crypt_\w*(password|curve|private_key\d*)|crypt_global_private_key/.*"
        return {key: value for key, value in found.items() if re.fullmatch(wanted, key) and value[:1] not in "</"}

    def _describe(self, name: str, fields: Fields) -> User:
        own = {key.removeprefix("plugin/"): value for key, value in fields.items()}
        settings = self._settings | own | ({"mail_location": own["mail"]} if "mail" in own else {})
        home = own.get("home") or self._expand(settings.get("mail_home", ""), name, "") or "/nonexistent"

        def real(path: str) -> str:
            return _real_path(self._expand(paths.make_template(path, "").path, name, home))

        spaces, ignored = self._namespaces(settings, home)
        for space in spaces:
            space["mail_path"] = main = real(space["mail_path"])
            for key in (space.keys() & PLACES.values()) - {"mail_path"}:
                space[key] = real(space[key] if space[key][0] in "/~%" else f"{main}/{space[key]}")
        attributes = [one.get("path") for block in self.config.walk("mail_attribute") for one in block.walk("dict")]
        attributes += re.findall(r"^file:(.*)", settings.get("mail_attribute_dict", ""))
        shared = {
            ATTACHMENTS: settings.get("mail_attachment_dir") or settings.get(ATTACHMENTS),
            ATTRIBUTES: next(filter(None, attributes), ""),  # This file has the keys, if each user has their own.
        }
        shared = {key: real(path) for key, path in shared.items() if path}
        found = {space[key] for space in spaces for key in space.keys() & PLACES.values()}
        found |= {real(one.path) for one in paths.sieve_templates(self.config, fields)}
        return User(
            uid=_number(own.get("uid") or settings.get("mail_uid", ""), False),
            gid=_number(own.get("gid") or settings.get("mail_gid", ""), True),
            home=_real_path(home),
            paths=sorted(path for path in found if not any(path.startswith(f"{other}/") for other in found)),
            namespaces=spaces,
            ignored=ignored,
            keys=[real(path) for path in self._key_files(settings)],
            settings={key: settings[key] for key in ("mail_access_groups",) if key in settings}
            | {key: path for key, path in shared.items() if path},
        )

    def _key_files(self, settings: Fields) -> list[str]:
        old = [path[1:] for key, path in settings.items() if "global_private_key" in key and path[:1] == "<"]
        blocks = self.config.walk("crypt_global_private_key")
        return old + [path for one in blocks if (path := one.get("crypt_private_key_file")).startswith("/")]

    def _namespaces(self, settings: Fields, home: str) -> tuple[list[dict[str, str]], list[str]]:
        """Return the namespaces that hold the user's own mail, and the prefixes of all other folders."""
        blocks = {block.name: dict(block.values) for block in self.config.child_blocks("namespace")}
        for key, value in settings.items():
            if given := re.fullmatch(r"namespace/([^/]+)/(\w+)", key):
                blocks.setdefault(given[1], {})[given[2]] = value
        spaces: list[dict[str, str]] = []
        ignored = []
        expunged = settings.get("lazy_expunge") or settings.get("lazy_expunge_mailbox", "")
        for values in sorted(blocks.values() or [{}], key=lambda values: values.get("inbox") != "yes"):
            block = ConfigBlock("namespace", values=values)
            space = _storage(settings, block, home)
            prefix = block.get("prefix")
            if block.get("disabled") == "yes":
                continue
            is_own = block.get("type", "private") == "private" and space["mail_driver"] not in paths.WITHOUT_FILES
            is_alias = any(space["mail_path"] == other["mail_path"] for other in spaces)
            if is_own and not is_alias and not (expunged and prefix == expunged):
                spaces.append(space)
            elif prefix:
                ignored.append(prefix.partition("%")[0])
        if expunged and spaces:
            ignored.append(expunged.removesuffix(spaces[0]["separator"]) + spaces[0]["separator"])
        return spaces, ignored

    def _expand(self, template: str, name: str, home: str) -> str:
        """Expand a path's variables. Dovecot is asked for the rarer ones, such as hashes, for all users at once."""
        if not re.search(r"%(?!L?[und]|\{(user|username|domain)\})", template):
            return paths.expand_variables(template, name, home, {})
        known = self._expanded.setdefault(template, {})
        if name not in known:
            names = list(self._known)
            names = names[names.index(name) :][: paths.USERS_AT_ONCE if len(self._expanded) < 20 else 1]
            words = ("doveadm", "-c", self.file, "user", "-e", "%{user}\t" + template)
            known |= re.findall(r"(?m)^(.*)\t(.*)$", _ask(*words, *names, codes=range(256)))
            if name not in known:  # The user database has changed the name, or the user cannot log in.
                known[name] = _ask(*words, name, codes=range(256)).strip("\n").partition("\t")[2] or "/nonexistent"
        return home + known[name][1:] if known[name].startswith("~") else known[name]


def _storage(settings: Fields, namespace: ConfigBlock, home: str) -> dict[str, str]:
    """Return the format, the paths and the naming of a namespace's folders."""
    merged = {**settings, **namespace.values}
    driver, main, options = paths.parse_mail_location(namespace.get("location") or merged.get("mail_location", ""))
    given = {key: value if sign else "yes" for key, sign, value in (option.partition("=") for option in options)}
    space = {key: given.get(old) or merged.get(key, "") for old, key in (PLACES | NAMING).items() if old in given}
    space = {key: merged.get(key, "") for key in (*PLACES.values(), *NAMING.values(), ESCAPE)} | space
    driver = merged.get("mail_driver") or driver
    main = space["mail_path"] or main
    if not main:  # Dovecot then looks for the usual folders in the home.
        usual = [name for name, form in USUAL_FOLDERS.items() if driver in ("", "auto", form)]
        folder = next((name for name in usual if Path(home, name).is_dir()), "Maildir")
        driver = USUAL_FOLDERS[folder] if usual else driver
        main = f"~/{folder}"
        space["mail_inbox_path"] = space["mail_inbox_path"] or ("/var/mail/%u" if driver == "mbox" else "")
    driver = {"dbox": "sdbox", "": "maildir", "auto": "maildir"}.get(driver, driver)
    dotted = (space["mailbox_list_layout"].lower() or driver).startswith("maildir")
    if "listescape" in settings.get("mail_plugins", ""):
        space[ESCAPE] = settings.get("listescape_char", "\\").replace("\\\\", "\\")
    space |= {"mail_driver": driver, "mail_path": main, "prefix": namespace.get("prefix")}
    space["separator"] = namespace.get("separator", "." if dotted else "/")
    return {key: value for key, value in space.items() if value and value != "MEMORY"}


def find_user(files: list[str], name: str) -> tuple[Dovecot, str, User] | None:
    """Return the Dovecot that knows the user, the user's proper name and their description."""
    for dovecot in map(Dovecot, files):
        try:
            if (fields := dovecot.look_up(name)) is not None:
                name = fields.get("user", name)
                return dovecot, name, dovecot.describe({name: fields})[name]
        except programs.ProgramError as error:
            raise SetupError(f"Dovecot cannot look up {name}: {error}", "Check it: hamailctl status") from error
    return None
