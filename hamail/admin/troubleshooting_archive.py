"""Write the troubleshooting archive of `hamailctl report`.

The archive has a size limit, and includes a list of the files that it contains and of those that could not be
collected.

The archive is meant to be shared, so all text is redacted. Known secrets are removed wherever they appear, including in
their usual encodings. Any value that looks like a secret by its name or its form is removed too. Login names and the
local parts of mail addresses are replaced by pseudonyms, which are consistent within one archive and differ between
archives.
"""

import base64
import contextlib
import hashlib
import io
import json
import os
import platform
import re
import secrets
import sys
import tarfile
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from urllib.parse import quote, unquote

import msgspec

import hamail
from hamail import registry
from hamail.api.client import ControlClient, ControlError
from hamail.entry_points import EntryPoint
from hamail.system import programs
from hamail.system.errors import HamailError
from hamail.system.text import files as text_files
from hamail.system.text.files import TextError, decode, read_text
from hamail.system.text.names import looks_secret

# The redaction patterns below must run in linear time, because outsiders control part of what a mail server logs. So
# each pattern starts matching only at the start of a word, and uses only possessive or bounded repetition.

REDACTED = "(redacted)"
# Known secrets shorter than this are not redacted, because they would also match parts of ordinary words.
VALUE_CHARS_MIN = 4

# Matches the key and the separator of a setting in any of these forms: key = value, key: value, "key": value.
_SETTING = re.compile(r"""(?<![\w.-])(?P<name>[\w.-]++)\\?["']?[ \t]*+[=:][ \t]*+""")
# Matches the value that follows such a key, quoted or not.
_VALUE = re.compile(
    r"""  "(?:\\.|[^"\\\n])*+"  |  '[^'\n]*+'
    | \\"(?:[^\\\n]|\\[^"\n])*+\\"              # a quoted value inside a JSON string
    | (?:null|true|false|\d++)(?=,")
    | \w{1,20}:\{[^\n]*+                        # a table that is written into a setting of Postfix
    | [^\s}\]]++""",
    re.VERBOSE,
)
_REST_OF_LINE = re.compile(r"[^\n]*+")
_HARMLESS_VALUES = frozenset({"", "true", "false", "null"})
# Matches a file path. A setting whose value is a path is not redacted. Only paths in well-known top-level folders
# match, because a password may also begin with "/".
_PATH = re.compile(r"(?:\w{1,20}:){0,2}<?/(?:etc|home|lib|mnt|opt|root|run|srv|usr|var)/[\w./@-]++")
_TABLE = re.compile(r"[{\[](?!\w++[\]}])")  # Matches the "{" or "[" that opens a table or list, but not "{SHA256}".
_PEM = re.compile(r"-----BEGIN [A-Z ]{0,30}PRIVATE KEY-----.*?(?:-----END [A-Z ]{0,30}PRIVATE KEY-----|\Z)", re.DOTALL)
# These match a secret after a `head` that is kept: "://user:SECRET@", "AUTH PLAIN SECRET" and "Bearer SECRET".
_PREFIXED_SECRETS = (
    re.compile(r"(?P<head>://[^\s:/@]++:)[^\s/@]++(?=@)"),
    re.compile(r"\b(?P<head>AUTH\s++(?:PLAIN|LOGIN)\s++)[A-Za-z0-9+/=]++", re.IGNORECASE),
    re.compile(r"\b(?P<head>(?:Bearer|Basic)\s++)[A-Za-z0-9+/=._~-]{8,}+", re.IGNORECASE),
)
# Matches a password's hash, which begins like "$6$" or "{SHA512-CRYPT}".
_CRYPT = re.compile(r"(?:\$[0-9a-z]{1,8}\$|\{[A-Z0-9-]{3,20}\})[./A-Za-z0-9$=,+-]{8,}+")
# Matches the access key in the host name of a DNS blocklist, such as KEY.zen.dq.spamhaus.net.
_BLOCKLIST_KEY = re.compile(r"\b[a-z0-9]{20,64}+(?=\.[a-z.-]{1,40}\b(?:dq\.spamhaus\.net|abusix\.zone))", re.IGNORECASE)

