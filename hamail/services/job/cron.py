"""Finds the cron jobs and timers that work on the mail. They would also run on the spare, where the mail is not."""

import os
import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path

from hamail.system.host import Host, is_below
from hamail.system.programs import read_head

REMEDY = "put `hamailctl is-active GROUP &&` before its command; see /usr/share/doc/hamail/docs/guides/jobs.md"
UNIT_FOLDERS = ("/etc/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system")
SCRIPT_DEPTH = 2
_GUARD = re.compile(r"\bhamailctl\s+(is-active|backup\s+(run|snapshot))\b")
_MAIL = re.compile(r"(?<![\w.-])(doveadm(?!\s+(?:reload|log|pw)\b)|dsync|postqueue|postsuper|mailq|qshape|Maildir)\b")
_COPIER = re.compile(r"\b(rsync|tar|borg|restic|duplicity|rclone|rdiff-backup)\b")
_PATH = re.compile(r"""(?<![\w/.}*])/[^\s"'`;:,|&<>()$*?\0]+""")
_CRON_NAME = re.compile(r"[\w-]+")  # cron skips other files, such as mail.dpkg-old.


def _read(file: Path) -> str:
    """Return a file's text with its comments blanked out, or "" if it is not a readable, regular file."""
    with suppress(OSError):
        return re.sub(r"(?m)^[ \t]*[#;].*", "", read_head(file)) if file.is_file() else ""
    return ""


def _cron_jobs(host: Host) -> Iterator[tuple[str, str]]:
    def files(pattern: str) -> list[Path]:
        return sorted(file for file in host.root.glob(pattern) if _CRON_NAME.fullmatch(file.name))

    for table in (*files("etc/crontab"), *files("etc/cron.d/*"), *sorted(host.root.glob("var/spool/cron/crontabs/*"))):
        for number, line in enumerate(_read(table).split("\n"), start=1):
            if re.match(r"\s*[\d*@]", line):
                yield f"{host.name(table)}, line {number},", line
    for script in files("etc/cron.*ly/*"):
        yield host.name(script), _read(script)


def _unit_text(host: Host, unit: str) -> str:
    names = (unit, re.sub(r"@.*\.", "@.", unit))
    main = (_read(host.path(folder) / name) for name in names for folder in UNIT_FOLDERS)
    more = (file for name in names for file in sorted((host.path(UNIT_FOLDERS[0]) / f"{name}.d").glob("*.conf")))
    return "\n".join((next(filter(None, main), ""), *map(_read, more)))


def enabled_timers(host: Host) -> dict[str, str]:
    """Return the service of each enabled timer, except hamail's own."""
    found = {}
    for timer in sorted(host.path(UNIT_FOLDERS[0]).glob("*.wants/*.timer")):
        if not timer.name.startswith("hamail-"):
            named = re.findall(r"(?m)^Unit\s*=\s*(\S+)", _unit_text(host, timer.name))
            found[timer.name] = named[-1] if named else f"{timer.stem}.service"
    return found


def _with_scripts(host: Host, text: str, folders: Collection[str], depth: int = SCRIPT_DEPTH) -> str:
    """Return the text together with that of the scripts that it calls."""
    local = {f"/usr/local/{folder}/{word}" for word in _CRON_NAME.findall(text) for folder in ("bin", "sbin")}
    for name in sorted({*_PATH.findall(text), *local}) if depth else ():
        if not _is_in(host, name, folders) and os.access(file := host.path(name), os.X_OK) and file.is_file():
            with suppress(OSError), file.open("rb") as script:
                if script.read(2) == b"#!":
                    text += "\n" + _with_scripts(host, _read(file), folders, depth - 1)
    return text


def _is_in(host: Host, path: str, folders: Collection[str]) -> bool:
    return any(is_below(path, folder) or is_below(host.real_path(path), folder) for folder in folders)


def _mail_used(host: Host, text: str, folders: Collection[str]) -> str:
    """Return the first mail folder or mail command in the text, or ""."""
    for line in text.splitlines():
        for path in _PATH.findall(line):
            if _is_in(host, path, folders) or (_COPIER.search(line) and any(is_below(one, path) for one in folders)):
                return str(path)
    return found[1] if (found := _MAIL.search(text)) else ""


def unguarded_jobs(host: Host, folders: Collection[str]) -> list[str]:
    """Describe each job that uses the mail without asking where it is. `folders` are the folders that hold mail."""
    jobs = list(_cron_jobs(host))
    for timer, service in enabled_timers(host).items():
        jobs.append((timer, "\n".join(re.findall(r"(?m)^(?:Exec|Working|Environment).*", _unit_text(host, service)))))
    texts = ((place, _with_scripts(host, text, folders)) for place, text in jobs)
    used = ((place, _mail_used(host, text, folders)) for place, text in texts if not _GUARD.search(text))
    return [f"{place} uses {what}" for place, what in used if what]
