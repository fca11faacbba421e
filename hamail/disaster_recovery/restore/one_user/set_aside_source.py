"""Provides `restore USER` with one mailbox in the set-aside mail."""

from collections.abc import Collection
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from hamail.admin.mail_store.store import Store
from hamail.admin.mail_store.user_list import live_secrets
from hamail.disaster_recovery import set_aside_reader
from hamail.disaster_recovery.restore.one_user.mailboxes_to_restore import Target
from hamail.disaster_recovery.restore.one_user.restore_sources import origin_of
from hamail.disaster_recovery.restore.one_user.saved_mail import Notes, Offer, SavedMail, Source
from hamail.disaster_recovery.set_aside.entries import Entry
from hamail.services.dovecot.mailboxes.users import User
from hamail.system.errors import HamailError


def mail_in_entry(store: Store, entry: Entry, target: Target, resources: ExitStack) -> Source:
    """Yield the mailbox in one entry, if that has it. It stays open until `resources` is closed."""
    if not set_aside_reader.has_mail_of(store, entry, target.name, target.user):
        return
    try:
        saved = _open(store, entry, target, resources.enter_context(ExitStack()))
    except (HamailError, OSError) as error:
        yield Notes(problems=[f"{origin_of(entry)} cannot be read: {error}"])
    else:
        yield Offer(saved, saved.guids)


def _open(store: Store, entry: Entry, target: Target, resources: ExitStack) -> SavedMail:
    name = target.name
    home = _HomeInEntry(store, entry)
    if not entry.is_tree:
        mailbox = resources.enter_context(set_aside_reader.open_mailbox(store, entry, name, target.live.progress))
        return SavedMail(origin_of(entry), mailbox, home, resources)
    user = target.user if target.is_public else entry.users.get(name, target.user)
    assert user is not None
    unpacked = resources.enter_context(set_aside_reader.unpack(store, entry, [user], target.live.progress))
    mailbox = resources.enter_context(unpacked.mailbox(name, user, live_secrets(store, name)))
    set_aside_reader.reveal_hidden_mail(unpacked, mailbox)
    return SavedMail(origin_of(entry), mailbox, home, resources, unpacked)


class _HomeInEntry(NamedTuple):
    """The `SavedHome` of a mailbox that was set aside."""

    store: Store
    entry: Entry

    def users(self) -> Collection[User]:
        return self.entry.users.values()

    def unpack(self, home: Path, mail_places: Collection[Path]) -> tuple[Path | None, list[str]]:
        """The home is read where it is kept. A link on the way to it is not followed."""
        mount = max(mount for mount in self.store.mounts if home.is_relative_to(mount))
        kept = self.entry.tree(mount).resolve() / home.relative_to(mount)
        return kept if kept.resolve() == kept else None, []
