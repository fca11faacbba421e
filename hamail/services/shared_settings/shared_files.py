"""Decides which files must be equal on all mail servers, and which differences between them do not count.

The regular comparison of the nodes and `hamailctl sync` both use these rules. No program is started, so the answer is
cheap and does not depend on a valid configuration. The groups' storage is never touched, because it may hang.
"""

import os
import pwd
import re
import socket
import stat
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

from hamail.services.base.companion_table import RSPAMD, WEB_SERVER_SETTINGS
from hamail.services.base.companion_table import SETTINGS as SETTINGS_OF_COMPANIONS
from hamail.services.docker import engine
from hamail.services.docker import settings as docker_settings
from hamail.services.shared_settings import by_products, web_sites
from hamail.system import mounts as mount_table
from hamail.system import real_paths, service_files
from hamail.system.host import Host
from hamail.system.programs import read_head
from hamail.system.service_files import ONLY_ROOT, Text, Users

RULES = Path("/etc/hamail/sync.conf")
KNOWN_HOSTS = Path("/var/lib/hamail-sync/known_hosts")  # Each line ends with another mail server's host name.
STEPS_MAX = 200  # The most folders and links on the way to a file. This ends a loop of links.
DEPTH_MAX = 6  # How many levels of folders are searched.
VARIABLE_DEPTH_MAX = 3  # How deeply Postfix's settings may refer to each other.
SYSTEM_MOUNTS = ("/", "/etc", "/usr", "/usr/local", "/opt", "/var", "/var/lib", "/tmp")  # noqa: S108
# Files of packages, of the running system or of one machine. They are left out even if a setting names them.
_LOCAL = re.compile(
    r"/(usr/(?!local/)|s?bin/|lib(64)?/|proc/|sys/|dev/|run/|var/(log|cache|run|spool|lib/(postfix|unbound|hamail[^/]*))/)"
    r"|/etc/(hamail[/-](?!sync\.conf$)|(ssh|network|netplan|NetworkManager|systemd/network|iscsi)/|amavis/conf.d/05-node_id"
    r"|docker/key\.json$"
    r"|(passwd|g?shadow|group|mailname|hostname|hosts|machine-id|fstab|crypttab|resolv\.conf)-?$)"
    r"|.*/\.hamail-history(/|$)|.*/\.ssh/|.*/ssl-cert-snakeoil\.\w+$|/etc/ssl/certs/ca-certificates\.crt$"
)
# Matches keys and Sieve scripts below /usr and /var, which a backup needs even if _LOCAL matches them.
_IRREPLACEABLE = re.compile(r"/(usr|var)/.*(/sieve[^/.]*(/.*)?|\.(sieve|key|pem|private))")
# What Postfix and its package make in its own folder on each machine. A table there is read only if a setting names it.
_MADE_BY_POSTFIX = re.compile(
    r"makedefs\.out|postfix-(files.*|script)|post-install|dynamicmaps\.cf.*|.*\.(db|lmdb|cdb|dir|pag|proto)"
)
# Captures the type and the source of a table that Postfix reads in its compiled form, as in "hash:/etc/aliases".
_COMPILED_TABLE = re.compile(r"\b(hash|btree|lmdb|cdb):(/[^\s,}]+)")
# Matches a line of RULES, such as "add /etc/foo", "skip /etc/bar" or "keep myorigin".
_RULE = re.compile(r"(?P<verb>add|skip)\s+(?P<path>/+[^/](?:(?!\s/).)*)|keep\s+(?P<setting>\w+)")
# With this remark, or the one of `key_access`, a rule adds only a plain file that the user may read.
NAMED_BY = " # named by {user}"
_USER_IN_REMARK = re.compile(r"\s# (?:named by|\S+ reads this as) (\S+)\s*$")
_PATH = re.compile(r"(?<![\w/.=~}-])/[^\s,;:\"'<>]+")  # An absolute path in a setting.
_INCLUDED_LIST = re.compile(r":include:\s*(/[^\s,\"]+)")  # The file in an alias such as ":include:/etc/staff".
_VARIABLE = re.compile(r"\$[{(]?(\w+)[})]?")  # Postfix's $name, ${name} or $(name).
_PLACEHOLDER = re.compile(r"[%$]\{[^}]*\}|%\w*|\$\w+")  # A variable part of a path, such as %u or $domain.
_COMMENT = re.compile(rb"(?m)^[ \t\r]*(#.*)?\n")  # An empty line, or one with only a comment.
# A setting that starts in the first column, with its continuation lines.
_ENTRY = re.compile(rb"(?m)^(\w+)[ \t]*=(.*(?:(?:\n[ \t]*(?:#.*)?(?=\n))*\n[ \t]+[^#\s].*)*)\n?")
# An option of a service in master.cf, with or without braces, or the program of a pipe.
_MASTER_OPTION = re.compile(r"(?:-o\s*(\{)?\s*|\s(?=argv=))(\w+)\s*=((?(1)[^}]*|\S*))")
# Matches the settings that name Postfix's folders, sockets, caches and logs, which are not compared.
_POSTFIX_STATE = re.compile(r".*(_cache_\w+|_directory|_path)|address_verify_map|maillog_file\w*")
# Matches Dovecot's settings that name a file, such as args or ssl_server_cert_file.
_DOVECOT_FILES = re.compile(r"args|connect|executable|acl|acl_global_path|sqlite_path|\w*_file(_path)?")
# Captures the path of global Sieve scripts, as in "sieve_before = /etc/dovecot/sieve".
_SIEVE_SCRIPTS = re.compile(
    r"(?m)(?:^\s*(?:imap)?sieve_\w*(?:before|after|default|global|bin_dir|script_path)\w*|^\s*sieve_script\s[^}]*?\bpath)"
    r"\s*=\s*\"?(?:file:)?(/[^\s;%\"]+)(?=[\s;\"])"
)
# Captures a key, certificate or table in a filter's or web server's settings, as in "KeyFile /etc/dkimkeys/a.key",
# and a folder of which nginx reads every file.
_FILTER_FILES = re.compile(
    r"(?im)^\s*(?:Key(?:File|Table)|\w+(?:Table|List|Hosts))\s+(?:\w+:)?(/\S+)"
    r"|\b(?:ssl_\w*(?:certificate|key|dhparam)|(?:SSL|TLS)\w+File|auth\w*user_?file)\s+[\"']?(/[^\s;\"']+)"
    r"|(/[^\s:\"']+\.(?:key|pem|crt|cer|private|map))\b"
    r"|^\s*include\s+(/[^\s;*]+/\*);"
)
# Each local filter's customary port, and its files. The first file may set another port.
FILTERS: dict[str, tuple[str, ...]] = {
    "opendkim": ("8891", "/etc/opendkim.conf", "/etc/opendkim", "/etc/dkimkeys"),
    "opendmarc": ("8893", "/etc/opendmarc.conf", "/etc/opendmarc"),
    "rspamd": ("11332", "/etc/rspamd/local.d/worker-proxy.inc", "/etc/rspamd/local.d", "/etc/rspamd/override.d"),
    "amavis": ("10024", "/etc/amavis/conf.d"),
    "postgrey": ("10023", "/etc/default/postgrey", "/etc/postgrey/*.local"),
}
# Each node has its own value of these settings, or none. `hamailctl system-mail` sets the second one.
OWN_SETTINGS = ("myhostname", "alternate_config_directories")
KEEP_HELO_NAME = "keep smtp_helo_name"  # The line in RULES for servers that each have a public address of their own.
# Matches a setting that names an address other than loopback. Each node may have its own address there.
_ADDRESS = re.compile(rb"(?<![\w.:])((?!0\.)\d+\.\d+\.\d+\.\d+|[0-9a-fA-F]{4}:[0-9a-fA-F:]+)")
_OWN_ADDRESS = re.compile(
    rb"(inet_interfaces|proxy_interfaces|smtp_bind_address6?|listen)\s*=[^#]*?(?<![\w.:])"
    rb"((?!127\.|0\.)\d+\.\d+\.\d+\.\d+|[0-9a-fA-F]{4}:)"
)


