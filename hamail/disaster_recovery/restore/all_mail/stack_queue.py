"""Keeps a stack's queued mail from bouncing when a full restore sets its accounts back. All of it can be repeated.

The queue waits on hold until the restored accounts are known. Mail for an account that is gone then stays there.
"""

import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.restore.all_mail.carry_over import present_users
from hamail.disaster_recovery.restore.all_mail.restored_stack import POLL_S, START_S
from hamail.disaster_recovery.restore.all_mail.storage import StorageSwap
from hamail.services.docker import inside
from hamail.services.dovecot.mailboxes.users import find_user
from hamail.services.postfix import commands
from hamail.services.postfix.mailtest import PostfixTools, run_checked
from hamail.system import safe_walk
from hamail.system.errors import SetupError
from hamail.system.text import lists
from hamail.system.waiting import wait_until

IDS_AT_ONCE = 500
NAMES_SHOWN = 5


def hold(swap: StorageSwap) -> None:
    """With the containers stopped, put the waiting mail on hold. A file keeps its inode, and so its ID."""
    journal = swap.journal
    if journal.manifest.stack is None or journal.keeps_stack_data:
        return
    for queue in (Path(queue) for queue in journal.manifest.queues if Path(queue, "hold").is_dir()):
        files = [file for name in commands.DELIVERED_FROM for file in (queue / name).rglob("*") if file.is_file()]
        swap.save(held_mail=sorted({*swap.journal.held_mail, *(file.name for file in files)}))
        for file in files:  # The container owns these folders, so no link is followed.
            with safe_walk.open_folder(file.parent) as source, safe_walk.open_folder(queue / "hold") as target:
                os.rename(file.name, file.name, src_dir_fd=source, dst_dir_fd=target)


def release(store: Store, swap: StorageSwap) -> None:
    """Wait for the stack's Postfix, release that mail, and note what has to stay. Raises HamailError."""
    journal = swap.journal
    if journal.manifest.stack and journal.manifest.queues and not wait_until(_has_postfix, START_S, POLL_S):
        raise SetupError("the restored containers have not started Postfix", "See why: docker ps --all")
    if not journal.held_mail:
        return
    folder = commands.config_in_use()
    waiting = PostfixTools(folder, run_checked).recipients_on_hold()
    recipients = {one: waiting[one] for one in journal.held_mail if one in waiting}
    accounts = {*journal.manifest.users, *journal.accounts, *present_users(store, journal.manifest.users)}
    gone = _without_account(store, {address for listed in recipients.values() for address in listed}, accounts)
    ids = [one for one, listed in recipients.items() if gone.isdisjoint(listed)]
    for first in range(0, len(ids), IDS_AT_ONCE):
        run_checked(*commands.release_mails(folder, ids[first : first + IDS_AT_ONCE]))
    run_checked(*commands.flush_queue(folder))
    problem = (
        f"Queued mail for {lists.some_of(sorted(gone), NAMES_SHOWN)} is on hold, because it would bounce. Create the "
        "accounts again, and then run in Postfix's container: postsuper -H ALL"
    )
    swap.save(held_mail=[], problems=[*journal.problems, *([problem] if gone else [])])


def _has_postfix() -> bool:
    with suppress(inside.NotRunning):
        return commands.installation().server is not None
    return False


def _without_account(store: Store, addresses: Collection[str], accounts: Collection[str]) -> set[str]:
    """Return the addresses in the accounts' domains that Dovecot does not know, even without their extensions."""
    domains = {account.lower().partition("@")[2] for account in accounts}
    gone = set()
    for address in addresses:
        local, _, domain = address.lower().rpartition("@")
        names = {f"{local}@{domain}", f"{local.partition('+')[0]}@{domain}"}
        if domain in domains and not any(find_user(store.configs("dovecot"), name) for name in names):
            gone.add(address)
    return gone
