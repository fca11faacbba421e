"""The part of a full restore that brings back a mail server in containers. For any other, these functions do nothing.

A suite's databases, keys and settings only fit each other. So that data either stays as a whole, or goes back to the
backup as a whole. In the second case, the missing containers are created with the images that they had.
"""

from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hamail.admin.mail_store.store import Progress, Store
from hamail.admin.mail_store.user_list import all_accounts
from hamail.disaster_recovery.backup.manifest import Manifest
from hamail.disaster_recovery.restore.all_mail.journal import Journal
from hamail.disaster_recovery.restore.all_mail.kept_files import mail_roots, mailbox_places
from hamail.services.base.setup_host import Machine
from hamail.services.containers import recreation
from hamail.services.docker import api, blueprint, engine, mail_ports, members
from hamail.services.dovecot.mailbox_paths import list_users
from hamail.services.dovecot.mailboxes.users import Dovecot, printable
from hamail.system import safe_walk
from hamail.system.errors import HamailError, SetupError
from hamail.system.host import Host, is_below
from hamail.system.patience import stretched_s
from hamail.system.text import lists
from hamail.system.waiting import wait_until

START_S = 360.0  # A suite's first start may build tables and keys.
POLL_S = 1.0
NAMES_SHOWN = 5
COMPOSE_UP = "docker compose up -d"


class Accounts(NamedTuple):
    """How the addresses that the running suite knows compare with those in a backup."""

    kept: Collection[str] = ()
    missing: Collection[str] = ()
    newer: Collection[str] = ()


def compare_accounts(store: Store, manifest: Manifest) -> Accounts:
    """A suite that does not answer has kept no account."""
    saved = {name for name, user in manifest.users.items() if not user.is_suspended}
    with suppress(HamailError, OSError):
        dovecots = map(Dovecot, store.configs("dovecot"))
        known = {name for one in dovecots for name in list_users(one.host, one.file, more=saved).fields}
        return Accounts(saved & known, saved - known, (known & all_accounts(store).keys()) - saved)
    return Accounts(missing=saved)


def may_keep_data(accounts: Accounts, manifest: Manifest, backup_ms: int) -> bool:
    """True if the suite's present data can serve the restored mail, and going back would gain no account or lose one.

    A suite that has started on lost volumes knows no account, and may have made new keys.
    """
    keys = map(Path, {key for user in manifest.users.values() for key in user.keys})
    has_its_keys = all(key.is_file() and key.stat().st_mtime * 1000 < backup_ms for key in keys)
    return has_its_keys and bool(accounts.kept) and bool(accounts.newer or not accounts.missing)


def actions(journal: Journal) -> list[str]:
    """Return the lines of the plan."""
    if journal.manifest.stack is None:
        return []
    data = "the other data of the containers, such as accounts, passwords, databases and Compose files"
    if journal.keeps_stack_data:
        return [f"keep {data}; to get that back too, stop the containers before the restore"]
    return [f"replace {data}", "create the containers that are missing, and pull the images that they had"]


def warnings(journal: Journal, accounts: Accounts) -> Iterator[str]:
    """Yield the plan's warnings."""
    stack = journal.manifest.stack
    if stack is None or journal.keeps_stack_data:
        return
    for title in (title for title, data in stack.data.items() if not data.is_consistent):
        yield f"The data of {title} changed while it was saved, so it may be damaged."
    yield "Accounts and aliases that are newer than the backup are lost, and mail for them then bounces."
    saved = mailbox_places(journal.manifest)
    unknown = (printable(str(root)) for folder in stack.mail_folders for root in mail_roots(Path(folder), saved))
    if newer := sorted(accounts.newer or unknown):
        yield f"The backup has no account for {lists.some_of(newer, NAMES_SHOWN)}. That mail is kept."


def make_linked_folders(manifest: Manifest, targets: Iterable[str]) -> None:
    """Create Docker's own folders on a new disk. Links lead there, but no backup has them."""
    for target in targets if manifest.stack else ():
        if any(is_below(target, mount) for mount in manifest.mounts):
            safe_walk.make_folder(Path(target), mode=0o711)


def renew_containers(manifest: Manifest, progress: Progress) -> list[str]:
    """Replace the containers with mail ports, because suites write their settings only into a new container.

    They keep their present images, which may already have upgraded the restored data. Return any warnings.
    """
    present = members.of_mail_server(Host()) if manifest.stack else []
    serving = (one for one in present if one.project and any(map(one.publishes, mail_ports.ALL)))
    chosen = list(filter(recreation.is_replaceable, serving))
    if not chosen:
        return []
    progress("Recreating the containers")
    described = blueprint.describe({container.id: True for container in chosen})
    for container in chosen:
        api.ask("POST", f"/containers/{container.id}/stop", limit_s=api.ANSWER_S + max(0, container.stop_s))
        api.ask("DELETE", f"/containers/{container.id}")
    blueprint.create_missing(described)
    blueprint.start(described)
    return [f"If the Compose files have changed since the backup, apply the restored ones: {COMPOSE_UP}"]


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

    def knows_users() -> bool:
        progress("Waiting for the containers")
        accounts = compare_accounts(store, manifest)
        return bool(accounts.kept or not accounts.missing)

    if manifest.stack and not wait_until(knows_users, stretched_s(START_S), POLL_S):
        hint = f"See why: docker ps --all\nIf the Compose files have changed since the backup, first run: {COMPOSE_UP}"
        raise SetupError("the restored containers do not know their users", hint)


def require_no_containers(machine: Machine, manifest: Manifest) -> None:
    """Refuse a bare machine on which the restore would replace the data of running containers."""
    if manifest.stack is None:
        return
    if not machine.has_program(engine.PROGRAM):
        raise SetupError("this machine has no Docker; nothing was changed", "Install it first")
    if used := [container.name for container in engine.read_containers(machine) if container.is_running]:
        hint = "Is it the right machine? If they are not needed, remove them first: docker rm --force NAME"
        raise SetupError("this machine runs containers already; nothing was changed", hint, tuple(used))
