"""Finds the administrator's own backups that would lose the mail, although they report success.

The mail is a mount of the storage, and only the active node has it. So a backup of a folder above the mail loses it in
two ways: it stops at the mount point, or it runs on the spare and deletes the mail from its copy.

This search reads the text of jobs and settings, and cannot be complete. That is why a pair also has an alert until it
knows of a good backup.
"""

import re
from collections.abc import Collection, Iterator
from itertools import product
from pathlib import Path
from typing import NamedTuple

from hamail.services.job import cron
from hamail.system.errors import SetupError
from hamail.system.host import Host, is_below

# Where backup programs keep their settings.
SETTINGS = (
    *(f"etc/{name}" for name in ("borg*", "*restic*", "rsnapshot*", "dupl*", "*backup*", "bacula", "bareos")),
    "root/.config/borgmatic*",
    "root/.duply",
)
IF_FINE = (
    f"If a backup is right as it is, put the comment `{cron.CHECKED}` at the end of its line in the crontab, or into "
    "its script, service or settings file. See /usr/share/doc/hamail/docs/07-what-moves.md"
)
# Matches the text around a path that a job names, but does not back up.
_NO_SOURCE = re.compile(
    r"""
    (mountpoint\ -q\ |ConditionPathIsMountPoint=)\S+
    | \bexclude(?!-other)[\w-]*[\ \t=:]+\S+  # --exclude /srv, or a setting such as exclude = /srv
    | \w(?<!\.pxar):/\S*                # a path on another machine
    | \b(cd|df(\ -\w+)*)\ /(?![\w.])    # cd /, or df -h /
    | \(\(.*?\)\)                       # a division in a shell script
    """,
    re.VERBOSE,
)
# Matches the path / on its own, in Proxmox's root.pxar:/, or as /*.
_ROOT = re.compile(r"""(?:(?<![^\s"'\[,=])|(?<=\.pxar:))/(?![^\s"'\],;])|(?<![^\s=])/(?=\*)""")
# Matches a command that is known to save nothing of the paths that it names.
_SAVES_NOTHING = re.compile(
    r"""(?<![\w.-])(du|df|ls|stat|logger|test|ch(own|mod|grp)|mkdir|rm|sa-learn|rspamc)\s[^;&|\n>)]*"""
)
# Matches what makes a backup of a folder stop at the mount points below it.
_STOPS_AT_MOUNTS = re.compile(
    r"""
    one[-_]file[-_]system(?!\s*[:=]\s*false)                  # rsync, tar, borg, borgmatic, restic, rclone, kopia
    | exclude-other-filesystems                               # duplicity, duply, rdiff-backup
    | \bone_fs[\s=]+1                                         # rsnapshot
    | \b(rsync\w*|restic|borg|rclone|cp)\b((?!\bssh\s)[^;&|\n])*?\s-[a-zA-Z]*x  # their -x, but not that of ssh
    | =["'(]*-[a-zA-Z]*x                                      # the same in a variable, as in OPTIONS="-aHx"
    | \s-xdev\b                                               # find, which lists the files for tar or cpio
    | \bdump\s+-?\d | \.pxar:                                  # dump and Proxmox's client always stop.
    | ^\s*\w+_databases:                                      # With these, older borgmatic sets one_file_system.
    | \A(?!(?s:.*)(?i:one\ ?fs\s*=\s*no))(?s:.*)\bFileSet\b   # Bacula and Bareos stop unless they are told not to.
    """,
    re.VERBOSE | re.MULTILINE,
)
# Matches a command that deletes from its copy what the source lacks.
_MIRROR = re.compile(r"(?<!\S)['\"]?--del(ete[\w-]*)?\b|\brclone\b.*\ssync\s")


class Risk(NamedTuple):
    """A way in which one backup loses the mail."""

    problem: str
    remedy: str


class Backup(NamedTuple):
    """A job or a settings file. Any path that it may save can lose the mail, but only a certain one excuses that."""

    place: str
    script: str  # The commands or the settings.
    possible_sources: list[str]
    certain_sources: list[str]