class Rules(NamedTuple):
    """The administrator's lines in RULES: `add PATH`, `skip PATH` and `keep SETTING`."""

    add: list[str]
    skip: list[str]
    keep: list[str]
    wrong: list[int]  # The numbers of the lines that are none of these.
    keys: list[tuple[str, str]]  # The paths that come from a service's own settings, each with that service's user.


def user_called(name: str) -> Users:
    """Return the ID for a name or a number, or nothing if this machine has no such user."""
    with suppress(KeyError):
        return frozenset([int(name) if name.isdecimal() else pwd.getpwnam(name).pw_uid])
    return frozenset()


def read_rules() -> Rules:
    rules = Rules(add=[], skip=[], keep=[*OWN_SETTINGS], wrong=[], keys=[])
    for number, line in enumerate(read_head(RULES).replace("\ufeff", "").splitlines(), 1):
        rule = re.sub(r"(^|\s)#.*", "", line).strip()
        if not rule:
            continue
        match = _RULE.fullmatch(rule)
        if match is None:
            rules.wrong.append(number)
        elif match["setting"]:
            rules.keep.append(match["setting"])
        elif match["verb"] == "skip":
            rules.skip.append(os.path.normpath(match["path"]))
        elif remark := _USER_IN_REMARK.search(line):
            user = remark[1]
            rules.keys.append((os.path.normpath(match["path"]), user))
        else:
            rules.add.append(os.path.normpath(match["path"]))
    return rules