# The parts of _USER_NAME: an address before its "@", and Dovecot's names for its sessions and its user lookups.
_LOCAL_PART = r"""(?:[\w.+=-][\w.+='&%!#$*~^-]{0,254}+|"[^"\n]{1,64}+")"""
_SESSION = r"imap|pop3|lmtp|lda|submission|managesieve|sieve|doveadm|dsync-\w{1,6}|indexer-worker|quota-status"
_LOOKUP = r"auth|auth-worker|pam|passwd|passwd-file|shadow|sql|ldap|static|prefetch"
# Matches a user's name in a log line. The alternatives are, in order: "sasl_username=anna", "user=<anna>",
# "imap(anna)", "passwd-file(anna,", "dovecot/imap [anna 192.0.2.1]" and "anna@example.org".
_USER_NAME = re.compile(
    rf"""(?<![\w.+-])(?:
      (?P<field>(?:sasl_username|sasl_sender|r?user|username|authuser)=(?!<) | unknown\ user:\ \\?")
      (?P<login>[^\s,<>()"\\]{{1,255}}+)
    | (?P<bracket>(?:user|to|orig_to|from)=<) (?P<inside>[^<>\n]{{1,255}}+) (?=>)
    | (?P<session>(?:{_SESSION})\((?:\d{{1,10}},\ )?) (?P<owner>(?!\d++\))[^\s,()]{{1,255}}+) (?=\))
    | (?P<lookup>(?:{_LOOKUP})\() (?P<asked>(?!\d++\))[^\s,()]{{1,255}}+) (?=[,)])
    | (?P<title>dovecot/\w{{1,20}}\ \[) (?P<shown>[^\s\]]{{1,255}}+) (?=\ [\da-f.:]++[\ \]])
    | (?P<address>{_LOCAL_PART}@(?:[\w-]++(?:\.[\w-]++)++|localhost\b))
    )""",
    re.VERBOSE,
)
_FOLDER = re.compile(r"(?<=/)[\w.+'-]++")  # Matches a part of a path, which may be a user's name.
_UNIT_ENDINGS = (".service", ".socket", ".service.d", ".timer", ".conf", ".slice", ".scope")
_SYSTEM_ACCOUNTS = frozenset({"root", "mail", "vmail", "nobody", "hamail", *registry.ACCOUNTS})


class Redactor:
    """Removes secrets and user names from text. `values` are known secrets, as in /etc/hamail/secrets."""

    def __init__(self, values: Iterable[str] = (), hide_addresses: bool = True) -> None:
        self._salt = secrets.token_bytes(16)
        self._hide_addresses = hide_addresses
        # Maps each user name seen so far to its pseudonym, so that the name can also be replaced in paths.
        self._folders: dict[str, str] = {}
        forms = {form for value in values if len(value) >= VALUE_CHARS_MIN for form in _encoded_forms(value)}
        longest_first = sorted(forms, key=len, reverse=True)
        self._known_secrets = re.compile("|".join(map(re.escape, longest_first))) if forms else None

    def redact(self, text: str) -> str:
        if self._known_secrets is not None:
            text = self._known_secrets.sub(REDACTED, text)
        text = _PEM.sub(REDACTED, text)
        for pattern in _PREFIXED_SECRETS:
            text = pattern.sub(rf"\g<head>{REDACTED}", text)
        text = _CRYPT.sub(REDACTED, text)
        text = _BLOCKLIST_KEY.sub(REDACTED, text)
        text = _without_secret_settings(text)
        if not self._hide_addresses:
            return text
        text = _USER_NAME.sub(self._pseudonymise, text)
        if not self._folders:
            return text
        return _FOLDER.sub(lambda match: self._folders.get(match[0], match[0]), text)

    def _pseudonymise(self, match: re.Match[str]) -> str:
        """Return a match of _USER_NAME with a pseudonym in place of the name. System accounts and units stay."""
        name = match[match.lastgroup or 0]  # In each alternative, the last group holds the name.
        if name in _SYSTEM_ACCOUNTS or name.endswith(_UNIT_ENDINGS):
            return match[0]
        local, at, domain = name.rpartition("@") if "@" in name else (name, "", "")
        pseudonym = "u-" + hashlib.sha256(self._salt + name.lower().encode(errors="replace")).hexdigest()[:8]
        if match["owner"] and local not in _SYSTEM_ACCOUNTS:
            self._folders[local] = pseudonym
        return f"{match[0].removesuffix(name)}{pseudonym}{at}{domain}"