def risks(host: Host, mounts: Collection[str], moved: Collection[str]) -> list[Risk]:
    """Return how the backups on this machine would lose the mail.

    `mounts` are the mount points of the storage. `moved` are the mail folders that are mounted from there, or will be.
    """
    settings = dict(settings_files(host))
    found: list[Risk] = []
    for job in cron.jobs_that_copy(host, mounts):
        named_settings = [settings[path] for path in _sources(job.source) if path in settings]
        text = "\n".join([job.source, *named_settings])
        possible = [*_sources(text), *sorted(job.relative_paths)]
        certain = [*_sources(_SAVES_NOTHING.sub(" ", text)), *job.relative_paths]
        backup = Backup(job.place, text, possible, certain)
        if cron.CHECKED not in text:
            found += _stop_at_mount(backup, mounts, moved)
            found += _mirror_on_spare(backup, mounts, moved)
    for file, text in settings.items():
        if cron.CHECKED not in text:
            found += _stop_at_mount(Backup(file, text, _sources(text), _sources(text)), mounts, moved)
    return found


def require_no_risk(host: Host, mount: str, moved: Collection[str]) -> None:
    """Refuse to move mail to the storage while a backup would then lose it. Raises SetupError."""
    if found := risks(host, [mount], moved):
        reasons = tuple(f"{risk.problem}. To fix that, {risk.remedy}" for risk in found)
        raise SetupError("a backup on this server would lose the mail; nothing was changed", IF_FINE, reasons)


def _stop_at_mount(backup: Backup, mounts: Collection[str], moved: Collection[str]) -> Iterator[Risk]:
    if not _STOPS_AT_MOUNTS.search(backup.script):
        return
    place = backup.place
    unnamed = [folder for folder in moved if not _is_named(folder, backup.certain_sources, mounts)]
    if above := _source_above(backup.possible_sources, unnamed):
        source, folder = above
        yield Risk(
            problem=f"{place} saves {source}, but stays on one file system, and so leaves out the mail in {folder}",
            remedy=f"add {' and '.join(mounts)} to the folders that it saves",
        )


def _mirror_on_spare(backup: Backup, mounts: Collection[str], moved: Collection[str]) -> Iterator[Risk]:
    if not _MIRROR.search(backup.script) or cron.has_guard(backup.script, mounts):
        return
    # The spare lacks the storage's mount point. It has the mail folders, but they cannot be read, which stops a mirror.
    emptied = _source_above(backup.possible_sources, mounts)
    if not emptied and "--ignore-errors" in backup.script:
        pairs = product(backup.possible_sources, moved)
        emptied = next(((source, folder) for source, folder in pairs if is_below(folder, source)), None)
    if emptied:
        source, folder = emptied
        yield Risk(
            problem=f"{backup.place} mirrors {source}, and on the spare it deletes its copy of {folder}",
            remedy=cron.REMEDY,
        )


def _sources(text: str) -> list[str]:
    """Return the paths that a job or a settings file may back up, without their final slashes."""
    text = _NO_SOURCE.sub(" ", text)
    # A path at the end of a list in a settings file, as in [/etc, /var/mail], is matched with its bracket.
    paths = [str(Path(path.rstrip("]"))) for path in cron.PATH.findall(text)]
    return [*paths, *_ROOT.findall(text)]


def _is_named(folder: str, sources: Collection[str], mounts: Collection[str]) -> bool:
    """True if a source is the mail folder itself, or is on the storage and holds that folder's mail."""
    for source, mount in product(sources, mounts):
        if source == folder or (is_below(source, mount) and is_below(mount + folder, source)):
            return True
    return False


def _source_above(sources: Collection[str], folders: Collection[str]) -> tuple[str, str] | None:
    """Return the first source that lies above one of the folders, together with that folder."""
    for source, folder in product(sources, folders):
        if source != folder and is_below(folder, source):
            return source, folder
    return None


def settings_files(host: Host) -> Iterator[tuple[str, str]]:
    """Yield the path and text of each settings file of a backup program."""
    tops = {top for pattern in SETTINGS for top in host.root.glob(pattern)}
    for top in sorted(tops):
        for file in (top, *sorted(top.rglob("*"))):
            yield host.name(file), cron.read_without_comments(file)
