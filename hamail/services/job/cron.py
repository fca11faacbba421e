"""Finds the cron jobs and systemd timers that use the mail. They would also run on the spare, which has no mail.

`hamailctl doctor` reports such a job unless it has a guard, which is a command that ends it on the spare.
"""

import os
import re
from collections.abc import Collection, Iterator, Set
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hamail.services.job.shell_paths import ROOT_HOME, relative_paths, with_home
from hamail.system.host import Host, is_below, is_below_any
from hamail.system.programs import read_head

REMEDY = "put `hamailctl is-active &&` before its command; see /usr/share/doc/hamail/docs/07-what-moves.md"
CHECKED = "# hamail: backup checked"  # With this comment, a person states that a backup does not lose the mail.
# The scripts in these folders come with packages. They mention every option, and say nothing about one job.
PROGRAM_FOLDERS = ("/bin", "/sbin", "/usr/bin", "/usr/sbin", "/usr/lib", "/usr/libexec", "/usr/share")
LOCAL_SCRIPTS = ("/usr/local/bin", "/usr/local/sbin")
UNIT_FOLDERS = ("/etc/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system")
SCRIPT_DEPTH = 2  # How many levels of scripts that call other scripts are read.
# Matches a command that ties a job to the active node, such as "hamailctl is-active".
GUARD = re.compile(r"\bhamailctl\s+(is-active|backup\s+snapshot)\b")
_NEEDS_HAMAIL = re.compile(r"\bhamailctl\s+(is-active|backup\s+(run|snapshot))\b")
# Captures the mount point that a job tests for, as in "mountpoint -q /srv/mail".
_NEEDED_MOUNT = re.compile(r"(?:\bmountpoint -q |ConditionPathIsMountPoint=)(/[^\s;&|]+)")
# Matches a sign that a job uses the mail, such as "doveadm purge" or "Maildir", but not "doveadm reload".
_MAIL = re.compile(r"(?<![\w.-])(doveadm(?!\s+(?:reload|log|pw)\b)|dsync|postqueue|postsuper|mailq|qshape|Maildir)\b")
# Matches a program that makes backups.
COPIER = re.compile(
    r"\b(rsync|tar|borg|restic|duplicity|rclone|rdiff-backup|kopia|cpio|proxmox-backup-client|s3cmd|aws\s+s3)\b"
    r"|(?<![\w.-])(dump\s+-?\d|cp\s+-[a-zA-Z]*[arR])"
)
# Captures a file that a job runs or takes its sources from, although it need not be executable.
_INPUT = re.compile(
    r"""(?m)(?:(?:^|[\s/;&|])(?:\.|source|(?:ba|da)?sh)[ \t]+|--(?:files|patterns)-from[\w-]*[ =]|EnvironmentFile=-?)"""
    r"""["']?([^\s"';&|)\0]+)"""
)
# Matches an absolute path in a shell command, such as /srv/mail in "du -s /srv/mail".
PATH = re.compile(r"""(?<![\w/.}*])/[^\s"'`;:,|&<>()$*?\0]+""")
_COMMENT = re.compile(r"(?m)(^|[ \t])#.*")
_CRON_NAME = re.compile(r"[\w-]+")  # cron skips other files, such as mail.dpkg-old.


class ScheduledCommand(NamedTuple):
    place: str  # The file and line, or the timer, that starts it.
    source: str
    user: str = ""  # The owner of the crontab, unless it is one of the system's.
    relative_paths: frozenset[str] = frozenset()  # What `source` names without a leading slash.


def unguarded_jobs(host: Host, mounts: Collection[str], moved: Collection[str]) -> list[str]:
    """Describe each job that uses the mail without asking where it is.

    `mounts` are the mount points of the storage, and `moved` the mail folders that are mounted from there.
    """
    folders = {*mounts, *moved}
    descriptions = []
    for command in (*_cron_jobs(host), *_timer_jobs(host)):
        text = _with_scripts(host, command, folders).source
        used = _mail_used(host, text, folders)
        if used and not has_guard(text, mounts):
            descriptions.append(f"{command.place} uses {used}")
    return descriptions


def has_guard(text: str, mounts: Collection[str]) -> bool:
    """True if a job asks hamail where the mail is, or tests that the storage is mounted.

    A test of a mail folder is no guard, because that is a mount point on the spare too.
    """
    text = _COMMENT.sub("", text)
    needs_storage = any(tested.rstrip("/") in mounts for tested in _NEEDED_MOUNT.findall(text))
    return needs_storage or bool(GUARD.search(text))


def all_jobs(host: Host, mounts: Collection[str]) -> Iterator[ScheduledCommand]:
    """Yield each job with the text of the administrator's scripts. `mounts` are the mount points of the storage."""
    for command in (*_cron_jobs(host), *_timer_jobs(host)):
        yield _with_scripts(host, command, {*mounts, *PROGRAM_FOLDERS})


def jobs_that_copy(host: Host, mounts: Collection[str]) -> list[ScheduledCommand]:
    """Return the jobs that run a program for backups."""
    return [job for job in all_jobs(host, mounts) if COPIER.search(job.source)]