class Search:
    """A search for the files that must be equal on all mail servers.

    `mounts` are the groups' mount points. Without them, every unusual mount counts as storage.

    `visited` receives each path that was looked at, even a missing one. The result changes only if one of them does.
    A search `for_backup` also finds by-products, the files that RULES skips, and keys and Sieve scripts in the system's
    folders. One `for_far_server` leaves out the keys of web sites other than the webmail.
    """

    def __init__(
        self,
        mounts: Sequence[str] | None = None,
        visited: set[str] | None = None,
        *,
        for_backup: bool = False,
        for_far_server: bool = False,
    ) -> None:
        self._visited = set() if visited is None else visited
        if mounts is None:
            mounts = [mount.point for mount in mount_table.mounts() if mount.point not in SYSTEM_MOUNTS]
        self._storage = tuple(f"{point.rstrip('/')}/" for point in mounts)
        # A mail folder shows files of the storage at another path.
        mail_folders = [folder for folder, place in real_paths.mail_folders().items() if self._is_on_storage(place)]
        self._storage += tuple(f"{folder}/" for folder in mail_folders)
        self._rules = read_rules()._replace(skip=[]) if for_backup else read_rules()
        self._for_backup = for_backup
        self._for_far_server = for_far_server
        self.found: set[str] = set()

    def is_excluded(self, path: str) -> bool:
        if not path.isprintable():
            return True  # A name that is not valid text could be neither reported nor sent.
        if self._is_on_storage(path):
            return True
        if any(fnmatchcase(path, rule) or fnmatchcase(path, f"{rule}/*") for rule in self._rules.skip):
            return True
        if self._for_backup and _IRREPLACEABLE.fullmatch(path):
            return False
        return bool(_LOCAL.match(path))

    def _is_on_storage(self, path: str) -> bool:
        return f"{path}/".startswith(self._storage)

    def trace(self, path: str) -> list[str]:
        """Return the links on the way to `path`, and then its real path, which may be missing.

        Return [] if the way is excluded, or has a link that is not root's. Such a link could lead to any file.
        """
        links = list[str]()
        here = ""
        rest = path.split("/")
        for _ in range(STEPS_MAX):
            if not rest:
                return [] if self.is_excluded(here) or self.is_excluded(path) else [*links, here]
            step = os.path.normpath(f"{here}/{rest.pop(0)}").rstrip("/")
            if self._is_on_storage(step):
                break
            if not os.path.islink(step):  # noqa: PTH114 - pathlib is too slow for the regular comparison
                here = step
            elif os.lstat(step).st_uid in (0, os.geteuid()):
                target = str(Path(step).readlink())
                links.append(step)
                if target.startswith("/"):
                    here = ""
                rest = target.split("/") + rest
            else:
                break
        return []

    def add(self, pattern: str, depth: int = 0, named_by: Users = ONLY_ROOT, *, is_used: bool = False) -> list[str]:
        """Add and return the files that match `pattern`, and those up to `depth` folders below them.

        With `is_used`, a service reads whatever matches, such as keys, so nothing is left out because of its name.

        A file that belongs to a user other than root can only name files that have the same owner.
        """
        added = []
        for path in self._matches(os.path.normpath(pattern), is_used):
            way = list[str]()
            status = None
            with suppress(OSError):
                way = self.trace(path)
                status = Path(way[-1]).stat() if way else None
            is_folder = status is not None and stat.S_ISDIR(status.st_mode)
            self._visited.update(way[:-1] if is_folder else way)
            if status and stat.S_ISREG(status.st_mode) and named_by <= {status.st_uid}:
                added.append(path)
            elif is_folder and depth:
                added += self.add(f"{path}/*", depth - 1, named_by)
        self.found.update(added)
        return added

    def _matches(self, pattern: str, is_used: bool) -> Iterator[str]:
        if "*" not in pattern:
            yield pattern
            return
        parent, _, last_part = pattern.rpartition("/")
        for folder in self._matches(parent, is_used):
            if "*" not in last_part:
                yield f"{folder}/{last_part}"
                continue
            for name in self._names_in(folder):
                if fnmatchcase(name, last_part) and (is_used or not self._is_by_product(folder, name)):
                    yield f"{folder}/{name}"

    def _is_by_product(self, folder: str, name: str) -> bool:
        if _MADE_BY_POSTFIX.fullmatch(name) and os.path.lexists(f"{folder}/main.cf"):
            return True
        if self._for_backup:
            return False
        is_note_of_package = name.startswith("README")
        return (
            is_note_of_package
            or by_products.has_reserved_name(name)
            or by_products.is_made_from_neighbour(folder, name)
        )

    def _names_in(self, folder: str) -> list[str]:
        way = self.trace(folder)
        self._visited.update(way)
        if way and os.path.isdir(folder):  # noqa: PTH112
            return sorted(os.listdir(folder))  # noqa: PTH208
        return []

    def _add_key(self, path: str, user: str) -> None:
        """Add a file that a service's settings name, if the service's user may read it.

        The file may have changed since the rule was written, so the user's rights are checked each time.
        """
        with suppress(OSError):
            way = self.trace(path)
            self._visited.update(way)
            readers = user_called(user)
            if way and readers and service_files.is_readable(path, readers):
                self.found.add(path)

    def _add_web_server(self, places: list[str]) -> None:
        for_mail = set(self.found)
        files = _add_filter(self, places)
        if self._for_far_server:
            in_own_folders = {file for place in places for file in self.add(place, DEPTH_MAX)}
            texts = {file: _read(file).text for file in (*files, *in_own_folders)}
            self.found -= web_sites.of_other_sites(texts, in_own_folders, for_mail)

    def result(self) -> list[Path]:
        for pattern in (str(RULES), *self._rules.add):
            if pattern not in SETTINGS_OF_COMPANIONS:
                self.add(pattern, DEPTH_MAX)
            elif pattern not in WEB_SERVER_SETTINGS:
                _add_filter(self, [pattern])  # Their certificates and keys are needed too.
        for path, user in self._rules.keys:
            self._add_key(path, user)
        self._add_web_server([pattern for pattern in self._rules.add if pattern in WEB_SERVER_SETTINGS])
        return sorted(map(Path, self.found))


