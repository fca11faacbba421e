"""The part of a full restore that brings back a mail server in containers. For any other, these functions do nothing.

The volumes and projects go back to the backup as a whole, because a suite's databases, keys and settings only fit each
other. The containers that exist stay, and the missing ones are created with the images that they had.
"""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from hamail.admin.mail_store.store import Progress, Store
from hamail.admin.mail_store.user_list import all_accounts
from hamail.disaster_recovery.backup.manifest import Manifest
from hamail.services.base.setup_host import Machine
from hamail.services.docker import blueprint, engine
from hamail.system import safe_walk
from hamail.system.errors import HamailError, SetupError
from hamail.system.host import is_below
from hamail.system.patience import stretched_s
from hamail.system.text import lists
from hamail.system.waiting import wait_until

START_S = 360.0  # A suite's first start may build tables and keys.
POLL_S = 1.0
NAMES_SHOWN = 5


def actions(manifest: Manifest) -> list[str]:
    """Return the lines of the plan."""
    if manifest.stack is None:
        return []
    return [
        "replace the other data of the containers, such as accounts, passwords, databases and Compose files",
        "create the containers that are missing, and pull the images that they had",
    ]


def warnings(manifest: Manifest, accounts: Iterable[str]) -> list[str]:
    """Return the plan's warnings. `accounts` are those that exist now."""
    if manifest.stack is None:
        return []
    damaged = [title for title, data in manifest.stack.data.items() if not data.is_consistent]
    found = [f"The data of {title} changed while it was saved, so it may be damaged." for title in damaged]
    if newer := sorted(set(accounts) - manifest.users.keys()):
        found.append(
            f"These accounts may be newer than the backup: {lists.some_of(newer, NAMES_SHOWN)}. Their mail is kept, "
            "but create them again at once, because new mail for them is refused meanwhile."
        )
    return found


def make_linked_folders(manifest: Manifest, targets: Iterable[str]) -> None:
    """Create Docker's own folders on a new disk. Links lead there, but no backup has them."""
    for target in targets if manifest.stack else ():
        if any(is_below(target, mount) for mount in manifest.mounts):
            safe_walk.make_folder(Path(target), mode=0o711)


def start_containers(manifest: Manifest, progress: Progress) -> list[str]:
    """Create the missing containers, start all, and return any warnings. Docker must run. Raises HamailError."""
    if manifest.stack is None:
        return []
    found = blueprint.fetch_images(blueprint.lacking(manifest.stack.blueprint).images, progress)
    blueprint.create_missing(manifest.stack.blueprint)
    blueprint.start(manifest.stack.blueprint)
    return found


def wait_for_accounts(store: Store, manifest: Manifest, progress: Progress) -> None:
    """Wait until the stack's Dovecot knows its users, whose database may start later. Raises SetupError."""
    saved = {name for name, user in manifest.users.items() if not user.is_suspended}

    def knows_users() -> bool:
        progress("Waiting for the containers")
        with suppress(HamailError, OSError):
            return any(not user.is_suspended for user in all_accounts(store, manifest.users).values())
        return False

    if manifest.stack and saved and not wait_until(knows_users, stretched_s(START_S), POLL_S):
        raise SetupError("the restored containers do not know their users", "See why: docker ps --all")


def require_no_containers(machine: Machine, manifest: Manifest) -> None:
    """Refuse a bare machine on which the restore would replace the data of running containers."""
    if manifest.stack is None:
        return
    if not machine.has_program(engine.PROGRAM):
        raise SetupError("this machine has no Docker; nothing was changed", "Install it first")
    if used := [container.name for container in engine.read_containers(machine) if container.is_running]:
        hint = "Is it the right machine? If they are not needed, remove them first: docker rm --force NAME"
        raise SetupError("this machine runs containers already; nothing was changed", hint, tuple(used))