def _without_secret_settings(text: str) -> str:
    """Redact the value of each setting whose name suggests a secret, as in "password = hunter2"."""
    pieces = []
    copied_until = 0
    position = 0
    while setting := _SETTING.search(text, position):
        position = setting.end()
        name = setting["name"]
        # Skip a setting whose name does not suggest a secret. Also skip a setting whose value is a table or a list,
        # because this loop goes on to check the entries inside the value.
        if not looks_secret(name) or _TABLE.match(text, position):
            continue
        # True for an unquoted "name = value", as postconf and doveconf print it. Such a value extends to the end of the
        # line.
        whole_line = setting[0].endswith(" = ") and not text.startswith(('"', "'", '\\"'), position)
        value_match = (_REST_OF_LINE if whole_line else _VALUE).match(text, position)
        if value_match is None:
            continue
        value = value_match[0]
        position = value_match.end()
        quote_mark = next(
            (
                quote_mark
                for quote_mark in ('"', "'", '\\"')
                if value.startswith(quote_mark) and value.endswith(quote_mark)
            ),
            "",
        )
        unquoted = value.removeprefix(quote_mark).removesuffix(quote_mark)
        if unquoted.strip() not in _HARMLESS_VALUES and not all(
            map(_PATH.fullmatch, unquoted.replace(",", " ").split())
        ):
            pieces += [text[copied_until : value_match.start()], quote_mark, REDACTED, quote_mark]
            copied_until = position
    return "".join([*pieces, text[copied_until:]])


def _encoded_forms(value: str) -> set[str]:
    """Return the value itself and its usual encodings: base64, hex, URL-encoded and backslash-escaped."""
    raw = value.encode()
    plain = base64.b64encode(raw).decode()
    return {
        value,
        plain,
        plain.rstrip("="),
        base64.urlsafe_b64encode(raw).decode(),
        raw.hex(),
        quote(value, safe=""),
        value.replace("\\", "\\\\").replace('"', '\\"'),
    }


# The functions below collect the archive's files from command output, local files and queries to hamaild. Each file has
# a size limit, and a file that cannot be collected does not affect the other files.

PART_BYTES_MAX = 5 << 20
COMMAND_TIMEOUT_S = 20
LOG_LINES = 20_000
STDERR_BYTES_MAX = 20_000
SECRETS_MAX = 200
SECRET_BYTES_MAX = 64 << 10
URL_KEY_CHARS_MIN = 8
# The keys in a hosting provider's credentials file whose values are not secret, and so are not redacted.
NOT_SECRET = ("url", "ca_file", "endpoint", "region", "route_table", "aws_default_region")
UNITS = (
    "hamaild",
    "hamail-executor",
    "hamail-agents",
    "hamail-covers",
    "hamail-far-question",
    "hamail-issuer",
    "hamail-renew",
    "hamail-metrics",
    "hamail-leave",
    "hamail-mailtest",
    "hamail-ping",
    "hamail-resume",
    "hamail-sync",
    "hamail-sync-finish",
    "hamail-notify@*",
    "hamail-secrets@*",
    "hamail-examine@*",
    "moved-folder@*",
    "hamail-page",
    "hamail-system-mail",
    "hamail-tunnel",
    "hamail-verify",
)
MAIL_UNITS = ("postfix*", "dovecot*", "opendkim*", "rspamd*", "docker.service")
ETC = Path("/etc/hamail")
ENVIRONMENT = {"LC_ALL": "C", "SYSTEMD_COLORS": "0", "PATH": programs.SYSTEM_PATH}


@dataclass(frozen=True)
class ArchivePart:
    name: str  # The file's name in the archive.
    # Returns the file's text. It raises HamailError or ControlError if the text cannot be collected.
    read: Callable[[], str]


