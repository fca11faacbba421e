"""Finds the paths on a plain disk, or on the disk of a stack, that are a group's storage.

A pair's storage is all of its mount points. A single server shares its disks with everything else, so only the "places"
on them are its storage: the folders and mbox files in which Dovecot and Postfix keep mail. A stack's places are its
volumes and folders, without Docker's images and layers.

A place that has once existed is recorded, and stays a place. So its mail is still protected when its account has been
deleted, when the user database is down, or when the settings cannot be read.
"""

import os
import stat
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from hamail.core.wording import render_reason
from hamail.services import dovecot_commands
from hamail.services.base.places import Places, recorded
from hamail.services.docker import members
from hamail.services.dovecot import folder_discovery, mailbox_paths
from hamail.services.dovecot.folder_discovery import MailFolder, MailLocations
from hamail.services.dovecot.mailboxes.users import LOOKUP_S, printable
from hamail.services.dovecot.settings import read_settings
from hamail.services.dovecot.stale_locks import OWN_PREFIX
from hamail.services.postfix import settings as postfix
from hamail.system import programs, safe_walk
from hamail.system.errors import HamailError
from hamail.system.host import Host
from hamail.system.mounts import Disks


class FoundPlaces(NamedTuple):
    """The result of a search for a group's storage."""

    places: Places
    elsewhere: tuple[Path, ...] = ()  # The places that are on none of the group's disks, and so are not protected.
    doubts: tuple[str, ...] = ()  # Why there may be further places, without full stops.


def may_be_place(path: str | Path) -> bool:
    """False for a path that is never mail, no matter who names it: /etc, /home, hamail's own folders and the like."""
    text = str(path)
    is_canonical = text.startswith("/") and not text.startswith("//") and text == os.path.normpath(text)
    is_hamails_own = f"/{OWN_PREFIX}" in text or text.startswith("/var/lib/hamail")
    is_of_system = text == "/" or folder_discovery.SYSTEM_FOLDERS.fullmatch(text)
    return is_canonical and text == printable(text) and not is_hamails_own and not is_of_system


def find(mounts: Sequence[Path], paths: set[Path], doubts: list[str]) -> FoundPlaces:
    """Return the places among the paths of `configured` or `of_stack`, together with the recorded ones."""
    for mount in mounts:
        try:
            paths.update(recorded(mount) or ())
        except OSError as error:
            doubts.append(error.strerror or "")
    # A path that has become a link is no longer a place. What it leads to has been judged on its own.
    candidates = {path for path in paths if may_be_place(path) and os.path.realpath(path) == str(path)}
    outermost = {path for path in candidates if candidates.isdisjoint(path.parents)}
    disks = Disks()
    own = {path for path in outermost if disks.top_of(path) in mounts}
    # A disk that is mounted inside a place holds nothing but mail.
    inner = {mount for mount in mounts if not outermost.isdisjoint(mount.parents)}
    return FoundPlaces(Places(own | inner), tuple(sorted(outermost - own)), tuple(doubts))


def of_stack(more: Sequence[str]) -> tuple[set[Path], list[str]]:
    """Like `configured`, for a mail server in containers. `more` names its further projects."""
    try:
        return set(map(Path, members.folders_of(Host(), members.of_mail_server(Host(), more)))), []
    except OSError as error:
        return set(), [f"Docker's data cannot be read: {error}"]


def configured(dovecot_files: Sequence[str], postfix_folders: Sequence[str]) -> tuple[set[Path], list[str]]:
    """Return the real paths at which these services keep mail, on whichever disk, and why some may be missing."""
    host = Host(ask=_ask_dovecot)
    doubts = []
    instances = []
    for folder in postfix_folders:
        try:
            instances.append(postfix.read_instance(programs.output, folder))
        except (HamailError, OSError) as error:
            doubts.append(f"the settings in {folder} cannot be read: {error}")
    searches: list[MailLocations] = []
    for file in dovecot_files:
        try:
            config = read_settings(host.ask, file, "-n")
            users = partial(mailbox_paths.list_users, host, file)
            searches.append(folder_discovery.find_mail_folders(host, [], config, instances, users))
        except (HamailError, OSError) as error:
            doubts.append(f"the settings in {file} cannot be read: {error}")
    searches = searches or [folder_discovery.find_mail_folders(host, [], None, instances, mailbox_paths.UserListing)]
    paths = {Path(os.path.realpath(instance.queue)) for instance in instances if instance.queue}
    for search in searches:
        paths.update(filter(None, map(_trusted_place, (*search.folders, *search.staying))))
        if search.unknown:
            doubts.append(render_reason(search.unknown).rstrip("."))
    return paths, doubts


def _ask_dovecot(*words: str, codes: range | tuple[int, ...] = (0,)) -> str:
    return dovecot_commands.run(words, LOOKUP_S).check(codes).stdout


def _trusted_place(folder: MailFolder) -> Path | None:
    """Return the real path of a mail folder. A user's link counts only if it leads to what that user owns.

    The owner is checked at the resolved path, because the user can change the link at any time.
    """
    with suppress(OSError):
        return safe_walk.resolve(Path(folder.path))
    real = Path(folder.real)
    with suppress(OSError), safe_walk.open_folder(real.parent) as parent:
        status = safe_walk.stat_entry(parent, real.name)
        if status and not stat.S_ISLNK(status.st_mode) and status.st_uid and status.st_uid == folder.owner.uid:
            return real
    return None