def _read(file: str) -> Text:
    """Return a file without its comments. Its owner is that of the very file that was read."""
    text, writers = service_files.read(file)
    return Text(_COMMENT.sub(b"", f"{text}\n".encode()).decode(), writers)


def _text(file: str) -> str:
    return _read(file).text


def postfix_settings(config_dir: str) -> list[tuple[str, str]]:
    """Return the settings in main.cf, and the options and programs in master.cf, with each $name replaced."""
    main = {"config_directory": config_dir, "alias_maps": "hash:/etc/aliases", "default_database_type": "hash"}
    main |= {name.decode(): value.decode() for name, value in _ENTRY.findall(_text(f"{config_dir}/main.cf").encode())}
    options = [(name, value) for _, name, value in _MASTER_OPTION.findall(_text(f"{config_dir}/master.cf"))]

    def value_of(variable: re.Match[str]) -> str:
        return main.get(variable[1], "").strip()

    settings = [*main.items(), *options]
    for _ in range(VARIABLE_DEPTH_MAX):
        settings = [(name, _VARIABLE.sub(value_of, value)) for name, value in settings]
    return [(name, value) for name, value in settings if not _POSTFIX_STATE.fullmatch(name)]


def postfix_files(
    config_dir: str,
    mounts: Sequence[str] | None = None,
    visited: set[str] | None = None,
    *,
    for_backup: bool = False,
    for_far_server: bool = False,
) -> list[Path]:
    """Return the existing files of a Postfix instance and its local filters that must be equal on all mail servers.

    A path may be a link, as with certbot. It then counts with the content that it leads to. See `Search` for the
    other arguments.
    """
    search = Search(mounts, visited, for_backup=for_backup, for_far_server=for_far_server)
    settings = postfix_settings(config_dir)
    search.add(config_dir, DEPTH_MAX)
    for name, value in settings:
        for path in _PATH.findall(value):
            for file in search.add(path.rstrip("}")):
                _add_paths_in_table(search, file, name, value)
        for kind, source in _COMPILED_TABLE.findall(value):
            if search.trace(source) and not os.path.lexists(source):  # Some delete a table of passwords once compiled.
                search.add(f"{source}.{'db' if kind in ('hash', 'btree') else kind}")
    filter_settings = " ".join(value for name, value in settings if re.search("milter|filter|restrictions", name))
    for name in filters_in(filter_settings):
        _add_filter(search, list(FILTERS[name][1:]))
        for keys in RSPAMD.keys if name == RSPAMD.name else ():
            search.add(f"{keys}/*", is_used=True)
    return search.result()