def archive_parts(client: ControlClient, since: str, etc: Path = ETC) -> Iterator[ArchivePart]:
    """Yield the files of the troubleshooting archive. `since` is passed to `journalctl --since`."""
    queries = {
        "status.json": client.status,
        "state.json": client.state,
        "history.json": client.history,
        "events.json": client.events,
        "timings.json": client.timings,
    }
    for name, query in queries.items():
        yield ArchivePart(f"hamail/{name}", partial(_as_json, query))
    yield ArchivePart("hamail/config-applied.toml", lambda: client.config().config.source)
    yield ArchivePart("hamail/why.txt", lambda: _explain_groups(client))
    yield ArchivePart("hamail/metrics.txt", client.metrics)
    yield ArchivePart("hamail/doctor.json", lambda: _hamailctl_output("doctor", "--json"))
    yield ArchivePart("hamail/pki.json", lambda: _hamailctl_output("pki", "status", "--json"))
    yield ArchivePart("hamail/audit.json", lambda: _hamailctl_output("audit", "show", "--last", "2000", "--json"))
    yield ArchivePart("hamail/audit-verify.json", lambda: _hamailctl_output("audit", "verify", "--json"))
    for file in ("cluster.toml", "node.toml"):
        yield ArchivePart(f"etc/{file}", partial(_read_file, etc / file))
    yield ArchivePart("versions.txt", versions)
    for name, argv in diagnostic_commands(since).items():
        yield ArchivePart(name, partial(command_output, *argv))


def diagnostic_commands(since: str) -> dict[str, tuple[str, ...]]:
    units = tuple(word for unit in UNITS for word in ("-u", unit))
    mail = tuple(word for unit in MAIL_UNITS for word in ("-u", unit))
    # Without --reverse, Debian 12 would print the oldest lines after `since`, and leave out the newest.
    journal: tuple[str, ...] = ("journalctl", "--no-pager", "--reverse", "-o", "short-iso-precise")
    journal += ("--since", since, "-n", str(LOG_LINES))
    return {
        "logs/hamail.txt": (*journal, *units),
        "logs/mail.txt": (*journal, *mail),
        "logs/kernel.txt": (*journal, "-k"),
        "system/units.txt": ("systemctl", "status", "--no-pager", "-l", "-n", "0", *UNITS, *MAIL_UNITS),
        "system/failed.txt": ("systemctl", "--failed", "--no-pager"),
        "system/addresses.txt": ("ip", "-details", "address"),
        "system/routes.txt": ("ip", "route", "show", "table", "all"),
        "system/neighbours.txt": ("ip", "neighbour"),
        "system/filter.txt": ("nft", "list", "ruleset"),
        "system/sockets.txt": ("ss", "-tulpn"),
        "system/mounts.txt": ("findmnt", "--real"),
        "system/disks.txt": ("lsblk", "-o", "NAME,SIZE,TYPE,FSTYPE,MOUNTPOINTS,RO"),
        "system/space.txt": ("df", "-hT"),
        "system/memory.txt": ("free", "-m"),
        "system/processes.txt": ("ps", "-eo", "pid,ppid,uid,stat,wchan:20,pcpu,rss,etime,comm"),
        "system/clock.txt": ("timedatectl", "show"),
        "mail/postfix.txt": ("postconf", "-n"),
        "mail/dovecot.txt": ("doveconf", "-n"),
        "mail/queue.txt": ("postqueue", "-p"),
    }


def known_secrets(etc: Path = ETC) -> list[str]:
    """Read the secrets from their files, so that they can be redacted wherever else they appear."""
    secret_values: list[str] = []
    for file in _secret_files(etc):
        try:
            with file.open("rb") as stream:
                text = _decode_leniently(stream.read(SECRET_BYTES_MAX))
        except OSError:
            # Skip a secret file that the current user cannot read. The file's secret will then not be redacted. Of the
            # files that this user can collect, only logs could contain that secret.
            continue
        secret_values += [
            text.strip(),
            *(value for line in text.splitlines() for value in _secrets_in_line(line.strip())),
        ]
    return [value for value in dict.fromkeys(secret_values) if value]