def jobs_that_ask_hamail(host: Host, mounts: Collection[str]) -> list[ScheduledCommand]:
    """Return the jobs whose guard succeeds only while hamail runs."""
    return [job for job in all_jobs(host, mounts) if _NEEDS_HAMAIL.search(job.source)]


def enabled_timers(host: Host) -> dict[str, str]:
    """Return the service of each enabled timer, except hamail's own."""
    links = host.path(UNIT_FOLDERS[0]).glob("*/*.timer")  # Their folders end in .wants, .requires or .upholds.
    timers = sorted(link.name for link in links)
    return {timer: service_of(host, timer) for timer in timers if not timer.startswith("hamail-")}


def service_of(host: Host, timer: str) -> str:
    configured_units = re.findall(r"(?m)^Unit\s*=\s*(\S+)", _unit_text(host, timer))
    return configured_units[-1] if configured_units else f"{timer.removesuffix('.timer')}.service"


def read_without_comments(file: Path) -> str:
    """Return a file's text with all comments but CHECKED blanked out, or "" if it is no readable, regular file."""
    with suppress(OSError):
        if file.is_file():
            return re.sub(rf"(?m)^[ \t]*(?!{CHECKED})[#;].*", "", read_head(file))
    return ""


def _cron_files(host: Host, pattern: str) -> list[Path]:
    return sorted(file for file in host.root.glob(pattern) if _CRON_NAME.fullmatch(file.name))


def _cron_jobs(host: Host) -> Iterator[ScheduledCommand]:
    tables = _cron_files(host, "etc/crontab")
    tables += _cron_files(host, "etc/cron.d/*")
    tables += sorted(host.root.glob("var/spool/cron/crontabs/*"))
    for table in tables:
        user = table.name if table.parent.name == "crontabs" else ""
        for number, line in enumerate(read_without_comments(table).split("\n"), start=1):
            # A job's line begins with its schedule, such as "30 3", "*/5" or "@daily".
            if re.match(r"\s*[\d*@]", line):
                yield ScheduledCommand(f"{host.name(table)}, line {number},", line, user)
    for script in _cron_files(host, "etc/cron.*ly/*"):
        yield ScheduledCommand(host.name(script), read_without_comments(script))


def _timer_jobs(host: Host) -> Iterator[ScheduledCommand]:
    for timer, service in enabled_timers(host).items():
        lines = re.findall(rf"(?m)^(?:Exec|Working|Environment|Condition|{CHECKED}).*", _unit_text(host, service))
        yield ScheduledCommand(timer, "\n".join(lines))


def _unit_text(host: Host, unit: str) -> str:
    """Return the unit's file or that of its template, followed by the administrator's drop-ins."""
    template = re.sub(r"@.*\.", "@.", unit)
    main = ""
    drop_ins = []
    for name in (unit, template):
        for folder in UNIT_FOLDERS:
            main = main or read_without_comments(host.path(folder) / name)
        drop_ins += sorted((host.path(UNIT_FOLDERS[0]) / f"{name}.d").glob("*.conf"))
    return "\n".join([main, *map(read_without_comments, drop_ins)])


def _with_scripts(host: Host, command: ScheduledCommand, unread: Set[str]) -> ScheduledCommand:
    """Add the text of the scripts and lists that a job uses, except those in the folders `unread`.

    The storage must be among those, because it may hang.
    """
    account = host.account(command.user) if command.user else None
    home = account.home if account else ROOT_HOME

    def exists(path: str) -> bool:
        return not _is_in_folders(host, path, unread) and host.status(path) is not None

    # A script may be called without its folder, so each word may be the name of a local script.
    local_scripts = [file for folder in filter(exists, LOCAL_SCRIPTS) for file in host.path(folder).glob("*")]
    text = with_home(command.source, home)
    seen: set[str] = set()
    for _ in range(SCRIPT_DEPTH):
        paths = {*PATH.findall(text), *relative_paths(text, home, exists)}
        words = set(_CRON_NAME.findall(text))
        paths.update(host.name(file) for file in local_scripts if file.name in words)
        inputs = {Path(name).name for name in _INPUT.findall(text)}
        for path in filter(exists, sorted(paths - seen)):
            if Path(path).name in inputs or _is_script(host.path(path)):
                text += "\n" + with_home(read_without_comments(host.path(path)), home)
        seen |= paths
    text = text.replace("\\\n", " ")
    return command._replace(source=text, relative_paths=frozenset(relative_paths(text, home, exists)))


def _is_script(file: Path) -> bool:
    if file.name.endswith((".sh", ".env")):  # A shell is given these, so they need not be executable.
        return True
    if not os.access(file, os.X_OK) or not file.is_file():
        return False
    try:
        with file.open("rb") as script:
            return script.read(2) == b"#!"
    except OSError:
        return False


def _is_in_folders(host: Host, path: str, folders: Set[str]) -> bool:
    return is_below_any(path, folders) or is_below_any(host.real_path(path), folders)


def _mail_used(host: Host, text: str, folders: Set[str]) -> str:
    """Return the first mail folder or mail command in the text, or ""."""
    for line in text.splitlines():
        for path in PATH.findall(line):
            copies_mail = COPIER.search(line) and any(is_below(folder, path) for folder in folders)
            if copies_mail or _is_in_folders(host, path, folders):
                return str(path)
    command = _MAIL.search(text)
    return command[1] if command else ""