def filters_in(settings: str) -> Iterator[str]:
    """Yield the names of the FILTERS whose socket or port appears in these settings of Postfix."""
    for name, (usual_port, first_file, *_) in FILTERS.items():
        ports = [usual_port, *re.findall(r"(?:inet[:=]|bind_socket\W+)(?:[\w.*]+:)?(\d+)", _text(first_file))]
        if name in settings or re.search(rf":({'|'.join(ports)})\b", settings):
            yield name


def _add_paths_in_table(search: Search, file: str, setting: str, value: str) -> None:
    """Add the further files that a table names, such as keys, certificates and the members of a list."""
    if setting == "tls_server_sni_maps" or re.search(rf"(sql|sqlite|ldap):{re.escape(file)}", value):
        names_path = _PATH
    elif setting == "alias_maps":
        names_path = _INCLUDED_LIST
    else:
        return
    text, writers = _read(file)
    for path in names_path.findall(text):
        search.add(path, named_by=writers)


def _add_filter(search: Search, places: list[str]) -> list[str]:
    """Add and return a service's files in these places, and the keys and tables that those files name."""
    files = [file for place in places for file in search.add(place, DEPTH_MAX)]
    for file in files:  # The list grows, because a table of keys names further files.
        text, writers = _read(file)
        for groups in _FILTER_FILES.findall(text):
            named = search.add(_PLACEHOLDER.sub("*", "".join(groups)), named_by=writers, is_used=True)
            files += [new for new in named if new not in files]
    return files