def _secrets_in_line(line: str) -> Iterator[str]:
    """Yield the strings to redact for one line of a secret file.

    These are the whole line, and the parts that may appear elsewhere without the rest: the value of "key = value", and
    any token in a URL.
    """
    yield line
    if setting := re.fullmatch(r"([\w.-]+)\s*=\s*(.*)", line):
        line = setting[2].strip("\"'")
        if setting[1].lower() not in NOT_SECRET:
            yield line
    if login := re.match(r"rest:\w+://[^:/]*:(.+)@", line):
        yield from (login[1], unquote(login[1]))
    if url := re.fullmatch(r"https?://[^/?]*(.*)", line):
        parts = [part for part in re.split(r"[/?&=:#]", url[1]) if part]
        # Treat the long parts of a URL as secrets, except plain words such as "services". If the line is a bare URL,
        # also treat its last part as a secret, because that may be the private topic name of a notification service.
        yield from (part for part in parts if len(part) >= URL_KEY_CHARS_MIN and not part.isalpha())
        yield from (part for part in parts if len(part) >= 2 * URL_KEY_CHARS_MIN)
        yield from (part for part in parts[-1:] if not setting)


def _decode_leniently(data: bytes) -> str:
    """Decode a file as hamail's other readers do, so that secrets match exactly. Invalid bytes are replaced."""
    try:
        return decode(data)
    except TextError:
        return data.decode(json.detect_encoding(data), "replace")


def _secret_files(etc: Path) -> list[Path]:
    files: list[Path] = []
    for folder in (etc / "secrets", etc / "pki"):
        if folder.is_dir():
            files += [
                file
                for file in sorted(folder.rglob("*"))
                if file.is_file() and (folder.name != "pki" or "key" in file.name)
            ]
    # Ignore an unreadable or invalid cluster.toml, because the archive must still be written in that case.
    with contextlib.suppress(OSError, ValueError):
        files += _referenced_secret_files(text_files.parse_toml(read_text(etc / "cluster.toml")))
    return files[:SECRETS_MAX]


def _referenced_secret_files(value: object, key: str = "") -> Iterator[Path]:
    """Yield the paths of the secret files that a parsed configuration refers to."""
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from _referenced_secret_files(inner, "secret" if key == "secret_files" else str(name))
    elif isinstance(value, list):
        for inner in value:
            yield from _referenced_secret_files(inner, key)
    elif (
        isinstance(value, str)
        and value.startswith("/")
        and (key == "url_file" or looks_secret(key.removesuffix("_file")))
    ):
        yield Path(value)


def command_output(*argv: str) -> str:
    """Return all output of a command, even if it fails. Raises ProgramError if it cannot start or does not finish."""
    done = programs.run(argv, COMMAND_TIMEOUT_S, env={**os.environ, **ENVIRONMENT})
    text = _tail_lines(done.data, PART_BYTES_MAX)
    if done.stderr:
        text += f"\n-- standard error:\n{_tail_lines(done.stderr.encode(), STDERR_BYTES_MAX)}"
    return text + (f"\n-- exit code {done.code}\n" if done.code else "")


def _tail_lines(data: bytes, bound: int) -> str:
    """Return the end of `data` as text, at most `bound` bytes of it.

    The cut is made at the start of a line, because redaction would not recognise a secret that is cut in half.
    """
    if len(data) > bound:
        data = data[-bound:].partition(b"\n")[2]
    return data.decode("utf-8", "replace")


def _hamailctl_output(*arguments: str) -> str:
    return command_output(*EntryPoint.CTL.child(*arguments))


def _as_json(ask: Callable[[], object]) -> str:
    return msgspec.json.format(msgspec.json.encode(ask()), indent=1).decode()


def _explain_groups(client: ControlClient) -> str:
    groups = sorted(client.state().spec.groups)
    return "\n\n".join("\n".join((f"{group}:", *client.why(group).sentences)) for group in groups)


def _read_file(path: Path) -> str:
    try:
        with path.open("rb") as stream:
            return _decode_leniently(stream.read(PART_BYTES_MAX))
    except OSError as error:
        raise HamailError(f"{path}: {error.strerror}") from error


