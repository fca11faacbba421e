"""Puts links in the place of mail folders, and undoes that. All of it can be repeated. Raises OSError."""

import os
import stat
from pathlib import Path

from hamail.setup.machine import Machine
from hamail.setup.mail import Folder
from hamail.setup.migration import tree
from hamail.setup.migration.survey import survey
from hamail.setup.problem import SetupError


def make_parents(machine: Machine, folder: Folder) -> None:
    """On the storage, with the rights of the originals: a closed home is what protects an open ~/mail."""
    pairs = zip(Path(folder.path).parents[:-1] if folder.link else (), Path(folder.target).parents, strict=False)
    for original, copy in reversed([(machine.path(str(a)), machine.path(str(b))) for a, b in pairs]):
        if original.exists() and not copy.exists():
            found = original.stat()
            tree.make(copy, found.st_uid, found.st_gid, stat.S_IMODE(found.st_mode))
            with tree.opened(original) as source, tree.opened(copy) as target:
                tree.copy_attributes(source, target)
    tree.make(machine.path(folder.target).parent)


def make_target(machine: Machine, folder: Folder) -> None:
    make_parents(machine, folder)
    tree.make(machine.path(folder.target), folder.uid, folder.gid, folder.mode)


def is_linked(machine: Machine, folder: Folder) -> bool:
    path = machine.path(folder.path)
    return path.is_symlink() and path.readlink() == machine.path(folder.target)


def require_no_mail(machine: Machine, folder: Folder) -> None:
    """For a folder that is replaced without being copied. Raises SetupError."""
    if mail := survey(machine.path(folder.path), queue=not folder.link).mail:
        raise SetupError(f"mail has just arrived in {mail}, and would be hidden")


def link(machine: Machine, folder: Folder, suffix: str) -> None:
    """The original is kept, with `suffix` added to its name."""
    if is_linked(machine, folder):
        return
    path = machine.path(folder.path)
    tree.make(path.parent)
    with tree.opened(path.parent) as parent:
        if tree.look(parent, path.name):
            os.rename(path.name, path.name + suffix, src_dir_fd=parent, dst_dir_fd=parent)
        os.symlink(machine.path(folder.target), path.name, dir_fd=parent)
        os.fsync(parent)


def unlink(machine: Machine, folder: Folder, suffix: str) -> None:
    path = machine.path(folder.path)
    if not path.parent.exists():
        return
    with tree.opened(path.parent) as parent:
        if is_linked(machine, folder):
            os.unlink(path.name, dir_fd=parent)
        if tree.look(parent, path.name + suffix):
            os.rename(path.name + suffix, path.name, src_dir_fd=parent, dst_dir_fd=parent)
        os.fsync(parent)