def files_of_service(places: Sequence[str], mounts: Sequence[str]) -> set[str]:
    """Return another service's settings in these places, the keys that they name, and the links that lead to them."""
    search = Search(mounts)
    _add_filter(search, list(places))
    return {step for path in search.found for step in search.trace(path)}


def dovecot_files(
    config_file: str,
    mounts: Sequence[str] | None = None,
    visited: set[str] | None = None,
    *,
    for_backup: bool = False,
    for_far_server: bool = False,
) -> list[Path]:
    """Return the existing files of Dovecot that must be equal on all mail servers. See `postfix_files`."""
    search = Search(mounts, visited, for_backup=for_backup, for_far_server=for_far_server)
    folder = Path(config_file).parent
    if "dovecot" in folder.name:
        search.add(str(folder), DEPTH_MAX)
    files = search.add(config_file)
    for file in files:  # The list grows with each file of settings that is found.
        text, writers = _read(file)
        here = Path(file).parent
        included = re.findall(r"(?m)^\s*!include(?:_try)?\s+[\"']?([^\s\"']+)", text)
        more = [new for pattern in included for new in search.add(str(here / pattern), named_by=writers)]
        for name, value in re.findall(r"(?m)^\s*(\w+)[ \t]*=[ \t]*(.*)", text):
            if value.startswith("<") or _DOVECOT_FILES.fullmatch(name):
                for path in _PATH.findall(_PLACEHOLDER.sub("*", value)):
                    named = search.add(path, named_by=writers, is_used=True)
                    more += [new for new in named if new.endswith((".conf", ".ext"))]
        for path in _SIEVE_SCRIPTS.findall(text):
            search.add(path, DEPTH_MAX, named_by=writers)
        files += [new for new in dict.fromkeys(more) if new not in files]
    return search.result()


def docker_files(mounts: Sequence[str] | None = None, visited: set[str] | None = None) -> list[Path]:
    """Return the existing files of a stack's host that must be equal on all mail servers. See `postfix_files`.

    The settings of the containers themselves are not among them, because they move with the storage.
    """
    search = Search(mounts, visited)
    search.add(engine.SETTINGS_FOLDER, DEPTH_MAX)
    if engine.driver_of_pair(Host()) == engine.CONTAINERD_DRIVER:
        search.add(engine.CONTAINERD_SETTINGS)
    return search.result()


# For each program, the function that lists the files which its configuration names.
FILE_FINDERS = {"postfix": postfix_files, "dovecot": dovecot_files}


def _has_settings(path: Path, content: bytes) -> bool:
    return path.suffix in (".cf", ".conf", ".ext") and b"\0" not in content


def destinations(main_cf: bytes) -> dict[str, bool]:
    """Map each entry of mydestination to whether all nodes need it. Debian also puts the machine's own names there."""
    value = dict(_ENTRY.findall(main_cf)).get(b"mydestination", b"$myhostname localhost.$mydomain localhost")
    hosts = [socket.gethostname(), *(line.split(" ")[-1] for line in read_head(KNOWN_HOSTS).splitlines())]
    labels = "|".join(re.escape(host.partition(".")[0]) for host in hosts)
    own = re.compile(rf"(?i)localhost\..*|({labels})(\.localdomain|\..+\..+)?")
    names = re.findall(r"[^\s,]+", _COMMENT.sub(b"", value + b"\n").decode(errors="replace"))
    return {name: not own.fullmatch(name) for name in names}