def versions() -> str:
    lines = [
        f"hamailctl {hamail.__version__}",
        f"python {platform.python_version()} at {sys.executable}",
        f"kernel {platform.release()} {platform.machine()}",
        f"host {platform.node()}",
    ]
    sources: tuple[Callable[[], str], ...] = (
        lambda: command_output("postconf", "-d", "mail_version").partition("\n")[0],
        lambda: command_output("dovecot", "--version").partition("\n")[0],
        lambda: command_output("systemctl", "--version").partition("\n")[0],
        lambda: _read_file(Path("/etc/os-release")),
        lambda: command_output(
            "dpkg-query", "-W", "hamail", "postfix", "dovecot-core", "fence-agents*", "resource-agents*"
        ),
    )
    for read in sources:
        try:
            lines.append(read())
        except HamailError as error:
            lines.append(error.reason)
    return "\n".join(lines) + "\n"


TOTAL_BYTES_MAX = 64 << 20  # The maximum total size of the archive's files before compression.
TRUNCATED_MARKER = "(the beginning was left out)\n"
MODE = 0o600


@dataclass(frozen=True)
class ArchiveEntry:
    name: str
    size: int
    note: str = ""  # Explains why this file is missing from the archive, or what was cut from the file.
    missing: bool = False


def write_archive(
    file: Path, parts: Iterable[ArchivePart], redactor: Redactor, say: Callable[[str], None]
) -> list[ArchiveEntry]:
    """Collect, redact and write the parts one by one. Raises OSError, in which case the archive is deleted."""
    folder = f"hamail-report-{time.strftime('%Y%m%d-%H%M%S')}"
    entries: list[ArchiveEntry] = []
    free_bytes = TOTAL_BYTES_MAX
    # Create the file private from the start. After a later chmod, anyone who had opened it could keep reading.
    descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, MODE)
    try:
        with os.fdopen(descriptor, "wb") as stream, tarfile.open(fileobj=stream, mode="w:gz", compresslevel=6) as tar:
            for part in parts:
                say(part.name)
                entry, data = _collect_part(part, redactor, free_bytes)
                entries.append(entry)
                free_bytes -= len(data)
                if data:
                    _add_to_tar(tar, f"{folder}/{part.name}", data)
            _add_to_tar(tar, f"{folder}/CONTENTS.txt", _table_of_contents(entries))
    except BaseException:
        file.unlink(missing_ok=True)
        raise
    return entries


def _collect_part(part: ArchivePart, redactor: Redactor, free_bytes: int) -> tuple[ArchiveEntry, bytes]:
    try:
        text = part.read()
    except (HamailError, ControlError) as error:
        return ArchiveEntry(part.name, 0, f"missing: {redactor.redact(str(error))}", missing=True), b""
    # Redact before truncating, because a truncated secret would no longer be recognised.
    data = redactor.redact(text).encode("utf-8", "replace")
    bound = min(PART_BYTES_MAX, free_bytes)
    if len(data) <= bound:
        return ArchiveEntry(part.name, len(data), "" if data else "empty"), data
    if bound < len(TRUNCATED_MARKER):
        return ArchiveEntry(part.name, 0, "missing: the archive is full", missing=True), b""
    data = TRUNCATED_MARKER.encode() + data[-(bound - len(TRUNCATED_MARKER)) :]
    return ArchiveEntry(part.name, len(data), "the beginning was left out"), data


def _table_of_contents(entries: list[ArchiveEntry]) -> bytes:
    lines = ["Made by hamailctl report. Secrets and the local parts of mail addresses were removed.", ""]
    lines += [f"{entry.size:>10}  {entry.name}" + (f"  ({entry.note})" if entry.note else "") for entry in entries]
    return ("\n".join(lines) + "\n").encode()


def _add_to_tar(tar: tarfile.TarFile, name: str, data: bytes) -> None:
    info = tarfile.TarInfo(name)
    info.size = len(data)
    info.mode = MODE
    info.mtime = int(time.time())
    tar.addfile(info, io.BytesIO(data))
