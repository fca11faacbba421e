"""Keeps a tree of hard links that shows each user's mail as of one instant, without stopping mail.

A single pass can miss a mail that moves from a folder that is still to come into one that is done. So all of a user's
folders are gone over together, until a pass finds that nothing has changed since the pass before.
"""

import errno
import itertools
import os
import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from hamail.admin.backup.link_tree import TICK_S, LinkTree
from hamail.admin.backup.manifest import Manifest
from hamail.admin.mail_store.store import Progress
from hamail.admin.mail_store.users import ATTACHMENTS, printable
from hamail.services.backup.snapshot_folder import discard
from hamail.system.errors import SetupError

# A user is given up as restless only after both.
PATIENCE_S = 20.0
PASSES_MIN = 5
# These folder names do not show whose mail they hold.
COMMON_NAMES = frozenset({"mail", "maildir", "mdbox", "sdbox", "dbox", "index", "indexes", "dovecot"})


def update(manifest: Manifest, skip: Sequence[Path], progress: Progress) -> None:
    """Bring the tree of each mount point up to date, and note restless users in the manifest. Raises SetupError.

    `skip` names the real paths that stay out of the tree, such as the folders of running databases.
    """
    users = _listed_users(manifest)
    skipped = set(map(str, skip))
    taken = {path for _, paths in users for path in paths}
    try:
        with ExitStack() as stack:
            # The innermost mount point comes first, so that it is chosen for the paths that it holds.
            mounts = sorted(manifest.mounts, reverse=True)
            trees = [stack.enter_context(LinkTree(one, manifest, skipped, progress).opened()) for one in mounts]
            unlisted = _unlisted_users([path for tree in trees for path in tree.sweep_common_part(taken)])
            for names, paths in (*unlisted, *users):
                if not _comes_to_rest(trees, paths):
                    manifest.restless += names
            # A mail that arrived or moved before its user's turn has attachments that the first pass did not see.
            for folder in {user.settings.get(ATTACHMENTS, "") for user in manifest.users.values()}:
                if tree := _tree_for(trees, folder):
                    tree.sweep(folder, only_adding=True)
    except OSError as error:
        hint = ""
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            hint = "Its space is free again. Make the storage larger: a snapshot copies all indexes and mbox files"
            for mount in manifest.mounts:
                discard(Path(mount))
        raise SetupError(f"the snapshot of {', '.join(manifest.mounts)} failed: {error.strerror}", hint) from error


def _tree_for(trees: Sequence[LinkTree], path: str) -> LinkTree | None:
    return next((tree for tree in trees if tree.holds(path)), None)


def _comes_to_rest(trees: Sequence[LinkTree], paths: Sequence[str]) -> bool:
    places = [(tree, path) for path in paths if (tree := _tree_for(trees, path))]
    end_s = time.monotonic() + PATIENCE_S
    for tree in trees:
        tree.listed.clear()
    for passes in itertools.count(1):
        changed = sum(tree.sweep(path) for tree, path in places)
        if not changed or (passes >= PASSES_MIN and time.monotonic() > end_s):
            break
        if passes > 1:
            time.sleep(TICK_S)
    return not changed


def _listed_users(manifest: Manifest) -> list[tuple[list[str], list[str]]]:
    """Return pairs of user names and their own paths. Names for the same mailbox share a pair.

    A folder that holds several users' mail, such as a common home, belongs to none of them.
    """
    names = defaultdict(list)
    for name, user in manifest.users.items():
        names[frozenset(map(Path, user.paths))].append(name)
    owners = Counter(place for paths in names for place in {p for path in paths for p in (path, *path.parents)})
    mounts = [Path(os.path.realpath(mount)) for mount in manifest.mounts]
    found = []
    for paths, aliases in names.items():
        own = {path for path in paths if owners[path] == 1 and not any(one.is_relative_to(path) for one in mounts)}
        found.append((aliases, sorted(str(path) for path in own if own.isdisjoint(path.parents))))
    return found


def _unlisted_users(roots: Sequence[str]) -> list[tuple[list[str], list[str]]]:
    """Group mail folders by their user, as far as their names show it: dbox is of no use without the right index."""
    groups: dict[str, list[str]] = defaultdict(list)
    for root in map(Path, roots):
        name = next((part for part in reversed(root.parts) if part.lower().lstrip(".") not in COMMON_NAMES), "")
        paths = groups[str(root) if os.path.lexists(root / "cur") else name]
        paths.append(str(root))
        with suppress(OSError):
            paths.append(os.path.realpath(root / (root / "dbox-alt-root").readlink()))
    return [([printable(paths[0])], paths) for paths in groups.values()]
