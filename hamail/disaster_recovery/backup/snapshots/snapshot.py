"""Keeps a tree of hard links that shows each user's mail as of one instant, without stopping mail.

A single pass can miss a mail that moves from a folder that is still to come into one that is done. So all of a user's
folders are gone over together, until a pass finds that nothing has changed since the pass before.
"""

import os
import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from hamail.admin.mail_store.store import Progress
from hamail.disaster_recovery.backup import service_data
from hamail.disaster_recovery.backup.manifest import Manifest
from hamail.disaster_recovery.backup.snapshots.link_tree import NO_ROOM, TICK_S, LinkTree, Target
from hamail.services.backup.snapshot_folder import FOLDER, discard_tree
from hamail.services.dovecot.mailboxes.users import ATTACHMENTS, printable
from hamail.services.mail.drops import NOBODY
from hamail.system.errors import SetupError
from hamail.system.real_paths import real_path

# A user counts as busy only after this time and this many passes.
PATIENCE_S = 20.0
PASSES_MIN = 5
# These folder names do not show whose mail they hold.
COMMON_NAMES = frozenset({"mail", "maildir", "mdbox", "sdbox", "dbox", "index", "indexes", "dovecot"})


class MailboxPaths(NamedTuple):
    """The paths that must be mirrored as of the same instant."""

    names: list[str]  # The users whose mailbox this is, or else its first path.
    paths: list[str]


class NoRoom(SetupError):
    """The storage is too full for a snapshot."""


def update(manifest: Manifest, skip: Sequence[Path], progress: Progress, folder: str = FOLDER) -> None:
    """Bring the tree of each mount point up to date, and note in the manifest what it lacks. Raises SetupError.

    `skip` names the real paths that stay out of the tree, such as the folders of running databases. If the tree fits
    only by using the space reserved for new mail, the usual `folder` is built again and uses some of that space.
    """
    try:
        _update(manifest, skip, progress, Target(folder))
    except NoRoom:
        if folder != FOLDER:  # An additional folder must not use the reserve. Its backup waits for the usual one.
            raise
        manifest.busy_users = []
        _update(manifest, skip, progress, Target(folder, borrows=True))


def _update(manifest: Manifest, skip: Sequence[Path], progress: Progress, target: Target) -> None:
    skipped = {str(path) for path in skip}
    try:
        with ExitStack() as stack:
            trees = []
            # The innermost mount point comes first, so that it is chosen for the paths that it holds.
            for mount in sorted(manifest.mounts, reverse=True):
                trees.append(stack.enter_context(LinkTree(mount, manifest, skipped, progress, target).opened()))
            _mirror(trees, manifest)
    except OSError as error:
        reason = f"the snapshot of {', '.join(manifest.mounts)} failed: {error.strerror}"
        if error.errno not in NO_ROOM:
            raise SetupError(reason) from error
        for mount in manifest.mounts:
            discard_tree(Path(mount), target.folder)
        raise NoRoom(reason, "Free some space, or make the storage larger") from error


def _mirror(trees: Sequence[LinkTree], manifest: Manifest) -> None:
    listed = _listed_mailboxes(manifest)
    listed_paths = {path for mailbox in listed for path in mailbox.paths}
    listed_paths.update(place for service in manifest.all_services().values() for place in service.places.values())
    # First mirror all that is no mailbox. That finds the mailboxes which the manifest does not list.
    other_roots = []
    for tree in trees:
        other_roots += tree.sweep_common_part(listed_paths)
    for mailbox in (*_unlisted_mailboxes(other_roots), *listed):
        if not _sweep_until_unchanged(trees, mailbox.paths):
            manifest.busy_users += mailbox.names
    # A mail that arrived or moved before its user's turn has attachments that the first pass did not see.
    for folder in {user.settings.get(ATTACHMENTS, "") for user in manifest.users.values()}:
        _sweep(trees, folder, only_adding=True)
    _mirror_services(trees, manifest)


def _mirror_services(trees: Sequence[LinkTree], manifest: Manifest) -> None:
    """Mirror each other service's folders as of one instant, and pause the service if they keep changing.

    Such files are what a service finds after a crash, so it can open them without knowing of backups.
    """
    for title, service in manifest.all_services().items():
        places = list(service.places.values())
        if _sweep_until_unchanged(trees, places):
            continue
        with service_data.halted(service.units):
            service.is_consistent = _sweep_until_unchanged(trees, places)
        if not service.is_consistent:
            manifest.note_lacking(NOBODY, f"The data of {title} changed without a pause, so its copy may be damaged.")


def _sweep(trees: Sequence[LinkTree], path: str, *, only_adding: bool = False) -> bool:
    """Go once over a path if it is on the storage, and return whether it has changed."""
    for tree in trees:
        if tree.holds(path):
            return tree.sweep(path, only_adding)
    return False


def _sweep_until_unchanged(trees: Sequence[LinkTree], paths: Sequence[str]) -> bool:
    """Mirror the paths repeatedly until a pass finds no change. Return False if they never stop changing."""
    end_s = time.monotonic() + PATIENCE_S
    for tree in trees:
        tree.forget_listings()
    passes = 0
    while True:
        changed = [path for path in paths if _sweep(trees, path)]
        passes += 1
        if not changed:
            return True
        if passes >= PASSES_MIN and time.monotonic() > end_s:
            return False
        if passes > 1:  # The first pass always finds changes, because it has nothing to compare with.
            time.sleep(TICK_S)


def _listed_mailboxes(manifest: Manifest) -> list[MailboxPaths]:
    """Return the mailboxes of the manifest's users. Several names may lead to the same one.

    A folder that holds several users' mail, such as a common home, belongs to none of them.
    """
    names_by_paths = defaultdict(list)
    for name, user in manifest.users.items():
        names_by_paths[frozenset(map(Path, user.paths))].append(name)
    mailboxes_below: Counter[Path] = Counter()
    for paths in names_by_paths:
        mailboxes_below.update({folder for path in paths for folder in (path, *path.parents)})
    mounts = [Path(real_path(mount)) for mount in manifest.mounts]

    def is_private(path: Path) -> bool:
        holds_mount = any(mount.is_relative_to(path) for mount in mounts)
        return mailboxes_below[path] == 1 and not holds_mount

    mailboxes = []
    for paths, names in names_by_paths.items():
        private = set(filter(is_private, paths))
        outermost = sorted(str(path) for path in private if private.isdisjoint(path.parents))
        mailboxes.append(MailboxPaths(names, outermost))
    return mailboxes


def _unlisted_mailboxes(roots: Sequence[str]) -> list[MailboxPaths]:
    """Group mail folders by their user, as far as their names show it: dbox is of no use without the right index."""
    paths_by_owner: dict[str, list[str]] = defaultdict(list)
    for root in map(Path, roots):
        is_maildir = os.path.lexists(root / "cur")  # A Maildir is complete without an index.
        paths = paths_by_owner[str(root) if is_maildir else _likely_owner(root)]
        paths.append(str(root))
        with suppress(OSError):
            alternative_storage = root / (root / "dbox-alt-root").readlink()
            paths.append(real_path(alternative_storage))
    return [MailboxPaths([printable(paths[0])], paths) for paths in paths_by_owner.values()]


def _likely_owner(root: Path) -> str:
    for part in reversed(root.parts):
        if part.lower().lstrip(".") not in COMMON_NAMES:
            return part
    return ""