def comparable(path: Path, content: bytes) -> bytes:
    """Return a file's content without comments, spacing and the settings that are specific to a node.

    The result depends only on the content and on RULES, so that equal files are equal on every node. That is why
    mydestination is left out. Compare `destinations` too.
    """
    if b"\0" in content:
        return content
    if content.startswith(b"-----BEGIN DH PARAMETERS-----") and content.count(b"-----BEGIN") == 1:
        return b"DH PARAMETERS"  # Each machine may have generated its own.
    content = content.replace(docker_settings.ADDED_LINE, b"")
    content = b"".join(line.rstrip() + b"\n" for line in _COMMENT.sub(b"", content + b"\n").splitlines())
    if not _has_settings(path, content):
        return content
    if path.name == "master.cf":
        return re.sub(rb"\n?[ \t]+", b" ", content)
    keep = read_rules().keep
    if path.name == "main.cf":
        keep = [*keep, "mydestination"]

    def shared(entry: re.Match[bytes]) -> bytes:
        name = entry[1]
        if name.decode() in keep:
            return b""
        value = b"(address)" if _OWN_ADDRESS.match(entry[0]) else b" ".join(entry[2].split())
        return name + b" = " + value + b"\n"

    content = _ENTRY.sub(shared, content)
    if path.name == "main.cf":  # The order does not matter there, except that the last of two entries counts.
        last_entries = {line.split()[0]: line for line in content.splitlines(keepends=True)}
        return b"".join(sorted(last_entries.values()))
    return content


def with_own_settings(path: Path, new: bytes, old: bytes, keep: Sequence[str]) -> bytes:
    """Return another node's file `new` with the node-specific settings of this node's file `old`."""
    if not _has_settings(path, new):
        return new
    own = {entry[1]: entry[0].rstrip(b"\n") + b"\n" for entry in _ENTRY.finditer(old)}

    def merged(entry: re.Match[bytes]) -> bytes:
        name = entry[1]
        own_entry = own.get(name, b"")
        if name.decode() in keep:
            return own_entry
        if name == b"mydestination" and own_entry:
            return b", ".join([entry[0].rstrip(b", \t\r\n"), *_own_destinations(new, old)]) + b"\n"
        if _OWN_ADDRESS.match(entry[0]) and _OWN_ADDRESS.match(own_entry):
            return own_entry
        return entry[0]

    content = _ENTRY.sub(merged, new)
    named = {entry[1] for entry in _ENTRY.finditer(new)}
    only_in_old = [entry for name, entry in own.items() if name.decode() in keep and name not in named]
    if only_in_old:
        content += b"\n" + b"".join(only_in_old)
    return content


def _own_destinations(new: bytes, old: bytes) -> list[bytes]:
    """Return the machine's own names in the old mydestination that the new one lacks."""
    arriving = destinations(new)
    return [name.encode() for name, is_needed in destinations(old).items() if not is_needed and name not in arriving]


def with_addresses(path: Path, content: bytes, counterparts: Mapping[str, str]) -> bytes:
    """Replace another node's addresses, but only in the settings in which each node has its own."""

    def own_address(address: re.Match[bytes]) -> bytes:
        return counterparts.get(address[0].decode(), "").encode() or address[0]

    def own_entry(entry: re.Match[bytes]) -> bytes:
        return _ADDRESS.sub(own_address, entry[0]) if _OWN_ADDRESS.match(entry[0]) else entry[0]

    return _ENTRY.sub(own_entry, content) if _has_settings(path, content) else content


def bound_addresses(path: Path, content: bytes) -> set[tuple[str, str]]:
    """Return (setting, address) for each IP address at which this file makes a service listen or send."""
    if not _has_settings(path, content):
        return set()
    addresses = set()
    for entry in _ENTRY.finditer(_COMMENT.sub(b"", content + b"\n")):
        setting = entry[1].decode()
        if _OWN_ADDRESS.match(entry[0]) and setting != "proxy_interfaces":
            addresses |= {(setting, address.decode()) for address in _ADDRESS.findall(entry[2])}
    return addresses
